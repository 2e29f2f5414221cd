//! Full-text access: a table whose filters require a `MATCH` is read through the result of that search.
//!
//! As in MySQL, cost does not matter, because applications rely on getting the rows in descending order of
//! relevance. The search has run anyway by the time the table is read. Only a lookup of one row takes
//! precedence.
//!
//! A `MATCH` outside such a filter also takes its relevance from the search result if the row's integer
//! primary key is available, so that the text is neither read nor tokenized.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::func::fulltext::{as_match, call_by_key, required_match};

use crate::optimizer::access_path;
use crate::plan::exprs::{children, children_mut, column_id, for_each_expr, for_each_expr_mut};
use crate::plan::logical::{LockClause, LogicalPlan, LogicalScan, SearchAccess};
use crate::plan::schema::OutputColumn;
use crate::plan::{SubqueryPlan, SubqueryTiming};
use rutile_schema::model::{HandleKind, IndexInfo};
use rutile_schema::table::index_kind::full_text::find_index;

/// The locks of a statement's scans, each with its `LogicalScan::reference`.
pub type ScanLocks = Vec<(usize, LockClause)>;

/// Applies the rule to a whole tree, and adds the locks of its scans to `locks`.
pub fn use_full_text_indexes(mut plan: LogicalPlan, locks: &mut ScanLocks) -> LogicalPlan {
    visit(&mut plan, locks);
    plan
}

/// Gives each search among `subqueries` the lock of its table's scan.
pub fn lock_searches(subqueries: &mut [SubqueryPlan], locks: &ScanLocks) {
    for subquery in subqueries {
        if let SubqueryTiming::Search(search) = &mut subquery.timing
            && let Some((_, lock)) = locks.iter().find(|(reference, _)| *reference == search.reference)
        {
            Arc::make_mut(search).lock = Some(*lock);
        }
    }
}

fn visit(plan: &mut LogicalPlan, locks: &mut ScanLocks) {
    children_mut(plan).into_iter().for_each(|child| visit(child, locks));
    if let LogicalPlan::Scan(scan) = plan {
        locks.extend(scan.lock.map(|lock| (scan.reference, lock)));
        choose_search(scan);
    }
    let mut replacements = Vec::new();
    for_each_expr(plan, &mut |expr| {
        expr.visit(&mut |part| {
            replacements.extend(lookup_by_key(plan, part).map(|lookup| (part.clone(), lookup)));
            true
        });
    });
    if !replacements.is_empty() {
        for_each_expr_mut(plan, &mut |expr| replace(expr, &replacements));
    }
}

fn replace(expr: &mut Expr, replacements: &[(Expr, Expr)]) {
    if let Some((_, lookup)) = replacements.iter().find(|(original, _)| original == expr) {
        *expr = lookup.clone();
    } else if let Expr::Call(call) = expr {
        call.args.iter_mut().for_each(|arg| replace(arg, replacements));
    }
}

/// Returns the call by primary key that can stand for `expr`, if that is a `MATCH` in the node `plan`.
fn lookup_by_key(plan: &LogicalPlan, expr: &Expr) -> Option<Expr> {
    let (_, columns) = as_match(expr)?;
    let key = match plan {
        LogicalPlan::Scan(_) => primary_key(plan, columns),
        _ => children(plan).into_iter().find_map(|input| primary_key(input, columns)),
    }?;
    Some(call_by_key(expr.args()[0].clone(), Expr::column(key.id, &key.name, key.ty.clone())))
}

/// Returns the output column of `plan` that identifies the row whose indexed text is in `columns`. A locking
/// read has none, because it may find a newer version of the row than the search did.
fn primary_key<'p>(plan: &'p LogicalPlan, columns: &[Expr]) -> Option<&'p OutputColumn> {
    let id = match plan {
        LogicalPlan::Scan(scan) => {
            let HandleKind::Int { offset } = scan.table.handle else { return None };
            index_on(scan, columns).filter(|_| scan.lock.is_none())?;
            scan.schema.ids().find(|id| scan.offset_of(*id) == Some(offset))?
        }
        LogicalPlan::Aggregate(_) | LogicalPlan::Union { .. } | LogicalPlan::Recursion(_) => return None,
        _ => children(plan).into_iter().find_map(|input| primary_key(input, columns))?.id,
    };
    plan.schema().columns.iter().find(|column| column.id == id)
}

fn choose_search(scan: &mut LogicalScan) {
    let mut filters = scan.filters.iter().enumerate();
    let Some((position, access)) = filters.find_map(|(i, filter)| Some((i, search_access(scan, filter)?)))
    else {
        return;
    };
    if access_path::point_keys(scan).is_some_and(|(keys, _)| keys.len() == 1) {
        return;
    }
    // A locking read may find a newer version of a row than the search did, so it checks the row again.
    if scan.lock.is_none() && as_match(&scan.filters[position]).is_some() {
        scan.filters.remove(position);
    }
    scan.search = Some(access);
}

fn search_access(scan: &LogicalScan, filter: &Expr) -> Option<SearchAccess> {
    let (slot, columns) = as_match(required_match(filter)?)?;
    let index = index_on(scan, columns)?;
    let is_allowed = access_path::visible_indexes(scan).any(|visible| visible.id == index.id);
    is_allowed.then(|| SearchAccess { slot, index: Arc::clone(index) })
}

fn index_on<'s>(scan: &'s LogicalScan, columns: &[Expr]) -> Option<&'s Arc<IndexInfo>> {
    let offsets: Vec<usize> =
        columns.iter().map(|column| scan.offset_of(column_id(column)?)).collect::<Option<_>>()?;
    find_index(&scan.table, &offsets)
}
