//! The typed expression tree. Names, types, collations and implicit casts are resolved when the tree is built
//! (see `func::registry`), so evaluation only dispatches.

pub mod dictionary;
mod effects;
pub mod eval;
pub mod resumable;

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use arrow::record_batch::RecordBatch;
use rutile_base::checkpoint::{checkpoint, interrupt};
use rutile_error::{Error, Result};
use rutile_types::decimal::DecimalLiteral;
use rutile_types::{Collation, Datum, Decimal, FieldType, MysqlType};

use self::eval::{EvalInput, EvalValue};
use crate::context::EvalContext;

/// Maximum depth of an expression. Implicit casts, views and rewrites make it deeper than its syntax tree.
const DEPTH_MAX: usize = 8000;

/// A typed expression.
#[derive(Clone, PartialEq)]
pub enum Expr {
    /// A column of the input, by position. A computed column has the `coercibility` of its expression.
    Column { index: usize, name: Arc<str>, field_type: FieldType, coercibility: Coercibility },
    /// A constant.
    Literal { value: Datum, field_type: FieldType },
    /// A parameter. Its value is taken from `EvalContext::params` and converted to `field_type`. It has the
    /// `coercibility` of what it stands for: a literal, a variable, an outer column or a subquery.
    Param { index: usize, field_type: FieldType, coercibility: Coercibility },
    /// A function call.
    Call(Box<Call>),
}

/// A function applied to arguments.
#[derive(Clone)]
pub struct Call {
    pub func: &'static ScalarFunction,
    pub args: Vec<Expr>,
    pub field_type: FieldType,
    /// The collation in which string arguments are compared.
    pub collation: Collation,
    /// For a call of a subquery or of a saved operand, the coercibility of the expression that it stands for.
    pub(crate) selected: Coercibility,
    /// For a call of a subquery or stored function, whether it belongs to a view or derived table that MySQL
    /// merges into its parent. Such a call is made only where its value is needed, whatever its effects.
    pub is_merged: bool,
    depth: Depth,
}

/// The height of a call's tree. Creating or cloning it is a checkpoint, which bounds the expressions that
/// planning can build.
struct Depth(usize);

impl Depth {
    fn new(args: &[Expr]) -> Depth {
        checkpoint(CALL_STEPS + args.len());
        let mut depth = 1;
        for arg in args {
            if let Expr::Call(call) = arg {
                depth = depth.max(call.depth.0 + 1);
            }
        }
        if depth > DEPTH_MAX {
            interrupt(rutile_base::Error::TooDeep);
        }
        Depth(depth)
    }
}

impl Clone for Depth {
    fn clone(&self) -> Depth {
        checkpoint(CALL_STEPS);
        Depth(self.0)
    }
}

/// The work of allocating one call, in the steps of a checkpoint.
const CALL_STEPS: usize = 8;

impl PartialEq for Call {
    fn eq(&self, other: &Call) -> bool {
        self.func.name == other.func.name
            && self.collation == other.collation
            && self.field_type == other.field_type
            && self.args == other.args
    }
}

/// Describes when a function's result can change for the same arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Volatility {
    /// The result never changes and can be folded at plan time.
    Immutable,
    /// The result is constant within one statement execution (NOW(), user variables, parameters).
    Stable,
    /// The result can change from row to row (RAND(), UUID(), `@a := …`).
    Volatile,
}

/// An effect of a function besides its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SideEffect {
    /// The function only computes a value.
    None,
    /// Assigns a user variable or `LAST_INSERT_ID()`.
    Assigns,
    /// Blocks the calling thread, as SLEEP does.
    Blocks,
    /// Acquires or releases a user-level lock, which blocks the calling thread and cannot be undone.
    Locks,
}

/// The context passed to a scalar function along with its argument values.
pub struct CallContext<'a> {
    pub ctx: &'a EvalContext,
    pub call: &'a Call,
}

