//! The records that belong to no database: accounts, plan bindings, resource groups, spatial reference
//! systems and stored variables.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_auth::{Account, AccountName, AccountSet};
use rutile_client::{ScanOptions, Snapshot};
use rutile_cluster::records::{decode, encode};
use rutile_error::Result;
use rutile_proto::key::KeyRange;
use rutile_schema::model::binding::Bindings;
use rutile_schema::model::resource_group::ResourceGroups;
use rutile_schema::model::variables::StoredVariables;
use rutile_types::geometry::SpatialSystems;

use super::{
    ACCOUNT_PREFIX, ACCOUNTS_VERSION_KEY, BINDINGS_KEY, Meta, RESOURCE_GROUPS_KEY, SPATIAL_SYSTEMS_KEY,
    VARIABLES_KEY, binlog, number,
};

/// Returns the accounts of `snapshot`. `changed` names all that differ from `cached`, or is empty if they are
/// unknown.
pub fn accounts<'a>(
    snapshot: &'a Snapshot,
    cached: &'a Arc<AccountSet>,
    changed: BTreeSet<AccountName>,
) -> BoxFuture<'a, Result<Arc<AccountSet>>> {
    Box::pin(async move {
        let version = number(ACCOUNTS_VERSION_KEY, snapshot.get(ACCOUNTS_VERSION_KEY).await?)?;
        // The version is 0 until an account has been stored.
        if version > 0 && version == cached.version() {
            return Ok(Arc::clone(cached));
        }
        if !changed.is_empty() && !cached.is_untouched() {
            let keys: Vec<Bytes> = changed.iter().map(|name| Bytes::from(account_key(name))).collect();
            let values = snapshot.batch_get(keys).await?;
            let mut accounts = AccountSet::clone(cached);
            for name in &changed {
                match values.get(account_key(name).as_slice()) {
                    Some(value) => accounts.put(Account::decode(value)?),
                    None => drop(accounts.remove(name)),
                }
            }
            accounts.mark_stored(version);
            return Ok(Arc::new(accounts));
        }
        let pairs = snapshot.scan(KeyRange::prefix(ACCOUNT_PREFIX), ScanOptions::default()).collect().await?;
        let accounts = pairs.iter().map(|pair| Account::decode(&pair.value)).collect::<Result<Vec<_>>>()?;
        Ok(Arc::new(AccountSet::new(version, accounts).with_name_case(cached.name_case())))
    })
}

fn account_key(name: &AccountName) -> Vec<u8> {
    [ACCOUNT_PREFIX, name.user.as_bytes(), b"\0", name.host.as_bytes()].concat()
}

/// Loads the global plan bindings.
pub async fn bindings(snapshot: &Snapshot) -> Result<Arc<Bindings>> {
    let stored = snapshot.get(BINDINGS_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(BINDINGS_KEY, &value).map(Arc::new))
}

/// Loads the resource groups.
pub async fn resource_groups(snapshot: &Snapshot) -> Result<Arc<ResourceGroups>> {
    let stored = snapshot.get(RESOURCE_GROUPS_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(RESOURCE_GROUPS_KEY, &value).map(Arc::new))
}

/// Loads the spatial reference systems.
pub async fn spatial_systems(snapshot: &Snapshot) -> Result<SpatialSystems> {
    let stored = snapshot.get(SPATIAL_SYSTEMS_KEY).await?;
    stored.map_or_else(|| Ok(SpatialSystems::default()), |value| decode(SPATIAL_SYSTEMS_KEY, &value))
}

/// Loads the stored values of global variables.
pub async fn variables(snapshot: &Snapshot) -> Result<Arc<StoredVariables>> {
    let stored = snapshot.get(VARIABLES_KEY).await?;
    stored.map_or_else(|| Ok(Arc::default()), |value| decode(VARIABLES_KEY, &value).map(Arc::new))
}

impl Meta<'_> {
    pub fn put_account(&self, account: &Account) -> Result<()> {
        Ok(self.txn.put(account_key(&account.name), encode(account)?)?)
    }

    pub fn delete_account(&self, name: &AccountName) -> Result<()> {
        Ok(self.txn.delete(account_key(name))?)
    }

    /// Records the last schema version that changed accounts.
    pub fn set_accounts_version(&self, version: i64) -> Result<()> {
        Ok(self.txn.put(ACCOUNTS_VERSION_KEY.to_vec(), encode(&version)?)?)
    }

    pub fn put_bindings(&self, bindings: &Bindings) -> Result<()> {
        Ok(self.txn.put(BINDINGS_KEY.to_vec(), encode(bindings)?)?)
    }

    pub fn put_resource_groups(&self, groups: &ResourceGroups) -> Result<()> {
        Ok(self.txn.put(RESOURCE_GROUPS_KEY.to_vec(), encode(groups)?)?)
    }

    pub fn put_spatial_systems(&self, systems: &SpatialSystems) -> Result<()> {
        Ok(self.txn.put(SPATIAL_SYSTEMS_KEY.to_vec(), encode(systems)?)?)
    }

    pub fn put_variables(&self, variables: &StoredVariables) -> Result<()> {
        Ok(self.txn.put(VARIABLES_KEY.to_vec(), encode(variables)?)?)
    }

    /// Enables or disables the binary log.
    pub fn set_binlog(&self, enabled: bool) -> Result<()> {
        if enabled {
            Ok(self.txn.put(binlog::ENABLED_KEY.to_vec(), encode(&true)?)?)
        } else {
            Ok(self.txn.delete(binlog::ENABLED_KEY.to_vec())?)
        }
    }
}
