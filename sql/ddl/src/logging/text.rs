//! Token-level rewriting of a statement's text for the binary log.

use std::ops::{Deref, Range};

use rutile_auth::{AccountName, AccountSet, AuthPlugin, SecurityContext};
use rutile_catalog::display::describe::quote;
use rutile_error::{Error, Result};
use rutile_parser::ast::{AccountRef, AuthOption, Grant, GrantLevel, Statement, quote_name};
use rutile_parser::extension::Extension;
use rutile_parser::lexer::{Tok, Token, tokenize, unescape};
use rutile_parser::text::editor::TokenEditor;
use rutile_parser::{ParseOptions, consumed_text, extension_spans, keywords, parse_one};
use rutile_schema::model::InfoSchema;

const VERBS: [&str; 5] = ["CREATE", "ALTER", "DROP", "RECOVER", "FLASHBACK"];
const OBJECTS: [&str; 10] =
    ["TABLE", "TABLES", "INDEX", "DATABASE", "SCHEMA", "VIEW", "PROCEDURE", "FUNCTION", "TRIGGER", "EVENT"];
/// The keywords other than `OBJECTS` that precede the name of an object.
const BEFORE_NAMES: [&str; 5] = ["EXISTS", "ON", "REFERENCES", "TO", "TRUNCATE"];
/// A table option that both servers ignore. It takes the place of an option that is removed next to a comma.
const IGNORED_OPTION: &str = "INSERT_METHOD=NO ";
/// The replacement for a statement that MySQL does not have.
const UNSUPPORTED: &str = "SIGNAL SQLSTATE '0A000' SET MESSAGE_TEXT = 'This statement requires Rutile'";

/// A statement's [consumed text](consumed_text) with pending replacements of tokens. A replica of any version
/// reads from it what this server has read.
pub(super) struct StatementText {
    editor: TokenEditor,
}

impl Deref for StatementText {
    type Target = TokenEditor;

    fn deref(&self) -> &TokenEditor {
        &self.editor
    }
}

impl StatementText {
    pub fn new(text: &[u8], options: ParseOptions) -> StatementText {
        let sql = consumed_text(text, options);
        let mut text = StatementText { editor: TokenEditor::new(without_semicolons(&sql, options), options) };
        text.encode_binary_strings();
        text.editor.quote_ambiguous_names();
        text
    }

    /// Turns the strings that are not UTF-8 into hexadecimal literals, except for comments.
    fn encode_binary_strings(&mut self) {
        for at in 0..self.end() {
            if let source @ [delimiter, contents @ .., _] = self.bytes(at)
                && self.has_kind(at, Tok::Str)
                && std::str::from_utf8(source).is_err()
                && !(at.saturating_sub(2)..at).any(|before| self.is(before, "COMMENT"))
            {
                let bytes = unescape(contents, *delimiter, !self.options().no_backslash_escapes);
                self.replace(at..at + 1, format!(" X'{}'", hex::encode_upper(bytes)));
            }
        }
    }