impl CallContext<'_> {
    /// Returns the type of the argument at `index`.
    #[must_use]
    pub fn arg_type(&self, index: usize) -> &FieldType {
        self.call.args[index].field_type()
    }

    /// Returns the result type.
    #[must_use]
    pub fn return_type(&self) -> &FieldType {
        &self.call.field_type
    }

    /// The collation in which string arguments are compared.
    #[must_use]
    pub fn collation(&self) -> Collation {
        self.call.collation
    }
}

/// Evaluates a function for one row.
pub type ScalarFn = fn(&CallContext<'_>, &[Datum]) -> Result<Datum>;
/// Evaluates a function for a whole batch. Returns `None` to fall back to row-by-row evaluation.
pub type VectorFn = fn(&CallContext<'_>, &[EvalValue], usize) -> Option<Result<EvalValue>>;
/// Evaluates a short-circuiting function, which decides which arguments to evaluate for which rows.
pub type LazyFn = fn(&CallContext<'_>, &EvalInput<'_>) -> Result<EvalValue>;
/// Narrows a selection of rows to those for which a predicate is true, reading its columns in place. Returns
/// `None` to fall back to evaluation.
pub type SelectFn = fn(&CallContext<'_>, &RecordBatch, &BooleanBuffer) -> Option<BooleanBuffer>;

/// A built-in scalar function.
pub struct ScalarFunction {
    /// Unique name, which identifies the function in serialized expressions.
    pub name: &'static str,
    /// If set, a NULL argument yields NULL without calling the function.
    pub null_in_null_out: bool,
    pub volatility: Volatility,
    pub side_effect: SideEffect,
    pub scalar: ScalarFn,
    pub vector: Option<VectorFn>,
    pub lazy: Option<LazyFn>,
    pub select: Option<SelectFn>,
}

impl ScalarFunction {
    /// Defines an immutable function that returns NULL if any argument is NULL.
    #[must_use]
    pub const fn strict(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
        ScalarFunction {
            name,
            null_in_null_out: true,
            volatility: Volatility::Immutable,
            side_effect: SideEffect::None,
            scalar,
            vector: None,
            lazy: None,
            select: None,
        }
    }

    /// Defines an immutable function that handles NULL arguments itself.
    #[must_use]
    pub const fn with_nulls(name: &'static str, scalar: ScalarFn) -> ScalarFunction {
        ScalarFunction { null_in_null_out: false, ..ScalarFunction::strict(name, scalar) }
    }

    /// Adds a vectorized implementation.
    #[must_use]
    pub const fn vectorized(self, vector: VectorFn) -> ScalarFunction {
        ScalarFunction { vector: Some(vector), ..self }
    }

    /// Adds a short-circuiting implementation.
    #[must_use]
    pub const fn lazily(self, lazy: LazyFn) -> ScalarFunction {
        ScalarFunction { lazy: Some(lazy), ..self }
    }

    /// Adds an implementation for filters.
    #[must_use]
    pub const fn selecting(self, select: SelectFn) -> ScalarFunction {
        ScalarFunction { select: Some(select), ..self }
    }

    /// Sets the function's volatility.
    #[must_use]
    pub const fn volatility(self, volatility: Volatility) -> ScalarFunction {
        ScalarFunction { volatility, ..self }
    }

    /// Sets the function's side effect, which also makes it volatile.
    #[must_use]
    pub const fn side_effect(self, side_effect: SideEffect) -> ScalarFunction {
        ScalarFunction { side_effect, volatility: Volatility::Volatile, ..self }
    }
}

impl std::fmt::Debug for ScalarFunction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

/// Collation coercibility. The operand with the lower value determines the collation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Coercibility {
    /// An explicit COLLATE clause.
    Explicit = 0,
    /// A column.
    Implicit = 2,
    /// A system constant such as USER() or VERSION().
    SysConst = 3,
    /// A literal.
    Coercible = 4,
    /// A numeric or temporal value.
    Numeric = 5,
    /// NULL.
    Ignorable = 6,
    /// A concatenation of strings with different collations.
    None = 7,
}

impl Coercibility {
    /// Returns the name used in the message of error 1267.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Coercibility::Explicit => "EXPLICIT",
            Coercibility::None => "NONE",
            Coercibility::Implicit => "IMPLICIT",
            Coercibility::SysConst => "SYSCONST",
            Coercibility::Coercible => "COERCIBLE",
            Coercibility::Numeric => "NUMERIC",
            Coercibility::Ignorable => "IGNORABLE",
        }
    }
}

