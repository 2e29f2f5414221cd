//! Binding of the vector distance functions whose meaning depends on the catalog.

use rutile_expr::Expr;
use rutile_parser::ast;
use rutile_parser::ast::ProgramKind;

use crate::binder::ExprScope;
use crate::binder::uses::UseRecorder;
use crate::context::BindContext;
use crate::optimizer::distance_function;
use crate::plan::PlanProperties;

/// Returns whether a call is the built-in `DISTANCE(a, b, metric)`. MySQL's community server does not reserve
/// that name, so a stored function takes precedence. Records that the plan is valid only while no such stored
/// function exists.
pub(in crate::binder) fn is_vector_distance(
    ctx: BindContext<'_>,
    uses: &UseRecorder,
    properties: &mut PlanProperties,
    call: &ast::Function,
) -> bool {
    if call.schema.is_some() || call.args.len() != 3 || !call.name.eq_ignore_ascii_case("distance") {
        return false;
    }
    let db = uses.view_database().or(ctx.database);
    let is_built_in = db.is_none_or(|db| ctx.schema.program(db, ProgramKind::Function, &call.name).is_none());
    properties.calls_distance |= is_built_in;
    is_built_in
}

/// If `expr` is a call of `VEC_DISTANCE` on an indexed column, returns a call of that index's distance
/// function. The new call can be bound without the scope.
pub(in crate::binder) fn with_indexed_distance(
    uses: &UseRecorder,
    expr: &ast::Expr,
    operands: &[Expr],
    names: &ExprScope<'_>,
) -> Option<ast::Expr> {
    match expr {
        ast::Expr::Function(call) if call.name.eq_ignore_ascii_case("vec_distance") => {
            let mut call = call.clone();
            call.name = indexed_distance(uses, operands, names)?.to_owned();
            Some(ast::Expr::Function(call))
        }
        _ => None,
    }
}

/// Returns the function that `VEC_DISTANCE` stands for: the distance function of a vector index on one of its
/// arguments.
pub(super) fn indexed_distance(
    uses: &UseRecorder,
    args: &[Expr],
    names: &ExprScope<'_>,
) -> Option<&'static str> {
    let is_argument = |id| args.iter().any(|arg| matches!(arg, Expr::Column { index, .. } if *index == id));
    let scopes = std::iter::successors(Some(&**names.chain), |chain| chain.outer.as_deref());
    let columns =
        scopes.flat_map(|chain| &chain.scope.columns).filter(|column| is_argument(column.column.id));
    columns.filter_map(|column| column.source.as_ref()).find_map(|source| {
        let indexes = uses.table(source.column.reference).indexes.iter();
        let mut indexes = indexes.filter(|index| index.state.is_public());
        indexes.find_map(|index| {
            distance_function(index).filter(|_| index.columns[0].offset == source.column.offset)
        })
    })
}
