//! Binding of DELETE.

use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;

use super::update::{bind_source, build_reader, sort_and_limit};
use crate::binder::Binder;
use crate::plan::dml::DeletePlan;
use crate::plan::logical::LogicalPlan;

pub(in crate::binder) fn bind_delete(
    binder: &mut Binder<'_>,
    delete: &ast::Delete,
) -> Result<DeletePlan<LogicalPlan>> {
    if let Some(with) = &delete.with {
        binder.ctes.enter_scope(binder.ctx, &mut binder.resolved_names, with, None)?;
    }
    let privileges: &'static [Privileges] = if delete.targets.is_empty() {
        &[Privileges::DELETE]
    } else {
        &[Privileges::SELECT, Privileges::DELETE]
    };
    binder.uses.set_target_privileges(privileges);
    let mut source = bind_source(binder, &delete.from, &delete.hints, delete.where_.as_ref())?;
    let mut targets = Vec::new();
    if delete.targets.is_empty()
        && let [ast::TableRef::Table(factor)] = &delete.from[..]
    {
        let table = factor.alias.clone().unwrap_or_else(|| factor.name.name.clone());
        let target = binder.view_targets.delete_target(
            binder.ctx,
            &source.scans,
            &ast::ObjectName::bare(table.clone()),
        )?;
        targets.push(target.ok_or(Error::NonUpdatableTable { table, statement: "DELETE" })?);
    }
    for name in &delete.targets {
        let unknown = || Error::UnknownTable { table: name.name.clone(), clause: "MULTI DELETE".to_owned() };
        let is_read = source.chain.scope.has_table(name.schema.as_deref(), &name.name);
        let target = match binder.view_targets.delete_target(binder.ctx, &source.scans, name)? {
            None if is_read => {
                return Err(Error::NonUpdatableTable { table: name.name.clone(), statement: "DELETE" });
            }
            target => target.ok_or_else(unknown)?,
        };
        if targets.contains(&target) {
            return Err(Error::NonUniqTable { table: name.name.clone() });
        }
        targets.push(target);
    }
    if delete.limit.is_some()
        && let [target] = &targets[..]
    {
        binder.view_targets.check_view_key(binder.ctx, &source, *target, "DELETE")?;
    }
    let required = privileges.iter().copied().fold(Privileges::NONE, Privileges::or);
    for target in &targets {
        binder.uses.record_write(source.scans[*target].reference, required);
    }
    sort_and_limit(binder, &mut source, &delete.order_by, delete.limit.as_ref())?;
    let (reader, targets) = build_reader(source, &targets, &[]);
    Ok(DeletePlan { reader, targets, ignore: delete.ignore, expired: None, unread_columns: Vec::new() })
}