impl Expr {
    /// Creates a column reference by position, with the coercibility of a table column.
    #[must_use]
    pub fn column(index: usize, name: &str, field_type: FieldType) -> Expr {
        Expr::Column { index, name: name.into(), field_type, coercibility: Coercibility::Implicit }
    }

    /// Creates a call from arguments that have already been converted.
    #[must_use]
    pub fn call(
        func: &'static ScalarFunction,
        args: Vec<Expr>,
        field_type: FieldType,
        collation: Collation,
    ) -> Expr {
        let depth = Depth::new(&args);
        Expr::Call(Box::new(Call {
            func,
            args,
            field_type,
            collation,
            selected: Coercibility::Implicit,
            is_merged: false,
            depth,
        }))
    }

    /// A constant of a known type.
    #[must_use]
    pub fn literal(value: Datum, field_type: FieldType) -> Expr {
        Expr::Literal { value, field_type }
    }

    /// NULL.
    #[must_use]
    pub fn null() -> Expr {
        Expr::Literal { value: Datum::Null, field_type: FieldType::null() }
    }

    /// A signed integer.
    #[must_use]
    pub fn int(value: i64) -> Expr {
        let digits = value.unsigned_abs().checked_ilog10().unwrap_or(0) + 1;
        let field_type =
            FieldType::bigint().with_flen(digits.min(19) + u32::from(value < 0)).with_not_null(true);
        Expr::Literal { value: Datum::Int(value), field_type }
    }

    /// TRUE or FALSE.
    #[must_use]
    pub fn bool(value: bool) -> Expr {
        Expr::literal(Datum::Int(i64::from(value)), FieldType::boolean().with_not_null(true))
    }

    /// A quoted string in the connection's collation.
    #[must_use]
    pub fn string(value: &str, collation: Collation) -> Expr {
        let field_type = FieldType::varchar(value.chars().count() as u32, collation).with_not_null(true);
        let value = if collation == Collation::Binary {
            Datum::Bytes(value.as_bytes().to_vec())
        } else {
            Datum::String(value.to_string())
        };
        Expr::Literal { value, field_type }
    }

    /// Creates a binary string literal that does not act as a number in numeric context.
    #[must_use]
    pub fn binary(value: Vec<u8>) -> Expr {
        let field_type = FieldType::varchar(value.len() as u32, Collation::Binary).with_not_null(true);
        Expr::Literal { value: Datum::Bytes(value), field_type }
    }

    /// A hexadecimal or bit literal: a binary string that acts as a number in numeric context.
    #[must_use]
    pub fn bytes(value: Vec<u8>) -> Expr {
        // The `unsigned` flag marks the bytes as a number in numeric context.
        let field_type =
            FieldType::varchar(value.len() as u32, Collation::Binary).with_unsigned(true).with_not_null(true);
        Expr::Literal { value: Datum::Bytes(value), field_type }
    }

    /// A parameter that stands for a literal, or for a `?` of the client.
    #[must_use]
    pub fn param(index: usize, field_type: FieldType) -> Expr {
        Expr::Param { index, field_type, coercibility: Coercibility::Coercible }
    }

    /// A parameter that stands for a variable or an outer column.
    #[must_use]
    pub fn variable(index: usize, field_type: FieldType) -> Expr {
        Expr::Param { index, field_type, coercibility: Coercibility::Implicit }
    }

    /// A DECIMAL literal, whose precision and scale may exceed those of a column.
    #[must_use]
    pub fn decimal(value: Decimal) -> Expr {
        let field_type = FieldType::new(MysqlType::Decimal).with_flen(value.precision());
        Expr::Literal {
            value: Datum::Decimal(value),
            field_type: field_type.with_decimals(value.scale()).with_not_null(true),
        }
    }

