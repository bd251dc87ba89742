//! Restricts tasks that run inside the Raft leader to their project's files and objects, when
//! role-based access control is enabled.
//!
//! Members can create symlinks in their project's folders at any time. A task therefore first
//! resolves all symlinks under a path and rejects those that leave the project. It then opens files
//! only on a thread that Landlock restricts to the checked locations. Without Landlock, a symlink
//! created between the two steps is followed.
//!
//! These steps apply only in strict mode (`AccessScope::is_strict`). Otherwise, only paths that
//! lead into the cluster's own files are rejected.
//!
//! Members cannot create symlinks in the store folder, because only the cluster writes to it.
//! Access there depends on the URI alone, as on S3.

mod landlock;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::thread;

use api::protocol::tenant::AccessScope;
use api::spec::address::SpecAddress;
use nix::libc::{O_DIRECTORY, O_NOFOLLOW, O_PATH};
use tokio::sync::oneshot;

use self::landlock::LandlockRules;
pub use self::landlock::is_available;
use crate::error::StoreError;

/// The same limit as in Linux.
const MAX_SYMLINK_DEPTH: usize = 40;

/// Rejects a resource outside the project, using the same rule as for submitted specs. The error is
/// a user-facing message.
pub type AccessCheck = Box<dyn Fn(&SpecAddress) -> Result<(), String> + Send + Sync>;

/// The access restrictions of one task.
pub struct Confinement {
    /// The project's folders (allowed) and the cluster's folders (denied) on this host.
    pub scope: AccessScope,
    /// The URI of the store.
    pub store_uri: String,
    /// Checks objects and paths in the store. `None` if the leader has already checked everything
    /// that the task uses.
    pub access_check: Option<AccessCheck>,
}

thread_local! {
    /// The confinement of the task that this thread is running.
    static CURRENT: RefCell<Option<Arc<Confinement>>> = const { RefCell::new(None) };
}

pub(crate) fn current_confinement() -> Option<Arc<Confinement>> {
    CURRENT.with_borrow(Clone::clone)
}

/// Runs `work` with `confinement` set on this thread.
pub(crate) fn with_confinement<T>(
    confinement: Option<Arc<Confinement>>,
    work: impl FnOnce() -> T,
) -> T {
    struct RestoreGuard(Option<Arc<Confinement>>);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }

    let _restore = RestoreGuard(CURRENT.replace(confinement));
    work()
}

/// Returns whether this thread is running a confined task.
pub fn is_confined() -> bool {
    current_confinement().is_some()
}

/// Checks that a resource belongs to the current task's project, without opening it.
///
/// # Errors
/// Returns [`StoreError::OutsideProject`] if it does not.
pub fn check_access(address: &SpecAddress) -> Result<(), StoreError> {
    let Some(confinement) = current_confinement() else { return Ok(()) };
    if let SpecAddress::Read(uri) = address
        && let Some(path) = uri.strip_prefix("file://").map(Path::new)
        && !confinement.is_in_store(path)
    {
        return confinement.authorize(path, &resolve_symlinks(path));
    }

    confinement
        .access_check
        .as_ref()
        .map_or(Ok(()), |access_check| access_check(address))
        .map_err(StoreError::OutsideProject)
}

/// Checks that a path outside the store resolves into the project's folders.
///
/// # Errors
/// Returns `StoreError::OutsideProject` if it does not.
pub fn check_path(path: &Path) -> Result<(), StoreError> {
    confinement_for_path(path)
        .map_or(Ok(()), |confinement| confinement.authorize(path, &resolve_symlinks(path)))
}

/// Returns this thread's confinement, unless `path` is in the store and needs none.
fn confinement_for_path(path: &Path) -> Option<Arc<Confinement>> {
    current_confinement().filter(|confinement| !confinement.is_in_store(path))
}

/// Checks `path`, and returns this thread's confinement if the path needs a sandbox.
fn strict_confinement_for(path: &Path) -> Result<Option<Arc<Confinement>>, StoreError> {
    check_path(path)?;
    Ok(confinement_for_path(path).filter(|confinement| confinement.scope.is_strict))
}

