//! Reads the source's accounts and roles as statements for the copy.
//!
//! The statements hold password hashes, so no message may quote them.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_parser::lexer::{Lexer, Tok};

use super::source::{Flavor, Source, text};
use crate::error::{Error, Result};
use crate::mariadb::{self, Context, Report};
use crate::remote::{client_error, error_code, literal};

/// The users that belong to a server or its provider, besides those whose names begin with `mysql.`.
const SYSTEM_USERS: [&str; 6] = ["", "mariadb.sys", "PUBLIC", "debian-sys-maint", "rdsadmin", "rdsrepladmin"];
const SYNTAX_ERROR: u16 = 1064;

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

/// Returns the quoted name of an account.
pub fn account_name(user: &str, host: &str) -> String {
    let host = if host.is_empty() { "%".to_owned() } else { host.to_lowercase() };
    format!("{}@{}", literal(user), literal(&host))
}

/// Reads the accounts as they are now, except for the server's own. Also returns lines on what was skipped or
/// translated. Fails with `Import` if they cannot be listed.
pub async fn export(source: &Source) -> Result<(Vec<Account>, Vec<String>)> {
    let (mut conn, is_mariadb) = (source.connect().await?, source.flavor == Flavor::Mariadb);
    let names: Vec<(String, String)> = conn.query("SELECT user, host FROM mysql.user ORDER BY 1, 2").await?;
    let (mut accounts, mut notes, mut report) = (Vec::new(), Vec::new(), Report::default());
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
    let create: Option<Vec<u8>> = match is_role {
        true => Some(format!("CREATE ROLE {name}").into_bytes()),
        false => conn.query_first(format!("SHOW CREATE USER {name}")).await?,
    };
    let grants: Vec<Row> = conn.query(format!("SHOW GRANTS FOR {name}")).await?;
    Ok((create.unwrap_or_default(), grants.iter().map(|row| text(row, 0).into_bytes()).collect()))
}

fn translate(statement: &[u8], report: &mut Report) -> Vec<Vec<u8>> {
    match mariadb::translate(statement, Context::default()) {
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
    let (mut lexer, mut follows_require) = (Lexer::new(create, false, true), false);
    loop {
        let token = lexer.next_token();
        match (token.kind, &create[token.start..token.end]) {
            (Tok::Eof | Tok::Error, _) => return false,
            (Tok::Word, b"X509" | b"SUBJECT" | b"ISSUER" | b"CIPHER") if follows_require => return true,
            (_, word) => follows_require = word == b"REQUIRE",
        }
    }
}

/// Turns the DEFAULT ROLE clause of a CREATE USER into a statement of its own, because the roles may not
/// exist yet.
fn split_default_roles(create: &[u8], name: &str) -> (Vec<u8>, Option<Vec<u8>>) {
    let (mut lexer, mut start) = (Lexer::new(create, false, true), None);
    loop {
        let token = lexer.next_token();
        match (token.kind, &create[token.start..token.end], start) {
            (Tok::Eof | Tok::Error, ..) | (Tok::Word, b"REQUIRE", None) => return (create.to_vec(), None),
            (Tok::Word, b"DEFAULT", None) => start = Some(token.start),
            (Tok::Word, b"REQUIRE", Some(start)) => {
                let parts: [&[u8]; 4] = [b"SET ", &create[start..token.start], b"TO ", name.as_bytes()];
                return ([&create[..start], &create[token.start..]].concat(), Some(parts.concat()));
            }
            _ => {}
        }
    }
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

    #[test]
    fn certificate_requirements_are_recognized() {
        assert!(requires_certificate(b"CREATE USER u REQUIRE X509"));
        assert!(requires_certificate(b"CREATE USER u REQUIRE ISSUER '/CN=ca'"));
        assert!(!requires_certificate(b"CREATE USER 'REQUIRE X509' REQUIRE SSL PASSWORD REQUIRE CURRENT"));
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
}
