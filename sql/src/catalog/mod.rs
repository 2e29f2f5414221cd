//! Databases, tables, columns and indexes: the model, its stored form and its versioned snapshot.

pub mod binding;
mod bootstrap;
pub mod describe;
mod difference;
pub mod dropped;
pub mod engine;
pub mod gate;
pub mod infoschema;
pub mod job;
pub mod meta;
pub mod model;
pub mod partition;
pub mod references;
mod servers;
pub mod show_create;
pub mod show_partitions;
pub mod system_tables;
mod tally;
pub mod task;
pub mod temporary;
pub mod types;
pub mod underway;
pub mod usage;
mod view;
mod write;

pub use infoschema::Catalog;
pub use tally::Ended;
