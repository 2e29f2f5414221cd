//! Utilities for the expressions of logical plans: comparison, substitution, traversal and finding outer
//! references.

use std::collections::HashSet;

use rutile_base::checkpoint::checkpoint;
use rutile_expr::{Call, Expr, Volatility};

use super::logical::{CteRows, LimitClause, LockClause, LogicalCteRead, LogicalPlan, LogicalRecursion};
use super::schema::{ColumnId, OutputColumn, Schema};
use super::{ApplyKind, SubqueryKind};

/// Returns whether two expressions compute the same value. Columns are compared by id only.
pub fn same_expr(a: &Expr, b: &Expr) -> bool {
    checkpoint(1);
    match (a, b) {
        (Expr::Column { index: a, .. }, Expr::Column { index: b, .. }) => a == b,
        (Expr::Call(x), Expr::Call(y)) => {
            x.func.name == y.func.name
                && x.func.volatility < Volatility::Volatile
                && x.collation == y.collation
                && x.field_type.tp == y.field_type.tp
                && x.field_type.flen == y.field_type.flen
                && x.field_type.decimals == y.field_type.decimals
                && x.args.len() == y.args.len()
                && x.args.iter().zip(&y.args).all(|(x, y)| same_expr(x, y))
        }
        (a, b) => a == b,
    }
}

/// Returns the id of the column that an expression consists of.
pub fn column_id(expr: &Expr) -> Option<ColumnId> {
    if let Expr::Column { index, .. } = expr { Some(*index) } else { None }
}

/// Returns an expression that references `column`.
pub fn column_expr(column: &OutputColumn) -> Expr {
    Expr::Column {
        index: column.id,
        name: column.name.as_str().into(),
        field_type: column.ty.clone(),
        coercibility: column.coercibility,
    }
}

/// Adds a filter on top of `plan`, unless `predicates` is empty.
pub fn with_filter(plan: LogicalPlan, predicates: Vec<Expr>) -> LogicalPlan {
    if predicates.is_empty() { plan } else { LogicalPlan::Filter { input: Box::new(plan), predicates } }
}

/// Replaces each subexpression equal to `exprs[i]` by a reference to `columns[i]`. Volatile expressions match
/// only if they are identical, as a select list item is with a key that names it.
pub fn replace(expr: &mut Expr, exprs: &[Expr], columns: &[OutputColumn]) {
    if let Some(position) = exprs.iter().position(|candidate| same_expr(candidate, expr) || candidate == expr)
    {
        *expr = column_expr(&columns[position]);
        return;
    }
    if let Expr::Call(call) = expr {
        call.args.iter_mut().for_each(|arg| replace(arg, exprs, columns));
    }
}

/// Replaces references to column `id` by `value`.
pub fn substitute_column(expr: &mut Expr, id: ColumnId, value: &Expr) {
    let original = std::mem::replace(expr, Expr::null());
    *expr = original.transform(&mut |part| match part {
        Expr::Column { index, .. } if index == id => value.clone(),
        other => other,
    });
}

/// Calls `visit` on every expression of the node itself.
pub fn for_each_expr(plan: &LogicalPlan, visit: &mut dyn FnMut(&Expr)) {
    let limit_exprs = |limit: &LimitClause, visit: &mut dyn FnMut(&Expr)| {
        limit.offset.iter().chain(&limit.count).for_each(visit);
    };
    match plan {
        LogicalPlan::Scan(scan) => scan.filters.iter().for_each(visit),
        LogicalPlan::Values { rows, .. } => rows.iter().flatten().for_each(visit),
        LogicalPlan::Filter { predicates, .. } => predicates.iter().for_each(visit),
        LogicalPlan::Project { exprs, .. } => exprs.iter().for_each(visit),
        LogicalPlan::Join(join) => join.filter.iter().for_each(visit),
        LogicalPlan::Aggregate(aggregate) => {
            aggregate.group.iter().for_each(&mut *visit);
            for call in &aggregate.calls {
                call.args.iter().for_each(&mut *visit);
                call.order_by.iter().for_each(|key| visit(&key.expr));
            }
        }
        LogicalPlan::Sort { keys, .. } => keys.iter().for_each(|key| visit(&key.expr)),
        LogicalPlan::Limit { limit, .. } => limit_exprs(limit, visit),
        LogicalPlan::CteRead(read) => read.outer_columns.iter().for_each(visit),
        LogicalPlan::Recursion(recursion) => limit_exprs(&recursion.limit, visit),
        LogicalPlan::JsonTable(table) => visit(&table.document),
        LogicalPlan::Window(window) => {
            window.partition_by.iter().for_each(&mut *visit);
            window.order_by.iter().for_each(|key| visit(&key.expr));
            window.calls.iter().flat_map(|call| call.function.exprs()).for_each(visit);
        }
        LogicalPlan::Distinct { .. } | LogicalPlan::Union { .. } | LogicalPlan::Apply(_) => {}
    }
}

