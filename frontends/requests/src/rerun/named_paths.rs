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
/// Variables that name a cache, besides those with `CACHE` in their name.
const CACHE_VARIABLES: [&str; 3] = ["HF_HOME", "TORCH_HOME", "TMPDIR"];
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

    let paths: BTreeSet<&Path> = words_except_caches(command).flat_map(absolute_paths).collect();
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

/// Returns the arguments and the variables' values, except those that name a cache. The original
/// fills a cache so that later runs can share it.
fn words_except_caches(command: &CommandSpec) -> impl Iterator<Item = &str> {
    let pairs = command.argv.iter().zip(command.argv.iter().skip(1));
    let arguments = pairs.filter(|(previous, word)| {
        !is_cache_option(word.split_once('=').map_or(previous.as_str(), |(name, _)| name))
    });
    let variables = command
        .environment
        .iter()
        .filter(|(name, _)| !name.contains("CACHE") && !CACHE_VARIABLES.contains(&name.as_str()));
    arguments.chain(variables).map(|(_, word)| word.as_str())
}

/// Returns whether `name` is an option such as `--cache-dir` or `model.cache_dir`.
fn is_cache_option(name: &str) -> bool {
    !name.contains(PATH_DELIMITERS) && name.replace('-', "_").ends_with("cache_dir")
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
                let name = entry.file_name();
                if name != "__pycache__" && !name.as_encoded_bytes().starts_with(b".") {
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
        let files = [
            ("inputs/a.csv", 1),
            ("my results/run/loss.csv", 3),
            ("code/loss.csv", 3),
            ("inputs/__pycache__/a.pyc", 3),
        ];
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

    #[test]
    fn caches_are_not_searched() {
        let script = "train --cache-dir=/c --out=/d";
        let argv = ["train", "--cache_dir", "/a", "--cache-dir=/b", "--no-cache", "/out", script];
        let environment = json!({ "HF_HOME": "/e", "HF_HUB_CACHE": "/f", "LOGS": "/logs" });
        let spec = json!({ "name": "a", "argv": argv, "ranks": 1, "environment": environment });
        let command: CommandSpec = api::json::convert(&spec).expect("a command");

        let words = Vec::from_iter(words_except_caches(&command));
        assert_eq!(words, ["--cache_dir", "--no-cache", "/out", script, "/logs"]);
    }
}
