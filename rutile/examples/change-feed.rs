//! Prints the transactional changes of the keys with a prefix, in commit order.

use anyhow::{Result, bail};
use rutile_client::{Client, FeedEvent, FeedOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

const USAGE: &str = "usage: change-feed PD-ADDRESS,… PREFIX [SINCE-TIMESTAMP]";

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [addresses, prefix, since @ ..] = &arguments[..] else { bail!(USAGE) };
    let client = Client::connect(&addresses.split(',').map(str::to_owned).collect::<Vec<_>>()).await?;
    let since = match since.first() {
        Some(since) => Timestamp(since.parse()?),
        None => client.timestamp().await?,
    };
    let options = FeedOptions { old_values: true, ..FeedOptions::default() };
    let mut feed = client.change_feed(vec![KeyRange::prefix(prefix.as_bytes())], since, options);
    let mut has_changes = false;
    loop {
        match feed.next().await? {
            FeedEvent::Changes(changes) => {
                has_changes = true;
                for change in changes {
                    println!(
                        "{} {:?}: {:?} -> {:?}",
                        change.commit_ts, change.key, change.old_value, change.value
                    );
                }
            }
            FeedEvent::Ingested { range } => println!("bulk load in {:?}..{:?}", range.start, range.end),
            // A consumer stores this timestamp together with its output, and continues from it after a
            // restart.
            FeedEvent::Resolved(ts) if std::mem::take(&mut has_changes) => println!("{ts} resolved"),
            FeedEvent::Resolved(_) => {}
        }
    }
}
