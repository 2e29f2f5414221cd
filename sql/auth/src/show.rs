//! Formats accounts for SHOW GRANTS and SHOW CREATE USER.

use std::collections::BTreeMap;

use rutile_parser::ast::quote_name;

use super::account::{Account, Grants, TableGrant};
use super::account_set::AccountSet;
use super::options::{AccountOptions, Tls};
use super::pattern;
use super::privileges::Privileges;
use crate::names::AccountName;
use rutile_parser::extension::Extension;

/// Formats a privilege list: `ALL PRIVILEGES`, the individual names, or `USAGE`.
fn format_privileges(privileges: Privileges, all: Privileges) -> String {
    match privileges.without(Privileges::GRANT) {
        none if none.is_none() => "USAGE".to_owned(),
        granted if granted == all => "ALL PRIVILEGES".to_owned(),
        granted => granted.to_string(),
    }
}

/// Formats a string literal.
fn quote(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('\'', "\\'").replace('\n', "\\n").replace('\r', "\\r");
    format!("'{escaped}'")
}

fn grant_option_clause(grantable: bool) -> &'static str {
    if grantable { " WITH GRANT OPTION" } else { "" }
}

impl Grants {
    /// Returns the SHOW GRANTS lines of these grants for the account `name`.
    pub fn lines(&self, name: &AccountName) -> Vec<String> {
        let to = name.quoted();
        // ALL would include dynamic privileges, so MySQL never prints it at the global level.
        let global = format_privileges(self.global, Privileges::NONE);
        let mut lines = vec![format!(
            "GRANT {global} ON *.* TO {to}{}",
            grant_option_clause(self.global.has(Privileges::GRANT))
        )];
        for grantable in [false, true] {
            let names = self.dynamic.iter().filter(|(_, grant_option)| **grant_option == grantable);
            let names: Vec<&str> = names.map(|(name, _)| name.as_str()).collect();
            if !names.is_empty() {
                lines.push(format!(
                    "GRANT {} ON *.* TO {to}{}",
                    names.join(","),
                    grant_option_clause(grantable)
                ));
            }
        }
        let mut databases: Vec<_> = self.databases.iter().collect();
        databases.sort_by_key(|(database, _)| std::cmp::Reverse(pattern::specificity(database)));
        for (database, privileges) in databases {
            let granted = format_privileges(*privileges, Privileges::DATABASE_LEVEL);
            let option = grant_option_clause(privileges.has(Privileges::GRANT));
            lines.push(format!("GRANT {granted} ON {}.* TO {to}{option}", quote_name(database)));
        }
        for (database, withheld) in self.restrictions.iter() {
            let names = withheld.names().map(|name| if name == "GRANT" { "GRANT OPTION" } else { name });
            let names = names.collect::<Vec<_>>().join(", ");
            lines.push(format!("REVOKE {names} ON {}.* FROM {to}", quote_name(database)));
        }
        let name =
            |grant: &TableGrant| format!("{}.{}", quote_name(&grant.database), quote_name(&grant.table));
        let tables: BTreeMap<String, &TableGrant> =
            self.tables.iter().map(|grant| (name(grant), grant)).collect();
        for (name, grant) in tables {
            let option = grant_option_clause(grant.privileges.has(Privileges::GRANT));
            lines.push(format!("GRANT {} ON {name} TO {to}{option}", format_table_privileges(grant)));
        }
        let mut routines: Vec<_> = self.routines.iter().collect();
        routines.sort_by_key(|grant| {
            (std::cmp::Reverse(grant.kind), grant.database.clone(), grant.name.to_lowercase())
        });
        for grant in routines {
            // MySQL never prints ALL for a routine.
            let granted = format_privileges(grant.privileges, Privileges::NONE);
            let name = format!("{}.{}", quote_name(&grant.database), quote_name(&grant.name.to_lowercase()));
            let option = grant_option_clause(grant.privileges.has(Privileges::GRANT));
            lines.push(format!("GRANT {granted} ON {} {name} TO {to}{option}", grant.kind.name()));
        }
        lines
    }
}

/// ``SELECT (`a`, `b`), INSERT``
fn format_table_privileges(grant: &TableGrant) -> String {
    if grant.columns.is_empty() {
        return format_privileges(grant.privileges, Privileges::TABLE_LEVEL);
    }
    let mut parts = Vec::new();
    for privilege in grant.privileges.without(Privileges::GRANT).or(grant.on_columns()).iter() {
        if grant.privileges.has(privilege) {
            parts.push(privilege.to_string());
        }
        let columns = grant.columns.iter().filter(|(_, granted)| granted.has(privilege));
        let columns: Vec<String> = columns.map(|(name, _)| quote_name(name)).collect();
        if !columns.is_empty() {
            parts.push(format!("{privilege} ({})", columns.join(", ")));
        }
    }
    parts.join(", ")
}

/// Formats the GRANT line for the roles that have, or do not have, the ADMIN OPTION.
fn role_line(name: &AccountName, roles: &BTreeMap<AccountName, bool>, admin: bool) -> Option<String> {
    let mut roles: Vec<_> =
        roles.iter().filter(|(_, admin_option)| **admin_option == admin).map(|(role, _)| role).collect();
    roles.sort_by_key(|role| (&role.user, &role.host));
    let roles: Vec<String> = roles.into_iter().map(AccountName::quoted).collect();
    let option = if admin { " WITH ADMIN OPTION" } else { "" };
    (!roles.is_empty()).then(|| format!("GRANT {} TO {}{option}", roles.join(","), name.quoted()))
}

