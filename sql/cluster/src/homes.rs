//! The home node of each database: the node that leads its regions, and to which its clients should connect. PD
//! chooses it. Only a SQL server that is part of a node knows the homes.

use rutile_proto::ids::StoreId;
use rutile_schema::model::DatabaseId;

/// Why a node is the home of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HomeReason {
    /// It evens out the databases or their load over the nodes.
    Balance,
    /// It has most of the database's clients.
    Clients,
    /// It is the preferred node, which has all databases.
    Preferred,
}

impl HomeReason {
    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            HomeReason::Balance => "balance",
            HomeReason::Clients => "clients",
            HomeReason::Preferred => "preferred node",
        }
    }
}

/// The home of one database.
#[derive(Clone, Debug)]
pub struct Home {
    /// The store of the node.
    pub store: StoreId,
    /// Advertised `host:port` of its SQL server.
    pub sql_address: String,
    pub reason: HomeReason,
    /// Whether the home is this server's node.
    pub is_local: bool,
    /// Whether the database has outgrown a node, so that other nodes lead some of its regions.
    pub is_spread: bool,
    /// Whether PD moves the database to its home, which an administrator can pause.
    pub is_gathered: bool,
}

/// Returns the home of a database from its id and the key of its name, or `None` while this node's knowledge may
/// be out of date. A database that does not exist has no id, but has a home too. It must not block.
pub type HomeDirectory = Box<dyn Fn(Option<DatabaseId>, &str) -> Option<Home> + Send + Sync>;
