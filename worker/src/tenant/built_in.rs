//! Confines built-in ranks and replicas. With strict roles they run as the project's user, because
//! they parse the project's files.
//!
//! The worker starts such a process normally and writes a [`ConfinementPlan`] to its control
//! socket. The process starts its broker (`broker.rs`), enters the project's view of the file
//! system, and drops root before reading its assignment.
//!
//! The process holds keys that must stay hidden from the project's programs, which run as the same
//! user. A replica makes itself non-dumpable, which blocks access to its memory. Ranks cannot do
//! that, because they open each other's memory through `/proc`. They run under a separate Unix
//! group instead.

#![allow(unsafe_code, reason = "changing the environment is only safe without other threads")]

use std::ffi::CString;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, fchown};
use std::path::{Path, PathBuf};

use api::Generation;
use api::TaskId;
use api::exec::ModelPlans;
use api::protocol::environment::SCRATCH_VARIABLE;
use api::protocol::session::{Assignment, RankOrder};
use api::protocol::tenant::AccessScope;
use nix::errno::Errno;
use nix::sys::prctl::{set_dumpable, set_no_new_privs};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::{Mode, umask};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{AccessFlags, Gid, access, setgid};
use serde::{Deserialize, Serialize};
use store::access_scope::{check_uri, task_data_uris, task_store_keys};
use store::broker::TaskPermissions;

use super::broker::BrokerConfig;
use super::is_inherited;
use super::jail::{Jail, RANKS_GROUP};
use super::paths::is_stored_data;
use super::private::{hide_processes, open_folder};
use crate::exec::namespace::allow_writes;
use crate::paths::fd_path;

/// Tells a process that its control socket starts with a confinement plan, before the usual orders
/// (control messages).
pub(crate) const CONFINED_VARIABLE: &str = "COHORT_CONFINED";
/// Built-in processes retain the worker's variables with these prefixes, in addition to those that
/// programs inherit.
const RETAINED_PREFIXES: [&str; 10] = [
    "COHORT_",
    "RUST_",
    "MIMALLOC_",
    "RAYON_",
    "AWS_",
    "AZURE_",
    "GCE_",
    "NO_",
    "STORAGE_",
    "IDENTITY_",
];
/// Variables with these suffixes are removed despite a retained prefix.
const SECRET_SUFFIXES: [&str; 5] = ["KEY", "TOKEN", "SECRET", "HEADER", "CONNECTION_STRING"];
/// The initial mode of an output folder. It tells a batch transform's other processes that the
/// folder was just created, and still has to be handed over to the user.
const NEW_FOLDER_MODE: u32 = 0o1700;

/// Describes how a process confines itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ConfinementPlan {
    jail: Jail,
    #[serde(rename = "duties")]
    broker_config: BrokerConfig,
    is_rank: bool,
    /// The paths that the process reads in the store folder, other than buckets.
    #[serde(rename = "stored")]
    store_paths: Vec<PathBuf>,
    /// Whether the process reads the project's buckets in the store folder.
    reads_buckets: bool,
    /// The project folder to which a batch transform writes.
    output: Option<PathBuf>,
    /// The store key of the job's checkpoints, and the generation (restart number) that now writes
    /// them.
    checkpoints: Option<(String, Generation)>,
    /// The worker's environment variables that the process erases.
    #[serde(rename = "withheld")]
    withheld_variables: Vec<String>,
}

impl ConfinementPlan {
    /// Returns the length-prefixed plan for a process whose first order is `order`. `is_set`
    /// returns whether the worker explicitly sets a variable for the process.
    pub(crate) fn encode_for_order(
        jail: &Jail,
        task: &TaskId,
        binary_path: &Path,
        order: &mut RankOrder,
        is_set: impl Fn(&str) -> bool,
    ) -> Vec<u8> {
        let RankOrder::Assignment { assignment, store, data, exec, access_scope, .. } = order
        else {
            return Vec::new();
        };

        store::resolve_s3_config(store);
        let uris = task_data_uris(assignment);
        let store_dir = jail.store_dir.as_deref();
        let paths = uris.iter().filter_map(|(uri, is_written)| {
            Some((PathBuf::from_iter(Path::new(uri.strip_prefix("file://")?)), *is_written))
        });
        let (store_paths, project_paths): (Vec<_>, Vec<_>) =
            paths.partition(|it| is_stored_data(&it.0, store_dir));

        let mut keys = task_store_keys(task, assignment);
        for (path, is_written) in &store_paths {
            let key = store_dir.and_then(|store_dir| path.strip_prefix(store_dir).ok());
            keys.extend(key.map(|key| (format!("{}/", key.display()), *is_written)));
        }

        let tls = data.tls.iter().flat_map(|tls| [&tls.ca, &tls.certificate, &tls.key]);
        let (checkpoints, writes_buckets) = match &**assignment {
            Assignment::Train(train) => {
                (Some((store::keys::checkpoints(&train.spec.name), train.generation)), false)
            }
            Assignment::Serve(serve) => (
                None,
                serve.transform_shard.is_some()
                    || serve.queue_key.is_some()
                    || serve.serving.capture.is_some(),
            ),
            Assignment::Command(_) => (None, false),
        };
        let permissions = TaskPermissions {
            keys,
            reach: access_scope.as_deref().cloned().unwrap_or_default(),
            can_write_buckets: writes_buckets,
            config_files: tls.chain([&store.s3.ca_bundle]).cloned().collect(),
        };

        let plans = exec.clone().map(ModelPlans::into_plans).unwrap_or_default();
        let is_retained = |name: &str| {
            is_set(name)
                || is_inherited(name)
                || RETAINED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    && !SECRET_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
        };
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());

