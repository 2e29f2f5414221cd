//! Simulated devices: an `LD_PRELOAD` library, `devices.c`, that gives one process a wrong clock, a bad disk
//! or a one-way partition, without root.
//!
//! The library maps a file of 64-bit slots, so a change reaches all threads at once, and outlasts a restart.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

const SOURCE: &str = include_str!("devices.c");
const SLOTS: usize = 24;
const MUTED_PORTS_SLOT: usize = 8;

/// The state of the disk that holds a process's data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Disk {
    #[default]
    Healthy,
    /// Positioned reads, writes and syncs block until the state changes. So do writes to the log.
    Hung,
    /// Positioned reads, writes and syncs fail with `EIO`.
    Failing,
    /// There is no free space, and writes fail with `ENOSPC`.
    Full,
    /// 1 MiB is reported as free, but writes succeed.
    Low,
}

/// The faults of a process. The default is none.
#[derive(Clone, Debug, Default)]
pub struct Devices {
    /// Added to the system clock. The monotonic clock stays real.
    pub clock_offset_ms: i64,
    /// The rate at which the system clock gains, counted from the moment at which this is set.
    pub clock_drift_ppm: i64,
    pub sync_delay_ms: i64,
    pub disk: Disk,
    /// Up to 16 ports. Whatever the process sends on its connections to them is lost.
    pub muted_ports: Vec<u16>,
}

impl Devices {
    /// Writes the slots, one at a time. The file is mapped, so it must never be truncated.
    pub(crate) fn write(&self, path: &Path) {
        let file = File::options().create(true).truncate(false).write(true).open(path).unwrap();
        let set = |slot: usize, value: i64| file.write_all_at(&value.to_ne_bytes(), 8 * slot as u64).unwrap();
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
        // The start of a drift comes before its rate, or the clock would jump.
        set(2, now_ms);
        set(1, self.clock_drift_ppm);
        set(0, self.clock_offset_ms);
        set(3, self.sync_delay_ms);
        set(4, self.disk as i64);
        assert!(self.muted_ports.len() <= SLOTS - MUTED_PORTS_SLOT);
        for slot in MUTED_PORTS_SLOT..SLOTS {
            set(slot, self.muted_ports.get(slot - MUTED_PORTS_SLOT).map_or(0, |port| i64::from(*port)));
        }
    }
}

/// Compiles the library into `dir`.
pub fn build_library(dir: &Path) -> PathBuf {
    let source = dir.join("devices.c");
    let library = dir.join("devices.so");
    std::fs::write(&source, SOURCE).unwrap();
    let compiled = Command::new("cc")
        .args(["-std=gnu23", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .output();
    let output = compiled.expect("cc is installed, because it links Rust programs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    library
}
