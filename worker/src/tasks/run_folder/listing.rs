//! Lists the files that a program has written to its folders, and logs a line for anything that
//! cannot be saved.
//!
//! A symlink within the same folder stays a symlink, with a relative target. A symlink that points
//! outside is stored as its contents if the [`LayoutPart`] says so or it is in the output folder,
//! and is otherwise stored unchanged. A name that is not UTF-8 is escaped.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use store::{
    FileLocator, FileTree, SAVED_CHECKPOINTS, SAVED_OUTPUT, StoreError, StoredFile, TreeEntry,
    escape_name,
};

use super::layout::{FolderLayout, LayoutPart};
use super::notes::LogNotes;
use super::view::ProcessView;
use crate::exec::OPT_ML;
use crate::paths::normalize;

/// The limit on entries reached through symlinks, about half of what a `FileTree` can hold.
const MAX_FOLLOWED_ENTRIES: usize = 500_000;
/// Virtual filesystems, whose entries cannot be saved.
const KERNEL_FOLDERS: [&str; 3] = ["/proc", "/sys", "/dev"];
/// Why a link into a streamed channel cannot be followed once the channel's server is gone.
const DISCONNECTED_REASON: &str = "its target is on a disconnected mount";

/// The contents of a command's folders.
#[derive(Default)]
pub(crate) struct FolderListing {
    pub(crate) tree: FileTree,
    pub(crate) locations: FileLocations,
    /// Files and folders that exist but cannot be read.
    pub(crate) unreadable: Vec<String>,
    /// A link whose content is missing from the tree, because its mount is disconnected.
    pub(crate) disconnected_link: Option<PathBuf>,
    /// The first part of the model or the output that is missing from the tree, and why.
    pub(crate) missing_result: Option<(PathBuf, String)>,
}

/// Maps a listing's files to the paths at which the worker can read them.
#[derive(Default)]
pub(crate) struct FileLocations {
    paths: BTreeMap<String, PathBuf>,
    /// Some of the paths are valid only while this view is open.
    _view: Option<Arc<ProcessView>>,
}

impl FileLocations {
    pub(crate) fn set(&mut self, name: String, path: PathBuf) {
        self.paths.insert(name, path);
    }

    pub(crate) fn get(&self, name: &str) -> Option<&PathBuf> {
        self.paths.get(name)
    }
}

impl FileLocator for FileLocations {
    fn locate(&self, name: &str) -> PathBuf {
        self.get(name).cloned().unwrap_or_default()
    }
}

/// A file, folder or link that is yet to be listed.
#[derive(Clone)]
struct PendingEntry {
    /// The path in the tree.
    name: String,
    /// The path as the program sees it.
    process_path: PathBuf,
    /// The path as the worker sees it.
    worker_path: PathBuf,
    /// The symlinks followed to get here, as the program sees them.
    via_links: Vec<PathBuf>,
}

/// Walks one part of a layout, which is a folder or file to save.
struct PartWalker<'a> {
    part: &'a LayoutPart,
    /// The paths by which the program may refer to the part, with the primary one first.
    root_aliases: Vec<PathBuf>,
    view: Option<&'a ProcessView>,
    notes: &'a LogNotes,
    listing: &'a mut FolderListing,
    pending: Vec<PendingEntry>,
    followed_count: usize,
}

impl FolderListing {
    /// Lists the folders of `layout`. `view` is `None` if the program has not started.
    pub(crate) async fn scan(
        layout: &FolderLayout,
        view: Option<Arc<ProcessView>>,
        notes: &LogNotes,
    ) -> Result<Self, StoreError> {
        let layout_copy = layout.clone();
        let notes = notes.clone();
        let scan_result =
            tokio::task::spawn_blocking(move || Self::scan_blocking(&layout_copy, view, &notes))
                .await;
        scan_result
            .map_err(|error| StoreError::from_local_io(&layout.root, &io::Error::other(error)))?
    }

