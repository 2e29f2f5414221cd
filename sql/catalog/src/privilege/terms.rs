//! Under which conditions an account may log in: encryption, age of its password, how much it may use of a server.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// What the connection must be like.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tls {
    /// Anything.
    #[default]
    None,
    /// Encrypted.
    Ssl,
}

/// A password that an account has or had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPassword {
    /// In its stored form.
    #[serde(with = "super::account::hex_bytes")]
    pub auth: Vec<u8>,
    /// When it was set, in milliseconds since 1970.
    pub at_ms: i64,
}

/// Under which conditions an account may log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    /// REQUIRE
    pub tls: Tls,
    /// MAX_QUERIES_PER_HOUR on one server; 0 is no limit, as for the others.
    pub queries_per_hour: u64,
    /// MAX_UPDATES_PER_HOUR
    pub updates_per_hour: u64,
    /// MAX_CONNECTIONS_PER_HOUR
    pub connections_per_hour: u64,
    /// MAX_USER_CONNECTIONS at once.
    pub connections_max: u64,
    /// The password must be changed before anything else.
    pub expired: bool,
    /// How old the password may get: 0 is any age, `None` what `default_password_lifetime` says.
    pub lifetime_days: Option<u64>,
    /// When the password was set, in milliseconds since 1970.
    pub changed_ms: i64,
    /// PASSWORD HISTORY, `None` is `password_history`.
    pub history: Option<u64>,
    /// PASSWORD REUSE INTERVAL, `None` is `password_reuse_interval`.
    pub reuse_days: Option<u64>,
    /// PASSWORD REQUIRE CURRENT, `None` is `password_require_current`.
    pub require_current: Option<bool>,
    /// FAILED_LOGIN_ATTEMPTS in a row after which it is locked; 0 is never.
    pub failed_logins: u64,
    /// PASSWORD_LOCK_TIME; -1 is UNBOUNDED.
    pub lock_days: i64,
    /// When somebody said ACCOUNT UNLOCK, which lifts a block after wrong passwords.
    pub unlocked_ms: i64,
    /// The passwords that must not come again, the newest first.
    pub past: Vec<PastPassword>,
    /// COMMENT and ATTRIBUTE.
    pub attribute: Option<Map<String, Value>>,
}

impl Terms {
    /// Whether its use of a server is limited.
    pub fn has_limits(&self) -> bool {
        [self.queries_per_hour, self.updates_per_hour, self.connections_per_hour, self.connections_max]
            != [0; 4]
    }

    /// Whether the password must be changed before anything else, at a time in milliseconds since 1970.
    pub fn is_expired(&self, default_lifetime_days: u64, now_ms: i64) -> bool {
        const DAY_MS: u64 = 86_400_000;
        let lifetime_days = self.lifetime_days.unwrap_or(default_lifetime_days);
        let age_ms = now_ms.saturating_sub(self.changed_ms) as u64;
        self.expired || (lifetime_days > 0 && self.changed_ms > 0 && age_ms > lifetime_days * DAY_MS)
    }

    /// `mysql.user.User_attributes`
    pub fn user_attributes(&self, old_auth: &[u8]) -> Option<String> {
        let mut all = Map::new();
        if !old_auth.is_empty() {
            all.insert("additional_password".to_owned(), String::from_utf8_lossy(old_auth).into());
        }
        all.extend(self.attribute.clone().map(|attribute| ("metadata".to_owned(), attribute.into())));
        if self.failed_logins > 0 || self.lock_days != 0 {
            let lock = json!({
                "failed_login_attempts": self.failed_logins,
                "password_lock_time_days": self.lock_days,
            });
            all.insert("Password_locking".to_owned(), lock);
        }
        (!all.is_empty()).then(|| spaced(&Value::Object(all)))
    }

    /// COMMENT and ATTRIBUTE as MySQL prints JSON.
    pub fn attribute_text(&self) -> Option<String> {
        self.attribute.as_ref().map(|attribute| spaced(&Value::Object(attribute.clone())))
    }
}

/// With a blank behind colons and commas.
fn spaced(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            // Short names first, as MySQL keeps them.
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(name, _)| (name.len(), *name));
            let member = |(name, value): (&String, &Value)| {
                format!("{}: {}", Value::from(name.as_str()), spaced(value))
            };
            format!("{{{}}}", members.into_iter().map(member).collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(spaced).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}
