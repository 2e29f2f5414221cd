//! MySQL storage engine names. A table records the engine it was created with, but all tables are stored the
//! same way.

use super::TableInfo;

/// The default engine.
pub const INNODB: &str = "InnoDB";
/// Name of the table option that holds a non-default engine.
pub const OPTION: &str = "ENGINE";
/// Name of the table option that holds the value of `innodb_default_row_format` when the table was created,
/// unless that was DYNAMIC. SHOW CREATE TABLE omits it.
pub const DEFAULT_ROW_FORMAT: &str = "DEFAULT_ROW_FORMAT";

/// Returns the canonical spelling of an engine name, or `None` if it is unknown.
pub fn canonical_name(name: &str) -> Option<&'static str> {
    const NAMES: [&str; 8] =
        ["ARCHIVE", "BLACKHOLE", "CSV", INNODB, "MEMORY", "MERGE", "MRG_MYISAM", "MyISAM"];
    let name = if name.eq_ignore_ascii_case("heap") { "MEMORY" } else { name };
    let engine = NAMES.into_iter().find(|engine| engine.eq_ignore_ascii_case(name));
    engine.map(|engine| if engine == "MERGE" { "MRG_MYISAM" } else { engine })
}

impl TableInfo {
    /// Returns the engine shown by SHOW CREATE TABLE.
    pub fn engine(&self) -> &str {
        self.options.iter().find(|(name, _)| name == OPTION).map_or(INNODB, |(_, engine)| engine)
    }

    /// Returns whether the engine supports foreign keys. Engines other than InnoDB only create the index.
    pub fn supports_foreign_keys(&self) -> bool {
        self.engine() == INNODB
    }
}
