//! MySQL and TiKV drivers, frameworks and tools, and the wire protocol.

mod cluster;
mod connect_page;
mod drivers;
mod dumps;
mod frameworks;
mod protocol;
mod proxies;
mod tikv_client;
