//! Token-level rewriting of a statement's text for the binary log.

use std::borrow::Cow;
use std::ops::Range;

use rutile_auth::{AccountName, AccountSet, AuthPlugin, SecurityContext};
use rutile_catalog::display::describe::quote;
use rutile_catalog::model::InfoSchema;
use rutile_error::{Error, Result};
use rutile_parser::ast::{AccountRef, AuthOption, Grant, GrantLevel, Statement, quote_name};
use rutile_parser::extension::Extension;
use rutile_parser::lexer::{Lexer, Tok, Token, unescape};
use rutile_parser::{
    ParseOptions, as_of_clause_len, consumed_text, extension_statements, keywords, parse_one,
};

const VERBS: [&str; 5] = ["CREATE", "ALTER", "DROP", "RECOVER", "FLASHBACK"];
const OBJECTS: [&str; 10] =
    ["TABLE", "TABLES", "INDEX", "DATABASE", "SCHEMA", "VIEW", "PROCEDURE", "FUNCTION", "TRIGGER", "EVENT"];
/// The keywords other than `OBJECTS` that precede the name of an object.
const BEFORE_NAMES: [&str; 5] = ["EXISTS", "ON", "REFERENCES", "TO", "TRUNCATE"];
/// A table option that both servers ignore. It takes the place of one that is removed next to a comma.
const IGNORED_OPTION: &str = "INSERT_METHOD=NO ";
/// The replacement for a statement that MySQL does not have.
const UNSUPPORTED: &str = "SIGNAL SQLSTATE '0A000' SET MESSAGE_TEXT = 'This statement requires Rutile'";

/// A statement's [consumed text](consumed_text) with pending replacements of tokens. A replica of any version reads from it
/// what this server has read.
pub(super) struct StatementText {
    sql: Vec<u8>,
    options: ParseOptions,
    tokens: Vec<Token>,
    /// The replacement of each token. An empty one removes the token and the space before it.
    replacements: Vec<Option<String>>,
}

