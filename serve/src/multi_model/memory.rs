//! Measures the memory use of processes through `/proc`.

use std::fs;

use api::lock;

use crate::program::BROKERED_PIDS;

/// Returns all direct and indirect children of a process.
fn descendants(pid: u32) -> Vec<u32> {
    let mut pids = vec![pid];
    let mut next_index = 0;
    // The sandbox's broker starts processes on this replica's behalf, so `/proc` does not list them
    // as its children.
    if pid == std::process::id() {
        pids.extend(lock(&BROKERED_PIDS).iter());
    }

    while let Some(current_pid) = pids.get(next_index) {
        for thread in
            fs::read_dir(format!("/proc/{current_pid}/task")).into_iter().flatten().flatten()
        {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            pids.extend(children.split_whitespace().filter_map(|id| id.parse::<u32>().ok()));
        }
        next_index += 1;
    }

    pids.split_off(1)
}

/// Sums the values of the lines that start with one of `keys`, in bytes.
fn sum_fields(text: &str, keys: &[&str]) -> u64 {
    let values = text.lines().filter_map(|line| keys.iter().find_map(|key| line.strip_prefix(key)));
    values.filter_map(|value| value.trim_end_matches("kB").trim().parse::<u64>().ok()).sum::<u64>()
        << 10
}

fn smaps_bytes(pid: u32, keys: &[&str]) -> u64 {
    let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}"));
    sum_fields(&read("smaps_rollup").or_else(|_| read("smaps")).unwrap_or_default(), keys)
}

/// Returns a process's resident memory, including shared pages.
pub(super) fn resident_bytes(pid: u32) -> u64 {
    sum_fields(&fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default(), &["VmRSS:"])
}

/// Returns the memory of a process's descendants. Each shared page is split equally among the
/// processes that map it.
pub(super) fn descendant_bytes(pid: u32) -> u64 {
    descendants(pid).into_iter().map(|current_pid| smaps_bytes(current_pid, &["Pss:"])).sum()
}

/// Returns the memory that is freed when a process and its descendants exit.
pub(super) fn reclaimable_bytes(pid: u32) -> u64 {
    smaps_bytes(pid, &["Private_Clean:", "Private_Dirty:"]) + descendant_bytes(pid)
}
