//! With strict roles, our own ranks and replicas run as the user of their project, because they parse its files.
//!
//! The worker starts such a process as usual, and writes a [`Plan`] to its control socket. The process starts its broker
//! (`broker.rs`), enters the project's view of the files, and gives up root before it reads its assignment.
//!
//! It has keys that the project's programs must not get, although these have the same user. The kernel keeps them out of
//! a replica because that is not dumpable. Ranks open each other's memory through `/proc`, so they have another group instead.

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
use api::protocol::tenant::Reach;
use nix::errno::Errno;
use nix::sys::prctl::{set_dumpable, set_no_new_privs};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::{Mode, umask};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{AccessFlags, Gid, access, setgid};
use serde::{Deserialize, Serialize};
use store::broker::Rights;
use store::reach::{addresses_of, check, keys_of};

use super::broker::Duties;
use super::is_inherited;
use super::jail::{Jail, RANKS_GROUP};
use super::paths::is_stored_data;
use super::private::{hide_processes, open_folder};
use crate::exec::namespace::allow_writes;
use crate::paths::descriptor;

/// Tells a process that a plan comes before its orders.
pub(crate) const VARIABLE: &str = "COHORT_CONFINED";
/// Our own processes keep these variables of the worker, besides those that a program inherits.
const KEPT_PREFIXES: [&str; 10] = [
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
/// All but these.
const SECRET_ENDS: [&str; 5] = ["KEY", "TOKEN", "SECRET", "HEADER", "CONNECTION_STRING"];
/// The mode with which a folder is created. It tells the other processes of a transform that the folder is not the host's own.
const NEW_FOLDER: u32 = 0o1700;

/// How one process confines itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Plan {
    jail: Jail,
    duties: Duties,
    is_rank: bool,
    /// What it reads in the folder of the store, besides the buckets.
    stored: Vec<PathBuf>,
    /// Whether it reads the project's buckets in that folder.
    reads_buckets: bool,
    /// The folder of the project to which a transform writes.
    output: Option<PathBuf>,
    /// The key of its checkpoints, and the generation that writes them from now on.
    checkpoints: Option<(String, Generation)>,
    /// The variables of the worker that it forgets.
    withheld: Vec<String>,
}

impl Plan {
    /// The plan for a process with this first order, preceded by its length. `is_set`: whether the worker gives it a variable.
    pub(crate) fn input(
        jail: &Jail,
        (task, program): (&TaskId, &Path),
        order: &mut RankOrder,
        is_set: impl Fn(&str) -> bool,
    ) -> Vec<u8> {
        let RankOrder::Assignment { assignment, store, data, exec, reach, .. } = order else {
            return Vec::new();
        };
        store::settle_s3(store);
        let (addresses, folder) = (addresses_of(assignment), jail.store.as_deref());
        let paths = addresses.iter().filter_map(|(uri, is_written)| {
            Some((PathBuf::from_iter(Path::new(uri.strip_prefix("file://")?)), *is_written))
        });
        let (stored, own): (Vec<_>, Vec<_>) = paths.partition(|it| is_stored_data(&it.0, folder));
        let mut keys = keys_of(task, assignment);
        for (path, is_written) in &stored {
            let key = folder.and_then(|folder| path.strip_prefix(folder).ok());
            keys.extend(key.map(|key| (format!("{}/", key.display()), *is_written)));
        }
        let tls = data.tls.iter().flat_map(|tls| [&tls.ca, &tls.certificate, &tls.key]);
        let (checkpoints, writes_buckets) = match &**assignment {
            Assignment::Train(train) => {
                (Some((store::keys::checkpoints(&train.spec.name), train.generation)), false)
            }
            Assignment::Serve(serve) => (
                None,
                serve.share.is_some() || serve.queue.is_some() || serve.serving.capture.is_some(),
            ),
            Assignment::Command(_) => (None, false),
        };
        let rights = Rights {
            keys,
            reach: reach.as_deref().cloned().unwrap_or_default(),
            writes_buckets,
            settings: tls.chain([&store.s3.ca_bundle]).cloned().collect(),
        };
        let plans = exec.clone().map(ModelPlans::into_plans).unwrap_or_default();
        let is_kept = |name: &str| {
            is_set(name)
                || is_inherited(name)
                || KEPT_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    && !SECRET_ENDS.iter().any(|end| name.ends_with(end))
        };
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        let plan = Self {
            jail: jail.clone(),
            duties: Duties { store: store.clone(), rights, program: program.to_owned(), plans },
            is_rank: checkpoints.is_some(),
            stored: stored.into_iter().map(|(path, _)| path).collect(),
            reads_buckets: !addresses.is_empty(),
            output: own.into_iter().find_map(|(path, is_written)| is_written.then_some(path)),
            checkpoints,
            withheld: names.filter(|name| !is_kept(name)).collect(),
        };
        // If a path is no text, the process cannot read this, and ends.
        let json = serde_json::to_vec(&plan).unwrap_or_default();
        [&(json.len() as u64).to_le_bytes()[..], &json].concat()
    }

