//! MySQL's dynamic privileges, which are identified by name and always global. Most concern features that
//! Rutile does not have, but they can be granted so that scripts keep working.

use super::GlobalPrivilege;

macro_rules! dynamic_privileges {
    ($($name:ident)*) => {
        impl GlobalPrivilege {
            $( #[allow(missing_docs)] pub const $name: GlobalPrivilege = GlobalPrivilege::Dynamic(stringify!($name)); )*
        }

        /// All dynamic privileges, in the order of SHOW GRANTS.
        pub const DYNAMIC: &[&str] = &[ $( stringify!($name), )* ];
    };
}

dynamic_privileges! {
    ALLOW_NONEXISTENT_DEFINER
    APPLICATION_PASSWORD_ADMIN
    AUDIT_ABORT_EXEMPT
    AUDIT_ADMIN
    AUTHENTICATION_POLICY_ADMIN
    BACKUP_ADMIN
    BINLOG_ADMIN
    BINLOG_ENCRYPTION_ADMIN
    CLONE_ADMIN
    CONNECTION_ADMIN
    CREATE_SPATIAL_REFERENCE_SYSTEM
    ENCRYPTION_KEY_ADMIN
    FIREWALL_EXEMPT
    FLUSH_OPTIMIZER_COSTS
    FLUSH_PRIVILEGES
    FLUSH_STATUS
    FLUSH_TABLES
    FLUSH_USER_RESOURCES
    GROUP_REPLICATION_ADMIN
    GROUP_REPLICATION_STREAM
    INNODB_REDO_LOG_ARCHIVE
    INNODB_REDO_LOG_ENABLE
    MANAGE_DATA_MASKING_POLICY
    OPTIMIZE_LOCAL_TABLE
    PASSWORDLESS_USER_ADMIN
    PERSIST_RO_VARIABLES_ADMIN
    REPLICATION_APPLIER
    REPLICATION_SLAVE_ADMIN
    RESOURCE_GROUP_ADMIN
    RESOURCE_GROUP_USER
    ROLE_ADMIN
    SENSITIVE_VARIABLES_OBSERVER
    SERVICE_CONNECTION_ADMIN
    SESSION_VARIABLES_ADMIN
    SET_ANY_DEFINER
    SHOW_ROUTINE
    SYSTEM_USER
    SYSTEM_VARIABLES_ADMIN
    TABLE_ENCRYPTION_ADMIN
    TELEMETRY_LOG_ADMIN
    TRANSACTION_GTID_TAG
    XA_RECOVER_ADMIN
}

/// The dynamic privilege with this name.
pub fn dynamic(name: &str) -> Option<&'static str> {
    DYNAMIC.iter().copied().find(|privilege| privilege.eq_ignore_ascii_case(name))
}
