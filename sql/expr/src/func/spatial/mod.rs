//! Spatial functions (MySQL manual, "Spatial Analysis Functions"), on top of `rutile-spatial`.
//!
//! Each function is a row of a table: its names, parameters, result type and body. The parameters determine
//! the implicit casts, and how geometry arguments are decoded and checked before the body runs. All functions
//! return NULL if any argument is NULL.

mod accessors;
mod analysis;
mod eval;
mod formats;

use std::sync::LazyLock;

use ahash::AHashMap;
use rutile_base::checkpoint::{checkpoint, use_working_memory};
use rutile_error::{Error, Result};
use rutile_spatial::GeometryType;
use rutile_spatial::algorithm::{self, Hooks};
use rutile_types::field_type::Family;
use rutile_types::{Collation, FieldType, MysqlType};

use self::eval::{Args, Outcome};
use super::registry::{self, FunctionEntry, VARIADIC};
use crate::context::EvalContext;
use crate::expr::{Expr, ScalarFunction};

/// A spatial function.
struct Function {
    /// The names, separated by spaces. Error messages use the name that was called.
    names: &'static str,
    /// The number of parameters that are not optional.
    required: usize,
    params: &'static [Param],
    returns: Returns,
    body: fn(&Args<'_>) -> Outcome,
}

const fn function(
    names: &'static str,
    required: usize,
    params: &'static [Param],
    returns: Returns,
    body: fn(&Args<'_>) -> Outcome,
) -> Function {
    Function { names, required, params, returns, body }
}

/// The treatment of an argument.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Param {
    /// A geometry in a known reference system, with its coordinates in range. Geometry parameters come first,
    /// and their SRIDs must be equal.
    Geometry,
    /// The geometry of one of MySQL's older functions, which do not check the range and have a separate error
    /// for the byte order.
    LegacyGeometry,
    /// Any number of arguments of a geometry type, which the body decodes.
    Members,
    /// A binary string, which the body decodes.
    Bytes,
    Text,
    Json,
    Int,
    Real,
    /// A parameter that refuses unrelated types instead of converting them, with its name in error 3064.
    Strict(&'static str, &'static Param),
}

/// The result type of a function.
#[derive(Clone, Copy)]
enum Returns {
    Geometry,
    Subtype(GeometryType),
    /// The inner type with one argument. With two, the function is a setter that returns a geometry.
    Property(&'static Returns),
    Bool,
    Int,
    Real,
    /// Text of at most this many characters.
    Text(u32),
    /// At most this many bytes.
    Bytes(u32),
    Json,
}

impl Param {
    fn accepts(self, arg: &Expr) -> bool {
        let ty = arg.field_type();
        let is_text = ty.is_string() && !ty.is_binary_string();
        // The type of a placeholder or variable says little about a string or NULL in it.
        let is_placeholder = matches!(arg, Expr::Param { .. });
        let is_untyped = is_placeholder || arg.function_name() == Some("getvar");
        let is_related = match self {
            Param::Members => ty.is_geometry() || (is_placeholder && !ty.is_numeric()),
            Param::Geometry | Param::LegacyGeometry | Param::Bytes => ty.is_binary_string(),
            Param::Text => is_text,
            Param::Json => is_text || ty.family() == Family::Json,
            // JavaScript drivers send every number as a DOUBLE.
            Param::Int => is_text || ty.is_integer() || (is_placeholder && ty.is_numeric()),
            Param::Real => is_text || ty.is_numeric(),
            Param::Strict(..) => true,
        };
        is_related || (self != Param::Members && (ty.tp == MysqlType::Null || (is_untyped && ty.is_string())))
    }

    fn convert(self, ctx: &EvalContext, function: &str, arg: Expr) -> Result<Expr> {
        Ok(match self {
            Param::Strict(_, param) if param.accepts(&arg) => param.convert(ctx, function, arg)?,
            Param::Strict(name, _) => return Err(incorrect_type(name, function)),
            Param::Members if !self.accepts(&arg) => {
                return Err(Error::IllegalValueForType { kind: "non geometric", value: arg.to_string() });
            }
            Param::Geometry | Param::LegacyGeometry | Param::Members | Param::Bytes => {
                registry::to_string(ctx, arg, Some(Collation::Binary))
            }
            Param::Text => registry::to_string(ctx, arg, None),
            Param::Json => arg,
            Param::Int => registry::to_int(arg),
            Param::Real => registry::to_double(arg),
        })
    }
}

impl Returns {
    fn field_type(self, ctx: &EvalContext, args: usize) -> FieldType {
        match self {
            Returns::Property(getter) if args == 1 => getter.field_type(ctx, args),
            Returns::Geometry | Returns::Property(_) => FieldType::geometry(None),
            Returns::Subtype(subtype) => FieldType::geometry(Some(subtype)),
            Returns::Bool => FieldType::boolean(),
            Returns::Int => FieldType::bigint().with_flen(10),
            Returns::Real => FieldType::double(),
            Returns::Text(chars) => FieldType::varchar(chars, ctx.connection_collation),
            Returns::Bytes(bytes) => FieldType::varchar(bytes, Collation::Binary),
            Returns::Json => FieldType::new(MysqlType::Json),
        }
    }
}

/// The overloads of each function, ordered by their number of parameters.
static FUNCTIONS: LazyLock<AHashMap<&'static str, Vec<&'static Function>>> = LazyLock::new(|| {
    algorithm::set_hooks(Hooks { checkpoint, use_memory: use_working_memory });
    let mut by_name = AHashMap::<_, Vec<_>>::new();
    for function in [accessors::FUNCTIONS, analysis::FUNCTIONS, formats::FUNCTIONS].into_iter().flatten() {
        function.names.split(' ').for_each(|name| by_name.entry(name).or_default().push(function));
    }
    by_name
});

impl Function {
    fn args_max(&self) -> usize {
        if self.params == [Param::Members] { VARIADIC } else { self.params.len() }
    }