    fn read() -> io::Result<Self> {
        // Without a buffer, which would take the first orders, too.
        let mut socket = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let (mut length, mut json) = ([0; 8], Vec::new());
        socket.read_exact(&mut length)?;
        socket.take(u64::from_le_bytes(length)).read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }

    fn carry_out(mut self) -> io::Result<()> {
        self.duties.start()?;
        let data = self.prepare()?;
        let Self { jail, duties, .. } = &self;
        jail.enter(&data)?;
        if let Some(output) = &self.output {
            let folder = open_own(&duties.rights.reach, output)?;
            allow_writes(&fs::read_link(descriptor(&folder))?)?;
        }
        hide_processes()?;
        let own = jail.built_in();
        std::env::set_current_dir(&own)?;
        // People read the output of a transform.
        umask(Mode::from_bits_truncate(0o022));
        // With this limit, not even a program of the host gets a core dump. It fails if the limit is 0 already.
        let _ = setrlimit(Resource::RLIMIT_CORE, 1, 1);
        let mut user = jail.user.clone();
        // A user namespace may lack this group. Then the ranks of a host use TCP.
        let is_apart = self.is_rank && setgid(Gid::from_raw(RANKS_GROUP)).is_ok();
        if is_apart {
            user.group = RANKS_GROUP;
        }
        set_no_new_privs()?;
        self.withheld.iter().for_each(|name| forget(name));
        let folders = [("HOME", own.clone()), ("TMPDIR", "/tmp".into())];
        for (name, folder) in folders.into_iter().chain([(SCRATCH_VARIABLE, own.join("scratch"))]) {
            // SAFETY: this process has no other thread yet.
            unsafe { std::env::set_var(name, folder) };
        }
        user.assume()?;
        let is_closed = |it: &&Path| access(*it, AccessFlags::W_OK) == Err(Errno::EACCES);
        if let Some(output) = self.output.as_deref().filter(is_closed) {
            return Err(io::Error::other(format!(
                "`{}` exists, and the user `{}` (id {}) may not write to it: name a new folder as the output",
                output.display(),
                user.name,
                user.id
            )));
        }
        Ok(set_dumpable(is_apart)?)
    }

