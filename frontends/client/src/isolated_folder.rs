//! Lets a run (a hyperparameter search trial or a scheduled run) submit workloads that read files
//! which the run has written.
//!
//! Such a run has an isolated view of its working folder, so a submitted workload would otherwise
//! read the previous version of a file. The workload gets a copy of its input data. For any other
//! use of a file, the worker first publishes the run's changes, that is, copies them to the user's
//! folder.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use api::protocol::command::Command;
use api::protocol::environment::{
    PRIVATE_COPIES_LINK, PRIVATE_DIR_VARIABLE, PRIVATE_FOLDER_LINK, PRIVATE_PUBLISHED_MARKER,
    PRIVATE_REQUESTS_DIR, PRIVATE_WRITES_DIR, SYNC_PUBLISH, SYNC_REFRESH,
};
use api::spec::WorkloadSpec;
use api::spec::transform::KIND_TRANSFORM;
use serde_json::Value;

/// Larger data is published instead of copied.
const MAX_COPIED_BYTES: u64 = 1 << 30;
/// JSON fields that never name an input.
const NON_INPUT_FIELDS: [&str; 4] = ["folder", "origin", "output", "outputs"];
/// JSON fields with URIs that the program might also write to. Writes to a copy would be lost.
const POSSIBLY_WRITTEN_FIELDS: [&str; 4] = ["argv", "environment", "hyperparameters", "shell"];
/// How long the worker may take to copy a run's files.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3600);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The isolated working folder of the run that this process belongs to.
#[derive(Clone, Debug)]
pub(crate) struct IsolatedFolder {
    run_dir: PathBuf,
    user_folder: PathBuf,
    /// Holds the files that the run has written, at the same relative paths as in `user_folder`.
    written_dir: PathBuf,
    copies_dir: PathBuf,
}

impl IsolatedFolder {
    /// Reads the layout from `run_dir`, the run's folder within the cluster's folder.
    pub(crate) fn from_run_dir(run_dir: &Path) -> Option<Self> {
        let link = |name: &str| fs::read_link(run_dir.join(name)).ok();
        let user_folder = link(PRIVATE_FOLDER_LINK)?;
        let copies_dir = link(PRIVATE_COPIES_LINK)?;
        Some(Self {
            run_dir: run_dir.to_owned(),
            user_folder,
            written_dir: run_dir.join(PRIVATE_WRITES_DIR),
            copies_dir,
        })
    }

