//! Keeps a task of the leader to the addresses of its project, while roles are on.
//!
//! Members can put links into their project's folders at any time. So a task first follows all links below a path, and refuses
//! those that leave the project. Then it opens the files only on a thread that the kernel confines to what was found. Without
//! Landlock, a link that appears between the two steps is followed.
//!
//! All this needs strict roles. Otherwise a task refuses only a path that leads into the cluster's own files.
//!
//! Only the cluster writes in the folder of the store. There, as in S3, the address alone decides.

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

use api::protocol::tenant::Reach;
use api::spec::address::Address;
use nix::libc::{O_DIRECTORY, O_NOFOLLOW, O_PATH};
use tokio::sync::oneshot;

use self::landlock::Rules;
pub use self::landlock::is_available;
use crate::error::StoreError;

/// As many as Linux follows.
const LINKS_MAX: usize = 40;

/// Refuses what is not the project's, by the rule for specifications. The error is a message for the user.
pub type Rule = Box<dyn Fn(&Address) -> Result<(), String> + Send + Sync>;

/// What one task may use.
pub struct Confinement {
    /// The folders of its project, and those of the cluster, on this host.
    pub reach: Reach,
    /// The address of the store.
    pub store: String,
    /// For objects, and paths in the store. Absent: the leader has checked all that the task uses.
    pub rule: Option<Rule>,
}

thread_local! {
    /// That of the task for which this thread works.
    static CURRENT: RefCell<Option<Arc<Confinement>>> = const { RefCell::new(None) };
}

pub(crate) fn current() -> Option<Arc<Confinement>> {
    CURRENT.with_borrow(Clone::clone)
}

/// Lets this thread work for a task meanwhile.
pub(crate) fn within<T>(confinement: Option<Arc<Confinement>>, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Arc<Confinement>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }
    let _restore = Restore(CURRENT.replace(confinement));
    work()
}

/// Whether this thread works for a task that is confined.
pub fn is_confined() -> bool {
    current().is_some()
}

/// Refuses what is not the project's of this thread's task. It opens nothing.
///
/// # Errors
/// [`StoreError::Foreign`].
pub fn check(address: &Address) -> Result<(), StoreError> {
    let Some(task) = current() else { return Ok(()) };
    if let Address::Read(uri) = address
        && let Some(path) = uri.strip_prefix("file://").map(Path::new)
        && !task.is_stored(path)
    {
        return task.judge(path, &resolve(path));
    }
    task.rule.as_ref().map_or(Ok(()), |rule| rule(address)).map_err(StoreError::Foreign)
}

/// Refuses a path outside of the store that does not lead to the project's folders.
///
/// # Errors
/// The same.
pub fn check_path(path: &Path) -> Result<(), StoreError> {
    for_path(path).map_or(Ok(()), |task| task.judge(path, &resolve(path)))
}

/// The confinement of this thread, unless the path needs none.
fn for_path(path: &Path) -> Option<Arc<Confinement>> {
    current().filter(|task| !task.is_stored(path))
}

/// The same, if the path needs a sandbox.
fn for_sandbox(path: &Path) -> Result<Option<Arc<Confinement>>, StoreError> {
    check_path(path)?;
    Ok(for_path(path).filter(|task| task.reach.is_strict))
}

impl Confinement {
    fn is_stored(&self, path: &Path) -> bool {
        self.store.strip_prefix("file://").is_some_and(|store| path.starts_with(store))
            && path.components().all(|part| part != Component::ParentDir)
    }

    /// Whether a path without links is among the cluster's own files. The buckets of a folder store have those of users.
    fn is_closed(&self, real: &Path) -> bool {
        let store = self.store.strip_prefix("file://").map(|it| resolve(Path::new(it)));
        let mut denied = self.reach.denied.iter().filter_map(|it| it.strip_prefix("file://"));
        denied.any(|it| real.starts_with(it))
            && !store.is_some_and(|it| real.starts_with(it.join("buckets")))
    }

    /// `real`: where the path leads.
    fn judge(&self, path: &Path, real: &Path) -> Result<(), StoreError> {
        let uri = format!("file://{}", real.display());
        if self.reach.contains(&uri) || (!self.reach.is_strict && !self.is_closed(real)) {
            return Ok(());
        }
        let (project, link) =
            (&self.reach.project, format!("leads to `{}`, which ", real.display()));
        Err(StoreError::Foreign(format!(
            "`{}` {}is not in a folder of project `{project}`; an administrator adds one with \
             `cluster project set {project} --folder PATH`",
            path.display(),
            if real == path { "" } else { &link }
        )))
    }