impl Confinement {
    fn is_in_store(&self, path: &Path) -> bool {
        self.store_uri
            .strip_prefix("file://")
            .is_some_and(|store_path| path.starts_with(store_path))
            && path.components().all(|part| part != Component::ParentDir)
    }

    /// Returns whether a resolved path is one of the cluster's own files. The store's `buckets`
    /// folder is excluded, because it holds user data.
    fn is_cluster_internal(&self, resolved_path: &Path) -> bool {
        let store_path =
            self.store_uri.strip_prefix("file://").map(|it| resolve_symlinks(Path::new(it)));
        let mut denied_paths = self.scope.denied.iter().filter_map(|it| it.strip_prefix("file://"));
        denied_paths.any(|it| resolved_path.starts_with(it))
            && !store_path.is_some_and(|it| resolved_path.starts_with(it.join("buckets")))
    }

    /// Checks access to `path`, whose real location is `resolved_path`.
    fn authorize(&self, path: &Path, resolved_path: &Path) -> Result<(), StoreError> {
        let uri = format!("file://{}", resolved_path.display());
        if self.scope.contains(&uri)
            || (!self.scope.is_strict && !self.is_cluster_internal(resolved_path))
        {
            return Ok(());
        }

        let project = &self.scope.project;
        let link_note = format!("points to `{}`, which ", resolved_path.display());
        Err(StoreError::OutsideProject(format!(
            "`{}` {}is not in a folder of project `{project}`; an administrator can add one with \
             `cluster project set {project} --folder PATH`",
            path.display(),
            if resolved_path == path { "" } else { &link_note }
        )))
    }

