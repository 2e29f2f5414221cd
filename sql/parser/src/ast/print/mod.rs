//! Prints expressions and queries in MySQL's canonical form, as shown by SHOW CREATE TABLE and SHOW CREATE
//! VIEW.
//!
//! Names are quoted, every operation is parenthesized and negations are pushed down to the comparisons. The
//! output parses back to an equivalent tree.

mod call;
mod query;

use std::fmt::Write;

use rutile_types::Charset;

use super::{
    BinaryOp, ColumnName, Expr, Ident, Literal, Query, ResolvedColumn, ResolvedNames, TemporalKind, Truth,
    UnaryOp,
};

/// Functions that return a boolean.
const BOOLEAN_FUNCTIONS: [&str; 12] = [
    "is_ipv4",
    "is_ipv4_compat",
    "is_ipv4_mapped",
    "is_ipv6",
    "is_uuid",
    "isnull",
    "json_contains",
    "json_contains_path",
    "json_overlaps",
    "json_valid",
    "regexp_like",
    "strcmp",
];

impl Expr {
    /// Returns the canonical text of an expression over the columns of one table, or `None` if the expression
    /// has no canonical form. Each string gets an introducer, and means the same in every session.
    /// `connection` is the character set of strings that were written without an introducer, and `client` is
    /// the character set in which the statement was sent.
    pub fn canonical(&self, connection: Charset, client: Charset) -> Option<String> {
        Printer {
            charset: connection.name(),
            session_charsets: Some((connection, client)),
            names: NameStyle::Unqualified,
        }
        .expr(self)
    }

    /// Returns whether the expression is syntactically boolean.
    fn is_boolean(&self) -> bool {
        match self {
            Expr::Unary { op: UnaryOp::Not, .. }
            | Expr::IsNull { .. }
            | Expr::IsTruth { .. }
            | Expr::Between { .. }
            | Expr::InList { .. }
            | Expr::InSubquery { .. }
            | Expr::Quantified { .. }
            | Expr::Exists(_)
            | Expr::Like { .. }
            | Expr::Regexp { .. }
            | Expr::MemberOf { .. }
            | Expr::Match { .. }
            | Expr::Literal(Literal::Bool(_), _) => true,
            Expr::Binary { op, .. } => {
                op.is_comparison()
                    || matches!(op, BinaryOp::And | BinaryOp::Or | BinaryOp::Xor | BinaryOp::SoundsLike)
            }
            Expr::Function(function) => {
                BOOLEAN_FUNCTIONS.iter().any(|name| function.name.eq_ignore_ascii_case(name))
            }
            _ => false,
        }
    }
}

impl Query {
    /// Returns the canonical text of a query whose names are resolved. `titles` are its column titles, and
    /// `charset` is the character set for casts to CHAR.
    pub fn resolved_text(&self, resolved: &ResolvedNames, titles: &[Ident], charset: &str) -> Option<String> {
        Printer { charset, session_charsets: None, names: NameStyle::Resolved(resolved) }
            .top_level_query(self, Some(titles))
    }

    /// Prints a query that is already in canonical form, omitting the database qualifier of objects in
    /// `database`.
    pub fn text_relative_to(&self, database: Option<&str>) -> Option<String> {
        Printer { charset: "utf8mb4", session_charsets: None, names: NameStyle::AsWritten { database } }
            .top_level_query(self, None)
    }
}

/// The way names are qualified in the output.
#[derive(Clone, Copy)]
enum NameStyle<'a> {
    /// Bare column names.
    Unqualified,
    /// Names as written, except that the qualifier `database` is omitted.
    AsWritten {
        database: Option<&'a str>,
    },
    Resolved(&'a ResolvedNames),
}

#[derive(Clone, Copy)]
struct Printer<'a> {
    /// The character set of strings that do not specify one.
    charset: &'a str,
    /// The character sets of the connection and the client, if all string literals get an introducer.
    session_charsets: Option<(Charset, Charset)>,
    names: NameStyle<'a>,
}

/// Prints bytes in a character set. They are quoted only if UTF-8 text has the same meaning.
fn introduced(charset: &str, bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.is_ascii() || charset.starts_with("utf8") || charset == "binary" => {
            format!("_{charset}{}", quoted(text))
        }
        _ => format!("_{charset} 0x{}", hex::encode(bytes)),
    }
}

fn not(negated: bool) -> &'static str {
    if negated { "not " } else { "" }
}

