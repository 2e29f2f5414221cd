//! MySQL's data types: values, their text and JSON forms, and their encodings in batches, rows and keys.
//!
//! - `field_type`: types. `datum`: single values. `decimal`, `time`, `json`, `geometry`: the kinds of value.
//! - `text`: character sets and collations.
//! - `number`, `format`, `to_json`: conversions that need no session.
//! - `array`, `batch_size`: values in Arrow arrays, and the limits on the size of a batch.
//! - `row`, `index_key`: storage encodings. `scan`: decodes stored rows and index entries into arrays.
//! - `sql_mode`, `function_names`, `locale`, `cipher`, `gtid`: names and settings that several layers
//!   interpret.
//!
//! Invariant: a value of a [`FieldType`] is always held in the Arrow type given by [`FieldType::arrow`], or
//! in a dictionary of that type.

pub mod array;
pub mod batch_size;
pub mod cipher;
pub mod datum;
pub mod decimal;
pub mod field_type;
pub mod format;
pub mod function_names;
pub mod geometry;
pub mod gtid;
pub mod index_key;
pub mod json;
pub mod locale;
pub mod number;
pub mod row;
pub mod scan;
pub mod sql_mode;
pub mod text;
pub mod time;
pub mod to_json;

pub use datum::Datum;
pub use decimal::Decimal;
pub use field_type::{FieldType, MysqlType};
pub use locale::Locale;
pub use sql_mode::SqlMode;
pub use text::charset::Charset;
pub use text::collation::Collation;
pub use time::Time;
pub use time::duration::Duration;
pub use time::system_zone::SystemZone;
pub use time::zone::TimeZone;
