//! The faults of a node, and what each may cause.

use std::collections::BTreeSet;

use rutile_health::checks::{CLOCK_OFFSET, DISK_FULL, DISK_SLOW, DISK_STALLED, LINK_BROKEN, UNREACHABLE};
use rutile_tests::cluster::Cluster;
use rutile_tests::devices::Disk;
use rutile_tests::process::ServerProcess;

use super::files;

/// The default of `FAULT_FAMILIES`.
pub const FAMILIES: &str = "clock,disk,data,panic,partition";

const YEAR_MS: i64 = 365 * 86_400_000;

/// A fault of one node.
#[derive(Debug)]
pub enum Fault {
    ClockStep {
        ms: i64,
    },
    ClockDrift {
        ppm: i64,
    },
    Disk(Disk),
    SlowDisk,
    /// A bit is flipped in a [kind of file](files::by_kind), while the node is running or stopped.
    FlippedBit {
        kind: String,
        is_running: bool,
    },
    /// The node starts from an earlier copy of its data directory.
    OldDirectory,
    /// The supervised thread or task of this name panics.
    Panic(String),
    /// The node's calls to both others are lost, while their calls to it work.
    CannotCallOthers,
    /// The node's calls to one other are lost.
    CannotCallOne,
    /// The calls of both others to the node are lost, while its own work.
    CannotBeCalled,
}

impl Fault {
    /// Returns the faults of a family, beginning with that of the first round. The kinds of files and the
    /// parts are those that the nodes have, so new ones are covered without being listed here.
    pub fn of_family(family: &str, cluster: &Cluster) -> Vec<Fault> {
        match family {
            "clock" => {
                let steps = [YEAR_MS, -YEAR_MS, 10_000, -10_000].map(|ms| Fault::ClockStep { ms });
                steps.into_iter().chain([200_000, -200_000].map(|ppm| Fault::ClockDrift { ppm })).collect()
            }
            "disk" => {
                let states = [Disk::Hung, Disk::Failing, Disk::Full, Disk::Low].map(Fault::Disk);
                states.into_iter().chain([Fault::SlowDisk]).collect()
            }
            "data" => {
                let dirs = cluster.nodes.iter().map(|node| cluster.dir().join(&node.name));
                let kinds = dirs.flat_map(|dir| files::by_kind(&dir).into_keys()).collect();
                let flips = |kind: String| {
                    [false, true].map(|is_running| Fault::FlippedBit { kind: kind.clone(), is_running })
                };
                starting_with("kv-db-sst", kinds).flat_map(flips).chain([Fault::OldDirectory]).collect()
            }
            "panic" => {
                let parts = cluster.nodes.iter().flat_map(ServerProcess::parts).collect();
                starting_with("store-apply", parts).map(Fault::Panic).collect()
            }
            "partition" => vec![Fault::CannotCallOthers, Fault::CannotCallOne, Fault::CannotBeCalled],
            _ => panic!("FAULT_FAMILIES must list some of {FAMILIES}, not {family:?}"),
        }
    }

    /// Returns the checks of which one must name the node while the fault lasts. There are none for a fault
    /// that is over at once.
    pub fn checks(&self) -> &'static [&'static str] {
        match self {
            Fault::ClockStep { .. } | Fault::ClockDrift { .. } => &[CLOCK_OFFSET.name],
            // Reads from the disk can block the threads that would answer.
            Fault::Disk(Disk::Hung) => &[DISK_STALLED.name, UNREACHABLE.name],
            Fault::Disk(Disk::Failing) => &[UNREACHABLE.name],
            Fault::Disk(Disk::Full) => &[DISK_FULL.name, UNREACHABLE.name],
            Fault::Disk(Disk::Low) => &[DISK_FULL.name],
            Fault::SlowDisk => &[DISK_SLOW.name],
            Fault::CannotCallOthers | Fault::CannotCallOne | Fault::CannotBeCalled => &[LINK_BROKEN.name],
            Fault::Disk(Disk::Healthy) | Fault::FlippedBit { .. } | Fault::OldDirectory | Fault::Panic(_) => {
                &[]
            }
        }
    }

    /// Returns whether stopping another node would interrupt the service, from the first moment of the fault.
    pub fn disables_node(&self) -> bool {
        matches!(
            self,
            Fault::Disk(Disk::Hung | Disk::Failing | Disk::Full)
                | Fault::CannotCallOthers
                | Fault::CannotCallOne
                | Fault::CannotBeCalled
        )
    }

    pub fn may_damage_files(&self) -> bool {
        matches!(self, Fault::Disk(Disk::Failing) | Fault::FlippedBit { .. } | Fault::OldDirectory)
    }

    pub fn may_end_process(&self) -> bool {
        self.may_damage_files() || matches!(self, Fault::Disk(Disk::Full) | Fault::Panic(_))
    }
}

/// Returns `first`, and then the other names.
fn starting_with(first: &str, mut names: BTreeSet<String>) -> impl Iterator<Item = String> + use<> {
    names.remove(first);
    std::iter::once(first.to_owned()).chain(names)
}
