//! Starts a node again when it exits, as systemd would.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use rutile_tests::cluster::Cluster;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The service manager of all nodes. It leaves alone those that the test has stopped or killed.
pub struct ServiceManager<'a> {
    cluster: &'a Cluster,
    /// The only node that has a reason to exit.
    fragile: Cell<Option<usize>>,
    /// The last line of the log at each exit.
    last_lines: RefCell<Vec<String>>,
}

impl<'a> ServiceManager<'a> {
    pub fn new(cluster: &'a Cluster) -> Self {
        ServiceManager { cluster, fragile: Cell::new(None), last_lines: RefCell::default() }
    }

    /// Allows only this node to exit.
    pub fn set_fragile(&self, node: Option<usize>) {
        self.fragile.set(node);
    }

    /// Returns the number of exits so far.
    pub fn exits(&self) -> usize {
        self.last_lines.borrow().len()
    }

    /// Returns the last line of the log at the latest exit.
    pub fn last_line(&self) -> String {
        self.last_lines.borrow().last().cloned().unwrap_or_default()
    }

    /// Returns the panics and the restarts in place that the nodes other than the fragile one have logged.
    pub fn logged_crashes(&self) -> Vec<String> {
        let mut crashes = Vec::new();
        for (node, process) in self.cluster.nodes.iter().enumerate() {
            if self.fragile.get() != Some(node) {
                let log = process.log();
                let lines = log
                    .lines()
                    .filter(|line| line.contains("panicked at") || line.starts_with("rutile: restarting"));
                crashes.extend(lines.map(|line| format!("{}: {line}", process.name)));
            }
        }
        crashes
    }

    /// Restarts the fragile node, without its fail points, until the future is dropped. Panics if another
    /// node exits.
    pub async fn run(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            for (node, process) in self.cluster.nodes.iter().enumerate() {
                let Some(exit) = process.unexpected_exit() else { continue };
                let last_line = process.log().lines().next_back().unwrap_or_default().to_owned();
                assert_eq!(self.fragile.get(), Some(node), "{exit}: {last_line}");
                println!("  {exit}: {last_line}");
                self.last_lines.borrow_mut().push(last_line);
                process.kill();
                process.inject("").unwrap();
                process.spawn().unwrap();
            }
        }
    }
}
