//! Decides whether a logged statement may be sent to the source.
//!
//! Servers disagree about which comments they execute. A statement is therefore rebuilt from its tokens, and
//! that text is both checked and sent. The checks look at tokens, so they also hold for syntax that the
//! parser does not know.

use std::collections::HashSet;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::ParseOptions;
use rutile_parser::ast::Function;
use rutile_parser::keywords::keyword;
use rutile_parser::lexer::{Lexer, MarkupKind, Tok, Token, is_ident_byte, tokenize};
use rutile_parser::text::charset::has_ambiguous_bytes;
use rutile_replication::grants::{has_any, is_partial_revoke};
use rutile_replication::source::{Source, text};
use rutile_schema::model::replica::is_system_database;
use rutile_transfer::error::Result;
use rutile_types::Charset;

pub const SIDE_EFFECTS: &str = "could write, lock or wait";
pub const SYSTEM_TABLES: &str = "read system tables or databases that are not followed";
const UNCLEAR: &str = "are not clearly one statement";

/// Built-in functions that wait, lock, change the server or read its files.
const UNSAFE_FUNCTIONS: &str = "benchmark binlog_gtid_pos get_lock lastval load_file master_gtid_wait master_pos_wait \
    nextval release_all_locks release_lock setval sleep source_pos_wait uuid_short wait_for_executed_gtid_set \
    wait_until_sql_thread_after_gtids wsrep_sync_wait_upto_gtid";
/// Functions whose result depends on chance, the session or the server.
const VOLATILE_FUNCTIONS: &str = "any_value connection_id current_role current_user database encrypt found_rows \
    icu_version is_free_lock is_used_lock last_insert_id ps_current_thread_id ps_thread_id rand random_bytes \
    roles_graphml row_count session_user sys_guid sysdate system_user user uuid uuid_v4 uuid_v7 version";
/// Words that neither a view nor a stored function may contain.
const UNSAFE_VIEW_WORDS: &str = "information_schema lock mysql performance_schema share sys update";
/// Further words that a stored function may not contain.
const UNSAFE_PROGRAM_WORDS: &str = "alter binlog call change charset commit create delete drop dumpfile execute flush \
    global grant insert install kill load names next outfile password persist persist_only prepare purge release \
    replace reset revoke role rollback savepoint session shutdown start stop transaction truncate uninstall xa";

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|other| other == word)
}

/// One statement without comments, and its tokens.
pub struct Lexed {
    pub sql: Vec<u8>,
    pub tokens: Vec<Token>,
    /// For each token, the word or quoted name in lower case, or else the empty text.
    names: Vec<String>,
}

/// Returns the first word of a statement in lower case, after any parentheses.
pub fn first_word(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let first = tokenize(sql, options).find(|token| token.kind != Tok::LParen);
    first.map(|token| sql[token.start..token.end].to_ascii_lowercase()).unwrap_or_default()
}

