//! Physical planning of a TopN by vector distance over one table.

use std::sync::Arc;

use rutile_error::Result;
use rutile_expr::Expr;

use super::{RequiredProperties, filter, plan_scan, project, resolve_all, table_access};
use crate::optimizer::index_kind::vector::{Nearest, nearest};
use crate::plan::logical::{LimitClause, LogicalPlan, LogicalScan, SortKey};
use crate::plan::physical::{PhysicalNode, PhysicalPlan, VectorSearch};

/// Plans the `input` of a TopN whose first sort key is `key` with a vector index, if one serves it.
pub(super) fn plan(input: &LogicalPlan, key: &SortKey, limit: &LimitClause) -> Result<Option<PhysicalPlan>> {
    let mut leaf = input;
    while let LogicalPlan::Project { input, .. } = leaf {
        leaf = input;
    }
    match leaf {
        // A SQL server's state of a vector index describes the current rows, so it cannot serve
        // `AS OF TIMESTAMP`.
        LogicalPlan::Scan(scan) if scan.as_of.is_some() => Ok(None),
        LogicalPlan::Scan(scan) if scan.table.indexes.iter().any(|index| index.kind.is_vector()) => {
            plan_projections(input, scan, key.clone(), limit)
        }
        _ => Ok(None),
    }
}

/// Plans a chain of projections over `scan`, and expresses `key` in the columns below each.
fn plan_projections(
    chain: &LogicalPlan,
    scan: &LogicalScan,
    key: SortKey,
    limit: &LimitClause,
) -> Result<Option<PhysicalPlan>> {
    let LogicalPlan::Project { input, exprs, schema } = chain else { return plan_search(scan, &key, limit) };
    // Substitution copies a column's expression for each reference to it. A function of one distance has only
    // one reference, so any other key is rejected before it can grow.
    let mut references = 0;
    key.expr.visit(&mut |part| {
        references += usize::from(matches!(part, Expr::Column { .. }));
        true
    });
    if references != 1 || exprs.iter().any(Expr::depends_on_row_order) {
        return Ok(None);
    }
    let expr = key.expr.transform(&mut |part| match &part {
        Expr::Column { index, .. } => {
            schema.position(*index).map_or(part, |position| exprs[position].clone())
        }
        _ => part,
    });
    let input = plan_projections(input, scan, SortKey { expr, desc: key.desc }, limit)?;
    input.map(|input| project(input, exprs, schema.clone())).transpose()
}

fn plan_search(scan: &LogicalScan, key: &SortKey, limit: &LimitClause) -> Result<Option<PhysicalPlan>> {
    let Some(rows) = limit.rows_consumed() else { return Ok(None) };
    let Some(Nearest { index, query, thresholds, filters }) = nearest(scan, key, rows) else {
        return Ok(None);
    };
    let (exact, _) = plan_scan(scan, &RequiredProperties::default())?;
    if !matches!(exact.node, PhysicalNode::TableReader(_) | PhysicalNode::IndexLookup(_)) {
        return Ok(None);
    }
    let rows = rows.min(exact.rows);
    let node = PhysicalNode::VectorSearch(VectorSearch {
        access: table_access(scan),
        index: Arc::clone(index),
        query,
        filter: resolve_all(&filters, &scan.schema)?,
        limit: limit.clone(),
        exact: Box::new(exact),
    });
    filter(PhysicalPlan::new(node, scan.schema.clone(), rows), &thresholds).map(Some)
}
