//! Enumerates the takeovers of a job among three servers, each of this release or of release 0.5.0.
//!
//! The model explores every order of polls, claims, writes, stalls, kills and recoveries. A server may stall
//! between its decision and its claim, or between two writes. The rules of release 0.5.0 are written out
//! here, independently of [`Placement`] and [`Fence`]. The system tests in `fault::takeover` do the same with
//! real processes.

use std::collections::HashSet;

use super::{Claimant, Fence, FencedRecord, Placement, TokenKind};
use crate::tasks::{Candidate, ClusterTask, FailoverDelay, ServerView, TaskAssignment};

const SERVERS: usize = 3;
/// Number of stalls and kills in one history.
const FAULTS_MAX: u8 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    SchemaChange,
    Backup,
    Sequencer,
    Replication,
}

/// A record whose token is an epoch if `IS_EPOCH` is set, and otherwise a server's ID.
struct Record<const IS_EPOCH: bool>(Option<u64>);

impl<const IS_EPOCH: bool> FencedRecord for Record<IS_EPOCH> {
    const TOKEN_KIND: TokenKind = if IS_EPOCH { TokenKind::Epoch } else { TokenKind::ServerId };

    fn token(&self) -> Option<u64> {
        self.0
    }

    fn set_token(&mut self, token: u64) {
        self.0 = Some(token);
    }
}

