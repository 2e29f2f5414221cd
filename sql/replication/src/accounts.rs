//! Reads the source's accounts and roles as statements for the copy.
//!
//! The statements hold password hashes, so no message may quote them.

use std::collections::BTreeSet;

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_mariadb::{Context, Report};
use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Tok, tokenize};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::{client_error, error_code, literal};

use super::grants::{GRANT_OPTION, Privilege, is_partial_revoke, words};
use super::source::{Flavor, Source, text};

/// The users that belong to a server or its provider, besides those whose names begin with `mysql.`.
const SYSTEM_USERS: [&str; 6] = ["", "mariadb.sys", "PUBLIC", "debian-sys-maint", "rdsadmin", "rdsrepladmin"];
const SYNTAX_ERROR: u16 = 1064;
/// The clauses of CREATE USER that one server shows and another implies, as [`words`] spells them.
const DEFAULT_CLAUSES: [&str; 7] = [
    " IDENTIFIED WITH `caching_sha2_password",
    " REQUIRE NONE",
    " PASSWORD EXPIRE DEFAULT",
    " ACCOUNT UNLOCK",
    " PASSWORD HISTORY DEFAULT",
    " PASSWORD REUSE INTERVAL DEFAULT",
    " PASSWORD REQUIRE CURRENT DEFAULT",
];

/// An account or a role.
#[derive(Clone, Default)]
pub struct Account {
    pub user: String,
    /// The quoted `user@host` that it has on the copy.
    pub name: String,
    /// The statements that create it. Empty if it cannot be read or translated.
    pub create: Vec<Vec<u8>>,
    /// The statements that give it its privileges and roles, once all accounts exist.
    pub grants: Vec<Vec<u8>>,
}

impl Account {
    /// Reads an account of the copy, by its quoted name.
    pub async fn of_copy(copy: &mut Conn, name: &str) -> Result<Account> {
        let create: Option<Vec<u8>> = copy.query_first(format!("SHOW CREATE USER {name}")).await?;
        let rows: Vec<Row> = copy.query(format!("SHOW GRANTS FOR {name}")).await?;
        let (create, default_roles) = split_default_roles(&create.unwrap_or_default(), name);
        let grants = rows.iter().map(|row| text(row, 0).into_bytes()).chain(default_roles).collect();
        Ok(Account { name: name.to_owned(), create: vec![create], grants, ..Account::default() })
    }

    pub fn has_partial_revokes(&self) -> bool {
        self.grants.iter().any(|grant| is_partial_revoke(grant))
    }

    pub fn is_locked(&self) -> bool {
        self.definition().contains(" ACCOUNT LOCK")
    }

    /// Returns whether the account becomes `wanted` by those of its grants that do not [affect partial
    /// revokes](crate::grants::affects_partial_revokes), or by all if it has none. A difference in spelling
    /// makes the answer `false`.
    pub fn can_become(&self, wanted: &Account) -> bool {
        let has = self.privileges();
        let needs = wanted.privileges();
        let is_implied = |own: &Privilege| {
            let all = Privilege {
                is_revoked: false,
                name: "ALL PRIVILEGES".to_owned(),
                object: own.object.clone(),
            };
            !own.is_revoked && own.name != GRANT_OPTION && needs.contains(&all)
        };
        let lacks_restricted = needs.difference(&has).any(Privilege::affects_partial_revokes);
        self.definition() == wanted.definition()
            && has.difference(&needs).all(is_implied)
            && !(wanted.has_partial_revokes() && lacks_restricted)
    }

    /// Returns what the CREATE statement says besides the name and the defaults.
    fn definition(&self) -> String {
        let words: Vec<String> = self.create.iter().flat_map(|statement| words(statement)).collect();
        if words.get(1).is_some_and(|word| word == "ROLE") {
            return " PASSWORD EXPIRE ACCOUNT LOCK".to_owned();
        }
        let clauses = words.iter().skip(2).skip_while(|word| word.starts_with('`'));
        let text = clauses.fold(String::new(), |text, word| text + " " + word);
        let text = text.replace(" MYSQL_NATIVE_PASSWORD", " `mysql_native_password");
        DEFAULT_CLAUSES.iter().fold(text, |text, clause| text.replace(clause, ""))
    }

    fn privileges(&self) -> BTreeSet<Privilege> {
        self.grants.iter().flat_map(|grant| Privilege::list(grant)).collect()
    }
}

/// Makes a CREATE USER create a locked account.
pub fn locked(create: &[u8]) -> Vec<u8> {
    let comment = tokenize(create, ParseOptions::default()).find(|token| {
        token.kind == Tok::Word && matches!(&create[token.start..token.end], b"ATTRIBUTE" | b"COMMENT")
    });
    let end = comment.map_or(create.len(), |token| token.start);
    let parts: [&[u8]; 3] = [&create[..end], b" ACCOUNT LOCK ", &create[end..]];
    parts.concat()
}

