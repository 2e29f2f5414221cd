//! MySQL's storage engines. A table keeps the name of the one it was made with; all are stored alike.

use super::TableInfo;

/// The engine of a table that names none.
pub const INNODB: &str = "InnoDB";
/// Among the table's options, where another engine stands.
pub const OPTION: &str = "ENGINE";

/// The name of an engine as MySQL shows it.
pub fn named(name: &str) -> Option<&'static str> {
    const NAMES: [&str; 8] =
        ["ARCHIVE", "BLACKHOLE", "CSV", INNODB, "MEMORY", "MERGE", "MRG_MYISAM", "MyISAM"];
    let name = if name.eq_ignore_ascii_case("heap") { "MEMORY" } else { name };
    let known = NAMES.into_iter().find(|known| known.eq_ignore_ascii_case(name));
    known.map(|known| if known == "MERGE" { "MRG_MYISAM" } else { known })
}

impl TableInfo {
    /// The engine that SHOW CREATE TABLE names.
    pub fn engine(&self) -> &str {
        self.options.iter().find(|(name, _)| name == OPTION).map_or(INNODB, |(_, engine)| engine)
    }

    /// Other engines than InnoDB take foreign keys for indexes.
    pub fn has_foreign_keys(&self) -> bool {
        self.engine() == INNODB
    }
}