/// The state of a server in the registry. Only a responsive server polls, claims and writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Health {
    Responsive,
    Unresponsive,
    LeaseExpired,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Phase {
    Idle,
    /// The server has decided to start, when the record had this token.
    Decided(Option<u64>),
    /// The server has claimed the job with this token.
    Running(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct State {
    token: Option<u64>,
    /// The server whose claim was the last to commit. This is the oracle of the fence.
    last_claimant: Option<usize>,
    phases: [Phase; SERVERS],
    health: [Health; SERVERS],
    is_dead: [bool; SERVERS],
    faults: u8,
}

struct Model {
    kind: Kind,
    /// Whether each server runs release 0.5.0.
    is_old: [bool; SERVERS],
}

fn id(server: usize) -> u64 {
    server as u64 + 1
}

impl State {
    fn view(&self, reader: usize) -> ServerView {
        let among = |admits: fn(Health) -> bool| {
            let servers = (0..SERVERS).filter(|server| admits(self.health[*server]));
            let candidates = servers.map(|server| Candidate { id: id(server), has_wrong_clock: false });
            TaskAssignment::new(id(reader), candidates.collect())
        };
        let leased = among(|health| health != Health::LeaseExpired);
        let live = leased.servers().collect();
        ServerView { responsive: among(|health| health == Health::Responsive), leased, live }
    }
}

impl Model {
    fn has_epoch(&self) -> bool {
        matches!(self.kind, Kind::Sequencer | Kind::Replication)
    }

    fn placement(&self, token: Option<u64>) -> Placement {
        match self.kind {
            Kind::SchemaChange => Placement::Owned { owner: token.unwrap() },
            Kind::Backup => Placement::HandedOver { task: ClusterTask::ContinuousBackup, owner: token },
            Kind::Sequencer => Placement::StartedWhereAssigned {
                task: ClusterTask::Binlog,
                delay: FailoverDelay::UntilUnresponsive,
            },
            Kind::Replication => Placement::WhileAssigned {
                task: ClusterTask::Replication,
                delay: FailoverDelay::UntilLeaseExpires,
            },
        }
    }

    fn should_start(&self, state: &State, server: usize) -> bool {
        let view = state.view(server);
        if !self.is_old[server] {
            return self.placement(state.token).should_start(id(server), &view);
        }
        let is_own = state.token == Some(id(server));
        match self.kind {
            Kind::SchemaChange => {
                let owner_responds = view.responsive.servers().any(|other| Some(other) == state.token);
                is_own || view.responsive.is_local(ClusterTask::JobFailover) && !owner_responds
            }
            Kind::Backup => {
                let has_live_runner = state.token.is_some_and(|runner| view.live.contains(&runner));
                is_own || view.responsive.is_local(ClusterTask::ContinuousBackup) && !has_live_runner
            }
            Kind::Sequencer => view.responsive.is_local(ClusterTask::Binlog),
            Kind::Replication => view.leased.is_local(ClusterTask::Replication),
        }
    }

    fn should_stop(&self, state: &State, server: usize) -> bool {
        let view = state.view(server);
        if !self.is_old[server] {
            return self.placement(state.token).should_stop(&view);
        }
        match self.kind {
            Kind::SchemaChange | Kind::Sequencer => false,
            Kind::Backup => !view.responsive.is_local(ClusterTask::ContinuousBackup),
            Kind::Replication => !view.leased.is_local(ClusterTask::Replication),
        }
    }

    /// Returns the record's new token if the claim succeeds.
    fn claim(&self, token: Option<u64>, seen: Option<u64>, server: usize) -> Option<u64> {
        fn claim_in(mut record: impl FencedRecord, claimant: Claimant) -> Option<u64> {
            let fence = Fence::claim(&mut record, claimant).ok()?;
            assert!(fence.admits(&record));
            record.token()
        }
        let claimant = Claimant { server: id(server), previous_owner: self.placement(seen).owner() };
        match (self.is_old[server], self.has_epoch()) {
            (false, true) => claim_in(Record::<true>(token), claimant),
            (false, false) => claim_in(Record::<false>(token), claimant),
            (true, true) => token.map(|epoch| epoch + 1),
            (true, false) => (token == seen).then_some(id(server)),
        }
    }

    fn may_write(&self, token: Option<u64>, own: u64, server: usize) -> bool {
        if self.is_old[server] {
            token == Some(own)
        } else {
            Fence::of(&Record::<false>(Some(own))).admits(&Record::<false>(token))
        }
    }

    /// Returns the state after the next step of a responsive server.
    fn step(&self, state: &State, server: usize) -> State {
        let mut next = state.clone();
        next.phases[server] = match state.phases[server] {
            Phase::Idle if self.should_start(state, server) => Phase::Decided(state.token),
            Phase::Idle => Phase::Idle,
            Phase::Decided(seen) => match self.claim(state.token, seen, server) {
                Some(token) => {
                    next.token = Some(token);
                    next.last_claimant = Some(server);
                    Phase::Running(token)
                }
                None => Phase::Idle,
            },
            Phase::Running(own) if !self.may_write(state.token, own, server) => Phase::Idle,
            Phase::Running(own) => {
                assert_eq!(state.last_claimant, Some(server), "a deposed attempt has written: {state:?}");
                if !self.should_stop(state, server) {
                    Phase::Running(own)
                } else if self.kind == Kind::Backup {
                    next.token = None;
                    Phase::Idle
                } else {
                    Phase::Idle
                }
            }
        };
        next
    }

    fn successors(&self, state: &State) -> Vec<State> {
        let mut successors = Vec::new();
        for server in 0..SERVERS {
            let with_health = |health| {
                let mut next = state.clone();
                next.health[server] = health;
                next
            };
            match state.health[server] {
                Health::Responsive => {
                    successors.push(self.step(state, server));
                    if state.faults < FAULTS_MAX {
                        let stalled = State { faults: state.faults + 1, ..with_health(Health::Unresponsive) };
                        let mut killed = stalled.clone();
                        killed.is_dead[server] = true;
                        successors.extend([stalled, killed]);
                    }
                }
                Health::Unresponsive => successors.push(with_health(Health::LeaseExpired)),
                Health::LeaseExpired => {}
            }
            if !state.is_dead[server] {
                successors.push(with_health(Health::Responsive));
            }
        }
        successors
    }

    /// Checks that exactly one server ends up running the job if no further fault occurs.
    fn check_recovers(&self, state: &State) {
        let mut settled = state.clone();
        settled.health =
            state.is_dead.map(|is_dead| if is_dead { Health::LeaseExpired } else { Health::Responsive });
        let survivors: Vec<usize> = (0..SERVERS).filter(|server| !state.is_dead[*server]).collect();
        for server in survivors.iter().cycle().take(8 * SERVERS) {
            settled = self.step(&settled, *server);
        }
        let busy: Vec<usize> =
            survivors.into_iter().filter(|server| settled.phases[*server] != Phase::Idle).collect();
        let [runner] = busy[..] else { panic!("{state:?} has settled at {settled:?}") };
        assert_eq!(settled.phases[runner], Phase::Running(settled.token.unwrap()), "from {state:?}");
    }

    /// Explores all histories, and returns the number of servers that have run the job in any of them.
    fn explore(&self) -> usize {
        let mut initial = State {
            token: self.has_epoch().then_some(0),
            last_claimant: None,
            phases: [Phase::Idle; SERVERS],
            health: [Health::Responsive; SERVERS],
            is_dead: [false; SERVERS],
            faults: 0,
        };
        let mut unexplored = Vec::new();
        if self.kind == Kind::SchemaChange {
            for submitter in 0..SERVERS {
                initial.phases = [Phase::Idle; SERVERS];
                initial.phases[submitter] = Phase::Running(id(submitter));
                unexplored.push(State {
                    token: Some(id(submitter)),
                    last_claimant: Some(submitter),
                    ..initial
                });
            }
        } else {
            unexplored.push(initial);
        }
        let mut seen = HashSet::new();
        while let Some(state) = unexplored.pop() {
            if seen.insert(state.clone()) {
                self.check_recovers(&state);
                unexplored.extend(self.successors(&state));
            }
        }
        seen.iter().filter_map(|state| state.last_claimant).collect::<HashSet<_>>().len()
    }
}

#[test]
fn one_attempt_writes_and_one_survives_all_kills_and_stalls_in_every_mix_of_releases() {
    for kind in [Kind::SchemaChange, Kind::Backup, Kind::Sequencer, Kind::Replication] {
        for releases in 0..1 << SERVERS {
            let is_old = std::array::from_fn(|server| releases >> server & 1 == 1);
            assert_eq!(Model { kind, is_old }.explore(), SERVERS, "{kind:?}, {is_old:?}");
        }
    }
}
