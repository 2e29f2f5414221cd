//! Catalog bootstrap: creates the `mysql` and `test` databases in a new cluster, and records its time zone.

use std::sync::Arc;

use rutile_error::Result;
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{CatalogChange, DatabaseId, DatabaseInfo};
use rutile_types::Collation;

use super::{Catalog, system_zone};

/// IDs below this value are reserved for bootstrap.
const FIRST_USER_ID: i64 = 100;
const MYSQL_DATABASE: DatabaseId = DatabaseId(1);
const TEST_DATABASE: DatabaseId = DatabaseId(2);

/// Creates the initial databases unless another server already has.
///
/// # Errors
///
/// Fails if the catalog change cannot be committed.
pub async fn create(catalog: &Catalog) -> Result<()> {
    catalog
        .change(|schema, ids| {
            if schema.version() > 0 {
                return Ok(Vec::new());
            }
            ids.skip_to(FIRST_USER_ID);
            let database = |id, name: &str| {
                CatalogChange::PutDatabase(DatabaseInfo {
                    id,
                    name: name.into(),
                    collation: Collation::DEFAULT,
                })
            };
            let mut variables = StoredVariables { revision: 1, ..StoredVariables::default() };
            system_zone::initialize(&mut variables);
            Ok(vec![
                database(MYSQL_DATABASE, "mysql"),
                database(TEST_DATABASE, "test"),
                CatalogChange::PutVariables(Arc::new(variables)),
            ])
        })
        .await?;
    Ok(())
}
