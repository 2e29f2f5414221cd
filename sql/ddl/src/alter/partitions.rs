//! The partition actions of ALTER TABLE that move rows between partitions, and so need a table rebuild.

use std::ops::Range;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::OnBadValue;
use rutile_parser::ast::{AlterAction, PartitionAction, PartitionDef, PartitionMethod, PartitionNames};
use rutile_planner::binder::{bind_router, partition_key};
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::partition::router::{encode_all, value_context};
use rutile_schema::model::partition::{
    PartitionDeclaration, PartitionInfo, PartitionInput, PartitionValues, Partitioning,
};
use rutile_schema::model::{ColumnId, TableInfo};
use rutile_types::FieldType;

use super::AlteredTable;
use crate::definition::partition;

pub fn not_partitioned() -> Error {
    Error::PartitionMgmtOnNonpartitioned
}

pub fn cannot_remove_all() -> Error {
    Error::DropLastPartition
}

pub fn partition_list_error(action: &str) -> Error {
    Error::DropPartitionNonExistent { action: action.to_owned() }
}

pub fn is_range_or_list(partitioning: &Partitioning) -> bool {
    matches!(partitioning.function.method, PartitionMethod::Range | PartitionMethod::List)
}

/// Applies a partition action that requires a rebuild to the target definition.
///
/// # Errors
///
/// Returns a MySQL partition management error if the action is invalid for the table.
pub fn apply(altered: &mut AlteredTable, action: &PartitionAction, ctx: &StatementContext) -> Result<()> {
    use PartitionAction as A;
    if let A::By(clause) = action {
        altered.require_rebuild(DdlAlgorithm::Copy);
        return partition::set_partitioning(&mut altered.table, clause, ctx);
    }
    let mut partitioning = altered.table.partitioning.clone().ok_or_else(not_partitioned)?;
    match action {
        A::Remove => {
            altered.require_rebuild(DdlAlgorithm::Copy);
            altered.table.partitioning = None;
            return Ok(());
        }
        A::Rebuild(names) => {
            // Rebuilding would produce identical partitions, so only the names are validated.
            return resolve_names(&partitioning, names)
                .map(drop)
                .ok_or_else(|| partition_list_error("REBUILD"));
        }
        A::AddCount(_) if is_range_or_list(&partitioning) => {
            let is_range = partitioning.function.method == PartitionMethod::Range;
            let name = if is_range { "RANGE" } else { "LIST" };
            return Err(Error::PartitionsMustBeDefined { method: name });
        }
        A::AddCount(0) => return Err(Error::AddPartitionNoNewPartition),
        A::AddCount(count) => {
            let total = (partitioning.partitions.len() as u64).saturating_add(*count);
            if total > partition::PARTITIONS_MAX {
                return Err(partition::too_many());
            }
            for number in partitioning.partitions.len() as u64..total {
                let info = PartitionInfo::new(format!("p{number}"), PartitionValues::None);
                partitioning.partitions.push(info);
            }
            if partitioning.declaration == PartitionDeclaration::Implicit {
                partitioning.declaration = PartitionDeclaration::Count;
            }
        }
        A::Add(defs) => add(&altered.table, &mut partitioning, defs, ctx)?,
        A::Coalesce(_) if is_range_or_list(&partitioning) => {
            return Err(Error::CoalesceOnlyOnHashPartition);
        }
        A::Coalesce(0) => return Err(Error::CoalescePartitionNoPartition),
        A::Coalesce(count) => {
            let remaining = partitioning.partitions.len() as u64;
            let remaining =
                remaining.checked_sub(*count).filter(|left| *left > 0).ok_or_else(cannot_remove_all)?;
            partitioning.partitions.truncate(remaining as usize);
            if partitioning.declaration == PartitionDeclaration::Implicit {
                partitioning.declaration = PartitionDeclaration::Count;
            }
        }
        A::Reorganize(names, _) if names.is_empty() => {
            if is_range_or_list(&partitioning) {
                return Err(Error::ReorgNoParam);
            }
            return Ok(());
        }
        A::Reorganize(names, defs) => {
            reorganize(&altered.table, &mut partitioning, names, defs, ctx)?;
            altered.only_new_partitions = is_range_or_list(&partitioning);
        }
        A::Tablespace(verb) => return Err(Error::not_supported(format!("{verb} PARTITION"))),
        A::By(_) | A::Drop(_) | A::Truncate(_) | A::Exchange { .. } | A::Maintain(..) | A::Analyze(_) => {
            return Err(Error::internal("partition action does not rebuild the table"));
        }
    }
    altered.require_rebuild(DdlAlgorithm::Inplace);
    altered.table.partitioning = Some(partitioning);
    Ok(())
}

/// Builds new partitions, and marks them as declared by name. Fails with `mismatch` unless they have the same
/// number of subpartitions as the existing partitions.
fn build_partitions(
    table: &TableInfo,
    partitioning: &mut Partitioning,
    defs: &[PartitionDef],
    mismatch: Error,
    ctx: &StatementContext,
) -> Result<Vec<PartitionInfo>> {
    partition::check_tablespaces(defs, ctx)?;
    let mut partitions =
        defs.iter().map(|def| partition::build_partition(table, def, ctx)).collect::<Result<Vec<_>>>()?;
    partitioning.declaration = PartitionDeclaration::Explicit;
    let names_subpartitions = defs.iter().any(|def| !def.subpartitions.is_empty());
    if partitioning.sub.is_none() {
        return if names_subpartitions { Err(mismatch) } else { Ok(partitions) };
    }
    let subpartition_count = partitioning.subpartition_count();
    partition::name_subpartitions(&mut partitions, subpartition_count);
    if partitions.iter().any(|info| info.subpartitions.len() != subpartition_count) {
        return Err(mismatch);
    }
    if names_subpartitions {
        partitioning.sub_declaration = PartitionDeclaration::Explicit;
    }
    Ok(partitions)
}