impl Lexed {
    /// Fails unless every server splits the text into the same tokens of one statement. `charset` is the
    /// client's.
    pub fn new(
        logged: &[u8],
        options: ParseOptions,
        charset: &str,
    ) -> std::result::Result<Lexed, &'static str> {
        if Charset::from_name(charset).is_ok_and(has_ambiguous_bytes) && !logged.is_ascii() {
            return Err(UNCLEAR);
        }
        // Without what MariaDB executes, it would be another statement.
        let markup = Lexer::new(logged, options).with_mariadb_comments().markup();
        if markup.iter().any(|markup| markup.kind == MarkupKind::MariadbOpening) {
            return Err(UNCLEAR);
        }
        let mut found: Vec<Token> = tokenize(logged, options).collect();
        while found.last().is_some_and(|token| token.kind == Tok::Semicolon) {
            found.pop();
        }
        let mut sql = Vec::new();
        let mut tokens = Vec::new();
        let mut names = Vec::new();
        let mut end = 0;
        for token in found {
            let gap = &logged[end..token.start];
            let bytes = &logged[token.start..token.end];
            let name = match token.kind {
                Tok::Error | Tok::Semicolon | Tok::Param => return Err(UNCLEAR),
                // Other character sets have spaces and control characters outside ASCII.
                Tok::Word | Tok::UserVar if !bytes.is_ascii() && !charset.starts_with("utf8") => {
                    return Err(UNCLEAR);
                }
                Tok::Word => bytes,
                Tok::QuotedIdent => &bytes[1..bytes.len() - 1],
                _ => &bytes[..0],
            };
            if !gap.is_empty() && !sql.is_empty() {
                sql.push(b' ');
            }
            tokens.push(Token { kind: token.kind, start: sql.len(), end: sql.len() + bytes.len() });
            names.push(String::from_utf8_lossy(name).to_lowercase());
            sql.extend_from_slice(bytes);
            end = token.end;
        }
        // The space that replaces the comment in `1--/**/1` would begin another one.
        let is_same = tokenize(&sql, options).eq(tokens.iter().copied());
        if is_same { Ok(Lexed { sql, tokens, names }) } else { Err(UNCLEAR) }
    }

    pub fn is(&self, at: usize, kind: Tok) -> bool {
        self.tokens.get(at).is_some_and(|token| token.kind == kind)
    }

    /// Returns the unquoted word at a position in lower case, or else the empty text.
    pub fn word(&self, at: usize) -> &str {
        if self.is(at, Tok::Word) { &self.names[at] } else { "" }
    }

    pub fn has_word(&self, word: &str) -> bool {
        (0..self.tokens.len()).any(|at| self.word(at) == word)
    }

    /// Returns the text from the first of some tokens to the last.
    pub fn text(&self, first: usize, last: usize) -> &[u8] {
        &self.sql[self.tokens[first].start..self.tokens[last].end]
    }

    /// Returns the user variables, with their `@`. Fails if a name is unusual.
    pub fn variables(&self) -> std::result::Result<Vec<String>, &'static str> {
        let mut names = Vec::new();
        for at in (0..self.tokens.len()).filter(|at| self.is(*at, Tok::UserVar)) {
            let name = &self.text(at, at)[1..];
            if name.is_empty()
                || !name.is_ascii()
                || !name.iter().all(|byte| is_ident_byte(*byte) || *byte == b'.')
            {
                return Err(UNCLEAR);
            }
            names.push(format!("@{}", String::from_utf8_lossy(name).to_lowercase()));
        }
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Returns the ORDER BY and LIMIT clauses.
    pub fn clauses(&self) -> Clauses {
        let mut is_ordered = vec![false];
        let mut limits = Vec::new();
        for (at, token) in self.tokens.iter().enumerate() {
            let depth = is_ordered.len() - 1;
            let before = at.wrapping_sub(1);
            match (token.kind, self.word(at)) {
                (Tok::LParen, _) => is_ordered.push(false),
                (Tok::RParen, _) if depth > 0 => is_ordered.truncate(depth),
                _ if self.is(before, Tok::Dot) || self.word(before) == "for" => {}
                (_, "order") => is_ordered[depth] = true,
                (_, "limit") => {
                    limits.push(LimitClause {
                        start: token.start,
                        is_ordered: is_ordered[depth],
                        is_nested: depth > 0,
                    });
                }
                _ => {}
            }
        }
        Clauses { is_ordered: is_ordered[0], limits }
    }
}

/// The ORDER BY and LIMIT clauses of a query.
pub struct Clauses {
    /// Whether the outermost query has an ORDER BY.
    pub is_ordered: bool,
    pub limits: Vec<LimitClause>,
}

pub struct LimitClause {
    /// The offset of the word LIMIT.
    pub start: usize,
    pub is_ordered: bool,
    pub is_nested: bool,
}

/// The features that a harmless statement uses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub is_volatile: bool,
    /// A function that is neither built into Rutile nor stored. Nothing is known about its effects.
    pub calls_unknown: bool,
    pub calls_stored: bool,
    /// A table that snapshots do not cover.
    pub is_unversioned: bool,
}

/// The source's views, functions and tables, by their names in lower case. Objects of the same name in
/// different databases are not distinguished. At worst, more statements are skipped than necessary.
#[derive(Default)]
pub struct Objects {
    stored_functions: HashSet<String>,
    unsafe_functions: HashSet<String>,
    unsafe_views: HashSet<String>,
    volatile: HashSet<String>,
    unversioned: HashSet<String>,
}

/// A view or stored function.
struct Definition {
    name: String,
    is_function: bool,
    body: String,
    /// The words of the body. Servers do not escape its literals reliably, so their words count too.
    words: HashSet<String>,
}

impl Definition {
    fn new(name: &str, is_function: bool, body: &str) -> Definition {
        let body = body.to_lowercase().replace("replace(", "(").replace("insert(", "(");
        let words = body.split(|letter: char| letter.is_ascii() && !is_ident_byte(letter as u8));
        // A word can directly follow the version of a comment.
        let words =
            words.flat_map(|word| [word, word.trim_start_matches(|letter: char| letter.is_ascii_digit())]);
        let words = words.map(str::to_owned).collect();
        Definition { name: name.to_lowercase(), is_function, body, words }
    }

    fn names_any(&self, names: &HashSet<String>) -> bool {
        let is_named = |name: &String| {
            if name.bytes().all(is_ident_byte) {
                self.words.contains(name)
            } else {
                self.body.contains(name.as_str()) || name.contains('`')
            }
        };
        names.iter().any(is_named)
    }

