//! The memory of processes, as the kernel counts it.

use std::fs;

use api::lock;

use crate::program::BROKERED;

/// The processes that one has started, and those that they have started.
fn descendants(process: u32) -> Vec<u32> {
    let (mut found, mut next) = (vec![process], 0);
    if process == std::process::id() {
        found.extend(lock(&BROKERED).iter());
    }
    while let Some(one) = found.get(next) {
        for thread in fs::read_dir(format!("/proc/{one}/task")).into_iter().flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            found.extend(children.split_whitespace().filter_map(|id| id.parse::<u32>().ok()));
        }
        next += 1;
    }
    found.split_off(1)
}

/// The sum of the lines that begin with one of the keys, in bytes.
fn sum(text: &str, keys: &[&str]) -> u64 {
    let values = text.lines().filter_map(|line| keys.iter().find_map(|key| line.strip_prefix(key)));
    values.filter_map(|value| value.trim_end_matches("kB").trim().parse::<u64>().ok()).sum::<u64>()
        << 10
}

fn mapped(process: u32, keys: &[&str]) -> u64 {
    let read = |file| fs::read_to_string(format!("/proc/{process}/{file}"));
    sum(&read("smaps_rollup").or_else(|_| read("smaps")).unwrap_or_default(), keys)
}

/// All that a process has in memory, also what it shares.
pub(super) fn resident(process: u32) -> u64 {
    sum(&fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default(), &["VmRSS:"])
}

/// The memory of the processes below one. Pages that several have count in equal parts.
pub(super) fn below(process: u32) -> u64 {
    descendants(process).into_iter().map(|one| mapped(one, &["Pss:"])).sum()
}

/// What returns when a process and those below it end.
pub(super) fn own(process: u32) -> u64 {
    mapped(process, &["Private_Clean:", "Private_Dirty:"]) + below(process)
}
