//! Parses optimizer hints: the `/*+ … */` comment after the first keyword of a statement or query block. An
//! invalid hint raises a warning and ends the list.

use super::cursor::Parser;
use crate::ast::{Hint, HintTable, Ident, Literal, SetVar};
use crate::lexer::{Lexer, Tok, Token, hint_after, unescape};
use rutile_error::Error;

/// The argument syntax of a hint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HintSyntax {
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

const HINTS: &[(&str, HintSyntax)] = &[
    ("BKA", HintSyntax::Tables),
    ("BNL", HintSyntax::Tables),
    ("DERIVED_CONDITION_PUSHDOWN", HintSyntax::Tables),
    ("GROUP_INDEX", HintSyntax::Indexes),
    ("HASH_JOIN", HintSyntax::Tables),
    ("INDEX", HintSyntax::Indexes),
    ("INDEX_MERGE", HintSyntax::Indexes),
    ("INL_HASH_JOIN", HintSyntax::Tables),
    ("INL_JOIN", HintSyntax::Tables),
    ("JOIN_FIXED_ORDER", HintSyntax::Block),
    ("JOIN_INDEX", HintSyntax::Indexes),
    ("JOIN_ORDER", HintSyntax::Order),
    ("JOIN_PREFIX", HintSyntax::Order),
    ("JOIN_SUFFIX", HintSyntax::Order),
    ("LEADING", HintSyntax::Order),
    ("MAX_EXECUTION_TIME", HintSyntax::Number),
    ("MERGE", HintSyntax::Tables),
    ("MERGE_JOIN", HintSyntax::Tables),
    ("MRR", HintSyntax::Indexes),
    ("NO_BKA", HintSyntax::Tables),
    ("NO_BNL", HintSyntax::Tables),
    ("NO_DERIVED_CONDITION_PUSHDOWN", HintSyntax::Tables),
    ("NO_GROUP_INDEX", HintSyntax::Indexes),
    ("NO_HASH_JOIN", HintSyntax::Tables),
    ("NO_ICP", HintSyntax::Indexes),
    ("NO_INDEX", HintSyntax::Indexes),
    ("NO_INDEX_MERGE", HintSyntax::Indexes),
    ("NO_JOIN_INDEX", HintSyntax::Indexes),
    ("NO_MERGE", HintSyntax::Tables),
    ("NO_MRR", HintSyntax::Indexes),
    ("NO_ORDER_INDEX", HintSyntax::Indexes),
    ("NO_RANGE_OPTIMIZATION", HintSyntax::Indexes),
    ("NO_SEMIJOIN", HintSyntax::Strategies),
    ("NO_SKIP_SCAN", HintSyntax::Indexes),
    ("ORDER_INDEX", HintSyntax::Indexes),
    ("QB_NAME", HintSyntax::Name),
    ("RESOURCE_GROUP", HintSyntax::Name),
    ("SEMIJOIN", HintSyntax::Strategies),
    ("SET_VAR", HintSyntax::Variable),
    ("SKIP_SCAN", HintSyntax::Indexes),
    ("STRAIGHT_JOIN", HintSyntax::Block),
    ("SUBQUERY", HintSyntax::Strategies),
    ("TIDB_INLJ", HintSyntax::Tables),
];
const STRATEGIES: &[&str] = &["DUPSWEEDOUT", "FIRSTMATCH", "INTOEXISTS", "LOOSESCAN", "MATERIALIZATION"];
const NEAR_LENGTH_MAX: usize = 80;

/// A hint syntax error at this offset.
struct HintSyntaxError(usize);

struct HintParser<'a> {
    src: &'a [u8],
    lexer: Lexer<'a>,
    tok: Token,
    select: usize,
}

enum ParsedHint {
    Hint(Hint),
    Variable(SetVar),
}

