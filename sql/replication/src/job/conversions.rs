//! The conversions and default expressions that are known to give the same values on Rutile as on MySQL and
//! MariaDB. Everything that is not listed here counts as different.
//!
//! The servers differ in many corners, such as a negative DECIMAL as BIT, a double as text, or the digits of a
//! quotient. The migration generator tries random conversions, and so checks these lists.

use rutile_parser::ast::{BinaryOp, DataType, Expr, Literal, TypeName, UnaryOp};

const INTEGER_PATTERN: &str = "^-?[0-9]+$";
const DECIMAL_PATTERN: &str = "^-?[0-9]+([.][0-9]+)?$";
const DATE_PATTERN: &str = "^[0-9]{4}-[0-9]{2}-[0-9]{2}( [0-9]{2}:[0-9]{2}:[0-9]{2})?$";
/// The functions that return the date, or the date and time, at which the statement began.
const CLOCK_FUNCTIONS: &str =
    "curdate current_date current_timestamp localtime localtimestamp now utc_date utc_timestamp";

/// A group of types whose values convert alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Integer,
    Decimal,
    Float,
    /// FLOAT(M,D), of which only the source keeps further digits than D.
    RoundedFloat,
    Double,
    Bit,
    Year,
    /// DATE, DATETIME and TIMESTAMP.
    Date,
    Time,
    Text,
    Binary,
    Enum,
    Set,
    /// A SET that has the empty string as a member, so that the text of a value does not determine it.
    AmbiguousSet,
    Json,
    Vector,
    Geometry,
}

impl Family {
    pub fn of(ty: &DataType) -> Family {
        use TypeName as T;
        match ty.name {
            T::TinyInt | T::SmallInt | T::MediumInt | T::Int | T::BigInt => Family::Integer,
            T::Bool | T::Serial | T::Signed | T::Unsigned => Family::Integer,
            T::Decimal => Family::Decimal,
            T::Float if ty.decimals.is_some() => Family::RoundedFloat,
            // FLOAT(p) is a DOUBLE from this precision on.
            T::Float if ty.length.is_none_or(|precision| precision < 25) => Family::Float,
            T::Float | T::Double => Family::Double,
            T::Bit => Family::Bit,
            T::Year => Family::Year,
            T::Date | T::DateTime | T::Timestamp => Family::Date,
            T::Time => Family::Time,
            T::Char | T::VarChar | T::TinyText | T::Text | T::MediumText | T::LongText => Family::Text,
            T::Binary | T::VarBinary | T::TinyBlob | T::Blob | T::MediumBlob | T::LongBlob => Family::Binary,
            T::Enum => Family::Enum,
            T::Set if ty.elems.iter().any(Vec::is_empty) => Family::AmbiguousSet,
            T::Set => Family::Set,
            T::Json => Family::Json,
            T::Vector => Family::Vector,
            T::Geometry(_) => Family::Geometry,
        }
    }
}

/// The values that all servers convert alike.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Agreement {
    All,
    /// The text that matches this regular expression.
    Matching(&'static str),
    None,
}

/// Returns the values on whose conversion the servers agree. `is_strict` says that the source would have
/// refused a value that does not fit.
pub fn agreement(from: Family, to: Family, is_strict: bool) -> Agreement {
    use Family::*;
    match (from, to) {
        (AmbiguousSet, _) => Agreement::None,
        _ if from == to => Agreement::All,
        (Integer, Decimal | Float | RoundedFloat | Double | Bit | Year | Text | Binary)
        | (Decimal, Integer | Float | Double | Text | Binary)
        | (Float, Double | RoundedFloat)
        | (RoundedFloat, Float)
        | (Bit | Year, Integer)
        | (Date | Time, Text)
        | (Text, Binary)
        | (Enum | Set, Integer | Text | Binary) => Agreement::All,
        (Text, Enum) if is_strict => Agreement::All,
        (Text, Integer) => Agreement::Matching(INTEGER_PATTERN),
        (Text, Decimal) => Agreement::Matching(DECIMAL_PATTERN),
        (Text, Date) => Agreement::Matching(DATE_PATTERN),
        _ => Agreement::None,
    }
}

/// Returns whether the servers agree on the values that a default gives to a new column of the type `ty`.
/// `column` returns the type of another column.
pub fn is_known_default<'a>(
    expr: &Expr,
    ty: &DataType,
    column: &dyn Fn(&str) -> Option<&'a DataType>,
) -> bool {
    match expr {
        Expr::Literal(..) => true,
        Expr::Unary { op: UnaryOp::Neg | UnaryOp::Plus, expr } if matches!(**expr, Expr::Literal(..)) => true,
        // A row may have a local time that occurred twice.
        _ if ty.name == TypeName::Timestamp && !expr.column_names().is_empty() => false,
        // MySQL gives a product that is zero no decimal places.
        Expr::Binary { .. }
            if family(expr, column) == Some(Family::Decimal)
                && matches!(Family::of(ty), Family::Text | Family::Binary) =>
        {
            false
        }
        _ => {
            family(expr, column).is_some_and(|from| agreement(from, Family::of(ty), false) == Agreement::All)
        }
    }
}

/// Returns the family of an expression's values, if the servers agree on them.
fn family<'a>(expr: &Expr, column: &dyn Fn(&str) -> Option<&'a DataType>) -> Option<Family> {
    use Family::{Date, Decimal, Integer, Json, Text};
    match expr {
        Expr::Literal(Literal::Int(_), _) => Some(Integer),
        Expr::Literal(Literal::Decimal(_), _) => Some(Decimal),
        Expr::Literal(Literal::Str { charset, .. }, _) if charset.as_deref() != Some("binary") => Some(Text),
        Expr::Column(name) => {
            let ty = column(&name.name).filter(|ty| ty.name != TypeName::Timestamp && !ty.zerofill)?;
            Some(Family::of(ty)).filter(|family| matches!(family, Integer | Decimal | Text | Date))
        }
        Expr::Binary { op: BinaryOp::Add | BinaryOp::Sub | BinaryOp::Mul, left, right } => {
            if let Expr::Interval { value, .. } = &**right {
                let is_constant = expr.column_names().is_empty();
                let operands = (family(left, column)?, family(value, column)?);
                return (is_constant && operands == (Date, Integer)).then_some(Date);
            }
            match (family(left, column)?, family(right, column)?) {
                (Integer, Integer) => Some(Integer),
                (Integer | Decimal, Integer | Decimal) => Some(Decimal),
                _ => None,
            }
        }
        Expr::Function(call) if call.schema.is_none() => {
            let arguments: Vec<Family> =
                call.args.iter().map(|argument| family(argument, column)).collect::<Option<_>>()?;
            let are_all = |allowed: &[Family]| arguments.iter().all(|family| allowed.contains(family));
            match call.name.to_ascii_lowercase().as_str() {
                name if CLOCK_FUNCTIONS.split(' ').any(|clock| clock == name) => Some(Date),
                "unix_timestamp" if arguments.is_empty() => Some(Integer),
                "concat" if are_all(&[Text, Integer]) => Some(Text),
                "lower" | "upper" if are_all(&[Text]) => Some(Text),
                "coalesce" | "ifnull" => [Integer, Text].into_iter().find(|family| are_all(&[*family])),
                "json_array" | "json_object" if are_all(&[Text, Integer]) => Some(Json),
                _ => None,
            }
        }
        _ => None,
    }
}
