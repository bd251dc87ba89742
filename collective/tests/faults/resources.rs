//! Lists a process's file descriptors, threads and shared memory segments, to detect leaks.

use std::collections::BTreeSet;
use std::fs;

use serde::{Deserialize, Serialize};

/// The name of a group's shared memory in `/proc/*/maps`.
const SEGMENT_MAPPING_NAME: &str = "/memfd:cohort-collective";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceSnapshot {
    /// The target of each open descriptor.
    pub descriptors: Vec<String>,
    /// The names of the threads.
    pub threads: Vec<String>,
    /// The inodes of mapped segments.
    pub segments: BTreeSet<u64>,
}

impl ResourceSnapshot {
    /// Captures the resources of the current process.
    pub fn capture() -> Self {
        let entries =
            |directory| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        // Collect first, so that the descriptor used for the listing is closed and not counted.
        let targets = entries("/proc/self/fd").collect::<Vec<_>>().into_iter();
        let targets = targets.filter_map(|path| fs::read_link(path).ok());
        let mut descriptors: Vec<String> =
            targets.map(|target| target.to_string_lossy().into_owned()).collect();

        let names = entries("/proc/self/task");
        let names = names.filter_map(|path| fs::read_to_string(path.join("comm")).ok());
        let mut threads: Vec<String> = names.map(|name| name.trim().to_owned()).collect();

        descriptors.sort();
        threads.sort();
        let maps = fs::read_to_string("/proc/self/maps").unwrap();
        Self { descriptors, threads, segments: segment_inodes(&maps).collect() }
    }
}

/// Extracts the inodes of the shared memory segments from a `/proc/*/maps` listing.
fn segment_inodes(maps: &str) -> impl Iterator<Item = u64> {
    // The inode is the fifth column.
    let inode = |line: &str| line.split_whitespace().nth(4).and_then(|inode| inode.parse().ok());
    maps.lines().filter(|line| line.contains(SEGMENT_MAPPING_NAME)).filter_map(inode)
}

/// Returns the processes that map any of these segments.
pub fn find_mapping_processes(inodes: &BTreeSet<u64>) -> Vec<String> {
    let processes = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    // Unrelated processes may exit or hide their mappings, so read errors are ignored.
    let maps_any_segment =
        |maps: String| segment_inodes(&maps).any(|inode| inodes.contains(&inode));
    processes
        .filter(|process| fs::read_to_string(process.join("maps")).is_ok_and(maps_any_segment))
        .map(|process| process.display().to_string())
        .collect()
}
