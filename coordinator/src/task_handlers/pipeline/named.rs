//! Tracks a step's *named files*: those mentioned in its arguments, variables and scripts. We
//! cannot know whether the step reads or writes them.
//!
//! Named files are therefore not part of the cache key. A result is cached only if the files that
//! existed before the step are unchanged, and is reused only while they stay as the step left them.
//! The exception is a log that the step appended to, which may keep growing. Any other file may
//! have grown because a producer added rows.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use api::spec::address::Address;
use coordinator_core::kinds::pipeline::{Data, Inputs, is_marker};
use store::confined::{self, Sandbox};
use store::digest_channel;

use super::Content;

/// Larger files are never treated as logs.
const LOG_BYTES_MAX: u64 = 16 << 20;

impl Content {
    /// Records the digests of the named files before the step runs.
    pub(super) async fn look_at_named(&self, inputs: &mut Inputs) -> Result<(), String> {
        let beside = Vec::from_iter(inputs.data.iter().filter_map(folder_of_marker));
        beside.into_iter().for_each(|(uri, is_guess)| inputs.name(uri, is_guess));

        let mut at = 0;
        while let Some(mut named) = inputs.named.get(at).cloned() {
            let is_foreign = confined::check(&Address::Read(named.uri.clone())).is_err();
            if is_foreign && !named.is_guess {
                return Err(format!("{} is not in a bucket or a folder of its project", named.uri));
            }

            // The cluster's own files change all the time.
            let store = Path::new(&self.section.uri);
            if is_foreign || (named.is_guess && store.starts_with(&named.uri)) {
                inputs.leave_out(shown(&named.uri).to_owned());
                inputs.named.remove(at);
                continue;
            }

            named.digest = match self.state(&named).await {
                // A path in the code may just be an example in a help text.
                Err(_) if named.is_in_code => {
                    inputs.leave_out(shown(&named.uri).to_owned());
                    inputs.named.remove(at);
                    continue;
                }
                state => state?,
            };

            if let Some((uri, is_guess)) = folder_of_marker(&named) {
                inputs.name(uri, is_guess);
            }
            inputs.named[at] = named;
            at += 1;
        }
        Ok(())
    }

    /// Records the digests of the named files after the step has run. The error explains why its
    /// result cannot be cached.
    pub(super) async fn settle_named(&self, inputs: &mut Inputs) -> Result<(), String> {
        for named in &mut inputs.named {
            let now = self.state(named).await?;
            if now.is_empty() && !named.is_guess {
                return Err(format!("the leader finds nothing at {}", named.uri));
            }

            named.is_written = now != named.digest;
            if named.is_written && !named.digest.is_empty() && !has_grown(named) {
                return Err(format!("{} has changed while it ran", shown(&named.uri)));
            }
            named.digest = now;
        }
        Ok(())
    }

    /// Returns the first named file that has changed since a result was cached.
    pub(super) async fn changed_named(
        &self,
        inputs: &mut Inputs,
        now: &Inputs,
    ) -> Result<Option<String>, String> {
        // A newly named file counts as a change, such as the folder of a marker that an earlier
        // step rewrote.
        if let Some(new) =
            now.named.iter().find(|new| inputs.named.iter().all(|it| it.uri != new.uri))
        {
            return Ok(Some(shown(&new.uri).to_owned()));
        }

        for named in inputs.named.clone() {
            let (is_same, uri) = (self.state(&named).await? == named.digest, shown(&named.uri));
            if !(is_same || (named.is_written && has_grown(&named))) {
                return Ok(Some(uri.to_owned()));
            }
            if !is_same {
                inputs.leave_out(format!("what was added to {uri}, which it writes to itself"));
            }
        }
        Ok(None)
    }

    /// Returns a named file's digest, or an empty string if it does not exist. A single file's
    /// digest starts with its size and a space.
    async fn state(&self, named: &Data) -> Result<String, String> {
        let Some(path) = named.uri.strip_prefix("file://") else { return self.digest(named).await };
        confined::check(&Address::Read(named.uri.clone())).map_err(|error| error.to_string())?;

        let unreadable =
            |error: &dyn std::fmt::Display| format!("the leader cannot read {path}: {error}");
        match Path::new(path).metadata() {
            Ok(found) if found.is_file() && found.len() <= LOG_BYTES_MAX => {
                beginning(path, found.len()).map_err(|error| unreadable(&error))
            }
            // This may be a large folder that the program never reads.
            Ok(found) if found.is_file() || found.is_dir() => {
                let found = digest_channel(named.uri.clone(), None, self.section.clone()).await;
                let found = found.map_err(|error| unreadable(&error))?;
                Ok(if found.files == 0 { String::new() } else { found.digest })
            }
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                Err(unreadable(&error))
            }
            _ => Ok(String::new()),
        }
    }
}

fn shown(uri: &str) -> &str {
    uri.trim_start_matches("file://")
}

/// If a file is a completion marker (empty, or named like `_SUCCESS`), returns its folder and
/// whether that is a local path.
fn folder_of_marker(Data { uri, digest, is_guess, .. }: &Data) -> Option<(String, bool)> {
    let (bytes, _) = digest.split_once(' ')?;
    // If the path was only guessed, an empty file is more likely a log than a marker.
    let folder = uri.rsplit_once('/').filter(|_| is_marker(uri) || (bytes == "0" && !is_guess))?.0;
    let is_path = uri.starts_with("file://");
    (folder != "file://").then(|| (format!("{folder}{}", if is_path { "" } else { "/" }), is_path))
}

/// Returns the digest of a file's first `bytes` bytes.
fn beginning(path: &str, bytes: u64) -> std::io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let sandbox = Sandbox::reading(Path::new(path)).map_err(std::io::Error::other)?;
    let read = std::io::copy(&mut sandbox.call(|| File::open(path))?.take(bytes), &mut hasher)?;
    Ok(format!("{read} {:.32}", hasher.finalize().to_hex().as_str()))
}

/// Returns whether a file has a name like `train.log`, `job.err` or `log.txt`.
fn is_log(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().to_lowercase();
    let ending = name.rsplit_once('.').map(|(_, ending)| ending);
    matches!(ending, Some("log" | "out" | "err")) || matches!(name.as_str(), "log" | "log.txt")
}

/// Returns whether a file is a log that has only been appended to since its digest was taken.
fn has_grown(Data { uri, digest, .. }: &Data) -> bool {
    let bytes = digest.split_once(' ').and_then(|(bytes, _)| bytes.parse().ok());
    let path = uri.strip_prefix("file://").filter(|path| is_log(path) && Path::new(path).is_file());
    path.zip(bytes)
        .is_some_and(|(path, bytes)| beginning(path, bytes).is_ok_and(|it| it == *digest))
}
