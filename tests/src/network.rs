//! Network fault injection: one network namespace per process, joined by a bridge.
//!
//! Partitions drop packets, so connections stay open but silent, as they do between real machines. The test
//! process is one more host on the network.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::tools::skip;

/// Host number of the test process, where the clients run.
pub const CLIENT_HOST: u8 = 254;

/// The nftables ruleset: drops packets by source, by destination, or at random.
const RULES: &str = "table ip fault {
  set from { type ipv4_addr; }
  set to { type ipv4_addr; }
  chain lossy { }
  chain in { type filter hook input priority 0; policy accept; ip saddr @from drop; jump lossy; }
  chain out { type filter hook output priority 0; policy accept; ip daddr @to drop; }
}";

static NETWORKS: AtomicU32 = AtomicU32::new(0);

/// A virtual network of hosts numbered 1 to 253.
pub struct Network {
    prefix: String,
    subnet: [u8; 2],
    hosts: Mutex<BTreeSet<u8>>,
}

/// Runs a command and returns its stdout, or its stderr as the error.
fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(program).args(args).output().map_err(|e| format!("{program}: {e}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{program} {}: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
    }
}

fn ip(args: &str) -> Result<String, String> {
    run("ip", &args.split(' ').collect::<Vec<_>>())
}

impl Network {
    /// Creates a network. Prints a notice and returns `None` if the system does not permit it.
    pub fn open() -> Option<Self> {
        if std::env::var("FAULT_NETWORK").as_deref() == Ok("0") {
            skip("network faults", "FAULT_NETWORK=0");
            return None;
        }
        remove_stale_namespaces();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        let used = ip("-4 addr").unwrap_or_default();
        let free = (0..4096).map(|i| [64 + ((pid + i) % 128) as u8, (i / 128 + number) as u8]);
        let network = Network {
            prefix: format!("rutile-{pid}-{number}"),
            subnet: free.into_iter().find(|[a, b]| !used.contains(&format!("10.{a}.{b}.")))?,
            hosts: Mutex::default(),
        };
        match network.build(&format!("rt{pid}x{number}")) {
            Ok(()) => Some(network),
            Err(reason) => {
                skip("network faults", &reason);
                None
            }
        }
    }

    fn build(&self, link: &str) -> Result<(), String> {
        run("nft", &["--version"])?;
        let hub = self.hub();
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add br0 type bridge forward_delay 0"))?;
        ip(&format!("-n {hub} link set br0 up"))?;
        ip(&format!("link add {link} type veth peer name clients netns {hub}"))?;
        ip(&format!("-n {hub} link set clients master br0 up"))?;
        ip(&format!("addr add {}/24 dev {link}", self.address(CLIENT_HOST)))?;
        ip(&format!("link set {link} up"))?;
        // Add a probe host to find out early whether nftables works.
        self.add_host(253)
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.prefix)
    }

    fn namespace(&self, host: u8) -> String {
        format!("{}-{host}", self.prefix)
    }

    /// Adds a host.
    ///
    /// # Errors
    ///
    /// Fails if an `ip` or `nft` command does.
    pub fn add_host(&self, host: u8) -> Result<(), String> {
        let hub = self.hub();
        let name = self.namespace(host);
        ip(&format!("netns add {name}"))?;
        self.hosts.lock().unwrap().insert(host);
        ip(&format!("link add eth0 netns {name} type veth peer name h{host} netns {hub}"))?;
        ip(&format!("-n {hub} link set h{host} master br0 up"))?;
        ip(&format!("-n {name} addr add {}/24 dev eth0", self.address(host)))?;
        ip(&format!("-n {name} link set eth0 up"))?;
        ip(&format!("-n {name} link set lo up"))?;
        self.nft(host, RULES).map(drop)
    }

    /// Returns the IP address of a host.
    pub fn address(&self, host: u8) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(10, self.subnet[0], self.subnet[1], host))
    }

    /// Returns the command prefix that runs a program on a host without changing its process id.
    pub fn exec_prefix(&self, host: u8) -> Vec<String> {
        ["ip", "netns", "exec", &self.namespace(host)].map(str::to_owned).to_vec()
    }

    fn nft(&self, host: u8, rules: &str) -> Result<String, String> {
        run("ip", &["netns", "exec", &self.namespace(host), "nft", rules])
    }

    /// Drops all packets from `from` to `to`.
    pub fn block(&self, from: u8, to: u8) {
        let (host, set, other) = if to == CLIENT_HOST { (from, "to", to) } else { (to, "from", from) };
        self.nft(host, &format!("add element ip fault {set} {{ {} }}", self.address(other))).unwrap();
    }

    /// Drops all packets between two hosts, in both directions.
    pub fn partition(&self, a: u8, b: u8) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Drops a percentage of the packets that arrive at a host.
    pub fn drop_packets(&self, host: u8, percent: u32) {
        self.nft(host, &format!("add rule ip fault lossy numgen random mod 100 < {percent} drop")).unwrap();
    }

    /// Delays a host's outgoing packets by `ms` with netem, or limits its bandwidth if the kernel lacks
    /// netem.
    pub fn delay(&self, host: u8, ms: u32) -> &'static str {
        let add = format!("-n {} qdisc replace dev eth0 root", self.namespace(host));
        let tc = |text: String| run("tc", &text.split(' ').collect::<Vec<_>>());
        if tc(format!("{add} netem delay {ms}ms {}ms", ms / 2)).is_ok() {
            return "delayed";
        }
        tc(format!("{add} tbf rate 400kbit burst 4kb latency {}ms", 4 * ms)).unwrap();
        "bandwidth limited"
    }

    /// Removes all network faults.
    pub fn heal(&self) {
        for host in self.hosts.lock().unwrap().iter() {
            for object in ["set ip fault from", "set ip fault to", "chain ip fault lossy"] {
                self.nft(*host, &format!("flush {object}")).unwrap();
            }
            // This fails harmlessly if no qdisc was added.
            drop(run("tc", &["-n", &self.namespace(*host), "qdisc", "del", "dev", "eth0", "root"]));
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in self.hosts.lock().unwrap().iter() {
            drop(ip(&format!("netns del {}", self.namespace(*host))));
        }
        drop(ip(&format!("netns del {}", self.hub())));
    }
}

/// Removes namespaces left behind by killed test processes.
fn remove_stale_namespaces() {
    for line in ip("netns list").unwrap_or_default().lines() {
        let name = line.split(' ').next().unwrap_or_default();
        let pid = name.strip_prefix("rutile-").and_then(|rest| rest.split('-').next());
        if pid.is_some_and(|pid| !std::path::Path::new("/proc").join(pid).exists()) {
            drop(ip(&format!("netns del {name}")));
        }
    }
}
