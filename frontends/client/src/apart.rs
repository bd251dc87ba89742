//! Lets a search trial or a scheduled run submit work that reads files which the run has written.
//!
//! Such a run has an isolated view of its working folder, so submitted work would otherwise read
//! the previous version of a file. Input data is copied for the work. For any other use of a file,
//! the worker first publishes the run's changes to the user's folder.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use api::protocol::command::Command;
use api::protocol::environment::{
    APART_COPIES, APART_FOLDER, APART_PUBLISHED, APART_REQUESTS, APART_VARIABLE, APART_WRITTEN,
    SYNC_PUBLISH, SYNC_REFRESH,
};
use api::spec::Spec;
use api::spec::transform::KIND_TRANSFORM;
use serde_json::Value;

/// Larger data is published instead of copied.
const COPIED_BYTES_MAX: u64 = 1 << 30;
/// JSON fields that never name an input.
const NO_INPUTS: [&str; 4] = ["folder", "origin", "output", "outputs"];
/// JSON fields with URIs that the program might also write to. Writes to a copy would be lost.
const UNKNOWN_USE: [&str; 4] = ["argv", "environment", "hyperparameters", "shell"];
/// How long the worker may take to copy a run's files.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3600);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The isolated working folder of the run that this process belongs to.
#[derive(Clone, Debug)]
pub(crate) struct Apart {
    own: PathBuf,
    folder: PathBuf,
    /// Holds the files that the run has written, at the same relative paths as in `user_folder`.
    written: PathBuf,
    copies: PathBuf,
}

impl Apart {
    /// Reads the layout from `run_dir`, the run's folder within the cluster's folder.
    pub(crate) fn at(own: &Path) -> Option<Self> {
        let link = |name: &str| fs::read_link(own.join(name)).ok();
        let (folder, copies) = (link(APART_FOLDER)?, link(APART_COPIES)?);
        Some(Self { own: own.to_owned(), folder, written: own.join(APART_WRITTEN), copies })
    }

