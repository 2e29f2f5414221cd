//! Validation of the `ALGORITHM` and `LOCK` clauses. A request for a cheaper algorithm than the change allows
//! is rejected up front.
//!
//! Metadata-only changes are INSTANT, adding or dropping indexes is INPLACE, and type changes are COPY. The
//! classification follows MySQL, regardless of how Rutile performs the change.

use super::AlteredTable;
pub use rutile_catalog::model::job::DdlAlgorithm;
use rutile_error::{Error, Result};
use rutile_parser::ast::AlterAction;

/// Checks the ALGORITHM and LOCK clauses in `actions` against the change.
///
/// # Errors
///
/// Returns `AlterNotSupported` or `AlterNotSupportedReason` if the change cannot honor them. Also fails for
/// unknown or conflicting values.
pub fn check(actions: &[AlterAction], altered: &AlteredTable) -> Result<()> {
    let (mut requested, mut lock) = (None, "DEFAULT".to_owned());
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
        let (left, right) = ("ALGORITHM=INSTANT".to_owned(), "LOCK=NONE/SHARED/EXCLUSIVE".to_owned());
        return Err(Error::WrongUsage { left, right });
    }
    let unsupported = |clause: &str, reason: &str, instead: &str| {
        Err(Error::AlterNotSupportedReason {
            clause: clause.to_owned(),
            reason: reason.to_owned(),
            instead: instead.to_owned(),
        })
    };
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
    if requested == Some(DdlAlgorithm::Copy) && lock == "NONE" {
        return unsupported("LOCK=NONE", "COPY algorithm requires a lock", "LOCK=SHARED");
    }
    let required = altered.algorithm.max(if altered.changes_indexes() {
        DdlAlgorithm::Inplace
    } else {
        DdlAlgorithm::Instant
    });
    let (clause, instead) = match requested {
        Some(DdlAlgorithm::Instant) if required > DdlAlgorithm::Instant => {
            ("ALGORITHM=INSTANT", "ALGORITHM=COPY/INPLACE")
        }
        Some(DdlAlgorithm::Inplace) if required > DdlAlgorithm::Inplace => {
            ("ALGORITHM=INPLACE", "ALGORITHM=COPY")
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
