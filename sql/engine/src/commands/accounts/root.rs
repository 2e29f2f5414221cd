//! Initial root password of a new cluster.

use crate::instance::{Instance, now_micros};
use futures::future::BoxFuture;
use rutile_auth::password::{hash_password, random_password};
use rutile_auth::{Account, AccountSet};
use rutile_error::Result;

/// Length of a generated password, which gives 119 bits of entropy.
const PASSWORD_LENGTH: usize = 20;

impl Instance {
    /// Sets the root password if root has none. Uses `initial_password` if present. Otherwise, if `generate`
    /// is set and no account has ever been changed, generates a password and returns it.
    ///
    /// # Errors
    ///
    /// Fails if the account change cannot be committed.
    pub fn secure_root(
        &self,
        initial_password: Option<String>,
        generate: bool,
    ) -> BoxFuture<'_, Result<Option<String>>> {
        Box::pin(async move {
            let name = Account::root().name;
            let is_passwordless =
                |accounts: &AccountSet| accounts.get(&name).is_some_and(|root| root.auth.is_empty());
            let schema = self.catalog.snapshot();
            let generated = (generate && initial_password.is_none() && schema.accounts().is_untouched())
                .then(|| random_password(PASSWORD_LENGTH));
            let Some(password) = initial_password.or_else(|| generated.clone()) else { return Ok(None) };
            if !is_passwordless(schema.accounts()) {
                return Ok(None);
            }
            let mut was_passwordless = false;
            let change = |accounts: &mut AccountSet| {
                was_passwordless = is_passwordless(accounts);
                if let Some(root) = accounts.get_mut(&name).filter(|_| was_passwordless) {
                    root.auth = hash_password(root.plugin, password.as_bytes())?;
                    root.options.changed_ms = now_micros() / 1000;
                }
                Ok(())
            };
            self.catalog.change_accounts(change).await?;
            Ok(generated.filter(|_| was_passwordless))
        })
    }
}
