//! ADMIN CANCEL, PAUSE, RESUME and ALTER DDL JOBS; ADMIN CHECK TABLE and INDEX.

use std::sync::Arc;

use rutile_expr::types::{Collation, FieldType};

use super::maintenance::check_indexes;
use super::{QueryResult, Session};
use crate::catalog::model::TableKind;
use crate::catalog::system_tables::{batch, s, u};
use crate::context::{Output, Rows, StatementContext};
use crate::ddl::job::control;
use crate::parser::ast::{Admin, ObjectName};
use crate::plan::schema::{OutputColumn, Schema};
use crate::{Error, Result};

impl Session {
    /// Runs one of these statements.
    pub(super) async fn administer(
        &mut self,
        admin: &Admin,
        ctx: &Arc<StatementContext>,
    ) -> Result<QueryResult> {
        match admin {
            Admin::Jobs { verb, ids } => {
                control::ask(*verb, ids, &self.instance.catalog).await?;
                let columns = [
                    ("JOB_ID", FieldType::bigint_unsigned()),
                    ("RESULT", FieldType::varchar(64, Collation::DEFAULT)),
                ];
                let types: Vec<(&str, &FieldType)> = columns.iter().map(|(title, ty)| (*title, ty)).collect();
                let rows: Vec<_> = ids.iter().map(|id| vec![u(*id), s("successful")]).collect();
                let rows = Rows::Batches(vec![batch(&types, &rows)?]);
                let column = |(id, (title, ty)): (usize, &(&str, FieldType))| {
                    OutputColumn::computed(id, *title, ty.clone())
                };
                let schema = Schema::new(columns.iter().enumerate().map(column).collect());
                Ok(self.answer(Output::Rows { schema, rows }, Arc::clone(ctx)))
            }
            Admin::Check { tables, index } => {
                for name in tables {
                    self.check_sound(name, index.as_deref(), ctx).await?;
                }
                Ok(QueryResult::Ok(self.ok()))
            }
        }
    }

    /// Fails if an index says something else than the rows.
    async fn check_sound(
        &self,
        name: &ObjectName,
        index: Option<&str>,
        ctx: &Arc<StatementContext>,
    ) -> Result<()> {
        let db = name.schema.as_deref().map_or_else(|| ctx.current_database(), Ok)?.to_owned();
        let missing = || Error::NoSuchTable { db: db.clone(), table: name.name.clone() };
        let table = ctx.schema.table(&db, &name.name).ok_or_else(missing)?;
        if table.kind != TableKind::Base {
            return Err(Error::WrongObject { name: format!("{db}.{}", table.name), expected: "BASE TABLE" });
        }
        if let Some(index) = index
            && !table.index(index).is_some_and(|index| index.state.is_public())
        {
            return Err(Error::KeyDoesNotExist { key: index.to_owned(), table: table.name.clone() });
        }
        match check_indexes(&db, table, index, ctx).await?.into_iter().next() {
            None => Ok(()),
            Some((index, fault)) => {
                let table = &table.name;
                let message = format!("data inconsistency in table: {table}, index: {index}: {fault}");
                Err(Error::Mysql { code: 8223, state: "HY000", message })
            }
        }
    }
}
