//! Parses optimizer hints: the `/*+ … */` comment after the first keyword of a statement or query block. An
//! invalid hint raises a warning and ends the list.

use rutile_expr::context::{Level, Warning};

use super::cursor::Parser;
use crate::ast::{Hint, HintTable, Ident, Literal, SetVar};
use crate::lexer::{Lexer, Tok, Token, unescape};
use rutile_error::Error;

/// The argument syntax of a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// `[@block] [table[@block], …]`
    Tables,
    /// Like `Tables`, but the order of the tables is significant.
    Order,
    /// `[@block]`
    Block,
    /// `[@block] table[@block] [index, …]`
    Indexes,
    /// `[@block] [strategy, …]`
    Strategies,
    Name,
    Number,
    /// `variable = value`
    Variable,
}

const HINTS: &[(&str, Form)] = &[
    ("BKA", Form::Tables),
    ("BNL", Form::Tables),
    ("DERIVED_CONDITION_PUSHDOWN", Form::Tables),
    ("GROUP_INDEX", Form::Indexes),
    ("HASH_JOIN", Form::Tables),
    ("INDEX", Form::Indexes),
    ("INDEX_MERGE", Form::Indexes),
    ("INL_HASH_JOIN", Form::Tables),
    ("INL_JOIN", Form::Tables),
    ("JOIN_FIXED_ORDER", Form::Block),
    ("JOIN_INDEX", Form::Indexes),
    ("JOIN_ORDER", Form::Order),
    ("JOIN_PREFIX", Form::Order),
    ("JOIN_SUFFIX", Form::Order),
    ("LEADING", Form::Order),
    ("MAX_EXECUTION_TIME", Form::Number),
    ("MERGE", Form::Tables),
    ("MERGE_JOIN", Form::Tables),
    ("MRR", Form::Indexes),
    ("NO_BKA", Form::Tables),
    ("NO_BNL", Form::Tables),
    ("NO_DERIVED_CONDITION_PUSHDOWN", Form::Tables),
    ("NO_GROUP_INDEX", Form::Indexes),
    ("NO_HASH_JOIN", Form::Tables),
    ("NO_ICP", Form::Indexes),
    ("NO_INDEX", Form::Indexes),
    ("NO_INDEX_MERGE", Form::Indexes),
    ("NO_JOIN_INDEX", Form::Indexes),
    ("NO_MERGE", Form::Tables),
    ("NO_MRR", Form::Indexes),
    ("NO_ORDER_INDEX", Form::Indexes),
    ("NO_RANGE_OPTIMIZATION", Form::Indexes),
    ("NO_SEMIJOIN", Form::Strategies),
    ("NO_SKIP_SCAN", Form::Indexes),
    ("ORDER_INDEX", Form::Indexes),
    ("QB_NAME", Form::Name),
    ("RESOURCE_GROUP", Form::Name),
    ("SEMIJOIN", Form::Strategies),
    ("SET_VAR", Form::Variable),
    ("SKIP_SCAN", Form::Indexes),
    ("STRAIGHT_JOIN", Form::Block),
    ("SUBQUERY", Form::Strategies),
    ("TIDB_INLJ", Form::Tables),
];
const STRATEGIES: &[&str] = &["DUPSWEEDOUT", "FIRSTMATCH", "INTOEXISTS", "LOOSESCAN", "MATERIALIZATION"];
const NEAR_LENGTH_MAX: usize = 80;

/// A hint syntax error at this offset.
struct Misfit(usize);

struct Reader<'a> {
    src: &'a [u8],
    lexer: Lexer<'a>,
    tok: Token,
    select: usize,
}

enum Found {
    Hint(Hint),
    Variable(SetVar),
}

