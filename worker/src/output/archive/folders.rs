//! Lists the tasks' output folders on disk, and deletes the oldest ones.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use api::{Generation, Rank, TaskId};
use tracing::warn;

use crate::host::folder::log_folder;

/// How many folders of finished tasks stay on disk after the upload, for users to inspect.
pub(super) const MAX_UPLOADED_FOLDERS: usize = 64;

/// Returns the tasks with output on disk, oldest first.
pub(super) fn tasks_on_disk(logs_dir: &Path) -> Vec<TaskId> {
    let mut tasks: Vec<(SystemTime, TaskId)> = Vec::new();
    let read_entries = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten();
    for workload in read_entries(logs_dir) {
        let Some(name) = workload.file_name().to_str().and_then(|n| n.parse().ok()) else {
            continue;
        };
        for generation in read_entries(&workload.path()) {
            let Some(number) = parse_prefixed_number(&generation, 'g') else { continue };
            for rank in read_entries(&generation.path()) {
                let Some(rank_number) = parse_prefixed_number(&rank, 'r') else { continue };
                let Ok(rank_number) = u32::try_from(rank_number) else { continue };
                let modified = rank.metadata().and_then(|m| m.modified());
                let generation = Generation(number);
                let rank = Rank(rank_number);
                let task = TaskId { workload: Clone::clone(&name), generation, rank };
                tasks.push((modified.unwrap_or(SystemTime::UNIX_EPOCH), task));
            }
        }
    }

    tasks.sort();
    tasks.into_iter().map(|(_, task)| task).collect()
}

fn parse_prefixed_number(entry: &fs::DirEntry, letter: char) -> Option<u64> {
    entry.file_name().to_str()?.strip_prefix(letter)?.parse().ok()
}

/// Deletes the oldest folders beyond the limit, except those of `live_tasks`.
pub(super) fn prune(logs_dir: &Path, live_tasks: &[TaskId]) {
    let mut tasks = tasks_on_disk(logs_dir);
    tasks.retain(|task| !live_tasks.contains(task));
    let excess = tasks.len().saturating_sub(MAX_UPLOADED_FOLDERS);
    for task in tasks.drain(..excess) {
        let folder = log_folder(logs_dir, &task);
        if let Err(error) = fs::remove_dir_all(&folder) {
            warn!(folder = %folder.display(), %error, "cannot remove old output");
        }
        // Remove the parent folders if they are now empty.
        for parent in folder.ancestors().skip(1).take(2) {
            let _ = fs::remove_dir(parent);
        }
    }
}
