//! Result metadata: the type, length and nullability of a result column as MySQL derives them. They are
//! reported to clients, and define the columns of views and of CREATE TABLE … SELECT.
//!
//! Metadata refines the type that an expression is evaluated in. It may name another type of the same family,
//! such as TINYINT for a BIGINT, but never a type whose values are written differently. Evaluation does not
//! depend on it.
//!
//! As in MySQL, the same value is described differently according to its [`Origin`]:
//!
//! | `SELECT … FROM t`, where `b` is a `BOOL` | Type | Length |
//! |---|---|---|
//! | `b` | TINYINT | 1 |
//! | `COALESCE(b)` | TINYINT | 4 |
//! | `DISTINCT COALESCE(b)` | INT | 4 |

mod function;

use std::collections::HashMap;

use rutile_types::decimal::{DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED, NOT_FIXED_DECIMALS};
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use crate::expr::Expr;
use crate::func::cast::is_implicit_cast;

/// Display width of a computed BIGINT, including the sign.
const BIGINT_CHARS: u32 = 21;
/// Display width of a computed DOUBLE.
const DOUBLE_CHARS: u32 = 23;
/// Minimum display width of an integer that a temporary table stores as BIGINT rather than INT.
const TEMPORARY_BIGINT_CHARS_MIN: u32 = 10;
/// Maximum length of a computed string that is stored as VARCHAR rather than TEXT.
const VARCHAR_CHARS_MAX: u32 = 512;
/// Maximum size of a VARCHAR or TEXT value.
pub const TEXT_BYTES_MAX: u32 = 65_535;
/// Maximum size of a MEDIUMTEXT value.
pub const MEDIUM_TEXT_BYTES_MAX: u32 = 16_777_215;

/// The source of a result column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A column of a table.
    Table,
    /// A computed column of an internal temporary table, such as a materialized derived table.
    Temporary,
    /// A column of a UNION. It is reported like `Temporary`, but keeps its length in a further UNION.
    SetOperation,
    /// MIN or MAX of a table column, or a stored function: an expression that is materialized with the
    /// column's definition.
    MinMax,
    /// Any other expression.
    Expression,
}

/// The description of one result column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    pub ty: FieldType,
    pub origin: Origin,
    /// Whether MySQL passes the value through a temporary table before it sends it to the client.
    pub buffered: bool,
    /// The column type that a function result gets in CREATE TABLE … SELECT, if that differs from the rules
    /// for temporary tables.
    table_type: Option<MysqlType>,
}

impl Metadata {
    /// Describes values of type `ty`.
    #[must_use]
    pub fn new(ty: FieldType, origin: Origin) -> Metadata {
        Metadata { ty, origin, buffered: false, table_type: None }
    }

    /// Describes a column of a set operation over `inputs` that is evaluated in type `evaluated`.
    #[must_use]
    pub fn set_operation(inputs: impl IntoIterator<Item = Metadata>, evaluated: &FieldType) -> Metadata {
        let inputs: Vec<FieldType> = inputs.into_iter().map(|input| input.into_operand().ty).collect();
        Metadata::new(with_storable_string(common_type(&inputs, evaluated)), Origin::SetOperation)
    }

    /// Returns the description of the value inside an expression, where a column's display width and ZEROFILL
    /// do not apply.
    #[must_use]
    pub fn into_operand(self) -> Metadata {
        let mut ty = self.ty;
        let is_column = matches!(self.origin, Origin::Table | Origin::Temporary | Origin::MinMax);
        if is_column && ty.is_integer() && ty.tp != MysqlType::Bit {
            let has_sign = !ty.unsigned;
            let width = match ty.tp {
                MysqlType::Int24 => 8 + u32::from(has_sign),
                _ => ty.decimal_precision() + u32::from(has_sign),
            };
            ty.flen = if ty.zerofill { ty.flen.max(width) } else { width };
        } else if is_column && ty.is_blob() {
            ty.tp = MysqlType::Blob;
        }
        ty.zerofill = false;
        Metadata::new(ty, Origin::Expression)
    }

