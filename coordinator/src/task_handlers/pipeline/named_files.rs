//! Tracks a step's *named files*: those mentioned in its arguments, variables and scripts. We
//! cannot know whether the step reads or writes them.
//!
//! Named files are therefore not part of the cache key. Instead, a result is cached only if the
//! step did not change any named file that already existed. It is reused only while the named files
//! stay as the step left them.
//!
//! The exception is a log file that the step appended to, which may keep growing. Growth of any
//! other file counts as a change, because it may be new input data.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use api::spec::address::SpecAddress;
use coordinator_core::kinds::pipeline::{DataLocation, StepInputs, is_marker};
use store::confined::{self, Sandbox};
use store::digest_channel;

use super::StepCache;

/// Larger files are never treated as logs.
const MAX_LOG_BYTES: u64 = 16 << 20;

impl StepCache {
    /// Records the digests of the named files before the step runs.
    pub(super) async fn digest_named_files_before_run(
        &self,
        inputs: &mut StepInputs,
    ) -> Result<(), String> {
        // A step that reads a completion marker, such as `_SUCCESS`, also depends on the folder
        // around it.
        let marker_folders = Vec::from_iter(inputs.data.iter().filter_map(folder_of_marker));
        marker_folders
            .into_iter()
            .for_each(|(uri, is_guess)| inputs.add_mentioned_uri(uri, is_guess));

        let mut index = 0;
        while let Some(mut file) = inputs.mentioned.get(index).cloned() {
            let is_outside_project =
                confined::check_access(&SpecAddress::Read(file.uri.clone())).is_err();
            if is_outside_project && !file.is_guess {
                return Err(format!("{} is not in a bucket or a folder of its project", file.uri));
            }

            // Skip a guessed path (text that merely looks like a path) if it contains the cluster's
            // store, whose files change all the time.
            let store = Path::new(&self.section.uri);
            if is_outside_project || (file.is_guess && store.starts_with(&file.uri)) {
                inputs.mark_unchecked(display_path(&file.uri).to_owned());
                inputs.mentioned.remove(index);
                continue;
            }

            file.digest = match self.named_file_digest(&file).await {
                // A path in the code may just be an example in a help text.
                Err(_) if file.is_in_code => {
                    inputs.mark_unchecked(display_path(&file.uri).to_owned());
                    inputs.mentioned.remove(index);
                    continue;
                }
                result => result?,
            };

            if let Some((uri, is_guess)) = folder_of_marker(&file) {
                inputs.add_mentioned_uri(uri, is_guess);
            }
            inputs.mentioned[index] = file;
            index += 1;
        }
        Ok(())
    }

    /// Records the digests of the named files after the step has run. The error explains why its
    /// result cannot be cached.
    pub(super) async fn digest_named_files_after_run(
        &self,
        inputs: &mut StepInputs,
    ) -> Result<(), String> {
        for file in &mut inputs.mentioned {
            let current_digest = self.named_file_digest(file).await?;
            if current_digest.is_empty() && !file.is_guess {
                return Err(format!("the leader found nothing at {}", file.uri));
            }

            file.is_written = current_digest != file.digest;
            if file.is_written && !file.digest.is_empty() && !is_appended_log(file) {
                return Err(format!("{} has changed while it ran", display_path(&file.uri)));
            }
            file.digest = current_digest;
        }
        Ok(())
    }