/// Like [`for_each_expr`], but with mutable access.
pub fn for_each_expr_mut(plan: &mut LogicalPlan, visit: &mut dyn FnMut(&mut Expr)) {
    match plan {
        LogicalPlan::Scan(scan) => scan.filters.iter_mut().for_each(visit),
        LogicalPlan::Values { rows, .. } => rows.iter_mut().flatten().for_each(visit),
        LogicalPlan::Filter { predicates, .. } => predicates.iter_mut().for_each(visit),
        LogicalPlan::Project { exprs, .. } => exprs.iter_mut().for_each(visit),
        LogicalPlan::Join(join) => join.filter.iter_mut().for_each(visit),
        LogicalPlan::Aggregate(aggregate) => {
            aggregate.group.iter_mut().for_each(&mut *visit);
            for call in &mut aggregate.calls {
                call.args.iter_mut().for_each(&mut *visit);
                call.order_by.iter_mut().for_each(|key| visit(&mut key.expr));
            }
        }
        LogicalPlan::Sort { keys, .. } => keys.iter_mut().for_each(|key| visit(&mut key.expr)),
        LogicalPlan::Limit { limit, .. } => limit.offset.iter_mut().chain(&mut limit.count).for_each(visit),
        LogicalPlan::CteRead(read) => read.outer_columns.iter_mut().for_each(visit),
        LogicalPlan::Recursion(LogicalRecursion { limit, .. }) => {
            limit.offset.iter_mut().chain(&mut limit.count).for_each(visit);
        }
        LogicalPlan::JsonTable(table) => visit(&mut table.document),
        LogicalPlan::Window(window) => {
            window.partition_by.iter_mut().for_each(&mut *visit);
            window.order_by.iter_mut().for_each(|key| visit(&mut key.expr));
            window.calls.iter_mut().flat_map(|call| call.function.exprs_mut()).for_each(visit);
        }
        LogicalPlan::Distinct { .. } | LogicalPlan::Union { .. } | LogicalPlan::Apply(_) => {}
    }
}

/// Returns the inputs of a node.
pub fn children(plan: &LogicalPlan) -> Vec<&LogicalPlan> {
    checkpoint(plan.schema().len() + 1);
    match plan {
        LogicalPlan::Scan(_) | LogicalPlan::CteRead(_) | LogicalPlan::Values { .. } => Vec::new(),
        LogicalPlan::Filter { input, .. }
        | LogicalPlan::Project { input, .. }
        | LogicalPlan::Distinct { input }
        | LogicalPlan::Sort { input, .. }
        | LogicalPlan::Limit { input, .. } => vec![input],
        LogicalPlan::Aggregate(aggregate) => vec![&aggregate.input],
        LogicalPlan::JsonTable(table) => vec![&table.input],
        LogicalPlan::Recursion(recursion) => {
            std::iter::once(&*recursion.seed).chain(&recursion.steps).collect()
        }
        LogicalPlan::Window(window) => vec![&window.input],
        LogicalPlan::Join(join) => vec![&join.left, &join.right],
        LogicalPlan::Union { inputs, .. } => inputs.iter().collect(),
        LogicalPlan::Apply(apply) => vec![&apply.outer, &apply.inner],
    }
}

