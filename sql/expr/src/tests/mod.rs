//! Unit tests that span several modules.

mod dictionary;
mod weight_string;
