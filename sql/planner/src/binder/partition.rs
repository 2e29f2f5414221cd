//! Binding of a table's partitioning functions over its rows.

use std::sync::Arc;

use super::{BindContext, bind_over_columns};
use rutile_error::{Error, Result};
use rutile_schema::model::TableInfo;
use rutile_schema::model::partition::router::{PartitionKey, PartitionLevel, Router, value_context};
use rutile_schema::model::partition::{PartitionFunctionInfo, PartitionInput, PartitionValues, Partitioning};

/// Returns the router that maps a table's rows to partitions, or `None` if the table is not partitioned. The
/// router is cached per table version.
///
/// # Errors
///
/// Fails if the partitioning function or the partition bounds are invalid.
pub fn bind_router(table: &TableInfo, ctx: BindContext<'_>) -> Result<Option<Arc<Router>>> {
    let Some(partitioning) = &table.partitioning else { return Ok(None) };
    if let Some(router) = partitioning.router.get() {
        return Ok(Some(Arc::clone(router)));
    }
    let router = build_router(table, partitioning, ctx)?;
    Ok(Some(Arc::clone(partitioning.router.get_or_init(|| Arc::new(router)))))
}

fn build_router(table: &TableInfo, partitioning: &Partitioning, ctx: BindContext<'_>) -> Result<Router> {
    let eval = value_context(rutile_expr::OnBadValue::Warn);
    let values: Vec<&PartitionValues> = partitioning.partitions.iter().map(|part| &part.values).collect();
    let build_level = |function: &PartitionFunctionInfo, values: &[&PartitionValues], count| {
        PartitionLevel::new(function.method, partition_key(table, function, ctx)?, values, count, &eval)
    };
    let top = build_level(&partitioning.function, &values, values.len())?;
    let subpartition_count = partitioning.subpartition_count();
    let sub = partitioning
        .sub
        .as_ref()
        .map(|function| build_level(function, &[], subpartition_count))
        .transpose()?;
    Ok(Router::new(top, sub, subpartition_count))
}

/// Binds the expression or columns that a partitioning function is applied to.
///
/// # Errors
///
/// Fails if the expression does not bind, or with `PartitionFieldMissing` if a column is unknown or there is
/// no usable key.
pub fn partition_key(
    table: &TableInfo,
    function: &PartitionFunctionInfo,
    ctx: BindContext<'_>,
) -> Result<PartitionKey> {
    let names = match &function.by {
        PartitionInput::Expr(text) => {
            return Ok(PartitionKey::Expr(bind_over_columns(text, &table.columns, ctx)?));
        }
        PartitionInput::Columns(names) => names,
    };
    let offsets: Vec<usize> = match names.as_slice() {
        [] => {
            let is_not_null_unique = |index: &&Arc<rutile_schema::model::IndexInfo>| {
                index.unique && index.columns.iter().all(|part| table.columns[part.offset].ty.not_null)
            };
            let key = table.primary().or_else(|| table.indexes.iter().find(is_not_null_unique));
            key.iter().flat_map(|key| &key.columns).map(|part| part.offset).collect()
        }
        names => names.iter().filter_map(|name| table.column_offset(name)).collect(),
    };
    if offsets.is_empty() || offsets.len() < names.len() {
        return Err(Error::PartitionFieldMissing);
    }
    let column = |offset: usize| (offset, table.columns[offset].ty.clone());
    Ok(PartitionKey::Columns(offsets.into_iter().map(column).collect()))
}
