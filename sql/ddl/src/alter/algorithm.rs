//! Validation of the `ALGORITHM` and `LOCK` clauses. A request for a cheaper algorithm than the change allows
//! is rejected up front.
//!
//! Metadata-only changes are INSTANT, adding or dropping indexes is INPLACE, and most type changes are COPY.
//! A change that rebuilds the table is classified as in MySQL, regardless of how Rutile performs it. A change
//! that leaves the rows as they are may be cheaper than in MySQL. See "Online DDL Operations" in the MySQL
//! manual.

use rutile_error::{Error, Result};
use rutile_parser::ast::AlterAction;
use rutile_schema::model::job::DdlAlgorithm;
use rutile_schema::model::{ColumnId, ColumnInfo};
use rutile_types::{Charset, FieldType, MysqlType};

use super::AlteredTable;

/// Raises the algorithm to the algorithm with which MySQL changes the converted columns. It depends on the
/// final indexes.
pub fn classify_conversions(altered: &mut AlteredTable) {
    for id in std::mem::take(&mut altered.converted_columns) {
        let (Some(old), Some(new)) = (find(&altered.old.columns, id), find(&altered.table.columns, id))
        else {
            continue;
        };
        let is_indexed =
            altered.table.indexes.iter().any(|index| index.columns.iter().any(|part| part.column == id));
        let keeps_role =
            old.generated.is_some() == new.generated.is_some() && (old.auto_increment || !new.auto_increment);
        let adds_not_null = new.ty.not_null && !old.ty.not_null;
        match for_type_change(&old.ty, &new.ty, is_indexed) {
            Some(_) if keeps_role && adds_not_null => altered.require_rebuild(DdlAlgorithm::Inplace),
            Some(algorithm) if keeps_role => altered.require_rebuild(algorithm),
            _ if keeps_role && new.generated.is_some() => altered.require_rebuild(DdlAlgorithm::Copy),
            _ => altered.require_copy("Cannot change column type INPLACE"),
        }
    }
}

fn find(columns: &[ColumnInfo], id: ColumnId) -> Option<&ColumnInfo> {
    columns.iter().find(|column| column.id == id)
}

/// Returns the algorithm of a type change for which InnoDB keeps the stored bytes, or `None` if MySQL copies
/// the table.
fn for_type_change(from: &FieldType, to: &FieldType, is_indexed: bool) -> Option<DdlAlgorithm> {
    use MysqlType as T;
    if (from.tp, from.unsigned, from.storage_bytes()) != (to.tp, to.unsigned, to.storage_bytes()) {
        return None;
    }
    let is_instant = match from.tp {
        T::Geometry => false,
        T::Enum | T::Set => {
            let old = from.elems.as_deref()?;
            let new = to.elems.as_deref()?;
            let is_same = |(a, b): (&String, &String)| to.collation.equal(a.as_bytes(), b.as_bytes());
            old.len() <= new.len() && old.iter().zip(new).all(is_same)
        }
        T::Decimal | T::Bit | T::Time | T::DateTime | T::Timestamp | T::Vector => {
            (from.flen, from.decimals) == (to.flen, to.decimals)
        }
        _ if from.is_string() => {
            let keeps_order = !is_indexed || from.collation == to.collation;
            return (keeps_order && keeps_string_bytes(from, to)).then_some(DdlAlgorithm::Inplace);
        }
        _ => true,
    };
    is_instant.then_some(DdlAlgorithm::Instant)
}

/// Returns whether strings are encoded alike in two variants of a type, including the size of their length
/// prefix.
fn keeps_string_bytes(from: &FieldType, to: &FieldType) -> bool {
    let old = from.collation.charset();
    let new = to.collation.charset();
    let is_superset =
        old == new || new == Charset::Binary || (old, new) == (Charset::Utf8mb3, Charset::Utf8mb4);
    let old_bytes = u64::from(from.flen) * u64::from(old.char_bytes_max());
    let new_bytes = u64::from(to.flen) * u64::from(new.char_bytes_max());
    let fits = old_bytes <= new_bytes && (old_bytes > 255) == (new_bytes > 255);
    is_superset && (from.is_blob() || fits && (from.tp != MysqlType::Char || from.flen == to.flen))
}