    /// Makes the folders that this task needs. Returns those that it only reads.
    fn prepare(&mut self) -> io::Result<Vec<PathBuf>> {
        let Self { jail, duties, .. } = self;
        let mut data = vec![duties.program.clone()];
        for models in duties.plans.iter().filter_map(|plan| plan.models.as_deref()) {
            fs::create_dir_all(models)?;
            chown(models, Some(jail.user.id), Some(jail.user.group))?;
            jail.writable.push(models.into());
        }
        if let Some(output) = &self.output {
            let made = make_output(jail, &duties.rights.reach, output);
            made.map_err(|error| io::Error::other(format!("`{}`: {error}", output.display())))?;
        }
        let Some(store) = jail.store.clone() else { return Ok(data) };
        if let Some((key, generation)) = &self.checkpoints {
            store::local::clean_superseded(&store.join(key), *generation);
        }
        for (key, _) in
            duties.rights.keys.iter().filter(|it| it.1 && it.0.starts_with("pipelines/"))
        {
            create_in(&store, Path::new(key))?;
        }
        // Whoever reads the data says what is missing.
        data.extend(self.stored.iter().filter(|path| path.exists()).cloned());
        if self.reads_buckets {
            let Reach { project, allowed, denied, .. } = &duties.rights.reach;
            // What appears there later must be shown, or hidden.
            create_in(&store, &Path::new("buckets/cohort/projects").join(project))?;
            let folder = |uri: &String| {
                let key = uri.strip_prefix("s3://").filter(|key| !key.is_empty())?;
                Some(store.join("buckets").join(key.trim_end_matches('/'))).filter(|it| it.is_dir())
            };
            data.extend(allowed.iter().filter_map(folder));
            let is_inside = |uri: &&String| allowed.iter().any(|own| uri.starts_with(own.as_str()));
            jail.hidden.extend(denied.iter().filter(is_inside).filter_map(folder));
        }
        Ok(data)
    }
}

/// Confines this rank or replica if its worker says so. Call it before any thread has started.
///
/// # Errors
/// If that fails. The process must end then.
pub fn confine() -> io::Result<()> {
    if std::env::var_os(VARIABLE).is_none() {
        return Ok(());
    }
    forget(VARIABLE);
    Plan::read()?.carry_out()
}

/// Removes a variable, also from the memory that `/proc` shows.
fn forget(name: &str) {
    let Ok(text) = CString::new(name) else { return };
    // SAFETY: this process has no other thread yet. `getenv` returns null, or a text that can be written.
    unsafe {
        let value = libc::getenv(text.as_ptr());
        if !value.is_null() {
            value.write_bytes(0, libc::strlen(value));
            std::env::remove_var(name);
        }
    }
}

/// Creates a folder in the store, for the owner of that.
fn create_in(store: &Path, key: &Path) -> io::Result<()> {
    let (owner, mut path) = (store.metadata()?, store.to_owned());
    for part in key {
        path.push(part);
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            // A network disk may not allow it.
            created => drop(created.map(|()| chown(&path, Some(owner.uid()), Some(owner.gid())))?),
        }
    }
    Ok(())
}

/// Opens a folder, and then checks that no link has led out of the project's.
fn open_own(reach: &Reach, path: &Path) -> io::Result<File> {
    let folder = open_folder(&path.join("."))?;
    let real = fs::read_link(descriptor(&folder))?;
    check(reach, &format!("file://{}", real.display())).map_err(io::Error::other)?;
    Ok(folder)
}

/// Creates the folder for the output of a transform, for the user. One that exists keeps its owner.
fn make_output(jail: &Jail, reach: &Reach, path: &Path) -> io::Result<()> {
    let start = path.ancestors().find(|folder| folder.is_dir()).unwrap_or(path);
    let mut folder = open_own(reach, start)?;
    if fstatvfs(&folder)?.flags().contains(FsFlags::ST_RDONLY) {
        return Err(Errno::EROFS.into());
    }
    // Another process of the transform may be first, and may not have come this far.
    let give = |folder: &File, is_new: bool| -> io::Result<()> {
        let found = folder.metadata()?;
        if is_new || (found.uid() == 0 && found.mode() & 0o1777 == NEW_FOLDER) {
            if found.uid() == 0 {
                fchown(folder, Some(jail.user.id), None)?;
            }
            folder.set_permissions(Permissions::from_mode(0o755))?;
        }
        Ok(())
    };
    give(&folder, false)?;
    for part in path.strip_prefix(start).into_iter().flatten().filter(|part| *part != "..") {
        let next = descriptor(&folder).join(part);
        let is_new = DirBuilder::new().mode(NEW_FOLDER).create(&next).is_ok();
        folder = open_folder(&next)?;
        // The user may have put another folder in its place.
        give(&folder, is_new && folder.metadata()?.uid() != 0)?;
    }
    Ok(())
}
