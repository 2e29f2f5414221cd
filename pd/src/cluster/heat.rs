//! The recent load of a region. A leader reports it after every window in which the region is hot, so a
//! region whose reports have ceased is cold.

use std::sync::Arc;

use rutile_proto::pdpb::RegionLoad;

/// Number of windows for which a report holds. It bridges the gap that a change of the leader causes.
const REPORT_TTL_WINDOWS: u64 = 4;
/// Number of windows for which a report may cause a move or a split. When a load ends, its reports expire one
/// after the other, and the regions with the last reports would appear to carry the whole load.
const REPORT_FRESH_WINDOWS: u64 = 2;

/// The load of a region, as known to PD.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionHeat {
    /// The last report, with moving averages as its rates. It is dropped some time after it has expired.
    pub load: Option<Arc<RegionLoad>>,
    /// The leader loads of the last two reports.
    pub last_loads: [u64; 2],
    /// Number of consecutive reports for the current range. If 0, `load` is that of an earlier range.
    pub reports: u32,
    /// Time of the last report, in Unix milliseconds, or 0 if there was none.
    pub reported_ms: u64,
}

impl RegionHeat {
    /// Returns the load, if the region is hot.
    #[must_use]
    pub fn current(&self, now_ms: u64) -> Option<&RegionLoad> {
        self.within(REPORT_TTL_WINDOWS, now_ms)
    }

    /// Returns whether the reports are still arriving.
    #[must_use]
    pub fn is_fresh(&self, now_ms: u64) -> bool {
        self.within(REPORT_FRESH_WINDOWS, now_ms).is_some()
    }

    fn within(&self, windows: u64, now_ms: u64) -> Option<&RegionLoad> {
        let age_ms = now_ms.saturating_sub(self.reported_ms);
        self.load.as_deref().filter(|load| age_ms < load.window_ms.saturating_mul(windows))
    }

    /// Returns the state after a heartbeat, which may carry a report.
    #[must_use]
    pub fn updated(&self, report: Option<&RegionLoad>, is_same_range: bool, now_ms: u64) -> RegionHeat {
        let current = self.current(now_ms);
        let reports = if is_same_range && current.is_some() { self.reports } else { 0 };
        let Some(report) = report else {
            let load = self.load.clone().filter(|_| current.is_some());
            return RegionHeat { load, reports, ..*self };
        };
        let mut load = report.clone();
        let mut last_loads = [report.leader_load(); 2];
        if let Some(previous) = current.filter(|_| reports > 0) {
            load.reads = load.reads.midpoint(previous.reads);
            load.writes = load.writes.midpoint(previous.writes);
            last_loads[0] = self.last_loads[1];
        }
        RegionHeat {
            load: Some(Arc::new(load)),
            last_loads,
            reports: reports.saturating_add(1),
            reported_ms: now_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_are_averaged_until_a_split_or_a_pause() {
        let report = |reads: u64| RegionLoad { reads, window_ms: 1000, ..RegionLoad::default() };
        let state =
            |heat: &RegionHeat, now_ms: u64| (heat.current(now_ms).map(|load| load.reads), heat.reports);
        let heat = RegionHeat::default().updated(Some(&report(100)), true, 1000);
        let heat = heat.updated(None, true, 1500).updated(Some(&report(300)), true, 2000);
        assert_eq!(state(&heat, 2000), (Some(200), 2));
        assert_eq!(heat.last_loads, [100, 300]);

        let split = heat.updated(None, false, 2500);
        assert_eq!(state(&split, 2500), (Some(200), 0));
        assert_eq!(state(&split.updated(Some(&report(50)), true, 3000), 3000), (Some(50), 1));

        let expired = heat.updated(None, true, 6000);
        assert_eq!((expired.load, expired.reports, expired.reported_ms), (None, 0, 2000));
        assert_eq!(state(&heat.updated(Some(&report(50)), true, 6000), 6000), (Some(50), 1));
    }
}