    /// The same for all that is below it.
    fn judge_all(&self, path: &Path, real: &Path) -> Result<(), StoreError> {
        self.judge(path, real)?;
        let mut denied = self.reach.denied.iter().filter_map(|it| it.strip_prefix("file://"));
        match denied.find(|it| Path::new(it).starts_with(real)) {
            Some(inside) => Err(StoreError::Foreign(format!(
                "`{}` contains the cluster's own `{inside}`: name a folder with only the data",
                path.display()
            ))),
            None => Ok(()),
        }
    }

    /// Opens what a path leads to, and returns its real path. `None`: whoever reads it finds out what is missing.
    fn open(&self, path: &Path) -> Result<Option<(File, PathBuf)>, StoreError> {
        self.judge(path, &resolve(path))?;
        let Ok(opened) = locate(path, 0) else { return Ok(None) };
        // The path may lead elsewhere by now.
        let real = real_path(&opened).map_err(|error| StoreError::host(path, &error))?;
        self.judge_all(path, &real).map(|()| Some((opened, real)))
    }

    /// Opens a folder, and creates what is missing of it without following a further link.
    fn create(&self, folder: &Path) -> Result<File, StoreError> {
        let failed = |error| StoreError::host(folder, &error);
        let present = |it| Some((locate(it, O_DIRECTORY).ok()?, folder.strip_prefix(it).ok()?));
        let found = folder.ancestors().find_map(present);
        let (mut opened, rest) = found.ok_or_else(|| failed(ErrorKind::NotFound.into()))?;
        let mut real = real_path(&opened).map_err(failed)?;
        real.extend(rest);
        self.judge_all(folder, &real)?;
        for name in rest {
            let next = descriptor(&opened).join(name);
            match fs::create_dir(&next) {
                Err(error) if error.kind() != ErrorKind::AlreadyExists => {
                    return Err(failed(error));
                }
                _ => opened = locate(&next, O_DIRECTORY | O_NOFOLLOW).map_err(failed)?,
            }
        }
        Ok(opened)
    }
}

/// Follows all links, also one that leads to nothing. Otherwise a refusal would tell whether its target exists.
fn resolve(path: &Path) -> PathBuf {
    let mut real = PathBuf::new();
    let mut left = Vec::from_iter(path.iter().rev().map(PathBuf::from));
    let mut links = 0;
    while let Some(part) = left.pop() {
        if part == Path::new("..") {
            real.pop();
        } else if part != Path::new(".") {
            real.push(part);
            if let Some(target) = real.read_link().ok().filter(|_| links < LINKS_MAX) {
                links += 1;
                real.pop();
                left.extend(target.iter().rev().map(PathBuf::from));
            }
        }
    }
    real
}

/// Opens only the place of a file, which has no effect on a pipe or a device.
fn locate(path: &Path, flags: i32) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(O_PATH | flags).open(path)
}

fn descriptor(opened: &File) -> PathBuf {
    format!("/proc/self/fd/{}", opened.as_raw_fd()).into()
}

fn real_path(opened: &File) -> io::Result<PathBuf> {
    descriptor(opened).read_link()
}

/// Runs work on a thread that can open only some files. Outside of a task with strict roles, it runs the work as it is.
pub struct Sandbox(Option<Rules>);

impl Sandbox {
    /// For listing a folder. No link in it is looked at.
    ///
    /// # Errors
    /// [`StoreError::Foreign`], and if the kernel refuses.
    pub fn listing(folder: &Path) -> Result<Self, StoreError> {
        Self::of_readable(folder, false)
    }

    /// For reading all that is at or below a path, and what its links lead to.
    ///
    /// # Errors
    /// The same.
    pub fn reading(path: &Path) -> Result<Self, StoreError> {
        Self::of_readable(path, true)
    }

    fn of_readable(path: &Path, follows_links: bool) -> Result<Self, StoreError> {
        let Some(task) = for_sandbox(path)? else { return Ok(Self(None)) };
        let failed = |error| StoreError::host(path, &error);
        let rules = Rules::new().map_err(failed)?;
        let (mut links, mut seen) = (vec![path.to_owned()], BTreeSet::new());
        while let Some(link) = links.pop() {
            let Some((opened, real)) = task.open(&link)? else { continue };
            rules.iter().try_for_each(|it| it.allow_reading(&opened)).map_err(failed)?;
            let mut folders = Vec::from_iter(follows_links.then_some(real));
            while let Some(folder) = folders.pop() {
                let entries = fs::read_dir(&folder).ok().filter(|_| seen.insert(folder.clone()));
                for entry in entries.into_iter().flatten().flatten() {
                    match entry.file_type() {
                        Ok(kind) if kind.is_symlink() => links.push(entry.path()),
                        Ok(kind) if kind.is_dir() => folders.push(entry.path()),
                        _ => {}
                    }
                }
            }
        }
        Ok(Self(rules))
    }

