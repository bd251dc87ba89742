//! Lists what a program has left in its folders. Whatever cannot be saved gets a line in the log.
//!
//! A link to something in the same folder stays a link, with a relative target. One that leads out of the folder is stored
//! as its content if the [`Part`] says so or it is in the output, and else as it is.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use store::{Entry, Locate, SAVED_OUTPUT, StoreError, StoredFile, Tree};

use super::layout::{Layout, Part};
use super::notes::Notes;
use super::view::View;
use crate::exec::OPT_ML;
use crate::paths::normal;

/// Files and folders that links may add. A tree has room for about twice as many.
const FOLLOWED_MAX: usize = 500_000;
/// What is in these folders has no content that could be saved.
const KERNEL_FOLDERS: [&str; 3] = ["/proc", "/sys", "/dev"];

/// What the folders contain.
#[derive(Default)]
pub(crate) struct Listing {
    pub(crate) tree: Tree,
    pub(crate) places: Places,
    /// Files and folders that are there, but cannot be read.
    pub(crate) unread: Vec<String>,
}

/// Where the worker finds the files of a listing.
#[derive(Default)]
pub(crate) struct Places {
    paths: BTreeMap<String, PathBuf>,
    /// Some of the paths are valid only while it is open.
    _view: Option<Arc<View>>,
}

impl Places {
    pub(crate) fn set(&mut self, name: String, path: PathBuf) {
        self.paths.insert(name, path);
    }

    pub(crate) fn get(&self, name: &str) -> Option<&PathBuf> {
        self.paths.get(name)
    }
}

impl Locate for Places {
    fn locate(&self, name: &str) -> PathBuf {
        self.get(name).cloned().unwrap_or_default()
    }
}

/// A file, folder or link that is yet to be listed.
#[derive(Clone)]
struct Found {
    /// Its path in the tree.
    name: String,
    /// Its path for the program.
    seen: PathBuf,
    /// Its path for the worker.
    at: PathBuf,
    /// The links that have led to it, as the program sees them.
    through: Vec<PathBuf>,
}

struct Walk<'a> {
    part: &'a Part,
    /// The paths by which a program may know the part. The first is the usual one.
    paths: Vec<PathBuf>,
    view: Option<&'a View>,
    notes: &'a Notes,
    listing: &'a mut Listing,
    todo: Vec<Found>,
    followed: usize,
}

impl Listing {
    /// `view`: absent if the program has not started.
    pub(crate) async fn of(
        layout: &Layout,
        view: Option<Arc<View>>,
        notes: &Notes,
    ) -> Result<Self, StoreError> {
        let (own, notes) = (layout.clone(), notes.clone());
        let listed = tokio::task::spawn_blocking(move || Self::read(&own, view, &notes)).await;
        listed.map_err(|error| StoreError::host(&layout.root, &io::Error::other(error)))?
    }

    fn read(layout: &Layout, view: Option<Arc<View>>, notes: &Notes) -> Result<Self, StoreError> {
        let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
        let is_mounted = |view: &View| id(&view.locate(Path::new(OPT_ML))) == id(&layout.root);
        let roots = [
            view.as_deref().is_some_and(is_mounted).then(|| PathBuf::from(OPT_ML)),
            Some(layout.root.clone()),
            layout.root.canonicalize().ok(),
        ];
        let mut listing = Self::default();
        for part in &layout.parts {
            let paths = roots.iter().flatten().map(|root| root.join(&part.path)).collect();
            let (view, listing) = (view.as_deref(), &mut listing);
            Walk { part, paths, view, notes, listing, todo: Vec::new(), followed: 0 }
                .run(&layout.root)?;
        }
        listing.tree.entries.remove("");
        listing.places._view = view;
        Ok(listing)
    }
}

