//! MySQL data types: value representation, parsing, formatting, character sets and collations.

mod archive;
pub mod charset;
pub mod cipher;
pub mod collation;
pub mod datum;
pub mod decimal;
pub mod field_type;
pub mod format;
pub mod geometry;
pub mod gtid;
pub mod json;
pub mod locale;
pub mod number;
pub mod time;

pub use self::time::duration::Duration;
pub use self::time::system_zone::SystemZone;
pub use self::time::zone::TimeZone;
pub use charset::Charset;
pub use collation::Collation;
pub use datum::Datum;
pub use decimal::Decimal;
pub use field_type::{FieldType, MysqlType};
pub use locale::Locale;
pub use time::Time;