/// Returns the quoted name of an account.
pub fn account_name(user: &str, host: &str) -> String {
    let host = if host.is_empty() { "%".to_owned() } else { host.to_lowercase() };
    format!("{}@{}", literal(user), literal(&host))
}

/// Reads the accounts as they are now, except for the server's own. Also returns lines on what was skipped or
/// translated. Fails with `Import` if they cannot be listed.
pub async fn export(source: &Source) -> Result<(Vec<Account>, Vec<String>)> {
    let mut conn = source.connect().await?;
    let is_mariadb = source.flavor == Flavor::Mariadb;
    let names: Vec<(String, String)> = conn.query("SELECT user, host FROM mysql.user ORDER BY 1, 2").await?;
    let mut accounts = Vec::new();
    let mut notes = Vec::new();
    let mut report = Report::default();
    for (user, host) in names {
        if SYSTEM_USERS.contains(&user.as_str()) || user.starts_with("mysql.") {
            continue;
        }
        let mut account = Account { name: account_name(&user, &host), user, ..Account::default() };
        let statements = read(&mut conn, &account.user, &host, is_mariadb).await;
        if statements.as_ref().is_ok_and(|(create, _)| requires_certificate(create)) {
            notes.push(format!(
                "warning: account {} requires a client certificate: set tls.ca on every SQL server to the CA \
                 that the source trusts",
                account.name
            ));
        }
        match statements {
            Ok((create, grants)) if is_mariadb => {
                account.create = translate(&create, &mut report);
                for grant in grants {
                    account.grants.extend(translate(&grant, &mut report));
                }
            }
            Ok((create, grants)) => {
                let (create, default_roles) = split_default_roles(&create, &account.name);
                account.create.push(create);
                account.grants.extend(grants.into_iter().chain(default_roles));
            }
            Err(Error::Import(reason)) => notes.push(format!("skipped account {}: {reason}", account.name)),
            Err(error) => return Err(error),
        }
        accounts.push(account);
    }
    notes.extend(report.translations().into_iter().chain(report.refusals()));
    Ok((accounts, notes))
}

/// Reads the CREATE statement and the grants of an account.
async fn read(conn: &mut Conn, user: &str, host: &str, is_mariadb: bool) -> Result<(Vec<u8>, Vec<Vec<u8>>)> {
    // MariaDB's roles have no host.
    let is_role = is_mariadb && host.is_empty();
    let name = if is_role { literal(user) } else { format!("{}@{}", literal(user), literal(host)) };
    let create: Option<Vec<u8>> = if is_role {
        Some(format!("CREATE ROLE {name}").into_bytes())
    } else {
        conn.query_first(format!("SHOW CREATE USER {name}")).await?
    };
    let grants: Vec<Row> = conn.query(format!("SHOW GRANTS FOR {name}")).await?;
    Ok((create.unwrap_or_default(), grants.iter().map(|row| text(row, 0).into_bytes()).collect()))
}

fn translate(statement: &[u8], report: &mut Report) -> Vec<Vec<u8>> {
    match rutile_mariadb::translate(statement, Context::default()) {
        Ok(translation) => {
            report.add(&translation);
            translation.statements
        }
        Err(refusal) => {
            report.add_refusal("skipped", &refusal);
            Vec::new()
        }
    }
}

/// Returns whether a CREATE USER demands more than an encrypted connection.
fn requires_certificate(create: &[u8]) -> bool {
    let mut follows_require = false;
    for token in tokenize(create, ParseOptions::default()) {
        match (token.kind, &create[token.start..token.end]) {
            (Tok::Word, b"X509" | b"SUBJECT" | b"ISSUER" | b"CIPHER") if follows_require => return true,
            (_, word) => follows_require = word == b"REQUIRE",
        }
    }
    false
}

/// Turns the DEFAULT ROLE clause of a CREATE USER into a statement of its own, because the roles may not
/// exist yet.
fn split_default_roles(create: &[u8], name: &str) -> (Vec<u8>, Option<Vec<u8>>) {
    let mut start = None;
    for token in tokenize(create, ParseOptions::default()) {
        match (token.kind, &create[token.start..token.end], start) {
            (Tok::Word, b"REQUIRE", None) => break,
            (Tok::Word, b"DEFAULT", None) => start = Some(token.start),
            (Tok::Word, b"REQUIRE", Some(start)) => {
                let parts: [&[u8]; 4] = [b"SET ", &create[start..token.start], b"TO ", name.as_bytes()];
                return ([&create[..start], &create[token.start..]].concat(), Some(parts.concat()));
            }
            _ => {}
        }
    }
    (create.to_vec(), None)
}