    /// Fails if a result or the content of a link is missing, so that the files would only look
    /// complete.
    pub(super) fn check_complete(&self) -> Result<(), StoreError> {
        if let Some((path, problem)) = &self.missing_result {
            let path = path.display().to_string();
            return Err(StoreError::Host { path, problem: problem.clone() });
        }

        let Some(link) = &self.disconnected_link else { return Ok(()) };
        Err(StoreError::Host {
            path: link.display().to_string(),
            problem: DISCONNECTED_REASON.into(),
        })
    }

    fn scan_blocking(
        layout: &FolderLayout,
        view: Option<Arc<ProcessView>>,
        notes: &LogNotes,
    ) -> Result<Self, StoreError> {
        let inode_of =
            |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let is_mounted = |view: &ProcessView| {
            inode_of(&view.locate(Path::new(OPT_ML))) == inode_of(&layout.root)
        };
        let roots = [
            view.as_deref().is_some_and(is_mounted).then(|| PathBuf::from(OPT_ML)),
            Some(layout.root.clone()),
            layout.root.canonicalize().ok(),
        ];

        let mut listing = Self::default();
        for part in &layout.parts {
            let root_aliases = roots.iter().flatten().map(|root| root.join(&part.path)).collect();
            let view = view.as_deref();
            let listing = &mut listing;
            PartWalker {
                part,
                root_aliases,
                view,
                notes,
                listing,
                pending: Vec::new(),
                followed_count: 0,
            }
            .run(&layout.root)?;
        }

        listing.tree.entries.remove("");
        listing.locations._view = view;
        Ok(listing)
    }
}

