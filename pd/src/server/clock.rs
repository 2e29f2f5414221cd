//! The leader's polls of the system clocks, by which it keeps the [cluster time](rutile_base::clock).
//!
//! | group | the clocks that vote |
//! |---|---|
//! | several voters | theirs |
//! | one voter that has just created the cluster | its own, and those of the nodes in its `--join` list |
//! | one voter and several stores | those of up to five stores, and the leader's only if fewer than two answer |
//! | one voter and one store | the leader's |

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message as _;
use rutile_base::clock::Reading;
use rutile_net::{Vitals, http};
use rutile_proto::metapb::{Store, StoreState};

use super::roster::Roster;
use crate::clock;
use crate::cluster::STORE_PREFIX;
use crate::error::{Error, Result};
use crate::tso::{SAVED_TIME_KEY, Tso};

/// Interval between polls that need the network.
const REMOTE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between the other polls, and between a follower's observations of the floor.
const LOCAL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between the polls of a leader that cannot start yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Duration of a poll that has enough votes, but not all.
const POLL_TIME: Duration = Duration::from_secs(1);
/// Duration of a poll that has too few votes.
const POLL_TIME_MAX: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const STORES_MAX: usize = 5;

/// The processes whose clocks vote.
struct Electorate {
    /// The addresses of those other than the leader.
    others: Vec<String>,
    /// Whether they are stores, one of which may share the leader's clock.
    are_stores: bool,
    /// Number of votes that a poll needs.
    votes_min: usize,
    /// Whether a new leader starts even if none of them answers, because they may be waiting for it.
    may_be_waiting: bool,
}

async fn read_clock(address: String) -> Option<Reading> {
    let sent = Instant::now();
    let response = http::call(&address, "GET", Vitals::CLOCK_PATH, None).await.ok()?;
    Some(Reading::since(sent, response.as_i64()?))
}

impl Electorate {
    /// Collects the votes, or returns `None` if there are too few. A new leader stops as soon as two machines
    /// have decided the time, so that a dead voter does not delay a failover.
    async fn poll(&self, is_takeover: bool) -> Option<Vec<Reading>> {
        let votes_min = if is_takeover && self.may_be_waiting { 1 } else { self.votes_min };
        let answers_min = if self.are_stores { 2 } else { 1 };
        let started_at = tokio::time::Instant::now();
        let mut calls: FuturesUnordered<_> = self.others.iter().cloned().map(read_clock).collect();
        let mut answers: Vec<Reading> = Vec::new();
        loop {
            let has_two_machines = answers.len() >= answers_min;
            let mut votes = answers.clone();
            if !self.are_stores || !has_two_machines {
                votes.push(Reading::local());
            }
            let is_valid = votes.len() >= votes_min;
            if is_takeover && is_valid && has_two_machines && clock::is_decided(&votes, Instant::now()) {
                return Some(votes);
            }
            let deadline = started_at + if is_valid { POLL_TIME } else { POLL_TIME_MAX };
            match tokio::time::timeout_at(deadline, calls.next()).await {
                Ok(Some(answer)) => answers.extend(answer),
                Ok(None) | Err(_) => return is_valid.then_some(votes),
            }
        }
    }
}

/// Keeps the cluster time of the timestamp oracle in line with the clocks that vote.
pub(super) struct Timekeeper {
    roster: Arc<Roster>,
    tso: Arc<Tso>,
    /// The cluster time that was last replicated, as of when this member first saw it.
    floor: Mutex<Reading>,
}

impl Timekeeper {
    pub fn new(roster: Arc<Roster>, tso: Arc<Tso>) -> Timekeeper {
        Timekeeper { roster, tso, floor: Mutex::new(Reading::at(Instant::now(), 0)) }
    }