    fn has_any(&self, list: &str) -> bool {
        list.split(' ').any(|word| self.words.contains(word))
    }

    fn is_unsafe(&self, is_variable: impl Fn(&str) -> bool) -> bool {
        let sets_variable =
            || self.words.contains("set") && self.words.iter().any(|word| is_variable(word.as_str()));
        self.body.is_empty()
            || self.has_any(UNSAFE_FUNCTIONS)
            || self.has_any(UNSAFE_VIEW_WORDS)
            || (self.is_function
                && (self.has_any(UNSAFE_PROGRAM_WORDS) || self.body.contains('@') || sets_variable()))
    }

    fn is_volatile(&self) -> bool {
        let is_called = |name: &str| self.words.contains(name) && self.body.contains(&format!("{name}("));
        VOLATILE_FUNCTIONS.split(' ').any(is_called)
            || self.has_any("current_user group_concat json_arrayagg limit")
    }
}

impl Objects {
    pub async fn read(source: &Source, conn: &mut Conn) -> Result<Objects> {
        let grants: Vec<Row> = conn.query("SHOW GRANTS").await?;
        let grants: Vec<String> = grants.iter().map(|row| text(row, 0)).collect();
        let mut sees_all = has_any(&grants, &["SELECT"], true)
            && !grants.iter().any(|grant| is_partial_revoke(grant.as_bytes()));
        let mut objects = Objects::default();
        let mut definitions = Vec::new();
        for query in
            ["SELECT name FROM mysql.func", "SELECT udf_name FROM performance_schema.user_defined_functions"]
        {
            let rows: Vec<Row> = conn.query(query).await.unwrap_or_default();
            objects.unsafe_functions.extend(rows.iter().map(|row| text(row, 0).to_lowercase()));
        }
        for (is_function, query) in [
            (false, "SELECT table_schema, table_name, view_definition FROM information_schema.views"),
            (
                true,
                "SELECT routine_schema, routine_name, routine_definition FROM information_schema.routines \
                 WHERE routine_type = 'FUNCTION'",
            ),
        ] {
            let rows: Vec<Row> = conn.query(query).await?;
            for row in rows.iter().filter(|row| !is_system_database(&text(row, 0))) {
                // The names of functions ignore accents, so their uses could be missed.
                sees_all &= !is_function || text(row, 1).is_ascii();
                definitions.push(Definition::new(&text(row, 1), is_function, &text(row, 2)));
            }
        }
        let query = "SELECT table_schema, table_name FROM information_schema.tables \
                     WHERE table_type <> 'VIEW' AND engine <> 'InnoDB'";
        let rows: Vec<Row> = conn.query(query).await?;
        let tables = rows.iter().filter(|row| !is_system_database(&text(row, 0)));
        objects.unversioned.extend(tables.map(|row| text(row, 1).to_lowercase()));
        objects.add(&definitions, |definition| {
            !sees_all || definition.is_unsafe(|word| source.variables.contains_key(word))
        });
        Ok(objects)
    }

    /// Adds definitions. Each definition inherits the properties of the objects that it names.
    fn add(&mut self, definitions: &[Definition], is_unsafe: impl Fn(&Definition) -> bool) {
        let mut has_grown = true;
        while std::mem::take(&mut has_grown) {
            for definition in definitions {
                let name = || definition.name.clone();
                if definition.is_function {
                    self.stored_functions.insert(name());
                }
                if is_unsafe(definition)
                    || definition.names_any(&self.unsafe_functions)
                    || definition.names_any(&self.unsafe_views)
                {
                    let set = if definition.is_function {
                        &mut self.unsafe_functions
                    } else {
                        &mut self.unsafe_views
                    };
                    has_grown |= set.insert(name());
                }
                if definition.is_volatile() || definition.names_any(&self.volatile) {
                    has_grown |= self.volatile.insert(name());
                }
                if definition.names_any(&self.unversioned) {
                    has_grown |= self.unversioned.insert(name());
                }
            }
        }
    }

