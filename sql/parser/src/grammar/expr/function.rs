//! Parses function calls: ordinary, aggregate and window functions, and functions with special syntax.

use rutile_error::{Error, Result};
use rutile_spatial::GeometryType;

use crate::ast::{
    DataType, Expr, Frame, FrameBound, FrameUnit, Function, Ident, Literal, MatchMode, OrderItem, Over,
    TrimSide, TypeName, Window,
};
use crate::grammar::cursor::Parser;
use crate::grammar::types::geometry_subtype;
use crate::keywords::is_reserved;
use crate::lexer::{Tok, Token};

/// Reserved words that are functions before a parenthesis.
const RESERVED_FUNCTIONS: &[&str] = &[
    "CUME_DIST",
    "CURRENT_DATE",
    "CURRENT_TIME",
    "CURRENT_TIMESTAMP",
    "CURRENT_USER",
    "DATABASE",
    "DENSE_RANK",
    "FIRST_VALUE",
    "GROUPING",
    "IF",
    "INSERT",
    "LAG",
    "LAST_VALUE",
    "LEAD",
    "LEFT",
    "LOCALTIME",
    "LOCALTIMESTAMP",
    "MOD",
    "NTH_VALUE",
    "NTILE",
    "PERCENT_RANK",
    "RANK",
    "REPEAT",
    "REPLACE",
    "RIGHT",
    "ROW_NUMBER",
    "SCHEMA",
    "UTC_DATE",
    "UTC_TIME",
    "UTC_TIMESTAMP",
];

/// Functions that can also be called without parentheses.
const BARE_FUNCTIONS: &[&str] = &[
    "CURRENT_DATE",
    "CURRENT_TIME",
    "CURRENT_TIMESTAMP",
    "CURRENT_USER",
    "LOCALTIME",
    "LOCALTIMESTAMP",
    "UTC_DATE",
    "UTC_TIME",
    "UTC_TIMESTAMP",
];

/// Functions that require an OVER clause.
const WINDOW_FUNCTIONS: &[&str] = &[
    "CUME_DIST",
    "DENSE_RANK",
    "FIRST_VALUE",
    "LAG",
    "LAST_VALUE",
    "LEAD",
    "NTH_VALUE",
    "NTILE",
    "PERCENT_RANK",
    "RANK",
    "ROW_NUMBER",
];

