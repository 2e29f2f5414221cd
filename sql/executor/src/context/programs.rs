//! The interface through which the executor runs stored functions and triggers.

use futures::future::BoxFuture;
use rutile_error::Result;
use rutile_expr::{Call, Warnings};
use rutile_schema::model::TableInfo;
use rutile_schema::model::program::TriggerInfo;
use rutile_types::Datum;

/// Runs stored programs in the transaction of one statement.
pub trait Programs: Send + Sync {
    /// Runs the stored function of `call` with these argument values, and adds its warnings to `warnings`.
    fn call<'a>(
        &'a self,
        call: &'a Call,
        args: Vec<Datum>,
        warnings: &'a Warnings,
    ) -> BoxFuture<'a, Result<Datum>>;

    /// Runs a table's triggers for one occasion. `old` and `new` are whole rows, or empty if the event has
    /// none. BEFORE triggers may change `new`. Returns the offsets of the columns that they assign.
    fn fire<'a>(
        &'a self,
        table: &'a TableInfo,
        occasion: TriggerInfo,
        old: &'a [Datum],
        new: &'a mut [Datum],
    ) -> BoxFuture<'a, Result<Vec<usize>>>;
}