impl Parser<'_> {
    /// Parses the hints that follow the current token. `select` is the number of the query block.
    pub fn hints(&mut self, select: usize) -> Vec<Hint> {
        let behind = &self.src[self.tok.end..];
        let blanks = behind.len() - behind.trim_ascii_start().len();
        if !behind[blanks..].starts_with(b"/*+") {
            return Vec::new();
        }
        let start = self.tok.end + blanks + 3;
        let Some(length) = memchr::memmem::find(&self.src[start..], b"*/") else { return Vec::new() };
        let end = start + length;
        let src = &self.src[..end];
        let mut lexer =
            Lexer::new(src, self.options.ansi_quotes, !self.options.no_backslash_escapes).starting_at(start);
        let tok = lexer.next_token();
        let mut reader = Reader { src, lexer, tok, select };
        let mut hints: Vec<Hint> = Vec::new();
        loop {
            match reader.hint() {
                Ok(Found::Hint(hint)) => self.add_hint(&mut hints, hint),
                Ok(Found::Variable(set)) => self.add_variable(set),
                Err(Misfit(at)) => {
                    let near = if at >= end { "*/".into() } else { String::from_utf8_lossy(&self.src[at..]) };
                    let near: String = near.chars().take(NEAR_LENGTH_MAX).collect();
                    let line = 1 + memchr::memchr_iter(b'\n', &self.src[..at]).count();
                    let warning = Error::OptimizerHintSyntax { near, line };
                    self.warn(warning.code(), warning.to_string());
                    return hints;
                }
            }
            if reader.tok.kind == Tok::Eof {
                return hints;
            }
        }
    }

    fn ignored(&mut self, hint: &str) {
        let warning = Error::ConflictingHint { hint: hint.to_owned() };
        self.warn(warning.code(), warning.to_string());
    }

    /// Adds a hint. Among conflicting or duplicate hints, the first one wins.
    fn add_hint(&mut self, hints: &mut Vec<Hint>, mut hint: Hint) {
        let subject = |name: &str| name.strip_prefix("NO_").unwrap_or(name).to_owned();
        let known = |table: Option<&HintTable>, hints: &[Hint]| {
            hints.iter().any(|other| {
                subject(&other.name) == subject(&hint.name)
                    && (other.tables.is_empty() && table.is_none()
                        || other.tables.iter().any(|t| Some(t) == table))
                    && (other.indexes == hint.indexes)
            })
        };
        match HINTS.iter().find(|(name, _)| *name == hint.name).map(|(_, form)| *form) {
            Some(Form::Tables | Form::Indexes | Form::Strategies) => {
                let shown = |table: Option<&HintTable>| {
                    let indexes: Vec<String> = hint.indexes.iter().map(|name| format!(" `{name}`")).collect();
                    let table = table.map(|table| format!("`{}`", table.name)).unwrap_or_default();
                    format!("{}({table} {})", hint.name, indexes.join(","))
                };
                if hint.tables.is_empty() && known(None, hints) {
                    return self.ignored(&shown(None));
                }
                let had_tables = !hint.tables.is_empty();
                let (repeated, new): (Vec<_>, Vec<_>) =
                    hint.tables.iter().cloned().partition(|table| known(Some(table), hints));
                let messages: Vec<String> = repeated.iter().map(|table| shown(Some(table))).collect();
                messages.iter().for_each(|message| self.ignored(message));
                hint.tables = new;
                if had_tables && hint.tables.is_empty() {
                    return;
                }
            }
            Some(Form::Order) if hints.iter().any(|other| other.name == "JOIN_FIXED_ORDER") => {
                let tables: Vec<String> =
                    hint.tables.iter().map(|table| format!("`{}`", table.name)).collect();
                return self.ignored(&format!("{}( {})", hint.name, tables.join(",")));
            }
            Some(Form::Number) if hint.select != 1 || !self.is_kw("SELECT") || self.depth > 0 => {
                let warning = Error::UnsupportedMaxExecutionTime;
                return self.warn(warning.code(), warning.to_string());
            }
            Some(Form::Number | Form::Name) if hints.iter().any(|other| other.name == hint.name) => {
                let name = hint.tables.first().map(|table| format!("`{}`", table.name));
                let shown = name.unwrap_or_else(|| hint.number.unwrap_or_default().to_string());
                if hint.name != "RESOURCE_GROUP" {
                    self.ignored(&format!("{}({shown})", hint.name));
                }
                return;
            }
            Some(Form::Name) if hint.name == "RESOURCE_GROUP" => {
                let name = hint.tables.first().map_or("", |group| &group.name);
                if !["USR_default", "SYS_default"].contains(&name) {
                    let warning = Error::ResourceGroupNotExists { name: name.to_owned() };
                    self.warn(warning.code(), warning.to_string());
                }
            }
            _ => {}
        }
        hints.push(hint);
    }

    fn add_variable(&mut self, set: SetVar) {
        if self.set_vars.iter().any(|known| known.name.eq_ignore_ascii_case(&set.name)) {
            let value = match &set.value {
                Literal::Str { value, .. } => format!("'{}'", String::from_utf8_lossy(value)),
                Literal::Decimal(text) | Literal::Float(text) => text.clone(),
                Literal::Int(number) => number.to_string(),
                _ => String::new(),
            };
            return self.ignored(&format!("SET_VAR({}={value}) ", set.name));
        }
        self.set_vars.push(set);
    }

    /// Adds a parse warning.
    pub fn warn(&mut self, code: u16, message: impl Into<String>) {
        self.warnings.push(Warning { level: Level::Warning, code, message: message.into() });
    }
}

