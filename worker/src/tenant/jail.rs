//! A *jail* is the Unix user that runs a project's tasks on a root worker, together with its view of the file system.
//!
//! ```text
//! runs/ID                  owned by the user: one command's folder
//! projects/NAME/home       owned by the user: package and image caches
//! projects/NAME/built-in   owned by the user, visible only to built-in ranks and replicas: their data copies
//! projects/NAME/…          owned by the worker: models, and the `passwd` and `group` files
//! ```
//!
//! A project that reuses a removed project's name is `NAME.TIME` here, so it gets a new home and a new UID.
//!
//! No user may enter the worker's folder. A mount namespace masks it with an empty folder and bind-mounts only what the
//! task needs. The cluster's secrets and other projects' folders are masked too.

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
use store::access_scope::resolve_symlinks;

use super::private::{TempDirs, replaced_folder_error};
use super::{memory, secret_folders};
use crate::exec::container::force_remove_dir;
use crate::exec::namespace::{bind_mount, make_read_only, mounts_in};
use crate::exec::subprocess;
use crate::host::folder::write_durably;
use crate::paths::fd_path;

/// Users without a host account get one of about 2^28 UIDs starting here: above the container range
/// and below systemd's reserved range.
const FIRST_UID: u32 = 0x7000_0000;
const UID_COUNT: u32 = 0x0fff_0000;
/// The GID of built-in ranks. No project uses it.
pub(super) const RANKS_GROUP: u32 = FIRST_UID + UID_COUNT;
/// Holds the sockets through which processes share a GPU (NVIDIA MPS).
const MPS_SOCKET_DIR: &str = "/tmp/nvidia-mps";
/// The files in `/etc` that get an entry for a user without an account, because many programs look
/// up their own user name.
const ACCOUNT_FILES: [&str; 2] = ["passwd", "group"];

/// Serializes preparation, because a project's tasks can start concurrently.
static PREPARE_LOCK: Mutex<()> = Mutex::new(());

/// The Unix user that runs a project's programs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProjectUser {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) group: u32,
    pub(crate) groups: Vec<u32>,
    /// Whether the user has an account on the host.
    has_account: bool,
}

/// A project's user, and the files visible to it while it runs one command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Jail {
    pub(crate) user: ProjectUser,
    #[serde(rename = "own")]
    project_dir: PathBuf,
    /// The command's folder.
    #[serde(rename = "run")]
    run_dir: PathBuf,
    /// The command's folder for overlays, if they cannot use `run_dir`. It is not stored with the
    /// writable folders, because it does not outlive the worker.
    #[serde(default)]
    local_dir: Option<PathBuf>,
    /// The store's folder, if the store is local.
    #[serde(rename = "store")]
    pub(crate) store_dir: Option<PathBuf>,
    /// The host folders that the project may read.
    #[serde(rename = "folders")]
    readable_folders: Vec<PathBuf>,
    /// The cluster's own files and folders on this host.
    #[serde(default)]
    #[serde(rename = "secrets")]
    pub(super) secret_paths: Vec<PathBuf>,
    /// Backups, previous stores, and other projects' folders.
    #[serde(rename = "hidden")]
    pub(super) hidden_paths: Vec<PathBuf>,
    /// The user-owned folders that are visible in the jail.
    #[serde(rename = "writable")]
    pub(super) writable_folders: Vec<PathBuf>,
    /// Set if roles are strict.
    #[serde(rename = "temporary")]
    temp_dirs: Option<TempDirs>,
}

/// A file or folder to expose in the jail, opened before anything is masked.
struct BindSource {
    file: File,
    /// The path with symlinks resolved.
    real_path: PathBuf,
    requested_path: PathBuf,
    is_writable: bool,
}