impl Parser<'_> {
    /// Parses the hints that follow the current token. `select` is the number of the query block.
    pub fn hints(&mut self, select: usize) -> Vec<Hint> {
        let Some(comment) = hint_after(self.src, self.tok.end) else { return Vec::new() };
        let start = comment.start + b"/*+".len();
        let end = comment.end - b"*/".len();
        let src = &self.src[..end];
        let mut lexer = Lexer::new(src, self.options).starting_at(start);
        let tok = lexer.next_token();
        let mut parser = HintParser { src, lexer, tok, select };
        let mut hints: Vec<Hint> = Vec::new();
        loop {
            match parser.hint() {
                Ok(ParsedHint::Hint(hint)) => self.add_hint(&mut hints, hint),
                Ok(ParsedHint::Variable(set)) => self.add_variable(set),
                Err(HintSyntaxError(offset)) => {
                    let near = if offset >= end {
                        "*/".into()
                    } else {
                        String::from_utf8_lossy(&self.src[offset..])
                    };
                    let near: String = near.chars().take(NEAR_LENGTH_MAX).collect();
                    let line = 1 + memchr::memchr_iter(b'\n', &self.src[..offset]).count();
                    self.warn(&Error::OptimizerHintSyntax { near, line });
                    return hints;
                }
            }
            if parser.tok.kind == Tok::Eof {
                return hints;
            }
        }
    }

    fn warn_hint_ignored(&mut self, hint: &str) {
        self.warn(&Error::ConflictingHint { hint: hint.to_owned() });
    }

    /// Adds a hint. Among conflicting or duplicate hints, the first one wins.
    fn add_hint(&mut self, hints: &mut Vec<Hint>, mut hint: Hint) {
        let subject = |name: &str| name.strip_prefix("NO_").unwrap_or(name).to_owned();
        let is_duplicate = |table: Option<&HintTable>, hints: &[Hint]| {
            hints.iter().any(|other| {
                subject(&other.name) == subject(&hint.name)
                    && (other.tables.is_empty() && table.is_none()
                        || other.tables.iter().any(|t| Some(t) == table))
                    && (other.indexes == hint.indexes)
            })
        };
        match HINTS.iter().find(|(name, _)| *name == hint.name).map(|(_, syntax)| *syntax) {
            Some(HintSyntax::Tables | HintSyntax::Indexes | HintSyntax::Strategies) => {
                let describe = |table: Option<&HintTable>| {
                    let indexes: Vec<String> = hint.indexes.iter().map(|name| format!(" `{name}`")).collect();
                    let table = table.map(|table| format!("`{}`", table.name)).unwrap_or_default();
                    format!("{}({table} {})", hint.name, indexes.join(","))
                };
                if hint.tables.is_empty() && is_duplicate(None, hints) {
                    return self.warn_hint_ignored(&describe(None));
                }
                let had_tables = !hint.tables.is_empty();
                let (repeated, new): (Vec<_>, Vec<_>) =
                    hint.tables.iter().cloned().partition(|table| is_duplicate(Some(table), hints));
                let messages: Vec<String> = repeated.iter().map(|table| describe(Some(table))).collect();
                messages.iter().for_each(|message| self.warn_hint_ignored(message));
                hint.tables = new;
                if had_tables && hint.tables.is_empty() {
                    return;
                }
            }
            Some(HintSyntax::Order) if hints.iter().any(|other| other.name == "JOIN_FIXED_ORDER") => {
                let tables: Vec<String> =
                    hint.tables.iter().map(|table| format!("`{}`", table.name)).collect();
                return self.warn_hint_ignored(&format!("{}( {})", hint.name, tables.join(",")));
            }
            Some(HintSyntax::Number) if hint.select != 1 || !self.is_kw("SELECT") || self.depth > 0 => {
                return self.warn(&Error::UnsupportedMaxExecutionTime);
            }
            Some(HintSyntax::Number | HintSyntax::Name)
                if hints.iter().any(|other| other.name == hint.name) =>
            {
                let name = hint.tables.first().map(|table| format!("`{}`", table.name));
                let argument = name.unwrap_or_else(|| hint.number.unwrap_or_default().to_string());
                if hint.name != "RESOURCE_GROUP" {
                    self.warn_hint_ignored(&format!("{}({argument})", hint.name));
                }
                return;
            }
            Some(HintSyntax::Name) if hint.name == "RESOURCE_GROUP" => {
                let name = hint.tables.first().map_or("", |group| &group.name);
                let value = Literal::Str { value: name.as_bytes().to_vec(), charset: None };
                self.set_vars.push(SetVar { name: SetVar::RESOURCE_GROUP.to_owned(), value });
            }
            _ => {}
        }
        hints.push(hint);
    }

    /// Sets a variable for the duration of the statement. The first value of a variable wins.
    pub(super) fn add_variable(&mut self, set: SetVar) {
        if self.set_vars.iter().any(|existing| existing.name.eq_ignore_ascii_case(&set.name)) {
            let value = match &set.value {
                Literal::Str { value, .. } => format!("'{}'", String::from_utf8_lossy(value)),
                Literal::Decimal(text) | Literal::Float(text) => text.clone(),
                Literal::Int(number) => number.to_string(),
                _ => String::new(),
            };
            return self.warn_hint_ignored(&format!("SET_VAR({}={value}) ", set.name));
        }
        self.set_vars.push(set);
    }
}

