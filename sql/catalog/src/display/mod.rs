//! Formats schema objects as MySQL prints them in SHOW statements and `information_schema`.

pub mod describe;
pub mod programs;
pub mod show_create;
pub mod show_partitions;
