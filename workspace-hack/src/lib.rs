//! Unifies the features of all third-party dependencies.
//!
//! Cargo enables the features that the selected packages ask for, so `cargo test -p X` would otherwise
//! compile its own variant of most dependencies. This empty crate depends on all of them, and every other
//! crate lists it as a development dependency.