impl StatementText {
    pub fn new(text: &[u8], options: ParseOptions) -> StatementText {
        let sql = consumed_text(text, options);
        let mut lexer = Lexer::new(&sql, options);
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

    /// Removes the option `ENCRYPTION='Y'`. It changes nothing here, and would stop a replica that has no key.
    pub fn remove_encryption(&mut self) {
        let ("CREATE" | "ALTER", object @ ("TABLE" | "DATABASE" | "SCHEMA")) = self.verb_and_object() else {
            return;
        };
        let mut depth = 0;
        for at in 2..self.tokens.len() {
            depth += i32::from(self.is(at, Tok::LParen)) - i32::from(self.is(at, Tok::RParen));
            let value = at + 1 + usize::from(self.is(at + 1, Tok::Eq));
            let is_yes = match self.is(value, Tok::Str) {
                true => matches!(self.source(value), [_, b'Y' | b'y', _]),
                false => value > at + 1 && self.name(value).eq_ignore_ascii_case("y"),
            };
            if depth != 0 || !is_yes || !self.is_word(at, "ENCRYPTION") {
                continue;
            }
            // DEFAULT may also be the value of the previous option.
            let has_default = object != "TABLE"
                && self.is_word(at - 1, "DEFAULT")
                && !self.is(at - 2, Tok::Eq)
                && !self.is_word(at - 2, "ONLY");
            let has_comma = self.is(at - 1, Tok::Comma) || self.is(value + 1, Tok::Comma);
            let text = if has_comma { IGNORED_OPTION } else { " " };
            self.replace(at - usize::from(has_default)..value + 1, text.to_owned());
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

    /// Returns the tokens of the table's name in CREATE INDEX or DROP INDEX.
    fn indexed_table(&self) -> Option<Range<usize>> {
        let start = (0..self.tokens.len()).find(|at| self.is_word(*at, "ON"))? + 1;
        Some(start..start + if self.is(start + 1, Tok::Dot) { 3 } else { 1 })
    }

    /// Turns CREATE INDEX or DROP INDEX into an ALTER TABLE that alters nothing.
    fn omit_index_statement(&mut self) {
        if let Some(table) = self.indexed_table() {
            self.replace(0..table.start, "ALTER TABLE".to_owned());
            self.replacements[table.end..].fill(Some(String::new()));
        }
    }

    /// Puts the clauses that MySQL cannot parse into extension comments: options, the definitions of VECTOR
    /// indexes, and references to an index for which `is_vector_index` is true. Only `finish` may follow.
    pub fn hide_extensions(&mut self, is_vector_index: impl Fn(&str) -> bool) {
        match (self.verb_and_object(), self.object_position()) {
            (("CREATE" | "ALTER", "TABLE"), _) => {
                self.hide_vector_clauses(is_vector_index);
                self.hide_options();
            }
            ((verb, "INDEX"), Some(at))
                if self.is_word(1, "VECTOR") || (verb == "DROP" && is_vector_index(&self.name(at + 1))) =>
            {
                self.hide_index_statement();
            }
            _ => {}
        }
    }

    /// Puts the statements and clauses that MySQL cannot parse in the definition of a stored program into extension
    /// comments. On MySQL, the program fails when it reaches such a statement. Only `finish` may follow.
    pub fn hide_extensions_in_program(&mut self) {
        for span in extension_statements(&self.sql, self.options) {
            let position = |offset| self.tokens.partition_point(|token| token.start < offset);
            let tokens = position(span.start)..position(span.end);
            let branch = format!("{}; ELSE", self.render(tokens.clone()));
            let comment = Extension::Statement.comment(&branch).unwrap_or_default();
            self.replace(tokens, format!("IF TRUE THEN {comment} {UNSUPPORTED}; END IF"));
        }
        self.hide_options();
        self.hide_past_times();
    }

    /// Returns the text of these tokens without the comments between them.
    fn render(&self, tokens: Range<usize>) -> String {
        let mut text = String::new();
        for at in tokens {
            if !text.is_empty() && self.follows_gap(at) {
                text.push(' ');
            }
            text.push_str(&self.token_text(at));
        }
        text
    }

    fn follows_gap(&self, at: usize) -> bool {
        at > 0 && self.tokens[at - 1].end < self.tokens[at].start
    }

    /// Replaces tokens with `placeholder` and their extension comment, which is omitted if it cannot hold them.
    fn hide(&mut self, tokens: Range<usize>, extension: Extension, placeholder: &str) {
        let comment = extension.comment(&self.render(tokens.clone())).unwrap_or_else(|| " ".to_owned());
        let space = if self.follows_gap(tokens.start) { "" } else { " " };
        self.replace(tokens, format!("{space}{placeholder}{comment}"));
    }

    /// Puts the table and column options that MySQL cannot parse into extension comments, also in the body of a stored
    /// program.
    fn hide_options(&mut self) {
        // The depth of parentheses within the definition of a table.
        let mut depth = None;
        for at in 1..self.tokens.len() {
            if self.is_word(at, "TABLE")
                && self.word_among(at - 1, &["CREATE", "ALTER", "TEMPORARY"]).is_some()
            {
                depth = Some(0);
            } else if self.is(at, Tok::Semicolon) || self.is_word(at, "SELECT") {
                depth = None;
            }
            let step = i32::from(self.is(at, Tok::LParen)) - i32::from(self.is(at, Tok::RParen));
            depth = depth.map(|depth: i32| depth + step);
            if depth == Some(0)
                && self.replacements[at].is_none()
                && let Some((extension, end)) = self.extension_option(at)
            {
                let has_comma = self.is(at - 1, Tok::Comma) || self.is(end, Tok::Comma);
                self.hide(at..end, extension, if has_comma { IGNORED_OPTION } else { "" });
            } else if depth.is_some()
                && self.replacements[at].is_none()
                && let Some(end) = self.auto_random_attribute(at)
            {
                self.hide(at..end, Extension::AutoRandom, "");
            }
        }
    }

    /// Puts the `AS OF TIMESTAMP` clauses in the body of a stored program into extension comments.
    fn hide_past_times(&mut self) {
        for at in 1..self.tokens.len() {
            let starts_clause = (self.is_word(at, "AS") && self.is_word(at + 1, "OF"))
                || (self.is_word(at, "FOR") && self.is_word(at + 1, "SYSTEM_TIME"));
            let start = self.tokens[at].start;
            if starts_clause
                && self.replacements[at].is_none()
                && let Some(len) = as_of_clause_len(&self.sql[start..], self.options)
            {
                let end = self.tokens.partition_point(|token| token.start < start + len);
                self.hide(at..end, Extension::AsOf, "");
            }
        }
    }

    /// Returns whether the statement defines an AUTO_RANDOM column.
    pub fn has_auto_random(&self) -> bool {
        (1..self.tokens.len()).any(|at| self.auto_random_attribute(at).is_some())
    }

    /// Matches `AUTO_RANDOM[(…)]` after the type of a column, and returns the position after it. Anywhere else, the word
    /// is a name.
    fn auto_random_attribute(&self, at: usize) -> Option<usize> {
        if !self.is_word(at, "AUTO_RANDOM")
            || self.word_among(at - 1, &["AFTER", "CONSTRAINT", "REFERENCES"]).is_some()
            || self.is(at - 1, Tok::Dot)
        {
            return None;
        }
        let mut depth = 0;
        for before in (0..at).rev() {
            depth += i32::from(self.is(before, Tok::RParen)) - i32::from(self.is(before, Tok::LParen));
            if depth < 0 || (depth == 0 && (self.is(before, Tok::Comma) || self.is_word(before, "TABLE"))) {
                break;
            }
            if depth == 0 && self.word_among(before, &["BIGINT", "INT8"]).is_some() {
                return match self.is(at + 1, Tok::LParen) {
                    true => (at..self.tokens.len()).find(|end| self.is(*end, Tok::RParen)).map(|end| end + 1),
                    false => Some(at + 1),
                };
            }
        }
        None
    }

    /// Matches a table option that MySQL does not have, and returns the position after it.
    fn extension_option(&self, at: usize) -> Option<(Extension, usize)> {
        let value = at + 1 + usize::from(self.is(at + 1, Tok::Eq));
        let is_number = [Tok::Int, Tok::HexNum, Tok::HexStr].iter().any(|kind| self.is(value, *kind));
        let names = [
            "AUTO_ID_CACHE",
            "AUTO_RANDOM_BASE",
            "PRE_SPLIT_REGIONS",
            "TTL",
            "TTL_ENABLE",
            "TTL_JOB_INTERVAL",
            "REMOVE",
        ];
        match self.word_among(at, &names)? {
            "AUTO_ID_CACHE" => is_number.then_some((Extension::AutoIdCache, value + 1)),
            "AUTO_RANDOM_BASE" => is_number.then_some((Extension::AutoRandomBase, value + 1)),
            "PRE_SPLIT_REGIONS" => is_number.then_some((Extension::AutoRandom, value + 1)),
            "TTL" => {
                let is_option = self.is(value + 1, Tok::Plus) && self.is_word(value + 2, "INTERVAL");
                (is_option && value + 5 <= self.tokens.len()).then_some((Extension::Ttl, value + 5))
            }
            "REMOVE" => {
                let is_name = self.word_among(at - 1, &["TABLE", "CHANGE", "COLUMN", "AFTER"]).is_some()
                    || self.is(at - 1, Tok::Dot);
                (!is_name && self.is_word(at + 1, "TTL")).then_some((Extension::Ttl, at + 2))
            }
            _ => self.is(value, Tok::Str).then_some((Extension::Ttl, value + 1)),
        }
    }

    /// Turns CREATE INDEX or DROP INDEX into an ALTER TABLE whose action is in a comment.
    fn hide_index_statement(&mut self) {
        let Some(table) = self.indexed_table() else { return };
        let (on, len) = (table.start - 1, self.tokens.len());
        // The options of a new index end at the clauses that choose how to build it.
        let action = match (table.end..len).rfind(|at| self.is(*at, Tok::RParen)) {
            Some(parenthesis) => {
                let end =
                    (parenthesis..len).find(|at| self.word_among(*at, &["ALGORITHM", "LOCK"]).is_some());
                format!("ADD {} {}", self.render(1..on), self.render(table.end..end.unwrap_or(len)))
            }
            None => self.render(0..on),
        };
        self.omit_index_statement();
        if let Some(comment) = Extension::VectorIndex.comment(&action) {
            let text = format!("{} {comment}", self.token_text(table.end - 1));
            self.replace(table.end - 1..table.end, text);
        }
    }

    fn hide_vector_clauses(&mut self, is_vector_index: impl Fn(&str) -> bool) {
        let clause_at = |at: usize| {
            let names_index =
                self.word_among(at + 1, &["INDEX", "KEY"]).is_some() && is_vector_index(&self.name(at + 2));
            match self.word_among(at, &["DROP", "ALTER", "RENAME"]).filter(|_| names_index) {
                Some("DROP") => Some(at..at + 3),
                Some("ALTER") => Some(at..at + 4),
                Some(_) => Some(at..at + 5),
                None if self.starts_vector_index(at) => {
                    Some(at - usize::from(self.is_word(at - 1, "ADD"))..self.item_end(at))
                }
                None => None,
            }
        };
        let clauses: Vec<Range<usize>> = (1..self.tokens.len()).filter_map(clause_at).collect();
        // Removing only some of the clauses could leave a stray comma in the comment of another.
        let fit_comments = clauses
            .iter()
            .all(|clause| Extension::VectorIndex.comment(&self.render(clause.clone())).is_some());
        for clause in clauses {
            match fit_comments {
                true => self.hide(self.item_with_comma(clause), Extension::VectorIndex, ""),
                false => self.remove_item(clause),
            }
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

    /// Extends an item of a list by one of the commas around it. `ADD (item)` counts as a whole.
    fn item_with_comma(&self, mut item: Range<usize>) -> Range<usize> {
        if self.is(item.start - 1, Tok::LParen)
            && self.is(item.end, Tok::RParen)
            && self.is_word(item.start - 2, "ADD")
        {
            item = item.start - 2..item.end + 1;
        }
        let is_kept = |at: &usize| self.replacements[*at].as_ref().is_none_or(|text| !text.trim().is_empty());
        match (0..item.start).rev().find(is_kept).filter(|at| self.is(*at, Tok::Comma)) {
            Some(comma) => comma..item.end,
            None => item.start..item.end + usize::from(self.is(item.end, Tok::Comma)),
        }
    }

    fn remove_item(&mut self, item: Range<usize>) {
        let item = self.item_with_comma(item);
        let space = if self.is(item.start, Tok::Comma) { "" } else { " " };
        self.replace(item, space.to_owned());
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
        self.hide_resource_group();
        Ok(self.finish())
    }

    /// Returns the clause that makes a global GRANT pass on the partial revokes of its grantor on a replica, or else an empty
    /// string.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid statement.
    pub fn grantor_clause(&self, grantor: &SecurityContext) -> Result<String> {
        if grantor.grants.restrictions.is_empty() {
            return Ok(String::new());
        }
        let statement = parse_one(&self.sql, self.options)?.statement;
        if !matches!(statement, Statement::Grant(Grant { level: GrantLevel::Global, as_user: None, .. })) {
            return Ok(String::new());
        }
        let roles: Vec<String> = grantor.roles.iter().map(AccountName::quoted).collect();
        let roles = if roles.is_empty() { "NONE".to_owned() } else { roles.join(",") };
        Ok(format!(" AS {} WITH ROLE {roles}", grantor.account.quoted()))
    }

    /// Puts the clause `RESOURCE GROUP name` of an account into an extension comment.
    fn hide_resource_group(&mut self) {
        for name in 2..self.tokens.len() {
            if self.is_word(name - 2, "RESOURCE") && self.is_word(name - 1, "GROUP") {
                self.hide(name - 2..name + 1, Extension::ResourceGroup, "");
            }
        }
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

    /// Returns the rewritten text of a token. A binary string becomes a hexadecimal literal.
    fn token_text(&self, at: usize) -> Cow<'_, str> {
        let is_comment = || (at.saturating_sub(2)..at).any(|at| self.is_word(at, "COMMENT"));
        match (&self.replacements[at], self.source(at)) {
            (Some(text), _) => Cow::Borrowed(text.as_str()),
            // An edit may put a space after two minus signs, which would then begin a comment.
            (None, b"-") if at > 0 && self.is(at - 1, Tok::Minus) && !self.follows_gap(at) => {
                Cow::Borrowed(" -")
            }
            (None, source @ [delimiter, contents @ .., _])
                if self.is(at, Tok::Str) && std::str::from_utf8(source).is_err() && !is_comment() =>
            {
                let bytes = unescape(contents, *delimiter, !self.options.no_backslash_escapes);
                Cow::Owned(format!(" X'{}'", hex::encode_upper(bytes)))
            }
            (None, source) => String::from_utf8_lossy(source),
        }
    }

    /// Returns the rewritten text.
    pub fn finish(&self) -> String {
        let (mut sql, mut copied) = (String::with_capacity(self.sql.len()), 0);
        for (at, token) in self.tokens.iter().enumerate() {
            let space = &self.sql[std::mem::replace(&mut copied, token.end)..token.start];
            let text = self.token_text(at);
            if !text.is_empty() {
                sql.push_str(&String::from_utf8_lossy(space));
                sql.push_str(&text);
            }
        }
        sql.trim_start().to_owned()
    }
}

fn has_secret(option: &AuthOption) -> bool {
    option.password.is_some() || option.hash.is_some() || option.random_password || option.replace.is_some()
}