        let plan = Self {
            jail: jail.clone(),
            broker_config: BrokerConfig {
                store: store.clone(),
                permissions,
                binary_path: binary_path.to_owned(),
                plans,
            },
            is_rank: checkpoints.is_some(),
            store_paths: store_paths.into_iter().map(|(path, _)| path).collect(),
            reads_buckets: !uris.is_empty(),
            output: project_paths
                .into_iter()
                .find_map(|(path, is_written)| is_written.then_some(path)),
            checkpoints,
            withheld_variables: names.filter(|name| !is_retained(name)).collect(),
        };

        // Serialization fails on a non-UTF-8 path. The process then cannot parse the plan and
        // exits.
        let json = serde_json::to_vec(&plan).unwrap_or_default();
        [&(json.len() as u64).to_le_bytes()[..], &json].concat()
    }

    fn read_from_stdin() -> io::Result<Self> {
        // Read unbuffered, because a buffer would also consume the first orders.
        let mut socket = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut length = [0; 8];
        let mut json = Vec::new();
        socket.read_exact(&mut length)?;
        socket.take(u64::from_le_bytes(length)).read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }

    fn apply(mut self) -> io::Result<()> {
        self.broker_config.start()?;
        let read_only_paths = self.create_folders()?;

        let Self { jail, broker_config, .. } = &self;
        jail.enter(&read_only_paths)?;
        if let Some(output) = &self.output {
            let folder = open_project_folder(&broker_config.permissions.reach, output)?;
            allow_writes(&fs::read_link(fd_path(&folder))?)?;
        }
        hide_processes()?;

        let home = jail.built_in_home();
        std::env::set_current_dir(&home)?;
        // A batch transform's output must be readable by other users.
        umask(Mode::from_bits_truncate(0o022));
        // A limit of 1 also blocks core dumps piped to a host program. The call fails if the limit
        // is already 0.
        let _ = setrlimit(Resource::RLIMIT_CORE, 1, 1);

        let mut user = jail.user.clone();
        // A user namespace may lack this group, in which case the ranks on a host communicate over
        // TCP.
        let has_rank_group = self.is_rank && setgid(Gid::from_raw(RANKS_GROUP)).is_ok();
        if has_rank_group {
            user.group = RANKS_GROUP;
        }
        set_no_new_privs()?;

        self.withheld_variables.iter().for_each(|name| erase_variable(name));
        let folders = [("HOME", home.clone()), ("TMPDIR", "/tmp".into())];
        for (name, folder) in folders.into_iter().chain([(SCRATCH_VARIABLE, home.join("scratch"))])
        {
            // SAFETY: this process has no other thread yet.
            unsafe { std::env::set_var(name, folder) };
        }

        user.switch_process_to()?;
        let is_unwritable = |it: &&Path| access(*it, AccessFlags::W_OK) == Err(Errno::EACCES);
        if let Some(output) = self.output.as_deref().filter(is_unwritable) {
            return Err(io::Error::other(format!(
                "`{}` exists, and the user `{}` (id {}) cannot write to it: specify a new folder as the output",
                output.display(),
                user.name,
                user.id
            )));
        }
        Ok(set_dumpable(has_rank_group)?)
    }

    /// Creates the folders that this task needs. Returns the paths that it only reads.
    fn create_folders(&mut self) -> io::Result<Vec<PathBuf>> {
        let Self { jail, broker_config, .. } = self;
        let mut read_only_paths = vec![broker_config.binary_path.clone()];
        for models in broker_config.plans.iter().filter_map(|plan| plan.models.as_deref()) {
            fs::create_dir_all(models)?;
            chown(models, Some(jail.user.id), Some(jail.user.group))?;
            jail.writable_folders.push(models.into());
        }

        if let Some(output) = &self.output {
            let result = create_output_folder(jail, &broker_config.permissions.reach, output);
            result.map_err(|error| io::Error::other(format!("`{}`: {error}", output.display())))?;
        }

        let Some(store) = jail.store_dir.clone() else { return Ok(read_only_paths) };
        if let Some((key, generation)) = &self.checkpoints {
            store::local::remove_superseded_staging_files(&store.join(key), *generation);
        }
        // Each entry is (key prefix, is writable).
        for (key, _) in broker_config
            .permissions
            .keys
            .iter()
            .filter(|it| it.1 && it.0.starts_with("pipelines/"))
        {
            create_store_folder(&store, Path::new(key))?;
        }

        // Skip missing paths: the code that reads the data reports them.
        read_only_paths.extend(self.store_paths.iter().filter(|path| path.exists()).cloned());
        if self.reads_buckets {
            let AccessScope { project, allowed, denied, .. } = &broker_config.permissions.reach;
            // Create the folder now, so that files added later are exposed or hidden correctly.
            create_store_folder(&store, &Path::new("buckets/cohort/projects").join(project))?;
            let bucket_folder = |uri: &String| {
                let key = uri.strip_prefix("s3://").filter(|key| !key.is_empty())?;
                Some(store.join("buckets").join(key.trim_end_matches('/'))).filter(|it| it.is_dir())
            };
            read_only_paths.extend(allowed.iter().filter_map(bucket_folder));
            let is_inside_allowed =
                |uri: &&String| allowed.iter().any(|prefix| uri.starts_with(prefix.as_str()));
            jail.hidden_paths
                .extend(denied.iter().filter(is_inside_allowed).filter_map(bucket_folder));
        }
        Ok(read_only_paths)
    }
}