    /// Parses an unsigned numeric literal: `12` is BIGINT (BIGINT UNSIGNED or DECIMAL if too large), `1.5` is
    /// DECIMAL and `1e3` is DOUBLE.
    ///
    /// # Errors
    ///
    /// Returns `IllegalValueForType` if the value overflows DOUBLE, or `TruncatedWrongValue` if it has more
    /// digits than a [`Decimal`] holds.
    pub fn number(text: &str) -> Result<Expr> {
        if text.bytes().any(|b| matches!(b, b'e' | b'E')) {
            let value: f64 = text.parse().map_err(|_| Error::internal(format!("not a number: {text}")))?;
            if !value.is_finite() {
                return Err(Error::IllegalValueForType { kind: "double", value: text.to_string() });
            }
            let field_type = FieldType::double().with_not_null(true);
            return Ok(Expr::Literal { value: Datum::Double(value), field_type });
        }
        if !text.contains('.') {
            if let Ok(value) = text.parse::<i64>() {
                return Ok(Expr::int(value));
            }
            if let Ok(value) = text.parse::<u64>() {
                let field_type = FieldType::bigint_unsigned().with_flen(20).with_not_null(true);
                return Ok(Expr::Literal { value: Datum::UInt(value), field_type });
            }
        }
        let value = DecimalLiteral::new(text).to_decimal();
        value
            .map(Expr::decimal)
            .ok_or_else(|| Error::TruncatedWrongValue { kind: "DECIMAL", value: text.to_owned() })
    }

    /// The expression's type.
    #[inline]
    #[must_use]
    pub fn field_type(&self) -> &FieldType {
        match self {
            Expr::Column { field_type, .. }
            | Expr::Literal { field_type, .. }
            | Expr::Param { field_type, .. } => field_type,
            Expr::Call(call) => &call.field_type,
        }
    }

    /// Returns the arguments of a call, or an empty slice for any other expression.
    #[must_use]
    pub fn args(&self) -> &[Expr] {
        match self {
            Expr::Call(call) => &call.args,
            _ => &[],
        }
    }

