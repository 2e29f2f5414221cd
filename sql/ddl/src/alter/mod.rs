//! Applies the actions of ALTER TABLE to a definition. The result is the target definition of the table,
//! which `alter_statement` then puts into effect.

pub(crate) mod algorithm;
pub(crate) mod auto_increment;
pub(crate) mod columns;
pub(crate) mod conditions;
pub(crate) mod indexes;
pub(crate) mod partitions;
pub(crate) mod references;

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{
    AlterAction, CheckDef, ColumnPosition, IndexDef, KeyKind, TableConstraint, TableOption,
};
use rutile_planner::binder::session_dependent_columns;
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnId, IndexId, SchemaState, TableInfo, engine};
use rutile_schema::types;
use rutile_types::{Charset, Collation};

use self::conditions::Conditions;
use self::indexes::{
    check_index_names, drop_foreign_key, drop_superseded, edit_index, remove_index, rename_index,
};
use super::definition::foreign_key::{ForeignKeyContext, ForeignKeyDef};
use super::definition::{
    auto_random, check, comment, create_table, foreign_key, generated_key, index, index_kind, key_expr,
    names, table_options, ttl,
};
use crate::definition::index::push_index;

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
    /// Whether a column on either side of an existing foreign key is renamed, which MySQL cannot do in a
    /// copy.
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

    /// Returns whether an empty table is replaced by a new table. The replacement avoids a backfill, and
    /// finds out under the exclusive lock whether any row would get a zero date.
    pub fn replaces_empty_table(&self) -> bool {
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

/// Returns the table options among the actions.
pub fn options_of(actions: &[AlterAction]) -> impl Iterator<Item = &TableOption> {
    actions.iter().filter_map(|action| match action {
        AlterAction::Option(option) => Some(option),
        _ => None,
    })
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
    // A new CHECK refers to the columns after the statement. ALTER INDEX does not find an index that the
    // statement renames.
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
    partitions::check_altered(table, &mut altered, actions, ctx)?;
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

/// Validates the target against foreign keys, under its new name unless the name is taken.
fn check_foreign_keys(altered: &AlteredTable, context: ForeignKeyContext<'_>) -> Result<()> {
    let old = Some(&*altered.old);
    match &altered.renamed {
        Some((database, name))
            if !crate::lookup::name_exists(context.schema, database, name, altered.old.id) =>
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

/// Returns the table's collation according to the CHARACTER SET and COLLATE options, if there are any.
/// CONVERT TO overrides them, unless COLLATE follows it.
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