    /// Makes the run's files available to the work that `command` starts. Returns the command with
    /// its input URIs pointing to copies, or `None` if it needs no change.
    pub(crate) fn adapt(&self, command: &Command) -> io::Result<Option<Command>> {
        let may_copy = match command {
            Command::Submit { spec, .. } => !matches!(spec, Spec::Replicas(_)),
            Command::Apply(apply) => match apply.kind.as_str() {
                "analysis" | "tuning" | KIND_TRANSFORM => true,
                // Monitors and pipelines would outlive a copy.
                "monitor" | "pipeline" => false,
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };

        let mut json = serde_json::to_value(command)?;
        let former = json.clone();
        let mut needed = Vec::new();
        self.adapt_value(&mut json, may_copy, &mut needed)?;
        if !needed.is_empty() {
            self.publish(&needed)?;
        }
        Ok((json != former).then(|| serde_json::from_value(json)).transpose()?)
    }

    /// Publishes the run's changes. Fails if the work would get another run's version of one of
    /// `paths_to_publish`.
    fn publish(&self, needed: &[PathBuf]) -> io::Result<()> {
        for withheld in ask_worker(&self.own, SYNC_PUBLISH)? {
            let file = self.folder.join(withheld);
            let conflict = format!(
                "this run has written `{}`, but its jobs would find the version that another run still uses; give \
                 each run's file its own name, or pass it with --data",
                file.display()
            );
            if needed.iter().any(|path| *path != self.folder && file.starts_with(path)) {
                return Err(io::Error::other(conflict));
            }
            eprintln!("warning: {conflict}");
        }
        Ok(())
    }

    /// Redirects the URIs in `value` to copies where possible. Adds the paths that the work reads
    /// directly from the user's folder to `paths_to_publish`.
    fn adapt_value(
        &self,
        value: &mut Value,
        may_copy: bool,
        needed: &mut Vec<PathBuf>,
    ) -> io::Result<()> {
        match value {
            Value::String(uri) => {
                let path = uri.strip_prefix("file://").map(Path::new);
                let Some(path) = path.and_then(|path| self.changed(path)) else { return Ok(()) };
                if may_copy && let Some(copy) = self.copy(&path)? {
                    let slash = if uri.ends_with('/') { "/" } else { "" };
                    *uri = format!("file://{}{slash}", copy.display());
                } else {
                    needed.push(path);
                }
                Ok(())
            }
            Value::Array(all) => {
                all.iter_mut().try_for_each(|it| self.adapt_value(it, may_copy, needed))
            }
            Value::Object(members) => {
                // A command that is uploaded with its folder already has the run's files.
                let is_sent = members.get("source").is_some_and(|it| !it.is_null());
                let folder = members.get("folder").and_then(Value::as_str).filter(|_| !is_sent);
                // So does a command that runs in the run's own copy of the folder.
                if let Some(folder) = folder.map(Path::new).filter(|it| !it.starts_with(&self.own))
                {
                    // A program can open any file, even one that its arguments do not name.
                    needed.push(self.folder.clone());
                    let words = members.get("argv").and_then(Value::as_array).into_iter().flatten();
                    let words = words.filter_map(Value::as_str).flat_map(|it| it.split(['=', ' ']));
                    let named = words.filter_map(|word| self.changed(&folder.join(word)));
                    needed.extend(named.filter(|path| path.is_file()));
                }

                let mut inputs =
                    members.iter_mut().filter(|(name, _)| !NO_INPUTS.contains(&name.as_str()));
                inputs.try_for_each(|(name, it)| {
                    self.adapt_value(it, may_copy && !UNKNOWN_USE.contains(&name.as_str()), needed)
                })
            }
            _ => Ok(()),
        }
    }

    /// Returns the canonical path if the run has written something at or below it.
    fn changed(&self, path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let own = self.written.join(path.strip_prefix(&self.folder).ok()?);
        let is_empty = path == self.folder && fs::read_dir(&own).ok()?.next().is_none();
        (own.exists() && !is_empty).then_some(path)
    }

    /// Copies `path` and returns the copy's location, or `None` if it is too large or contains the
    /// copies folder.
    fn copy(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        fs::create_dir_all(&self.copies)?;
        let folder = tempfile::Builder::new().prefix("submitted-").tempdir_in(&self.copies)?;
        let (to, mut room) =
            (folder.path().join(path.file_name().unwrap_or_default()), COPIED_BYTES_MAX);
        if self.copies.starts_with(path) || !copy_within(path, &to, &mut room)? {
            return Ok(None);
        }

        let _ = folder.keep();
        eprintln!(
            "note: this run has written `{}`, so the job reads a copy, which is kept for a week as `{}`",
            path.display(),
            to.display()
        );
        Ok(Some(to))
    }
}

/// Lets a trial or scheduled run see what the jobs it started have written to its working folder.
/// Blocks until done, and prints a warning on failure.
pub fn refresh_working_folder() {
    if let Some(own) = std::env::var_os(APART_VARIABLE).map(PathBuf::from)
        && own.join(APART_PUBLISHED).exists()
        && let Err(error) = ask_worker(&own, SYNC_REFRESH)
    {
        eprintln!("warning: {error}");
    }
}

/// Sends a request to the worker as [`APART_REQUESTS`] describes, and waits for the response.
fn ask_worker(own: &Path, action: &str) -> io::Result<Vec<String>> {
    let ask = || -> io::Result<Vec<String>> {
        let suffix = format!(".{action}");
        let request =
            tempfile::Builder::new().suffix(&suffix).tempfile_in(own.join(APART_REQUESTS))?;

        let deadline = Instant::now() + SYNC_TIMEOUT;
        while request.path().exists() {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            thread::sleep(SYNC_POLL_INTERVAL);
        }

        let answer: Result<Vec<String>, String> = serde_json::from_reader(request.as_file())?;
        answer.map_err(io::Error::other)
    };

    ask().map_err(|error| {
        io::Error::other(format!(
            "cannot share this run's working folder with its jobs: {error}; give its search, schedule or trigger \
             --shared-folder"
        ))
    })
}

/// Copies a file or folder, following links. Returns `false` if it does not fit in
/// `remaining_bytes`.
fn copy_within(from: &Path, to: &Path, room: &mut u64) -> io::Result<bool> {
    let found = from.metadata()?;
    let Some(left) = room.checked_sub(found.len()) else { return Ok(false) };
    *room = left;
    if !found.is_dir() {
        return fs::copy(from, to).map(|_| true);
    }

    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !copy_within(&from.join(&name), &to.join(&name), room)? {
            return Ok(false);
        }
    }
    Ok(true)
}
