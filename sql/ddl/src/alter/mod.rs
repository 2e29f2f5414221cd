//! ALTER TABLE, CREATE INDEX and DROP INDEX.
//!
//! The actions produce the complete target definition of the table. The `job` module then migrates the table
//! to it, independently of the actions: in one step for metadata-only changes, in several online steps, or by
//! a table rebuild.

pub(crate) mod algorithm;
pub(crate) mod auto_increment;
pub(crate) mod columns;
pub(crate) mod conditions;
pub(crate) mod indexes;
pub(crate) mod partitions;
pub(crate) mod references;

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_catalog::auto_id;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::types::{Charset, Collation};
use rutile_parser::ast::{
    AlterAction, AlterTable, CheckDef, ColumnPosition, CreateIndex, DropIndex, IndexDef, KeyKind, ObjectName,
    TableConstraint, TableOption,
};
use rutile_planner::binder::session_dependent_columns;
use rutile_schema::model::job::{DdlAlgorithm, DdlJob};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{ColumnId, IndexId, InfoSchema, SchemaState, TableInfo, TableKind, engine};
use rutile_schema::types;

use self::conditions::Conditions;
use self::indexes::{
    check_index_names, drop_foreign_key, drop_superseded, edit_index, push_index, remove_index, rename_index,
};
use super::definition::foreign_key;
use super::definition::foreign_key::{ForeignKeyContext, ForeignKeyDef};
use super::definition::{
    auto_random, check, comment, create_table, generated_key, index, index_kind, key_expr, names, partition,
    table_options, ttl,
};
use super::job::{TableSize, queue};
use super::rebuild::Copier;
use super::{
    access_denied, database_name, find_table, job, locks, logging, mysql_tables, temporary, writable_database,
};

/// The result of applying ALTER TABLE actions to a table definition.
pub struct AlteredTable {
    /// The target definition. New foreign keys are write-only; everything else is public.
    pub table: TableInfo,
    pub old: Arc<TableInfo>,
    /// Index definitions that have not been added to `table` yet.
    pub added_indexes: Vec<IndexDef>,
    /// Foreign key definitions that have not been added to `table` yet.
    pub key_definitions: Vec<ForeignKeyDef>,
    /// Whether the table must be rebuilt.
    pub needs_rebuild: bool,
    /// Whether the rebuild is limited to the new partitions.
    pub only_new_partitions: bool,
    /// The algorithm that MySQL would use.
    pub algorithm: DdlAlgorithm,
    /// MySQL's reason for copying the table, if it reports one.
    pub copy_reason: Option<&'static str>,
    pub renamed: Option<(String, String)>,
    /// Whether a column on either side of an existing foreign key is renamed, which MySQL cannot do in a copy.
    pub renames_key_column: bool,
    /// Columns that an action has already referred to.
    pub claimed_columns: Vec<ColumnId>,
    /// Columns that the statement redefines.
    pub redefined_columns: Vec<ColumnId>,
    /// Columns whose values are converted, and whose effect on `algorithm` is not determined yet.
    pub converted_columns: Vec<ColumnId>,
    /// Pending FIRST and AFTER clauses.
    pub positions: Vec<(ColumnId, ColumnPosition)>,
    pub conditions: Conditions,
}

impl AlteredTable {
    /// Marks the table for a rebuild, for which MySQL would use `algorithm`.
    pub fn require_rebuild(&mut self, algorithm: DdlAlgorithm) {
        self.needs_rebuild = true;
        self.algorithm = self.algorithm.max(algorithm);
    }

    /// Marks the table for a rebuild that MySQL would do with ALGORITHM=COPY, for this reason.
    pub fn require_copy(&mut self, reason: &'static str) {
        self.require_rebuild(DdlAlgorithm::Copy);
        self.copy_reason = Some(reason);
    }

    /// Marks the table for a rebuild that converts the values of a column.
    pub fn require_conversion(&mut self, column: ColumnId) {
        self.needs_rebuild = true;
        self.converted_columns.push(column);
    }

    /// Returns whether any index is added.
    pub fn adds_indexes(&self) -> bool {
        has_indexes_not_in(&self.table, &self.old)
    }

    /// Returns whether an empty table is replaced by a new one. That avoids a backfill, and finds out under the exclusive lock
    /// whether any row would get a zero date.
    fn replaces_empty_table(&self) -> bool {
        self.adds_indexes() || !columns::added_zero_dates(&self.old, &self.table).is_empty()
    }

