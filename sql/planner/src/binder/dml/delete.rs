//! Binding of DELETE.

use crate::binder::Binder;
use crate::plan::dml::DeletePlan;
use crate::plan::logical::LogicalPlan;
use rutile_auth::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::ast;

impl Binder<'_> {
    pub(crate) fn bind_delete(&mut self, delete: &ast::Delete) -> Result<DeletePlan<LogicalPlan>> {
        if let Some(with) = &delete.with {
            self.add_ctes(with, None)?;
        }
        self.target_privileges = if delete.targets.is_empty() {
            &[Privileges::DELETE]
        } else {
            &[Privileges::SELECT, Privileges::DELETE]
        };
        let mut source = self.bind_source(&delete.from, &delete.hints, delete.where_.as_ref())?;
        let mut targets = Vec::new();
        if let ([], [ast::TableRef::Table(factor)]) = (&delete.targets[..], &delete.from[..]) {
            let table = factor.alias.clone().unwrap_or_else(|| factor.name.name.clone());
            let target = self.delete_target(&source.scans, &ast::ObjectName::bare(table.clone()))?;
            targets.push(target.ok_or(Error::NonUpdatableTable { table, statement: "DELETE" })?);
        }
        for name in &delete.targets {
            let unknown =
                || Error::UnknownTable { table: name.name.clone(), clause: "MULTI DELETE".to_owned() };
            let is_read = source.chain.scope.has_table(name.schema.as_deref(), &name.name);
            let target = match self.delete_target(&source.scans, name)? {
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
        if let (Some(_), [target]) = (&delete.limit, &targets[..]) {
            self.check_view_key(&source, *target, "DELETE")?;
        }
        let required = self.target_privileges.iter().copied().fold(Privileges::NONE, Privileges::or);
        targets.iter().for_each(|target| self.uses.record_write(source.scans[*target].reference, required));
        self.sort_and_limit(&mut source, &delete.order_by, delete.limit.as_ref())?;
        let (reader, targets) = self.build_reader(source, &targets, &[]);
        Ok(DeletePlan { reader, targets, ignore: delete.ignore, expired: None })
    }
}
