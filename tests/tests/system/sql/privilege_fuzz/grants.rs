//! A model of MySQL's privilege levels, roles and partial revokes, built from the output of `SHOW GRANTS`.

use std::collections::BTreeSet;

use anyhow::{Context, Result};

use super::ACCOUNT;

/// The pseudo-privilege of having been granted a role.
pub const MEMBER: &str = "MEMBER";
/// The meaning of `ALL PRIVILEGES` for a table.
const TABLE_PRIVILEGES: &str =
    "SELECT,INSERT,UPDATE,DELETE,CREATE,DROP,REFERENCES,INDEX,ALTER,CREATE VIEW,SHOW VIEW,TRIGGER";
/// The privileges that `ALL PRIVILEGES` adds for a database.
const DATABASE_PRIVILEGES: &str =
    "CREATE TEMPORARY TABLES,LOCK TABLES,EXECUTE,CREATE ROUTINE,ALTER ROUTINE,EVENT";

/// The target of a privilege, as a path: a database, a table or routine, and a column. The empty path is the
/// server. The grammar keeps the names of tables and routines distinct, and those of databases and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope(pub Vec<String>);

impl Scope {
    /// Parses a name such as `a.t`, `a.*` or `*.*`.
    pub fn new(name: &str) -> Scope {
        Scope(name.split('.').filter(|part| *part != "*").map(str::to_owned).collect())
    }

    pub fn child(&self, name: &str) -> Scope {
        let mut child = self.clone();
        child.0.push(name.to_owned());
        child
    }

    pub fn database(&self) -> Scope {
        Scope(self.0.iter().take(1).cloned().collect())
    }

    fn contains(&self, other: &Scope) -> bool {
        other.0.starts_with(&self.0)
    }
}

impl std::fmt::Display for Scope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.join("."))
    }
}

/// One privilege of an account or role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grant {
    pub grantee: String,
    pub privilege: String,
    pub scope: Scope,
}

/// The privileges of all observed accounts and roles.
#[derive(Default)]
pub struct Grants {
    granted: BTreeSet<Grant>,
    partially_revoked: BTreeSet<Grant>,
    /// The account under test and all roles that it can activate.
    identities: BTreeSet<String>,
}

impl Grants {
    /// Parses lines of `SHOW GRANTS`, and the value of `mandatory_roles`.
    pub fn parse(lines: &[String], mandatory_roles: &str) -> Result<Grants> {
        let unquote = |text: &str| text.replace('`', "").replace("@%", "");
        let mut grants = Grants::default();
        for line in lines {
            grants.add_line(&unquote(line)).with_context(|| format!("cannot parse {line}"))?;
        }
        let mut pending: Vec<String> = unquote(mandatory_roles).split(',').map(str::to_owned).collect();
        pending.push(ACCOUNT.to_owned());
        while let Some(name) = pending.pop() {
            if grants.identities.insert(name.clone()) {
                let roles =
                    grants.granted.iter().filter(|grant| grant.grantee == name && grant.privilege == MEMBER);
                pending.extend(roles.map(|role| role.scope.to_string()));
            }
        }
        Ok(grants)
    }

    fn add_line(&mut self, line: &str) -> Option<()> {
        let (verb, rest) = line.split_once(' ')?;
        let (subject, recipient) = rest.split_once(" TO ").or_else(|| rest.split_once(" FROM "))?;
        let grantee = recipient.split(' ').next()?;
        let option = recipient.split_once(" WITH ").map(|(_, option)| option);
        let entries = if verb == "GRANT" { &mut self.granted } else { &mut self.partially_revoked };
        let mut add = |privilege: &str, scope: Scope| {
            entries.insert(Grant { grantee: grantee.to_owned(), privilege: privilege.to_owned(), scope });
        };
        let Some((list, target)) = subject.split_once(" ON ") else {
            for role in subject.split(',') {
                for privilege in option.into_iter().chain([MEMBER]) {
                    add(privilege, Scope::new(role.trim()));
                }
            }
            return Some(());
        };
        let scope = Scope::new(target.rsplit(' ').next()?);
        let list = match (list, scope.0.len()) {
            ("ALL PRIVILEGES", 2) => TABLE_PRIVILEGES.to_owned(),
            ("ALL PRIVILEGES", _) => format!("{TABLE_PRIVILEGES},{DATABASE_PRIVILEGES}"),
            _ => list.to_owned(),
        };
        let mut is_in_parentheses = false;
        let items = list.split(|c: char| {
            is_in_parentheses = c == '(' || (is_in_parentheses && c != ')');
            c == ',' && !is_in_parentheses
        });
        for item in items.map(str::trim).chain(option).filter(|item| *item != "USAGE") {
            if let Some((privilege, columns)) = item.split_once(" (") {
                for column in columns.trim_end_matches(')').split(',') {
                    add(privilege, scope.child(column.trim()));
                }
            } else {
                add(item, scope.clone());
            }
        }
        Some(())
    }

    /// Returns every grant and partial revoke.
    pub fn entries(&self) -> impl Iterator<Item = &Grant> {
        self.granted.iter().chain(&self.partially_revoked)
    }

    /// Returns whether a grantee has a privilege without its roles.
    pub fn grantee_has(&self, grantee: &str, privilege: &str, scope: &Scope) -> bool {
        let applies = |grant: &Grant| {
            grant.grantee == grantee && grant.privilege == privilege && grant.scope.contains(scope)
        };
        let is_restricted = self.partially_revoked.iter().any(applies);
        self.granted.iter().any(|grant| applies(grant) && !(is_restricted && grant.scope.0.is_empty()))
    }

    /// Returns whether the account under test has a privilege, itself or through a role.
    pub fn has(&self, privilege: &str, scope: &Scope) -> bool {
        self.identities.iter().any(|name| self.grantee_has(name, privilege, scope))
    }

    /// Returns whether the account has a global privilege, which may be partially revoked.
    pub fn has_global(&self, privilege: &str) -> bool {
        self.has(privilege, &Scope::default())
    }

    /// Returns whether the account has a global privilege that applies to every database.
    pub fn has_everywhere(&self, privilege: &str) -> bool {
        self.has_global(privilege)
            && self.partially_revoked.iter().all(|revoked| self.has(privilege, &revoked.scope))
    }

    /// Returns whether the account has a privilege on a table or on one of its columns.
    pub fn has_within(&self, privilege: &str, table: &Scope) -> bool {
        self.has(privilege, table)
            || self
                .granted
                .iter()
                .any(|grant| table.contains(&grant.scope) && self.has(privilege, &grant.scope))
    }

    /// Returns whether the account has any privilege on a table or on one of its columns.
    pub fn has_any_within(&self, table: &Scope) -> bool {
        TABLE_PRIVILEGES.split(',').chain(["GRANT OPTION"]).any(|privilege| self.has_within(privilege, table))
    }
}
