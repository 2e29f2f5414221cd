//! Column definitions: their types, defaults and attributes.

use rutile_parser::ast::quote_name;
use rutile_parser::lexer::Tok;
use rutile_types::Charset;

use super::collations::charset_of;
use super::rewrite::{Origin, Rewrite, Span};
use super::{expressions, types};

const NOW: [&str; 4] = ["CURRENT_TIMESTAMP", "NOW", "LOCALTIME", "LOCALTIMESTAMP"];

/// Functions that MariaDB allows in a virtual column, and MySQL does not.
const VOLATILE: &str = "connection_id curdate current_date current_time current_timestamp current_user curtime \
    database localtime localtimestamp now rand sys_guid sysdate unix_timestamp user utc_date utc_time \
    utc_timestamp uuid uuid_short uuid_v4 uuid_v7 version";

/// The properties of a collation that affect indexes.
#[derive(Clone, Copy, Default)]
pub(super) struct Encoding {
    pub charset: Option<Charset>,
    /// Trailing spaces count in comparisons.
    is_no_pad: bool,
}

impl Encoding {
    pub fn of_collation(name: &str) -> Encoding {
        let name = name.to_ascii_lowercase();
        let is_no_pad = name == "binary" || name.contains("_nopad") || name.contains("_0900");
        Encoding { charset: charset_of(&name), is_no_pad }
    }

    /// Applies the `CHARACTER SET` and `COLLATE` clauses in a span.
    pub fn with_clauses(mut self, sql: &Rewrite<'_>, span: Span) -> Encoding {
        for at in sql.outer(span) {
            let is_charset = sql.is(at, "CHARSET") || sql.are(at.saturating_sub(1), &["CHARACTER", "SET"]);
            if let Some(name) = sql.name(sql.value_of(at)).filter(|_| is_charset || sql.is(at, "COLLATE")) {
                let named = Encoding::of_collation(&name);
                self = Encoding { charset: named.charset.or(self.charset), ..named };
            }
        }
        self
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Class {
    Text,
    Bytes,
    Geometry,
    #[default]
    Other,
}

/// The column properties that the translation needs.
#[derive(Clone, Default)]
pub(super) struct Column {
    pub name: String,
    pub class: Class,
    /// MySQL cannot index whole values of the type, and takes a default only as an expression.
    pub is_large: bool,
    /// In units of `unit_bytes`.
    pub length: u64,
    pub unit_bytes: u64,
    pub is_no_pad: bool,
    /// The fractional digits of a DATETIME or TIMESTAMP.
    pub precision: Option<u64>,
}

impl Column {
    /// Reads `name type attributes`.
    pub fn parse(sql: &Rewrite<'_>, span: &Span, table: Encoding) -> Column {
        let ty = sql.word(span.start + 1);
        let encoding = table.with_clauses(sql, span.start + 2..span.end);
        let argument = sql.argument(span.start + 2).or_else(|| sql.argument(span.start + 3));
        let digits = sql.argument(span.start + 2).unwrap_or(0);
        let assumed_bytes = if sql.is_mariadb() { 4 } else { 1 };
        let char_bytes = u64::from(encoding.charset.map_or(assumed_bytes, Charset::char_bytes_max));
        let large = u64::from(u16::MAX);
        let (class, is_large, length, unit_bytes) = match ty.as_str() {
            "char" | "character" | "varchar" => (Class::Text, false, argument.unwrap_or(1), char_bytes),
            "national" | "nchar" | "nvarchar" => (Class::Text, false, argument.unwrap_or(1), 3),
            "tinytext" => (Class::Text, true, 255 / char_bytes, char_bytes),
            "text" | "mediumtext" | "longtext" | "long" => (Class::Text, true, large, char_bytes),
            "json" => (Class::Text, true, large, 4),
            "binary" | "varbinary" => (Class::Bytes, false, argument.unwrap_or(1), 1),
            "tinyblob" => (Class::Bytes, true, 255, 1),
            "blob" | "mediumblob" | "longblob" => (Class::Bytes, true, large, 1),
            "geometry" | "point" | "linestring" | "polygon" | "multipoint" | "multilinestring"
            | "multipolygon" | "geometrycollection" => (Class::Geometry, true, large, 1),
            other => (Class::Other, false, fixed_bytes(other, digits), 1),
        };
        Column {
            name: sql.name(span.start).unwrap_or_default(),
            class,
            is_large,
            length,
            unit_bytes,
            is_no_pad: encoding.is_no_pad && ty != "json",
            precision: matches!(ty.as_str(), "datetime" | "timestamp").then_some(digits),
        }
    }
}

/// Returns the minimum size in bytes of an indexed value of a type without a character set.
fn fixed_bytes(ty: &str, digits: u64) -> u64 {
    match ty {
        "smallint" => 2,
        "mediumint" | "date" => 3,
        "int" | "integer" | "float" => 4,
        "bigint" | "double" | "serial" => 8,
        "time" => 3 + digits.div_ceil(2),
        "timestamp" => 4 + digits.div_ceil(2),
        "datetime" => 5 + digits.div_ceil(2),
        "decimal" | "numeric" => (digits * 4).div_ceil(9),
        "inet4" => 15,
        "uuid" => 36,
        "inet6" => 45,
        _ => 1,
    }
}

/// Finds the last definition of a column.
pub(super) fn find<'c>(columns: &'c [Column], name: &str) -> Option<&'c Column> {
    columns.iter().rfind(|column| is_same_name(&column.name, name))
}