/// Returns mutable references to the inputs of a node.
pub fn children_mut(plan: &mut LogicalPlan) -> Vec<&mut LogicalPlan> {
    checkpoint(plan.schema().len() + 1);
    match plan {
        LogicalPlan::Scan(_) | LogicalPlan::CteRead(_) | LogicalPlan::Values { .. } => Vec::new(),
        LogicalPlan::Filter { input, .. }
        | LogicalPlan::Project { input, .. }
        | LogicalPlan::Distinct { input }
        | LogicalPlan::Sort { input, .. }
        | LogicalPlan::Limit { input, .. } => vec![input],
        LogicalPlan::Aggregate(aggregate) => vec![&mut aggregate.input],
        LogicalPlan::JsonTable(table) => vec![&mut table.input],
        LogicalPlan::Recursion(recursion) => {
            std::iter::once(&mut *recursion.seed).chain(&mut recursion.steps).collect()
        }
        LogicalPlan::Window(window) => vec![&mut window.input],
        LogicalPlan::Join(join) => vec![&mut join.left, &mut join.right],
        LogicalPlan::Union { inputs, .. } => inputs.iter_mut().collect(),
        LogicalPlan::Apply(apply) => vec![&mut apply.outer, &mut apply.inner],
    }
}

/// Returns the distinct outer references of a plan: columns that it reads but does not produce.
pub fn free_columns(plan: &LogicalPlan) -> Vec<Expr> {
    let mut produced = HashSet::new();
    collect_produced(plan, &mut produced);
    let mut free: Vec<Expr> = Vec::new();
    collect_used(plan, &mut |column, id| {
        let seen = free.iter().any(|other| matches!(other, Expr::Column { index, .. } if *index == id));
        if !produced.contains(&id) && !seen {
            free.push(column.clone());
        }
    });
    free
}

fn collect_produced(plan: &LogicalPlan, produced: &mut HashSet<ColumnId>) {
    produced.extend(plan.schema().ids());
    children(plan).into_iter().for_each(|child| collect_produced(child, produced));
}

fn collect_used(plan: &LogicalPlan, used: &mut dyn FnMut(&Expr, ColumnId)) {
    for_each_expr(plan, &mut |expr| {
        expr.visit(&mut |part| {
            if let Expr::Column { index, .. } = part {
                used(part, *index);
            }
            true
        });
    });
    children(plan).into_iter().for_each(|child| collect_used(child, used));
}

/// Replaces outer columns by parameters throughout a plan.
pub fn bind_outer(plan: &mut LogicalPlan, slots: &[(ColumnId, usize)]) {
    for_all_exprs_mut(plan, &mut |expr| bind_columns(expr, slots));
}

/// Replaces some columns of an expression by parameters.
pub fn bind_columns(expr: &mut Expr, slots: &[(ColumnId, usize)]) {
    let original = std::mem::replace(expr, Expr::null());
    *expr = original.transform(&mut |part| match part {
        Expr::Column { index, name, field_type, coercibility } => {
            match slots.iter().find(|(id, _)| *id == index) {
                Some((_, slot)) => Expr::Param { index: *slot, field_type, coercibility },
                None => Expr::Column { index, name, field_type, coercibility },
            }
        }
        other => other,
    });
}

/// Returns the number of nodes in a plan.
pub fn count_nodes(plan: &LogicalPlan) -> usize {
    1 + children(plan).into_iter().map(count_nodes).sum::<usize>()
}

/// Returns the number of nodes on the longest path from the root of a plan to a leaf. The path continues into
/// common table expressions, whose heights are `cte_heights`.
pub fn height(plan: &LogicalPlan, cte_heights: &[usize]) -> usize {
    1 + match plan {
        LogicalPlan::CteRead(LogicalCteRead { source: CteRows::All(cte), .. }) => cte_heights[*cte],
        _ => children(plan).into_iter().map(|child| height(child, cte_heights)).max().unwrap_or(0),
    }
}

/// Returns whether any expression of a plan or its descendants satisfies `test`.
pub fn any_expr(plan: &LogicalPlan, test: &dyn Fn(&Expr) -> bool) -> bool {
    let mut found = false;
    for_each_expr(plan, &mut |expr| found = found || test(expr));
    found || children(plan).into_iter().any(|child| any_expr(child, test))
}

/// Returns whether a plan has a scan whose lock satisfies `test`.
pub fn any_lock(plan: &LogicalPlan, test: fn(LockClause) -> bool) -> bool {
    match plan {
        LogicalPlan::Scan(scan) => scan.lock.is_some_and(test),
        _ => children(plan).into_iter().any(|child| any_lock(child, test)),
    }
}

/// Returns whether a plan has a locking read.
pub fn locks_rows(plan: &LogicalPlan) -> bool {
    any_lock(plan, |_| true)
}