    /// Returns the function name if the expression is a call.
    #[must_use]
    pub fn function_name(&self) -> Option<&'static str> {
        match self {
            Expr::Call(call) => Some(call.func.name),
            _ => None,
        }
    }

    /// Visits the tree in pre-order. The children of a node are skipped if `visit` returns false for it.
    pub fn visit(&self, visit: &mut dyn FnMut(&Expr) -> bool) {
        checkpoint(1);
        if visit(self) {
            self.args().iter().for_each(|arg| arg.visit(visit));
        }
    }

    /// Returns the depth of the tree.
    #[must_use]
    pub fn depth(&self) -> usize {
        1 + self.args().iter().map(Expr::depth).max().unwrap_or(0)
    }

    /// Rewrites the tree bottom-up.
    #[must_use]
    pub fn transform(self, rewrite: &mut dyn FnMut(Expr) -> Expr) -> Expr {
        let rebuilt = match self {
            Expr::Call(mut call) => {
                call.args = call.args.into_iter().map(|arg| arg.transform(rewrite)).collect();
                call.depth = Depth::new(&call.args);
                Expr::Call(call)
            }
            leaf => leaf,
        };
        rewrite(rebuilt)
    }

    /// Remaps column indexes.
    #[must_use]
    pub fn map_columns(self, map: &dyn Fn(usize) -> usize) -> Expr {
        self.transform(&mut |expr| match expr {
            Expr::Column { index, name, field_type, coercibility } => {
                Expr::Column { index: map(index), name, field_type, coercibility }
            }
            other => other,
        })
    }

    /// Returns the indexes of the referenced columns, sorted and deduplicated.
    #[must_use]
    pub fn columns(&self) -> Vec<usize> {
        let mut indexes = Vec::new();
        self.visit(&mut |expr| {
            if let Expr::Column { index, .. } = expr {
                indexes.push(*index);
            }
            true
        });
        indexes.sort_unstable();
        indexes.dedup();
        indexes
    }

    /// Returns the highest volatility of any node in the tree. Parameters are stable.
    #[must_use]
    pub fn volatility(&self) -> Volatility {
        let mut highest = Volatility::Immutable;
        self.visit(&mut |expr| {
            let node_volatility = match expr {
                Expr::Call(call) => call.func.volatility,
                Expr::Param { .. } => Volatility::Stable,
                _ => Volatility::Immutable,
            };
            highest = highest.max(node_volatility);
            true
        });
        highest
    }

    /// Returns true if the value is the same for every row of one execution, i.e. the tree has no columns, no
    /// on-demand subquery and nothing volatile.
    #[must_use]
    pub fn is_constant(&self) -> bool {
        let mut has_column = false;
        self.visit(&mut |expr| {
            has_column |= matches!(expr, Expr::Column { .. });
            true
        });
        !has_column && self.volatility() < Volatility::Volatile && !self.runs_subquery()
    }

    /// Folds constant subexpressions. If `stable` is true, parameters and stable functions are folded too, so
    /// the result is valid for this execution only. Subexpressions that fail are left unchanged.
    #[must_use]
    pub fn fold(self, ctx: &EvalContext, stable: bool) -> Expr {
        let limit = if stable { Volatility::Stable } else { Volatility::Immutable };
        self.transform(&mut |expr| {
            let Expr::Call(call) = &expr else { return expr };
            let all_literal = call.args.iter().all(|arg| {
                matches!(arg, Expr::Literal { .. }) || (stable && matches!(arg, Expr::Param { .. }))
            });
            // The planner chooses the index for a comparison with JSON by the type of the converted constant.
            let is_opaque = call.func.name == "collate"
                || (call.func.name == "to_json" && !stable)
                || call.subquery_slot().is_some();
            if !all_literal || call.func.volatility > limit || is_opaque {
                return expr;
            }
            // Warnings must be raised on every execution, so use a separate context and do not fold
            // expressions that warn.
            let warnings = Arc::new(crate::context::Warnings::new(1, true));
            let fold_ctx =
                EvalContext { warnings: warnings.clone(), params: ctx.params.clone(), ..ctx.for_folding() };
            match expr.eval_scalar(&fold_ctx) {
                Ok(value) if warnings.count() == 0 => {
                    let field_type = expr.field_type().clone();
                    Expr::Literal { value, field_type }
                }
                _ => expr,
            }
        })
    }

    /// Evaluates an expression that references no columns.
    ///
    /// # Errors
    ///
    /// Fails if a function fails or the expression references a column.
    pub fn eval_scalar(&self, ctx: &EvalContext) -> Result<Datum> {
        self.eval_row(ctx, &[])
    }

    /// Evaluates the expression for one row.
    ///
    /// # Errors
    ///
    /// Fails if a function fails, or with `Internal` if a column or parameter is missing.
    pub fn eval_row(&self, ctx: &EvalContext, row: &[Datum]) -> Result<Datum> {
        if let Expr::Column { index, .. } = self
            && let Some(value) = row.get(*index)
        {
            return Ok(value.clone());
        }
        match self.eval_value(ctx, &EvalInput::Row(row))? {
            EvalValue::Scalar(value) => Ok(value),
            EvalValue::Array(array) => Ok(rutile_types::array::datum_at(&array, self.field_type(), 0)),
        }
    }
}

fn hash_datum<H: Hasher>(value: &Datum, state: &mut H) {
    std::mem::discriminant(value).hash(state);
    match value {
        Datum::Null => {}
        Datum::Int(v) => v.hash(state),
        Datum::UInt(v) => v.hash(state),
        Datum::Double(v) => v.to_bits().hash(state),
        Datum::Decimal(v) => v.to_f64().to_bits().hash(state),
        Datum::String(v) => v.hash(state),
        Datum::Bytes(v) => v.hash(state),
        Datum::Time(v) => v.hash(state),
        Datum::Duration(v) => v.hash(state),
    }
}

impl Eq for Expr {}

impl Hash for Expr {
    fn hash<H: Hasher>(&self, state: &mut H) {
        match self {
            Expr::Column { index, .. } => (0, index).hash(state),
            Expr::Literal { value, .. } => hash_datum(value, state),
            Expr::Param { index, .. } => (2, index).hash(state),
            Expr::Call(call) => {
                call.func.name.hash(state);
                call.args.hash(state);
            }
        }
    }
}

