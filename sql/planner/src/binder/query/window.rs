//! Binding of window specifications and window functions.
//!
//! Each window function is assigned to its named or inline window, and windows with the same partitioning and
//! order are merged. Window nodes are placed above grouping and HAVING, and below DISTINCT and ORDER BY (see
//! `add_windows`).

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr};
use rutile_operators::window;
use rutile_operators::window::{Frame, WindowBound, WindowCall as FunctionCall};
use rutile_parser::ast;
use rutile_parser::ast::{FrameBound, FrameUnit};
use rutile_types::Datum;

use super::ordinal;
use crate::binder::ids::IdAllocator;
use crate::binder::scope::{Clause, ScopeChain, names_equal};
use crate::binder::types::{cast, unify};
use crate::binder::{Binder, ExprScope};
use crate::plan::exprs::{column_expr, same_expr};
use crate::plan::logical::{BoundWindowCall, LogicalPlan, LogicalWindow, SortKey};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

const UNNAMED: &str = "<unnamed window>";

/// The windows of a query block.
#[derive(Debug, Default)]
pub(crate) struct Windows {
    /// The definitions in the WINDOW clause.
    named: Arc<[(ast::Ident, ast::Window)]>,
    /// The windows that functions use.
    pub used: Vec<UsedWindow>,
}

/// A window with its functions.
#[derive(Debug)]
pub(crate) struct UsedWindow {
    pub name: String,
    /// Evaluation order: WINDOW clause order first, then the order of the functions. The last window
    /// determines the output row order.
    position: usize,
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub calls: Vec<BoundWindowCall>,
}

/// A window specification with inherited parts resolved.
#[derive(Clone, Copy)]
struct WindowSpec<'a> {
    partition_by: &'a [ast::Expr],
    order_by: &'a [ast::OrderItem],
    frame: Option<&'a ast::Frame>,
}

impl Windows {
    /// Validates a WINDOW clause.
    ///
    /// # Errors
    ///
    /// Fails if a window is defined twice, or inherits from a base window that is missing, circular or
    /// incompatible.
    pub fn new(named: &Arc<[(ast::Ident, ast::Window)]>) -> Result<Windows> {
        let windows = Windows { named: Arc::clone(named), used: Vec::new() };
        for (i, (name, window)) in named.iter().enumerate() {
            if named[..i].iter().any(|(other, _)| names_equal(other, name)) {
                return Err(Error::DuplicateWindow { window: name.clone() });
            }
            windows.spec(name, window, 0)?;
        }
        Ok(windows)
    }

    fn find(&self, name: &str) -> Result<(usize, &ast::Window)> {
        let index = self.named.iter().position(|(defined, _)| names_equal(defined, name));
        let index = index.ok_or_else(|| Error::NoSuchWindow { window: name.to_owned() })?;
        Ok((index, &self.named[index].1))
    }

    fn spec<'a>(&'a self, name: &str, window: &'a ast::Window, depth: usize) -> Result<WindowSpec<'a>> {
        let ast::Window { base, partition_by, order_by, frame } = window;
        let declared = WindowSpec { partition_by, order_by, frame: frame.as_ref() };
        let Some(base) = base else { return Ok(declared) };
        if depth > self.named.len() {
            return Err(Error::CircularWindows);
        }
        let inherited = self.spec(base, self.find(base)?.1, depth + 1)?;
        if !partition_by.is_empty() {
            return Err(Error::WindowNoChildPartitioning);
        }
        if inherited.frame.is_some() {
            return Err(Error::WindowHasFrame { window: base.clone() });
        }
        match (order_by.is_empty(), inherited.order_by.is_empty()) {
            (true, _) => Ok(WindowSpec { frame: declared.frame, ..inherited }),
            (false, true) => Ok(WindowSpec { partition_by: inherited.partition_by, ..declared }),
            (false, false) => {
                Err(Error::WindowNoRedefineOrderBy { window: name.to_owned(), base: base.clone() })
            }
        }
    }

    /// Returns whether a column is the output of a window function.
    pub fn computes(&self, id: ColumnId) -> bool {
        self.calls().any(|call| call.output.id == id)
    }

    fn calls(&self) -> impl Iterator<Item = &BoundWindowCall> {
        self.used.iter().flat_map(|window| &window.calls)
    }