    /// Checks access to `path` and everything under it.
    fn authorize_tree(&self, path: &Path, resolved_path: &Path) -> Result<(), StoreError> {
        self.authorize(path, resolved_path)?;
        let mut denied_paths = self.scope.denied.iter().filter_map(|it| it.strip_prefix("file://"));
        match denied_paths.find(|it| Path::new(it).starts_with(resolved_path)) {
            Some(denied_path) => Err(StoreError::OutsideProject(format!(
                "`{}` contains the cluster's own `{denied_path}`: specify a folder that contains only the data",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Opens the target of `path` and returns it with its real path. Returns `None` if it cannot be
    /// opened, leaving the eventual reader to report the error.
    fn open_authorized(&self, path: &Path) -> Result<Option<(File, PathBuf)>, StoreError> {
        self.authorize(path, &resolve_symlinks(path))?;
        let Ok(handle) = open_path_handle(path, 0) else { return Ok(None) };
        // Check again, because the path may have been redirected in the meantime.
        let resolved_path =
            real_path(&handle).map_err(|error| StoreError::from_local_io(path, &error))?;
        self.authorize_tree(path, &resolved_path).map(|()| Some((handle, resolved_path)))
    }

    /// Opens a folder, creating missing components without following any more symlinks.
    fn create_folder(&self, folder: &Path) -> Result<File, StoreError> {
        let to_store_error = |error| StoreError::from_local_io(folder, &error);
        let open_ancestor = |ancestor| {
            Some((
                open_path_handle(ancestor, O_DIRECTORY).ok()?,
                folder.strip_prefix(ancestor).ok()?,
            ))
        };
        let existing_ancestor = folder.ancestors().find_map(open_ancestor);
        let (mut handle, missing_parts) =
            existing_ancestor.ok_or_else(|| to_store_error(ErrorKind::NotFound.into()))?;

        let mut resolved_path = real_path(&handle).map_err(to_store_error)?;
        resolved_path.extend(missing_parts);
        self.authorize_tree(folder, &resolved_path)?;

        for name in missing_parts {
            let child_path = proc_fd_path(&handle).join(name);
            match fs::create_dir(&child_path) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(to_store_error(error));
                }
                _ => {
                    handle = open_path_handle(&child_path, O_DIRECTORY | O_NOFOLLOW)
                        .map_err(to_store_error)?
                }
            }
        }
        Ok(handle)
    }
}

/// Resolves all symlinks, including dangling ones. If only links to existing files were rejected, a
/// member could use links to find out which files exist outside the project.
fn resolve_symlinks(path: &Path) -> PathBuf {
    let mut resolved_path = PathBuf::new();
    let mut pending_parts = Vec::from_iter(path.iter().rev().map(PathBuf::from));
    let mut links_followed = 0;

    while let Some(part) = pending_parts.pop() {
        if part == Path::new("..") {
            resolved_path.pop();
        } else if part != Path::new(".") {
            resolved_path.push(part);
            if let Some(target) =
                resolved_path.read_link().ok().filter(|_| links_followed < MAX_SYMLINK_DEPTH)
            {
                links_followed += 1;
                resolved_path.pop();
                pending_parts.extend(target.iter().rev().map(PathBuf::from));
            }
        }
    }
    resolved_path
}

/// Opens a file with `O_PATH`, which has no side effects on pipes or devices.
fn open_path_handle(path: &Path, flags: i32) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(O_PATH | flags).open(path)
}

fn proc_fd_path(handle: &File) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

fn real_path(handle: &File) -> io::Result<PathBuf> {
    proc_fd_path(handle).read_link()
}

/// Runs work on a thread that can open only selected files. Unless the current task is confined in
/// strict mode, the work runs unrestricted.
pub struct Sandbox(Option<LandlockRules>);

impl Sandbox {
    /// Creates a sandbox for listing a folder. Symlinks in the folder are not inspected.
    ///
    /// # Errors
    /// Fails with [`StoreError::OutsideProject`], or if the kernel rejects the rules.
    pub fn for_listing(folder: &Path) -> Result<Self, StoreError> {
        Self::read_only(folder, false)
    }

    /// Creates a sandbox for reading everything at or under `path`, including symlink targets.
    ///
    /// # Errors
    /// Fails with `StoreError::OutsideProject`, or if the kernel rejects the rules.
    pub fn for_reading(path: &Path) -> Result<Self, StoreError> {
        Self::read_only(path, true)
    }

    fn read_only(path: &Path, follows_links: bool) -> Result<Self, StoreError> {
        let Some(confinement) = strict_confinement_for(path)? else { return Ok(Self(None)) };
        let to_store_error = |error| StoreError::from_local_io(path, &error);
        let ruleset = LandlockRules::new().map_err(to_store_error)?;

        let mut pending_paths = vec![path.to_owned()];
        let mut visited_folders = BTreeSet::new();
        while let Some(pending_path) = pending_paths.pop() {
            let Some((handle, resolved_path)) = confinement.open_authorized(&pending_path)? else {
                continue;
            };
            ruleset.iter().try_for_each(|it| it.allow_reading(&handle)).map_err(to_store_error)?;

            let mut folders = Vec::from_iter(follows_links.then_some(resolved_path));
            while let Some(folder) = folders.pop() {
                let entries =
                    fs::read_dir(&folder).ok().filter(|_| visited_folders.insert(folder.clone()));
                for entry in entries.into_iter().flatten().flatten() {
                    match entry.file_type() {
                        Ok(kind) if kind.is_symlink() => pending_paths.push(entry.path()),
                        Ok(kind) if kind.is_dir() => folders.push(entry.path()),
                        _ => {}
                    }
                }
            }
        }

        Ok(Self(ruleset))
    }

    /// Creates a sandbox for writing under `folder` and the task's own `task_folder`. For a
    /// confined task, this also creates `folder`.
    pub(crate) fn for_writing(
        folder: &Path,
        task_folder: Option<&Path>,
    ) -> Result<Self, StoreError> {
        let Some(confinement) = strict_confinement_for(folder)? else { return Ok(Self(None)) };
        let to_store_error = |error| StoreError::from_local_io(folder, &error);
        let handle = confinement.create_folder(folder)?;
        let ruleset = LandlockRules::new().map_err(to_store_error)?;
        let task_folder = task_folder
            .map(|it| open_path_handle(it, O_DIRECTORY))
            .transpose()
            .map_err(to_store_error)?;

        if let Some(ruleset) = &ruleset {
            task_folder
                .iter()
                .chain([&handle])
                .try_for_each(|it| ruleset.allow_writing(it))
                .map_err(to_store_error)?;
        }
        Ok(Self(ruleset))
    }

    /// Runs `work` in the sandbox and blocks until it finishes.
    ///
    /// # Errors
    /// Fails if `work` fails, or if the thread cannot be started or restricted.
    pub fn run_blocking<T: Send>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send,
    ) -> io::Result<T> {
        let Some(ruleset) = &self.0 else { return work() };
        thread::scope(|scope| {
            let confined_work = || ruleset.restrict_current_thread().and_then(|()| work());
            let thread = thread::Builder::new().spawn_scoped(scope, confined_work)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a future that does only file I/O. If the caller is cancelled, the future stops at its
    /// next `await`.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let Some(ruleset) = self.0 else { return work.await };

        let (mut sender, receiver) = oneshot::channel();
        thread::Builder::new().spawn(move || {
            // Use a separate runtime. The caller's runtime could spawn shared threads from this
            // one, and they would inherit its Landlock restrictions for good.
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            let result = ruleset.restrict_current_thread().and(runtime).and_then(|runtime| {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        () = sender.closed() => Err(ErrorKind::Interrupted.into()),
                        result = work => result,
                    }
                })
            });
            let _ = sender.send(result);
        })?;

        receiver.await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlink_created_after_the_check_cannot_escape() {
        let folder = tempfile::tempdir().expect("a folder");
        let full_path = |path: &str| folder.path().join(path);
        for name in ["own/data", "other"] {
            fs::create_dir_all(full_path(name)).expect("created");
            fs::write(full_path(name).join("file"), name).expect("written");
        }

        let allowed = vec![crate::access_scope::folder_uri(&full_path("own"))];
        let scope =
            AccessScope { project: "a".into(), allowed, denied: Vec::new(), is_strict: true };
        with_confinement(
            Some(Arc::new(Confinement { scope, store_uri: String::new(), access_check: None })),
            || {
                let read_sandbox = Sandbox::for_reading(&full_path("own/data")).expect("its own");
                let write_sandbox =
                    Sandbox::for_writing(&full_path("own/data"), None).expect("its own");

                symlink("../../other", full_path("own/data/link")).expect("linked");
                symlink("../absent", full_path("own/broken")).expect("linked");
                for path in ["own/data", "own/broken", "own/data/link/file"] {
                    assert!(
                        matches!(
                            Sandbox::for_reading(&full_path(path)),
                            Err(StoreError::OutsideProject(_))
                        ),
                        "{path}"
                    );
                }
                assert!(Sandbox::for_writing(&full_path("own/data/link/new"), None).is_err());

                assert_eq!(
                    read_sandbox
                        .run_blocking(|| fs::read(full_path("own/data/file")))
                        .expect("read"),
                    b"own/data"
                );
                write_sandbox
                    .run_blocking(|| fs::write(full_path("own/data/new"), ""))
                    .expect("written");
                if is_available() {
                    assert!(
                        read_sandbox
                            .run_blocking(|| fs::read(full_path("own/data/link/file")))
                            .is_err()
                    );
                    assert!(
                        write_sandbox
                            .run_blocking(|| fs::write(full_path("own/data/link/new"), ""))
                            .is_err()
                    );
                }
            },
        );
        assert!(!full_path("other/new").exists());
    }

    #[test]
    fn only_strict_roles_reject_a_folder_that_contains_the_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let project_folder = folder.path();
        let cluster = folder.path().join(".cohort");
        for is_strict in [false, true] {
            let [allowed, denied] =
                [project_folder, &cluster].map(|it| vec![crate::access_scope::folder_uri(it)]);
            let scope = AccessScope { project: "a".into(), allowed, denied, is_strict };
            with_confinement(
                Some(Arc::new(Confinement { scope, store_uri: String::new(), access_check: None })),
                || {
                    assert_eq!(Sandbox::for_reading(project_folder).is_err(), is_strict);
                    assert_eq!(Sandbox::for_writing(project_folder, None).is_err(), is_strict);
                    assert!(Sandbox::for_writing(&cluster, None).is_err());
                },
            );
        }
    }
}