    /// Returns the first named file that has changed since a result was cached.
    pub(super) async fn find_changed_named_file(
        &self,
        cached_inputs: &mut StepInputs,
        current_inputs: &StepInputs,
    ) -> Result<Option<String>, String> {
        // A file that the cached run did not name counts as a change. For example, a folder is
        // newly named when an earlier step has rewritten a completion marker in it.
        if let Some(new_file) = current_inputs
            .mentioned
            .iter()
            .find(|new_file| cached_inputs.mentioned.iter().all(|it| it.uri != new_file.uri))
        {
            return Ok(Some(display_path(&new_file.uri).to_owned()));
        }

        for file in cached_inputs.mentioned.clone() {
            let is_same = self.named_file_digest(&file).await? == file.digest;
            let uri = display_path(&file.uri);
            if !(is_same || (file.is_written && is_appended_log(&file))) {
                return Ok(Some(uri.to_owned()));
            }
            if !is_same {
                cached_inputs.mark_unchecked(format!(
                    "what was added to {uri}, which the step also writes to"
                ));
            }
        }
        Ok(None)
    }

    /// Returns a named file's digest, or an empty string if it does not exist. A single file's
    /// digest starts with its size and a space.
    async fn named_file_digest(&self, file: &DataLocation) -> Result<String, String> {
        let Some(path) = file.uri.strip_prefix("file://") else {
            return self.data_digest(file).await;
        };
        confined::check_access(&SpecAddress::Read(file.uri.clone()))
            .map_err(|error| error.to_string())?;

        let read_error =
            |error: &dyn std::fmt::Display| format!("the leader cannot read {path}: {error}");
        match Path::new(path).metadata() {
            Ok(metadata) if metadata.is_file() && metadata.len() <= MAX_LOG_BYTES => {
                prefix_digest(path, metadata.len()).map_err(|error| read_error(&error))
            }
            // This may be a large folder that the program never reads.
            Ok(metadata) if metadata.is_file() || metadata.is_dir() => {
                let result = digest_channel(file.uri.clone(), None, self.section.clone()).await;
                let content = result.map_err(|error| read_error(&error))?;
                Ok(if content.files == 0 { String::new() } else { content.digest })
            }
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                Err(read_error(&error))
            }
            _ => Ok(String::new()),
        }
    }
}

fn display_path(uri: &str) -> &str {
    uri.trim_start_matches("file://")
}

/// If a file is a completion marker (empty, or named like `_SUCCESS`), returns its folder and
/// whether that is a local path. Callers treat a local folder as a guessed path.
fn folder_of_marker(
    DataLocation { uri, digest, is_guess, .. }: &DataLocation,
) -> Option<(String, bool)> {
    let (bytes, _) = digest.split_once(' ')?;
    // If the path was only guessed, an empty file is more likely a log than a marker.
    let folder = uri.rsplit_once('/').filter(|_| is_marker(uri) || (bytes == "0" && !is_guess))?.0;
    let is_path = uri.starts_with("file://");
    (folder != "file://").then(|| (format!("{folder}{}", if is_path { "" } else { "/" }), is_path))
}

/// Returns the digest of a file's first `bytes` bytes.
fn prefix_digest(path: &str, bytes: u64) -> std::io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let sandbox = Sandbox::for_reading(Path::new(path)).map_err(std::io::Error::other)?;
    let bytes_read =
        std::io::copy(&mut sandbox.run_blocking(|| File::open(path))?.take(bytes), &mut hasher)?;
    Ok(format!("{bytes_read} {:.32}", hasher.finalize().to_hex().as_str()))
}

/// Returns whether a file has a name like `train.log`, `job.err` or `log.txt`.
fn is_log(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().to_lowercase();
    let extension = name.rsplit_once('.').map(|(_, extension)| extension);
    matches!(extension, Some("log" | "out" | "err")) || matches!(name.as_str(), "log" | "log.txt")
}

/// Returns whether a file is a log that has only been appended to since its digest was taken.
fn is_appended_log(DataLocation { uri, digest, .. }: &DataLocation) -> bool {
    let bytes = digest.split_once(' ').and_then(|(bytes, _)| bytes.parse().ok());
    let path = uri.strip_prefix("file://").filter(|path| is_log(path) && Path::new(path).is_file());
    path.zip(bytes)
        .is_some_and(|(path, bytes)| prefix_digest(path, bytes).is_ok_and(|it| it == *digest))
}
