//! Unit tests that span several modules.

mod checkpoint;
mod dictionary;
mod weight_string;