impl ProjectUser {
    /// Returns the host account `cohort-PROJECT` if it exists, or else a user whose UID is derived
    /// from `folder`.
    fn for_project(project: &str, folder: &str) -> Self {
        let name = format!("cohort-{project}");
        let account = nix::unistd::User::from_name(&name).ok().flatten();
        if let Some(account) = account.filter(|account| !account.uid.is_root()) {
            let groups =
                CString::new(&*name).ok().and_then(|name| getgrouplist(&name, account.gid).ok());
            let groups = groups.into_iter().flatten().map(Gid::as_raw).collect();
            let id = account.uid.as_raw();
            let group = account.gid.as_raw();
            return Self { name, id, group, groups, has_account: true };
        }

        let hash = Sha256::digest(folder);
        let id = FIRST_UID + u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]) % UID_COUNT;
        Self { name, id, group: id, groups: vec![id], has_account: false }
    }

    /// Returns whether the user has search permission on a folder.
    fn may_enter(&self, folder: &Metadata) -> bool {
        let bit = match folder.uid() == self.id {
            true => 0o100,
            false if self.groups.contains(&folder.gid()) => 0o010,
            false => 0o001,
        };
        folder.mode() & bit != 0
    }

    /// Permanently switches this process to the user.
    pub(crate) fn switch_process_to(&self) -> io::Result<()> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups)?;
        setgid(Gid::from_raw(self.group))?;
        Ok(setuid(Uid::from_raw(self.id))?)
    }
}

impl Jail {
    /// Creates the jail for the command in `run_dir`. `secret_paths` lists the cluster's own files
    /// and folders on this host.
    pub(super) fn new(
        tenant: &Tenant,
        run_dir: PathBuf,
        local_dir: Option<PathBuf>,
        store_dir: Option<&Path>,
        secret_paths: Vec<PathBuf>,
    ) -> Self {
        let worker_dir = run_dir.ancestors().nth(2).unwrap_or(&run_dir);
        let is_foreign = |other: &&PathBuf| {
            !tenant.folders.iter().any(|project_folder| other.starts_with(project_folder))
        };
        let foreign_folders = tenant.other_folders.iter().filter(is_foreign).cloned();
        let denied_paths = tenant.denied_uris.iter().filter_map(|it| it.strip_prefix("file://"));

        // `removed_ms` is when an earlier project with this name was removed, or 0 if there was
        // none.
        let folder_name = match tenant.removed_ms {
            0 => tenant.project.clone(),
            ms => format!("{}.{ms}", tenant.project),
        };
        let user = ProjectUser::for_project(&tenant.project, &folder_name);
        let project_dir = worker_dir.join("projects").join(&folder_name);
        let shm_dir = memory::mount_point(&shm_name(&project_dir, &user)).join("programs");

        Self {
            writable_folders: vec![project_dir.join("home"), run_dir.clone()],
            temp_dirs: tenant.is_strict.then(|| TempDirs { disk_dir: run_dir.clone(), shm_dir }),
            user,
            project_dir,
            store_dir: store_dir.map(Path::to_owned),
            readable_folders: tenant.folders.clone(),
            secret_paths,
            hidden_paths: foreign_folders.chain(denied_paths.map(PathBuf::from)).collect(),
            run_dir,
            local_dir,
        }
    }

    /// Returns a jail with the same user for a built-in rank or replica. It shares no folder with
    /// the project's programs.
    pub(super) fn for_built_in(&self, task: &TaskId) -> Self {
        let built_in_temp_dirs = |it: &TempDirs| TempDirs {
            disk_dir: self.task_temp_dir(task),
            shm_dir: it.shm_dir.with_file_name("built-in"),
        };
        let temp_dirs = self.temp_dirs.as_ref().map(built_in_temp_dirs);
        Self {
            writable_folders: vec![self.built_in_home()],
            local_dir: None,
            temp_dirs,
            ..self.clone()
        }
    }

    /// Drops the temporary folders, for reading a finished task's files after the project's shared
    /// memory is gone.
    pub(crate) fn without_temp_dirs(self) -> Self {
        Self { local_dir: None, temp_dirs: None, ..self }
    }

    /// Returns the home folder of built-in ranks and replicas.
    pub(super) fn built_in_home(&self) -> PathBuf {
        self.project_dir.join("built-in")
    }

    /// Returns whether the jail has its own temporary folders and must see only its own processes.
    pub(crate) fn is_private(&self) -> bool {
        self.temp_dirs.is_some()
    }

    /// Returns the name of the project's shared memory on this host.
    pub(super) fn shm_name(&self) -> String {
        shm_name(&self.project_dir, &self.user)
    }

