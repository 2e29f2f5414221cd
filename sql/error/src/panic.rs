//! Panic isolation: a panic fails only the statement or task that raised it.

use std::any::Any;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use rutile_base::redact::UserData;

use crate::{Error, Result};

/// Runs `work`. A panic is logged and converted to an error.
///
/// # Errors
///
/// Returns the error of `work`, or an internal error if it panics.
pub async fn catch_panic<T>(what: &'static str, work: impl Future<Output = Result<T>>) -> Result<T> {
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|panic| Err(panic_error(what, &*panic)))
}

/// Logs a caught panic and converts it to an internal error.
pub fn panic_error(what: &'static str, panic: &(dyn Any + Send)) -> Error {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason given");
    tracing::error!(what, panic = UserData(text).to_string(), "caught a panic");
    Error::internal(format!("internal error: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn boom() -> Result<()> {
        panic!("boom {}", 1)
    }

    #[tokio::test]
    async fn panic_becomes_an_error() {
        let error = catch_panic("test", boom()).await.unwrap_err();
        assert_eq!((error.code(), error.to_string().as_str()), (1105, "internal error: boom 1"));
        assert_eq!(catch_panic("test", async { Ok(2) }).await, Ok(2));
    }
}
