//! The check of an account's REQUIRE clause, for logins on the MySQL port and to the console.

use rutile_auth::{Account, Tls};
use rutile_net::client_certificate::TlsSession;
use rutile_net::tls::verify_client;

use super::Instance;

impl Instance {
    /// Checks that a connection meets the account's TLS requirement. `session` is `None` without TLS.
    ///
    /// # Errors
    ///
    /// Returns the reason, which is for the server's log and not for the client.
    pub fn check_tls(&self, account: &Account, session: Option<&TlsSession>) -> Result<(), String> {
        let session = match (&account.options.tls, session) {
            (Tls::None, _) | (Tls::Ssl, Some(_)) => return Ok(()),
            (_, None) => return Err("the connection does not use TLS".to_owned()),
            (Tls::X509 | Tls::Specified { .. }, Some(session)) => session,
        };
        let names = verify_client(session, self.config.tls.ca.as_deref())?;
        let Tls::Specified { cipher, issuer, subject } = &account.options.tls else { return Ok(()) };
        for (what, required, actual) in [
            ("cipher", cipher, &session.cipher),
            ("issuer", issuer, &names.issuer),
            ("subject", subject, &names.subject),
        ] {
            if let Some(required) = required.as_ref().filter(|required| *required != actual) {
                return Err(format!("the {what} should be '{required}' but is '{actual}'"));
            }
        }
        Ok(())
    }
}
