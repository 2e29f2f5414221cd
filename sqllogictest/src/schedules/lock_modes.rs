//! The compatibility of metadata locks, as `performance_schema.metadata_locks` names them (MySQL's
//! `sql/mdl.cc`).

/// Each row has the type of a request, the types of granted locks for which the request waits, and the types
/// of pending requests for which it waits. For example, `SH` waits for a granted `X`, but not for a pending
/// `X`.
const OBJECT_CONFLICTS: [(&str, &[&str], &[&str]); 10] = [
    ("S", &["X"], &["X"]),
    ("SH", &["X"], &[]),
    ("SR", &["SNRW", "X"], &["SNRW", "X"]),
    ("SW", &["SRO", "SNW", "SNRW", "X"], &["SNW", "SNRW", "X"]),
    ("SWLP", &["SRO", "SNW", "SNRW", "X"], &["SRO", "SNW", "SNRW", "X"]),
    ("SU", &["SU", "SNW", "SNRW", "X"], &["X"]),
    ("SRO", &["SW", "SWLP", "SNRW", "X"], &["SW", "SNRW", "X"]),
    ("SNW", &["SW", "SWLP", "SU", "SNW", "SNRW", "X"], &["X"]),
    ("SNRW", &["SR", "SW", "SWLP", "SU", "SRO", "SNW", "SNRW", "X"], &["X"]),
    ("X", &["S", "SH", "SR", "SW", "SWLP", "SU", "SRO", "SNW", "SNRW", "X"], &[]),
];
/// The conflicts between the locks on a whole scope, in the same form.
const SCOPE_CONFLICTS: [(&str, &[&str], &[&str]); 3] =
    [("IX", &["S", "X"], &["S", "X"]), ("S", &["IX", "X"], &["X"]), ("X", &["IX", "S", "X"], &[])];
const SCOPES: [&str; 4] = ["GLOBAL", "COMMIT", "BACKUP LOCK", "SCHEMA"];

/// A granted or pending metadata lock.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetadataLock {
    /// The type, schema and name of the object.
    object: [String; 3],
    /// The abbreviation of the lock type.
    mode: String,
}

impl MetadataLock {
    pub fn new(object: [String; 3], lock_type: &str) -> MetadataLock {
        let mode = match lock_type {
            "EXCLUSIVE" => "X".to_owned(),
            "INTENTION_EXCLUSIVE" => "IX".to_owned(),
            "SHARED_HIGH_PRIO" => "SH".to_owned(),
            _ => lock_type.split('_').filter_map(|word| word.chars().next()).collect(),
        };
        MetadataLock { object, mode }
    }

    fn conflicts(&self, other: &MetadataLock) -> (bool, bool) {
        let table: &[_] =
            if SCOPES.contains(&self.object[0].as_str()) { &SCOPE_CONFLICTS } else { &OBJECT_CONFLICTS };
        let row = table.iter().find(|(mode, ..)| *mode == self.mode && self.object == other.object);
        let mode = other.mode.as_str();
        row.map_or((false, false), |(_, granted, pending)| (granted.contains(&mode), pending.contains(&mode)))
    }

    /// Returns whether this request waits while `other` is granted.
    pub fn conflicts_with_granted(&self, other: &MetadataLock) -> bool {
        self.conflicts(other).0
    }

    /// Returns whether this request upgrades `held`. An upgrade yields to no pending request: MySQL asks for
    /// `EXCLUSIVE`, and an online change of Rutile shows as `SHARED_WRITE`.
    pub fn upgrades(&self, held: &MetadataLock) -> bool {
        self.object == held.object && self.mode == "SW" && held.mode == "SU"
    }

    /// Returns whether this request lets the pending request `other` go first.
    pub fn yields_to_pending(&self, other: &MetadataLock) -> bool {
        self.conflicts(other).1
    }
}