    fn word_among(&self, at: usize, words: &[&'static str]) -> Option<&'static str> {
        words.iter().copied().find(|word| self.is(at, word))
    }

    /// Returns the position of the keyword that names the kind of object. A definer's name follows `=` or
    /// `@`.
    fn object_position(&self) -> Option<usize> {
        let is_object = |at: &usize| self.is_any(*at, &OBJECTS) && !self.has_kind(at - 1, Tok::Eq);
        (1..self.end()).find(is_object)
    }

    /// Returns the first keyword and the kind of object, such as `("CREATE", "VIEW")`. Others are empty.
    pub fn verb_and_object(&self) -> (&'static str, &'static str) {
        let object = self.object_position().and_then(|at| self.word_among(at, &OBJECTS));
        (self.word_among(0, &VERBS).unwrap_or_default(), object.unwrap_or_default())
    }

    pub fn has_word(&self, word: &str) -> bool {
        (0..self.end()).any(|at| self.is(at, word))
    }

    /// Returns whether such a token occurs between the keywords EVENT and DO.
    pub fn has_in_event_header(&self, kind: Tok) -> bool {
        let header = self.object_position().unwrap_or_default()..self.end();
        header.take_while(|at| !self.is(*at, "DO")).any(|at| self.has_kind(at, kind))
    }

    fn replace(&mut self, tokens: Range<usize>, text: impl AsRef<str>) {
        self.editor.replace(tokens, text.as_ref());
    }

    /// Replaces `CURRENT_USER[()]` and `USER()` among these tokens with the account's name.
    fn resolve_current_user(&mut self, tokens: Range<usize>, current: &AccountName) {
        for at in tokens {
            let is_call = self.has_kind(at + 1, Tok::LParen) && self.has_kind(at + 2, Tok::RParen);
            let is_qualified = at > 0 && self.has_kind(at - 1, Tok::Dot);
            if (self.is(at, "CURRENT_USER") && !is_qualified) || is_call && self.is(at, "USER") {
                self.replace(at..at + if is_call { 3 } else { 1 }, current.quoted());
            }
        }
    }

    /// Spells existing databases and tables as `schema` does, because a replica's names may be
    /// case-sensitive. The queries in views and stored programs are left as they are, since an alias may hide
    /// a name there.
    pub fn use_stored_names(&mut self, schema: &InfoSchema, current_database: Option<&str>) {
        let (verb, object) = self.verb_and_object();
        let is_list = self.is(0, "RENAME") || (verb, object) == ("DROP", "VIEW");
        for at in 1..self.end() {
            if self.is_any(at, &["BEGIN", "EACH", "JOIN"]) {
                break;
            }
            let keyword = self.word_among(at - 1, &OBJECTS).or(self.word_among(at - 1, &BEFORE_NAMES));
            if keyword.is_none() && !(is_list && self.has_kind(at - 1, Tok::Comma)) {
                continue;
            }
            let mut database = current_database;
            let mut table_at = at;
            if self.has_kind(at + 1, Tok::Dot) || matches!(object, "DATABASE" | "SCHEMA") {
                database = schema.database(&self.identifier(at)).map(|entry| entry.info.name.as_str());
                self.respell(at, database);
                table_at = at + 2;
            }
            // These keywords precede a new name, or the name of another kind of object.
            if !matches!(keyword, Some("TO" | "INDEX" | "PROCEDURE" | "FUNCTION" | "TRIGGER" | "EVENT")) {
                let table =
                    database.and_then(|database| schema.permanent(database, &self.identifier(table_at)));
                self.respell(table_at, table.map(|table| table.name.as_str()));
            }
        }
    }

    /// Returns the identifier at this position, or an empty string for another token.
    fn identifier(&self, at: usize) -> String {
        self.name(at).filter(|_| !self.has_kind(at, Tok::Str)).unwrap_or_default()
    }

    fn is_identifier(&self, at: usize) -> bool {
        self.has_kind(at, Tok::QuotedIdent)
            || (self.has_kind(at, Tok::Word) && !keywords::is_reserved(self.bytes(at)))
    }

    /// Changes the case of an identifier. A word stays unquoted, because it may be a keyword.
    fn respell(&mut self, at: usize, stored: Option<&str>) {
        let Some(stored) = stored.filter(|stored| *stored != self.identifier(at)) else { return };
        let text = if self.has_kind(at, Tok::Word) { stored.to_owned() } else { quote_name(stored) };
        self.replace(at..at + 1, text);
    }

    /// Lets the replica choose how to alter a table. MySQL cannot make all the changes online that Rutile
    /// can.
    pub fn relax_algorithm_and_lock(&mut self) {
        if !matches!(self.verb_and_object(), ("ALTER", "TABLE") | ("CREATE" | "DROP", "INDEX")) {
            return;
        }
        let mut depth = 0;
        for at in 1..self.end() {
            depth += i32::from(self.has_kind(at, Tok::LParen)) - i32::from(self.has_kind(at, Tok::RParen));
            let value = self.value_of(at);
            if depth == 0
                && self.is_any(at, &["ALGORITHM", "LOCK"])
                && self.is_any(value, &["INPLACE", "INSTANT", "NONE"])
                && !self.is_any(at - 1, &["CHANGE", "COLUMN"])
            {
                self.replace(value..value + 1, "DEFAULT");
            }
        }
    }

    /// Removes the option `ENCRYPTION='Y'`. It changes nothing here, and would stop a replica that has no
    /// key.
    pub fn remove_encryption(&mut self) {
        let ("CREATE" | "ALTER", object @ ("TABLE" | "DATABASE" | "SCHEMA")) = self.verb_and_object() else {
            return;
        };
        let mut depth = 0;
        for at in 2..self.end() {
            depth += i32::from(self.has_kind(at, Tok::LParen)) - i32::from(self.has_kind(at, Tok::RParen));
            let value = self.value_of(at);
            let is_yes = if self.has_kind(value, Tok::Str) {
                matches!(self.bytes(value), [_, b'Y' | b'y', _])
            } else {
                value > at + 1 && self.identifier(value).eq_ignore_ascii_case("y")
            };
            if depth != 0 || !is_yes || !self.is(at, "ENCRYPTION") {
                continue;
            }
            // DEFAULT may also be the value of the previous option.
            let has_default = object != "TABLE"
                && self.is(at - 1, "DEFAULT")
                && !self.has_kind(at - 2, Tok::Eq)
                && !self.is(at - 2, "ONLY");
            let has_comma = self.has_kind(at - 1, Tok::Comma) || self.has_kind(value + 1, Tok::Comma);
            let text = if has_comma { IGNORED_OPTION } else { " " };
            self.replace(at - usize::from(has_default)..value + 1, text);
        }
    }

    /// Removes `IF [NOT] EXISTS` from the clauses for columns and indexes, because MySQL cannot parse it
    /// there. A clause whose outcome is false is removed as a whole.
    pub fn resolve_conditions(&mut self, outcomes: impl Iterator<Item = bool>) {
        for holds in outcomes {
            let condition =
                (1..self.end()).map(|at| at..at + self.condition_len(at)).find(|span| !span.is_empty());
            let Some(condition) = condition else { return };
            let at = condition.start;
            self.replace(condition, " ");
            if !holds && self.verb_and_object().1 == "INDEX" {
                self.omit_index_statement();
            } else if !holds && let Some(verb) = (0..at).rfind(|at| self.is_any(*at, &["ADD", "DROP"])) {
                self.remove_item(verb..self.item_end(verb));
            }
            *self = StatementText::new(self.finish().as_bytes(), self.options());
        }
    }

    /// Returns the tokens of the table's name in CREATE INDEX or DROP INDEX.
    fn indexed_table(&self) -> Option<Range<usize>> {
        let start = (0..self.end()).find(|at| self.is(*at, "ON"))? + 1;
        Some(start..start + if self.has_kind(start + 1, Tok::Dot) { 3 } else { 1 })
    }

    /// Turns CREATE INDEX or DROP INDEX into an ALTER TABLE that alters nothing.
    fn omit_index_statement(&mut self) {
        if let Some(table) = self.indexed_table() {
            self.replace(0..table.start, "ALTER TABLE");
            self.replace(table.end..self.end(), "");
        }
    }

    /// Puts the clauses that MySQL cannot parse into extension comments: options, the definitions of VECTOR
    /// indexes, and references to an index for which `is_vector_index` is true. Only `finish` may follow.
    pub fn hide_extensions(&mut self, is_vector_index: impl Fn(&str) -> bool) {
        self.use_spellings(extension_spans(self.source(), self.options()).respellings);
        match (self.verb_and_object(), self.object_position()) {
            (("CREATE" | "ALTER", "TABLE"), _) => {
                self.hide_vector_clauses(is_vector_index);
                self.hide_options();
            }
            ((verb, "INDEX"), Some(at))
                if self.is(1, "VECTOR") || (verb == "DROP" && is_vector_index(&self.identifier(at + 1))) =>
            {
                self.hide_index_statement();
            }
            _ => {}
        }
    }

    /// Puts the statements and clauses that MySQL cannot parse in the definition of a stored program into
    /// extension comments. On MySQL, the program fails when it reaches such a statement. Only `finish` may
    /// follow.
    pub fn hide_extensions_in_program(&mut self) {
        let spans = extension_spans(self.source(), self.options());
        self.use_spellings(spans.respellings);
        for span in spans.statements {
            let tokens = self.tokens_in(span);
            self.escape_comment_ends(tokens.clone());
            let branch = format!("{}; ELSE", self.text(tokens.clone()));
            let comment = Extension::Statement.comment(&branch).unwrap_or_default();
            self.replace(tokens, format!("IF TRUE THEN {comment} {UNSUPPORTED}; END IF"));
        }
        self.hide_options();
        self.hide_clauses(spans.clauses);
    }

    /// Returns the tokens at these offsets of the source.
    fn tokens_in(&self, span: Range<usize>) -> Range<usize> {
        self.position(span.start)..self.position(span.end)
    }

    /// Replaces the words at these offsets with MySQL's spellings.
    fn use_spellings(&mut self, respellings: Vec<(Range<usize>, &str)>) {
        for (span, spelling) in respellings {
            self.replace(self.tokens_in(span), spelling);
        }
    }

    /// Writes `*/` as `*\/` in the strings among these tokens, so that a comment can hold them.
    fn escape_comment_ends(&mut self, tokens: Range<usize>) {
        if self.options().no_backslash_escapes {
            return;
        }
        for at in tokens {
            let text = self.text(at..at + 1);
            if matches!(self.kind(at), Tok::Str | Tok::NationalStr) && text.contains("*/") {
                self.replace(at..at + 1, text.replace("*/", r"*\/"));
            }
        }
    }

    /// Replaces tokens with `placeholder` and their extension comment, which is omitted if it cannot hold
    /// them.
    fn hide(&mut self, tokens: Range<usize>, extension: Extension, placeholder: &str) {
        let comment = extension.comment(&self.text(tokens.clone())).unwrap_or_else(|| " ".to_owned());
        let space = if self.follows_gap(tokens.start) { "" } else { " " };
        self.replace(tokens, format!("{space}{placeholder}{comment}"));
    }

    /// Puts the table and column options that MySQL cannot parse into extension comments, also in the body of
    /// a stored program.
    fn hide_options(&mut self) {
        // The depth of parentheses within the definition of a table.
        let mut depth = None;
        for at in 1..self.end() {
            if self.is(at, "TABLE") && self.is_any(at - 1, &["CREATE", "ALTER", "TEMPORARY"]) {
                depth = Some(0);
            } else if self.has_kind(at, Tok::Semicolon) || self.is(at, "SELECT") {
                depth = None;
            }
            let step = i32::from(self.has_kind(at, Tok::LParen)) - i32::from(self.has_kind(at, Tok::RParen));
            depth = depth.map(|depth: i32| depth + step);
            if depth == Some(0)
                && !self.is_replaced(at)
                && let Some((extension, end)) = self.extension_option(at)
            {
                let has_comma = self.has_kind(at - 1, Tok::Comma) || self.has_kind(end, Tok::Comma);
                self.hide(at..end, extension, if has_comma { IGNORED_OPTION } else { "" });
            } else if depth.is_some()
                && !self.is_replaced(at)
                && let Some(end) = self.auto_random_attribute(at)
            {
                self.hide(at..end, Extension::AutoRandom, "");
            }
        }
    }

    /// Puts those of `clauses` that are a table's `AS OF TIMESTAMP` or an account's `RESOURCE GROUP` into
    /// extension comments, unless they are part of something that is hidden already.
    fn hide_clauses(&mut self, mut clauses: Vec<(Extension, Range<usize>)>) {
        clauses.sort_unstable_by_key(|(_, span)| span.start);
        for (extension, span) in clauses {
            let tokens = self.tokens_in(span);
            if matches!(extension, Extension::AsOf | Extension::ResourceGroup)
                && !self.is_replaced(tokens.start)
            {
                self.escape_comment_ends(tokens.clone());
                self.hide(tokens, extension, "");
            }
        }
    }

    /// Returns whether the statement defines an AUTO_RANDOM column.
    pub fn has_auto_random(&self) -> bool {
        (1..self.end()).any(|at| self.auto_random_attribute(at).is_some())
    }

    /// Matches `AUTO_RANDOM[(…)]` after the type of a column, and returns the position after it. Anywhere
    /// else, the word is a name.
    fn auto_random_attribute(&self, at: usize) -> Option<usize> {
        if !self.is(at, "AUTO_RANDOM")
            || self.is_any(at - 1, &["AFTER", "CONSTRAINT", "REFERENCES"])
            || self.has_kind(at - 1, Tok::Dot)
        {
            return None;
        }
        let mut depth = 0;
        for before in (0..at).rev() {
            depth +=
                i32::from(self.has_kind(before, Tok::RParen)) - i32::from(self.has_kind(before, Tok::LParen));
            if depth < 0 || (depth == 0 && (self.has_kind(before, Tok::Comma) || self.is(before, "TABLE"))) {
                break;
            }
            if depth == 0 && self.is_any(before, &["BIGINT", "INT8"]) {
                return if self.has_kind(at + 1, Tok::LParen) {
                    (at..self.end()).find(|end| self.has_kind(*end, Tok::RParen)).map(|end| end + 1)
                } else {
                    Some(at + 1)
                };
            }
        }
        None
    }

    /// Matches a table option that MySQL does not have, and returns the position after it.
    fn extension_option(&self, at: usize) -> Option<(Extension, usize)> {
        let value = self.value_of(at);
        let is_number = [Tok::Int, Tok::HexNum, Tok::HexStr].iter().any(|kind| self.has_kind(value, *kind));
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
                let is_option = self.has_kind(value + 1, Tok::Plus) && self.is(value + 2, "INTERVAL");
                (is_option && value + 5 <= self.end()).then_some((Extension::Ttl, value + 5))
            }
            "REMOVE" => {
                let is_name = self.is_any(at - 1, &["TABLE", "CHANGE", "COLUMN", "AFTER"])
                    || self.has_kind(at - 1, Tok::Dot);
                (!is_name && self.is(at + 1, "TTL")).then_some((Extension::Ttl, at + 2))
            }
            _ => self.has_kind(value, Tok::Str).then_some((Extension::Ttl, value + 1)),
        }
    }

