//! Checks the memory of tasks that no control group limits.

use std::fs;
use std::time::Duration;

use api::units::ByteSize;
use tokio::time::{MissedTickBehavior, interval};

use crate::host::procfs::adopted_children;
use crate::host::resources::parse_kilobytes;
use crate::tasks::strays::process_group_members;

/// How often the memory is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until process group `pid` exceeds `limit`, and returns the limit. Never returns if there
/// is no limit.
pub(crate) async fn wait_until_exceeded(pid: u32, limit: Option<ByteSize>) -> ByteSize {
    let Some(limit) = limit else { return std::future::pending().await };
    let mut timer = interval(POLL_INTERVAL);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        timer.tick().await;
        let check = tokio::task::spawn_blocking(move || exceeds_limit(pid, limit));
        if check.await.unwrap_or(false) {
            return limit;
        }
    }
}

/// Checks RSS first because it is cheap. RSS includes page cache and counts shared memory once per
/// process, so a value over the limit is confirmed with PSS.
fn exceeds_limit(group: u32, limit: ByteSize) -> bool {
    let pids = measured_processes(group);
    let sum = |measure: fn(i32) -> u64| pids.iter().map(|pid| measure(*pid)).sum::<u64>();
    sum(resident_bytes) > limit.0 && sum(unreclaimable_bytes) > limit.0
}

/// Returns the unreclaimable memory of a process group, in bytes.
pub(crate) fn group_usage(group: u32) -> u64 {
    measured_processes(group).into_iter().map(unreclaimable_bytes).sum()
}

/// Returns the members of a group, and of the groups of the warm processes that replace them.
fn measured_processes(group: u32) -> Vec<i32> {
    let mut pids = process_group_members(group);
    let forks = Vec::from_iter(pids.iter().copied().flat_map(adopted_children));
    pids.extend(forks.into_iter().flat_map(|fork| process_group_members(fork.cast_unsigned())));
    pids
}

fn resident_bytes(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    parse_kilobytes(&status, "VmRSS:").map_or(0, |size| size.0)
}

fn unreclaimable_bytes(pid: i32) -> u64 {
    let Ok(text) = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")) else {
        return resident_bytes(pid);
    };
    let sizes = ["Pss_Anon:", "Pss_Shmem:"].map(|key| parse_kilobytes(&text, key));
    sizes.into_iter().flatten().map(|size| size.0).sum()
}