    /// For changing what is below a folder, which a confined task creates here. `own`: a folder of the task itself.
    pub(crate) fn writing(folder: &Path, own: Option<&Path>) -> Result<Self, StoreError> {
        let Some(task) = for_sandbox(folder)? else { return Ok(Self(None)) };
        let failed = |error| StoreError::host(folder, &error);
        let (opened, rules) = (task.create(folder)?, Rules::new().map_err(failed)?);
        let own = own.map(|it| locate(it, O_DIRECTORY)).transpose().map_err(failed)?;
        if let Some(rules) = &rules {
            own.iter()
                .chain([&opened])
                .try_for_each(|it| rules.allow_writing(it))
                .map_err(failed)?;
        }
        Ok(Self(rules))
    }

    /// Runs a function. It blocks.
    ///
    /// # Errors
    /// Its own, and if its thread cannot be started or confined.
    pub fn call<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let Some(rules) = &self.0 else { return work() };
        thread::scope(|scope| {
            let confined = || rules.enter().and_then(|()| work());
            let thread = thread::Builder::new().spawn_scoped(scope, confined)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs a future that uses only files. If the caller is cancelled, it ends at its next `await`.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let Some(rules) = self.0 else { return work.await };
        let (mut tell, told) = oneshot::channel();
        thread::Builder::new().spawn(move || {
            // With the caller's runtime, it could start threads that work for others and stay confined.
            let runtime = tokio::runtime::Builder::new_current_thread().build();
            let done = rules.enter().and(runtime).and_then(|runtime| {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        () = tell.closed() => Err(ErrorKind::Interrupted.into()),
                        done = work => done,
                    }
                })
            });
            let _ = tell.send(done);
        })?;
        told.await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_link_that_appears_after_the_check_leads_nowhere() {
        let folder = tempfile::tempdir().expect("a folder");
        let at = |path: &str| folder.path().join(path);
        for name in ["own/data", "other"] {
            fs::create_dir_all(at(name)).expect("created");
            fs::write(at(name).join("file"), name).expect("written");
        }
        let allowed = vec![crate::reach::address(&at("own"))];
        let reach = Reach { project: "a".into(), allowed, denied: Vec::new(), is_strict: true };
        within(Some(Arc::new(Confinement { reach, store: String::new(), rule: None })), || {
            let reading = Sandbox::reading(&at("own/data")).expect("its own");
            let writing = Sandbox::writing(&at("own/data"), None).expect("its own");
            symlink("../../other", at("own/data/link")).expect("linked");
            symlink("../absent", at("own/broken")).expect("linked");
            for path in ["own/data", "own/broken", "own/data/link/file"] {
                assert!(
                    matches!(Sandbox::reading(&at(path)), Err(StoreError::Foreign(_))),
                    "{path}"
                );
            }
            assert!(Sandbox::writing(&at("own/data/link/new"), None).is_err());
            assert_eq!(reading.call(|| fs::read(at("own/data/file"))).expect("read"), b"own/data");
            writing.call(|| fs::write(at("own/data/new"), "")).expect("written");
            if is_available() {
                assert!(reading.call(|| fs::read(at("own/data/link/file"))).is_err());
                assert!(writing.call(|| fs::write(at("own/data/link/new"), "")).is_err());
            }
        });
        assert!(!at("other/new").exists());
    }

    #[test]
    fn only_strict_roles_refuse_a_folder_that_contains_the_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let (own, cluster) = (folder.path(), folder.path().join(".cohort"));
        for is_strict in [false, true] {
            let [allowed, denied] = [own, &cluster].map(|it| vec![crate::reach::address(it)]);
            let reach = Reach { project: "a".into(), allowed, denied, is_strict };
            within(Some(Arc::new(Confinement { reach, store: String::new(), rule: None })), || {
                assert_eq!(Sandbox::reading(own).is_err(), is_strict);
                assert_eq!(Sandbox::writing(own, None).is_err(), is_strict);
                assert!(Sandbox::writing(&cluster, None).is_err());
            });
        }
    }
}