    /// Turns CREATE INDEX or DROP INDEX into an ALTER TABLE whose action is in a comment.
    fn hide_index_statement(&mut self) {
        let Some(table) = self.indexed_table() else { return };
        let on = table.start - 1;
        let len = self.end();
        // The options of a new index end at the clauses that choose how to build it.
        let action = match (table.end..len).rfind(|at| self.has_kind(*at, Tok::RParen)) {
            Some(parenthesis) => {
                let end = (parenthesis..len).find(|at| self.is_any(*at, &["ALGORITHM", "LOCK"]));
                format!("ADD {} {}", self.text(1..on), self.text(table.end..end.unwrap_or(len)))
            }
            None => self.text(0..on),
        };
        self.omit_index_statement();
        if let Some(comment) = Extension::VectorIndex.comment(&action) {
            self.editor.append(table.end - 1, &format!(" {comment}"));
        }
    }

    fn hide_vector_clauses(&mut self, is_vector_index: impl Fn(&str) -> bool) {
        let clause_at = |at: usize| {
            let names_index =
                self.is_any(at + 1, &["INDEX", "KEY"]) && is_vector_index(&self.identifier(at + 2));
            match self.word_among(at, &["DROP", "ALTER", "RENAME"]).filter(|_| names_index) {
                Some("DROP") => Some(at..at + 3),
                Some("ALTER") => Some(at..at + 4),
                Some(_) => Some(at..at + 5),
                None if self.starts_vector_index(at) => {
                    Some(at - usize::from(self.is(at - 1, "ADD"))..self.item_end(at))
                }
                None => None,
            }
        };
        let clauses: Vec<Range<usize>> = (1..self.end()).filter_map(clause_at).collect();
        // Removing only some of the clauses could leave a stray comma in the comment of another.
        let fit_comments =
            clauses.iter().all(|clause| Extension::VectorIndex.comment(&self.text(clause.clone())).is_some());
        for clause in clauses {
            if fit_comments {
                self.hide(self.item_with_comma(clause), Extension::VectorIndex, "")
            } else {
                self.remove_item(clause)
            }
        }
    }