type Result<T> = std::result::Result<T, HintSyntaxError>;

impl HintParser<'_> {
    fn text(&self) -> String {
        String::from_utf8_lossy(&self.src[self.tok.start..self.tok.end]).into_owned()
    }

    fn bump(&mut self) {
        self.tok = self.lexer.next_token();
    }

    fn syntax_error<T>(&self) -> Result<T> {
        Err(HintSyntaxError(self.tok.start))
    }

    fn eat(&mut self, kind: Tok) -> bool {
        let found = self.tok.kind == kind;
        if found {
            self.bump();
        }
        found
    }

    fn expect(&mut self, kind: Tok) -> Result<()> {
        if self.eat(kind) { Ok(()) } else { self.syntax_error() }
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
            _ => return self.syntax_error(),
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
        let is_strategy = STRATEGIES.iter().any(|name| name.eq_ignore_ascii_case(&self.text()));
        if is_strategy { self.name() } else { self.syntax_error() }
    }

    fn hint(&mut self) -> Result<ParsedHint> {
        let name = self.text().to_ascii_uppercase();
        let Some((_, syntax)) = HINTS.iter().find(|(hint_name, _)| *hint_name == name) else {
            return self.syntax_error();
        };
        self.bump();
        self.expect(Tok::LParen)?;
        let mut hint = Hint { name, select: self.select, ..Hint::default() };
        match syntax {
            HintSyntax::Variable => {
                let set = self.variable()?;
                self.expect(Tok::RParen)?;
                return Ok(ParsedHint::Variable(set));
            }
            HintSyntax::Number => {
                let number = if self.tok.kind == Tok::Int { self.text().parse::<u32>().ok() } else { None };
                if number.is_none() {
                    return self.syntax_error();
                }
                self.bump();
                hint.number = number.map(u64::from);
            }
            HintSyntax::Name => hint.tables.push(HintTable { name: self.name()?, block: None }),
            HintSyntax::Block => hint.block = self.block(),
            HintSyntax::Tables | HintSyntax::Order => {
                hint.block = self.block();
                hint.tables = self.list(Self::table)?;
            }
            HintSyntax::Strategies => {
                hint.block = self.block();
                self.list(Self::strategy)?;
            }
            HintSyntax::Indexes => {
                hint.block = self.block();
                hint.tables.push(self.table()?);
                hint.indexes = self.list(Self::name)?;
            }
        }
        self.expect(Tok::RParen)?;
        Ok(ParsedHint::Hint(hint))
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
            Tok::Word if text.as_bytes()[0].is_ascii_digit() => match parse_size(&text) {
                Some(number) => Literal::Int(number),
                None => Literal::str(text),
            },
            Tok::Word if HINTS.iter().all(|(hint, _)| !hint.eq_ignore_ascii_case(&text)) => {
                Literal::str(text)
            }
            _ => return self.syntax_error(),
        };
        self.bump();
        Ok(SetVar { name, value })
    }
}

/// Parses a number with a `K`, `M` or `G` suffix.
fn parse_size(text: &str) -> Option<u64> {
    let shift = match text.as_bytes().last()? {
        b'K' => 10,
        b'M' => 20,
        b'G' => 30,
        _ => return None,
    };
    text[..text.len() - 1].parse::<u64>().ok()?.checked_mul(1 << shift)
}