/// Runs one of an account's statements. If the server rejects it, returns the error's number and a text
/// without hashes.
pub async fn try_statement(copy: &mut Conn, statement: &[u8]) -> Result<Option<(u16, String)>> {
    let Err(error) = copy.query_drop(statement).await else { return Ok(None) };
    match (error_code(&error), client_error(&error)) {
        (SYNTAX_ERROR, _) => Ok(Some((SYNTAX_ERROR, "unsupported syntax".to_owned()))),
        (code, Error::Import(reason)) => Ok(Some((code, reason))),
        (_, error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grants::{affects_partial_revokes, has_any};

    #[test]
    fn certificate_requirements_are_recognized() {
        assert!(requires_certificate(b"CREATE USER u REQUIRE X509"));
        assert!(requires_certificate(b"CREATE USER u REQUIRE ISSUER '/CN=ca'"));
        assert!(!requires_certificate(b"CREATE USER 'REQUIRE X509' REQUIRE SSL PASSWORD REQUIRE CURRENT"));
    }

    fn account(create: &str, grants: &[&str]) -> Account {
        let grants = grants.iter().map(|grant| grant.as_bytes().to_vec()).collect();
        Account { create: vec![create.as_bytes().to_vec()], grants, ..Account::default() }
    }

    #[test]
    fn an_account_is_kept_unless_it_must_lose_something() {
        let shown =
            "CREATE USER `u`@`%` IDENTIFIED WITH 'mysql_native_password' AS '*A' REQUIRE NONE ACCOUNT UNLOCK";
        let create = "CREATE USER 'u'@'%' IDENTIFIED WITH mysql_native_password AS '*A'";
        let own =
            account(shown, &["GRANT USAGE ON *.* TO `u`@`%`", "GRANT SELECT, INSERT ON `d`.* TO `u`@`%`"]);
        for (grant, is_kept) in [
            ("GRANT INSERT, SELECT, DELETE ON `d`.* TO 'u'@'%'", true),
            ("GRANT ALL PRIVILEGES ON `d`.* TO 'u'@'%'", true),
            ("GRANT SELECT ON `d`.* TO 'u'@'%'", false),
            ("GRANT SELECT, INSERT ON `D`.* TO 'u'@'%'", false),
        ] {
            assert_eq!(own.can_become(&account(create, &[grant])), is_kept, "{grant}");
        }
        assert!(!account(shown, &[]).can_become(&account(&create.replace("*A", "*B"), &[])));
        let restricted = ["GRANT SELECT ON *.* TO `u`@`%`", "REVOKE SELECT ON `d`.* FROM `u`@`%`"];
        assert!(restricted.iter().all(|grant| affects_partial_revokes(grant.as_bytes())));
        assert!(account(shown, &restricted).can_become(&account(create, &restricted)));
        assert!(!account(shown, &restricted[..1]).can_become(&account(create, &restricted)));
        assert!(!account(shown, &restricted).can_become(&account(create, &restricted[..1])));
    }

    #[test]
    fn the_lock_precedes_the_attributes() {
        assert_eq!(locked(b"CREATE USER u ATTRIBUTE '{}'"), b"CREATE USER u  ACCOUNT LOCK ATTRIBUTE '{}'");
        assert!(account("CREATE ROLE 'r'", &[]).is_locked() && !account("CREATE USER `u`", &[]).is_locked());
    }

    #[test]
    fn default_roles_are_set_afterwards() {
        let plain = "CREATE USER `DEFAULT`@`%` IDENTIFIED WITH 'p' AS 'DEFAULT' REQUIRE NONE PASSWORD EXPIRE DEFAULT \
                     PASSWORD REQUIRE CURRENT DEFAULT";
        assert_eq!(split_default_roles(plain.as_bytes(), "u"), (plain.as_bytes().to_vec(), None));
        let with_roles = plain.replace("REQUIRE NONE", "DEFAULT ROLE `r`@`%`,`s`@`%` REQUIRE NONE");
        let expected = b"SET DEFAULT ROLE `r`@`%`,`s`@`%` TO u".to_vec();
        assert_eq!(
            split_default_roles(with_roles.as_bytes(), "u"),
            (plain.as_bytes().to_vec(), Some(expected))
        );
    }

    #[test]
    fn privileges_match_by_whole_name_and_level() {
        let grants =
            ["GRANT SELECT, REPLICATION SLAVE ADMIN ON *.* TO u", "GRANT ALL PRIVILEGES ON `d`.* TO u"];
        let grants = grants.map(str::to_owned);
        assert!(!has_any(&grants, &["REPLICATION SLAVE"], true));
        assert!(has_any(&grants, &["SUPER", "SELECT"], true) && has_any(&grants, &["LOCK TABLES"], false));
    }
}
