//! Binding of LOAD DATA, which is an INSERT whose source is a file.

use std::rc::Rc;

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_types::{Charset, Collation, FieldType};

use super::insert::{insert_target, require_on_target, target_scope};
use crate::binder::default::{default_constant, defaults_over_row};
use crate::binder::scope::{Clause, ScopeChain};
use crate::binder::{Binder, ExprScope};
use crate::context::BindContext;
use crate::plan::dml::{FieldTarget, InsertPlan, InsertSource, LoadSource};
use crate::plan::logical::LogicalPlan;
use crate::plan::schema::OutputColumn;

pub(in crate::binder) fn bind_load(
    binder: &mut Binder<'_>,
    load: &ast::LoadData,
) -> Result<InsertPlan<LogicalPlan>> {
    binder.properties.accesses_files = !load.local;
    let replace = load.on_conflict == ast::LoadConflict::Replace;
    let required = if replace { Privileges::INSERT.or(Privileges::DELETE) } else { Privileges::INSERT };
    let mut listed = Vec::new();
    let mut variables = Vec::new();
    for field in &load.columns {
        match field {
            ast::LoadTarget::Column(name) => listed.push(name.clone()),
            ast::LoadTarget::UserVar(name) => variables.push(name.clone()),
        }
    }
    let has_list = !load.columns.is_empty();
    let target = insert_target(binder, &load.table, has_list.then_some(&listed[..]), required, "LOAD")?;
    let offset_of = |name: &String| {
        target.offset(name).ok_or_else(|| Error::bad_field(name.clone(), Clause::FieldList.name()))
    };
    let field = |field: &ast::LoadTarget| match field {
        ast::LoadTarget::Column(name) => offset_of(name).map(FieldTarget::Column),
        ast::LoadTarget::UserVar(_) => Ok(FieldTarget::Variable),
    };
    let fields: Vec<FieldTarget> = if has_list {
        load.columns.iter().map(field).collect::<Result<_>>()?
    } else {
        target.default_columns().map(FieldTarget::Column).collect()
    };

    let text_type = text_type(load, binder.ctx)?;
    let width = target.table.columns.len();
    binder.ids.reserve_columns(width + variables.len());
    for (position, name) in variables.iter().enumerate() {
        let column = OutputColumn::computed(width + position, name, text_type.clone());
        binder.variables.add_load_field(name, column);
    }
    let chain = Rc::new(ScopeChain::new(target_scope(binder.ctx, &binder.uses, &target)?, None));
    let mut names = ExprScope::new(&chain, Clause::FieldList);
    names.has_input = false;
    let mut set = Vec::with_capacity(load.assignments.len());
    for ast::Assignment { column, value } in &load.assignments {
        let offset = offset_of(&column.name)?;
        let value = match value {
            ast::Expr::Default(None) => default_constant(binder.ctx.eval, &target.table.columns[offset])?,
            value => binder.bind_expr(value, &mut names)?,
        };
        set.push((offset, value));
    }

    let assigned = set.iter().map(|(offset, _)| *offset);
    let columns: Vec<usize> = fields.iter().filter_map(FieldTarget::column).chain(assigned).collect();
    require_on_target(&mut binder.uses, &target, columns.iter().copied(), Privileges::INSERT);
    let defaults =
        defaults_over_row(binder.ctx, binder.mode, &mut binder.properties, &target.db, &target.table)?;
    // A client cannot be stopped while it sends its file, so LOCAL continues after errors, as with IGNORE.
    let ignore = load.on_conflict == ast::LoadConflict::Ignore || (load.local && !replace);
    let source = LoadSource { statement: load.clone(), fields, variables, text_type, set };
    Ok(InsertPlan {
        partitions: target.table.named_partitions(&load.partitions)?,
        db: target.db,
        table: target.table,
        columns,
        source: InsertSource::File(Box::new(source)),
        defaults,
        on_duplicate: Vec::new(),
        ignore,
        replace,
        view: target.view,
    })
}

/// Returns the type of the fields: a string in the file's character set, which defaults to
/// `character_set_database`.
fn text_type(load: &ast::LoadData, ctx: BindContext<'_>) -> Result<FieldType> {
    let (default, _) = ctx.environment.variable(None, "character_set_database")?;
    let collation = match load.format.charset.as_deref().or(default.as_str()) {
        None => Collation::DEFAULT,
        Some(name) if name.eq_ignore_ascii_case("binary") => Collation::Binary,
        Some(name) => Charset::from_name(name)?.default_collation(),
    };
    Ok(FieldType::varchar(u32::MAX, collation))
}
