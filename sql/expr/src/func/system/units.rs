//! FORMAT_BYTES and FORMAT_PICO_TIME: human-readable sizes and durations.

use rutile_error::Result;
use rutile_types::{Datum, FieldType};

use crate::expr::{CallContext, ScalarFunction};
use crate::func::registry::{Arg, FunctionEntry, TypeContext};

pub(crate) const ENTRIES: &[FunctionEntry] = &[
    FunctionEntry::fixed(
        ScalarFunction::strict("format_bytes", format_bytes),
        1,
        1,
        &[Arg::Real],
        ret_quantity,
    ),
    FunctionEntry::fixed(
        ScalarFunction::strict("format_pico_time", format_time),
        1,
        1,
        &[Arg::Real],
        ret_quantity,
    ),
];

const BYTES: &[(f64, &str)] = &[
    ((1u64 << 60) as f64, "EiB"),
    ((1u64 << 50) as f64, "PiB"),
    ((1u64 << 40) as f64, "TiB"),
    ((1u64 << 30) as f64, "GiB"),
    ((1u64 << 20) as f64, "MiB"),
    ((1u64 << 10) as f64, "KiB"),
];
const PICOSECONDS: &[(f64, &str)] =
    &[(8.64e16, "d"), (3.6e15, "h"), (6e13, "min"), (1e12, "s"), (1e9, "ms"), (1e6, "us"), (1e3, "ns")];

fn ret_quantity(t: &TypeContext<'_>) -> FieldType {
    FieldType::varchar(11, t.ctx.connection_collation)
}

/// Formats a value in the largest unit that does not exceed it. Smaller values are printed as right-aligned
/// integers.
fn format_quantity(value: &Datum, units: &[(f64, &str)], smallest: &str, width: usize) -> Datum {
    let Datum::Double(value) = value else { return Datum::Null };
    Datum::String(match units.iter().find(|(unit, _)| value.abs() >= *unit) {
        None => format!("{:>width$} {smallest}", value.trunc()),
        Some((unit, name)) => {
            let amount = value / unit;
            if amount.abs() >= 100_000.0 {
                let text = format!("{amount:.2e}");
                let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
                format!("{digits}e+{exponent:0>2} {name}")
            } else {
                format!("{amount:.2} {name}")
            }
        }
    })
}

fn format_bytes(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(format_quantity(&args[0], BYTES, "bytes", 4))
}

fn format_time(_: &CallContext<'_>, args: &[Datum]) -> Result<Datum> {
    Ok(format_quantity(&args[0], PICOSECONDS, "ps", 3))
}
