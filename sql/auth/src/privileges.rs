//! Sets of MySQL's static privileges. Bits are in MySQL's order, which is also that of error messages and
//! SHOW GRANTS.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

/// A set of privileges.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Privileges(u32);

/// One static or dynamic privilege at the global level. Each has a constant with its name.
#[derive(Debug, Clone, Copy)]
pub enum GlobalPrivilege {
    Static(Privileges, &'static str),
    Dynamic(&'static str),
}

impl GlobalPrivilege {
    /// Returns the name that GRANT uses.
    pub fn name(self) -> &'static str {
        let (GlobalPrivilege::Static(_, name) | GlobalPrivilege::Dynamic(name)) = self;
        name
    }
}

macro_rules! privileges {
    ($( $constant:ident = $bit:literal, $name:literal, $column:literal; )*) => {
        impl Privileges {
            $( #[allow(missing_docs)] pub const $constant: Privileges = Privileges(1 << $bit); )*
        }

        impl GlobalPrivilege {
            $( #[allow(missing_docs)] pub const $constant: GlobalPrivilege = GlobalPrivilege::Static(Privileges::$constant, $name); )*
        }

        /// Each privilege, its name, and its column in `mysql.user` and `mysql.db`.
        const ALL: &[(Privileges, &str, &str)] = &[ $( (Privileges::$constant, $name, $column), )* ];
    };
}

privileges! {
    SELECT = 0, "SELECT", "Select_priv";
    INSERT = 1, "INSERT", "Insert_priv";
    UPDATE = 2, "UPDATE", "Update_priv";
    DELETE = 3, "DELETE", "Delete_priv";
    CREATE = 4, "CREATE", "Create_priv";
    DROP = 5, "DROP", "Drop_priv";
    RELOAD = 6, "RELOAD", "Reload_priv";
    SHUTDOWN = 7, "SHUTDOWN", "Shutdown_priv";
    PROCESS = 8, "PROCESS", "Process_priv";
    FILE = 9, "FILE", "File_priv";
    GRANT = 10, "GRANT", "Grant_priv";
    REFERENCES = 11, "REFERENCES", "References_priv";
    INDEX = 12, "INDEX", "Index_priv";
    ALTER = 13, "ALTER", "Alter_priv";
    SHOW_DATABASES = 14, "SHOW DATABASES", "Show_db_priv";
    SUPER = 15, "SUPER", "Super_priv";
    CREATE_TEMPORARY_TABLES = 16, "CREATE TEMPORARY TABLES", "Create_tmp_table_priv";
    LOCK_TABLES = 17, "LOCK TABLES", "Lock_tables_priv";
    EXECUTE = 18, "EXECUTE", "Execute_priv";
    REPLICATION_SLAVE = 19, "REPLICATION SLAVE", "Repl_slave_priv";
    REPLICATION_CLIENT = 20, "REPLICATION CLIENT", "Repl_client_priv";
    CREATE_VIEW = 21, "CREATE VIEW", "Create_view_priv";
    SHOW_VIEW = 22, "SHOW VIEW", "Show_view_priv";
    CREATE_ROUTINE = 23, "CREATE ROUTINE", "Create_routine_priv";
    ALTER_ROUTINE = 24, "ALTER ROUTINE", "Alter_routine_priv";
    CREATE_USER = 25, "CREATE USER", "Create_user_priv";
    EVENT = 26, "EVENT", "Event_priv";
    TRIGGER = 27, "TRIGGER", "Trigger_priv";
    CREATE_TABLESPACE = 28, "CREATE TABLESPACE", "Create_tablespace_priv";
    CREATE_ROLE = 29, "CREATE ROLE", "Create_role_priv";
    DROP_ROLE = 30, "DROP ROLE", "Drop_role_priv";
}

impl Privileges {
    /// No privileges (USAGE).
    pub const NONE: Privileges = Privileges(0);
    /// The privileges that can be granted on a column.
    pub const COLUMN_LEVEL: Privileges = Self::SELECT.or(Self::INSERT).or(Self::UPDATE).or(Self::REFERENCES);
    /// ALL on a table.
    pub const TABLE_LEVEL: Privileges = Self::COLUMN_LEVEL
        .or(Self::DELETE)
        .or(Self::CREATE)
        .or(Self::DROP)
        .or(Self::INDEX)
        .or(Self::ALTER)
        .or(Self::CREATE_VIEW)
        .or(Self::SHOW_VIEW)
        .or(Self::TRIGGER);
    /// ALL on a procedure or function.
    pub const ROUTINE_LEVEL: Privileges = Self::EXECUTE.or(Self::ALTER_ROUTINE);
    /// ALL on a database.
    pub const DATABASE_LEVEL: Privileges = Self::TABLE_LEVEL
        .or(Self::CREATE_TEMPORARY_TABLES)
        .or(Self::LOCK_TABLES)
        .or(Self::EXECUTE)
        .or(Self::CREATE_ROUTINE)
        .or(Self::ALTER_ROUTINE)
        .or(Self::EVENT);
    /// ALL at the global level.
    pub const GLOBAL_LEVEL: Privileges = Privileges(((1 << 31) - 1) & !Self::GRANT.0);

    /// Returns the union.
    pub const fn or(self, other: Privileges) -> Privileges {
        Privileges(self.0 | other.0)
    }

    /// Returns the intersection.
    #[must_use]
    pub const fn and(self, other: Privileges) -> Privileges {
        Privileges(self.0 & other.0)
    }

    /// Returns the difference.
    #[must_use]
    pub const fn without(self, other: Privileges) -> Privileges {
        Privileges(self.0 & !other.0)
    }

    /// Returns whether the set contains all of `other`.
    pub const fn has(self, other: Privileges) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns whether the set contains any of `other`.
    pub const fn has_any(self, other: Privileges) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns whether the set is empty.
    pub const fn is_none(self) -> bool {
        self.0 == 0
    }

    /// Returns the privilege with this uppercase name.
    pub fn from_name(name: &str) -> Option<Privileges> {
        match name {
            "GRANT OPTION" => Some(Self::GRANT),
            _ => ALL.iter().find(|(_, candidate, _)| *candidate == name).map(|(privilege, ..)| *privilege),
        }
    }

    /// Iterates over the individual privileges.
    pub fn iter(self) -> impl Iterator<Item = Privileges> {
        ALL.iter().map(|(privilege, ..)| *privilege).filter(move |privilege| self.has(*privilege))
    }

    /// Iterates over the privilege names.
    pub fn names(self) -> impl Iterator<Item = &'static str> {
        ALL.iter().filter(move |(privilege, ..)| self.has(*privilege)).map(|(_, name, _)| *name)
    }

    /// Returns every privilege with its column name in `mysql.user`.
    pub fn columns() -> impl Iterator<Item = (Privileges, &'static str)> {
        ALL.iter().map(|(privilege, _, column)| (*privilege, *column))
    }
}

/// `SELECT, INSERT`
impl fmt::Display for Privileges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, name) in self.names().enumerate() {
            f.write_str(if i > 0 { ", " } else { "" })?;
            f.write_str(name)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Privileges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{self}]")
    }
}

/// Privileges are stored by name, so the bit values are not part of the format.
impl Serialize for Privileges {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Privileges {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Privileges, D::Error> {
        let text = String::deserialize(deserializer)?;
        let mut privileges = Privileges::NONE;
        for name in text.split(", ").filter(|name| !name.is_empty()) {
            let unknown = || D::Error::custom(format!("no such privilege: {name}"));
            privileges = privileges.or(Privileges::from_name(name).ok_or_else(unknown)?);
        }
        Ok(privileges)
    }
}