    /// Returns the overload of a function for this number of arguments.
    fn find(name: &str, args: usize) -> Result<&'static Function> {
        let mut overloads = FUNCTIONS.get(name).into_iter().flatten().copied();
        let found = overloads.find(|function| (function.required..=function.args_max()).contains(&args));
        found.ok_or_else(|| Error::WrongParamCount { function: name.to_owned() })
    }
}

/// Returns the registry entries of all spatial functions.
pub(super) fn entries() -> &'static [FunctionEntry] {
    static ENTRIES: LazyLock<Vec<FunctionEntry>> = LazyLock::new(|| {
        let entry = |name| {
            FunctionEntry::custom(
                ScalarFunction::strict(name, eval::row).vectorized(eval::batch),
                0,
                VARIADIC,
                resolve,
            )
        };
        FUNCTIONS.keys().copied().map(entry).collect()
    });
    &ENTRIES
}

fn resolve(ctx: &EvalContext, entry: &'static FunctionEntry, args: Vec<Expr>) -> Result<Expr> {
    let name = entry.function.name;
    let function = Function::find(name, args.len())?;
    let field_type = function.returns.field_type(ctx, args.len());
    let args = args
        .into_iter()
        .zip(function.params.iter().cycle())
        .map(|(arg, param)| param.convert(ctx, name, arg));
    Ok(entry.call(args.collect::<Result<_>>()?, field_type, Collation::Binary))
}

fn incorrect_type(argument: &str, function: &str) -> Error {
    Error::IncorrectArgumentType { argument: argument.to_owned(), function: function.to_owned() }
}

/// Returns whether an expression calls a spatial function.
#[must_use]
pub fn has_call(expr: &Expr) -> bool {
    expr.any_call(&|call| FUNCTIONS.contains_key(call.func.name))
}

/// Returns whether the function with this lowercase name takes two geometries, as predicates and distances
/// do.
#[must_use]
pub fn is_binary(name: &str) -> bool {
    let is_binary = |function: &&Function| matches!(function.params, [Param::Geometry, Param::Geometry, ..]);
    FUNCTIONS.get(name).is_some_and(|overloads| overloads.iter().any(is_binary))
}

/// The functions and aggregates that refuse a geometry. All others treat it as a binary string.
const REFUSE_GEOMETRY: &str = "+ - * / % div neg < <= > >= between like & | ^ ~ << >> abs acos asin atan atan2 bin \
    ceil conv cos cot degrees exp floor format greatest least ln log log10 log2 oct pow radians rand round sign sin \
    sqrt tan truncate date_add date_sub point avg bit_and bit_or bit_xor json_arrayagg json_objectagg max min std \
    stddev stddev_pop stddev_samp sum var_pop var_samp variance";

/// Checks that `function` accepts any geometry among `args`.
///
/// # Errors
///
/// Returns `WrongArguments`, or error 3514 for a bitwise aggregate, if it does not.
pub fn check_args(function: &str, args: &[Expr]) -> Result<()> {
    if !args.iter().any(|arg| arg.field_type().is_geometry())
        || !REFUSE_GEOMETRY.split(' ').any(|name| name == function)
    {
        return Ok(());
    }
    let function = match function {
        "bit_and" | "bit_or" | "bit_xor" => {
            return Err(Error::BitwiseAggregateTooLong);
        }
        "neg" => "-",
        "div" => "DIV",
        "ceil" => "ceiling",
        "atan2" => "atan",
        "bin" | "oct" => "conv",
        "date_add" | "date_sub" => "date_add_interval",
        other => other,
    };
    Err(Error::WrongArguments { to: function.to_owned() })
}

/// Checks that an explicit CAST does not convert a geometry to an integer.
///
/// # Errors
///
/// Returns `WrongArguments` if it does.
pub fn check_cast(value: &Expr, to: &FieldType) -> Result<()> {
    if !value.field_type().is_geometry() || !to.is_integer() {
        return Ok(());
    }
    let target = match to.tp {
        MysqlType::Year => "year",
        _ if to.unsigned => "unsigned",
        _ => "signed",
    };
    Err(Error::WrongArguments { to: format!("cast_as_{target}") })
}
