//! Aggregate functions with MySQL's result types, as implementations of DataFusion's accumulator traits.
//!
//! A store sends the partial state of an aggregate to a SQL server, which may run another release. The
//! number, order and types of the state's columns must therefore not change.

mod bits;
mod count;
pub(crate) mod first;
mod geometry;
mod group_concat;
mod json;
mod min_max;
mod rows;
mod single_group;
mod strings;
mod sum;
mod udaf;
mod variance;

use std::sync::Arc;

use datafusion_expr::AggregateUDF;
use rutile_error::{Error, Result};
use rutile_expr::context::EvalContext;
use rutile_expr::expr::Expr;
use rutile_expr::func::spatial;
use rutile_expr::{registry, vector};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::function_names::is_aggregate;
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use self::min_max::Extreme;
use self::variance::Statistic;

/// An unresolved aggregate call: `name([DISTINCT] args [ORDER BY …] [SEPARATOR …])`.
#[derive(Debug, Clone, Default)]
pub struct AggregateCall {
    /// Function name in lower case.
    pub name: String,
    /// Empty for COUNT(*).
    pub args: Vec<Expr>,
    pub distinct: bool,
    /// ORDER BY keys of GROUP_CONCAT, each with a descending flag.
    pub order_by: Vec<(Expr, bool)>,
    /// SEPARATOR of GROUP_CONCAT; the default is a comma.
    pub separator: Option<String>,
}

/// A resolved aggregate. Pass it to DataFusion with `AggregateExprBuilder::new(udaf, args…)`.
#[derive(Debug, Clone)]
pub struct ResolvedAggregate {
    pub udaf: Arc<AggregateUDF>,
    /// The converted arguments. Their number may differ from that of the call.
    pub args: Vec<Expr>,
    /// True if the caller must apply DISTINCT, by replacing repeated values of the only argument with NULL.
    pub distinct: bool,
    /// Result type. Its Arrow type matches the output of `udaf`.
    pub field_type: FieldType,
    /// Result for an empty input: 0 for COUNT and NULL for most others.
    pub empty: Datum,
}

/// Resolves an aggregate call to its implementation and result type.
///
/// # Errors
///
/// Returns `DoesNotExist`, `WrongParamCount` or `WrongArguments`, or a collation error for
/// GROUP_CONCAT.
pub fn resolve(ctx: &Arc<EvalContext>, call: AggregateCall) -> Result<ResolvedAggregate> {
    let name = call.name.to_ascii_lowercase();
    let is_multi_arg = matches!(name.as_str(), "count" | "group_concat" | "json_objectagg");
    if name != "any_value" && !is_aggregate(&name) {
        return Err(Error::DoesNotExist { kind: "FUNCTION", name: call.name });
    }
    if (!is_multi_arg && call.args.len() != 1) || (name == "group_concat" && call.args.is_empty()) {
        return Err(Error::WrongParamCount { function: call.name });
    }
    vector::check_args(&name, &call.args)?;
    spatial::check_args(&name, &call.args)?;
    match name.as_str() {
        "count" => resolve_count(call),
        "sum" | "avg" => Ok(sum::resolve(ctx, call)),
        "min" | "max" => Ok(resolve_min_max(ctx, call)),
        "group_concat" => group_concat::resolve(ctx, call),
        "bit_and" | "bit_or" | "bit_xor" => Ok(bits::resolve(call)),
        "st_collect" => Ok(geometry::resolve(ctx, call)),
        "any_value" => Ok(resolve_any_value(call)),
        "json_objectagg" if call.args.len() != 2 => Err(Error::WrongParamCount { function: call.name }),
        "json_arrayagg" | "json_objectagg" => Ok(json::resolve(call)),
        _ => Ok(resolve_deviation(call)),
    }
}

fn resolve_count(call: AggregateCall) -> Result<ResolvedAggregate> {
    let field_type = FieldType::bigint().with_flen(21).with_not_null(true);
    let empty = Datum::Int(0);
    let udaf = count::udaf();
    if call.args.len() > 1 {
        if !call.distinct {
            return Err(Error::WrongParamCount { function: call.name });
        }
        let key = FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary);
        let args = call.args;
        let args = vec![
            registry::lookup("row_key").map_or_else(Expr::null, |e| e.call(args, key, Collation::Binary)),
        ];
        return Ok(ResolvedAggregate { udaf, args, distinct: true, field_type, empty });
    }
    let arg = call.args.into_iter().next().unwrap_or_else(|| Expr::int(1));
    let arg = if call.distinct { registry::sort_key(arg) } else { arg };
    Ok(ResolvedAggregate { udaf, args: vec![arg], distinct: call.distinct, field_type, empty })
}

fn resolve_min_max(ctx: &EvalContext, call: AggregateCall) -> ResolvedAggregate {
    let extreme = if call.name.eq_ignore_ascii_case("max") { Extreme::Max } else { Extreme::Min };
    let arg = call.args.into_iter().next().unwrap_or_else(Expr::null);
    // ENUM and SET values are compared as strings.
    let arg =
        if arg.field_type().family() == Family::Enum { registry::to_string(ctx, arg, None) } else { arg };
    // MIN and MAX of a YEAR are plain numbers: 0, not 0000.
    let field_type = match arg.field_type().tp {
        MysqlType::Year => FieldType::bigint_unsigned(),
        _ => FieldType { zerofill: false, boolean: false, ..arg.field_type().clone().with_not_null(false) },
    };
    let udaf = min_max::udaf(extreme, arg.field_type());
    ResolvedAggregate { udaf, args: vec![arg], distinct: false, field_type, empty: Datum::Null }
}

fn resolve_any_value(call: AggregateCall) -> ResolvedAggregate {
    let field_type = call.args[0].field_type().clone().with_not_null(false);
    ResolvedAggregate {
        udaf: first::ungrouped_udaf(field_type.arrow()),
        args: call.args,
        distinct: false,
        field_type,
        empty: Datum::Null,
    }
}

fn resolve_deviation(call: AggregateCall) -> ResolvedAggregate {
    let name = call.name.to_ascii_lowercase();
    let statistic = Statistic { is_sample: name.ends_with("_samp"), is_deviation: name.starts_with("std") };
    let udaf = variance::udaf(statistic);
    let args = call.args.into_iter().map(|a| registry::to_double(registry::to_number(a))).collect();
    let field_type = FieldType::double().with_decimals(NOT_FIXED_DECIMALS);
    ResolvedAggregate { udaf, args, distinct: false, field_type, empty: Datum::Null }
}
