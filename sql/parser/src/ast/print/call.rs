//! Canonical printing of function calls, casts and windows. As in MySQL, synonyms print as one function.

use std::fmt::Write;

use rutile_types::geometry;
use rutile_types::time::interval::IntervalUnit;

use super::{BinaryOp, Expr, NameStyle, Printer, quote_name, quoted};
use crate::ast::{
    DataType, Frame, FrameBound, FrameUnit, Function, JsonFallback, Literal, MatchMode, OrderItem, Over,
    TrimSide, TypeName, Window,
};

/// Function synonyms and their canonical names.
const SYNONYMS: &[(&str, &str)] = &[
    ("current_date", "curdate"),
    ("current_time", "curtime"),
    ("current_timestamp", "now"),
    ("localtime", "now"),
    ("localtimestamp", "now"),
    ("substring", "substr"),
    ("mid", "substr"),
    ("lcase", "lower"),
    ("ucase", "upper"),
    ("ceil", "ceiling"),
    ("power", "pow"),
    ("atan2", "atan"),
    ("octet_length", "length"),
    ("character_length", "char_length"),
    ("day", "dayofmonth"),
    ("schema", "database"),
    ("session_user", "user"),
    ("system_user", "user"),
    ("stddev", "std"),
    ("stddev_pop", "std"),
    ("var_pop", "variance"),
    ("geometrycollection", "geomcollection"),
    ("st_asbinary", "st_aswkb"),
    ("st_aswkt", "st_astext"),
    ("st_numinteriorring", "st_numinteriorrings"),
];

