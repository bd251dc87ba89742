//! Where processes leave their results on this host, and which names these have in the store.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use store::{EXIT_MESSAGE, SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT};

use crate::exec::container::delete_changes;

/// The folder with what the processes of a host save together.
const SAVED: &str = "saved";
const MODEL: &str = "model";
/// The output of an instance.
const OUTPUT_DATA: &str = "output/data";

/// The folders of all processes of a command on this host, or those of one instance of SageMaker.
///
/// They are ordinary folders and no mount points, so a program can delete, rename and replace them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// Contains all of them. An instance sees it as `/opt/ml`.
    pub(crate) root: PathBuf,
    /// What is saved while the processes run.
    pub(crate) parts: Vec<Part>,
    pub(crate) owner: Owner,
}

/// Whose folders they are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Owner {
    /// All processes of a command on this host.
    Host,
    /// One process of `cluster run --sagemaker`.
    Instance,
    /// The same for the algorithm of a library. If SIGTERM ends it, it leaves a whole model or none.
    Library,
    /// One instance of a job of SageMaker's API. Its results go to S3, and its model is no version in the registry.
    JobInstance,
}

/// A folder that is saved, or the file with the exit message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    /// Its path in the tree. Empty: it is the whole tree.
    pub(crate) name: String,
    /// Its path below the root, or an absolute one.
    pub(crate) path: PathBuf,
    /// Whether a link that leads out of it is stored as its content. One that leads out of the output always is.
    pub(crate) follows: bool,
}

impl Part {
    /// A part whose links are followed.
    pub(crate) fn new(name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        Self { name: name.into(), path: path.into(), follows: true }
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.name != EXIT_MESSAGE
    }
}

impl Layout {
    pub(crate) fn of_host(root: PathBuf) -> Self {
        let parts = vec![Part { follows: false, ..Part::new("", SAVED) }];
        Self { root, parts, owner: Owner::Host }
    }

    pub(crate) fn of_instance(root: PathBuf, spec: &CommandSpec) -> Self {
        let mut parts = vec![
            Part::new(SAVED_CHECKPOINTS, SAVED_CHECKPOINTS),
            Part::new(EXIT_MESSAGE, "output/message"),
        ];
        match &spec.processing {
            Some(paths) => {
                let outputs = paths.outputs.iter().map(|(name, path)| (&**name, &**path));
                let outputs = outputs.chain([("data", Path::new(OUTPUT_DATA))]);
                let part = |(name, path)| Part::new(format!("{SAVED_OUTPUT}/{name}"), path);
                parts.extend(outputs.map(part));
            }
            None => parts.push(Part::new(SAVED_OUTPUT, OUTPUT_DATA)),
        }
        if spec.request.is_none() {
            let owner =
                python::Library::of_command(spec).map_or(Owner::Instance, |_| Owner::Library);
            return Self { root, parts, owner };
        }
        // A job that is stopped has a model, too.
        parts.push(Part::new(SAVED_MODEL, MODEL));
        Self { root, parts, owner: Owner::JobInstance }
    }

    pub(crate) fn checkpoints(&self) -> PathBuf {
        match self.owner {
            Owner::Host => self.root.join(SAVED).join(SAVED_CHECKPOINTS),
            _ => self.root.join(SAVED_CHECKPOINTS),
        }
    }

    pub(crate) fn output(&self) -> PathBuf {
        match self.owner {
            Owner::Host => self.root.join(SAVED).join(SAVED_OUTPUT),
            _ => self.root.join(OUTPUT_DATA),
        }
    }

    pub(crate) fn model(&self) -> PathBuf {
        self.root.join(MODEL)
    }

    /// The entries of the command's folder that contain the results.
    pub(super) fn result_folders(&self) -> Vec<PathBuf> {
        match self.owner {
            Owner::Host => vec![self.root.join(SAVED), self.model()],
            _ => vec![self.root.clone()],
        }
    }

    /// What becomes a version of the model, unless that is saved with the rest.
    pub(crate) fn of_model(&self) -> Option<Self> {
        let parts = vec![Part::new("", MODEL)];
        (self.owner != Owner::JobInstance).then(|| Self { parts, ..self.clone() })
    }

