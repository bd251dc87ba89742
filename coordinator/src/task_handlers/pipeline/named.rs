//! The files that a step names in its arguments, variables and scripts. Nothing says whether its program reads or writes them.
//!
//! So they are no part of the key. A result is used while they are as the step has left them, and it is only kept if those
//! that were there before have stayed the same. Only a log to which the step has added may go on growing:
//! any other file may have grown because a producer has added rows.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use api::spec::address::Address;
use coordinator_core::kinds::pipeline::{Data, Inputs, is_marker};
use store::confined::{self, Sandbox};
use store::digest_channel;

use super::Content;

/// A larger file is not taken for a log.
const LOG_BYTES_MAX: u64 = 16 << 20;

impl Content {
    /// Notes what is at the named addresses before the step runs.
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
                // It may be an example in a text of help.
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

    /// Notes what is there after it has run. The error says why its result cannot be kept.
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

    /// Returns the first address of a result at which something has changed. `now`: the inputs of this run.
    pub(super) async fn changed_named(
        &self,
        inputs: &mut Inputs,
        now: &Inputs,
    ) -> Result<Option<String>, String> {
        // Such as the folder of a marker that an earlier step has written again.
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

    /// Empty if nothing is there. That of a single file begins with its size and a space.
    async fn state(&self, named: &Data) -> Result<String, String> {
        let Some(path) = named.uri.strip_prefix("file://") else { return self.digest(named).await };
        confined::check(&Address::Read(named.uri.clone())).map_err(|error| error.to_string())?;
        let unreadable =
            |error: &dyn std::fmt::Display| format!("the leader cannot read {path}: {error}");
        match Path::new(path).metadata() {
            Ok(found) if found.is_file() && found.len() <= LOG_BYTES_MAX => {
                beginning(path, found.len()).map_err(|error| unreadable(&error))
            }
            // It may be a large folder that the program does not read at all.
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

/// The folder of a file that is empty or called like `_SUCCESS`, and whether it is a path of this host.
fn folder_of_marker(Data { uri, digest, is_guess, .. }: &Data) -> Option<(String, bool)> {
    let (bytes, _) = digest.split_once(' ')?;
    // An empty file that a word happens to name is more likely a log.
    let folder = uri.rsplit_once('/').filter(|_| is_marker(uri) || (bytes == "0" && !is_guess))?.0;
    let is_path = uri.starts_with("file://");
    (folder != "file://").then(|| (format!("{folder}{}", if is_path { "" } else { "/" }), is_path))
}

/// The state of the first bytes of a file.
fn beginning(path: &str, bytes: u64) -> std::io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    let sandbox = Sandbox::reading(Path::new(path)).map_err(std::io::Error::other)?;
    let read = std::io::copy(&mut sandbox.call(|| File::open(path))?.take(bytes), &mut hasher)?;
    Ok(format!("{read} {:.32}", hasher.finalize().to_hex().as_str()))
}

/// Whether a file is called like `train.log`, `job.err` or `log.txt`.
fn is_log(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default().to_lowercase();
    let ending = name.rsplit_once('.').map(|(_, ending)| ending);
    matches!(ending, Some("log" | "out" | "err")) || matches!(name.as_str(), "log" | "log.txt")
}

/// Whether it is a log that still begins with all that it had.
fn has_grown(Data { uri, digest, .. }: &Data) -> bool {
    let bytes = digest.split_once(' ').and_then(|(bytes, _)| bytes.parse().ok());
    let path = uri.strip_prefix("file://").filter(|path| is_log(path) && Path::new(path).is_file());
    path.zip(bytes)
        .is_some_and(|(path, bytes)| beginning(path, bytes).is_ok_and(|it| it == *digest))
}