    pub(crate) fn home(&self) -> PathBuf {
        self.project_dir.join("home")
    }

    /// Returns the folder for the project's models. The user must not be able to create symlinks
    /// there.
    pub(crate) fn models_dir(&self) -> PathBuf {
        self.project_dir.join("models")
    }

    /// Returns the folder for files that last only as long as a built-in task, such as a
    /// multi-model replica's models. The user must not be able to create symlinks there.
    pub(crate) fn task_temp_dir(&self, task: &TaskId) -> PathBuf {
        self.project_dir.join(format!("many/{}.{}.{}", task.workload, task.generation, task.rank))
    }

    /// Creates the user's folders and denies it access to the store folder.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let _prepare_guard = lock(&PREPARE_LOCK);
        self.store_dir.as_deref().map(|store_dir| self.restrict_store(store_dir)).transpose()?;

        let mut projects =
            fs::read_dir(self.project_dir.with_file_name("")).into_iter().flatten().flatten();
        let is_owned_by_user =
            |path: PathBuf| path.metadata().is_ok_and(|it| it.uid() == self.user.id);
        // An earlier project of this name may have had the same account.
        let is_other_project = |path: PathBuf| path.file_stem() != self.project_dir.file_stem();
        if let Some(other) = projects
            .find(|it| is_other_project(it.path()) && is_owned_by_user(it.path().join("home")))
        {
            let other = other.file_name().display().to_string();
            return Err(self
                .user_error(&format!("project `{other}` has the same number, {}", self.user.id)));
        }

        // The home's owner records which project uses this UID.
        for folder in
            self.writable_folders.iter().chain(&self.local_dir).cloned().chain([self.home()])
        {
            DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            // The folder may predate enabling roles.
            if !is_owned_by_user(folder.clone()) {
                // Delete `changes` first. It can contain hard links to shared data, whose owner
                // `chown` would also change.
                force_remove_dir(&folder.join("changes"))?;
                chown_recursive(&folder, &self.user)
                    .map_err(|error| self.chown_error(&folder, &error))?;
            }
        }

        if self.writable_folders.contains(&self.run_dir) {
            // Touch the folder, because cleanup spares the most recently used ones.
            File::open(&self.run_dir)?.set_modified(SystemTime::now())?;
        }
        self.temp_dirs.as_ref().map(TempDirs::prepare).transpose()?;