    /// Matches the start of `VECTOR [INDEX | KEY] [name] (column`, as an item of a list or after ADD.
    fn starts_vector_index(&self, at: usize) -> bool {
        let starts_key = |at: usize| {
            self.has_kind(at, Tok::LParen)
                && [Tok::Word, Tok::QuotedIdent, Tok::LParen].iter().any(|kind| self.has_kind(at + 1, *kind))
        };
        self.is(at, "VECTOR")
            && (self.has_kind(at - 1, Tok::Comma)
                || self.has_kind(at - 1, Tok::LParen)
                || self.is(at - 1, "ADD"))
            && (self.is_any(at + 1, &["INDEX", "KEY"])
                || starts_key(at + 1)
                || (starts_key(at + 2) && self.is_identifier(at + 1)))
    }

    /// Returns the position of the comma, parenthesis or partitioning clause that ends an item of a list, or
    /// the number of tokens.
    fn item_end(&self, start: usize) -> usize {
        let mut depth = 0;
        let ends_item = |at: &usize| {
            depth += i32::from(self.has_kind(*at, Tok::LParen)) - i32::from(self.has_kind(*at, Tok::RParen));
            let is_partitioning =
                self.is(*at, "PARTITION") || (self.is(*at, "REMOVE") && self.is(at + 1, "PARTITIONING"));
            depth < 0 || (depth == 0 && (self.has_kind(*at, Tok::Comma) || is_partitioning))
        };
        (start..self.end()).find(ends_item).unwrap_or(self.end())
    }