    /// Returns mutable references to all expressions of the used windows.
    pub fn exprs_mut(&mut self) -> impl Iterator<Item = &mut Expr> {
        self.used.iter_mut().flat_map(|window| {
            let order_by = window.order_by.iter_mut().map(|key| &mut key.expr);
            let calls = window.calls.iter_mut().flat_map(|call| call.function.exprs_mut());
            window.partition_by.iter_mut().chain(order_by).chain(calls)
        })
    }

    /// Returns the arguments of the window functions that `expr` references.
    pub fn args_used_by(&self, expr: &Expr) -> Vec<&Expr> {
        let columns = expr.columns();
        let calls = self.calls().filter(|call| columns.contains(&call.output.id));
        calls.flat_map(|call| &call.function.args).collect()
    }
}

impl UsedWindow {
    /// Returns the partition and order keys, in the order in which error messages number them.
    pub fn keys(&self) -> impl Iterator<Item = &Expr> {
        self.partition_by.iter().chain(self.order_by.iter().map(|key| &key.expr))
    }
}

/// Binds a function with OVER and returns a reference to its output column.
pub(in crate::binder) fn bind_window_function(
    binder: &mut Binder<'_>,
    function: &ast::Function,
    over: &ast::Over,
    names: &mut ExprScope<'_>,
) -> Result<Expr> {
    let name = function.name.to_ascii_lowercase();
    let allowed = matches!(names.clause, Clause::FieldList | Clause::OrderBy);
    if !allowed || names.in_aggregate || names.in_window || names.aggregates.is_none() {
        return Err(Error::MisplacedWindowFunction { function: name });
    }
    if name == "group_concat" {
        return Err(Error::not_supported("group_concat as window function"));
    }
    let distinct = function.distinct && name == "st_collect";
    if function.distinct && !distinct && !matches!(name.as_str(), "min" | "max" | "bit_and" | "bit_or") {
        return Err(Error::not_supported("<window function>(DISTINCT ..)"));
    }
    names.in_window = true;
    let args = function.args.iter().map(|arg| binder.bind_expr(arg, names)).collect::<Result<Vec<_>>>();
    names.in_window = false;
    let args = rutile_expr::timestamp::convert_args(&name, args?);
    check_count_argument(&name, &args)?;
    let (mut window, frame) = bind_over(binder, over, names)?;
    if [&frame.start, &frame.end].iter().any(|bound| matches!(bound, WindowBound::Range { .. })) {
        // The frame's limits are computed in local time, so the rows must be in that order.
        for key in &mut window.order_by {
            key.expr = rutile_expr::timestamp::local(key.expr.clone());
        }
    }
    let call = FunctionCall { name, args, distinct, frame };
    let used = names.aggregates.iter().flat_map(|aggregates| &aggregates.windows.used);
    let window_calls = used.filter(|other| is_same_window(other, &window)).flat_map(|other| &other.calls);
    if let Some(existing) = window_calls.into_iter().find(|other| is_same_call(&other.function, &call)) {
        return Ok(column_expr(&existing.output));
    }
    let ty = window::resolve(binder.ctx.eval, call.clone())?.field_type;
    let output = binder.ids.output("", ty).derived_from(&call.args);
    binder.facts.describe_aggregate(binder.ctx.eval, &output, &call.name, &call.args);
    binder.facts.describe_as_expression(&output);
    let expr = column_expr(&output);
    binder.facts.record_window_result(output.id);
    let call = BoundWindowCall { function: call, output };
    let Some(aggregates) = &mut names.aggregates else { return Ok(expr) };
    let used = &mut aggregates.windows.used;
    match used.iter_mut().find(|other| is_same_window(other, &window)) {
        Some(other) => {
            other.position = other.position.min(window.position);
            other.calls.push(call);
        }
        None => {
            window.calls.push(call);
            used.push(window);
        }
    }
    Ok(expr)
}

/// Validates all named windows, including those that no function uses.
pub(super) fn bind_unused_windows(
    binder: &mut Binder<'_>,
    windows: &[(ast::Ident, ast::Window)],
    names: &mut ExprScope<'_>,
) -> Result<()> {
    for (name, _) in windows {
        bind_over(binder, &ast::Over::Name(name.clone()), names)?;
    }
    Ok(())
}