impl Parser<'_> {
    /// Returns true if this word can be a function name when a parenthesis follows.
    pub fn is_callable(&self, token: Token) -> bool {
        let word = self.bytes(token);
        !is_reserved(word) || RESERVED_FUNCTIONS.iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Parses a call of a function with special syntax. Returns `None` if the current word is not one.
    #[inline(never)]
    pub fn special_call(&mut self) -> Result<Option<Expr>> {
        let token = self.tok;
        if self.peek().kind != Tok::LParen {
            if BARE_FUNCTIONS.iter().any(|name| self.is_kw(name)) {
                self.bump();
                return Ok(Some(Function::call(String::from_utf8_lossy(self.bytes(token)), Vec::new())));
            }
            return Ok(None);
        }
        let mut upper = [0u8; 16];
        let word = self.bytes(token);
        if word.len() > upper.len() {
            return Ok(None);
        }
        let upper = &mut upper[..word.len()];
        upper.copy_from_slice(word);
        upper.make_ascii_uppercase();
        let rule: fn(&mut Self) -> Result<Expr> = match &*upper {
            b"CAST" => Self::cast,
            b"CONVERT" => Self::convert,
            b"EXTRACT" => Self::extract,
            b"TRIM" => Self::trim,
            b"POSITION" => Self::position,
            b"SUBSTRING" | b"SUBSTR" | b"MID" => Self::substring,
            b"CHAR" => Self::char_function,
            b"VALUES" => Self::values_function,
            b"TIMESTAMPADD" | b"TIMESTAMPDIFF" => Self::timestamp_function,
            b"DATE_ADD" | b"DATE_SUB" | b"ADDDATE" | b"SUBDATE" => Self::date_arithmetic,
            b"GET_FORMAT" => Self::get_format,
            b"WEIGHT_STRING" => Self::weight_string,
            b"JSON_VALUE" => Self::json_value,
            _ => return Ok(None),
        };
        self.bump();
        self.bump();
        let expr = rule(self)?;
        self.expect(Tok::RParen)?;
        let expr = match expr {
            // The rules above leave the name empty; use its spelling from the source.
            Expr::Function(mut call) if call.name.is_empty() => {
                call.name = self.decode_ident(token)?;
                Expr::Function(call)
            }
            other => other,
        };
        Ok(Some(expr))
    }

    #[inline(never)]
    fn cast(&mut self) -> Result<Expr> {
        let expr = Box::new(self.expr()?);
        if self.eat_kws(&["AT", "TIME", "ZONE"]) {
            let is_offset = self.eat_kw("INTERVAL");
            let zone = self.string()?;
            self.expect_kw("AS")?;
            if !self.is_kw("DATETIME") {
                return Err(self.error());
            }
            if zone != "+00:00" && (is_offset || zone != "UTC") {
                return Err(Error::UnknownTimeZone { zone });
            }
            let ty = Box::new(self.cast_type()?);
            return Ok(Expr::Cast { expr: Box::new(Expr::AtUtc(expr)), ty, array: false });
        }
        self.expect_kw("AS")?;
        let ty = Box::new(self.cast_type()?);
        let array = self.eat_kw("ARRAY");
        Ok(Expr::Cast { expr, ty, array })
    }

    fn convert(&mut self) -> Result<Expr> {
        let expr = Box::new(self.expr()?);
        if self.eat_kw("USING") {
            let charset = self.charset_name()?;
            return Ok(Expr::ConvertUsing { expr, charset });
        }
        self.expect(Tok::Comma)?;
        let ty = Box::new(self.cast_type()?);
        Ok(Expr::Cast { expr, ty, array: false })
    }

    fn extract(&mut self) -> Result<Expr> {
        let unit = self.interval_unit()?;
        self.expect_kw("FROM")?;
        Ok(Expr::Extract { unit, expr: Box::new(self.expr()?) })
    }

    #[inline(never)]
    fn trim(&mut self) -> Result<Expr> {
        let side = match self.eat_any(&["BOTH", "LEADING", "TRAILING"]) {
            Some("BOTH") => Some(TrimSide::Both),
            Some("LEADING") => Some(TrimSide::Leading),
            Some(_) => Some(TrimSide::Trailing),
            None => None,
        };
        if side.is_some() && self.eat_kw("FROM") {
            let from = Box::new(self.expr()?);
            return Ok(Expr::Trim { side: side.unwrap_or(TrimSide::Both), remove: None, from });
        }
        let first = Box::new(self.expr()?);
        let side_or_both = side.unwrap_or(TrimSide::Both);
        if self.eat_kw("FROM") {
            let from = Box::new(self.expr()?);
            return Ok(Expr::Trim { side: side_or_both, remove: Some(first), from });
        }
        if side.is_some() {
            return Err(self.error());
        }
        Ok(Expr::Trim { side: side_or_both, remove: None, from: first })
    }

    fn position(&mut self) -> Result<Expr> {
        let needle = self.bit_expr()?;
        self.expect_kw("IN")?;
        let haystack = self.expr()?;
        Ok(Function::call("LOCATE", vec![needle, haystack]))
    }

    #[inline(never)]
    fn substring(&mut self) -> Result<Expr> {
        let mut args = vec![self.expr()?];
        if self.eat_kw("FROM") {
            args.push(self.expr()?);
            if self.eat_kw("FOR") {
                args.push(self.expr()?);
            }
        } else {
            while self.eat(Tok::Comma) {
                args.push(self.expr()?);
            }
        }
        if !(2..=3).contains(&args.len()) {
            return Err(self.error());
        }
        Ok(Function::call("", args))
    }

    fn char_function(&mut self) -> Result<Expr> {
        let args = self.expr_list()?;
        let charset = if self.eat_kw("USING") { Some(self.charset_name()?) } else { None };
        Ok(Expr::Char { args, charset })
    }

    fn values_function(&mut self) -> Result<Expr> {
        let column = self.column_name()?;
        if self.on_duplicate {
            self.deprecated("VALUES function", "an alias (INSERT INTO ... VALUES (...) AS alias) and replace VALUES(col) in the ON DUPLICATE KEY UPDATE clause with alias.col")
        } else {
            self.deprecated_without_replacement("VALUES function")
        }
        Ok(Expr::Values(column))
    }

    /// Parses `MATCH … AGAINST (…)`. The parentheses around the columns are optional.
    #[inline(never)]
    pub(super) fn match_against(&mut self) -> Result<Expr> {
        self.bump();
        let is_parenthesized = self.eat(Tok::LParen);
        let columns = self.comma_list(Self::column_name)?;
        if is_parenthesized {
            self.expect(Tok::RParen)?;
        }
        self.expect_kw("AGAINST")?;
        self.expect(Tok::LParen)?;
        let against = Box::new(self.bit_expr()?);
        let mode = if self.eat_kws(&["IN", "BOOLEAN", "MODE"]) {
            MatchMode::Boolean
        } else if self.eat_kws(&["IN", "NATURAL", "LANGUAGE", "MODE"]) {
            if self.eat_kws(&["WITH", "QUERY", "EXPANSION"]) {
                MatchMode::NaturalLanguageWithExpansion
            } else {
                MatchMode::NaturalLanguage
            }
        } else if self.eat_kws(&["WITH", "QUERY", "EXPANSION"]) {
            MatchMode::QueryExpansion
        } else {
            MatchMode::NaturalLanguage
        };
        self.expect(Tok::RParen)?;
        Ok(Expr::Match { columns, against, mode })
    }

    fn timestamp_function(&mut self) -> Result<Expr> {
        let unit = self.interval_unit()?;
        let mut args = vec![Expr::Unit(unit)];
        for _ in 0..2 {
            self.expect(Tok::Comma)?;
            args.push(self.expr()?);
        }
        Ok(Function::call("", args))
    }

    fn date_arithmetic(&mut self) -> Result<Expr> {
        let date = self.expr()?;
        self.expect(Tok::Comma)?;
        let amount = if self.is_kw("INTERVAL") { self.interval()? } else { self.expr()? };
        Ok(Function::call("", vec![date, amount]))
    }

    fn get_format(&mut self) -> Result<Expr> {
        let kind = self.eat_any(&["DATE", "TIME", "DATETIME", "TIMESTAMP"]).ok_or_else(|| self.error())?;
        self.expect(Tok::Comma)?;
        let style = self.expr()?;
        Ok(Function::call("", vec![Expr::literal(Literal::str(kind)), style]))
    }

    /// Parses `WEIGHT_STRING(s [AS CHAR(n) | BINARY(n)])`. `AS CHAR(n)` becomes a second argument, and `AS
    /// BINARY(n)` becomes a cast. The numbers in `WEIGHT_STRING(s, bytes, characters, flags)` are passed
    /// through.
    fn weight_string(&mut self) -> Result<Expr> {
        let text = self.expr()?;
        if self.is(Tok::Comma) {
            let mut args = vec![text];
            for _ in 0..3 {
                self.expect(Tok::Comma)?;
                args.push(Expr::literal(Literal::Int(self.unsigned()?)));
            }
            return Ok(Function::call("", args));
        }
        if !self.eat_kw("AS") {
            return Ok(Function::call("", vec![text]));
        }
        let ty = self.cast_type()?;
        let length = ty.length.filter(|length| *length > 0).ok_or_else(|| self.error())?;
        Ok(match ty.name {
            TypeName::Char => Function::call("", vec![text, Expr::literal(Literal::Int(length))]),
            _ => {
                Function::call("", vec![Expr::Cast { expr: Box::new(text), ty: Box::new(ty), array: false }])
            }
        })
    }

    /// Parses an ordinary function call whose name has been consumed.
    #[inline(never)]
    pub fn call(&mut self, schema: Option<Ident>, name: Ident) -> Result<Expr> {
        self.expect(Tok::LParen)?;
        let Expr::Function(mut call) = Function::call(name, Vec::new()) else {
            unreachable!("Function::call returns Expr::Function")
        };
        call.schema = schema.map(|schema| self.options.name_case.stored(schema));
        self.warn_deprecated_function(&call.name);
        if WINDOW_FUNCTIONS.iter().any(|name| call.name.eq_ignore_ascii_case(name)) {
            self.window_function(&mut call)?;
            return Ok(Expr::Function(call));
        }
        if self.is(Tok::RParen) && call.name.eq_ignore_ascii_case("GROUPING") {
            return Err(self.error());
        }
        if self.is(Tok::Star) && call.name.eq_ignore_ascii_case("COUNT") {
            self.bump();
            call.star = true;
        } else if !self.is(Tok::RParen) {
            if self.eat_kw("DISTINCT") || self.eat_kw("DISTINCTROW") {
                call.distinct = true;
            } else {
                self.eat_kw("ALL");
            }
            call.args = self.expr_list()?;
            if self.is_kw("AS") && !rutile_types::function_names::is_aggregate(&call.name) {
                return Err(match call.stored_name() {
                    Some(name) => Error::AliasInStoredCall { name },
                    None => Error::WrongParametersToNative { function: call.name },
                });
            }
            if call.name.eq_ignore_ascii_case("GROUP_CONCAT") {
                call.order_by = self.order_by()?;
                if self.eat_kw("SEPARATOR") {
                    call.separator = Some(self.string_bytes()?);
                }
            }
        }
        // The geometry constructors are keywords, so a wrong number of arguments is a syntax error.
        let has_wrong_count = match geometry_subtype(&call.name) {
            None | Some(GeometryType::Collection) => false,
            Some(GeometryType::Point) => call.args.len() != 2,
            Some(_) => call.args.is_empty(),
        };
        if has_wrong_count && call.schema.is_none() {
            return Err(self.error());
        }
        self.expect(Tok::RParen)?;
        if self.is_kw("OVER") && rutile_types::function_names::is_aggregate(&call.name) {
            self.bump();
            call.over = Some(self.over()?);
        }
        Ok(Expr::Function(call))
    }

    /// Parses the arguments and the OVER clause of a window-only function.
    #[inline(never)]
    fn window_function(&mut self, call: &mut Function) -> Result<()> {
        let name = call.name.to_ascii_lowercase();
        match name.as_str() {
            "ntile" => call.args.push(self.stable_integer()?),
            "first_value" | "last_value" => call.args.push(self.expr()?),
            "nth_value" => {
                call.args.push(self.expr()?);
                self.expect(Tok::Comma)?;
                call.args.push(self.bit_expr()?);
            }
            "lag" | "lead" => {
                call.args.push(self.expr()?);
                if self.eat(Tok::Comma) {
                    call.args.push(self.stable_integer()?);
                }
                if call.args.len() == 2 && self.eat(Tok::Comma) {
                    call.args.push(self.expr()?);
                }
            }
            _ => {}
        }
        self.expect(Tok::RParen)?;
        if name == "nth_value" && !self.eat_kws(&["FROM", "FIRST"]) && self.eat_kws(&["FROM", "LAST"]) {
            return self.unsupported("FROM LAST");
        }
        if call.args.is_empty() || name == "ntile" {
            // These functions have no null treatment clause.
        } else if self.eat_kws(&["IGNORE", "NULLS"]) {
            return self.unsupported("IGNORE NULLS");
        } else {
            self.eat_kws(&["RESPECT", "NULLS"]);
        }
        self.expect_kw("OVER")?;
        call.over = Some(self.over()?);
        Ok(())
    }

    /// Parses an integer that is constant for all rows: a literal, a parameter or a user variable.
    fn stable_integer(&mut self) -> Result<Expr> {
        match self.tok.kind {
            Tok::Int | Tok::Param | Tok::UserVar => self.primary(),
            Tok::Word | Tok::QuotedIdent if self.is_ident() => self.integer_variable(),
            _ => Err(self.error()),
        }
    }

    /// Parses the window name or parenthesized specification after `OVER`.
    fn over(&mut self) -> Result<Over> {
        Ok(if self.is(Tok::LParen) { Over::Window(self.window_spec()?) } else { Over::Name(self.ident()?) })
    }

    /// `( [name] [PARTITION BY …] [ORDER BY …] [frame] )`
    ///
    /// # Errors
    ///
    /// Returns a syntax error, or a not-supported error for GROUPS and EXCLUDE.
    pub fn window_spec(&mut self) -> Result<Window> {
        self.expect(Tok::LParen)?;
        let mut window = Window::default();
        if self.is_ident() && !self.is_kw("PARTITION") {
            window.base = Some(self.ident()?);
        }
        if self.eat_kw("PARTITION") {
            self.expect_kw("BY")?;
            window.partition_by = self.expr_list()?;
        }
        window.order_by = self.order_by()?;
        if let Some(unit) = self.eat_any(&["ROWS", "RANGE", "GROUPS"]) {
            let unit = match unit {
                "ROWS" => FrameUnit::Rows,
                "RANGE" => FrameUnit::Range,
                _ => return self.unsupported("GROUPS"),
            };
            let (start, end) = if self.eat_kw("BETWEEN") {
                let sides = &["PRECEDING", "FOLLOWING"];
                let start = self.frame_bound(sides)?;
                self.expect_kw("AND")?;
                (start, self.frame_bound(sides)?)
            } else {
                (self.frame_bound(&["PRECEDING"])?, FrameBound::CurrentRow)
            };
            if self.is_kw("EXCLUDE") {
                return self.unsupported("EXCLUDE");
            }
            window.frame = Some(Frame { unit, start, end });
        }
        self.expect(Tok::RParen)?;
        Ok(window)
    }

    /// Parses a frame bound. `sides` lists the allowed direction keywords.
    fn frame_bound(&mut self, sides: &[&'static str]) -> Result<FrameBound> {
        if self.eat_kws(&["CURRENT", "ROW"]) {
            return Ok(FrameBound::CurrentRow);
        }
        let amount = if self.eat_kw("UNBOUNDED") {
            None
        } else if self.is_kw("INTERVAL") {
            Some(self.interval()?)
        } else if matches!(self.tok.kind, Tok::Int | Tok::Decimal | Tok::Float | Tok::Param) {
            Some(self.primary()?)
        } else {
            return Err(self.error());
        };
        let side = self.eat_any(sides).ok_or_else(|| self.error())?;
        Ok(match (side == "PRECEDING", amount) {
            (true, None) => FrameBound::UnboundedPreceding,
            (true, Some(amount)) => FrameBound::Preceding(amount),
            (false, None) => FrameBound::UnboundedFollowing,
            (false, Some(amount)) => FrameBound::Following(amount),
        })
    }

    /// Parses an optional `ORDER BY` clause.
    pub fn order_by(&mut self) -> Result<Vec<OrderItem>> {
        if !self.eat_kw("ORDER") {
            return Ok(Vec::new());
        }
        self.expect_kw("BY")?;
        self.comma_list(Self::order_item)
    }

    pub fn order_item(&mut self) -> Result<OrderItem> {
        let expr = self.expr()?;
        let desc = self.eat_kw("DESC");
        if !desc {
            self.eat_kw("ASC");
        }
        Ok(OrderItem { expr, desc })
    }

    /// Parses the target type of CAST and CONVERT.
    ///
    /// # Errors
    ///
    /// Returns a syntax error if the type is not a valid cast target.
    pub fn cast_type(&mut self) -> Result<DataType> {
        if let Some(sign) = self.eat_any(&["SIGNED", "UNSIGNED"]) {
            let _ = self.eat_kw("INTEGER") || self.eat_kw("INT");
            return Ok(DataType::plain(if sign == "SIGNED" { TypeName::Signed } else { TypeName::Unsigned }));
        }
        let offset = self.tok.start;
        let ty = self.data_type()?;
        if ty.decimals.is_some() && matches!(ty.name, TypeName::Float | TypeName::Double) {
            return Err(self.error_at(offset));
        }
        use TypeName as T;
        let allowed = matches!(
            ty.name,
            T::Binary
                | T::Char
                | T::Date
                | T::Time
                | T::DateTime
                | T::Decimal
                | T::Double
                | T::Float
                | T::Json
                | T::Year
                | T::Geometry(Some(_))
        );
        if allowed { Ok(ty) } else { Err(self.error_at(offset)) }
    }
}