impl Printer<'_> {
    fn expr(&self, expr: &Expr) -> Option<String> {
        Some(match expr {
            Expr::Literal(literal, _) => self.literal(literal),
            Expr::Column(name) => self.column(name)?,
            Expr::Default(Some(name)) => format!("default({})", self.column(name)?),
            Expr::Unary { op: UnaryOp::Neg, expr } => format!("-({})", self.expr(expr)?),
            Expr::Unary { op: UnaryOp::Plus, expr } => self.expr(expr)?,
            Expr::Unary { op: UnaryOp::BitNot, expr } => format!("~({})", self.expr(expr)?),
            Expr::Unary { op: UnaryOp::Not, expr } => self.negation(expr)?,
            Expr::Binary { op: BinaryOp::And | BinaryOp::Or, .. } => self.logical_chain(expr, false)?,
            Expr::Binary { op, left, right } => self.binary(*op, left, right)?,
            Expr::IsNull { expr, negated } => format!("({} is {}null)", self.expr(expr)?, not(*negated)),
            Expr::IsTruth { expr, truth: Truth::Unknown, negated } => {
                format!("({} is {}null)", self.expr(expr)?, not(*negated))
            }
            Expr::IsTruth { expr, truth, negated } => {
                let truth = if *truth == Truth::True { "true" } else { "false" };
                format!("({} is {}{truth})", self.condition(expr)?, not(*negated))
            }
            Expr::Between { expr, low, high, negated } => {
                let low = self.expr(low)?;
                let high = self.expr(high)?;
                format!("({} {}between {low} and {high})", self.expr(expr)?, not(*negated))
            }
            Expr::InList { expr, list, negated } => self.in_list(expr, list, *negated)?,
            Expr::InSubquery { expr, query, negated } => {
                format!("{} {}in {}", self.expr(expr)?, not(*negated), self.subquery(query)?)
            }
            Expr::Quantified { left, op, all, query } => match (op, all) {
                (BinaryOp::Eq, false) => format!("{} in {}", self.expr(left)?, self.subquery(query)?),
                (BinaryOp::Ne, true) => format!("{} not in {}", self.expr(left)?, self.subquery(query)?),
                _ => {
                    let quantifier = if *all { "all" } else { "any" };
                    format!("{} {} {quantifier} {}", self.expr(left)?, op.symbol(), self.subquery(query)?)
                }
            },
            Expr::Exists(query) => format!("exists{}", self.exists_subquery(query)?),
            Expr::Subquery(query) => self.subquery(query)?,
            Expr::Like { expr, pattern, escape, negated } => {
                let mut text = format!("({} like {}", self.expr(expr)?, self.expr(pattern)?);
                if let Some(escape) = escape {
                    let _ = write!(text, " escape {}", self.expr(escape)?);
                }
                text.push(')');
                self.negate_if(*negated, text)
            }
            Expr::Regexp { expr, pattern, negated } => {
                let text = format!("regexp_like({},{})", self.expr(expr)?, self.expr(pattern)?);
                self.negate_if(*negated, text)
            }
            Expr::Row(items) => format!("({})", self.list(items)?),
            Expr::Case { operand, whens, else_ } => self.case(operand.as_deref(), whens, else_.as_deref())?,
            other => self.call(other)?,
        })
    }

    fn negate_if(&self, negated: bool, text: String) -> String {
        if negated { format!("(not({text}))") } else { text }
    }

    /// Prints `expr` as a condition: a boolean as it is, and any other value as a comparison with 0.
    fn condition(&self, expr: &Expr) -> Option<String> {
        // In a condition, UNKNOWN is equivalent to FALSE.
        if let Expr::InSubquery { expr: left, query, negated: true }
        | Expr::Quantified { left, op: BinaryOp::Ne, all: true, query } = expr
        {
            return Some(format!("{} in {} is false", self.expr(left)?, self.subquery(query)?));
        }
        let text = self.expr(expr)?;
        Some(if expr.is_boolean() { text } else { format!("(0 <> {text})") })
    }

    /// Prints the negation of `expr` as a condition.
    fn negated_condition(&self, expr: &Expr) -> Option<String> {
        match expr {
            Expr::InSubquery { expr, query, negated: false } => {
                Some(format!("{} in {} is false", self.expr(expr)?, self.subquery(query)?))
            }
            expr => self.negation(expr),
        }
    }

    /// Prints `NOT expr`, pushing the negation into comparisons where possible.
    fn negation(&self, expr: &Expr) -> Option<String> {
        use BinaryOp as B;
        match expr {
            Expr::Unary { op: UnaryOp::Not, expr } => self.condition(expr),
            Expr::Binary { op: B::And | B::Or, .. } => self.logical_chain(expr, true),
            Expr::Binary { op, left, right } => {
                let opposite = match op {
                    B::Eq => B::Ne,
                    B::Ne => B::Eq,
                    B::Lt => B::Ge,
                    B::Le => B::Gt,
                    B::Gt => B::Le,
                    B::Ge => B::Lt,
                    B::Xor => {
                        return Some(format!("({} xor {})", self.negation(left)?, self.condition(right)?));
                    }
                    _ if !expr.is_boolean() => return Some(format!("(0 = {})", self.expr(expr)?)),
                    _ => return Some(format!("(not({}))", self.expr(expr)?)),
                };
                self.binary(opposite, left, right)
            }
            Expr::IsNull { expr, negated: n } => Some(format!("({} is {}null)", self.expr(expr)?, not(!n))),
            Expr::IsTruth { expr, truth, negated: n } => {
                self.expr(&Expr::IsTruth { expr: expr.clone(), truth: *truth, negated: !n })
            }
            Expr::Between { expr, low, high, negated: n } => {
                let low = self.expr(low)?;
                let high = self.expr(high)?;
                Some(format!("({} {}between {low} and {high})", self.expr(expr)?, not(!n)))
            }
            Expr::InList { expr, list, negated: n } => self.in_list(expr, list, !n),
            Expr::InSubquery { expr, query, negated } => {
                Some(format!("{} {}in {}", self.expr(expr)?, not(!negated), self.subquery(query)?))
            }
            Expr::Exists(query) => Some(format!("(not exists{})", self.exists_subquery(query)?)),
            expr if expr.is_boolean() => Some(format!("(not({}))", self.expr(expr)?)),
            expr => Some(format!("(0 = {})", self.expr(expr)?)),
        }
    }

    /// Prints a chain of AND or OR. If `negated`, prints its negation by De Morgan's laws.
    fn logical_chain(&self, expr: &Expr, negated: bool) -> Option<String> {
        let Expr::Binary { op, .. } = expr else { return None };
        let is_and = (*op == BinaryOp::And) != negated;
        let mut parts = Vec::new();
        collect_operands(expr, is_and, negated, &mut parts);
        let part = |(part, negated): (&Expr, bool)| {
            if negated { self.negated_condition(part) } else { self.condition(part) }
        };
        let parts: Option<Vec<_>> = parts.into_iter().map(part).collect();
        Some(format!("({})", parts?.join(if is_and { " and " } else { " or " })))
    }

    fn in_list(&self, expr: &Expr, list: &[Expr], negated: bool) -> Option<String> {
        match list {
            [single] if !matches!(expr, Expr::Row(_)) => {
                let symbol = if negated { "<>" } else { "=" };
                Some(format!("({} {symbol} {})", self.expr(expr)?, self.expr(single)?))
            }
            _ => Some(format!("({} {}in ({}))", self.expr(expr)?, not(negated), self.list(list)?)),
        }
    }

    fn list(&self, list: &[Expr]) -> Option<String> {
        Some(list.iter().map(|expr| self.expr(expr)).collect::<Option<Vec<_>>>()?.join(","))
    }

    fn binary(&self, op: BinaryOp, left: &Expr, right: &Expr) -> Option<String> {
        match (op, left, right) {
            (BinaryOp::Xor, ..) => {
                Some(format!("({} xor {})", self.condition(left)?, self.condition(right)?))
            }
            (BinaryOp::Eq | BinaryOp::Ne, Expr::Row(l), Expr::Row(r)) if l.len() == r.len() => {
                let pairs =
                    l.iter().zip(r).map(|(l, r)| self.binary(op, l, r)).collect::<Option<Vec<_>>>()?;
                Some(format!("({})", pairs.join(if op == BinaryOp::Eq { " and " } else { " or " })))
            }
            (BinaryOp::JsonUnquote, ..) => {
                let part = self.binary(BinaryOp::JsonExtract, left, right)?;
                Some(format!("json_unquote({part})"))
            }
            _ => {
                let l = self.expr(left)?;
                let r = self.expr(right)?;
                Some(match op {
                    BinaryOp::Concat => format!("concat({l},{r})"),
                    BinaryOp::JsonExtract => format!("json_extract({l},{r})"),
                    // `INTERVAL 1 DAY + date`
                    BinaryOp::Add if matches!(left, Expr::Interval { .. }) => format!("({r} + {l})"),
                    BinaryOp::SoundsLike => format!("(soundex({l}) = soundex({r}))"),
                    _ => format!("({l} {} {r})", op.symbol()),
                })
            }
        }
    }

    fn case(&self, operand: Option<&Expr>, whens: &[(Expr, Expr)], else_: Option<&Expr>) -> Option<String> {
        let mut text = "(case ".to_string();
        if let Some(operand) = operand {
            let _ = write!(text, "{} ", self.expr(operand)?);
        }
        for (when, then) in whens {
            let _ = write!(text, "when {} then {} ", self.expr(when)?, self.expr(then)?);
        }
        if let Some(else_) = else_ {
            let _ = write!(text, "else {} ", self.expr(else_)?);
        }
        text.push_str("end)");
        Some(text)
    }

    fn literal(&self, literal: &Literal) -> String {
        match literal {
            Literal::Null => "NULL".into(),
            Literal::Bool(value) => value.to_string(),
            Literal::Int(value) => value.to_string(),
            Literal::Decimal(text) if text.starts_with('.') => format!("0{text}"),
            Literal::Decimal(text) | Literal::Float(text) => text.clone(),
            Literal::Str { value, charset } => {
                let introducer = charset.as_deref().unwrap_or(self.charset);
                match (std::str::from_utf8(value), self.session_charsets) {
                    (Ok(text), Some((_, client))) if charset.is_some() => {
                        introduced(introducer, &client.sent_bytes(text))
                    }
                    (Ok(text), Some((connection, _))) => introduced(introducer, &connection.encode(text)),
                    (Ok(text), None) if charset.is_some() => format!("_{introducer}{}", quoted(text)),
                    (Ok(text), None) => quoted(text),
                    (Err(_), _) => format!("_{introducer} 0x{}", hex::encode(value)),
                }
            }
            Literal::Hex { value, charset: None } if value.is_empty() => "X''".to_owned(),
            Literal::Hex { value, charset } | Literal::Bit { value, charset } => {
                let introducer = charset.as_ref().map(|name| format!("_{name} ")).unwrap_or_default();
                format!("{introducer}0x{}", hex::encode(value))
            }
            Literal::Temporal { kind, value } => {
                let kind = match kind {
                    TemporalKind::Date => "DATE",
                    TemporalKind::Time => "TIME",
                    TemporalKind::Timestamp => "TIMESTAMP",
                };
                format!("{kind}{}", quoted(value))
            }
        }
    }

    fn column(&self, name: &ColumnName) -> Option<String> {
        match self.names {
            NameStyle::Unqualified => Some(quote_name(&name.name)),
            NameStyle::AsWritten { .. } => Some(self.qualified(name)),
            NameStyle::Resolved(resolved) => match resolved.column(name)? {
                ResolvedColumn::Column(column) => Some(self.qualified(column)),
                ResolvedColumn::Title(title) => Some(quote_name(title)),
                // Only the caller that prints the select list can resolve this.
                ResolvedColumn::Item(_) => None,
            },
        }
    }

    fn qualified(&self, name: &ColumnName) -> String {
        let schema = name.schema.as_deref().filter(|schema| !self.is_default_database(schema));
        let table = name.table.as_deref().map(|table| self.table_alias(table));
        let parts = [schema.map(quote_name), table, Some(quote_name(&name.name))];
        parts.into_iter().flatten().collect::<Vec<_>>().join(".")
    }

    /// Quotes the name by which a query refers to a table.
    fn table_alias(&self, alias: &str) -> String {
        match self.names {
            NameStyle::Resolved(resolved) => quote_name(&resolved.name_case().stored(alias)),
            _ => quote_name(alias),
        }
    }

    /// Returns whether the qualifier `schema` is omitted from the output.
    fn is_default_database(&self, schema: &str) -> bool {
        matches!(self.names, NameStyle::AsWritten { database: Some(database) } if database == schema)
    }
}

/// Collects the operands of a chain of AND (or OR), each with a flag that says whether it is negated.
fn collect_operands<'e>(expr: &'e Expr, is_and: bool, negated: bool, out: &mut Vec<(&'e Expr, bool)>) {
    match expr {
        Expr::Unary { op: UnaryOp::Not, expr } => collect_operands(expr, is_and, !negated, out),
        Expr::Binary { op: op @ (BinaryOp::And | BinaryOp::Or), left, right }
            if ((*op == BinaryOp::And) != negated) == is_and =>
        {
            collect_operands(left, is_and, negated, out);
            collect_operands(right, is_and, negated, out);
        }
        expr => out.push((expr, negated)),
    }
}

/// Returns `text` as a single-quoted string literal with backslash escapes.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('\'');
    for c in text.chars() {
        match c {
            '\'' => out.push_str("\\'"),
            '\\' => out.push_str("\\\\"),
            '\0' => out.push_str("\\0"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\u{1a}' => out.push_str("\\Z"),
            other => out.push(other),
        }
    }
    out.push('\'');
    out
}

/// Quotes an identifier with backticks.
pub fn quote_name(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}