impl Printer<'_> {
    /// Prints a function call, including functions with special syntax.
    pub(super) fn call(&self, expr: &Expr) -> Option<String> {
        Some(match expr {
            Expr::Function(function) => self.function(function)?,
            Expr::Interval { value, unit } => self.interval(value, *unit)?,
            Expr::Unit(unit) => unit.name().to_owned(),
            Expr::Collate { expr, collation } => {
                format!("({} collate {})", self.expr(expr)?, word(collation))
            }
            Expr::AtUtc(expr) => format!("{} AT TIME ZONE '+00:00'", self.expr(expr)?),
            Expr::ConvertUsing { expr, charset } => {
                format!("convert({} using {})", self.expr(expr)?, word(charset))
            }
            Expr::Cast { expr, ty, array } => {
                let array = if *array { " array" } else { "" };
                format!("cast({} as {}{array})", self.expr(expr)?, self.cast_type(ty, array.is_empty())?)
            }
            Expr::Extract { unit, expr } => {
                format!("extract({} from {})", unit.name().to_lowercase(), self.expr(expr)?)
            }
            Expr::Trim { side, remove, from } => {
                let side = match side {
                    TrimSide::Both => "",
                    TrimSide::Leading => "leading ",
                    TrimSide::Trailing => "trailing ",
                };
                match remove {
                    Some(remove) => format!("trim({side}{} from {})", self.expr(remove)?, self.expr(from)?),
                    None if side.is_empty() => format!("trim({})", self.expr(from)?),
                    None => format!("trim({side}from {})", self.expr(from)?),
                }
            }
            Expr::Char { args, charset } => {
                let charset =
                    charset.as_ref().map(|name| format!(" using {}", word(name))).unwrap_or_default();
                format!("char({}{charset})", self.list(args)?)
            }
            Expr::MemberOf { expr, array } => {
                format!("{} member of ({})", self.expr(expr)?, self.expr(array)?)
            }
            Expr::JsonValue(value) => {
                let mut text =
                    format!("json_value({}, {}", self.expr(&value.document)?, self.json_path(&value.path));
                let returning = match &value.returning {
                    Some(ty) => self.cast_type(ty, false)?,
                    None => "char(512)".to_owned(),
                };
                let _ = write!(text, " returning {returning}");
                text.push_str(&self.json_fallback(&value.on_empty, "empty")?);
                text.push_str(&self.json_fallback(&value.on_error, "error")?);
                text.push(')');
                text
            }
            Expr::Default(Some(name)) => format!("default({})", self.column(name)?),
            Expr::Match { columns, against, mode } => {
                let columns: Vec<String> =
                    columns.iter().map(|name| self.column(name)).collect::<Option<_>>()?;
                let mode = match mode {
                    MatchMode::NaturalLanguage => "",
                    MatchMode::Boolean => " in boolean mode",
                    MatchMode::QueryExpansion | MatchMode::NaturalLanguageWithExpansion => {
                        " with query expansion"
                    }
                };
                format!("(match {} against ({}{mode}))", columns.join(","), self.expr(against)?)
            }
            Expr::SystemVar { .. } | Expr::UserVar(_) | Expr::Assign { .. } | Expr::Param(_) => return None,
            _ => return None,
        })
    }

    /// Prints a JSON path, which must be a quoted string, and is therefore in UTF-8 unless it looks the same.
    pub(super) fn json_path(&self, text: &str) -> String {
        match self.session_charsets {
            Some((connection, _)) if connection.encode(text) != text.as_bytes() => {
                super::introduced("utf8mb4", text.as_bytes())
            }
            _ => self.literal(&Literal::str(text)),
        }
    }

    /// Prints an `ON EMPTY` or `ON ERROR` clause; the default, NULL, prints nothing.
    pub(super) fn json_fallback(&self, fallback: &JsonFallback, on: &str) -> Option<String> {
        Some(match fallback {
            JsonFallback::Null => String::new(),
            JsonFallback::Error => format!(" error on {on}"),
            JsonFallback::Default(value) => format!(" default {} on {on}", self.expr(value)?),
        })
    }

    fn interval(&self, value: &Expr, unit: IntervalUnit) -> Option<String> {
        Some(format!("interval {} {}", self.expr(value)?, unit.name().to_lowercase()))
    }

    fn function(&self, function: &Function) -> Option<String> {
        let written = function.name.to_lowercase();
        if function.over.is_none()
            && function.schema.is_none()
            && !function.distinct
            && let Some(text) = self.rewritten_function(&written, function)
        {
            return text;
        }
        let name = SYNONYMS.iter().find(|(other, _)| *other == written).map_or(&*written, |(_, name)| name);
        if let Some(stored) = function.stored_name() {
            return Some(format!("{stored}({})", self.list(&function.args)?));
        }
        let mut text = format!("{name}(");
        if function.distinct && !matches!(name, "min" | "max") {
            text.push_str("distinct ");
        }
        if function.star {
            text.push('0')
        } else {
            text.push_str(&self.list(&function.args)?)
        }
        if name == "group_concat" {
            self.group_concat_clauses(function, &mut text)?;
        }
        text.push(')');
        match &function.over {
            None => {}
            Some(Over::Name(name)) => {
                let _ = write!(text, " OVER {}", quote_name(name));
            }
            Some(Over::Window(window)) => {
                let _ = write!(text, " OVER {} ", self.window(window)?);
            }
        }
        Some(text)
    }

    /// Prints a function that MySQL rewrites to another expression. Returns `None` for all other functions.
    fn rewritten_function(&self, name: &str, function: &Function) -> Option<Option<String>> {
        let args = &function.args[..];
        let digits = match self.names {
            NameStyle::Resolved(resolved) => resolved.fsp(function),
            _ => Some(0),
        };
        let digits = digits.map(|digits| if digits == 0 { String::new() } else { format!("({digits})") });
        let fill_template = |text: &str| {
            let arg = self.expr(args.first()?)?;
            Some(text.replace("{}", &arg))
        };
        Some(match (name, args) {
            ("mod", [a, b]) => self.binary(BinaryOp::Mod, a, b),
            ("isnull", [_]) => fill_template("({} is null)"),
            ("weight_string", [text, length]) => {
                let parts = (self.expr(text), self.expr(length));
                parts.0.zip(parts.1).map(|(text, length)| format!("weight_string({text} as char({length}))"))
            }
            ("date", [_]) => fill_template("cast({} as date)"),
            ("time", [_]) => fill_template(&format!("cast({{}} as time{})", digits?)),
            ("timestamp", [_]) => fill_template(&format!("cast({{}} as datetime{})", digits?)),
            ("weekofyear", [_]) => fill_template("week({},3)"),
            ("week", [_]) => fill_template("week({},0)"),
            ("yearweek", [_]) => fill_template("yearweek({},0)"),
            ("round", [_]) => fill_template("round({},0)"),
            ("bin", [_]) => fill_template("conv({},10,2)"),
            ("oct", [_]) => fill_template("conv({},10,8)"),
            ("datediff", [a, b]) => {
                self.expr(a).and_then(|a| Some(format!("(to_days({a}) - to_days({}))", self.expr(b)?)))
            }
            ("instr", [text, part]) => {
                self.expr(text).and_then(|text| Some(format!("locate({},{text})", self.expr(part)?)))
            }
            ("from_unixtime", [time, format]) => self
                .expr(time)
                .and_then(|time| Some(format!("date_format(from_unixtime({time}),{})", self.expr(format)?))),
            ("date_add" | "adddate" | "date_sub" | "subdate", [date, amount]) => {
                let sign = if name.ends_with("sub") || name.starts_with("sub") { '-' } else { '+' };
                let amount = match amount {
                    Expr::Interval { value, unit } => self.interval(value, *unit),
                    days => self.interval(days, IntervalUnit::Day),
                };
                amount.and_then(|amount| Some(format!("({} {sign} {amount})", self.expr(date)?)))
            }
            ("timestampadd", [Expr::Unit(unit), amount, date]) => self
                .interval(amount, *unit)
                .and_then(|amount| Some(format!("({} + {amount})", self.expr(date)?))),
            ("get_format", [Expr::Literal(Literal::Str { value, .. }, _), style]) => {
                let kind = String::from_utf8_lossy(value).to_uppercase();
                self.expr(style).map(|style| format!("get_format({kind}, {style})"))
            }
            _ => return None,
        })
    }

    /// Appends the ORDER BY and SEPARATOR clauses of GROUP_CONCAT.
    fn group_concat_clauses(&self, function: &Function, text: &mut String) -> Option<()> {
        for (position, key) in function.order_by.iter().enumerate() {
            let prefix = if position == 0 { " order by " } else { "," };
            let order = if key.desc { "DESC" } else { "ASC" };
            let _ = write!(text, "{prefix}{} {order}", self.expr(&key.expr)?);
        }
        let separator = function.separator.as_deref().unwrap_or(b",");
        let _ = write!(text, " separator {}", quoted(&String::from_utf8_lossy(separator)));
        Some(())
    }

    /// `(… PARTITION BY … ORDER BY … ROWS …)`
    pub(super) fn window(&self, window: &Window) -> Option<String> {
        let mut text = "(".to_owned();
        if let Some(base) = &window.base {
            let _ = write!(text, "{} ", quote_name(base));
        }
        if !window.partition_by.is_empty() {
            let _ = write!(text, "PARTITION BY {} ", self.list(&window.partition_by)?);
        }
        if !window.order_by.is_empty() {
            let key = |key: &OrderItem| {
                Some(format!("{}{}", self.expr(&key.expr)?, if key.desc { " desc" } else { "" }))
            };
            let keys = window.order_by.iter().map(key).collect::<Option<Vec<_>>>()?;
            let _ = write!(text, "ORDER BY {} ", keys.join(","));
        }
        match &window.frame {
            Some(frame) => text.push_str(&self.frame(frame)?),
            None if window.base.is_some() && text.ends_with("` ") => drop(text.pop()),
            None => {}
        }
        text.push(')');
        Some(text)
    }

    fn frame(&self, frame: &Frame) -> Option<String> {
        let unit = match frame.unit {
            FrameUnit::Rows => "ROWS",
            FrameUnit::Range => "RANGE",
        };
        let bound = |bound: &FrameBound| {
            Some(match bound {
                FrameBound::UnboundedPreceding => "UNBOUNDED PRECEDING".to_owned(),
                FrameBound::Preceding(value) => format!("{} PRECEDING", self.expr(value)?),
                FrameBound::CurrentRow => "CURRENT ROW".to_owned(),
                FrameBound::Following(value) => format!("{} FOLLOWING", self.expr(value)?),
                FrameBound::UnboundedFollowing => "UNBOUNDED FOLLOWING".to_owned(),
            })
        };
        Some(format!("{unit} BETWEEN {} AND {}", bound(&frame.start)?, bound(&frame.end)?))
    }

    /// Prints the target type of CAST. If `charset` is true, string types always include their character set.
    fn cast_type(&self, ty: &DataType, charset: bool) -> Option<String> {
        let length = ty.length.map(|length| format!("({length})")).unwrap_or_default();
        Some(match ty.name {
            TypeName::Signed => "signed".to_owned(),
            TypeName::Unsigned => "unsigned".to_owned(),
            TypeName::Binary | TypeName::VarBinary => format!("char{length} charset binary"),
            TypeName::Char | TypeName::VarChar if !charset && ty.charset.is_none() => {
                format!("char{length}")
            }
            TypeName::Char | TypeName::VarChar => {
                format!("char{length} charset {}", word(ty.charset.as_deref().unwrap_or(self.charset)))
            }
            TypeName::Decimal => {
                format!("decimal({},{})", ty.length.unwrap_or(10), ty.decimals.unwrap_or(0))
            }
            TypeName::Date => "date".to_owned(),
            TypeName::Time => format!("time{length}"),
            TypeName::DateTime | TypeName::Timestamp => format!("datetime{length}"),
            TypeName::Year => "year".to_owned(),
            TypeName::Double => "double".to_owned(),
            TypeName::Float => "float".to_owned(),
            TypeName::Geometry(Some(target)) => geometry::cast_name(target).to_owned(),
            TypeName::Json => "json".to_owned(),
            _ => return None,
        })
    }

    /// Prints the type of a JSON_TABLE column.
    pub(super) fn column_type(&self, ty: &DataType) -> Option<String> {
        let name = match ty.name {
            TypeName::TinyInt | TypeName::Bool => "tinyint",
            TypeName::SmallInt => "smallint",
            TypeName::MediumInt => "mediumint",
            TypeName::Int => "int",
            TypeName::BigInt => "bigint",
            TypeName::Decimal => "decimal",
            TypeName::Float => "float",
            TypeName::Double => "double",
            TypeName::Bit => "bit",
            TypeName::Date => "date",
            TypeName::Time => "time",
            TypeName::DateTime => "datetime",
            TypeName::Timestamp => "timestamp",
            TypeName::Year => "year",
            TypeName::Char => "char",
            TypeName::VarChar => "varchar",
            TypeName::TinyText => "tinytext",
            TypeName::Text => "text",
            TypeName::MediumText => "mediumtext",
            TypeName::LongText => "longtext",
            TypeName::Binary => "binary",
            TypeName::VarBinary => "varbinary",
            TypeName::TinyBlob => "tinyblob",
            TypeName::Blob => "blob",
            TypeName::MediumBlob => "mediumblob",
            TypeName::LongBlob => "longblob",
            TypeName::Json => "json",
            TypeName::Geometry(subtype) => subtype.map_or("geometry", geometry::cast_name),
            TypeName::Enum | TypeName::Set => {
                let name = if ty.name == TypeName::Enum { "enum" } else { "set" };
                let members: Vec<String> =
                    ty.elems.iter().map(|member| quoted(&String::from_utf8_lossy(member))).collect();
                return Some(format!("{name}({}){}", members.join(","), self.column_collation(ty)));
            }
            _ => return None,
        };
        let mut text = match (ty.length, ty.decimals) {
            (Some(length), Some(decimals)) => format!("{name}({length},{decimals})"),
            (Some(length), None) if ty.name == TypeName::Decimal => format!("{name}({length},0)"),
            (Some(length), None) => format!("{name}({length})"),
            _ => name.to_owned(),
        };
        if ty.unsigned {
            text.push_str(" unsigned");
        }
        let is_text = matches!(ty.name, TypeName::Char | TypeName::VarChar)
            || matches!(name, "tinytext" | "text" | "mediumtext" | "longtext");
        if is_text {
            text.push_str(&self.column_collation(ty));
        }
        Some(text)
    }

    /// Prints the character set of a JSON_TABLE column, and its collation unless that is the default.
    fn column_collation(&self, ty: &DataType) -> String {
        let resolved = match self.names {
            NameStyle::Resolved(resolved) => resolved.collation(ty),
            _ => None,
        };
        let (charset, collate) = match resolved {
            Some(collation) => {
                let is_default = collation == collation.charset().default_collation();
                (collation.charset().name(), (!is_default).then_some(collation.name()))
            }
            None => (ty.charset.as_deref().unwrap_or(self.charset), ty.collate.as_deref()),
        };
        let collate = collate.map(|name| format!(" collate {}", word(name))).unwrap_or_default();
        format!(" character set {}{collate}", word(charset))
    }
}

/// Prints the name of a character set or collation. It can be any text in a part of a query that is never
/// bound.
fn word(name: &str) -> String {
    let is_plain = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    if is_plain { name.to_owned() } else { quote_name(name) }
}
