//! `IF EXISTS` and `IF NOT EXISTS` on columns and indexes, which MariaDB and TiDB have but MySQL lacks.
//!
//! A condition compares only names. It sees the effects of the earlier actions of its statement, and is
//! evaluated again after waiting for another schema change, so concurrent statements add or drop an object
//! once.

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{AlterAction, IndexDef, TableConstraint};

use super::AlteredTable;
use crate::definition::index::PRIMARY;

/// The outcomes of a statement's conditions, in order. A skipped action has the error that it would have
/// caused.
#[derive(Debug, Clone, Default)]
pub struct Conditions(Vec<Result<()>>);

impl Conditions {
    /// Returns whether each condition holds.
    pub fn outcomes(&self) -> impl Iterator<Item = bool> {
        self.0.iter().map(Result::is_ok)
    }

    /// Returns whether the statement consists only of skipped actions.
    pub fn skip_all(&self, actions: &[AlterAction]) -> bool {
        !actions.is_empty() && actions.len() == 2 * self.outcomes().filter(|holds| !holds).count()
    }

    /// Raises a note for each skipped action.
    pub fn report(&self, ctx: &StatementContext) {
        self.0.iter().filter_map(|outcome| outcome.as_ref().err()).for_each(|error| ctx.eval.note(error));
    }
}

/// Records the outcome of an action's condition, and returns whether the action applies.
pub(super) fn evaluate(altered: &mut AlteredTable, action: &AlterAction) -> bool {
    let old = &altered.old;
    let table = &altered.table;
    let is_added = |name: &str| {
        let mut added = altered.added_indexes.iter().filter_map(|def| def.name.as_ref());
        added.any(|other| other.eq_ignore_ascii_case(name))
    };
    let is_droppable = |name: &str| old.index(name).is_some() && table.index(name).is_some();
    let missing = |name: &str| Err(Error::CantDropFieldOrKey { name: name.to_owned() });
    let outcome = match action {
        AlterAction::AddColumn { column, .. } if table.column_offset(&column.name).is_some() => {
            Err(Error::DupFieldName { column: column.name.clone() })
        }
        AlterAction::AddConstraint(TableConstraint::Index(IndexDef { name: Some(name), .. }))
            if table.index(name).is_some() || is_added(name) =>
        {
            Err(Error::DupKeyName { key: name.clone() })
        }
        AlterAction::DropColumn(name)
            if old.column_offset(name).is_none() || table.column_offset(name).is_none() =>
        {
            missing(name)
        }
        AlterAction::DropIndex(name) if !is_droppable(name) => missing(name),
        AlterAction::DropPrimaryKey if !is_droppable(PRIMARY) => missing(PRIMARY),
        _ => Ok(()),
    };
    let holds = outcome.is_ok();
    altered.conditions.0.push(outcome);
    holds
}
