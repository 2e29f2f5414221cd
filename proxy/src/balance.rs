//! Decides which sessions move where. It does no I/O.
//!
//! | A session moves if | To |
//! |---|---|
//! | Sessions are routed home, and its database's home is ready | That home |
//! | Another server is more available than its own | The one of those with the fewest sessions |
//! | Its server has two sessions more than another, which is as available | The same |

use crate::protocol::{Availability, Mobility};

/// Maximum number of moves that one round orders.
const MOVES_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
pub struct ServerLoad {
    pub id: u64,
    pub availability: Availability,
    pub sessions: usize,
}

#[derive(Debug, Clone, Copy)]
pub struct Placement {
    /// The id of the session's server.
    pub server: u64,
    /// The id of the server on which it belongs, if sessions are routed home.
    pub home: Option<u64>,
    pub mobility: Mobility,
}

/// Returns the position of the server for a session that has none: its `home` if that is ready, and otherwise the most
/// available server with the fewest sessions.
pub fn choose(servers: &[ServerLoad], home: Option<u64>) -> Option<usize> {
    let rank = |position: &usize| {
        let server = &servers[*position];
        let is_home = Some(server.id) == home && server.availability == Availability::Ready;
        (std::cmp::Reverse((server.availability, is_home)), server.sessions)
    };
    (0..servers.len()).min_by_key(rank)
}

/// Returns the position of the server to which each session should move between its transactions, if any.
pub fn plan_moves(servers: &[ServerLoad], sessions: &[Placement]) -> Vec<Option<usize>> {
    let mut servers = servers.to_vec();
    let mut moves = vec![None; sessions.len()];
    let mut candidates: Vec<usize> =
        (0..sessions.len()).filter(|index| sessions[*index].mobility != Mobility::Pinned).collect();
    // A session in a transaction may stay in it for long.
    candidates.sort_by_key(|index| std::cmp::Reverse(sessions[*index].mobility));
    let mut count = 0;
    for index in candidates {
        let Placement { server, home, .. } = sessions[index];
        let Some(from) = servers.iter().position(|other| other.id == server) else { continue };
        let Some(to) = choose(&servers, home).filter(|to| *to != from) else { continue };
        let (source, target) = (servers[from], servers[to]);
        let is_better = target.availability > source.availability
            || Some(target.id) == home
            || target.sessions + 1 < source.sessions;
        if is_better && target.availability >= Availability::Unready {
            moves[index] = Some(to);
            servers[from].sessions = source.sessions.saturating_sub(1);
            servers[to].sessions += 1;
            count += 1;
            if count == MOVES_MAX {
                break;
            }
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use super::Availability::{CutOff, Draining, Ready, Unready};
    use super::*;

    /// Applies rounds of moves until there are none, and returns the number of sessions on each server.
    fn settle(
        availabilities: &[Availability],
        sessions: &[(usize, u64, Option<u64>, Mobility)],
    ) -> Vec<usize> {
        let mut placements = Vec::new();
        for (count, server, home, mobility) in sessions.iter().copied() {
            placements.extend(std::iter::repeat_n(Placement { server, home, mobility }, count));
        }
        for _ in 0..10 {
            let load = |(availability, id): (&Availability, u64)| {
                let sessions = placements.iter().filter(|placement| placement.server == id).count();
                ServerLoad { id, availability: *availability, sessions }
            };
            let servers: Vec<ServerLoad> = availabilities.iter().zip(0..).map(load).collect();
            let moves = plan_moves(&servers, &placements);
            if moves.iter().all(Option::is_none) {
                return servers.iter().map(|server| server.sessions).collect();
            }
            for (placement, target) in placements.iter_mut().zip(moves) {
                placement.server = target.map_or(placement.server, |target| servers[target].id);
            }
        }
        panic!("the sessions keep moving");
    }

    #[test]
    fn sessions_are_spread_over_the_most_available_servers() {
        let free = |count, server| (count, server, None, Mobility::Free);
        assert_eq!(settle(&[Ready; 3], &[free(1000, 0)]), [334, 333, 333]);
        assert_eq!(settle(&[Draining, Ready, Unready], &[free(3, 0), free(3, 2)]), [0, 6, 0]);
        assert_eq!(settle(&[Draining, Unready], &[free(3, 0)]), [0, 3]);
        assert_eq!(settle(&[CutOff, Draining], &[free(3, 0)]), [3, 0]);
        assert_eq!(settle(&[Ready; 2], &[(5, 0, None, Mobility::Pinned), free(1, 0)]), [5, 1]);
    }

    #[test]
    fn sessions_follow_their_home_while_it_is_ready() {
        let sessions = [(6, 0, Some(1), Mobility::InTransaction), (2, 1, None, Mobility::Free)];
        assert_eq!(settle(&[Ready; 3], &sessions), [1, 6, 1]);
        assert_eq!(settle(&[Ready, Draining, Ready], &sessions), [4, 0, 4]);
    }
}
