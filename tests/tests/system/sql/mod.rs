//! SQL features that need a running server, several sessions or several servers.

mod accounts;
mod auto_increment;
mod auto_random;
mod bindings;
mod bulk_load;
mod coprocessor;
mod fairness;
mod full_text;
mod globals;
mod hostile_clients;
mod limits;
mod monitoring;
mod parallel;
mod pipeline;
mod plan_cache;
mod privileges;
mod programs;
mod result_metadata;
mod rows_examined;
mod servers;
mod sessions;
mod statistics;
mod timestamps;
mod ttl;
mod vector_index;
mod writes;
