//! Defines where processes write their results on this host, and the names of those results in the
//! store.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use store::{EXIT_MESSAGE_FILE, SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT};

use crate::exec::container::force_remove_dir;

/// The folder that a host's processes save together.
const SAVED_DIR: &str = "saved";
pub(super) const MODEL_DIR: &str = "model";
/// The output of an instance.
const OUTPUT_DATA: &str = "output/data";

/// The folders of all of a command's processes on this host, or of one SageMaker instance.
///
/// These are ordinary folders rather than mount points, so a program can delete, rename and replace
/// them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FolderLayout {
    /// The parent of all the folders. An instance sees it as `/opt/ml`.
    pub(crate) root: PathBuf,
    /// The paths that are saved while the processes run.
    pub(crate) parts: Vec<LayoutPart>,
    pub(crate) owner: LayoutOwner,
}

/// The processes that a layout belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LayoutOwner {
    /// All processes of a command on this host.
    Host,
    /// One process of `cluster run --sagemaker`.
    Instance,
    /// One process of a built-in library algorithm. After SIGTERM it leaves either a complete model
    /// or none.
    Library,
    /// One instance of a SageMaker API job. Its results go to S3, and its model is not added to the
    /// registry.
    JobInstance,
}

/// A folder that is saved, or the file with the exit message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LayoutPart {
    /// The path in the stored tree. Empty for the whole tree.
    pub(crate) name: String,
    /// The local path, either absolute or relative to the root.
    pub(crate) path: PathBuf,
    /// Whether a symlink that points outside the part is replaced by its target's contents.
    /// Symlinks in the output folder are followed regardless of this flag.
    #[serde(rename = "follows")]
    pub(crate) follows_links: bool,
}

impl LayoutPart {
    /// Creates a part whose symlinks are followed.
    pub(crate) fn new(name: impl Into<String>, path: impl Into<PathBuf>) -> Self {
        Self { name: name.into(), path: path.into(), follows_links: true }
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.name != EXIT_MESSAGE_FILE
    }
}

impl FolderLayout {
    pub(crate) fn for_host(root: PathBuf) -> Self {
        let parts = vec![LayoutPart { follows_links: false, ..LayoutPart::new("", SAVED_DIR) }];
        Self { root, parts, owner: LayoutOwner::Host }
    }

    pub(crate) fn for_instance(root: PathBuf, spec: &CommandSpec) -> Self {
        let mut parts = vec![
            LayoutPart::new(SAVED_CHECKPOINTS, SAVED_CHECKPOINTS),
            LayoutPart::new(EXIT_MESSAGE_FILE, "output/message"),
        ];
        match &spec.processing {
            Some(paths) => {
                let outputs = paths.outputs.iter().map(|(name, path)| (&**name, &**path));
                let outputs = outputs.chain([("data", Path::new(OUTPUT_DATA))]);
                let part = |(name, path)| LayoutPart::new(format!("{SAVED_OUTPUT}/{name}"), path);
                parts.extend(outputs.map(part));
            }
            None => parts.push(LayoutPart::new(SAVED_OUTPUT, OUTPUT_DATA)),
        }

        if spec.request.is_none() {
            let owner = python::LibraryAlgorithm::from_command(spec)
                .map_or(LayoutOwner::Instance, |_| LayoutOwner::Library);
            return Self { root, parts, owner };
        }

        // Save the model continuously, because a stopped job has a model too.
        parts.push(LayoutPart::new(SAVED_MODEL, MODEL_DIR));
        Self { root, parts, owner: LayoutOwner::JobInstance }
    }

    pub(crate) fn checkpoints(&self) -> PathBuf {
        match self.owner {
            LayoutOwner::Host => self.root.join(SAVED_DIR).join(SAVED_CHECKPOINTS),
            _ => self.root.join(SAVED_CHECKPOINTS),
        }
    }

    pub(crate) fn output(&self) -> PathBuf {
        match self.owner {
            LayoutOwner::Host => self.root.join(SAVED_DIR).join(SAVED_OUTPUT),
            _ => self.root.join(OUTPUT_DATA),
        }
    }

    pub(crate) fn model(&self) -> PathBuf {
        self.root.join(MODEL_DIR)
    }

    /// Returns the entries of the command's folder that contain results.
    pub(super) fn result_folders(&self) -> Vec<PathBuf> {
        match self.owner {
            LayoutOwner::Host => vec![self.root.join(SAVED_DIR), self.model()],
            _ => vec![self.root.clone()],
        }
    }

    /// Returns the layout that becomes a model version, or `None` if the model is saved with the
    /// other files.
    pub(crate) fn model_layout(&self) -> Option<Self> {
        let parts = vec![LayoutPart::new("", MODEL_DIR)];
        (self.owner != LayoutOwner::JobInstance).then(|| Self { parts, ..self.clone() })
    }

