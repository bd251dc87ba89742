//! Work that a trial or a scheduled run submits. What that run has written to its working folder is not there yet for
//! others, so the work would read the former version of a file. It gets a copy of such data, or is refused.

use std::path::{Path, PathBuf};
use std::{fs, io};

use api::protocol::command::Command;
use api::protocol::environment::{APART_COPIES, APART_FOLDER, APART_WRITTEN};
use api::spec::Spec;
use api::spec::transform::KIND_TRANSFORM;
use serde_json::Value;

/// More data are not copied.
const COPIED_BYTES_MAX: u64 = 1 << 30;
/// Members that name nothing that the work reads.
const NO_INPUTS: [&str; 4] = ["folder", "origin", "output", "outputs"];
/// Members with addresses to which the program may as well write. What it wrote to a copy would be lost.
const UNKNOWN_USE: [&str; 4] = ["argv", "environment", "hyperparameters", "shell"];

/// The working folder of the run to which this process belongs.
#[derive(Clone, Debug)]
pub(crate) struct Apart {
    folder: PathBuf,
    /// Has what the run has written, by the same relative paths.
    written: PathBuf,
    copies: PathBuf,
}

impl Apart {
    /// `own`: the run's folder in the cluster.
    pub(crate) fn at(own: &Path) -> Option<Self> {
        let link = |name: &str| fs::read_link(own.join(name)).ok();
        let (folder, copies) = (link(APART_FOLDER)?, link(APART_COPIES)?);
        Some(Self { folder, written: own.join(APART_WRITTEN), copies })
    }

    /// The command with the addresses of copies. `None`: it starts no work now.
    pub(crate) fn adapt(&self, command: &Command) -> io::Result<Option<Command>> {
        let may_copy = match command {
            Command::Submit { spec, .. } => !matches!(spec, Spec::Replicas(_)),
            Command::Apply(apply) => match apply.kind.as_str() {
                "analysis" | "tuning" | KIND_TRANSFORM => true,
                // They outlive a copy.
                "monitor" | "pipeline" => false,
                _ => return Ok(None),
            },
            _ => return Ok(None),
        };
        let mut json = serde_json::to_value(command)?;
        let former = json.clone();
        self.adapt_value(&mut json, may_copy)?;
        Ok((json != former).then(|| serde_json::from_value(json)).transpose()?)
    }

    fn adapt_value(&self, value: &mut Value, may_copy: bool) -> io::Result<()> {
        match value {
            Value::String(uri) => {
                let path = uri.strip_prefix("file://").map(Path::new);
                let Some(path) = path.and_then(|path| self.changed(path)) else { return Ok(()) };
                if !may_copy {
                    return Err(refusal(&path));
                }
                let (copy, slash) = (self.copy(&path)?, if uri.ends_with('/') { "/" } else { "" });
                *uri = format!("file://{}{slash}", copy.display());
                Ok(())
            }
            Value::Array(all) => all.iter_mut().try_for_each(|it| self.adapt_value(it, may_copy)),
            Value::Object(members) => {
                // A command that is sent along with its folder has the run's files.
                let is_sent = members.get("source").is_some_and(|it| !it.is_null());
                let folder = members.get("folder").and_then(Value::as_str).filter(|_| !is_sent);
                let words = members.get("argv").and_then(Value::as_array).into_iter().flatten();
                let words = words.filter_map(Value::as_str).flat_map(|it| it.split(['=', ' ']));
                let mut named =
                    words.filter_map(|word| self.changed(&Path::new(folder?).join(word)));
                if let Some(file) = named.find(|path| path.is_file()) {
                    return Err(refusal(&file));
                }
                let mut inputs =
                    members.iter_mut().filter(|(name, _)| !NO_INPUTS.contains(&name.as_str()));
                inputs.try_for_each(|(name, it)| {
                    self.adapt_value(it, may_copy && !UNKNOWN_USE.contains(&name.as_str()))
                })
            }
            _ => Ok(()),
        }
    }

    /// The path without links, if the run has written something at or below it.
    fn changed(&self, path: &Path) -> Option<PathBuf> {
        let path = path.canonicalize().ok()?;
        let own = self.written.join(path.strip_prefix(&self.folder).ok()?);
        let is_empty = path == self.folder && fs::read_dir(&own).ok()?.next().is_none();
        (own.exists() && !is_empty).then_some(path)
    }

    fn copy(&self, path: &Path) -> io::Result<PathBuf> {
        fs::create_dir_all(&self.copies)?;
        let folder = tempfile::Builder::new().prefix("submitted-").tempdir_in(&self.copies)?;
        let (to, mut room) =
            (folder.path().join(path.file_name().unwrap_or_default()), COPIED_BYTES_MAX);
        if self.copies.starts_with(path) || !copy_within(path, &to, &mut room)? {
            return Err(refusal(path));
        }
        let _ = folder.keep();
        eprintln!(
            "note: this run has written `{}`, so the job reads a copy, which is kept for a week as `{}`",
            path.display(),
            to.display()
        );
        Ok(to)
    }
}

fn refusal(path: &Path) -> io::Error {
    io::Error::other(format!(
        "this run has written `{}`, and others find that only when the run ends; give its search, schedule or trigger \
         --shared-folder",
        path.display()
    ))
}

/// Copies a file or folder, and follows links. Returns whether there was enough `room`.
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