impl PartWalker<'_> {
    fn run(mut self, root: &Path) -> Result<(), StoreError> {
        self.push_root(root);
        while let Some(item) = self.pending.pop() {
            let Err(error) = self.add_entry(&item) else { continue };
            match error.kind() {
                // The entry was deleted or replaced after its folder was read.
                ErrorKind::NotFound | ErrorKind::NotADirectory => {}
                ErrorKind::PermissionDenied | ErrorKind::InvalidFilename => {
                    self.note_skipped(&item.process_path, &error.to_string());
                    // A link to a forbidden file is like a broken one: the program wrote no data.
                    if item.via_links.is_empty() {
                        let problem = format!("{error}: make it readable, or write it elsewhere");
                        self.record_missing(&item.name, &item.process_path, problem);
                    }
                    self.listing.unreadable.push(item.name);
                }
                // A link has led to a folder that contains a streamed channel.
                ErrorKind::NotConnected if !item.via_links.is_empty() => {
                    self.note_skipped(&item.process_path, &error.to_string());
                    self.listing.disconnected_link = item.via_links.first().cloned();
                    self.listing.unreadable.push(item.name);
                }
                _ => return Err(StoreError::from_local_io(&item.process_path, &error)),
            }
        }
        Ok(())
    }

    /// Queues the part's root, which the program may have replaced with a symlink or a file.
    fn push_root(&mut self, root: &Path) {
        let LayoutPart { name, path, .. } = self.part;
        let process_path = self.root_aliases[0].clone();
        let worker_path = root.join(path);
        let mut root_entry =
            PendingEntry { name: name.clone(), process_path, worker_path, via_links: Vec::new() };
        if self.part.is_folder() {
            for folder in Path::new(name).ancestors() {
                self.listing
                    .tree
                    .entries
                    .insert(folder.to_string_lossy().into(), TreeEntry::Folder);
            }
        }

        let mut ancestors = path.ancestors().filter(|path| path.file_name().is_some());
        if path.is_relative() && ancestors.any(|path| root.join(path).is_symlink()) {
            match self.follow_link(&root_entry) {
                Ok(Some(target)) => root_entry = target,
                Ok(None) => {
                    return self.note_skipped(&root_entry.process_path, "it is a broken link");
                }
                Err(reason) => {
                    self.listing.unreadable.push(root_entry.name);
                    return self.note_skipped(
                        &root_entry.process_path,
                        &format!("it is a link, and {reason}"),
                    );
                }
            }
        }

        if self.part.is_folder() && root_entry.worker_path.is_file() {
            let file_name = path.file_name().unwrap_or_default().to_string_lossy();
            root_entry.name = join_name(name, &file_name);
            let path = self.root_aliases[0].display();
            self.notes.add(format!(
                "`{path}` is a file, not a folder: it is saved as `{file_name}/{file_name}`"
            ));
        }

        self.pending.push(root_entry);
    }

    fn note_skipped(&self, process_path: &Path, reason: &str) {
        self.notes.add(format!("`{}` is not saved: {reason}", process_path.display()));
    }

    /// Returns whether the entry `name` belongs to the model or the output.
    fn is_result(&self, name: &str) -> bool {
        (self.part.follows_links && self.part.name != SAVED_CHECKPOINTS)
            || Path::new(name).starts_with(SAVED_OUTPUT)
    }

    /// Remembers the first omission from the results.
    fn record_missing(&mut self, name: &str, process_path: &Path, problem: String) {
        if self.is_result(name) && self.listing.missing_result.is_none() {
            self.listing.missing_result = Some((process_path.to_owned(), problem));
        }
    }

    fn add_entry(&mut self, item: &PendingEntry) -> io::Result<()> {
        if let Some(link) = item.via_links.first() {
            self.followed_count += 1;
            if self.followed_count > MAX_FOLLOWED_ENTRIES {
                let reason = format!("links lead to more than {MAX_FOLLOWED_ENTRIES} files");
                self.notes.add(format!("`{}` is only partially saved: {reason}", link.display()));
                self.record_missing(&item.name, link, reason);
                return Ok(());
            }
        }

        let metadata = item.worker_path.symlink_metadata()?;
        let entry = if metadata.is_file() {
            check_readable(&item.worker_path, &metadata)?;
            self.listing.locations.paths.insert(item.name.clone(), item.worker_path.clone());
            Some(TreeEntry::File(StoredFile::from_metadata(&metadata)))
        } else if metadata.is_dir() {
            self.push_children(item)?;
            Some(TreeEntry::Folder)
        } else if metadata.is_symlink() {
            self.link_entry(item)?
        } else {
            self.note_skipped(&item.process_path, "it is a socket, a named pipe or a device");
            None
        };

        self.listing.tree.entries.extend(entry.map(|entry| (item.name.clone(), entry)));
        Ok(())
    }

    fn push_children(&mut self, folder: &PendingEntry) -> io::Result<()> {
        for entry in store::nfs::read_dir(&folder.worker_path)? {
            let name = entry?.file_name();
            let process_path = folder.process_path.join(&name);
            let worker_path = folder.worker_path.join(&name);
            let saved_name = escape_name(&name);
            // Only a restart gives a file its own name back.
            if name.to_str().is_none() && self.is_result(&folder.name) {
                let path = process_path.display();
                self.notes
                    .add(format!("`{path}` is saved as `{saved_name}`: its name is not UTF-8"));
            }

            let name = join_name(&folder.name, &saved_name);
            let via_links = folder.via_links.clone();
            self.pending.push(PendingEntry { name, process_path, worker_path, via_links });
        }
        Ok(())
    }

    /// Returns the tree entry for a symlink, or `None` if its contents were queued instead.
    fn link_entry(&mut self, link: &PendingEntry) -> io::Result<Option<TreeEntry>> {
        let mut target = fs::read_link(&link.worker_path)?;
        let note = |saved_as: &str| {
            let path = link.process_path.display();
            let target = target.display();
            self.notes.add(format!("`{path}` links to `{target}`, and is saved as {saved_as}"));
        };

        // The output folder is consumed on its own, without the checkpoints, so a symlink that
        // leaves it would break.
        let is_output = !self.part.follows_links && Path::new(&link.name).starts_with(SAVED_OUTPUT);
        let stays_inside = |relative: &PathBuf| {
            let folder =
                Path::new(&link.name).strip_prefix(SAVED_OUTPUT).ok().and_then(Path::parent);
            !is_output || folder.is_some_and(|folder| normalize(&folder.join(relative)).is_some())
        };

        if let Some(relative) = self.internal_target(link, &target).filter(stays_inside) {
            target = relative;
        } else if !self.part.follows_links && !is_output {
            note("a link, without the content of its target");
        } else {
            match self.follow_link(link) {
                Ok(Some(content)) => {
                    note("a copy of the target");
                    self.pending.push(content);
                    return Ok(None);
                }
                Ok(None) if is_output => note("a link, because its target does not exist"),
                Ok(None) => {}
                Err(reason) => {
                    note(&format!("a link, because {reason}"));
                    if reason == DISCONNECTED_REASON {
                        self.listing.disconnected_link = Some(link.process_path.clone());
                    }
                }
            }
        }

        Ok(Some(TreeEntry::Link { target: escape_name(target.as_os_str()) }))
    }

    /// Returns the target as a relative path if it is inside the part, which may be restored at
    /// another location.
    fn internal_target(&self, link: &PendingEntry, target: &Path) -> Option<PathBuf> {
        let folder = link.process_path.parent().filter(|_| link.via_links.is_empty())?;
        let link_dir = folder.strip_prefix(&self.root_aliases[0]).ok()?;
        if target.is_relative() && normalize(&link_dir.join(target)).is_some() {
            return Some(target.to_owned());
        }

        let absolute = normalize(&folder.join(target))?;
        let target_in_part =
            self.root_aliases.iter().find_map(|path| absolute.strip_prefix(path).ok())?;
        let common_depth =
            link_dir.iter().zip(target_in_part).take_while(|(left, right)| left == right).count();
        let parent_steps = link_dir.iter().skip(common_depth).map(|_| OsStr::new(".."));
        let relative: PathBuf =
            parent_steps.chain(target_in_part.iter().skip(common_depth)).collect();
        Some(if relative.as_os_str().is_empty() { ".".into() } else { relative })
    }

    /// Resolves a symlink. Returns `None` if it dangles, and an error if its target cannot be
    /// saved.
    fn follow_link(&self, link: &PendingEntry) -> Result<Option<PendingEntry>, String> {
        let view = self.view.ok_or("the worker cannot see the files of the program")?;
        let process_path = match view.resolve(&link.process_path) {
            Ok(process_path) => process_path,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == ErrorKind::NotConnected => {
                return Err(DISCONNECTED_REASON.into());
            }
            Err(error) => return Err(format!("its target cannot be read: {error}")),
        };

        let via_links = [&link.via_links[..], std::slice::from_ref(&link.process_path)].concat();
        if via_links.iter().any(|link| link.starts_with(&process_path)) {
            return Err("its target contains the link itself".into());
        }
        if KERNEL_FOLDERS.iter().any(|folder| process_path.starts_with(folder))
            && !process_path.starts_with("/dev/shm")
        {
            return Err("its target is not a regular file".into());
        }

        // A streamed channel whose server has died must not keep the other files from being saved.
        let worker_path = view.locate(&process_path);
        if probe_mount(&worker_path).is_err_and(|error| error.kind() == ErrorKind::NotConnected) {
            return Err(DISCONNECTED_REASON.into());
        }

        Ok(Some(PendingEntry { name: link.name.clone(), worker_path, process_path, via_links }))
    }
}