impl Walk<'_> {
    fn run(mut self, root: &Path) -> Result<(), StoreError> {
        self.begin(root);
        while let Some(found) = self.todo.pop() {
            let Err(error) = self.add(&found) else { continue };
            match error.kind() {
                // It was deleted or replaced since its folder was listed.
                ErrorKind::NotFound | ErrorKind::NotADirectory => {}
                ErrorKind::PermissionDenied | ErrorKind::InvalidFilename => {
                    self.leave_out(&found.seen, &error.to_string());
                    self.listing.unread.push(found.name);
                }
                _ => return Err(StoreError::host(&found.seen, &error)),
            }
        }
        Ok(())
    }

    /// The program may have replaced the folder of the part by a link, or by a file.
    fn begin(&mut self, root: &Path) {
        let Part { name, path, .. } = self.part;
        let (seen, at) = (self.paths[0].clone(), root.join(path));
        let mut top = Found { name: name.clone(), seen, at, through: Vec::new() };
        if self.part.is_folder() {
            for folder in Path::new(name).ancestors() {
                self.listing.tree.entries.insert(folder.to_string_lossy().into(), Entry::Folder);
            }
        }
        let mut above = path.ancestors().filter(|path| path.file_name().is_some());
        if path.is_relative() && above.any(|path| root.join(path).is_symlink()) {
            match self.follow(&top) {
                Ok(Some(target)) => top = target,
                Ok(None) => return self.leave_out(&top.seen, "it is a link to nothing"),
                Err(why) => {
                    self.listing.unread.push(top.name);
                    return self.leave_out(&top.seen, &format!("it is a link, and {why}"));
                }
            }
        }
        if self.part.is_folder() && top.at.is_file() {
            let own = path.file_name().unwrap_or_default().to_string_lossy();
            top.name = inside(name, &own);
            let path = self.paths[0].display();
            self.notes
                .add(format!("`{path}` is a file, not a folder: it is saved as `{own}/{own}`"));
        }
        self.todo.push(top);
    }

    fn leave_out(&self, seen: &Path, why: &str) {
        self.notes.add(format!("`{}` is not saved: {why}", seen.display()));
    }

    fn add(&mut self, found: &Found) -> io::Result<()> {
        if let Some(link) = found.through.first() {
            self.followed += 1;
            if self.followed > FOLLOWED_MAX {
                let why = format!("links lead to more than {FOLLOWED_MAX} files");
                self.notes.add(format!("`{}` is saved only in part: {why}", link.display()));
                return Ok(());
            }
        }
        let metadata = found.at.symlink_metadata()?;
        let entry = if metadata.is_file() {
            check_readable(&found.at, &metadata)?;
            self.listing.places.paths.insert(found.name.clone(), found.at.clone());
            Some(Entry::File(StoredFile::of(&metadata)))
        } else if metadata.is_dir() {
            self.open(found)?;
            Some(Entry::Folder)
        } else if metadata.is_symlink() {
            self.link(found)?
        } else {
            self.leave_out(&found.seen, "it is a socket, a named pipe or a device");
            None
        };
        self.listing.tree.entries.extend(entry.map(|entry| (found.name.clone(), entry)));
        Ok(())
    }

    fn open(&mut self, folder: &Found) -> io::Result<()> {
        for entry in fs::read_dir(&folder.at)? {
            let name = entry?.file_name();
            let (seen, at) = (folder.seen.join(&name), folder.at.join(&name));
            match name.to_str() {
                Some(name) => {
                    let (name, through) = (inside(&folder.name, name), folder.through.clone());
                    self.todo.push(Found { name, seen, at, through });
                }
                None => self.leave_out(&seen, "its name is not UTF-8"),
            }
        }
        Ok(())
    }

    /// What the tree gets for a link. `None`: its content follows, or it is left out.
    fn link(&mut self, link: &Found) -> io::Result<Option<Entry>> {
        let mut target = fs::read_link(&link.at)?;
        let note = |how: &str| {
            let (path, target) = (link.seen.display(), target.display());
            self.notes.add(format!("`{path}` links to `{target}`, and is saved as {how}"));
        };
        // The output is passed on without the checkpoints beside it.
        let is_output = !self.part.follows && Path::new(&link.name).starts_with(SAVED_OUTPUT);
        let stays = |relative: &PathBuf| {
            let folder =
                Path::new(&link.name).strip_prefix(SAVED_OUTPUT).ok().and_then(Path::parent);
            !is_output || folder.is_some_and(|folder| normal(&folder.join(relative)).is_some())
        };
        if let Some(relative) = self.inner(link, &target).filter(stays) {
            target = relative;
        } else if !self.part.follows && !is_output {
            note("a link, without that content");
        } else {
            match self.follow(link) {
                Ok(Some(content)) => {
                    note("a copy of that");
                    self.todo.push(content);
                    return Ok(None);
                }
                Ok(None) if is_output => note("a link, because there is nothing"),
                Ok(None) => {}
                Err(why) => note(&format!("a link, because {why}")),
            }
        }
        let target = target.to_str().map(|target| Entry::Link { target: target.to_owned() });
        if target.is_none() {
            self.leave_out(&link.seen, "the name of its target is not UTF-8");
        }
        Ok(target)
    }

    /// The relative target of a link that stays in the part, which may be elsewhere the next time.
    fn inner(&self, link: &Found, target: &Path) -> Option<PathBuf> {
        let folder = link.seen.parent().filter(|_| link.through.is_empty())?;
        let below = folder.strip_prefix(&self.paths[0]).ok()?;
        if target.is_relative() && normal(&below.join(target)).is_some() {
            return Some(target.to_owned());
        }
        let absolute = normal(&folder.join(target))?;
        let inside = self.paths.iter().find_map(|path| absolute.strip_prefix(path).ok())?;
        let shared = below.iter().zip(inside).take_while(|(one, other)| one == other).count();
        let up = below.iter().skip(shared).map(|_| OsStr::new(".."));
        let relative: PathBuf = up.chain(inside.iter().skip(shared)).collect();
        Some(if relative.as_os_str().is_empty() { ".".into() } else { relative })
    }

    /// What a link leads to, if there is something. The error says why it cannot be saved.
    fn follow(&self, link: &Found) -> Result<Option<Found>, String> {
        let view = self.view.ok_or("the worker cannot see the files of the program")?;
        let seen = match view.resolve(&link.seen) {
            Ok(seen) => seen,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("its target cannot be read: {error}")),
        };
        let through = [&link.through[..], std::slice::from_ref(&link.seen)].concat();
        if through.iter().any(|link| link.starts_with(&seen)) {
            return Err("its target contains the link itself".into());
        }
        if KERNEL_FOLDERS.iter().any(|folder| seen.starts_with(folder))
            && !seen.starts_with("/dev/shm")
        {
            return Err("its target is no ordinary file".into());
        }
        Ok(Some(Found { name: link.name.clone(), at: view.locate(&seen), seen, through }))
    }
}