/// Implements ADD PARTITION with definitions.
pub fn add(
    table: &TableInfo,
    partitioning: &mut Partitioning,
    defs: &[PartitionDef],
    ctx: &StatementContext,
) -> Result<()> {
    let new = build_partitions(table, partitioning, defs, Error::AddPartitionSubpart, ctx)?;
    partitioning.partitions.extend(new);
    Ok(())
}

/// Implements REORGANIZE PARTITION: replaces adjacent partitions with others that cover the same values.
fn reorganize(
    table: &TableInfo,
    partitioning: &mut Partitioning,
    names: &[String],
    defs: &[PartitionDef],
    ctx: &StatementContext,
) -> Result<()> {
    if names.len() > partitioning.partitions.len() {
        return Err(Error::ReorgPartitionNotExist);
    }
    let mut positions = Vec::with_capacity(names.len());
    for name in names {
        let same = |info: &PartitionInfo| info.name.to_lowercase() == name.to_lowercase();
        positions.push(
            partitioning
                .partitions
                .iter()
                .position(same)
                .ok_or_else(|| partition_list_error("REORGANIZE"))?,
        );
    }
    positions.sort_unstable();
    positions.dedup();
    let first = positions[0];
    let last = positions[positions.len() - 1];
    if positions.len() != names.len() {
        return Err(partition_list_error("REORGANIZE"));
    }
    if !is_range_or_list(partitioning) && names.len() != defs.len() {
        return Err(Error::ReorgHashOnlyOnSameNo);
    }
    let is_range = partitioning.function.method == PartitionMethod::Range;
    if is_range && last - first + 1 != positions.len() {
        return Err(Error::ConsecutiveReorgPartitions);
    }
    let new = build_partitions(table, partitioning, defs, Error::PartitionWrongNoSubpart, ctx)?;
    let ends = (partitioning.partitions[last].values.clone(), new.last().map(|info| info.values.clone()));
    let may_extend = last + 1 == partitioning.partitions.len();
    for position in positions.into_iter().rev() {
        partitioning.partitions.remove(position);
    }
    partitioning.partitions.splice(first..first, new);
    let types = partition_key(table, &partitioning.function, ctx.bind_context(&[]))?.types();
    partition::check_partitions(partitioning, &types)?;
    if let (PartitionValues::LessThan(old_end), Some(PartitionValues::LessThan(new_end))) = &ends {
        let eval = value_context(OnBadValue::Warn);
        let old_end = encode_all(old_end, &types, &eval)?;
        let new_end = encode_all(new_end, &types, &eval)?;
        if new_end < old_end || (new_end > old_end && !may_extend) {
            return Err(Error::ReorgOutsideRange);
        }
    }
    Ok(())
}

/// Returns the physical positions of the named partitions, or `None` if any of them does not exist.
pub fn resolve_names(partitioning: &Partitioning, names: &PartitionNames) -> Option<Vec<usize>> {
    let positions = match names {
        PartitionNames::All => (0..partitioning.physical().count()).collect(),
        PartitionNames::Named(names) => {
            let ranges: Option<Vec<Range<usize>>> =
                names.iter().map(|name| partitioning.positions_of(name)).collect();
            ranges?.into_iter().flatten().collect()
        }
    };
    Some(positions)
}

/// Validates an altered partitioned table. Unless the statement has a PARTITION BY clause, the columns that
/// the partitioning names must keep their names. Changing a partitioning column may move rows, so it requires
/// a rebuild.
///
/// # Errors
///
/// Returns error 3855 if such a column is dropped or renamed, or any error of [`partition::check`].
pub fn check_altered(
    old: &TableInfo,
    altered: &mut AlteredTable,
    actions: &[AlterAction],
    ctx: &StatementContext,
) -> Result<()> {
    let new = &altered.table;
    let bind_ctx = ctx.bind_context(&[]);
    let is_redefined =
        actions.iter().any(|action| matches!(action, AlterAction::Partition(PartitionAction::By(_))));
    let kept = old.partitioning.as_ref().filter(|_| !is_redefined && new.partitioning.is_some());
    // `KEY ()` names no columns; it follows the primary key.
    if let Some(partitioning) = kept
        && !matches!(&partitioning.function.by, PartitionInput::Columns(names) if names.is_empty())
        && let Some(router) = bind_router(old, bind_ctx)?
    {
        for offset in router.offsets() {
            let column = &old.columns[offset];
            if !new.columns.iter().any(|current| current.id == column.id && current.name == column.name) {
                return Err(Error::DependentByPartitionFunc { column: column.name.clone() });
            }
        }
    }
    if new.partitioning.is_some() && ctx.schema.referrers(old.id).iter().any(|child| child.table.id != old.id)
    {
        return Err(partition::no_foreign_keys());
    }
    partition::check(new, ctx)?;
    let Some(partitioning) = kept else { return Ok(()) };
    let before = partition::input_columns(old, bind_ctx)?;
    let after = partition::input_columns(new, bind_ctx)?;
    if before == after {
        return Ok(());
    }
    for function in std::iter::once(&partitioning.function).chain(&partitioning.sub) {
        partition::check_function(new, function, ctx)?;
    }
    let collation = |(id, ty): (&ColumnId, &FieldType)| (*id, ty.collation);
    if !before.iter().map(collation).eq(after.iter().map(collation)) {
        altered.require_copy("Cannot change column type INPLACE");
    }
    after.into_keys().for_each(|column| altered.require_conversion(column));
    Ok(())
}