/// Adds a column that numbers each row among its duplicates.
pub(super) fn number_duplicates(
    eval: &Arc<EvalContext>,
    ids: &mut IdAllocator,
    plan: LogicalPlan,
) -> Result<LogicalPlan> {
    let frame = Frame {
        range: false,
        start: WindowBound::Unbounded,
        end: WindowBound::Unbounded,
        window: UNNAMED.into(),
    };
    let function = FunctionCall { name: "row_number".to_owned(), args: Vec::new(), distinct: false, frame };
    let ty = window::resolve(eval, function.clone())?.field_type;
    let calls = vec![BoundWindowCall { function, output: ids.output("", ty) }];
    let partition_by = plan.schema().columns.iter().map(column_expr).collect();
    let schema = plan.schema().clone();
    let window = LogicalWindow {
        input: Box::new(LogicalPlan::dual()),
        partition_by,
        order_by: Vec::new(),
        calls,
        schema,
    };
    Ok(LogicalPlan::Window(window.with_input(plan)))
}

fn bind_over(
    binder: &mut Binder<'_>,
    over: &ast::Over,
    names: &mut ExprScope<'_>,
) -> Result<(UsedWindow, Frame)> {
    let chain = names.chain;
    let Some(aggregates) = &mut names.aggregates else {
        return Err(Error::internal("a window outside of a query block"));
    };
    let named = Arc::clone(&aggregates.windows.named);
    let windows = Windows { named, used: Vec::new() };
    let (name, position, spec) = match over {
        ast::Over::Name(name) => {
            let (item_index, window) = windows.find(name)?;
            (name.as_str(), item_index, windows.spec(name, window, 0)?)
        }
        ast::Over::Window(window) => {
            (UNNAMED, windows.named.len() + aggregates.windows.used.len(), windows.spec(UNNAMED, window, 0)?)
        }
    };
    let mut applies = Vec::new();
    let mut bind = |expr: &ast::Expr, clause: Clause| -> Result<Expr> {
        if ordinal(expr).is_some() {
            return Err(Error::WindowByPosition { window: name.to_owned() });
        }
        let mut key_scope = ExprScope::new(chain, clause).with_aggregates(aggregates);
        let bound = binder.bind_expr(expr, &mut key_scope).map_err(|error| match error {
            Error::MisplacedWindowFunction { .. } => Error::NestedWindowFunction { window: name.to_owned() },
            other => other,
        })?;
        applies.append(&mut key_scope.applies);
        reject_outer_reference(&bound, chain)?;
        Ok(bound)
    };
    let mut partition_by = Vec::with_capacity(spec.partition_by.len());
    for expr in spec.partition_by {
        partition_by.push(bind(expr, Clause::WindowPartition)?);
    }
    let mut order_by = Vec::with_capacity(spec.order_by.len());
    for key in spec.order_by {
        order_by.push(SortKey { expr: bind(&key.expr, Clause::WindowOrder)?, desc: key.desc });
    }
    names.applies.append(&mut applies);
    let frame = bind_frame(binder, name, spec.frame, &order_by, names)?;
    // Constant keys do not affect partitioning or order.
    partition_by.retain(|expr| !expr.is_constant());
    order_by.retain(|key| !key.expr.is_constant());
    let window = UsedWindow { name: name.to_owned(), position, partition_by, order_by, calls: Vec::new() };
    Ok((window, frame))
}

