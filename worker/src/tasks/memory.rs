//! Checks the memory of tasks that no control group limits.

use std::fs;
use std::time::Duration;

use api::units::ByteSize;
use tokio::time::{MissedTickBehavior, interval};

use crate::host::resources::kilobytes;
use crate::tasks::strays::members;

/// How often the memory is checked.
const INTERVAL: Duration = Duration::from_millis(500);

/// Returns the limit when the processes of group `pid` use more. Never returns if there is no
/// limit.
pub(crate) async fn exceeded(pid: u32, limit: Option<ByteSize>) -> ByteSize {
    let Some(limit) = limit else { return std::future::pending().await };
    let mut looks = interval(INTERVAL);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let look = tokio::task::spawn_blocking(move || uses_more(pid, limit));
        if look.await.unwrap_or(false) {
            return limit;
        }
    }
}

/// The resident memory can be read fast, but it includes files that the kernel may drop, and shared
/// memory once for each process. So if it is too large, the exact number is read.
fn uses_more(group: u32, limit: ByteSize) -> bool {
    let members = members(group);
    let sum = |used: fn(i32) -> u64| members.iter().map(|pid| used(*pid)).sum::<u64>();
    sum(resident) > limit.0 && sum(needed) > limit.0
}

/// The bytes that the processes of a group need.
pub(crate) fn used(group: u32) -> u64 {
    members(group).into_iter().map(needed).sum()
}

fn resident(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    kilobytes(&status, "VmRSS:").map_or(0, |size| size.0)
}

fn needed(pid: i32) -> u64 {
    let Ok(text) = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")) else {
        return resident(pid);
    };
    let sizes = ["Pss_Anon:", "Pss_Shmem:"].map(|key| kilobytes(&text, key));
    sizes.into_iter().flatten().map(|size| size.0).sum()
}
