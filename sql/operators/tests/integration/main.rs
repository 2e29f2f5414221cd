//! Integration tests of the aggregates.

mod aggregates;