/// Binds a window frame. The default frame runs from the start of the partition through the current row's
/// peers, which is the whole partition without ORDER BY.
fn bind_frame(
    binder: &mut Binder<'_>,
    name: &str,
    frame: Option<&ast::Frame>,
    order_by: &[SortKey],
    names: &mut ExprScope<'_>,
) -> Result<Frame> {
    let window = || name.to_owned();
    let is_range = frame.is_some_and(|frame| frame.unit == FrameUnit::Range);
    // The bounds of a RANGE frame evaluate the key again, while peers are found by the value that was sorted.
    // Both must agree, so the key must be deterministic.
    if is_range && order_by.first().is_some_and(|key| !binder.routines.is_deterministic(&key.expr)) {
        return Err(Error::RangeFrameOrder { window: window() });
    }
    let Some(ast::Frame { unit, start, end }) = frame else {
        return Ok(Frame {
            range: true,
            start: WindowBound::Unbounded,
            end: WindowBound::CurrentRow,
            window: name.into(),
        });
    };
    match (start, end) {
        (FrameBound::UnboundedFollowing, _) => return Err(Error::IllegalFrameStart { window: window() }),
        (_, FrameBound::UnboundedPreceding) => return Err(Error::IllegalFrameEnd { window: window() }),
        (FrameBound::Following(_), FrameBound::Preceding(_) | FrameBound::CurrentRow)
        | (FrameBound::CurrentRow, FrameBound::Preceding(_)) => {
            return Err(Error::IllegalFrame { window: window() });
        }
        _ => {}
    }
    let mut bound = |bound: &ast::FrameBound| match bound {
        FrameBound::UnboundedPreceding | FrameBound::UnboundedFollowing => Ok(WindowBound::Unbounded),
        FrameBound::CurrentRow => Ok(WindowBound::CurrentRow),
        FrameBound::Preceding(offset) | FrameBound::Following(offset) => {
            let following = matches!(bound, FrameBound::Following(_));
            match unit {
                FrameUnit::Rows => rows_bound(binder, name, offset, following, names),
                FrameUnit::Range => range_bound(binder, name, offset, following, order_by, names),
            }
        }
    };
    let start = bound(start)?;
    let end = bound(end)?;
    Ok(Frame { range: *unit == FrameUnit::Range, start, end, window: name.into() })
}

fn rows_bound(
    binder: &mut Binder<'_>,
    name: &str,
    offset: &ast::Expr,
    following: bool,
    names: &mut ExprScope<'_>,
) -> Result<WindowBound> {
    if matches!(offset, ast::Expr::Interval { .. }) {
        return Err(Error::IntervalInRows { window: name.to_owned() });
    }
    let count = binder.bind_expr(offset, names)?;
    if matches!(&count, Expr::Literal { value, .. } if value.as_u64().is_none()) {
        return Err(Error::IllegalFrame { window: name.to_owned() });
    }
    Ok(WindowBound::Rows { count, following })
}

/// Binds `RANGE n PRECEDING` or `FOLLOWING`: the bound is the current row's key minus or plus n.
fn range_bound(
    binder: &mut Binder<'_>,
    name: &str,
    offset: &ast::Expr,
    following: bool,
    order_by: &[SortKey],
    names: &mut ExprScope<'_>,
) -> Result<WindowBound> {
    let window = || name.to_owned();
    let [SortKey { expr: key, desc }] = order_by else {
        return Err(Error::RangeFrameOrder { window: window() });
    };
    let ty = key.field_type();
    if !(ty.is_numeric() || ty.is_temporal()) {
        return Err(Error::RangeFrameOrder { window: window() });
    }
    let adds_offset = following != *desc;
    let limit = match (offset, ty.is_temporal()) {
        (ast::Expr::Interval { value, unit }, true) => {
            if value.any(&mut |part| part.is_subquery() || matches!(part, ast::Expr::Column(_))) {
                return Err(Error::NonConstantFrameBound { window: window() });
            }
            let amount = binder.bind_expr(value, names)?.fold(binder.ctx.eval, false);
            check_range_offset(binder.ctx.eval, name, &amount)?;
            let unit = crate::binder::expr::unit_expr(*unit);
            binder.call(if adds_offset { "date_add" } else { "date_sub" }, vec![key.clone(), amount, unit])?
        }
        (_, true) => return Err(Error::WindowRangeFrameTemporalType { window: window() }),
        (ast::Expr::Interval { .. }, false) => {
            return Err(Error::WindowRangeFrameNumericType { window: window() });
        }
        (offset, false) => {
            let offset = binder.bind_expr(offset, names)?;
            check_range_offset(binder.ctx.eval, name, &offset)?;
            binder.call(if adds_offset { "+" } else { "-" }, vec![key.clone(), offset])?
        }
    };
    let common = unify(binder.ctx.eval, &[key, &limit])?;
    let key = cast(key.clone(), &common)?;
    let limit = cast(limit, &common)?;
    Ok(WindowBound::Range { key, limit, desc: *desc })
}

/// Fails if the offset of a RANGE frame is a negative or NULL literal or parameter.
fn check_range_offset(eval: &EvalContext, window: &str, offset: &Expr) -> Result<()> {
    let value = match offset {
        Expr::Literal { value, .. } => Some(value),
        Expr::Param { index, .. } => {
            eval.state.mark_execution_dependent();
            eval.params.get(*index)
        }
        _ => None,
    };
    if value.is_some_and(is_negative) {
        Err(Error::IllegalFrame { window: window.to_owned() })
    } else {
        Ok(())
    }
}

