//! Account options: TLS requirements, password management and resource limits.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::restrictions::Restrictions;

/// The TLS requirement of an account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tls {
    /// `REQUIRE NONE`.
    #[default]
    None,
    /// `REQUIRE SSL`.
    Ssl,
    /// `REQUIRE X509`: any client certificate of a trusted CA.
    X509,
    /// `REQUIRE CIPHER`, `ISSUER` or `SUBJECT`. Each implies `X509`, as in MySQL.
    Specified { cipher: Option<String>, issuer: Option<String>, subject: Option<String> },
}

impl Tls {
    /// Returns the columns `ssl_type`, `ssl_cipher`, `x509_issuer` and `x509_subject` of `mysql.user`.
    pub fn columns(&self) -> [&str; 4] {
        match self {
            Tls::None => [""; 4],
            Tls::Ssl => ["ANY", "", "", ""],
            Tls::X509 => ["X509", "", "", ""],
            Tls::Specified { cipher, issuer, subject } => {
                let [cipher, issuer, subject] =
                    [cipher, issuer, subject].map(|text| text.as_deref().unwrap_or(""));
                ["SPECIFIED", cipher, issuer, subject]
            }
        }
    }

    /// The inverse of [`Tls::columns`]. Returns `None` for an unknown `ssl_type`.
    pub fn from_columns([kind, cipher, issuer, subject]: [&str; 4]) -> Option<Tls> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Some(match kind {
            "" => Tls::None,
            "ANY" => Tls::Ssl,
            "X509" => Tls::X509,
            "SPECIFIED" => match [cipher, issuer, subject].map(given) {
                [None, None, None] => Tls::X509,
                [cipher, issuer, subject] => Tls::Specified { cipher, issuer, subject },
            },
            _ => return None,
        })
    }
}

/// An entry of an account's password history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPassword {
    /// The password hash.
    #[serde(with = "crate::hex_bytes")]
    pub auth: Vec<u8>,
    /// When the password was set, in milliseconds since the Unix epoch.
    pub at_ms: i64,
}

/// The TLS, password and resource options of an account.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccountOptions {
    /// REQUIRE
    pub tls: Tls,
    /// MAX_QUERIES_PER_HOUR, counted per server. For all limits, 0 means unlimited.
    pub queries_per_hour: u64,
    /// MAX_UPDATES_PER_HOUR
    pub updates_per_hour: u64,
    /// MAX_CONNECTIONS_PER_HOUR
    pub connections_per_hour: u64,
    /// MAX_USER_CONNECTIONS
    pub connections_max: u64,
    /// Whether the password must be changed before any other statement.
    pub expired: bool,
    /// The password lifetime. 0 means unlimited; `None` uses `default_password_lifetime`.
    pub lifetime_days: Option<u64>,
    /// When the password was set, in milliseconds since the Unix epoch.
    pub changed_ms: i64,
    /// PASSWORD HISTORY. `None` uses `password_history`.
    pub history: Option<u64>,
    /// PASSWORD REUSE INTERVAL. `None` uses `password_reuse_interval`.
    pub reuse_days: Option<u64>,
    /// PASSWORD REQUIRE CURRENT. `None` uses `password_require_current`.
    pub require_current: Option<bool>,
    /// FAILED_LOGIN_ATTEMPTS: consecutive failures before the account is locked. 0 disables locking.
    pub failed_logins: u64,
    /// PASSWORD_LOCK_TIME; -1 is UNBOUNDED.
    pub lock_days: i64,
    /// When failed logins blocked the account, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_ms: Option<i64>,
    /// Incremented whenever the count of failed logins starts again.
    pub login_epoch: u64,
    /// The passwords that must not be reused, newest first.
    pub past: Vec<PastPassword>,
    /// COMMENT and ATTRIBUTE.
    pub attribute: Option<Map<String, Value>>,
    /// RESOURCE GROUP. A name that does not resolve means the default group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource_group: Option<String>,
}

impl AccountOptions {
    /// Returns whether any resource limit is set.
    pub fn has_limits(&self) -> bool {
        [self.queries_per_hour, self.updates_per_hour, self.connections_per_hour, self.connections_max]
            != [0; 4]
    }

    /// Returns whether failed logins can block the account.
    pub fn tracks_failed_logins(&self) -> bool {
        self.failed_logins > 0 && self.lock_days != 0
    }

    /// Forgets the failed logins, and blocks the account from `blocked_ms` or unblocks it.
    pub fn reset_failed_logins(&mut self, blocked_ms: Option<i64>) {
        self.blocked_ms = blocked_ms;
        self.login_epoch += 1;
    }

    /// Returns whether the password has expired at `now_ms`, in milliseconds since the Unix epoch.
    pub fn is_expired(&self, default_lifetime_days: u64, now_ms: i64) -> bool {
        const DAY_MS: u64 = 86_400_000;
        let lifetime_days = self.lifetime_days.unwrap_or(default_lifetime_days);
        let age_ms = now_ms.saturating_sub(self.changed_ms) as u64;
        self.expired || (lifetime_days > 0 && self.changed_ms > 0 && age_ms > lifetime_days * DAY_MS)
    }

    /// `mysql.user.User_attributes`
    pub fn user_attributes(&self, old_auth: &[u8], restrictions: &Restrictions) -> Option<String> {
        let mut attributes = Map::new();
        if !restrictions.is_empty() {
            attributes.insert("Restrictions".to_owned(), restrictions.to_json());
        }
        if !old_auth.is_empty() {
            attributes.insert("additional_password".to_owned(), String::from_utf8_lossy(old_auth).into());
        }
        attributes.extend(self.attribute.clone().map(|attribute| ("metadata".to_owned(), attribute.into())));
        if self.failed_logins > 0 || self.lock_days != 0 {
            let lock = json!({
                "failed_login_attempts": self.failed_logins,
                "password_lock_time_days": self.lock_days,
            });
            attributes.insert("Password_locking".to_owned(), lock);
        }
        (!attributes.is_empty()).then(|| format_json(&Value::Object(attributes)))
    }

    /// Returns COMMENT and ATTRIBUTE as JSON in MySQL's format.
    pub fn attribute_text(&self) -> Option<String> {
        self.attribute.as_ref().map(|attribute| format_json(&Value::Object(attribute.clone())))
    }
}

/// Formats JSON as MySQL does, with a space after colons and commas.
fn format_json(value: &Value) -> String {
    match value {
        Value::Object(members) => {
            // MySQL orders keys by length first.
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(name, _)| (name.len(), *name));
            let member = |(name, value): (&String, &Value)| {
                format!("{}: {}", Value::from(name.as_str()), format_json(value))
            };
            format!("{{{}}}", members.into_iter().map(member).collect::<Vec<_>>().join(", "))
        }
        Value::Array(items) => format!("[{}]", items.iter().map(format_json).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}