    /// Whether the folder of the model has something that only a success would save.
    pub(crate) fn has_model(&self) -> bool {
        let has_files = fs::read_dir(self.model()).is_ok_and(|mut all| all.next().is_some());
        has_files && self.of_model().is_some()
    }

    /// What an instance has written beside the folder for its output, by paths below the root.
    pub(crate) fn misplaced(&self) -> Vec<PathBuf> {
        let output = Path::new(SAVED_OUTPUT);
        let entries = fs::read_dir(self.root.join(output)).into_iter().flatten().flatten();
        let is_empty = |path: PathBuf| fs::read_dir(path).is_ok_and(|mut all| all.next().is_none());
        let names = entries.filter(|entry| !is_empty(entry.path())).map(|entry| entry.file_name());
        let known = ["data", "failure", "success", EXIT_MESSAGE];
        names
            .filter(|name| !known.iter().any(|known| name == known))
            .map(|name| output.join(name))
            .collect()
    }

    /// Deletes what an earlier process has left besides the saved folders. These stay, so that a restart need not fetch
    /// everything.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let kept = self.parts.iter().filter(|part| part.is_folder());
        let kept: Vec<PathBuf> = kept.map(|part| self.root.join(&part.path)).collect();
        match self.owner {
            Owner::Host => {
                kept.iter().chain([&self.model()]).try_for_each(|path| clear(path, &kept))
            }
            _ => clear(&self.root, &kept),
        }
    }

    /// Moves the results of an instance to the folders of its host, where the user of `cluster run --local` finds them.
    pub(crate) fn hand_over(&self, host: &Self) -> io::Result<()> {
        let folders = [Self::checkpoints, Self::output, Self::model];
        // What is behind a link, such as one in the place of `output`, belongs to the user.
        let is_own = |path: &Path| {
            !path.ancestors().take_while(|above| *above != self.root).any(Path::is_symlink)
        };
        folders.iter().try_for_each(|folder| {
            let (from, to) = (folder(self), folder(host));
            fs::create_dir_all(&to)?;
            if is_own(&from) { move_into(&from, &to) } else { Ok(()) }
        })
    }
}

/// Deletes `path`, except the folders `kept`. These are made writable. Links are never followed.
fn clear(path: &Path, kept: &[PathBuf]) -> io::Result<()> {
    let Ok(found) = path.symlink_metadata() else { return Ok(()) };
    let is_on_the_way = kept.iter().any(|kept| kept.starts_with(path));
    let is_inside = !is_on_the_way && kept.iter().any(|kept| path.starts_with(kept));
    if !found.is_dir() {
        // A socket or a pipe would be in the way of a program that makes it again.
        let is_saved = is_inside && (found.is_file() || found.is_symlink());
        return if is_saved { Ok(()) } else { fs::remove_file(path) };
    }
    if !is_inside && !is_on_the_way {
        return delete_changes(path);
    }
    make_writable(path)?;
    fs::read_dir(path)?.try_for_each(|entry| clear(&entry?.path(), kept))
}

fn make_writable(folder: &Path) -> io::Result<()> {
    match folder.metadata()?.permissions().mode() {
        mode if mode & 0o700 == 0o700 => Ok(()),
        mode => fs::set_permissions(folder, Permissions::from_mode(mode | 0o700)),
    }
}

fn move_into(from: &Path, to: &Path) -> io::Result<()> {
    let is_folder = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_dir());
    fs::create_dir_all(to)?;
    if !is_folder(from) {
        return Ok(());
    }
    make_writable(from)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        match fs::rename(&from, &to) {
            Err(_) if is_folder(&from) && !to.is_symlink() => move_into(&from, &to)?,
            moved => moved?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_behind_a_link_are_neither_moved_nor_deleted() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |path: &str| folder.path().join(path);
        for path in ["scratch/data", "run/algo-1/model"] {
            fs::create_dir_all(at(path)).expect("created");
            fs::write(at(path).join("x"), "").expect("written");
        }
        std::os::unix::fs::symlink(at("scratch"), at("run/algo-1/output")).expect("linked");
        let spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
        let own = Layout::of_instance(at("run/algo-1"), &spec);
        own.hand_over(&Layout::of_host(at("run"))).and_then(|()| own.clear()).expect("moved");
        assert!(at("scratch/data/x").exists() && at("run/model/x").exists());
    }
}