/// Makes a request that reaches the file system behind `path`. Metadata may be cached, and an
/// overlay answers `statfs` from its upper layer.
fn probe_mount(path: &Path) -> io::Result<()> {
    let metadata = path.metadata()?;
    if metadata.is_dir() {
        fs::read_dir(path)?.next().transpose()?;
    } else if metadata.is_file() {
        // The program may just have replaced the file with a named pipe.
        fs::OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    }
    Ok(())
}

fn check_readable(path: &Path, metadata: &Metadata) -> io::Result<()> {
    match metadata.mode() & 0o444 {
        0o444 => Ok(()),
        _ => Ok(faccessat(AT_FDCWD, path, AccessFlags::R_OK, AtFlags::AT_EACCESS)?),
    }
}

fn join_name(folder: &str, name: &str) -> String {
    if folder.is_empty() { name.to_owned() } else { format!("{folder}/{name}") }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::layout::LayoutOwner;
    use super::*;

    /// Runs a script in the model folder of a process that has `/etc/name` in its image. Returns the tree and the notes.
    fn list_after_script(script: &str) -> (String, Vec<String>) {
        let image = tempfile::tempdir().expect("a folder");
        let script = format!(
            "mkdir -p etc opt/ml/model; echo image > etc/name; ln -s /etc/name etc/alias; cd opt/ml/model; {script}"
        );
        let status = Command::new("sh").args(["-ec", &script]).current_dir(&image).status();
        assert!(status.expect("runs").success());

        let root = image.path().join("opt/ml");
        let parts = vec![LayoutPart::new("", "model")];
        let view = Arc::new(ProcessView::from_root(image.path()));
        let notes = LogNotes::default();
        let layout = FolderLayout { root, parts, owner: LayoutOwner::Instance };
        let FolderListing { tree, locations, .. } =
            FolderListing::scan_blocking(&layout, Some(view), &notes).expect("read");

        let entries = tree.entries.iter().map(|(path, entry)| match entry {
            TreeEntry::Folder => format!("{path}/"),
            TreeEntry::Link { target } => format!("{path}>{target}"),
            TreeEntry::File(_) => {
                format!(
                    "{path}={}",
                    fs::read_to_string(locations.locate(path)).expect("read").trim()
                )
            }
        });
        (entries.collect::<Vec<_>>().join(" "), notes.take())
    }

    #[test]
    fn unfollowable_link_is_unreadable_not_deleted() {
        let root = tempfile::tempdir().expect("a folder");
        std::os::unix::fs::symlink("/elsewhere", root.path().join("kept")).expect("linked");
        let parts = vec![LayoutPart::new("kept", "kept")];
        let layout = FolderLayout { root: root.path().into(), parts, owner: LayoutOwner::Instance };
        assert_eq!(
            FolderListing::scan_blocking(&layout, None, &LogNotes::default())
                .expect("read")
                .unreadable,
            ["kept"]
        );
    }

    #[test]
    fn a_model_with_an_unreadable_file_is_incomplete() {
        let root = tempfile::tempdir().expect("a folder");
        let script = "mkdir model; echo 1 > model/weights; chmod 0 model/weights";
        let status = Command::new("sh").args(["-ec", script]).current_dir(&root).status();
        assert!(status.expect("runs").success());

        let parts = vec![LayoutPart::new("", "model")];
        let layout = FolderLayout { root: root.path().into(), parts, owner: LayoutOwner::Instance };
        let listing =
            FolderListing::scan_blocking(&layout, None, &LogNotes::default()).expect("read");
        // The root user can read any file.
        let is_readable = fs::read(root.path().join("model/weights")).is_ok();
        assert_eq!(listing.check_complete().is_ok(), is_readable);
    }

    #[test]
    fn links_survive_or_become_their_content() {
        // In `tree`, `a=1` is a file with its contents, `b>a` is a symlink, and `d/` is a folder.
        for (script, tree, note) in [
            ("echo 1 > a; ln -s a b; ln -s gone c", "a=1 b>a c>gone", ""),
            ("mkdir d; ln -s /opt/ml/model/d/x d/y; ln -s ../model/d e", "d/ d/y>x e>d", ""),
            ("ln -s /etc/alias a", "a=image", "`/etc/alias`, and is saved as a copy"),
            ("ln -s ../../../etc d", "d/ d/alias=image d/name=image", "a copy"),
            // This file exists on the host but not in the image.
            ("ln -s /etc/passwd a; ln -s ../../../../../etc/name b", "a>/etc/passwd b=image", "`"),
            ("ln -s /opt up", "up>/opt", "contains the link itself"),
            ("cd ..; rmdir model; ln -s /etc model", "alias=image name=image", "a copy"),
            ("cd ..; rmdir model; echo 1 > model", "model=1", "is a file, not a folder"),
            ("mkfifo pipe", "", "`/opt/ml/model/pipe` is not saved: it is a socket, a named pipe"),
            (
                r#"n=$(printf 'a\377'); echo 1 > $n; ln -s $n b; echo 2 > a%FF"#,
                "a%FF=2 a\u{fffd}%FF=1 b>a\u{fffd}%FF",
                "not UTF-8",
            ),
        ] {
            let (actual_tree, notes) = list_after_script(script);
            assert_eq!(actual_tree, tree, "{script}");
            assert_eq!(notes.is_empty(), note.is_empty(), "{script}: {notes:?}");
            assert!(notes.concat().contains(note), "{script}: {notes:?}");
        }
    }
}