    /// Whether indexes are added or dropped.
    pub fn changes_indexes(&self) -> bool {
        self.adds_indexes() || has_indexes_not_in(&self.old, &self.table)
    }
}

fn has_indexes_not_in(table: &TableInfo, other: &TableInfo) -> bool {
    let has = |id: IndexId| other.indexes.iter().any(|index| index.id == id);
    table.indexes.iter().any(|index| !has(index.id))
}

/// Executes ALTER TABLE.
///
/// # Errors
///
/// Fails if an action is invalid, existing rows violate the new definition, or the job times out or is
/// cancelled.
pub async fn execute(alter: &AlterTable, ctx: &StatementContext, catalog: &Arc<Catalog>) -> Result<()> {
    run(&alter.table, &alter.actions, ctx, catalog).await
}

/// Executes CREATE INDEX.
///
/// # Errors
///
/// Fails if the index is invalid, existing rows violate it, or the job times out or is cancelled.
pub async fn create_index(
    create: &CreateIndex,
    ctx: &StatementContext,
    catalog: &Arc<Catalog>,
) -> Result<()> {
    let mut actions = Vec::from_iter(create.if_not_exists.then_some(AlterAction::Condition));
    actions.push(AlterAction::AddConstraint(TableConstraint::Index(create.index.clone())));
    actions.extend_from_slice(&create.online);
    run(&create.table, &actions, ctx, catalog).await
}

/// Executes DROP INDEX.
///
/// # Errors
///
/// Fails if the index does not exist or is still needed, or the job times out or is cancelled.
pub async fn drop_index(drop: &DropIndex, ctx: &StatementContext, catalog: &Arc<Catalog>) -> Result<()> {
    let action = if drop.name.eq_ignore_ascii_case(index::PRIMARY) {
        AlterAction::DropPrimaryKey
    } else {
        AlterAction::DropIndex(drop.name.clone())
    };
    let mut actions = Vec::from_iter(drop.if_exists.then_some(AlterAction::Condition));
    actions.push(action);
    actions.extend_from_slice(&drop.online);
    run(&drop.table, &actions, ctx, catalog).await
}

async fn run(
    name: &ObjectName,
    actions: &[AlterAction],
    ctx: &StatementContext,
    catalog: &Arc<Catalog>,
) -> Result<()> {
    if mysql_tables::is_mysql_table(name, ctx) {
        mysql_tables::check_engines(name, options_of(actions), ctx)?;
    }
    if let Some(temporary_table) = temporary::find(name, ctx)? {
        return temporary::alter(temporary_table, actions, ctx).await;
    }
    let database = database_name(name, ctx)?;
    if catalog.snapshot().table(&database, &name.name).is_none() {
        // The table may be about to appear.
        let request = LockRequest::table(ctx.schema.name_case(), &database, &name.name, LockMode::Shared);
        locks::new_set(ctx)?.acquire(&[request], ctx.lock_wait()).await?;
    }
    let table = base_table(&catalog.snapshot(), &database, &name.name, ctx)?;
    if matches!(actions, [AlterAction::TiFlashReplica]) {
        ctx.eval.note(&Error::not_supported("TiFlash replicas"));
        return Ok(());
    }
    let metadata_action = actions.iter().find_map(|action| match action {
        AlterAction::Partition(action) if partitions::is_metadata_only(&table, action) => Some(action),
        _ => None,
    });
    if let Some(action) = metadata_action {
        return partitions::execute(action, name, ctx, catalog).await;
    }
    // Validate the statement before changing anything.
    let schema = catalog.snapshot();
    let current = Arc::new(columns::public_definition(&table));
    let planned = alter_table(&current, actions, ForeignKeyContext::new(&schema, &database, ctx), ctx)?;
    if let Some((target_database, _)) = &planned.renamed {
        writable_database(&schema, target_database, ctx)?;
    }
    drop(schema);
    table_options::check_engines(options_of(actions), None, ctx)?;
    algorithm::check(actions, &planned)?;
    if planned.conditions.skip_all(actions) {
        planned.conditions.report(ctx);
        return Ok(());
    }
    let zero_dates = columns::added_zero_dates(&table, &planned.table);
    let touches_rows = planned.needs_rebuild || planned.replaces_empty_table();
    let rows =
        if touches_rows { TableSize::classify(catalog.client(), &table).await? } else { TableSize::Small };
    // The job repeats these checks if an empty table gets rows meanwhile.
    if !zero_dates.is_empty() && rows != TableSize::Empty {
        columns::check_zero_dates(&zero_dates, &table.name, ctx)?;
    }
    // A replica would compute other values for the existing rows.
    if planned.needs_rebuild
        && rows != TableSize::Empty
        && logging::is_enabled(&ctx.schema, ctx)
        && !Copier::new(&current, &Arc::new(planned.table.clone()), planned.algorithm, ctx)?
            .is_deterministic()
    {
        return Err(Error::BinlogUnsafeSystemFunction);
    }
    if let Some(layout) = planned.table.auto_random().filter(|layout| table.auto_random() != Some(*layout)) {
        auto_random::check_counter(layout, auto_id::next_unused(catalog, &table).await?)?;
    }
    let lowered_counter =
        auto_increment::requested_lowering(actions, &table, &planned.table, catalog).await?;
    let queue = queue::QueueEntry::new(ctx, catalog);
    let plan = JobPlan { altered: &planned, rows, lowers_counter: lowered_counter.is_some() };
    match start_job((&database, &name.name), plan, actions, &queue, ctx, catalog).await {
        Ok((job, conditions)) => {
            conditions.report(ctx);
            job::finish(job, lowered_counter, ctx, catalog).await?;
        }
        Err(error) => {
            queue.leave(&error).await?;
            return Err(error);
        }
    }
    // A new or rebuilt vector index is correct already, but would be slow until its entries are clustered.
    let altered = catalog.snapshot().table(&database, &name.name).cloned();
    if let Some(altered) = altered.filter(|_| touches_rows) {
        ctx.vector_indexes.cluster(&altered, &ctx.client, &ctx.cancel).await;
    }
    let copied = ctx.effects.affected_rows();
    ctx.effects.set_info(format!("Records: {copied}  Duplicates: 0  Warnings: 0"));
    Ok(())
}

