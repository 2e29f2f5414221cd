//! Panic isolation: a panic fails only the statement or task that raised it.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;

use crate::{Error, Result};

/// Runs `work`. A panic is logged and converted to an error.
///
/// # Errors
///
/// Returns the error of `work`, or an internal error if it panics.
pub async fn contained<T>(what: &'static str, work: impl Future<Output = Result<T>>) -> Result<T> {
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| Err(raised(what, &*panic)))
}

/// Logs a caught panic and converts it to an internal error.
pub fn raised(what: &'static str, panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
    tracing::error!(what, panic = text, "caught a panic");
    Error::internal(format!("internal error: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn boom() -> Result<()> {
        panic!("boom {}", 1)
    }

    #[tokio::test]
    async fn a_panic_is_an_error_of_its_work_alone() {
        let error = contained("test", boom()).await.unwrap_err();
        assert_eq!((error.code(), error.to_string().as_str()), (1105, "internal error: boom 1"));
        assert_eq!(contained("test", async { Ok(2) }).await, Ok(2));
    }
}
