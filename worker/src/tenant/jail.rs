//! The user of a project on a worker that is root, and the files that it sees.
//!
//! ```text
//! runs/ID               the user's: the folder of one command
//! projects/NAME/home    the user's: its caches of packages and images
//! projects/NAME/built-in   the user's, but only our own ranks and replicas see it: their copies of data
//! projects/NAME/…       the worker's: models, and the lists of users and groups
//! ```
//!
//! A project that has the name of a removed one is `NAME.TIME` here, so it gets another home and another number.
//!
//! The worker's folder is closed to all users. So a mount namespace covers it with an empty folder, and shows there only
//! what the task needs. It also covers the cluster's secrets and the folders of other projects.

use std::ffi::CString;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::SystemTime;

use api::TaskId;
use api::lock;
use api::protocol::tenant::Tenant;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Gid, Uid, getgrouplist, setgid, setgroups, setuid};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::reach::without_links;

use super::private::{Temporary, replaced};
use super::{memory, secret_folders};
use crate::exec::container::delete_changes;
use crate::exec::namespace::{bind, mounts_in, protect};
use crate::exec::subprocess;
use crate::host::folder::write_durably;
use crate::paths::descriptor;

/// Users without an account get one of 2^28 numbers from here. Those of containers end below, and those that systemd
/// reserves begin above.
const FIRST_ID: u32 = 0x7000_0000;
const IDS: u32 = 0x0fff_0000;
/// The group of our own ranks, which no project has.
pub(super) const RANKS_GROUP: u32 = FIRST_ID + IDS;
/// With these sockets, processes share a GPU.
const GPU_SERVICE: &str = "/tmp/nvidia-mps";
/// The lists in `/etc` that get a line for such a user. Many programs look up their own name.
const LISTS: [&str; 2] = ["passwd", "group"];

/// Tasks of one project start at the same time.
static PREPARING: Mutex<()> = Mutex::new(());

/// Who runs the programs of a project.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) group: u32,
    pub(crate) groups: Vec<u32>,
    /// Whether the host knows it.
    has_account: bool,
}

/// A user, and what it sees while it works for one command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Jail {
    pub(crate) user: User,
    /// The folder of the project.
    own: PathBuf,
    /// That of the command.
    run: PathBuf,
    /// That of the store.
    pub(crate) store: Option<PathBuf>,
    /// The folders of the host that the project may read.
    folders: Vec<PathBuf>,
    /// The cluster's own files and folders on this host.
    #[serde(default)]
    pub(super) secrets: Vec<PathBuf>,
    /// Backups and former stores, and the folders of other projects.
    pub(super) hidden: Vec<PathBuf>,
    /// The folders of the user that it sees.
    pub(super) writable: Vec<PathBuf>,
    /// Given if roles are strict.
    temporary: Option<Temporary>,
}

/// A file or folder that was opened before anything was covered.
struct Shown {
    opened: File,
    /// Without links.
    real: PathBuf,
    given: PathBuf,
    is_writable: bool,
}

impl User {
    /// The account `cohort-PROJECT` if the host has one, and else a number that follows from the name of its `folder`.
    fn of(project: &str, folder: &str) -> Self {
        let name = format!("cohort-{project}");
        let account = nix::unistd::User::from_name(&name).ok().flatten();
        if let Some(account) = account.filter(|account| !account.uid.is_root()) {
            let groups =
                CString::new(&*name).ok().and_then(|name| getgrouplist(&name, account.gid).ok());
            let groups = groups.into_iter().flatten().map(Gid::as_raw).collect();
            let (id, group) = (account.uid.as_raw(), account.gid.as_raw());
            return Self { name, id, group, groups, has_account: true };
        }
        let hash = Sha256::digest(folder);
        let id = FIRST_ID + u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]) % IDS;
        Self { name, id, group: id, groups: vec![id], has_account: false }
    }

    /// Whether it may use what is in a folder.
    fn may_enter(&self, folder: &Metadata) -> bool {
        let bit = match folder.uid() == self.id {
            true => 0o100,
            false if self.groups.contains(&folder.gid()) => 0o010,
            false => 0o001,
        };
        folder.mode() & bit != 0
    }

    /// Makes this process the user's, for good.
    pub(crate) fn assume(&self) -> io::Result<()> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        setgid(Gid::from_raw(self.group))?;
        Ok(setuid(Uid::from_raw(self.id))?)
    }
}