/// Confines this rank or replica if the worker requested it. Must be called before any thread
/// starts.
///
/// # Errors
/// Fails if confinement cannot be applied. The process must then exit.
pub fn confine() -> io::Result<()> {
    if std::env::var_os(CONFINED_VARIABLE).is_none() {
        return Ok(());
    }
    erase_variable(CONFINED_VARIABLE);
    ConfinementPlan::read_from_stdin()?.apply()
}

/// Removes an environment variable and zeroes its value in the memory that `/proc` exposes.
fn erase_variable(name: &str) {
    let Ok(c_name) = CString::new(name) else { return };
    // SAFETY: this process has no other thread yet. `getenv` returns null or a writable string.
    unsafe {
        let value = libc::getenv(c_name.as_ptr());
        if !value.is_null() {
            value.write_bytes(0, libc::strlen(value));
            std::env::remove_var(name);
        }
    }
}

/// Creates a folder in the store, owned by the store's owner.
fn create_store_folder(store: &Path, key: &Path) -> io::Result<()> {
    let owner = store.metadata()?;
    let mut path = store.to_owned();
    for part in key {
        path.push(part);
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // A network file system may not allow `chown`.
            created => drop(created.map(|()| chown(&path, Some(owner.uid()), Some(owner.gid())))?),
        }
    }
    Ok(())
}

/// Opens a folder, then checks that no symlink led outside the project's folders.
fn open_project_folder(access_scope: &AccessScope, path: &Path) -> io::Result<File> {
    let folder = open_folder(&path.join("."))?;
    let real_path = fs::read_link(fd_path(&folder))?;
    check_uri(access_scope, &format!("file://{}", real_path.display()))
        .map_err(io::Error::other)?;
    Ok(folder)
}

/// Creates a batch transform's output folder, owned by the user. An existing folder keeps its
/// owner.
fn create_output_folder(jail: &Jail, access_scope: &AccessScope, path: &Path) -> io::Result<()> {
    let existing_ancestor = path.ancestors().find(|folder| folder.is_dir()).unwrap_or(path);
    let mut folder = open_project_folder(access_scope, existing_ancestor)?;
    if fstatvfs(&folder)?.flags().contains(FsFlags::ST_RDONLY) {
        return Err(Errno::EROFS.into());
    }

    // Another process of the transform may have created the folder without changing its owner yet.
    let transfer_to_user = |folder: &File, is_new: bool| -> io::Result<()> {
        let metadata = folder.metadata()?;
        if is_new || (metadata.uid() == 0 && metadata.mode() & 0o1777 == NEW_FOLDER_MODE) {
            if metadata.uid() == 0 {
                fchown(folder, Some(jail.user.id), None)?;
            }
            folder.set_permissions(Permissions::from_mode(0o755))?;
        }
        Ok(())
    };

    transfer_to_user(&folder, false)?;
    for part in
        path.strip_prefix(existing_ancestor).into_iter().flatten().filter(|part| *part != "..")
    {
        let child_path = fd_path(&folder).join(part);
        let is_new = DirBuilder::new().mode(NEW_FOLDER_MODE).create(&child_path).is_ok();
        folder = open_folder(&child_path)?;
        // The user may have swapped in an existing root-owned folder, so a root-owned folder is
        // handed over only if it has `NEW_FOLDER_MODE`.
        transfer_to_user(&folder, is_new && folder.metadata()?.uid() != 0)?;
    }
    Ok(())
}