fn check_readable(path: &Path, metadata: &Metadata) -> io::Result<()> {
    match metadata.mode() & 0o444 {
        0o444 => Ok(()),
        _ => Ok(faccessat(AT_FDCWD, path, AccessFlags::R_OK, AtFlags::AT_EACCESS)?),
    }
}

fn inside(folder: &str, name: &str) -> String {
    if folder.is_empty() { name.to_owned() } else { format!("{folder}/{name}") }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::super::layout::Owner;
    use super::*;

    /// Runs a script in the model folder of a process that has `/etc/name` in its image. Returns the tree and the notes.
    fn list(script: &str) -> (String, Vec<String>) {
        let image = tempfile::tempdir().expect("a folder");
        let script = format!(
            "mkdir -p etc opt/ml/model; echo image > etc/name; ln -s /etc/name etc/alias; cd opt/ml/model; {script}"
        );
        let ran = Command::new("sh").args(["-ec", &script]).current_dir(&image).status();
        assert!(ran.expect("runs").success());
        let (root, parts) = (image.path().join("opt/ml"), vec![Part::new("", "model")]);
        let (view, notes) = (Arc::new(View::of_folder(image.path())), Notes::default());
        let layout = Layout { root, parts, owner: Owner::Instance };
        let Listing { tree, places, .. } =
            Listing::read(&layout, Some(view), &notes).expect("read");
        let entries = tree.entries.iter().map(|(path, entry)| match entry {
            Entry::Folder => format!("{path}/"),
            Entry::Link { target } => format!("{path}>{target}"),
            Entry::File(_) => {
                format!("{path}={}", fs::read_to_string(places.locate(path)).expect("read").trim())
            }
        });
        (entries.collect::<Vec<_>>().join(" "), notes.take())
    }

    #[test]
    fn a_folder_behind_a_link_that_cannot_be_followed_is_not_deleted() {
        let root = tempfile::tempdir().expect("a folder");
        std::os::unix::fs::symlink("/elsewhere", root.path().join("kept")).expect("linked");
        let parts = vec![Part::new("kept", "kept")];
        let layout = Layout { root: root.path().into(), parts, owner: Owner::Instance };
        assert_eq!(Listing::read(&layout, None, &Notes::default()).expect("read").unread, ["kept"]);
    }

    #[test]
    fn links_survive_or_become_their_content() {
        for (script, tree, note) in [
            ("echo 1 > a; ln -s a b; ln -s gone c", "a=1 b>a c>gone", ""),
            ("mkdir d; ln -s /opt/ml/model/d/x d/y; ln -s ../model/d e", "d/ d/y>x e>d", ""),
            ("ln -s /etc/alias a", "a=image", "`/etc/alias`, and is saved as a copy"),
            ("ln -s ../../../etc d", "d/ d/alias=image d/name=image", "a copy"),
            // The host has this file, and the image has not.
            ("ln -s /etc/passwd a; ln -s ../../../../../etc/name b", "a>/etc/passwd b=image", "`"),
            ("ln -s /opt up", "up>/opt", "contains the link itself"),
            ("cd ..; rmdir model; ln -s /etc model", "alias=image name=image", "a copy"),
            ("cd ..; rmdir model; echo 1 > model", "model=1", "is a file, not a folder"),
            ("mkfifo pipe", "", "`/opt/ml/model/pipe` is not saved: it is a socket, a named pipe"),
            (r#"touch "$(printf 'a\377')""#, "", "is not saved: its name is not UTF-8"),
        ] {
            let (found, notes) = list(script);
            assert_eq!(found, tree, "{script}");
            assert_eq!(notes.is_empty(), note.is_empty(), "{script}: {notes:?}");
            assert!(notes.concat().contains(note), "{script}: {notes:?}");
        }
    }
}
