//! Refuses a rerun whose command line names the absolute path of the original's results.
//!
//! Nothing says which paths a program writes to, so a file counts as a result if it was last
//! modified while the original ran.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use api::records::JobStatus;
use api::spec::command::CommandSpec;

use super::links::is_tool_folder;
use crate::error::{RequestError, Result};

/// Only this many entries below a path are examined, because it may be a dataset with millions.
const MAX_SEARCHED_ENTRIES: usize = 100_000;
const SYSTEM_DIRS: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The characters that can surround a path in an option or a shell command.
const PATH_DELIMITERS: [char; 11] = [' ', '\t', '\n', '=', ',', ';', '\'', '"', '<', '>', '|'];

/// Fails if an argument or a variable of `command` leads to a result of the original, whose status
/// is `status`. Ignores the paths in the command's folder if the original has `worked_in_folder`.
pub(super) fn refuse_overwriting(
    command: &CommandSpec,
    status: &JobStatus,
    worked_in_folder: bool,
) -> Result<()> {
    // The console removes the folder if the user may not read the coordinator's files.
    let Some(folder) = command.folder.as_deref() else { return Ok(()) };
    if command.module().is_some() {
        return Ok(());
    }

    let to_time = |ms: u64| SystemTime::UNIX_EPOCH + Duration::from_millis(ms);
    let end = status.ended_ms.map_or_else(SystemTime::now, to_time);
    let run_period = to_time(status.submitted_ms)..=end;
    let temp_dir = std::env::temp_dir();

    let words = command.argv.iter().skip(1).chain(command.environment.values());
    let paths: BTreeSet<&Path> = words.flat_map(|word| absolute_paths(word)).collect();
    for path in paths {
        // Other programs write to these folders too.
        let is_shared = folder.starts_with(path)
            || temp_dir.starts_with(path)
            || SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir));
        if is_shared || (worked_in_folder && path.starts_with(folder)) {
            continue;
        }

        if let Some(file) = find_file_modified_in(path, &run_period) {
            let message = format!(
                "the rerun could overwrite `{}`, which was written during the original run, \
                 because the command names `{}`",
                file.display(),
                path.display()
            );
            return Err(RequestError::usage(message).with_hint(
                "give the rerun another path with --set, or move the original's files",
            ));
        }
    }
    Ok(())
}

/// Returns the absolute paths that an argument or the value of a variable may contain.
fn absolute_paths(word: &str) -> Vec<&Path> {
    // A whole value may be a path that contains delimiters.
    let option_value = word.split_once('=').map_or(word, |(_, value)| value);
    let candidates = [word, option_value].into_iter().chain(word.split(PATH_DELIMITERS));
    candidates.map(Path::new).filter(|path| path.is_absolute()).collect()
}

/// Finds such a file at or below `root`. Skips hidden entries and tools' folders, which hold caches.
fn find_file_modified_in(root: &Path, period: &RangeInclusive<SystemTime>) -> Option<PathBuf> {
    let mut pending_paths = VecDeque::from([root.to_owned()]);
    let mut remaining_entries = MAX_SEARCHED_ENTRIES;
    while let Some(path) = pending_paths.pop_front() {
        let Ok(metadata) = path.metadata() else { continue };
        if metadata.is_file() && metadata.modified().is_ok_and(|time| period.contains(&time)) {
            return Some(path);
        }

        if metadata.is_dir() && !is_tool_folder(&path) {
            for entry in path.read_dir().into_iter().flatten().flatten().take(remaining_entries) {
                remaining_entries -= 1;
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    pending_paths.push_back(entry.path());
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::{fs, io};

    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_path_with_the_originals_results_is_refused() -> io::Result<()> {
        let temp_dir = tempfile::tempdir()?;
        let root = temp_dir.path();
        let files = [("inputs/a.csv", 1), ("my results/run/loss.csv", 3), ("code/loss.csv", 3)];
        for (name, seconds) in files {
            let path = root.join(name);
            fs::create_dir_all(path.parent().expect("a folder"))?;
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::create(path)?.set_modified(time)?;
        }

        let status =
            JobStatus { submitted_ms: 2_000, ended_ms: Some(4_000), ..JobStatus::default() };
        let is_refused = |argument: &str, worked_in_folder: bool| {
            let argv = ["train".to_owned(), argument.replace('@', &root.display().to_string())];
            let spec =
                json!({ "name": "a", "argv": argv, "ranks": 1, "folder": root.join("code") });
            let command: CommandSpec = api::json::convert(&spec).expect("a command");
            refuse_overwriting(&command, &status, worked_in_folder).is_err()
        };

        for argument in ["@/my results", "--out=@/my results/run/loss.csv"] {
            assert!(is_refused(argument, true), "{argument}");
        }
        for argument in ["@/inputs", "--out=@/new", "@", "/", "results", "@/code/loss.csv"] {
            assert!(!is_refused(argument, true), "{argument}");
        }
        assert!(is_refused("train >@/code/loss.csv; true", false));
        Ok(())
    }
}