impl Jail {
    /// `run`: the folder of the command. `secrets`: the files and folders of the cluster on this host.
    pub(super) fn new(
        tenant: &Tenant,
        run: PathBuf,
        store: Option<&Path>,
        secrets: Vec<PathBuf>,
    ) -> Self {
        let worker = run.ancestors().nth(2).unwrap_or(&run);
        let is_foreign =
            |other: &&PathBuf| !tenant.folders.iter().any(|own| other.starts_with(own));
        let others = tenant.other_folders.iter().filter(is_foreign).cloned();
        let closed = tenant.closed.iter().filter_map(|it| it.strip_prefix("file://"));
        let folder = match tenant.removed_ms {
            0 => tenant.project.clone(),
            ms => format!("{}.{ms}", tenant.project),
        };
        let (user, own) =
            (User::of(&tenant.project, &folder), worker.join("projects").join(&folder));
        let memory = memory::folder(&memory_name(&own, &user)).join("programs");
        Self {
            writable: vec![own.join("home"), run.clone()],
            temporary: tenant.is_strict.then(|| Temporary { folder: run.clone(), memory }),
            user,
            own,
            store: store.map(Path::to_owned),
            folders: tenant.folders.clone(),
            secrets,
            hidden: others.chain(closed.map(PathBuf::from)).collect(),
            run,
        }
    }

    /// The same user for one of our own ranks or replicas. It shares no folder with the project's programs.
    pub(super) fn for_built_in(&self, task: &TaskId) -> Self {
        let own = |it: &Temporary| Temporary {
            folder: self.many(task),
            memory: it.memory.with_file_name("built-in"),
        };
        let temporary = self.temporary.as_ref().map(own);
        Self { writable: vec![self.built_in()], temporary, ..self.clone() }
    }

    /// The same user for reading the files of a task that is gone, along with the project's shared memory.
    pub(crate) fn without_temporary(self) -> Self {
        Self { temporary: None, ..self }
    }

    /// The home of these processes.
    pub(super) fn built_in(&self) -> PathBuf {
        self.own.join("built-in")
    }

    /// Whether it has its own temporary folders, and must see only its own processes.
    pub(crate) fn is_private(&self) -> bool {
        self.temporary.is_some()
    }

    /// What the project's shared memory is called on this host.
    pub(super) fn memory_name(&self) -> String {
        memory_name(&self.own, &self.user)
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.own.join("home")
    }

    /// Where the worker keeps the project's models. The user must not be able to put links there.
    pub(crate) fn models(&self) -> PathBuf {
        self.own.join("models")
    }

    /// The same for what one of our own processes has until it ends, such as the many models of a replica.
    pub(crate) fn many(&self, task: &TaskId) -> PathBuf {
        self.own.join(format!("many/{}.{}.{}", task.workload, task.generation, task.rank))
    }

