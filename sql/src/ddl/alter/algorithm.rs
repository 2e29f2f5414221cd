//! Validation of the `ALGORITHM` and `LOCK` clauses. A request for a cheaper algorithm than the change allows
//! is rejected up front.
//!
//! Metadata-only changes are INSTANT, adding or dropping indexes is INPLACE, and type changes are COPY. The
//! classification follows MySQL, regardless of how Rutile performs the change.

use super::Altered;
pub use rutile_catalog::model::job::Way;
use rutile_error::{Error, Result};
use rutile_parser::ast::AlterAction;

/// Checks the ALGORITHM and LOCK clauses in `actions` against the change.
///
/// # Errors
///
/// Returns `AlterNotSupported` or `AlterNotSupportedReason` if the change cannot honor them. Also fails for
/// unknown or conflicting values.
pub fn check(actions: &[AlterAction], altered: &Altered) -> Result<()> {
    let (mut wanted, mut lock) = (None, "DEFAULT".to_owned());
    for action in actions {
        match action {
            AlterAction::Algorithm(name) => wanted = way(name)?,
            AlterAction::Lock(name) => {
                lock = name.to_ascii_uppercase();
                if !["DEFAULT", "NONE", "SHARED", "EXCLUSIVE"].contains(&lock.as_str()) {
                    return Err(Error::UnknownAlterLock { name: name.clone() });
                }
            }
            _ => {}
        }
    }
    if wanted == Some(Way::Instant) && lock != "DEFAULT" {
        let (left, right) = ("ALGORITHM=INSTANT".to_owned(), "LOCK=NONE/SHARED/EXCLUSIVE".to_owned());
        return Err(Error::WrongUsage { left, right });
    }
    let refused = |clause: &str, reason: &str, instead: &str| {
        Err(Error::AlterNotSupportedReason {
            clause: clause.to_owned(),
            reason: reason.to_owned(),
            instead: instead.to_owned(),
        })
    };
    if let Some(reason) = altered.copies {
        match wanted {
            Some(Way::Instant) => return refused("ALGORITHM=INSTANT", reason, "ALGORITHM=COPY"),
            Some(Way::Inplace) => return refused("ALGORITHM=INPLACE", reason, "ALGORITHM=COPY"),
            _ if lock == "NONE" => return refused("LOCK=NONE", reason, "LOCK=SHARED"),
            _ => {}
        }
    }
    if wanted == Some(Way::Copy) && lock == "NONE" {
        return refused("LOCK=NONE", "COPY algorithm requires a lock", "LOCK=SHARED");
    }
    let way = altered.way.max(if altered.changes_indexes() { Way::Inplace } else { Way::Instant });
    let (clause, instead) = match wanted {
        Some(Way::Instant) if way > Way::Instant => ("ALGORITHM=INSTANT", "ALGORITHM=COPY/INPLACE"),
        Some(Way::Inplace) if way > Way::Inplace => ("ALGORITHM=INPLACE", "ALGORITHM=COPY"),
        _ => return Ok(()),
    };
    Err(Error::AlterNotSupported { clause: clause.to_owned(), instead: instead.to_owned() })
}

fn way(name: &str) -> Result<Option<Way>> {
    Ok(match name.to_ascii_uppercase().as_str() {
        "DEFAULT" => None,
        "INSTANT" => Some(Way::Instant),
        "INPLACE" => Some(Way::Inplace),
        "COPY" => Some(Way::Copy),
        _ => return Err(Error::UnknownAlterAlgorithm { name: name.to_owned() }),
    })
}
