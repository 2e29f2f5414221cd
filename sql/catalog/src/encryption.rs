//! The master keys of the cluster's stores and PD members.
//!
//! A node's PD member may be a learner, which is not listed. It shares its process, and so its key, with a
//! store.

use std::time::Duration;

use futures::future::join_all;
use rutile_client::Client;
use rutile_error::Result;
use rutile_net::{KeyRotation, Vitals, http, strip_scheme};
use serde::de::DeserializeOwned;

/// Enough for a key command to run twice, since a node is asked both as a store and as a PD member.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(45);

/// The answer of a store or PD member.
pub struct Answer<T> {
    /// `pd` or `store`.
    pub role: &'static str,
    pub address: String,
    /// `None` if it is not encrypted. An error is the reason why it has failed or has not answered.
    pub result: std::result::Result<Option<T>, String>,
}

/// Returns the id of each master key.
///
/// # Errors
///
/// Fails if PD has no leader.
pub async fn master_key_ids(client: &Client) -> Result<Vec<Answer<String>>> {
    let answers = ask_all::<Vitals>(client, "GET", Vitals::PATH, http::TIMEOUT).await?;
    let key_id = |Answer { role, address, result }: Answer<Vitals>| Answer {
        role,
        address,
        result: result.map(|vitals| vitals?.master_key_id),
    };
    Ok(answers.into_iter().map(key_id).collect())
}

/// Makes all of them read their master keys again, and rewrap their directories. Safe to repeat.
///
/// # Errors
///
/// Fails if PD has no leader.
pub async fn rotate(client: &Client) -> Result<Vec<Answer<KeyRotation>>> {
    ask_all(client, "POST", KeyRotation::PATH, ROTATION_TIMEOUT).await
}

async fn ask_all<T: DeserializeOwned>(
    client: &Client,
    method: &'static str,
    path: &'static str,
    timeout: Duration,
) -> Result<Vec<Answer<T>>> {
    let members = client.pd().members().await?.members;
    let stores = client.pd().all_stores().await?;
    let mut calls = Vec::new();
    for member in members {
        if let Some(url) = member.client_urls.first() {
            calls.push(ask("pd", strip_scheme(url).to_owned(), method, path, timeout));
        }
    }
    for store in stores {
        calls.push(ask("store", store.address, method, path, timeout));
    }
    Ok(join_all(calls).await)
}

async fn ask<T: DeserializeOwned>(
    role: &'static str,
    address: String,
    method: &'static str,
    path: &'static str,
    timeout: Duration,
) -> Answer<T> {
    let result = match http::call_within(timeout, &address, method, path, None).await {
        Ok(response) => serde_json::from_value(response).map_err(|error| error.to_string()),
        Err(http::Error::Unreachable { reason, .. } | http::Error::Rejected(reason)) => Err(reason),
    };
    Answer { role, address, result }
}