    /// Returns the description of the value once it is stored in an internal temporary table.
    #[must_use]
    pub fn materialized(self) -> Metadata {
        let mut ty = self.ty;
        match self.origin {
            Origin::Table | Origin::MinMax => return Metadata::new(ty, Origin::Table),
            Origin::Temporary | Origin::SetOperation => return Metadata::new(ty, Origin::Temporary),
            Origin::Expression => {}
        }
        match ty.family() {
            Family::Int if ty.tp == MysqlType::Bit => {}
            Family::Int if ty.flen < TEMPORARY_BIGINT_CHARS_MIN => ty.tp = MysqlType::Long,
            Family::Int => ty.tp = MysqlType::LongLong,
            Family::String | Family::Enum if !has_own_format(&ty) => {
                ty = FieldType::varchar(display_chars(&ty), ty.collation).with_not_null(ty.not_null);
            }
            _ => {}
        }
        Metadata::new(with_storable_string(ty), Origin::Temporary)
    }

    /// Returns the description that the client receives. Its origin is never `MinMax`.
    #[must_use]
    pub fn reported(self) -> Metadata {
        match self.origin {
            _ if self.buffered => self.materialized(),
            Origin::MinMax => self.into_operand(),
            _ => self,
        }
    }

    /// Returns the type of the column that CREATE TABLE … SELECT defines for the value.
    #[must_use]
    pub fn table_column_type(self) -> FieldType {
        let table_type = self.table_type;
        let mut ty = self.view_column_type();
        match table_type {
            Some(tp) if ty.is_integer() => ty.tp = tp,
            Some(tp) if ty.is_string() => (ty.tp, ty.flen) = (tp, FieldType::new(tp).flen),
            _ => {}
        }
        ty
    }

    /// Returns the type that a view declares for the value.
    #[must_use]
    pub fn view_column_type(self) -> FieldType {
        let table_type = self.table_type;
        let Metadata { mut ty, origin, .. } = self.materialized();
        ty.boolean = false;
        if ty.tp == MysqlType::Decimal {
            // A long literal has more digits than a column can.
            let scale = ty.decimals.min(DECIMAL_SCALE_MAX);
            ty.flen = ty.flen.saturating_sub(u32::from(ty.decimals - scale)).min(DECIMAL_PRECISION_MAX);
            ty.decimals = scale;
        }
        if origin == Origin::Table {
            return ty;
        }
        if ty.is_integer() {
            ty.tp = table_type.filter(|tp| *tp != MysqlType::Long).unwrap_or(ty.tp);
        } else if ty.is_blob() {
            ty.tp = match display_bytes(&ty) {
                ..=TEXT_BYTES_MAX => MysqlType::Blob,
                bytes if bytes <= MEDIUM_TEXT_BYTES_MAX => MysqlType::MediumBlob,
                _ => MysqlType::LongBlob,
            };
            ty.flen = FieldType::new(ty.tp).flen;
        } else if ty.family() == Family::Double && (ty.decimals >= NOT_FIXED_DECIMALS || table_type.is_some())
        {
            // FLOAT(M,D) and DOUBLE(M,D) limit their values, so a function result gets the default width.
            let fixed_decimals = if ty.decimals < NOT_FIXED_DECIMALS { u32::from(ty.decimals) } else { 0 };
            ty.flen = FieldType::new(ty.tp).flen.max(fixed_decimals + 2);
        }
        ty
    }
}

/// The metadata of the computed columns and subquery results of one statement.
#[derive(Debug, Default)]
pub struct MetadataScope {
    /// Whether strict SQL mode is on, in which most string functions are nullable.
    strict: bool,
    /// Computed columns by id. Any other column belongs to a table.
    columns: HashMap<usize, Metadata>,
    /// Results of subqueries by slot.
    subqueries: HashMap<usize, Metadata>,
}

impl MetadataScope {
    /// Creates an empty scope for a statement that runs with or without strict SQL mode.
    #[must_use]
    pub fn new(strict: bool) -> MetadataScope {
        MetadataScope { strict, ..MetadataScope::default() }
    }

    /// Records the metadata of a column or of a subquery result. Other expressions are described by their
    /// parts.
    pub fn record(&mut self, reference: &Expr, metadata: Metadata) {
        if let Expr::Column { index, .. } = reference {
            self.columns.insert(*index, metadata);
        } else if let Some(slot) = slot_of(reference) {
            self.subqueries.insert(slot, metadata);
        }
    }

    /// Returns whether metadata has been recorded for a column.
    #[must_use]
    pub fn is_computed(&self, column: usize) -> bool {
        self.columns.contains_key(&column)
    }