type Result<T> = std::result::Result<T, Misfit>;

impl Reader<'_> {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.src[self.tok.start..self.tok.end]).into_owned()
    }

    fn bump(&mut self) {
        self.tok = self.lexer.next_token();
    }

    fn misfit<T>(&self) -> Result<T> {
        Err(Misfit(self.tok.start))
    }

    fn eat(&mut self, kind: Tok) -> bool {
        let found = self.tok.kind == kind;
        if found {
            self.bump();
        }
        found
    }

    fn expect(&mut self, kind: Tok) -> Result<()> {
        if self.eat(kind) { Ok(()) } else { self.misfit() }
    }

    fn name(&mut self) -> Result<Ident> {
        let text = self.text();
        let name = match self.tok.kind {
            Tok::Word => text,
            Tok::QuotedIdent => String::from_utf8_lossy(&unescape(
                &text.as_bytes()[1..text.len() - 1],
                text.as_bytes()[0],
                false,
            ))
            .into_owned(),
            _ => return self.misfit(),
        };
        self.bump();
        Ok(name)
    }

    /// `@block`
    fn block(&mut self) -> Option<Ident> {
        let name = (self.tok.kind == Tok::UserVar).then(|| self.text()[1..].trim_matches('`').to_owned())?;
        self.bump();
        Some(name)
    }

    fn table(&mut self) -> Result<HintTable> {
        Ok(HintTable { name: self.name()?, block: self.block() })
    }

    /// Parses a possibly empty comma-separated list up to the closing parenthesis.
    fn list<T>(&mut self, item: fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = Vec::new();
        while self.tok.kind != Tok::RParen {
            if !items.is_empty() {
                self.expect(Tok::Comma)?;
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn strategy(&mut self) -> Result<Ident> {
        let known = STRATEGIES.iter().any(|name| name.eq_ignore_ascii_case(&self.text()));
        if known { self.name() } else { self.misfit() }
    }

    fn hint(&mut self) -> Result<Found> {
        let name = self.text().to_ascii_uppercase();
        let Some((_, form)) = HINTS.iter().find(|(known, _)| *known == name) else { return self.misfit() };
        self.bump();
        self.expect(Tok::LParen)?;
        let mut hint = Hint { name, select: self.select, ..Hint::default() };
        match form {
            Form::Variable => {
                let set = self.variable()?;
                self.expect(Tok::RParen)?;
                return Ok(Found::Variable(set));
            }
            Form::Number => {
                let number = if self.tok.kind == Tok::Int { self.text().parse::<u32>().ok() } else { None };
                if number.is_none() {
                    return self.misfit();
                }
                self.bump();
                hint.number = number.map(u64::from);
            }
            Form::Name => hint.tables.push(HintTable { name: self.name()?, block: None }),
            Form::Block => hint.block = self.block(),
            Form::Tables | Form::Order => {
                hint.block = self.block();
                hint.tables = self.list(Self::table)?;
            }
            Form::Strategies => {
                hint.block = self.block();
                self.list(Self::strategy)?;
            }
            Form::Indexes => {
                hint.block = self.block();
                hint.tables.push(self.table()?);
                hint.indexes = self.list(Self::name)?;
            }
        }
        self.expect(Tok::RParen)?;
        Ok(Found::Hint(hint))
    }

    fn variable(&mut self) -> Result<SetVar> {
        let name = self.name()?;
        self.expect(Tok::Eq)?;
        let text = self.text();
        let value = match self.tok.kind {
            Tok::Int => text.parse().map_or(Literal::Decimal(text), Literal::Int),
            Tok::Decimal => Literal::Decimal(text),
            Tok::Float => Literal::Float(text),
            Tok::Str if text.len() > 2 => {
                Literal::str(unescape(&text.as_bytes()[1..text.len() - 1], text.as_bytes()[0], true))
            }
            // `16M`
            Tok::Word if text.as_bytes()[0].is_ascii_digit() => match scaled(&text) {
                Some(number) => Literal::Int(number),
                None => Literal::str(text),
            },
            Tok::Word if HINTS.iter().all(|(hint, _)| !hint.eq_ignore_ascii_case(&text)) => {
                Literal::str(text)
            }
            _ => return self.misfit(),
        };
        self.bump();
        Ok(SetVar { name, value })
    }
}

/// Parses a number with a `K`, `M` or `G` suffix.
fn scaled(text: &str) -> Option<u64> {
    let shift = match text.as_bytes().last()? {
        b'K' => 10,
        b'M' => 20,
        b'G' => 30,
        _ => return None,
    };
    text[..text.len() - 1].parse::<u64>().ok()?.checked_mul(1 << shift)
}
