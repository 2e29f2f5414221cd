//! Token-level rewriting of a statement's text for the binary log.

use std::ops::Range;

use rutile_auth::{AccountName, AccountSet, AuthPlugin};
use rutile_catalog::display::describe::quote;
use rutile_catalog::model::InfoSchema;
use rutile_error::{Error, Result};
use rutile_parser::ast::{AccountRef, AuthOption, Statement, quote_name};
use rutile_parser::lexer::{Lexer, Tok, Token, unescape, without_version_markers};
use rutile_parser::{ParseOptions, keywords, parse_one};

const VERBS: [&str; 5] = ["CREATE", "ALTER", "DROP", "RECOVER", "FLASHBACK"];
const OBJECTS: [&str; 10] =
    ["TABLE", "TABLES", "INDEX", "DATABASE", "SCHEMA", "VIEW", "PROCEDURE", "FUNCTION", "TRIGGER", "EVENT"];
/// The keywords other than `OBJECTS` that precede the name of an object.
const BEFORE_NAMES: [&str; 5] = ["EXISTS", "ON", "REFERENCES", "TO", "TRUNCATE"];

/// A statement's text with pending replacements of tokens. Version comments are resolved, so that a replica of any
/// version runs what this server has run.
pub(super) struct StatementText {
    sql: Vec<u8>,
    options: ParseOptions,
    tokens: Vec<Token>,
    /// The replacement of each token. An empty one removes the token and the space before it.
    replacements: Vec<Option<String>>,
}

impl StatementText {
    pub fn new(text: &[u8], options: ParseOptions) -> StatementText {
        let sql = without_version_markers(text, options);
        let mut lexer = Lexer::new(&sql, options.ansi_quotes, !options.no_backslash_escapes);
        let mut tokens: Vec<Token> = std::iter::repeat_with(|| lexer.next_token())
            .take_while(|token| !matches!(token.kind, Tok::Eof | Tok::Error))
            .collect();
        while tokens.pop_if(|token| token.kind == Tok::Semicolon).is_some() {}
        StatementText { replacements: vec![None; tokens.len()], sql, options, tokens }
    }

    fn source(&self, at: usize) -> &[u8] {
        self.tokens.get(at).map_or(&[][..], |token| &self.sql[token.start..token.end])
    }

    fn is(&self, at: usize, kind: Tok) -> bool {
        self.tokens.get(at).is_some_and(|token| token.kind == kind)
    }

    fn is_word(&self, at: usize, word: &str) -> bool {
        self.source(at).eq_ignore_ascii_case(word.as_bytes())
    }

