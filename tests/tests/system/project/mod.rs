//! Checks of the repository itself: layering and documentation.

mod docs;
mod layering;
