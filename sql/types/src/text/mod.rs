//! Character sets and collations. Each collation belongs to a character set, and each character set has a
//! default collation. The tables of both are in `weights/`.

mod archive;
pub mod charset;
pub mod collation;
