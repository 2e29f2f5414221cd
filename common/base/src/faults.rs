//! Fail points of the ordinary executable, for tests of whole processes.
//!
//! They are armed if `RUTILE_FAULT_FILE` names a file. Each of its lines is an active fault, and it is read
//! again every 50 ms. The fault `panic:NAME` makes the [supervised](crate::supervisor) part of that name
//! panic. The names of the parts that have started are appended to a file of the same name with the suffix
//! `.parts`.
//!
//! An unarmed fail point costs one atomic load.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

static FAULTS: OnceLock<Faults> = OnceLock::new();

struct Faults {
    path: String,
    /// The contents of the file.
    active: Mutex<String>,
    announced: Mutex<BTreeSet<&'static str>>,
}

impl Faults {
    fn reload(&self) {
        let active = std::fs::read_to_string(&self.path).unwrap_or_default();
        *self.active.lock() = active;
    }
}

/// Starts to follow the fault file, if there is one.
pub(crate) fn arm() {
    let Ok(path) = std::env::var("RUTILE_FAULT_FILE") else { return };
    let faults =
        FAULTS.get_or_init(|| Faults { path, active: Mutex::default(), announced: Mutex::default() });
    faults.reload();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(POLL_INTERVAL);
            faults.reload();
        }
    });
}

pub(crate) fn is_armed() -> bool {
    FAULTS.get().is_some()
}

/// Returns whether the fault file has this line.
#[must_use]
pub fn is_active(fault: &str) -> bool {
    FAULTS.get().is_some_and(|faults| faults.active.lock().lines().any(|line| line == fault))
}

/// Panics if the fault `panic:{name}` is active. The panic hook does not run, so that a log shows only real
/// panics.
pub fn panic_point(name: &str) {
    if is_armed() && is_active(&format!("panic:{name}")) {
        std::panic::resume_unwind(Box::new("injected panic"));
    }
}

/// Lists a part as started.
pub(crate) fn announce(name: &'static str) {
    let Some(faults) = FAULTS.get() else { return };
    let is_new = faults.announced.lock().insert(name);
    if is_new {
        let file = File::options().create(true).append(true).open(format!("{}.parts", faults.path));
        let _ = file.and_then(|mut file| file.write_all(format!("{name}\n").as_bytes()));
    }
}

/// Lists a task as started, and panics as soon as its fault is active. Never completes.
pub(crate) async fn panic_when_injected(name: &'static str) {
    announce(name);
    loop {
        panic_point(name);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
