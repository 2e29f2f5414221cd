//! Accounts, roles and grants.

use rutile_parser::lexer::Tok;

use super::head::Head;
use super::rewrite::{Origin, Rewrite};

const NATIVE: &str = "IDENTIFIED WITH mysql_native_password";
/// A hash to which no password is known.
const NO_LOGIN: &str = "*0000000000000000000000000000000000000000";

/// MariaDB's privileges, and the ones that allow the same in MySQL. `USAGE` allows nothing.
const PRIVILEGES: [(&str, &str); 14] = [
    ("BINLOG ADMIN", "BINLOG_ADMIN"),
    ("BINLOG MONITOR", "REPLICATION CLIENT"),
    ("BINLOG REPLAY", "USAGE"),
    ("CONNECTION ADMIN", "CONNECTION_ADMIN"),
    ("DELETE HISTORY", "USAGE"),
    ("FEDERATED ADMIN", "USAGE"),
    ("READ_ONLY ADMIN", "USAGE"),
    ("REPLICA MONITOR", "REPLICATION CLIENT"),
    ("REPLICATION MASTER ADMIN", "USAGE"),
    ("REPLICATION REPLICA", "REPLICATION SLAVE"),
    ("REPLICATION SLAVE ADMIN", "REPLICATION_SLAVE_ADMIN"),
    ("SET USER", "SET_ANY_DEFINER"),
    ("SHOW CREATE ROUTINE", "USAGE"),
    ("SLAVE MONITOR", "REPLICATION CLIENT"),
];

/// Translates a statement whose subject is an account or a role.
pub(super) fn translate(sql: &mut Rewrite<'_>, head: &Head) {
    if matches!(head.verb.as_str(), "grant" | "revoke") {
        grant(sql, head);
        return;
    }
    for at in head.name.end..sql.end() {
        if sql.is(at, "IDENTIFIED") {
            authentication(sql, at);
        } else if sql.are(at, &["WITH", "ADMIN"]) {
            sql.remove(at..sql.end());
        } else if sql.is(at, "MAX_STATEMENT_TIME") {
            let is_only_limit = sql.is(at - 1, "WITH") && !sql.word(at + 2).starts_with("max_");
            sql.remove(at - usize::from(is_only_limit)..at + 2);
            sql.warn(None, "the MAX_STATEMENT_TIME of an account is removed");
        }
    }
}

/// Translates `SET PASSWORD`, which MariaDB logs with the hash, and `SET DEFAULT ROLE`.
pub(super) fn translate_set(sql: &mut Rewrite<'_>) {
    if sql.are(1, &["PASSWORD", "FOR"]) {
        let equals = sql.name_span(3).end;
        if sql.kind(equals + 1) == Tok::Str {
            let clause = format!(" {}", with_hash(sql, equals + 1));
            sql.replace(0..3, "ALTER USER");
            sql.replace(equals..equals + 2, &clause);
        }
    } else if sql.are(1, &["DEFAULT", "ROLE"]) && sql.is(4, "FOR") {
        sql.replace(4..5, "TO");
    }
}

/// Returns the clause for the password hash at a position.
fn with_hash(sql: &mut Rewrite<'_>, at: usize) -> String {
    let hash = sql.name(at).unwrap_or_default();
    let digits = hash.strip_prefix('*').unwrap_or_default();
    if hash.is_empty() || (digits.len() == 40 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())) {
        return format!("{NATIVE} AS '{hash}'");
    }
    without_login(sql)
}

fn without_login(sql: &mut Rewrite<'_>) -> String {
    sql.warn(
        None,
        "an account without a mysql_native_password hash cannot log in until it gets a new password",
    );
    format!("{NATIVE} AS '{NO_LOGIN}'")
}

/// Translates the `IDENTIFIED` clause at a position.
fn authentication(sql: &mut Rewrite<'_>, start: usize) {
    if sql.are(start + 1, &["BY", "PASSWORD"]) {
        let clause = with_hash(sql, start + 3);
        sql.replace(start..start + 4, &clause);
        return;
    }
    // `VIA plugin [USING secret] [OR plugin …]`
    let mut end = start + 1;
    let mut clause = None;
    while (end == start + 1 && sql.is_any(end, &["VIA", "WITH"])) || sql.is(end, "OR") {
        let is_native =
            sql.name(end + 1).is_some_and(|name| name.eq_ignore_ascii_case("mysql_native_password"));
        let secret = sql.is_any(end + 2, &["USING", "AS"]).then_some(end + 3);
        let is_password = secret.is_some_and(|at| sql.is(at, "PASSWORD"));
        if is_native && clause.is_none() {
            clause = Some(match secret {
                Some(at) if is_password => format!("{NATIVE} BY {}", sql.text(at + 2..at + 3)),
                Some(at) => with_hash(sql, at),
                None => NATIVE.to_owned(),
            });
        } else {
            sql.warn(None, "authentication methods other than mysql_native_password are removed");
        }
        end = secret.map_or(end + 2, |at| if is_password { sql.after(at + 1) } else { at + 1 });
    }
    if end > start + 1 {
        let clause = clause.unwrap_or_else(|| without_login(sql));
        sql.replace(start..end, &clause);
    }
}

fn grant(sql: &mut Rewrite<'_>, head: &Head) {
    let is_public = head.name.len() == 1
        && sql.name(head.name.start).is_some_and(|name| name.eq_ignore_ascii_case("public"));
    if is_public || sql.is(1, "PROXY") {
        sql.is_skipped = true;
        sql.warn(None, "grants to PUBLIC and grants of PROXY are left out");
        return;
    }
    // Without ON, the statement grants a role.
    let Some(on) = sql.find(1..head.name.start, &["ON"]) else { return };
    for privilege in sql.items(1..on) {
        let name = privilege.clone().map(|at| sql.word(at)).collect::<Vec<_>>().join(" ");
        let Some((old, new)) = PRIVILEGES.into_iter().find(|(old, _)| old.eq_ignore_ascii_case(&name)) else {
            continue;
        };
        sql.replace(privilege, new);
        match new {
            "USAGE" => sql.warn(None, &format!("privilege {old} is left out")),
            _ => sql.note(None, &format!("privilege {old} becomes {new}")),
        }
    }
    // SHOW GRANTS repeats the options of CREATE USER.
    let Some(options) = sql.find(head.name.end..sql.end(), &["IDENTIFIED", "REQUIRE", "WITH"]) else {
        return;
    };
    if sql.are(options, &["WITH", "GRANT", "OPTION"]) && options + 3 == sql.end() {
        return;
    }
    if sql.context.origin == Origin::Binlog {
        sql.refuse("GRANT cannot create or change an account");
    }
    let may_grant = sql.find(options..sql.end(), &["GRANT"]).is_some();
    sql.replace(options..sql.end(), if may_grant { "WITH GRANT OPTION" } else { "" });
}