impl Account {
    /// Returns the lines of SHOW GRANTS … USING. `mandatory` lists the roles that every account has.
    pub fn grant_lines(
        &self,
        accounts: &AccountSet,
        using: &[AccountName],
        mandatory: &[AccountName],
    ) -> Vec<String> {
        let mut grants = self.grants.clone();
        accounts.with_roles(using).iter().for_each(|role| grants.add(accounts.name_case(), &role.grants));
        let mut lines = grants.lines(&self.name);
        let mut roles = self.roles.clone();
        for role in mandatory {
            roles.entry(role.clone()).or_default();
        }
        lines.extend([false, true].into_iter().filter_map(|admin| role_line(&self.name, &roles, admin)));
        lines
    }

    /// Returns the statement for SHOW CREATE USER. `as_hex` prints the hash in hexadecimal, because it may
    /// contain non-text bytes.
    pub fn create_statement(&self, shows_hash: bool, as_hex: bool) -> String {
        let mut text = format!("CREATE USER {} IDENTIFIED WITH '{}'", self.name.quoted(), self.plugin.name());
        if !self.auth.is_empty() && !shows_hash {
            text.push_str(" AS '<secret>'");
        } else if !self.auth.is_empty() && as_hex {
            text.push_str(&format!(" AS 0x{}", hex::encode_upper(&self.auth)));
        } else if !self.auth.is_empty() {
            text.push_str(&format!(" AS {}", quote(&String::from_utf8_lossy(&self.auth))));
        }
        let defaults: Vec<String> = self.default_roles.iter().map(AccountName::quoted).collect();
        if !defaults.is_empty() {
            text.push_str(&format!(" DEFAULT ROLE {}", defaults.join(",")));
        }
        self.options.describe(self.locked, &mut text);
        text
    }
}

impl AccountOptions {
    /// Appends the option clauses of CREATE USER.
    fn describe(&self, locked: bool, text: &mut String) {
        let number = |value: Option<u64>, unit: &str| match value {
            None => "DEFAULT".to_owned(),
            Some(value) => format!("{value}{unit}"),
        };
        text.push_str(" REQUIRE");
        match &self.tls {
            Tls::None => text.push_str(" NONE"),
            Tls::Ssl => text.push_str(" SSL"),
            Tls::X509 => text.push_str(" X509"),
            Tls::Specified { cipher, issuer, subject } => {
                for (keyword, value) in [("SUBJECT", subject), ("ISSUER", issuer), ("CIPHER", cipher)] {
                    if let Some(value) = value {
                        text.push_str(&format!(" {keyword} {}", quote(value)));
                    }
                }
            }
        }
        let limits = [
            ("MAX_QUERIES_PER_HOUR", self.queries_per_hour),
            ("MAX_UPDATES_PER_HOUR", self.updates_per_hour),
            ("MAX_CONNECTIONS_PER_HOUR", self.connections_per_hour),
            ("MAX_USER_CONNECTIONS", self.connections_max),
        ];
        if self.has_limits() {
            text.push_str(" WITH");
        }
        for (name, limit) in limits.iter().filter(|(_, limit)| *limit > 0) {
            text.push_str(&format!(" {name} {limit}"));
        }
        text.push_str(" PASSWORD EXPIRE");
        match self.lifetime_days {
            _ if self.expired => {}
            None => text.push_str(" DEFAULT"),
            Some(0) => text.push_str(" NEVER"),
            Some(days) => text.push_str(&format!(" INTERVAL {days} DAY")),
        }
        text.push_str(if locked { " ACCOUNT LOCK" } else { " ACCOUNT UNLOCK" });
        text.push_str(&format!(" PASSWORD HISTORY {}", number(self.history, "")));
        text.push_str(&format!(" PASSWORD REUSE INTERVAL {}", number(self.reuse_days, " DAY")));
        text.push_str(match self.require_current {
            None => " PASSWORD REQUIRE CURRENT DEFAULT",
            Some(true) => " PASSWORD REQUIRE CURRENT",
            Some(false) => " PASSWORD REQUIRE CURRENT OPTIONAL",
        });
        if self.failed_logins > 0 {
            text.push_str(&format!(" FAILED_LOGIN_ATTEMPTS {}", self.failed_logins));
        }
        match self.lock_days {
            0 => {}
            -1 => text.push_str(" PASSWORD_LOCK_TIME UNBOUNDED"),
            days => text.push_str(&format!(" PASSWORD_LOCK_TIME {days}")),
        }
        if let Some(attribute) = self.attribute_text() {
            text.push_str(&format!(" ATTRIBUTE '{attribute}'"));
        }
        let clause = self
            .resource_group
            .as_deref()
            .map(|name| format!("RESOURCE GROUP {}", rutile_parser::ast::quote_name(name)));
        if let Some(comment) = clause.and_then(|clause| Extension::ResourceGroup.comment(&clause)) {
            text.push_str(&format!(" {comment}"));
        }
    }
}