    /// Returns the cluster time for the new leader of `term`. It waits for other voters rather than trust its
    /// own clock, and offers the leadership to them if they do not answer.
    pub async fn agree_on_time(&self, term: u64) -> Result<Reading> {
        let floor = self.observe_floor();
        let polling = async {
            let mut since = Instant::now();
            loop {
                let electorate = self.electorate();
                if let Some(votes) = electorate.poll(true).await {
                    return clock::start_time(&votes, &Reading::local(), &floor);
                }
                if since.elapsed() >= POLL_TIME_MAX {
                    tracing::warn!("cannot serve as the leader yet: too few members report their clocks");
                    self.roster.store.transfer_leader(0, TRANSFER_TIMEOUT).await;
                    since = Instant::now();
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        };
        let mut leadership = self.roster.store.watch_leadership();
        let deposed = async {
            drop(leadership.wait_for(|role| !role.is_leader || role.term != term).await);
        };
        tokio::select! {
            biased;
            now = polling => Ok(now),
            () = deposed => Err(Error::NotLeader),
        }
    }

    /// Corrects the cluster time whenever `leader_term` returns the term in which this member leads.
    /// Runs until dropped.
    pub async fn run(self: Arc<Self>, leader_term: impl Fn() -> Option<u64>) {
        loop {
            self.observe_floor();
            let mut interval = LOCAL_INTERVAL;
            if let Some(term) = leader_term() {
                let electorate = self.electorate();
                if let Some(votes) = electorate.poll(false).await {
                    let (now, _) = self.tso.cluster_time();
                    if let Err(error) = self.tso.correct(term, clock::error_us(&votes, &now)).await {
                        tracing::debug!(%error, "failed to correct the cluster time");
                    }
                }
                if !electorate.others.is_empty() {
                    interval = REMOTE_INTERVAL;
                }
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Returns a lower bound of the cluster time: the last replicated time, plus the time that has passed
    /// since this member first saw it.
    fn observe_floor(&self) -> Reading {
        let saved_us = (self.roster.store.system_get_u64(SAVED_TIME_KEY) * 1000) as i64;
        let mut floor = self.floor.lock();
        if floor.unix_us != saved_us {
            *floor = Reading::at(Instant::now(), saved_us);
        }
        *floor
    }

    fn electorate(&self) -> Electorate {
        let voters = self.roster.store.membership().voters;
        if voters.len() > 1 {
            self.roster.founding_peers.lock().clear();
            let own_id = self.roster.members.raft_id();
            let others: Vec<String> = if self.roster.members.is_node {
                voters
                    .iter()
                    .filter(|id| **id != own_id)
                    .filter_map(|id| self.roster.node_address(*id))
                    .collect()
            } else {
                self.roster.members.peers().map(|member| self.roster.peer_url(member)).collect()
            };
            // The quorum that elected the leader has this many, also in a joint configuration.
            let votes_min = voters.len().div_ceil(2).max(2);
            return Electorate { others, are_stores: false, votes_min, may_be_waiting: false };
        }
        let records = self.roster.store.read().system_scan(STORE_PREFIX);
        let stores: Vec<Store> =
            records.into_iter().filter_map(|(_, record)| Store::decode(record).ok()).collect();
        if stores.iter().any(|store| store.state() == StoreState::Tombstone) {
            self.roster.founding_peers.lock().clear();
        }
        // The stores of the founding peers cannot vote in place of the peers yet, because a store is
        // registered before it answers.
        let peers = self.roster.founding_peers.lock().clone();
        if !peers.is_empty() {
            return Electorate { others: peers, are_stores: false, votes_min: 2, may_be_waiting: true };
        }
        let stores =
            stores.into_iter().filter(|store| store.state() != StoreState::Tombstone).take(STORES_MAX);
        let others: Vec<String> = stores.map(|store| store.address).collect();
        match others.len() {
            0 | 1 => {
                Electorate { others: Vec::new(), are_stores: false, votes_min: 1, may_be_waiting: false }
            }
            _ => Electorate { others, are_stores: true, votes_min: 2, may_be_waiting: true },
        }
    }
}