    /// Fails if a query or expression could have an effect outside its session.
    pub fn check(&self, lexed: &Lexed) -> std::result::Result<Usage, &'static str> {
        let mut usage = Usage::default();
        for (at, name) in lexed.names.iter().enumerate() {
            let word = lexed.word(at);
            let is_call = !name.is_empty() && lexed.is(at + 1, Tok::LParen);
            let is_qualified = lexed.is(at.wrapping_sub(1), Tok::Dot);
            usage.is_volatile |=
                lexed.is(at, Tok::AtAt) || lexed.is(at, Tok::Assign) || word == "current_user";
            if is_system_database(name) && lexed.is(at + 1, Tok::Dot) {
                return Err(SYSTEM_TABLES);
            }
            let is_stored = is_call && self.stored_functions.contains(name);
            if is_in("delete into lock procedure update", word)
                || matches!((word, lexed.word(at + 1)), ("for", "share") | ("next" | "previous", "value"))
                || name == "nextval"
                || name.contains(['`', '"'])
                || self.unsafe_views.contains(name)
                || (is_call && (is_in(UNSAFE_FUNCTIONS, name) || self.unsafe_functions.contains(name)))
                || (is_call && (!name.is_ascii() || (is_qualified && !is_stored)))
            {
                return Err(SIDE_EFFECTS);
            }
            usage.is_volatile |= self.volatile.contains(name) || (is_call && is_in(VOLATILE_FUNCTIONS, name));
            usage.is_unversioned |= self.unversioned.contains(name);
            usage.calls_stored |= is_stored;
            usage.calls_unknown |=
                is_call && !is_stored && keyword(word).is_none() && !is_built_in(lexed, at);
        }
        Ok(usage)
    }
}

/// Returns whether the name before a parenthesis is a built-in function, or a table with a list of its
/// columns.
fn is_built_in(lexed: &Lexed, at: usize) -> bool {
    const SYNTAX: &str = "cast curdate curtime date_add date_sub extract group_concat json_table json_value mid now \
                          position substr substring sysdate trim";
    let before = at.wrapping_sub(1);
    let after =
        (at + 2..lexed.tokens.len()).find(|at| lexed.is(*at, Tok::RParen) || lexed.is(*at, Tok::LParen));
    let defines_table = after.is_some_and(|end| {
        lexed.is(end, Tok::RParen) && lexed.word(end + 1) == "as" && lexed.is(end + 2, Tok::LParen)
    });
    Function::is_native(&lexed.names[at])
        || is_in(SYNTAX, lexed.word(at))
        || defines_table
        || lexed.is(before, Tok::RParen)
        || lexed.word(before) == "as"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(sql: &str) -> std::result::Result<Usage, &'static str> {
        let definitions = [
            Definition::new("indirect", false, "select `d`.`Bump`() AS `a`"),
            Definition::new("bump", true, "BEGIN /*!50000UPDATE*/ t SET n = 1; RETURN 1; END"),
            Definition::new("hidden", true, ""),
            Definition::new("twice", true, "RETURN REPLACE(x, 'a', 'aa')"),
        ];
        let mut objects = Objects::default();
        objects.add(&definitions, |definition| definition.is_unsafe(|_| false));
        objects.check(&Lexed::new(sql.as_bytes(), ParseOptions::default(), "latin1")?)
    }

    #[test]
    fn effects_are_refused() {
        for sql in [
            "SELECT 1; DROP TABLE t",
            "SELECT 1 /*!50000 INTO OUTFILE 'x' */",
            "SELECT 1 /*M! , SLEEP(9) */ FROM t",
            "SELECT 1--/**/'\n INTO OUTFILE \"x\" #'",
            "SELECT 1\u{a0}INTO\u{a0}OUTFILE 'x'",
            "SELECT (SELECT 1 FROM t FOR SHARE)",
            "SELECT * FROM t LOCK IN SHARE MODE",
            "WITH c AS (SELECT 1) DELETE FROM t",
            "SELECT `sleep` /**/ (1)",
            "SELECT NEXT VALUE FOR s",
            "SELECT * FROM indirect",
            "SELECT hidden()",
            "SELECT other.f()",
        ] {
            assert!(check(sql).is_err(), "{sql}");
        }
    }

    #[test]
    fn reads_are_accepted() {
        for sql in [
            "SELECT SQL_CALC_FOUND_ROWS p.ID, COUNT(*), YEAR(d) FROM p WHERE a IN ('; UPDATE') LIMIT 0, 10;",
            "WITH c (a) AS (SELECT NOW()) SELECT CAST(a AS CHAR(3)) FROM (SELECT * FROM c) d (a)",
        ] {
            assert_eq!(check(sql), Ok(Usage::default()), "{sql}");
        }
        assert!(check("SELECT d.twice(1)").unwrap().calls_stored);
        assert!(
            check("SELECT RAND()").unwrap().is_volatile && check("SELECT novel(1)").unwrap().calls_unknown
        );
        let lexed =
            Lexed::new(b"SELECT /*+ SET_VAR(a = 0) */ 1 /*!99999 x */ -- y", ParseOptions::default(), "utf8");
        assert_eq!(lexed.unwrap().sql, b"SELECT 1");
    }
}