/// Returns whether computing a plan's values may raise an error or a warning.
pub fn values_may_raise(plan: &LogicalPlan) -> bool {
    let mut raises = match plan {
        LogicalPlan::Apply(apply) => apply.kind == ApplyKind::Value(SubqueryKind::Scalar),
        LogicalPlan::Aggregate(aggregate) => {
            aggregate.calls.iter().any(|call| matches!(&*call.name, "group_concat" | "json_objectagg"))
        }
        LogicalPlan::JsonTable(_) | LogicalPlan::Recursion(_) => true,
        _ => false,
    };
    for_each_expr(plan, &mut |expr| raises |= expr.may_raise());
    raises || children(plan).into_iter().any(values_may_raise)
}

/// Returns whether an expression's value may differ between evaluations for the same row.
pub fn varies(expr: &Expr) -> bool {
    expr.any_call(&call_varies)
}

fn call_varies(call: &Call) -> bool {
    call.func.volatility == Volatility::Volatile
}

/// Like [`varies`], but disregards the calls of stored functions that satisfy `is_exempt`.
pub fn varies_except(expr: &Expr, is_exempt: &dyn Fn(&Call) -> bool) -> bool {
    expr.any_call(&|call: &Call| match call.func.name {
        "stored_function" => !is_exempt(call),
        // These are as volatile as the operand that they save.
        "sequence" | "save_operand" | "saved_operand" => false,
        _ => call_varies(call),
    })
}

/// Returns whether an expression [`varies`] for any reason other than its calls of stored functions.
pub fn varies_by_itself(expr: &Expr) -> bool {
    varies_except(expr, &|_| true)
}

/// Returns whether a plan is volatile for any reason other than its calls of stored functions.
pub fn is_volatile_by_itself(plan: &LogicalPlan) -> bool {
    any_expr(plan, &varies_by_itself)
}

/// Returns whether a derived table or CTE is volatile, apart from the stored functions that MySQL merges into
/// its parent.
pub fn is_volatile_when_merged(plan: &LogicalPlan) -> bool {
    any_expr(plan, &|expr| varies_except(expr, &|call| call.is_merged))
}

/// Returns whether a plan has a volatile expression, so that its result may differ between runs.
pub fn is_volatile(plan: &LogicalPlan) -> bool {
    any_expr(plan, &varies)
}

/// Limits the plan of an EXISTS to one row without columns, so that it need not read or lock more than an
/// index entry.
pub fn first_row(plan: LogicalPlan) -> LogicalPlan {
    let input = LogicalPlan::Project { input: Box::new(plan), exprs: Vec::new(), schema: Schema::empty() };
    LogicalPlan::Limit { input: Box::new(input), limit: LimitClause::first(Expr::int(1)) }
}

/// Adds a projection that outputs the columns of `plan`, followed by computed ones.
pub fn append_columns(plan: LogicalPlan, computed: Vec<(Expr, OutputColumn)>) -> LogicalPlan {
    let passed = plan.schema().columns.iter();
    let passed =
        passed.map(|column| (Expr::column(column.id, &column.name, column.ty.clone()), column.clone()));
    let (exprs, columns): (Vec<_>, Vec<_>) = passed.chain(computed).unzip();
    LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(columns) }
}

/// Calls `visit` on every expression of a plan and its descendants, with mutable access.
pub fn for_all_exprs_mut(plan: &mut LogicalPlan, visit: &mut dyn FnMut(&mut Expr)) {
    for_each_expr_mut(plan, visit);
    children_mut(plan).into_iter().for_each(|child| for_all_exprs_mut(child, visit));
}

/// The specifiers of `DATE_FORMAT()` that print the name of a month or of a weekday.
const NAME_SPECIFIERS: [&str; 4] = ["%M", "%b", "%W", "%a"];

/// Returns whether a deterministic expression depends on the time zone or on `lc_time_names`.
pub(crate) fn depends_on_session(expr: &Expr) -> bool {
    let mut depends = rutile_expr::timestamp::depends_on_time_zone(expr);
    expr.visit(&mut |part| {
        depends |= match (part.function_name(), part.args()) {
            (Some("dayname" | "monthname"), _) => true,
            (Some("date_format"), [_, pattern, ..]) => may_print_names(pattern),
            _ => false,
        };
        !depends
    });
    depends
}

fn may_print_names(pattern: &Expr) -> bool {
    let Expr::Literal { value: rutile_types::Datum::String(text), .. } = pattern else { return true };
    NAME_SPECIFIERS.iter().any(|specifier| text.contains(specifier))
}