    fn word_among(&self, at: usize, words: &[&'static str]) -> Option<&'static str> {
        words.iter().copied().find(|word| self.is_word(at, word))
    }

    /// Returns the position of the keyword that names the kind of object. A definer's name follows `=` or `@`.
    fn object_position(&self) -> Option<usize> {
        let is_object = |at: &usize| self.word_among(*at, &OBJECTS).is_some() && !self.is(at - 1, Tok::Eq);
        (1..self.tokens.len()).find(is_object)
    }

    /// Returns the first keyword and the kind of object, such as `("CREATE", "VIEW")`. Others are empty.
    pub fn verb_and_object(&self) -> (&'static str, &'static str) {
        let object = self.object_position().and_then(|at| self.word_among(at, &OBJECTS));
        (self.word_among(0, &VERBS).unwrap_or_default(), object.unwrap_or_default())
    }

    pub fn has_word(&self, word: &str) -> bool {
        (0..self.tokens.len()).any(|at| self.is_word(at, word))
    }

    /// Returns whether such a token occurs between the keywords EVENT and DO.
    pub fn has_in_event_header(&self, kind: Tok) -> bool {
        let header = self.object_position().unwrap_or_default()..self.tokens.len();
        header.take_while(|at| !self.is_word(*at, "DO")).any(|at| self.is(at, kind))
    }

    fn replace(&mut self, tokens: Range<usize>, text: String) {
        self.replacements[tokens.clone()].fill(Some(String::new()));
        self.replacements[tokens.start] = Some(text);
    }

    /// Replaces `CURRENT_USER[()]` and `USER()` among these tokens with the account's name.
    fn resolve_current_user(&mut self, tokens: Range<usize>, current: &AccountName) {
        for at in tokens {
            let is_call = self.is(at + 1, Tok::LParen) && self.is(at + 2, Tok::RParen);
            if self.is_word(at, "CURRENT_USER") || is_call && self.is_word(at, "USER") {
                self.replace(at..at + if is_call { 3 } else { 1 }, current.quoted());
            }
        }
    }

    /// Spells existing databases and tables as `schema` does, because a replica's names may be case-sensitive. The
    /// queries in views and stored programs are left as they are, since an alias may hide a name there.
    pub fn use_stored_names(&mut self, schema: &InfoSchema, current_database: Option<&str>) {
        let (verb, object) = self.verb_and_object();
        let is_list = self.is_word(0, "RENAME") || (verb, object) == ("DROP", "VIEW");
        for at in 1..self.tokens.len() {
            if self.word_among(at, &["BEGIN", "EACH", "JOIN"]).is_some() {
                break;
            }
            let keyword = self.word_among(at - 1, &OBJECTS).or(self.word_among(at - 1, &BEFORE_NAMES));
            if keyword.is_none() && !(is_list && self.is(at - 1, Tok::Comma)) {
                continue;
            }
            let (mut database, mut table_at) = (current_database, at);
            if self.is(at + 1, Tok::Dot) || matches!(object, "DATABASE" | "SCHEMA") {
                database = schema.database(&self.name(at)).map(|entry| entry.info.name.as_str());
                self.respell(at, database);
                table_at = at + 2;
            }
            // These keywords precede a new name, or the name of another kind of object.
            if !matches!(keyword, Some("TO" | "INDEX" | "PROCEDURE" | "FUNCTION" | "TRIGGER" | "EVENT")) {
                let table = database.and_then(|database| schema.permanent(database, &self.name(table_at)));
                self.respell(table_at, table.map(|table| table.name.as_str()));
            }
        }
    }

    /// Returns the identifier at this position, or an empty string for another token.
    fn name(&self, at: usize) -> String {
        let source = String::from_utf8_lossy(self.source(at));
        if self.is(at, Tok::QuotedIdent) {
            let delimiter = &source[..1];
            return source[1..source.len() - 1].replace(&delimiter.repeat(2), delimiter);
        }
        if self.is(at, Tok::Word) { source.into_owned() } else { String::new() }
    }

    fn is_identifier(&self, at: usize) -> bool {
        self.is(at, Tok::QuotedIdent) || (self.is(at, Tok::Word) && !keywords::is_reserved(self.source(at)))
    }

    /// Changes the case of an identifier. A word stays unquoted, because it may be a keyword.
    fn respell(&mut self, at: usize, stored: Option<&str>) {
        let Some(stored) = stored.filter(|stored| *stored != self.name(at)) else { return };
        let text = if self.is(at, Tok::Word) { stored.to_owned() } else { quote_name(stored) };
        self.replace(at..at + 1, text);
    }

    /// Lets the replica choose how to alter a table. MySQL cannot make all the changes online that Rutile can.
    pub fn relax_algorithm_and_lock(&mut self) {
        if !matches!(self.verb_and_object(), ("ALTER", "TABLE") | ("CREATE" | "DROP", "INDEX")) {
            return;
        }
        let mut depth = 0;
        for at in 1..self.tokens.len() {
            depth += i32::from(self.is(at, Tok::LParen)) - i32::from(self.is(at, Tok::RParen));
            let value = at + 1 + usize::from(self.is(at + 1, Tok::Eq));
            if depth == 0
                && self.word_among(at, &["ALGORITHM", "LOCK"]).is_some()
                && self.word_among(value, &["INPLACE", "INSTANT", "NONE"]).is_some()
                && self.word_among(at - 1, &["CHANGE", "COLUMN"]).is_none()
            {
                self.replace(value..value + 1, "DEFAULT".to_owned());
            }
        }
    }

    /// Replaces the table option `AUTO_ID_CACHE`, which MySQL cannot parse, with one that InnoDB ignores.
    pub fn omit_auto_id_cache(&mut self) {
        if !matches!(self.verb_and_object(), ("CREATE" | "ALTER", "TABLE")) {
            return;
        }
        let mut depth = 0;
        for at in 1..self.tokens.len() {
            depth += i32::from(self.is(at, Tok::LParen)) - i32::from(self.is(at, Tok::RParen));
            let value = at + 1 + usize::from(self.is(at + 1, Tok::Eq));
            if depth == 0 && self.is_word(at, "AUTO_ID_CACHE") && self.is(value, Tok::Int) {
                self.replace(at..value + 1, "INSERT_METHOD=NO".to_owned());
            }
        }
    }

    /// Removes `IF [NOT] EXISTS` from the clauses for columns and indexes, because MySQL cannot parse it there. A
    /// clause whose outcome is false is removed as a whole.
    pub fn resolve_conditions(&mut self, outcomes: impl Iterator<Item = bool>) {
        for holds in outcomes {
            let condition = (1..self.tokens.len()).find_map(|at| {
                let last = at + 1 + usize::from(self.is_word(at + 1, "NOT"));
                (self.is_word(at, "IF") && self.is_word(last, "EXISTS")).then_some(at..last + 1)
            });
            let Some(condition) = condition else { return };
            let at = condition.start;
            self.replace(condition, " ".to_owned());
            if !holds && self.verb_and_object().1 == "INDEX" {
                self.omit_index_statement();
            } else if !holds
                && let Some(verb) = (0..at).rfind(|at| self.word_among(*at, &["ADD", "DROP"]).is_some())
            {
                self.remove_item(verb..self.item_end(verb));
            }
            *self = StatementText::new(self.finish().as_bytes(), self.options);
        }
    }

    /// Turns CREATE INDEX or DROP INDEX into an ALTER TABLE that alters nothing.
    fn omit_index_statement(&mut self) {
        if let Some(on) = (0..self.tokens.len()).find(|at| self.is_word(*at, "ON")) {
            self.replace(0..on + 1, "ALTER TABLE".to_owned());
            let end = on + if self.is(on + 2, Tok::Dot) { 4 } else { 2 };
            self.replacements[end..].fill(Some(String::new()));
        }
    }

    /// Removes the clauses that define VECTOR indexes, which MySQL cannot parse, and those that refer to an index
    /// for which `is_vector_index` is true. If nothing else is left, the statement alters nothing.
    pub fn omit_vector_indexes(&mut self, is_vector_index: impl Fn(&str) -> bool) {
        match (self.verb_and_object(), self.object_position()) {
            (("CREATE" | "ALTER", "TABLE"), _) => {}
            ((verb, "INDEX"), Some(at)) => {
                if self.is_word(1, "VECTOR") || (verb == "DROP" && is_vector_index(&self.name(at + 1))) {
                    self.omit_index_statement();
                }
                return;
            }
            _ => return,
        }
        for at in 1..self.tokens.len() {
            let names_index =
                self.word_among(at + 1, &["INDEX", "KEY"]).is_some() && is_vector_index(&self.name(at + 2));
            let clause = match self.word_among(at, &["DROP", "ALTER", "RENAME"]).filter(|_| names_index) {
                Some("DROP") => at..at + 3,
                Some("ALTER") => at..at + 4,
                Some(_) => at..at + 5,
                None if self.starts_vector_index(at) => {
                    at - usize::from(self.is_word(at - 1, "ADD"))..self.item_end(at)
                }
                None => continue,
            };
            self.remove_item(clause);
        }
    }

    /// Matches the start of `VECTOR [INDEX | KEY] [name] (column`, as an item of a list or after ADD.
    fn starts_vector_index(&self, at: usize) -> bool {
        let starts_key = |at: usize| {
            self.is(at, Tok::LParen)
                && [Tok::Word, Tok::QuotedIdent, Tok::LParen].iter().any(|kind| self.is(at + 1, *kind))
        };
        self.is_word(at, "VECTOR")
            && (self.is(at - 1, Tok::Comma) || self.is(at - 1, Tok::LParen) || self.is_word(at - 1, "ADD"))
            && (self.word_among(at + 1, &["INDEX", "KEY"]).is_some()
                || starts_key(at + 1)
                || (starts_key(at + 2) && self.is_identifier(at + 1)))
    }

    /// Returns the position of the comma, parenthesis or partitioning clause that ends an item of a list, or the
    /// number of tokens.
    fn item_end(&self, start: usize) -> usize {
        let mut depth = 0;
        let ends_item = |at: &usize| {
            depth += i32::from(self.is(*at, Tok::LParen)) - i32::from(self.is(*at, Tok::RParen));
            let is_partitioning = self.is_word(*at, "PARTITION")
                || (self.is_word(*at, "REMOVE") && self.is_word(at + 1, "PARTITIONING"));
            depth < 0 || (depth == 0 && (self.is(*at, Tok::Comma) || is_partitioning))
        };
        (start..self.tokens.len()).find(ends_item).unwrap_or(self.tokens.len())
    }

    /// Removes an item of a list with one of the commas around it, or `ADD (item)` as a whole.
    fn remove_item(&mut self, mut item: Range<usize>) {
        if self.is(item.start - 1, Tok::LParen)
            && self.is(item.end, Tok::RParen)
            && self.is_word(item.start - 2, "ADD")
        {
            item = item.start - 2..item.end + 1;
        }
        let is_kept = |at: &usize| self.replacements[*at].as_ref().is_none_or(|text| !text.trim().is_empty());
        match (0..item.start).rev().find(is_kept).filter(|at| self.is(*at, Tok::Comma)) {
            Some(comma) => self.replace(comma..item.end, String::new()),
            None => self
                .replace(item.start..item.end + usize::from(self.is(item.end, Tok::Comma)), " ".to_owned()),
        }
    }

    /// Makes the definer of a view or stored program explicit.
    pub fn set_definer(&mut self, current: &AccountName) {
        let Some(object) = self.object_position() else { return };
        if (0..object).any(|at| self.is_word(at, "DEFINER") && self.is(at + 1, Tok::Eq)) {
            return self.resolve_current_user(0..object, current);
        }
        let at = (0..object).find(|at| self.is_word(*at, "SQL")).unwrap_or(object);
        let text = format!("DEFINER={} {}", current.quoted(), String::from_utf8_lossy(self.source(at)));
        self.replace(at..at + 1, text);
    }

    /// Returns the text of an account statement with the password hashes in `accounts` instead of passwords.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid statement.
    pub fn without_passwords(mut self, accounts: &AccountSet, current: &AccountName) -> Result<String> {
        let name = |account: &AccountRef| match account.current {
            true => current.clone(),
            false => AccountName::new(&account.user, &account.host),
        };
        match parse_one(&self.sql, self.options)?.statement {
            Statement::SetPassword(set) => {
                let name = set.user.as_ref().map_or_else(|| current.clone(), name);
                let retain = if set.retain_current { " RETAIN CURRENT PASSWORD" } else { "" };
                return Ok(format!(
                    "ALTER USER {} {}{retain}",
                    name.quoted(),
                    self.identified(accounts, &name)
                ));
            }
            Statement::CreateUser(statement) | Statement::AlterUser(statement) => {
                let mut from = 0;
                for (account, option) in statement.users.iter().filter(|(_, option)| has_secret(option)) {
                    let clause = (from..self.tokens.len()).find_map(|at| self.secret_clause(at));
                    let clause = clause.ok_or_else(|| Error::internal("an IDENTIFIED clause is missing"))?;
                    from = clause.end;
                    let is_only_plugin =
                        option.password.is_none() && option.hash.is_none() && !option.random_password;
                    match is_only_plugin {
                        // Only the REPLACE clause is secret.
                        true => self.replace(clause.end - 2..clause.end, String::new()),
                        false => self.replace(clause, self.identified(accounts, &name(account))),
                    }
                }
            }
            _ => {}
        }
        self.resolve_current_user(0..self.tokens.len(), current);
        Ok(self.finish())
    }

    /// Matches `IDENTIFIED [WITH plugin] [BY … | AS …] [REPLACE …]` with at least one of the last two parts.
    fn secret_clause(&self, start: usize) -> Option<Range<usize>> {
        if !self.is_word(start, "IDENTIFIED") {
            return None;
        }
        let secret = start + if self.is_word(start + 1, "WITH") { 3 } else { 1 };
        let mut end = secret;
        if self.word_among(end, &["BY", "AS"]).is_some() {
            end += if self.is_word(end + 1, "RANDOM") { 3 } else { 2 };
        }
        if self.is_word(end, "REPLACE") {
            end += 2;
        }
        (end > secret).then_some(start..end)
    }

    /// Returns the IDENTIFIED clause of an account. IF EXISTS allows the account to be missing.
    fn identified(&self, accounts: &AccountSet, name: &AccountName) -> String {
        let (plugin, auth) = match accounts.get(name) {
            Some(account) => (account.plugin, &account.auth[..]),
            None => (AuthPlugin::CachingSha2Password, &[][..]),
        };
        let hash = match std::str::from_utf8(auth) {
            Ok(text) if self.options.no_backslash_escapes => format!("'{}'", text.replace('\'', "''")),
            Ok(text) => quote(text),
            Err(_) => format!("0x{}", hex::encode_upper(auth)),
        };
        format!("IDENTIFIED WITH '{}' AS {hash}", plugin.name())
    }

    /// Returns the rewritten text. Binary strings become hexadecimal literals.
    pub fn finish(&self) -> String {
        let (mut sql, mut copied) = (String::with_capacity(self.sql.len()), 0);
        for (at, (token, replacement)) in self.tokens.iter().zip(&self.replacements).enumerate() {
            let space = &self.sql[std::mem::replace(&mut copied, token.end)..token.start];
            if replacement.as_ref().is_some_and(String::is_empty) {
                continue;
            }
            sql.push_str(&String::from_utf8_lossy(space));
            let is_comment = || (at.saturating_sub(2)..at).any(|at| self.is_word(at, "COMMENT"));
            match (replacement, self.source(at)) {
                (Some(text), _) => sql.push_str(text),
                (None, source @ [delimiter, contents @ .., _])
                    if token.kind == Tok::Str && std::str::from_utf8(source).is_err() && !is_comment() =>
                {
                    let bytes = unescape(contents, *delimiter, !self.options.no_backslash_escapes);
                    sql.push_str(&format!(" X'{}'", hex::encode_upper(bytes)));
                }
                (None, source) => sql.push_str(&String::from_utf8_lossy(source)),
            }
        }
        sql.trim_start().to_owned()
    }
}

fn has_secret(option: &AuthOption) -> bool {
    option.password.is_some() || option.hash.is_some() || option.random_password || option.replace.is_some()
}