    /// Extends an item of a list by one of the commas around it. `ADD (item)` counts as a whole.
    fn item_with_comma(&self, mut item: Range<usize>) -> Range<usize> {
        if self.has_kind(item.start - 1, Tok::LParen)
            && self.has_kind(item.end, Tok::RParen)
            && self.is(item.start - 2, "ADD")
        {
            item = item.start - 2..item.end + 1;
        }
        let is_kept = |at: &usize| self.replacement(*at).is_none_or(|text| !text.trim().is_empty());
        match (0..item.start).rev().find(is_kept).filter(|at| self.has_kind(*at, Tok::Comma)) {
            Some(comma) => comma..item.end,
            None => item.start..item.end + usize::from(self.has_kind(item.end, Tok::Comma)),
        }
    }

    fn remove_item(&mut self, item: Range<usize>) {
        let item = self.item_with_comma(item);
        let space = if self.has_kind(item.start, Tok::Comma) { "" } else { " " };
        self.replace(item, space);
    }

    /// Makes the definer of a view or stored program explicit.
    pub fn set_definer(&mut self, current: &AccountName) {
        let Some(object) = self.object_position() else { return };
        if (0..object).any(|at| self.is(at, "DEFINER") && self.has_kind(at + 1, Tok::Eq)) {
            return self.resolve_current_user(0..object, current);
        }
        let at = (0..object).find(|at| self.is(*at, "SQL")).unwrap_or(object);
        self.editor.prepend(at, &format!("DEFINER={} ", current.quoted()));
    }