/// Checks the ALGORITHM and LOCK clauses in `actions` against the change.
///
/// # Errors
///
/// Returns `AlterNotSupported` or `AlterNotSupportedReason` if the change cannot honor them. Also fails for
/// unknown or conflicting values.
pub fn check(actions: &[AlterAction], altered: &AlteredTable) -> Result<()> {
    let mut requested = None;
    let mut lock = "DEFAULT".to_owned();
    for action in actions {
        match action {
            AlterAction::Algorithm(name) => requested = parse_algorithm(name)?,
            AlterAction::Lock(name) => {
                lock = name.to_ascii_uppercase();
                if !["DEFAULT", "NONE", "SHARED", "EXCLUSIVE"].contains(&lock.as_str()) {
                    return Err(Error::UnknownAlterLock { name: name.clone() });
                }
            }
            _ => {}
        }
    }
    if requested == Some(DdlAlgorithm::Instant) && lock != "DEFAULT" {
        let left = "ALGORITHM=INSTANT".to_owned();
        let right = "LOCK=NONE/SHARED/EXCLUSIVE".to_owned();
        return Err(Error::WrongUsage { left, right });
    }
    let unsupported = |clause: &str, reason: &str, instead: &str| {
        Err(Error::AlterNotSupportedReason {
            clause: clause.to_owned(),
            reason: reason.to_owned(),
            instead: instead.to_owned(),
        })
    };
    if requested == Some(DdlAlgorithm::Copy) && altered.renames_key_column {
        let reason = "Columns participating in a foreign key are renamed";
        return unsupported("ALGORITHM=COPY", reason, "ALGORITHM=INPLACE");
    }
    if let Some(reason) = altered.copy_reason {
        match requested {
            Some(DdlAlgorithm::Instant) => {
                return unsupported("ALGORITHM=INSTANT", reason, "ALGORITHM=COPY/INPLACE");
            }
            Some(DdlAlgorithm::Inplace) => return unsupported("ALGORITHM=INPLACE", reason, "ALGORITHM=COPY"),
            _ if lock == "NONE" => return unsupported("LOCK=NONE", reason, "LOCK=SHARED"),
            _ => {}
        }
    }
    let required = altered.algorithm.max(if altered.changes_indexes() {
        DdlAlgorithm::Inplace
    } else {
        DdlAlgorithm::Instant
    });
    let old = &altered.old;
    let new = &altered.table;
    let changes_row_rules = old.checks != new.checks || old.partitioning != new.partitioning;
    let (clause, instead) = match requested {
        Some(DdlAlgorithm::Instant) if required > DdlAlgorithm::Instant => {
            ("ALGORITHM=INSTANT", "ALGORITHM=COPY/INPLACE")
        }
        Some(DdlAlgorithm::Inplace) if required > DdlAlgorithm::Inplace => {
            ("ALGORITHM=INPLACE", "ALGORITHM=COPY")
        }
        _ if lock != "NONE" => return Ok(()),
        _ if requested == Some(DdlAlgorithm::Copy) || required == DdlAlgorithm::Copy && changes_row_rules => {
            return unsupported("LOCK=NONE", "COPY algorithm requires a lock", "LOCK=SHARED");
        }
        _ if required == DdlAlgorithm::Copy => ("LOCK=NONE", "LOCK=SHARED"),
        _ if new.auto_column().is_some_and(|(_, column)| find(&old.columns, column.id).is_none()) => {
            return unsupported(
                "LOCK=NONE",
                "Adding an auto-increment column requires a lock",
                "LOCK=SHARED",
            );
        }
        _ => return Ok(()),
    };
    Err(Error::AlterNotSupported { clause: clause.to_owned(), instead: instead.to_owned() })
}

fn parse_algorithm(name: &str) -> Result<Option<DdlAlgorithm>> {
    Ok(match name.to_ascii_uppercase().as_str() {
        "DEFAULT" => None,
        "INSTANT" => Some(DdlAlgorithm::Instant),
        "INPLACE" => Some(DdlAlgorithm::Inplace),
        "COPY" => Some(DdlAlgorithm::Copy),
        _ => return Err(Error::UnknownAlterAlgorithm { name: name.to_owned() }),
    })
}