    /// Returns whether the model folder has files that are saved only on success.
    pub(crate) fn has_model(&self) -> bool {
        let has_files =
            fs::read_dir(self.model()).is_ok_and(|mut children| children.next().is_some());
        has_files && self.model_layout().is_some()
    }

    /// Returns the paths, relative to the root, that an instance wrote to `output/` instead of
    /// `output/data/`.
    pub(crate) fn misplaced_outputs(&self) -> Vec<PathBuf> {
        let output = Path::new(SAVED_OUTPUT);
        let entries = fs::read_dir(self.root.join(output)).into_iter().flatten().flatten();
        let is_empty =
            |path: PathBuf| fs::read_dir(path).is_ok_and(|mut children| children.next().is_none());
        let names = entries.filter(|entry| !is_empty(entry.path())).map(|entry| entry.file_name());

        let expected_names = ["data", "failure", "success", EXIT_MESSAGE_FILE];
        names
            .filter(|name| !expected_names.iter().any(|expected| name == expected))
            .map(|name| output.join(name))
            .collect()
    }

    /// Deletes an earlier process's leftovers. The saved folders stay, so that a restart need not
    /// fetch everything.
    pub(crate) fn clear(&self) -> io::Result<()> {
        let retained = self.parts.iter().filter(|part| part.is_folder());
        let retained: Vec<PathBuf> = retained.map(|part| self.root.join(&part.path)).collect();
        match self.owner {
            LayoutOwner::Host => retained
                .iter()
                .chain([&self.model()])
                .try_for_each(|path| delete_except(path, &retained)),
            _ => delete_except(&self.root, &retained),
        }
    }

    /// Moves the results of an instance to the folders of its host, where the user of `cluster run --local` finds them.
    pub(crate) fn move_results_to(&self, host: &Self) -> io::Result<()> {
        let folders = [Self::checkpoints, Self::output, Self::model];
        // Files behind a symlink, such as one that replaces `output`, belong to the user.
        let has_no_symlinks = |path: &Path| {
            !path.ancestors().take_while(|ancestor| *ancestor != self.root).any(Path::is_symlink)
        };

        folders.iter().try_for_each(|folder| {
            let from = folder(self);
            let to = folder(host);
            fs::create_dir_all(&to)?;
            if has_no_symlinks(&from) { move_into(&from, &to) } else { Ok(()) }
        })
    }
}

/// Deletes `path` except for the `retained` folders, which are made writable. Never follows
/// symlinks.
fn delete_except(path: &Path, retained: &[PathBuf]) -> io::Result<()> {
    let Ok(metadata) = path.symlink_metadata() else { return Ok(()) };
    let contains_retained = retained.iter().any(|retained_dir| retained_dir.starts_with(path));
    let is_inside =
        !contains_retained && retained.iter().any(|retained_dir| path.starts_with(retained_dir));

    if !metadata.is_dir() {
        // A leftover socket or pipe would keep the program from creating it again.
        let is_saved = is_inside && (metadata.is_file() || metadata.is_symlink());
        return if is_saved { Ok(()) } else { fs::remove_file(path) };
    }
    if !is_inside && !contains_retained {
        return force_remove_dir(path);
    }

    make_writable(path)?;
    fs::read_dir(path)?.try_for_each(|entry| delete_except(&entry?.path(), retained))
}

fn make_writable(folder: &Path) -> io::Result<()> {
    match folder.metadata()?.permissions().mode() {
        mode if mode & 0o700 == 0o700 => Ok(()),
        mode => fs::set_permissions(folder, Permissions::from_mode(mode | 0o700)),
    }
}

fn move_into(from: &Path, to: &Path) -> io::Result<()> {
    let is_folder = |path: &Path| path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
    fs::create_dir_all(to)?;
    if !is_folder(from) {
        return Ok(());
    }

    make_writable(from)?;
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        match fs::rename(&from, &to) {
            Err(_) if is_folder(&from) && !to.is_symlink() => move_into(&from, &to)?,
            result => result?,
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
        let path_in = |path: &str| folder.path().join(path);
        for path in ["scratch/data", "run/algo-1/model"] {
            fs::create_dir_all(path_in(path)).expect("created");
            fs::write(path_in(path).join("x"), "").expect("written");
        }
        std::os::unix::fs::symlink(path_in("scratch"), path_in("run/algo-1/output"))
            .expect("linked");

        let spec = CommandSpec::new("a".parse().expect("a name"), Vec::new());
        let layout = FolderLayout::for_instance(path_in("run/algo-1"), &spec);
        layout
            .move_results_to(&FolderLayout::for_host(path_in("run")))
            .and_then(|()| layout.clear())
            .expect("moved");
        assert!(path_in("scratch/data/x").exists() && path_in("run/model/x").exists());
    }
}