    /// Makes the run's files available to the work that `command` starts. Returns the command with
    /// its input URIs pointing to copies, or `None` if it needs no change.
    pub(crate) fn share_files_with(&self, command: &Command) -> io::Result<Option<Command>> {
        let may_copy = match command {
            Command::Submit { spec, .. } => !matches!(spec, WorkloadSpec::Replicas(_)),
            Command::Apply(apply) => match apply.kind.as_str() {
                "analysis" | "tuning" | KIND_TRANSFORM => true,
                // Copies are deleted after a week, and monitors and pipelines can exist for longer.
                "monitor" | "pipeline" => false,
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };

        let mut json = serde_json::to_value(command)?;
        let original = json.clone();
        let mut paths_to_publish = Vec::new();
        self.redirect_uris(&mut json, may_copy, &mut paths_to_publish)?;
        if !paths_to_publish.is_empty() {
            self.publish(&paths_to_publish)?;
        }
        Ok((json != original).then(|| serde_json::from_value(json)).transpose()?)
    }

    /// Publishes the run's changes. Fails if the work would get another run's version of one of
    /// `paths_to_publish`.
    fn publish(&self, paths_to_publish: &[PathBuf]) -> io::Result<()> {
        for unpublished_path in request_sync(&self.run_dir, SYNC_PUBLISH)? {
            let file = self.user_folder.join(unpublished_path);
            let conflict = format!(
                "this run wrote `{}`, but its jobs would see the version that another run still \
                 uses; give each run's file its own name, or pass it with --data",
                file.display()
            );
            if paths_to_publish
                .iter()
                .any(|path| *path != self.user_folder && file.starts_with(path))
            {
                return Err(io::Error::other(conflict));
            }
            eprintln!("warning: {conflict}");
        }
        Ok(())
    }

    /// Redirects the URIs in `value` to copies where possible. Adds the paths that the work reads
    /// directly from the user's folder to `paths_to_publish`.
    fn redirect_uris(
        &self,
        value: &mut Value,
        may_copy: bool,
        paths_to_publish: &mut Vec<PathBuf>,
    ) -> io::Result<()> {
        match value {
            Value::String(uri) => {
                let path = uri.strip_prefix("file://").map(Path::new);
                let Some(path) = path.and_then(|path| self.path_if_changed(path)) else {
                    return Ok(());
                };
                if may_copy && let Some(copy) = self.copy_input(&path)? {
                    let slash = if uri.ends_with('/') { "/" } else { "" };
                    *uri = format!("file://{}{slash}", copy.display());
                } else {
                    paths_to_publish.push(path);
                }
                Ok(())
            }
            Value::Array(items) => items
                .iter_mut()
                .try_for_each(|it| self.redirect_uris(it, may_copy, paths_to_publish)),
            Value::Object(fields) => {
                // A command that is uploaded with its folder already has the run's files.
                let is_uploaded = fields.get("source").is_some_and(|it| !it.is_null());
                let folder = fields.get("folder").and_then(Value::as_str).filter(|_| !is_uploaded);
                // A command that runs inside `run_dir` also sees the run's files already.
                if let Some(folder) =
                    folder.map(Path::new).filter(|it| !it.starts_with(&self.run_dir))
                {
                    // A program can open any file, even one that its arguments do not name.
                    paths_to_publish.push(self.user_folder.clone());
                    let words = fields.get("argv").and_then(Value::as_array).into_iter().flatten();
                    let words = words.filter_map(Value::as_str).flat_map(|it| it.split(['=', ' ']));
                    let named_paths =
                        words.filter_map(|word| self.path_if_changed(&folder.join(word)));
                    paths_to_publish.extend(named_paths.filter(|path| path.is_file()));
                }

                let mut inputs = fields
                    .iter_mut()
                    .filter(|(name, _)| !NON_INPUT_FIELDS.contains(&name.as_str()));
                inputs.try_for_each(|(name, field)| {
                    self.redirect_uris(
                        field,
                        may_copy && !POSSIBLY_WRITTEN_FIELDS.contains(&name.as_str()),
                        paths_to_publish,
                    )
                })
            }
            _ => Ok(()),
        }
    }

    /// Returns the canonical path if the run has written something at or below it.
    fn path_if_changed(&self, path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let written_path = self.written_dir.join(path.strip_prefix(&self.user_folder).ok()?);
        let has_no_writes =
            path == self.user_folder && fs::read_dir(&written_path).ok()?.next().is_none();
        (written_path.exists() && !has_no_writes).then_some(path)
    }

    /// Copies `path` and returns the copy's location, or `None` if it is too large or contains the
    /// copies folder.
    fn copy_input(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        fs::create_dir_all(&self.copies_dir)?;
        let temp_dir =
            tempfile::Builder::new().prefix("submitted-").tempdir_in(&self.copies_dir)?;
        let destination = temp_dir.path().join(path.file_name().unwrap_or_default());
        let mut remaining_bytes = MAX_COPIED_BYTES;
        if self.copies_dir.starts_with(path)
            || !copy_within_budget(path, &destination, &mut remaining_bytes)?
        {
            return Ok(None);
        }

        let _ = temp_dir.keep();
        eprintln!(
            "note: this run has written `{}`, so the job reads a copy, which is kept for a week as `{}`",
            path.display(),
            destination.display()
        );
        Ok(Some(destination))
    }
}

/// Lets a trial or scheduled run see what the jobs it started have written to its working folder.
/// Blocks until done, and prints a warning on failure.
pub fn refresh_working_folder() {
    if let Some(run_dir) = std::env::var_os(PRIVATE_DIR_VARIABLE).map(PathBuf::from)
        && run_dir.join(PRIVATE_PUBLISHED_MARKER).exists()
        && let Err(error) = request_sync(&run_dir, SYNC_REFRESH)
    {
        eprintln!("warning: {error}");
    }
}

/// Sends a request to the worker as [`PRIVATE_REQUESTS_DIR`] describes, and waits for the response.
fn request_sync(run_dir: &Path, action: &str) -> io::Result<Vec<String>> {
    let send_and_wait = || -> io::Result<Vec<String>> {
        let suffix = format!(".{action}");
        let request = tempfile::Builder::new()
            .suffix(&suffix)
            .tempfile_in(run_dir.join(PRIVATE_REQUESTS_DIR))?;

        // The worker writes its response into the request file, and then unlinks the file.
        let deadline = Instant::now() + SYNC_TIMEOUT;
        while request.path().exists() {
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            thread::sleep(SYNC_POLL_INTERVAL);
        }

        let response: Result<Vec<String>, String> = serde_json::from_reader(request.as_file())?;
        response.map_err(io::Error::other)
    };

    send_and_wait().map_err(|error| {
        io::Error::other(format!(
            "cannot share this run's working folder with its jobs: {error}; pass --shared-folder \
             to its search, schedule or trigger"
        ))
    })
}

/// Copies a file or folder, following links. Returns `false` if it does not fit in
/// `remaining_bytes`.
fn copy_within_budget(
    from: &Path,
    destination: &Path,
    remaining_bytes: &mut u64,
) -> io::Result<bool> {
    let metadata = from.metadata()?;
    let Some(bytes_left) = remaining_bytes.checked_sub(metadata.len()) else { return Ok(false) };
    *remaining_bytes = bytes_left;
    if !metadata.is_dir() {
        return fs::copy(from, destination).map(|_| true);
    }

    fs::create_dir(destination)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        if !copy_within_budget(&from.join(&name), &destination.join(&name), remaining_bytes)? {
            return Ok(false);
        }
    }
    Ok(true)
}