    /// Describes the result of an expression.
    #[must_use]
    pub fn describe(&self, expr: &Expr) -> Metadata {
        let mut ty = expr.field_type().clone();
        let recorded = match expr {
            // A stored function has its declared type, as a column does.
            Expr::Call(call) if matches!(call.func.name, "stored_function" | "inlined_function") => {
                return Metadata::new(ty, Origin::MinMax);
            }
            Expr::Call(call) if call.func.name == "coerce" => return self.describe(&call.args[0]),
            Expr::Call(call) if call.subquery_slot().is_none() => return self.describe_call(call),
            Expr::Column { index, .. } => match self.columns.get(index) {
                None => return Metadata::new(ty, Origin::Table),
                recorded => recorded,
            },
            _ => slot_of(expr).and_then(|slot| self.subqueries.get(&slot)),
        };
        if let Some(recorded) = recorded {
            // Outer joins and ROLLUP make a column nullable after it has been described.
            let ty = recorded.ty.clone().with_not_null(ty.not_null);
            return Metadata { ty, buffered: false, ..recorded.clone() };
        }
        match expr {
            Expr::Literal { value: Datum::Int(number), .. }
                if ty.not_null && ty.tp == MysqlType::LongLong =>
            {
                ty.flen = number.unsigned_abs().checked_ilog10().unwrap_or(0) + 1 + u32::from(!ty.boolean);
            }
            // The zero before the decimal point counts as a digit.
            Expr::Literal { value: Datum::Decimal(_), .. } => {
                ty.flen = ty.flen.max(u32::from(ty.decimals) + 1)
            }
            Expr::Literal { value: Datum::UInt(_), .. } if ty.not_null => {}
            Expr::Param { .. } if ty.is_string() && ty.flen == LENGTH_UNSPECIFIED => {
                ty.flen = TEXT_BYTES_MAX / ty.collation.charset().char_bytes_max();
            }
            _ => ty = with_default_width(ty),
        }
        Metadata::new(ty, Origin::Expression)
    }

    /// Describes a value that is one of `values` and is evaluated in type `evaluated`.
    #[must_use]
    pub fn describe_choice(&self, values: &[&Expr], evaluated: &FieldType) -> Metadata {
        let values: Vec<FieldType> = values.iter().map(|value| self.operand(value)).collect();
        Metadata::new(common_type(&values, evaluated), Origin::Expression)
    }

    /// Returns the type of a function argument before any implicit conversion.
    fn operand(&self, mut expr: &Expr) -> FieldType {
        while is_implicit_cast(expr) || crate::timestamp::instant_of(expr).is_some() {
            expr = &expr.args()[0];
        }
        let mut ty = self.describe(expr).into_operand().ty;
        // A folded conversion has a nullable type whatever its value.
        ty.not_null |= matches!(expr, Expr::Literal { value, .. } if !value.is_null());
        ty
    }
}

/// Returns the slot of a parameter or of a subquery that runs on demand.
fn slot_of(expr: &Expr) -> Option<usize> {
    match expr {
        Expr::Param { index, .. } => Some(*index),
        Expr::Call(call) => call.subquery_slot(),
        Expr::Column { .. } | Expr::Literal { .. } => None,
    }
}

/// Returns the maximum length of a value's text in characters, or the number of bits of a BIT.
#[must_use]
pub fn display_chars(ty: &FieldType) -> u32 {
    match ty.tp {
        MysqlType::Decimal => ty.flen + u32::from(ty.decimals > 0) + u32::from(!ty.unsigned),
        _ => ty.display_length(),
    }
}

/// Returns [`display_chars`] in bytes of the type's character set.
#[must_use]
pub fn display_bytes(ty: &FieldType) -> u32 {
    let char_bytes = if ty.has_charset() { ty.collation.charset().char_bytes_max() } else { 1 };
    display_chars(ty).saturating_mul(char_bytes)
}

/// Returns the maximum length of a value after conversion to a string in `collation`.
fn text_chars(ty: &FieldType, collation: Collation) -> u32 {
    match ty.tp {
        _ if collation == Collation::Binary => display_bytes(ty),
        MysqlType::Float | MysqlType::Double => FieldType::new(ty.tp).flen,
        _ => display_chars(ty),
    }
}

/// Returns the maximum number of digits of an operand.
fn precision(ty: &FieldType) -> u32 {
    match ty.family() {
        Family::Int => ty.flen.saturating_sub(u32::from(!ty.unsigned)).clamp(1, DECIMAL_PRECISION_MAX),
        // A hexadecimal literal.
        Family::String if ty.unsigned => FieldType::bigint_unsigned().decimal_precision(),
        _ => ty.decimal_precision(),
    }
}

