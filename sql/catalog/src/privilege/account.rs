//! One account: its name, its proof, what it was granted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::dynamic::DYNAMIC;
use super::privileges::Privileges;
use super::terms::Terms;
use rutile_error::{Error, Result};

/// `'user'@'host'`, of an account or a role. In the order of `mysql.user`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AccountName {
    /// The client hosts it is for: `%` any number of characters, `_` one. In lower case.
    pub host: String,
    /// Empty is anonymous.
    pub user: String,
}

impl AccountName {
    /// A name.
    pub fn new(user: impl Into<String>, host: impl Into<String>) -> AccountName {
        AccountName { user: user.into(), host: host.into().to_lowercase() }
    }

    /// `` `user`@`host` ``
    pub fn quoted(&self) -> String {
        format!("{}@{}", quote(&self.user), quote(&self.host))
    }
}

impl fmt::Display for AccountName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}'@'{}'", self.user, self.host)
    }
}

/// An identifier in backticks.
pub(super) fn quote(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// How an account proves itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthPlugin {
    /// `mysql_native_password`
    NativePassword,
    /// `caching_sha2_password`, MySQL's default.
    CachingSha2Password,
    /// `sha256_password`
    Sha256Password,
}

impl AuthPlugin {
    /// The method with this name.
    pub fn from_name(name: &str) -> Result<AuthPlugin> {
        match name {
            "mysql_native_password" => Ok(AuthPlugin::NativePassword),
            "caching_sha2_password" => Ok(AuthPlugin::CachingSha2Password),
            "sha256_password" => Ok(AuthPlugin::Sha256Password),
            _ => Err(Error::PluginNotLoaded { plugin: name.to_owned() }),
        }
    }

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            AuthPlugin::NativePassword => "mysql_native_password",
            AuthPlugin::CachingSha2Password => "caching_sha2_password",
            AuthPlugin::Sha256Password => "sha256_password",
        }
    }
}

/// One account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// Who it is for.
    #[serde(flatten)]
    pub name: AccountName,
    /// How it proves itself.
    pub plugin: AuthPlugin,
    /// The stored proof; empty is no password.
    #[serde(with = "hex_bytes")]
    pub auth: Vec<u8>,
    /// The password before, while it may still be used (RETAIN CURRENT PASSWORD).
    #[serde(default, with = "hex_bytes")]
    pub old_auth: Vec<u8>,
    /// Refused at log-in.
    #[serde(default)]
    pub locked: bool,
    /// Under which conditions it may log in.
    #[serde(default)]
    pub terms: Terms,
    /// What it may do.
    #[serde(default)]
    pub grants: Grants,
    /// The roles it may take on; the value: whether it may grant them on.
    #[serde(default, with = "names")]
    pub roles: BTreeMap<AccountName, bool>,
    /// Those of them that it has when it logs in.
    #[serde(default)]
    pub default_roles: BTreeSet<AccountName>,
    /// What the first versions stored instead: databases (lower case) with all privileges, `*` is everything. The value: whether it may
    /// grant them on.
    #[serde(default, skip_serializing)]
    all_on: BTreeMap<String, bool>,
}

/// What an account or a role was granted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// On everything.
    pub global: Privileges,
    /// Dynamic privileges; the value: whether it may grant them on.
    pub dynamic: BTreeMap<String, bool>,
    /// On databases, by pattern: `%` any number of characters, `_` one, `\` makes the next one plain.
    pub databases: BTreeMap<String, Privileges>,
    /// On tables and their columns.
    pub tables: Vec<TableGrant>,
}

/// What was granted on one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableGrant {
    pub database: String,
    pub table: String,
    /// On the table as a whole.
    pub privileges: Privileges,
    /// On single columns.
    #[serde(default)]
    pub columns: BTreeMap<String, Privileges>,
    /// `user@host` of whoever granted last.
    #[serde(default)]
    pub grantor: String,
    /// When, in milliseconds since 1970.
    #[serde(default)]
    pub at_ms: i64,
}

impl TableGrant {
    /// Nothing yet.
    pub fn new(database: &str, table: &str) -> TableGrant {
        TableGrant {
            database: database.to_owned(),
            table: table.to_owned(),
            privileges: Privileges::NONE,
            columns: BTreeMap::new(),
            grantor: String::new(),
            at_ms: 0,
        }
    }

    /// What is granted on a column.
    pub fn column_mut(&mut self, column: &str) -> &mut Privileges {
        let known = self.columns.keys().find(|known| same(known, column)).cloned();
        self.columns.entry(known.unwrap_or_else(|| column.to_owned())).or_default()
    }

    /// Whether it is about this table.
    pub fn is_on(&self, database: &str, table: &str) -> bool {
        same(&self.table, table) && same(&self.database, database)
    }

    /// What is granted on some column.
    pub fn on_columns(&self) -> Privileges {
        self.columns.values().fold(Privileges::NONE, |all, column| all.or(*column))
    }
}

/// Names of databases, tables and columns compare without regard to case, as everywhere here.
pub(super) fn same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b) || ((!a.is_ascii() || !b.is_ascii()) && a.to_lowercase() == b.to_lowercase())
}

/// A map whose keys are names: a list, as keys of JSON are text.
mod names {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    use super::AccountName;

    pub fn serialize<S: Serializer>(map: &BTreeMap<AccountName, bool>, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(map)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<AccountName, bool>, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().collect())
    }
}

