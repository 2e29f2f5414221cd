//! Passes the errors of `rutile-error` through DataFusion.

use std::io;

use datafusion_common::DataFusionError;
use rutile_error::Error;

/// Wraps an error so that [`from_datafusion`] returns it unchanged.
#[cold]
pub(crate) fn to_datafusion(error: Error) -> DataFusionError {
    DataFusionError::External(Box::new(error))
}

/// Converts the error of a DataFusion operator or accumulator.
#[cold]
pub fn from_datafusion(error: DataFusionError) -> Error {
    let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(&error);
    while let Some(inner) = cause {
        if let Some(sql_error) = inner.downcast_ref::<Error>() {
            return sql_error.clone();
        }
        if inner.downcast_ref::<io::Error>().is_some_and(rutile_base::spill::is_full) {
            return Error::spill(io::ErrorKind::StorageFull.into());
        }
        cause = inner.source();
    }
    match error.find_root() {
        DataFusionError::ResourcesExhausted(_) => Error::MemoryQuotaExceeded,
        root => Error::internal(root.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_round_trips_through_datafusion() {
        let wrapped = to_datafusion(Error::SubqueryNotOneRow).context("while joining");
        assert_eq!(from_datafusion(wrapped), Error::SubqueryNotOneRow);
    }
}