/// Returns the maximum number of digits of an operand before the decimal point.
fn integer_digits(ty: &FieldType) -> u32 {
    let scale = if ty.is_string() { 0 } else { ty.decimal_scale() };
    precision(ty).saturating_sub(u32::from(scale))
}

/// Sets the precision of an integer or DECIMAL type.
fn with_precision(ty: FieldType, digits: u32) -> FieldType {
    let digits = digits.clamp(1, DECIMAL_PRECISION_MAX).max(u32::from(ty.decimals));
    let sign = u32::from(ty.is_integer() && !ty.unsigned);
    ty.with_flen(digits + sign)
}

/// Gives a FLOAT, a DOUBLE, or a BIGINT of default width the display width that MySQL reports for computed
/// values.
fn with_default_width(ty: FieldType) -> FieldType {
    match ty.tp {
        MysqlType::LongLong if ty.flen == FieldType::bigint().flen => ty.with_flen(BIGINT_CHARS),
        MysqlType::Float | MysqlType::Double => ty.with_flen(DOUBLE_CHARS),
        _ => ty,
    }
}

/// Returns true for the string types whose values are not plain text or bytes.
fn has_own_format(ty: &FieldType) -> bool {
    matches!(ty.tp, MysqlType::Geometry | MysqlType::Vector)
}

/// Adapts a type to a temporary table, which stores long strings as TEXT and NULL as an empty binary string.
fn with_storable_string(mut ty: FieldType) -> FieldType {
    match ty.tp {
        MysqlType::Null => return FieldType::varchar(0, Collation::Binary),
        MysqlType::Char | MysqlType::Varchar if ty.flen > VARCHAR_CHARS_MAX => ty.tp = MysqlType::Blob,
        _ => {}
    }
    ty
}

/// Returns the type that holds all `values`, which are evaluated in type `evaluated`.
fn common_type(values: &[FieldType], evaluated: &FieldType) -> FieldType {
    let values: Vec<&FieldType> = values.iter().filter(|value| value.tp != MysqlType::Null).collect();
    let max = |measure: &dyn Fn(&FieldType) -> u32| values.iter().map(|v| measure(v)).max().unwrap_or(0);
    let has = |tp: MysqlType| values.iter().any(|value| value.tp == tp);
    let mut ty = FieldType { zerofill: false, ..evaluated.clone() };
    match ty.family() {
        Family::Int if values.is_empty() || !values.iter().all(|value| value.is_integer()) => {}
        Family::Int if matches!(ty.tp, MysqlType::Bit | MysqlType::Year) => {}
        Family::Int => {
            let widest = values.iter().map(|value| integer_type_for(value, ty.unsigned)).max();
            ty.tp = widest.unwrap_or(ty.tp);
            ty.flen = max(&display_chars);
        }
        Family::Decimal => {
            let digits = max(&integer_digits) + u32::from(ty.decimals);
            ty = with_precision(ty.with_unsigned(false), digits);
        }
        Family::Double if ty.decimals < NOT_FIXED_DECIMALS => {
            let rest = max(&|value| display_chars(value).saturating_sub(u32::from(value.decimals)));
            ty.flen = rest.saturating_add(u32::from(ty.decimals)).min(DOUBLE_CHARS);
        }
        Family::Double => ty.flen = DOUBLE_CHARS,
        Family::String if !has_own_format(&ty) => {
            let by_precedence = [MysqlType::LongBlob, MysqlType::Blob, MysqlType::Varchar, MysqlType::Char];
            let tp = by_precedence.into_iter().find(|tp| has(*tp) && !has(MysqlType::Json));
            let tp = has(MysqlType::Geometry).then_some(MysqlType::LongBlob).or(tp);
            let collation = ty.collation;
            ty.flen = max(&|value| text_chars(value, collation));
            ty.tp = tp.unwrap_or(MysqlType::Varchar);
            ty.unsigned = false;
        }
        _ => {}
    }
    ty
}

/// Returns the smallest integer type of the given signedness that holds the values of `ty`.
fn integer_type_for(ty: &FieldType, unsigned: bool) -> MysqlType {
    match ty.tp {
        MysqlType::Year => MysqlType::Short,
        MysqlType::Bit => MysqlType::LongLong,
        tp if unsigned || !ty.unsigned => tp,
        MysqlType::Tiny => MysqlType::Short,
        MysqlType::Short => MysqlType::Int24,
        MysqlType::Int24 => MysqlType::Long,
        _ => MysqlType::LongLong,
    }
}