pub(super) mod hex_bytes {
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hex::encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        hex::decode(String::deserialize(from)?).map_err(D::Error::custom)
    }
}

impl Grants {
    /// ALL on everything, with the right to grant it on.
    pub fn everything() -> Grants {
        Grants {
            global: Privileges::OF_SERVER.or(Privileges::GRANT),
            dynamic: DYNAMIC.iter().map(|name| ((*name).to_owned(), true)).collect(),
            ..Grants::default()
        }
    }

    /// What is granted on a database by just this pattern.
    pub fn database_mut(&mut self, pattern: &str) -> &mut Privileges {
        let known = self.databases.keys().find(|known| same(known, pattern)).cloned();
        self.databases.entry(known.unwrap_or_else(|| pattern.to_owned())).or_default()
    }

    /// What somebody else was granted comes on top.
    pub fn add(&mut self, other: &Grants) {
        self.global = self.global.or(other.global);
        for (name, option) in &other.dynamic {
            *self.dynamic.entry(name.clone()).or_default() |= option;
        }
        for (pattern, privileges) in &other.databases {
            let known = self.database_mut(pattern);
            *known = known.or(*privileges);
        }
        for grant in &other.tables {
            let known = self.table_mut(&grant.database, &grant.table);
            known.privileges = known.privileges.or(grant.privileges);
            for (column, privileges) in &grant.columns {
                let known = known.column_mut(column);
                *known = known.or(*privileges);
            }
        }
    }

    /// What is granted on a table.
    pub fn table_mut(&mut self, database: &str, table: &str) -> &mut TableGrant {
        let place = self.tables.iter().position(|grant| grant.is_on(database, table));
        let place = place.unwrap_or_else(|| {
            self.tables.push(TableGrant::new(database, table));
            self.tables.len() - 1
        });
        &mut self.tables[place]
    }

    /// Forgets entries that say nothing any more.
    pub fn tidy(&mut self) {
        self.databases.retain(|_, privileges| !privileges.is_none());
        for grant in &mut self.tables {
            grant.columns.retain(|_, privileges| !privileges.is_none());
        }
        self.tables.retain(|grant| !grant.privileges.is_none() || !grant.columns.is_empty());
    }
}

impl Account {
    /// An account with a method, without password and privileges.
    pub fn new(name: AccountName) -> Account {
        Account {
            name,
            plugin: AuthPlugin::CachingSha2Password,
            auth: Vec::new(),
            old_auth: Vec::new(),
            locked: false,
            terms: Terms::default(),
            grants: Grants::default(),
            roles: BTreeMap::new(),
            default_roles: BTreeSet::new(),
            all_on: BTreeMap::new(),
        }
    }

    /// A role: an account that nobody can log in to.
    pub fn role(name: AccountName) -> Account {
        let terms = Terms { expired: true, ..Terms::default() };
        Account { locked: true, terms, ..Account::new(name) }
    }

    /// The account every cluster starts with: root with all privileges and no password, so that it may log in from the server's
    /// machine only.
    pub fn root() -> Account {
        Account { grants: Grants::everything(), ..Account::new(AccountName::new("root", "%")) }
    }

    /// The stored forms of the passwords that let somebody in.
    pub fn proofs(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.auth, &self.old_auth].into_iter().filter(|auth| !auth.is_empty())
    }

    /// From its stored form, of whatever version.
    pub fn decode(value: &[u8]) -> Result<Account> {
        let failed = |error| Error::internal(format!("a stored account is damaged: {error}"));
        let mut account: Account = serde_json::from_slice(value).map_err(failed)?;
        for (database, grantable) in std::mem::take(&mut account.all_on) {
            let option = if grantable { Privileges::GRANT } else { Privileges::NONE };
            if database == "*" {
                account.grants.global = Privileges::OF_SERVER.or(option);
                account.grants.dynamic = Grants::everything().dynamic;
                account.grants.dynamic.values_mut().for_each(|own| *own = grantable);
            } else {
                // It was a name, not a pattern.
                let pattern = database.replace('_', "\\_").replace('%', "\\%");
                account.grants.databases.insert(pattern, Privileges::OF_DATABASE.or(option));
            }
        }
        Ok(account)
    }

    /// Its stored form.
    pub fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self).map_err(|error| Error::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_survive_their_stored_form() {
        let mut account = Account::root();
        account.auth = vec![0, 255, b'$'];
        account.roles.insert(AccountName::new("reader", "%"), true);
        account.grants.tables.push(TableGrant {
            database: "shop".to_owned(),
            table: "item".to_owned(),
            privileges: Privileges::SELECT,
            columns: [("price".to_owned(), Privileges::UPDATE)].into(),
            grantor: "root@%".to_owned(),
            at_ms: 1,
        });
        assert_eq!(Account::decode(&account.encode().unwrap()).unwrap(), account);
    }

    #[test]
    fn what_the_first_versions_stored_is_still_read() {
        let stored = r#"{"user":"app","host":"%","plugin":"CachingSha2Password","auth":"","locked":false,"all_on":{"my_shop":false}}"#;
        let account = Account::decode(stored.as_bytes()).unwrap();
        assert_eq!(account.grants.databases.get("my\\_shop"), Some(&Privileges::OF_DATABASE));
        let stored =
            r#"{"user":"root","host":"%","plugin":"CachingSha2Password","auth":"","all_on":{"*":true}}"#;
        assert_eq!(Account::decode(stored.as_bytes()).unwrap(), Account::root());
    }
}