    /// Makes the folders of the user, and closes that of the store.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let _alone = lock(&PREPARING);
        self.store.as_deref().map(|store| self.close(store)).transpose()?;
        let mut projects =
            fs::read_dir(self.own.with_file_name("")).into_iter().flatten().flatten();
        let is_ours = |path: PathBuf| path.metadata().is_ok_and(|it| it.uid() == self.user.id);
        // An earlier project of this name may have had the same account.
        let is_other = |path: PathBuf| path.file_stem() != self.own.file_stem();
        if let Some(other) =
            projects.find(|it| is_other(it.path()) && is_ours(it.path().join("home")))
        {
            let other = other.file_name().display().to_string();
            return Err(
                self.refusal(&format!("project `{other}` has the same number, {}", self.user.id))
            );
        }
        // The owner of the home tells which project has this number.
        for folder in self.writable.iter().cloned().chain([self.home()]) {
            DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            // It may be from before roles were on.
            if !is_ours(folder.clone()) {
                // It can have hard links to data, which must keep their owner.
                delete_changes(&folder.join("changes"))?;
                give(&folder, &self.user).map_err(|error| self.refusal(&error.to_string()))?;
            }
        }
        if self.writable.contains(&self.run) {
            // The folders that were used last are not removed.
            File::open(&self.run)?.set_modified(SystemTime::now())?;
        }
        self.temporary.as_ref().map(Temporary::prepare).transpose()?;
        let User { name, id, has_account, .. } = &self.user;
        let lines = [
            format!("{name}:x:{id}:{id}::{}:/bin/sh", self.home().display()),
            format!("{name}:x:{id}:"),
        ];
        for (list, line) in LISTS.iter().zip(lines).filter(|_| !has_account) {
            let others = fs::read_to_string(Path::new("/etc").join(list)).unwrap_or_default();
            let (path, text) = (self.own.join(list), format!("{}\n{line}\n", others.trim_end()));
            if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
                write_durably(&path, text.as_bytes())?;
                fs::set_permissions(&path, Permissions::from_mode(0o644))?;
            }
        }
        Ok(())
    }

    /// Covering the store is not enough: through `/proc`, the threads of the worker reach what is covered.
    fn close(&self, store: &Path) -> io::Result<()> {
        let is_open =
            |folder: &Path| folder.metadata().is_ok_and(|found| self.user.may_enter(&found));
        if !without_links(store).ancestors().all(is_open) {
            return Ok(());
        }
        let mode = store.metadata()?.mode() & 0o7777;
        // If others may write, one of them may be a coordinator.
        if mode & 0o002 == 0 {
            let _ = fs::set_permissions(store, Permissions::from_mode(mode & !0o007));
        }
        match is_open(store) {
            true => Err(io::Error::other(format!(
                "the user `{}` can enter the store `{}`: let only the users of coordinators and workers do that",
                self.user.name,
                store.display()
            ))),
            false => Ok(()),
        }
    }

    /// The error for a host that cannot have this user.
    pub(super) fn refusal(&self, why: &str) -> io::Error {
        let name = &self.user.name;
        io::Error::other(format!(
            "cannot run as the user `{name}`: {why}; create an account of that name on this host"
        ))
    }

    /// Gives this thread, and what it starts, the user's view of the files. `data`: what else it may read.
    pub(crate) fn enter(&self, data: &[PathBuf]) -> io::Result<()> {
        let nothing = None::<&str>;
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)
            // What the host mounts later still appears.
            .and_then(|()| mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_SLAVE, nothing))
            .map_err(|error| {
                io::Error::other(format!(
                    "cannot create a mount namespace for the project: {error}; with roles on, a worker that is root \
                     needs the capability SYS_ADMIN"
                ))
            })?;
        umask(Mode::from_bits_truncate(0o022));
        let worker = self.run.ancestors().nth(2);
        let private: Vec<PathBuf> =
            self.store.as_deref().into_iter().chain(worker).map(without_links).collect();
        // Not every host has all of them. A link may have taken the place of one.
        let folders = self.folders.iter().filter_map(|folder| Shown::open(folder, false).ok());
        let mut shown: Vec<Shown> = folders
            .filter(|it| !private.iter().any(|private| it.real.starts_with(private)))
            .collect();
        let mut temporary = self.temporary.as_ref().map_or(Ok(Vec::new()), Temporary::open)?;
        // An administrator can give a project such a folder of the host.
        temporary.retain(|(_, seen)| {
            !shown.iter().any(|it| it.real.parent().is_some() && seen.starts_with(&it.real))
        });
        // Any user could have put a link there.
        let service = Shown::open(Path::new(GPU_SERVICE), true).ok();
        shown.extend(service.filter(|it| self.is_private() && it.real == it.given));
        let own = self.writable.iter().map(|path| (path.clone(), true));
        for (path, is_writable) in data.iter().map(|path| (path.clone(), false)).chain(own) {
            shown.push(Shown::open(&path, is_writable).map_err(named("open", &path))?);
        }
        for list in LISTS.iter().filter(|_| !self.user.has_account) {
            // Without it, the user has no name.
            let _ = bind(&self.own.join(list), &Path::new("/etc").join(list));
        }

        let shown_folders = shown.iter().map(|it| it.real.as_path()).filter(|path| path.is_dir());
        let shown_folders = Vec::from_iter(shown_folders.filter(|path| path.parent().is_some()));
        secret_folders::hide(&self.secrets, &shown_folders, |folder| Ok(self.cover(folder)?))
            .map_err(|error| {
                io::Error::other(format!("cannot hide the cluster's secrets: {error}"))
            })?;

        let mut hidden: Vec<PathBuf> = self
            .secrets
            .iter()
            .chain(&self.hidden)
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        hidden.sort();
        hidden.dedup();
        // What is inside of a folder comes first, so that it stays covered if a part of that folder is shown.
        for path in hidden.iter().rev().filter(|path| path.parent().is_some()) {
            let covered =
                if path.is_dir() { self.cover(path) } else { bind(Path::new("/dev/null"), path) };
            covered.map_err(io::Error::from).map_err(named("hide", path))?;
        }
        for (own, seen) in &temporary {
            bind(&descriptor(own), seen).map_err(io::Error::from).map_err(named("mount", seen))?;
        }
        let temporary = Vec::from_iter(temporary.into_iter().map(|(_, seen)| seen));
        shown.sort_by(|one, other| one.real.cmp(&other.real));
        for one in shown.iter().filter(|one| one.real.parent().is_some()) {
            self.show(one, &one.real, &temporary).map_err(named("mount", &one.real))?;
            if one.given != one.real {
                self.show(one, &one.given, &temporary).map_err(named("mount", &one.given))?;
            }
        }
        // Also what it writes to `/tmp` is closed to other projects.
        umask(Mode::from_bits_truncate(0o027));
        Ok(())
    }

    /// Mounts an empty folder, which only this user can enter.
    fn cover(&self, folder: &Path) -> Result<(), Errno> {
        let options = format!("mode=750,gid={},size=1m", self.user.group);
        mount(
            Some("tmpfs"),
            folder,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(&*options),
        )
    }

    /// Mounts something at `to`, and covers the folders above that the user cannot enter. `temporary`: the folders in which
    /// other processes of the job create the same places, and its programs could put links.
    fn show(&self, shown: &Shown, to: &Path, temporary: &[PathBuf]) -> io::Result<()> {
        let create = |path: &Path, is_folder: bool| {
            let created = match is_folder {
                _ if path.exists() => Ok(()),
                true => fs::create_dir(path),
                false => File::create_new(path).map(drop),
            };
            if !temporary.iter().any(|folder| path.parent() == Some(folder.as_path())) {
                return created.or_else(|error| if path.exists() { Ok(()) } else { Err(error) });
            }
            // What is mounted there already may have any owner, but cannot be replaced.
            let found = path.symlink_metadata()?;
            let is_mounted =
                || mounts_in(path.parent().unwrap_or(path)).iter().any(|it| it == path);
            match found.uid() == 0 && found.mode() & 0o002 == 0 || is_mounted() {
                true => Ok(()),
                false => Err(replaced(path)),
            }
        };
        let above: Vec<&Path> = to.ancestors().skip(1).filter(|it| it.parent().is_some()).collect();
        for folder in above.into_iter().rev() {
            create(folder, true)?;
            if !self.user.may_enter(&folder.metadata()?) {
                self.cover(folder)?;
            }
        }
        create(to, shown.opened.metadata()?.is_dir())?;
        bind(&descriptor(&shown.opened), to)?;
        if !shown.is_writable {
            protect(to)?;
        }
        Ok(())
    }
}

impl Shown {
    fn open(path: &Path, is_writable: bool) -> io::Result<Self> {
        let opened = File::open(path)?;
        let real = fs::read_link(descriptor(&opened))?;
        Ok(Self { opened, real, given: path.to_owned(), is_writable })
    }
}

fn memory_name(project: &Path, user: &User) -> String {
    format!("{}.{}", project.file_name().unwrap_or_default().display(), user.id)
}

fn named(step: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let start = format!("cannot {step} `{}` for the project", path.display());
    move |error| io::Error::other(format!("{start}: {error}"))
}

/// Makes a user the owner of a folder and its content. No link is followed.
pub(crate) fn give(folder: &Path, user: &User) -> io::Result<()> {
    let mut chown = Command::new("chown");
    chown.args(["-hR", &format!("{}:{}", user.id, user.group)]).arg(folder);
    subprocess::run(chown).map_err(io::Error::other)
}