impl std::fmt::Debug for Expr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}

impl std::fmt::Display for Expr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Expr::Column { index, name, .. } if name.is_empty() => write!(f, "#{index}"),
            Expr::Column { name, .. } => f.write_str(name),
            Expr::Param { index, .. } => write!(f, "?{index}"),
            Expr::Literal { value, field_type } => match value {
                Datum::Null => f.write_str("NULL"),
                Datum::Bytes(bytes) => bytes.iter().try_for_each(|b| write!(f, "{b:02x}")),
                _ => {
                    let text = rutile_types::format::to_text(value, field_type);
                    if field_type.is_numeric() { f.write_str(&text) } else { write!(f, "'{text}'") }
                }
            },
            Expr::Call(call) => {
                let name = call.func.name;
                match call.args.as_slice() {
                    [a] if matches!(name, "timestamp_to_local" | "coerce") => write!(f, "{a}"),
                    [a] if name == "timestamp_seconds" => write!(f, "unix_timestamp({a})"),
                    [a] if matches!(name, "cast" | "convert") => {
                        write!(f, "cast({a} as {})", call.field_type.sql_name())
                    }
                    [a, b] if !name.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                        write!(f, "({a} {name} {b})")
                    }
                    [a, b] if matches!(name, "and" | "or" | "xor" | "like" | "div" | "mod") => {
                        write!(f, "({a} {name} {b})")
                    }
                    // The body is only for the accounts that may read the function.
                    [_, Expr::Literal { value, .. }] if name == "inlined_function" => {
                        write!(f, "{}(...)", value.as_str().unwrap_or_default())
                    }
                    [seed, _site] if name == "rand" => write!(f, "rand({seed})"),
                    [a] if name == "collate" => write!(f, "({a} collate {})", call.field_type.collation),
                    args => {
                        write!(f, "{name}(")?;
                        for (i, arg) in args.iter().enumerate() {
                            write!(f, "{}{arg}", if i > 0 { "," } else { "" })?;
                        }
                        f.write_str(")")
                    }
                }
            }
        }
    }
}

/// Returns true if evaluation can raise neither an error nor a warning, so it may also run on rows that do
/// not need it.
pub(crate) fn is_infallible(expr: &Expr) -> bool {
    let Expr::Call(call) = expr else { return true };
    checkpoint(call.args.len());
    let is_safe_function = matches!(
        call.func.name,
        "=" | "<=>"
            | "<>"
            | "<"
            | "<="
            | ">"
            | ">="
            | "is_null"
            | "timestamp_to_local"
            | "between"
            | "in"
            | "like"
            | "not"
            | "and"
            | "or"
    );
    let is_number = |e: &Expr| e.field_type().is_numeric() || e.field_type().is_temporal();
    let tests_truth = matches!(call.func.name, "not" | "and" | "or");
    is_safe_function && call.args.iter().all(|arg| is_infallible(arg) && (!tests_truth || is_number(arg)))
}

impl EvalContext {
    /// Returns the value that a constant expression has in this execution, or `None` if the value is not
    /// known yet, for example because it comes from a subquery. Unlike evaluation, peeking leaves the plan
    /// reusable, so the value may affect estimates and costs only.
    #[must_use]
    pub fn peek(&self, expr: &Expr) -> Option<Datum> {
        match expr {
            Expr::Literal { value, .. } => Some(value.clone()),
            Expr::Param { index, .. } => self.params.get(*index).cloned(),
            _ if !expr.is_constant() => None,
            _ => {
                let known = self.with_param_values(expr.clone());
                known.eval_scalar(&EvalContext { state: Arc::default(), ..self.for_folding() }).ok()
            }
        }
    }

    /// Returns `expr` with literals in place of the parameters that have a value in this execution.
    pub(crate) fn with_param_values(&self, expr: Expr) -> Expr {
        expr.transform(&mut |part| match part {
            Expr::Param { index, field_type, .. } if index < self.params.len() => {
                Expr::literal(self.params[index].clone(), field_type)
            }
            other => other,
        })
    }
}