/// Stacks the Window nodes of a query block on top of `plan`.
pub(super) fn add_windows(
    ids: &mut IdAllocator,
    mut plan: LogicalPlan,
    mut windows: Vec<UsedWindow>,
) -> LogicalPlan {
    windows.sort_by_key(|window| window.position);
    for window in windows {
        let UsedWindow { mut partition_by, mut order_by, calls, .. } = window;
        let keys = partition_by.iter_mut().chain(order_by.iter_mut().map(|key| &mut key.expr));
        plan = materialize_keys(ids, plan, keys);
        let input = Box::new(LogicalPlan::dual());
        let schema = Schema::empty();
        plan = LogicalPlan::Window(
            LogicalWindow { input, partition_by, order_by, calls, schema }.with_input(plan),
        );
    }
    plan
}

/// Projects computed keys into columns, so that sorting and peer comparison see the same values.
fn materialize_keys<'e>(
    ids: &mut IdAllocator,
    plan: LogicalPlan,
    keys: impl Iterator<Item = &'e mut Expr>,
) -> LogicalPlan {
    let mut outputs: Vec<OutputColumn> = plan.schema().columns.clone();
    let mut exprs: Vec<Expr> = outputs.iter().map(column_expr).collect();
    let input_len = exprs.len();
    for key in keys.filter(|key| !matches!(key, Expr::Column { .. })) {
        let output = ids.output("", key.field_type().clone());
        exprs.push(std::mem::replace(key, column_expr(&output)));
        outputs.push(output);
    }
    if exprs.len() == input_len {
        plan
    } else {
        LogicalPlan::Project { input: Box::new(plan), exprs, schema: Schema::new(outputs) }
    }
}

fn is_same_window(a: &UsedWindow, b: &UsedWindow) -> bool {
    a.partition_by.len() == b.partition_by.len()
        && a.order_by.len() == b.order_by.len()
        && a.keys().zip(b.keys()).all(|(a, b)| same_expr(a, b))
        && a.order_by.iter().zip(&b.order_by).all(|(a, b)| a.desc == b.desc)
}

fn is_same_call(a: &FunctionCall, b: &FunctionCall) -> bool {
    a.name == b.name
        && a.distinct == b.distinct
        && a.frame == b.frame
        && a.args.len() == b.args.len()
        && a.args.iter().zip(&b.args).all(|(a, b)| same_expr(a, b))
}

/// Checks that the count argument of NTILE or NTH_VALUE is a constant of at least 1.
fn check_count_argument(name: &str, args: &[Expr]) -> Result<()> {
    let number = match name {
        "ntile" => args.first(),
        "nth_value" => args.get(1),
        _ => None,
    };
    let is_valid = match number {
        Some(Expr::Literal { value, .. }) => value.as_u64().is_some_and(|number| number > 0),
        Some(number) => number.is_constant(),
        None => true,
    };
    if is_valid { Ok(()) } else { Err(Error::WrongArguments { to: name.to_owned() }) }
}

fn is_negative(amount: &Datum) -> bool {
    match amount {
        Datum::Null => true,
        Datum::Int(value) => *value < 0,
        Datum::Double(value) => *value < 0.0,
        Datum::Decimal(value) => value.is_negative(),
        other => other.as_str().is_some_and(|text| text.trim_start().starts_with('-')),
    }
}

/// Fails if a window key references a column of an outer query.
fn reject_outer_reference(expr: &Expr, chain: &ScopeChain) -> Result<()> {
    let mut level = chain.outer.as_deref();
    while let Some(outer) = level {
        let columns = expr.columns();
        if let Some(outer_column) = outer.scope.columns.iter().find(|c| columns.contains(&c.column.id)) {
            let OutputColumn { db, table, name, .. } = &outer_column.column;
            let parts = [db, table, name].into_iter().filter(|part| !part.is_empty()).cloned();
            return Err(Error::OuterReferenceInWindow { column: parts.collect::<Vec<_>>().join(".") });
        }
        level = outer.outer.as_deref();
    }
    Ok(())
}