        let ProjectUser { name, id, has_account, .. } = &self.user;
        let lines = [
            format!("{name}:x:{id}:{id}::{}:/bin/sh", self.home().display()),
            format!("{name}:x:{id}:"),
        ];
        for (file_name, line) in ACCOUNT_FILES.iter().zip(lines).filter(|_| !has_account) {
            let host_entries =
                fs::read_to_string(Path::new("/etc").join(file_name)).unwrap_or_default();
            let path = self.project_dir.join(file_name);
            let text = format!("{}\n{line}\n", host_entries.trim_end());
            if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
                write_durably(&path, text.as_bytes())?;
                fs::set_permissions(&path, Permissions::from_mode(0o644))?;
            }
        }
        Ok(())
    }

    /// Denies the user access to the store through file permissions. Masking is not enough, because
    /// the worker threads that act as this user can reach masked paths through `/proc`.
    fn restrict_store(&self, store_dir: &Path) -> io::Result<()> {
        let is_accessible =
            |folder: &Path| folder.metadata().is_ok_and(|metadata| self.user.may_enter(&metadata));
        if !resolve_symlinks(store_dir).ancestors().all(is_accessible) {
            return Ok(());
        }

        let mode = store_dir.metadata()?.mode() & 0o7777;
        // Leave a world-writable store alone: a coordinator may rely on that permission.
        if mode & 0o002 == 0 {
            let _ = fs::set_permissions(store_dir, Permissions::from_mode(mode & !0o007));
        }

        match is_accessible(store_dir) {
            true => Err(io::Error::other(format!(
                "the user `{}` can access the store `{}`: restrict access to the users that run coordinators and workers",
                self.user.name,
                store_dir.display()
            ))),
            false => Ok(()),
        }
    }

    fn chown_error(&self, folder: &Path, error: &io::Error) -> io::Error {
        if !store::nfs::is_nfs(folder) {
            return self.user_error(&error.to_string());
        }
        io::Error::other(format!(
            "cannot give `{}` to the user `{}`: {error}; set `cluster.dir` to a folder on a local \
             disk, or export this one with the NFS option `no_root_squash`",
            folder.display(),
            self.user.name
        ))
    }

    /// Returns the error for a host that cannot run as this user.
    pub(super) fn user_error(&self, reason: &str) -> io::Error {
        let name = &self.user.name;
        io::Error::other(format!(
            "cannot run as the user `{name}`: {reason}; create an account of that name on this host"
        ))
    }

    /// Gives this thread and its children the jail's view of the file system, plus
    /// `read_only_paths`.
    pub(crate) fn enter(&self, read_only_paths: &[PathBuf]) -> io::Result<()> {
        let none = None::<&str>;
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)
            // Later mounts on the host still propagate into the namespace.
            .and_then(|()| mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none))
            .map_err(|error| {
                io::Error::other(format!(
                    "cannot create a mount namespace for the project: {error}; with roles on, a \
                     worker running as root needs the capability SYS_ADMIN"
                ))
            })?;
        umask(Mode::from_bits_truncate(0o022));

        let worker_dir = self.run_dir.ancestors().nth(2);
        let private_dirs: Vec<PathBuf> =
            self.store_dir.as_deref().into_iter().chain(worker_dir).map(resolve_symlinks).collect();
        // A folder may be missing on this host, or may have been replaced by a symlink.
        let folders =
            self.readable_folders.iter().filter_map(|folder| BindSource::open(folder, false).ok());
        let mut sources: Vec<BindSource> = folders
            .filter(|it| {
                !private_dirs.iter().any(|private_dir| it.real_path.starts_with(private_dir))
            })
            .collect();

        let mut temp_dirs = self.temp_dirs.as_ref().map_or(Ok(Vec::new()), TempDirs::open)?;
        // Keep the host's own temporary folder if an administrator has granted it to the project.
        temp_dirs.retain(|(_, mount_point)| {
            !sources
                .iter()
                .any(|it| it.real_path.parent().is_some() && mount_point.starts_with(&it.real_path))
        });

        // Expose the MPS folder only if it is not a symlink, which any user could have planted in
        // `/tmp`.
        let mps_dir = BindSource::open(Path::new(MPS_SOCKET_DIR), true).ok();
        sources.extend(mps_dir.filter(|it| self.is_private() && it.real_path == it.requested_path));
        let writable_paths =
            self.writable_folders.iter().chain(&self.local_dir).map(|path| (path.clone(), true));
        for (path, is_writable) in
            read_only_paths.iter().map(|path| (path.clone(), false)).chain(writable_paths)
        {
            sources.push(BindSource::open(&path, is_writable).map_err(path_error("open", &path))?);
        }

        for file_name in ACCOUNT_FILES.iter().filter(|_| !self.user.has_account) {
            // If this fails, the user merely has no name.
            let _ =
                bind_mount(&self.project_dir.join(file_name), &Path::new("/etc").join(file_name));
        }

        let visible_folders =
            sources.iter().map(|it| it.real_path.as_path()).filter(|path| path.is_dir());
        let visible_folders =
            Vec::from_iter(visible_folders.filter(|path| path.parent().is_some()));
        secret_folders::hide(&self.secret_paths, &visible_folders, |folder| {
            Ok(self.mask_folder(folder)?)
        })
        .map_err(|error| io::Error::other(format!("cannot hide the cluster's secrets: {error}")))?;

        let mut hidden_paths: Vec<PathBuf> = self
            .secret_paths
            .iter()
            .chain(&self.hidden_paths)
            .filter_map(|path| path.canonicalize().ok())
            .collect();
        hidden_paths.sort();
        hidden_paths.dedup();
        // Mask inner paths first, so that they stay masked if part of an outer folder is exposed.
        for path in hidden_paths.iter().rev().filter(|path| path.parent().is_some()) {
            let result = if path.is_dir() {
                self.mask_folder(path)
            } else {
                bind_mount(Path::new("/dev/null"), path)
            };
            result.map_err(io::Error::from).map_err(path_error("hide", path))?;
        }

        for (temp_dir, mount_point) in &temp_dirs {
            bind_mount(&fd_path(temp_dir), mount_point)
                .map_err(io::Error::from)
                .map_err(path_error("mount", mount_point))?;
        }
        let temp_dirs = Vec::from_iter(temp_dirs.into_iter().map(|(_, mount_point)| mount_point));

        sources.sort_by(|left, right| left.real_path.cmp(&right.real_path));
        for source in sources.iter().filter(|source| source.real_path.parent().is_some()) {
            self.bind_source(source, &source.real_path, &temp_dirs)
                .map_err(path_error("mount", &source.real_path))?;
            if source.requested_path != source.real_path {
                self.bind_source(source, &source.requested_path, &temp_dirs)
                    .map_err(path_error("mount", &source.requested_path))?;
            }
        }

        // Deny other projects access to new files, including those in `/tmp`.
        umask(Mode::from_bits_truncate(0o027));
        Ok(())
    }

    /// Hides a folder under an empty tmpfs that only this user can enter.
    fn mask_folder(&self, folder: &Path) -> Result<(), Errno> {
        let options = format!("mode=750,gid={},size=1m", self.user.group);
        mount(
            Some("tmpfs"),
            folder,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(&*options),
        )
    }

    /// Bind-mounts `source` at `target`, masking any ancestors that the user cannot enter.
    ///
    /// Mount points directly inside `temp_dirs` may already exist, because the job's other
    /// processes create them too. Their owner is checked, because a program could have planted a
    /// symlink there.
    fn bind_source(
        &self,
        source: &BindSource,
        target: &Path,
        temp_dirs: &[PathBuf],
    ) -> io::Result<()> {
        let create = |path: &Path, is_folder: bool| {
            let created = match is_folder {
                _ if path.exists() => Ok(()),
                true => fs::create_dir(path),
                false => File::create_new(path).map(drop),
            };
            if !temp_dirs.iter().any(|folder| path.parent() == Some(folder.as_path())) {
                return created.or_else(|error| if path.exists() { Ok(()) } else { Err(error) });
            }

            // An existing mount may have any owner, because it cannot be replaced.
            let metadata = path.symlink_metadata()?;
            let is_mounted =
                || mounts_in(path.parent().unwrap_or(path)).iter().any(|it| it == path);
            match metadata.uid() == 0 && metadata.mode() & 0o002 == 0 || is_mounted() {
                true => Ok(()),
                false => Err(replaced_folder_error(path)),
            }
        };

        let ancestors: Vec<&Path> =
            target.ancestors().skip(1).filter(|it| it.parent().is_some()).collect();
        for folder in ancestors.into_iter().rev() {
            create(folder, true)?;
            if !self.user.may_enter(&folder.metadata()?) {
                self.mask_folder(folder)?;
            }
        }

        create(target, source.file.metadata()?.is_dir())?;
        bind_mount(&fd_path(&source.file), target)?;
        if !source.is_writable {
            make_read_only(target)?;
        }
        Ok(())
    }
}

impl BindSource {
    fn open(path: &Path, is_writable: bool) -> io::Result<Self> {
        let file = File::open(path)?;
        let real_path = fs::read_link(fd_path(&file))?;
        Ok(Self { file, real_path, requested_path: path.to_owned(), is_writable })
    }
}

fn shm_name(project: &Path, user: &ProjectUser) -> String {
    format!("{}.{}", project.file_name().unwrap_or_default().display(), user.id)
}

fn path_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    let prefix = format!("cannot {action} `{}` for the project", path.display());
    move |error| io::Error::other(format!("{prefix}: {error}"))
}

/// Makes `user` the owner of a folder and its contents. Does not follow symlinks.
pub(crate) fn chown_recursive(folder: &Path, user: &ProjectUser) -> io::Result<()> {
    let mut chown = Command::new("chown");
    chown.args(["-hR", &format!("{}:{}", user.id, user.group)]).arg(folder);
    subprocess::run(chown).map_err(io::Error::other)
}