/// Compares the names of columns, indexes or constraints.
pub(super) fn is_same_name(a: &str, b: &str) -> bool {
    a.to_lowercase() == b.to_lowercase()
}

/// Returns the tokens of a column definition after the name of its type, without its reference and its
/// position.
pub(super) fn attributes(sql: &Rewrite<'_>, span: &Span) -> Span {
    let start = span.start + 2;
    start..sql.find(start..span.end, &["REFERENCES", "FIRST", "AFTER"]).unwrap_or(span.end)
}

/// Translates a column definition, except for its keys and its collation.
pub(super) fn translate(sql: &mut Rewrite<'_>, span: &Span, column: &Column) {
    let ty = span.start + 1;
    let attributes = attributes(sql, span);
    let part = Some(column.name.as_str());
    types::translate(sql, ty, part);
    if sql.is(ty, "YEAR") && sql.argument(ty + 1) == Some(2) {
        sql.refuse("YEAR(2) is not supported");
    }
    for at in sql.outer(attributes.clone()) {
        // After these words, the next one is a value.
        if sql.is_any(at - 1, &["DEFAULT", "SERIAL", "SET", "COLLATE", "COLUMN_FORMAT", "STORAGE"])
            && at - 1 > ty
        {
            continue;
        }
        match sql.word(at).as_str() {
            "default" if !sql.is(at + 1, "VALUE") => {
                if sql.is(ty, "UUID") && sql.is(at + 1, "SYS_GUID") {
                    sql.replace(at + 1..at + 2, "UUID");
                }
                translate_default(sql, at + 1, column);
            }
            "update" if sql.is_any(at + 1, &NOW) => adopt_precision(sql, at + 1, column),
            "as" if sql.kind(at + 1) == Tok::LParen => generated(sql, at + 1, column),
            "check" => {
                let condition = sql.inside(at + 1);
                expressions::translate(sql, condition);
            }
            "persistent" => {
                sql.replace(at..at + 1, "STORED");
                sql.note(part, "PERSISTENT becomes STORED");
            }
            word @ ("compressed" | "ref_system_id") => {
                sql.remove(at..if sql.kind(at + 1) == Tok::Eq { at + 3 } else { at + 1 });
                sql.note(part, &format!("column attribute {} is removed", word.to_ascii_uppercase()));
            }
            _ => {}
        }
    }
    // MariaDB prints its JSON type like this, and logs the values as text.
    if sql.is(ty, "JSON") && sql.context.origin == Origin::Binlog {
        sql.replace(ty..ty + 1, "LONGTEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin");
        if sql.find(attributes.clone(), &["CHECK"]).is_none() {
            sql.append(attributes.end - 1, &format!(" CHECK (JSON_VALID({}))", quote_name(&column.name)));
        }
        sql.note(part, "type JSON becomes LONGTEXT with a CHECK constraint, as in MariaDB");
    }
}