fn options_of(actions: &[AlterAction]) -> impl Iterator<Item = &TableOption> {
    actions.iter().filter_map(|action| match action {
        AlterAction::Option(option) => Some(option),
        _ => None,
    })
}

/// The findings about a statement and its table from before it waits for its turn.
#[derive(Clone, Copy)]
struct JobPlan<'a> {
    altered: &'a AlteredTable,
    rows: TableSize,
    lowers_counter: bool,
}

/// Commits the first step of a job under a metadata lock. From then on, the job's marker in the table is its lock.
async fn start_job(
    (database, name): (&str, &str),
    JobPlan { altered: planned, rows, lowers_counter }: JobPlan<'_>,
    actions: &[AlterAction],
    queue: &queue::QueueEntry<'_>,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<(DdlJob, Conditions)> {
    let lock = locks::new_set(ctx)?;
    let new_name = planned.renamed.as_ref();
    let case = ctx.schema.name_case();
    let mut initial = vec![LockRequest::table(case, database, name, LockMode::SharedUpgradable)];
    initial.extend(
        new_name.map(|(database, name)| LockRequest::table(case, database, name, LockMode::Exclusive)),
    );
    let added_keys = || planned.table.foreign_keys.iter().filter(|key| !key.state.is_public());
    // A new key must not overtake a statement that waits to truncate, rename or drop its parent.
    let parents = added_keys()
        .map(|key| LockRequest::table(case, &key.parent_database, &key.parent, LockMode::SharedUpgradable));
    initial.extend(parents.collect::<BTreeSet<_>>());
    // MySQL waits for read locks before a change in place, but only after a copy. It copies to check a new foreign key.
    let copies = planned.algorithm == DdlAlgorithm::Copy
        || ctx.settings.foreign_key_checks && added_keys().next().is_some();
    let online = (!copies).then(|| LockRequest::table(case, database, name, LockMode::OnlineChange));
    // This saves most statements a second round. One that renames the table usually goes on to an exclusive lock.
    initial.extend(online.clone().filter(|_| new_name.is_none()));
    let mut requests = Vec::new();
    loop {
        if requests.is_empty() {
            lock.release(|_| true);
            queue.await_turn(database, name, actions, &lock).await?;
            requests.clone_from(&initial);
        }
        queue.unless_cancelled(lock.acquire(&requests, ctx.lock_wait())).await?;
        let mut started = None;
        let change = catalog.change(|schema, ids| {
            started = None;
            let table = base_table(schema, database, name, ctx)?;
            // Another change may have started before the lock was granted.
            if table.change.is_some() {
                requests.clear();
                return Ok(Vec::new());
            }
            if let Some((database, name)) = new_name
                && super::rename::name_exists(schema, database, name, table.id)
            {
                return Err(Error::TableExists { table: name.clone() });
            }
            let altered = alter_table(&table, actions, ForeignKeyContext::new(schema, database, ctx), ctx)?;
            ttl::authorize(&ctx.environment.security_context(), database, Some(&table), &altered.table)?;
            if let Some((database, name)) = new_name {
                super::definition::ttl::check_new_name(&altered.table, database, name, schema)?;
            }
            let rebuild = (altered.needs_rebuild
                || altered.replaces_empty_table() && rows == TableSize::Empty)
                .then_some(rows);
            let conditions = altered.conditions.clone();
            let job = job::create(altered, queue.job(), rebuild, actions, schema, ids, ctx, catalog)?;
            let stage = job::first_stage(&job, lowers_counter)?;
            requests = job::locks_for_step(&job, stage, schema);
            requests.extend(online.clone());
            if !requests.iter().all(|request| lock.owner().holds(request)) {
                return Ok(Vec::new());
            }
            let (job, changes) = job::step::step(&job, stage, schema, lock.owner())?;
            started = Some((job, conditions));
            Ok(changes)
        });
        change.await?;
        if let Some(started) = started {
            return Ok(started);
        }
    }
}