    /// Adds a clause after the last token, and before any comments that follow it.
    pub fn add_clause(&mut self, clause: &str) {
        self.editor.append(self.editor.end().saturating_sub(1), clause);
    }

    /// Returns the text of an account statement with the password hashes in `accounts` instead of passwords.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid statement.
    pub fn without_passwords(mut self, accounts: &AccountSet, current: &AccountName) -> Result<String> {
        let name = |account: &AccountRef| crate::account_name::resolve(account, current, accounts);
        match parse_one(self.source(), self.options())?.statement {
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
                    let clause = (from..self.end()).find_map(|at| self.secret_clause(at));
                    let clause = clause.ok_or_else(|| Error::internal("an IDENTIFIED clause is missing"))?;
                    from = clause.end;
                    let is_only_plugin =
                        option.password.is_none() && option.hash.is_none() && !option.random_password;
                    if is_only_plugin {
                        // Only the REPLACE clause is secret.
                        self.replace(clause.end - 2..clause.end, String::new())
                    } else {
                        self.replace(clause, self.identified(accounts, &name(account)))
                    }
                }
            }
            _ => {}
        }
        self.resolve_current_user(0..self.end(), current);
        self.hide_clauses(extension_spans(self.source(), self.options()).clauses);
        Ok(self.finish())
    }

    /// Returns the clause that makes a global GRANT pass on the partial revokes of its grantor on a replica,
    /// or else an empty string.
    ///
    /// # Errors
    ///
    /// Fails if the text is not a valid statement.
    pub fn grantor_clause(&self, grantor: &SecurityContext) -> Result<String> {
        if grantor.grants.restrictions.is_empty() {
            return Ok(String::new());
        }
        let statement = parse_one(self.source(), self.options())?.statement;
        if !matches!(statement, Statement::Grant(Grant { level: GrantLevel::Global, as_user: None, .. })) {
            return Ok(String::new());
        }
        let roles: Vec<String> = grantor.roles.iter().map(AccountName::quoted).collect();
        let roles = if roles.is_empty() { "NONE".to_owned() } else { roles.join(",") };
        Ok(format!(" AS {} WITH ROLE {roles}", grantor.account.quoted()))
    }

    /// Matches `IDENTIFIED [WITH plugin] [BY … | AS …] [REPLACE …]` with at least one of the last two parts.
    fn secret_clause(&self, start: usize) -> Option<Range<usize>> {
        if !self.is(start, "IDENTIFIED") {
            return None;
        }
        let secret = start + if self.is(start + 1, "WITH") { 3 } else { 1 };
        let mut end = secret;
        if self.is_any(end, &["BY", "AS"]) {
            end += if self.is(end + 1, "RANDOM") { 3 } else { 2 };
        }
        if self.is(end, "REPLACE") {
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
            Ok(text) if self.options().no_backslash_escapes => format!("'{}'", text.replace('\'', "''")),
            Ok(text) => quote(text),
            Err(_) => format!("0x{}", hex::encode_upper(auth)),
        };
        format!("IDENTIFIED WITH '{}' AS {hash}", plugin.name())
    }

    /// Returns the comments of the statement.
    pub fn into_comments(mut self) -> String {
        self.replace(0..self.end(), "");
        self.finish()
    }

    /// Returns the rewritten text.
    pub fn finish(&self) -> String {
        self.statement_string().trim_ascii_end().to_owned()
    }
}

/// Returns a statement without the semicolons before and after it, which the parser skips.
fn without_semicolons(sql: &[u8], options: ParseOptions) -> &[u8] {
    let is_semicolon = |token: &Token| token.kind == Tok::Semicolon;
    let start = tokenize(sql, options).take_while(is_semicolon).last().map_or(0, |token| token.end);
    let sql = &sql[start..];
    let mut end = None;
    for token in tokenize(sql, options) {
        end = if is_semicolon(&token) { end.or(Some(token.start)) } else { None };
    }
    &sql[..end.unwrap_or(sql.len())]
}

fn has_secret(option: &AuthOption) -> bool {
    option.password.is_some() || option.hash.is_some() || option.random_password || option.replace.is_some()
}
