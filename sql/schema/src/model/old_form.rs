//! Recognizes the tables in an *old form*, which this release refuses.
//!
//! Releases before 0.5.0 mapped some letters differently in UPPER and LOWER, such as `İ`. If a generated
//! column or a functional index of theirs calls these functions, its stored values disagree with what this
//! release computes, and queries would miss rows. Release 0.5.0 keeps the old mapping for such a table, also
//! when it restores the table into a cluster of its own. The table can therefore turn up in any catalog,
//! recycle bin, past schema or backup.

use rutile_error::{Error, Result};

use super::{GeneratedColumn, InfoSchema, TableInfo, TableKey};

/// Returns [`TableInfo::has_old_letter_case`] for a record without that field. Only releases before 0.5.0
/// omit it.
pub(super) fn unrecorded_letter_case() -> bool {
    true
}

/// Returns whether a generated column may call UPPER or LOWER. This is the test by which release 0.5.0
/// chooses the mapping.
fn changes_case(column: &GeneratedColumn) -> bool {
    let text = column.expr.to_ascii_lowercase().replace(char::is_whitespace, "");
    ["upper(", "lower(", "ucase(", "lcase("].iter().any(|call| text.contains(call))
}

impl TableInfo {
    pub(super) fn is_in_old_form(&self) -> bool {
        self.has_old_letter_case
            && self.columns.iter().filter_map(|column| column.generated.as_ref()).any(changes_case)
    }

    /// Checks that this release can use the table. `database` is used only in the error message.
    ///
    /// # Errors
    ///
    /// Returns `OldData` if the table is in an old form.
    pub fn check_form(&self, database: &str) -> Result<()> {
        if self.is_in_old_form() {
            return Err(Error::OldData { subject: format!("Table '{database}.{}'", self.name) });
        }
        Ok(())
    }
}

impl InfoSchema {
    /// Checks that this release can use all tables. The cost does not grow with their number.
    ///
    /// # Errors
    ///
    /// Returns `OldData` if a table is in an old form.
    pub fn check_table_forms(&self) -> Result<()> {
        self.tables_with(TableKey::OldForm).try_for_each(|(database, table)| table.check_form(&database.name))
    }
}

#[cfg(test)]
mod tests {
    use rutile_types::{Collation, FieldType};
    use serde_json::json;

    use super::*;
    use crate::model::{ColumnId, ColumnInfo, TableId, TableKind};

    fn table_with(expr: &str) -> TableInfo {
        let mut table = TableInfo::new(TableId(1), "t".into(), TableKind::Base, Collation::DEFAULT);
        let generated = Some(GeneratedColumn { expr: expr.into(), stored: true });
        let column = ColumnInfo::new(ColumnId(1), "g".into(), FieldType::bigint());
        table.columns.push(ColumnInfo { generated, ..column });
        table
    }

    /// Reads a table from a record whose `has_old_letter_case` is `flag`, or is missing.
    fn stored(expr: &str, flag: Option<bool>) -> TableInfo {
        let mut record = serde_json::to_value(table_with(expr)).unwrap();
        let fields = record.as_object_mut().unwrap();
        fields.remove("has_old_letter_case");
        fields.extend(flag.map(|flag| ("has_old_letter_case".to_owned(), json!(flag))));
        serde_json::from_str::<TableInfo>(&record.to_string()).unwrap().shared()
    }

    #[test]
    fn old_table_is_refused_if_it_stores_results_of_the_old_mapping() {
        for flag in [None, Some(true)] {
            let message = stored("LOWER (s)", flag).check_form("shop").unwrap_err().to_string();
            assert!(
                message.contains("'shop.t'") && message.contains("dump it with Rutile 0.5.0"),
                "{message}"
            );
            assert!(!stored("s + 1", flag).has_old_letter_case);
        }
        stored("LOWER (s)", Some(false)).check_form("shop").unwrap();
    }

    #[test]
    fn new_record_tells_release_0_5_that_it_has_the_current_mapping() {
        let record = serde_json::to_value(table_with("lower(s)")).unwrap();
        assert_eq!(record["has_old_letter_case"], json!(false));
    }
}