/// Looks up a base table that may be altered.
///
/// # Errors
///
/// Fails if the table does not exist, or is a system table or a view.
pub fn base_table(
    schema: &InfoSchema,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<Arc<TableInfo>> {
    let table = find_table(schema, database, name)?;
    if table.kind == TableKind::System {
        return Err(access_denied(database, ctx));
    }
    if table.kind == TableKind::View {
        return Err(Error::WrongObject {
            name: format!("{database}.{}", table.name),
            expected: "BASE TABLE",
        });
    }
    Ok(Arc::clone(table))
}

/// Applies the actions in order to a copy of the table.
///
/// # Errors
///
/// Returns the MySQL error of the first invalid action, or of an invalid resulting definition.
pub fn alter_table(
    table: &Arc<TableInfo>,
    actions: &[AlterAction],
    fk_context: ForeignKeyContext<'_>,
    ctx: &StatementContext,
) -> Result<AlteredTable> {
    let mut altered = AlteredTable {
        table: TableInfo::clone(table),
        old: Arc::clone(table),
        added_indexes: Vec::new(),
        key_definitions: Vec::new(),
        needs_rebuild: false,
        only_new_partitions: false,
        algorithm: DdlAlgorithm::Instant,
        copy_reason: None,
        renamed: None,
        renames_key_column: false,
        claimed_columns: Vec::new(),
        redefined_columns: Vec::new(),
        converted_columns: Vec::new(),
        positions: Vec::new(),
        conditions: Conditions::default(),
    };
    // The table's new default applies to the columns that the statement defines, wherever the option is.
    let collation = requested_collation(table, actions, ctx)?;
    altered.table.collation = collation.unwrap_or(table.collation);
    let mut deferred = Vec::new();
    for (at, action) in actions.iter().enumerate() {
        if matches!(actions[..at].last(), Some(AlterAction::Condition))
            && !conditions::evaluate(&mut altered, action)
        {
            continue;
        }
        match action {
            AlterAction::AddConstraint(TableConstraint::Check { .. })
            | AlterAction::AlterCheck { .. }
            | AlterAction::IndexVisibility { .. } => deferred.push(action),
            _ => apply(&mut altered, action, ctx)?,
        }
    }
    // A new CHECK refers to the columns after the statement. ALTER INDEX does not find an index that the statement renames.
    deferred.into_iter().try_for_each(|action| apply(&mut altered, action, ctx))?;
    // CONVERT TO may have replaced it.
    altered.table.collation = collation.unwrap_or(altered.table.collation);
    if let Some((database, _)) = &altered.renamed
        && !table.triggers.is_empty()
        && !ctx.schema.name_case().same_database(database, fk_context.database)
    {
        return Err(Error::TriggerInWrongSchema);
    }
    if let Some((_, name)) = &altered.renamed {
        check::check_new_table_name(&altered.table, name)?;
    }
    let minimum = if auto_increment::keeps_counter(table, &altered.table) { table.auto_increment } else { 0 };
    altered.table.auto_increment = minimum.max(auto_increment::requested(actions).unwrap_or(0));
    columns::apply_positions(&mut altered)?;
    columns::check_names(&altered.table)?;
    indexes::pass_to_added_columns(&mut altered, actions);
    columns::add_timestamp_defaults(&mut altered, actions, ctx)?;
    ttl::apply(&mut altered.table, Some(table), options_of(actions))?;
    if options_of(actions).any(TableOption::expires_rows) && !fk_context.schema.referrers(table.id).is_empty()
    {
        return Err(Error::TtlOnParentTable);
    }
    check_index_names(&altered.table)?;
    add_key_exprs(&mut altered, ctx)?;
    references::check_dependencies(&mut altered)?;
    let indexes = altered.table.indexes.clone();
    index::adapt_to_types(&mut altered.table, table, ctx)?;
    if altered.table.indexes != indexes {
        altered.require_rebuild(DdlAlgorithm::Inplace);
    }
    for mut def in std::mem::take(&mut altered.added_indexes) {
        index::shorten_parts(&mut def, &altered.table.columns, ctx);
        push_index(&mut altered.table, &def)?;
    }
    let mut definitions = std::mem::take(&mut altered.key_definitions);
    if let Some((database, name)) = &altered.renamed {
        for definition in &mut definitions {
            definition.qualify_for_rename(
                (fk_context.database, &table.name),
                (database, name),
                ctx.schema.name_case(),
            );
        }
    }
    ctx.eval.interruptible(|| {
        foreign_key::add(&definitions, &mut altered.table, SchemaState::WriteOnly, fk_context)
    })?;
    indexes::check_clustered_index(&mut altered);
    if altered.adds_indexes() {
        drop_superseded(&mut altered.table);
        index::cover_primary_key(&mut altered.table.indexes, &table.indexes);
    }
    index_kind::prepare_new(&mut altered.table, Some(table), ctx)?;
    index_kind::warn_of_duplicates(&altered.table, Some(table), fk_context.database, ctx);
    if indexes_session_dependent_column(&altered, ctx) {
        // The entries must not get the values that the writers of the rows have computed.
        altered.require_rebuild(DdlAlgorithm::Inplace);
    }
    if altered.needs_rebuild {
        let primary = altered.table.primary().cloned();
        altered.table.handle = index::handle_kind(primary.as_deref(), &altered.table.columns);
    }
    foreign_key::check_engine(table, &altered.table, fk_context)?;
    generated_key::check_alter(table, &altered.table, actions, ctx)?;
    check_foreign_keys(&altered, fk_context)?;
    altered.renames_key_column = foreign_key::renames_column(table, &altered.table, fk_context.schema);
    comment::enforce_limits(&mut altered.table, &ctx.eval)?;
    auto_random::check(&altered.table, Some(table), options_of(actions))?;
    create_table::check_table(&altered.table)?;
    names::check_table(&altered.table, Some(table))?;
    partition::check_altered(table, &mut altered, actions, ctx)?;
    algorithm::classify_conversions(&mut altered);
    Ok(altered)
}

/// Returns whether an added index has a virtual column whose value depends on the session.
fn indexes_session_dependent_column(altered: &AlteredTable, ctx: &StatementContext) -> bool {
    let table = &altered.table;
    let is_added = |id: IndexId| altered.old.indexes.iter().all(|old| old.id != id);
    let parts = table.indexes.iter().filter(|index| is_added(index.id)).flat_map(|index| &index.columns);
    let mut virtual_parts = parts.filter(|part| table.columns[part.offset].is_virtual()).peekable();
    // An invalid expression is reported when the table is checked.
    virtual_parts.peek().is_some()
        && session_dependent_columns(table, ctx.bind_context(&[]))
            .is_ok_and(|offsets| virtual_parts.any(|part| offsets.contains(&part.offset)))
}

/// Validates the target against foreign keys, under its new name unless that is taken.
fn check_foreign_keys(altered: &AlteredTable, context: ForeignKeyContext<'_>) -> Result<()> {
    let old = Some(&*altered.old);
    match &altered.renamed {
        Some((database, name))
            if !super::rename::name_exists(context.schema, database, name, altered.old.id) =>
        {
            let renamed = TableInfo { name: name.clone(), ..altered.table.clone() };
            foreign_key::check(old, &renamed, database, context)
        }
        _ => foreign_key::check(old, &altered.table, context.database, context),
    }
}

/// Adds and removes the hidden columns of functional key parts, and moves them after all other columns.
fn add_key_exprs(altered: &mut AlteredTable, ctx: &StatementContext) -> Result<()> {
    let orphans = key_expr::orphans(&altered.table.columns, &altered.table.indexes);
    let mut next_id = altered.table.next_column_id;
    let mut added = std::mem::take(&mut altered.added_indexes);
    columns::edit_columns(&mut altered.table, |columns| {
        columns.retain(|column| !orphans.contains(&column.id));
        for def in added.iter_mut().filter(|def| key_expr::has_any(def)) {
            *def = key_expr::with_columns(def, columns, &mut next_id, ctx)?;
        }
        columns.sort_by_key(|column| column.hidden);
        Ok(())
    })?;
    altered.added_indexes = added;
    if next_id != altered.table.next_column_id {
        altered.table.next_column_id = next_id;
        altered.require_rebuild(DdlAlgorithm::Inplace);
    }
    Ok(())
}

fn apply(altered: &mut AlteredTable, action: &AlterAction, ctx: &StatementContext) -> Result<()> {
    use AlterAction as A;
    match action {
        A::AddColumn { .. }
        | A::DropColumn(_)
        | A::ModifyColumn { .. }
        | A::ChangeColumn { .. }
        | A::RenameColumn { .. }
        | A::SetDefault { .. }
        | A::DropDefault(_)
        | A::ColumnVisibility { .. } => columns::apply(altered, action, ctx),
        A::AddConstraint(TableConstraint::Index(def)) => {
            key_expr::check_kind(def)?;
            if def.kind == KeyKind::Primary {
                altered.require_rebuild(DdlAlgorithm::Inplace);
            }
            altered.added_indexes.push(def.clone());
            Ok(())
        }
        A::AddConstraint(TableConstraint::ForeignKey { name, index, columns, reference }) => {
            let definition =
                ForeignKeyDef::from_constraint(name.as_ref(), index.as_ref(), columns, reference)?;
            altered.key_definitions.push(definition);
            Ok(())
        }
        A::AddConstraint(TableConstraint::Check { name, expr, text, enforced }) => {
            if *enforced {
                altered.require_rebuild(DdlAlgorithm::Copy);
            }
            let def = CheckDef { name: name.as_ref(), expr, text, enforced: *enforced };
            check::add(&mut altered.table, def, &ctx.eval)
        }
        A::AlterCheck { name, enforced } => {
            let position = check::position(&altered.table, name).ok_or_else(|| check::missing(name))?;
            if *enforced && !altered.table.checks[position].enforced {
                altered.require_rebuild(DdlAlgorithm::Copy);
            }
            altered.table.checks[position].enforced = *enforced;
            Ok(())
        }
        A::DropIndex(name) => remove_index(altered, name),
        A::DropPrimaryKey => remove_index(altered, index::PRIMARY),
        A::DropConstraint(name) if drop_foreign_key(altered, name) => Ok(()),
        A::DropConstraint(name) if check::position(&altered.table, name).is_some() => {
            apply(altered, &A::DropCheck(name.clone()), ctx)
        }
        A::DropConstraint(name) => {
            if altered.table.index(name).is_some_and(|index| index.unique) {
                remove_index(altered, name)
            } else {
                Err(Error::ConstraintNotFound { name: name.clone() })
            }
        }
        A::DropForeignKey(name) => {
            if drop_foreign_key(altered, name) {
                Ok(())
            } else {
                Err(Error::CantDropFieldOrKey { name: name.clone() })
            }
        }
        A::DropCheck(name) => {
            let position = check::position(&altered.table, name).ok_or_else(|| check::missing(name))?;
            altered.table.checks.remove(position);
            Ok(())
        }
        A::RenameIndex { old, new } => rename_index(altered, old, new),
        A::IndexVisibility { index, visible } => {
            if index.eq_ignore_ascii_case(index::PRIMARY) {
                return Err(Error::DropPrimaryInvisible);
            }
            edit_index(altered, index, |info| info.invisible = !visible)
        }
        A::RenameTable(to) => {
            create_table::check_table_name(&to.name)?;
            // As in MySQL, an unqualified name is in the current database, not in the table's.
            let database = ctx.database_of(to)?.to_owned();
            altered.renamed = Some((database, to.name.clone()));
            Ok(())
        }
        A::ConvertCharset { charset, collate } => convert(altered, charset, collate.as_deref(), ctx),
        A::Option(option) => set_option(altered, option),
        A::Partition(action) => partitions::apply(altered, action, ctx),
        A::Tablespace => Err(match (altered.old.engine(), altered.old.id.is_temporary()) {
            (engine::INNODB, false) => Error::not_supported("DISCARD TABLESPACE and IMPORT TABLESPACE"),
            (engine::INNODB, true) => Error::CannotDiscardTemporaryTable,
            _ => Error::NoSuchEngineOption { table: altered.old.name.clone() },
        }),
        // These actions only choose how the change is done, or request the existing behavior.
        A::OrderBy(_) | A::Keys { .. } | A::Force | A::Algorithm(_) | A::Lock(_) | A::Validation(_) => Ok(()),
        // The callers handle these.
        A::Condition | A::TiFlashReplica => Ok(()),
    }
}

/// Returns the table's collation according to the CHARACTER SET and COLLATE options, if there are any. CONVERT TO
/// overrides them, unless COLLATE follows it.
fn requested_collation(
    table: &TableInfo,
    actions: &[AlterAction],
    ctx: &StatementContext,
) -> Result<Option<Collation>> {
    let defaults = types::DefaultCollations::new(table.collation, &ctx.eval);
    // MySQL checks each CONVERT TO by itself before it compares the clauses.
    for action in actions {
        if let AlterAction::ConvertCharset { charset, collate } = action {
            types::resolve_collation(Some(charset), collate.as_deref(), defaults)?;
        }
    }
    check_charsets_agree(actions)?;
    let mut charset = None;
    let mut collate = None;
    for option in options_of(actions) {
        match option {
            TableOption::Charset(name) => charset = Some(name.as_str()),
            TableOption::Collate(name) => collate = Some(name.as_str()),
            _ => {}
        }
    }
    let collation =
        charset.or(collate).map(|_| types::resolve_collation(charset, collate, defaults)).transpose()?;
    let converts = actions.iter().rposition(|action| matches!(action, AlterAction::ConvertCharset { .. }));
    let is_collate = |option: &TableOption| matches!(option, TableOption::Collate(_));
    Ok(collation.filter(|_| converts.is_none_or(|at| options_of(&actions[at..]).any(is_collate))))
}

/// Checks that the CHARACTER SET options and CONVERT TO clauses all name the same character set.
fn check_charsets_agree(actions: &[AlterAction]) -> Result<()> {
    let mut charsets = actions.iter().filter_map(|action| match action {
        AlterAction::Option(TableOption::Charset(charset)) | AlterAction::ConvertCharset { charset, .. } => {
            Charset::from_name(charset).ok()
        }
        _ => None,
    });
    let Some(first) = charsets.next() else { return Ok(()) };
    match charsets.find(|other| *other != first) {
        Some(second) => Err(Error::ConflictingCharsets { first: first.name(), second: second.name() }),
        None => Ok(()),
    }
}

fn set_option(altered: &mut AlteredTable, option: &TableOption) -> Result<()> {
    let options = table_options::read(std::slice::from_ref(option), &altered.table.name)?;
    let table = &mut altered.table;
    if let Some(comment) = &options.comment {
        table.comment.clone_from(comment);
    }
    options.merge_into(&mut table.options);
    Ok(())
}

fn convert(
    altered: &mut AlteredTable,
    charset: &str,
    collate: Option<&str>,
    ctx: &StatementContext,
) -> Result<()> {
    let table = &mut altered.table;
    let mut converted = Vec::new();
    let defaults = types::DefaultCollations::new(table.collation, &ctx.eval);
    let collation = types::resolve_collation(Some(charset), collate, defaults)?;
    table.collation = collation;
    for column in &mut table.columns {
        if column.ty.has_charset() && !column.ty.is_binary_string() && column.ty.collation != collation {
            column.ty = types::widen_for_collation(&column.ty, collation);
            converted.push(column.id);
        }
    }
    converted.into_iter().for_each(|column| altered.require_conversion(column));
    Ok(())
}