/// Translates the expression of a generated column, whose opening parenthesis is at `open`.
fn generated(sql: &mut Rewrite<'_>, open: usize, column: &Column) {
    let expression = sql.inside(open);
    let is_call = |at: usize| sql.kind(at + 1) == Tok::LParen || sql.word(at).starts_with("current_");
    let is_volatile = |at: usize| is_call(at) && VOLATILE.split(' ').any(|name| sql.is(at, name));
    if expression.clone().any(|at| is_volatile(at) || is_variable(sql, at)) {
        sql.refuse(&format!("the generated column {} is not deterministic", column.name));
    }
    expressions::translate(sql, expression);
}

fn is_variable(sql: &Rewrite<'_>, at: usize) -> bool {
    matches!(sql.kind(at), Tok::UserVar | Tok::AtAt)
}

/// Translates the default value at a position. MySQL needs parentheses around most of what MariaDB allows
/// there.
pub(super) fn translate_default(sql: &mut Rewrite<'_>, start: usize, column: &Column) {
    let mut at = start + usize::from(matches!(sql.kind(start), Tok::Minus | Tok::Plus));
    let is_prefix = sql.word(at).starts_with('_') || sql.is_any(at, &["DATE", "TIME", "TIMESTAMP"]);
    if is_prefix
        && matches!(sql.kind(at + 1), Tok::Str | Tok::HexStr | Tok::HexNum | Tok::BitStr | Tok::BitNum)
    {
        at += 1;
    }
    let is_literal = match sql.kind(at) {
        Tok::Word => sql.is_any(at, &["TRUE", "FALSE", "NULL"]),
        kind => !matches!(kind, Tok::LParen | Tok::QuotedIdent | Tok::UserVar | Tok::AtAt),
    };
    let end = match sql.kind(at) {
        _ if is_literal => (at + 1..sql.end()).find(|&next| sql.kind(next) != Tok::Str).unwrap_or(sql.end()),
        _ if sql.is(at, "CASE") => sql.find(at..sql.end(), &["END"]).unwrap_or(at) + 1,
        Tok::Word if sql.kind(at + 1) == Tok::LParen => sql.after(at + 1),
        _ => sql.after(at),
    };
    if (start..end).any(|at| is_variable(sql, at)) {
        sql.refuse(&format!("the default of the column {} reads a variable", column.name));
    }
    expressions::translate(sql, start..end);
    if sql.kind(start) == Tok::LParen || sql.is(start, "NULL") || (is_literal && !column.is_large) {
        return;
    }
    if let Some(precision) = column.precision
        && sql.is_any(start, &NOW)
        && sql.argument(start + 1).is_none_or(|digits| digits >= precision)
    {
        adopt_precision(sql, start, column);
        return;
    }
    // MariaDB prints definitions in UTF-8, whatever the character set of the dump's connection.
    let is_printed_text = sql.context.origin != Origin::Binlog && column.class == Class::Text;
    if is_printed_text
        && sql.kind(start) == Tok::Str
        && std::str::from_utf8(sql.bytes(start)).is_ok_and(|text| !text.is_ascii())
    {
        sql.prepend(start, "_utf8mb4");
    }
    sql.prepend(start, "(");
    sql.append(end - 1, ")");
    let kind = if is_literal {
        "a DEFAULT on a TEXT or BLOB column"
    } else {
        "a computed DEFAULT, such as curdate(),"
    };
    sql.note(Some(&column.name), &format!("{kind} becomes an expression in parentheses"));
}

/// Gives the `CURRENT_TIMESTAMP` at a position the precision of its column, which MySQL requires.
fn adopt_precision(sql: &mut Rewrite<'_>, at: usize, column: &Column) {
    let precision = column.precision.unwrap_or(0);
    if sql.argument(at + 1).unwrap_or(0) != precision {
        let end = if sql.kind(at + 1) == Tok::LParen { sql.after(at + 1) } else { at + 1 };
        sql.replace(at..end, &format!("CURRENT_TIMESTAMP({precision})"));
        sql.note(Some(&column.name), "CURRENT_TIMESTAMP gets the precision of its column");
    }
}
