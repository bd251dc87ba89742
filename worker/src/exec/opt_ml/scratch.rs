//! The temporary folders and the home of a job of SageMaker's API. There, each job has a machine of its own, so scripts use
//! fixed paths such as `/tmp/data`, and take what they find there for their own.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use nix::mount::{MsFlags, mount};
use nix::unistd::{AccessFlags, access};

use super::OPT_ML;
use crate::exec::namespace::{self, bind};
use crate::paths::first_names;

const IN_MEMORY: &str = "/dev/shm";
const TEMPORARY: [&str; 3] = ["/tmp", "/var/tmp", IN_MEMORY];
const TEMPORARY_VARIABLE: &str = "TMPDIR";
/// The variables with the folders in which libraries keep what they have fetched.
const HOMES: [&str; 2] = ["HOME", "XDG_CACHE_HOME"];

/// Gives this process such folders, below `changes`. `can_mount`: whether it has a mount namespace.
pub(super) fn provide(
    changes: &Path,
    can_mount: bool,
    environment: &mut BTreeMap<String, OsString>,
) -> io::Result<()> {
    let folder = |name: &str| {
        let path = PathBuf::from(std::env::var_os(name)?).canonicalize().ok()?;
        Some(path)
            .filter(|path| path.is_dir() && path.parent().is_some() && !path.starts_with(OPT_ML))
    };
    let (mut shared, mut staying) = (Vec::new(), BTreeSet::new());
    // At another path, so that absolute paths, such as those of the cluster, lead where they did.
    for (name, home) in HOMES.iter().filter_map(|name| Some((name, folder(name)?))) {
        let own = changes.join(name).join("own");
        fs::create_dir_all(&own)?;
        if !can_mount || namespace::overlay(&home, &changes.join(name), &own).is_err() {
            for entry in fs::read_dir(&home).into_iter().flatten().flatten() {
                symlink(entry.path(), own.join(entry.file_name()))?;
            }
            shared.push(format!("what {} contains already", home.display()));
        }
        environment.insert((*name).to_owned(), own.into());
    }
    let usual = TEMPORARY.iter().filter_map(|path| Path::new(path).canonicalize().ok());
    let temporary: BTreeSet<PathBuf> = usual.chain(folder(TEMPORARY_VARIABLE)).collect();
    for (number, path) in temporary.iter().enumerate() {
        let own = changes.join(format!("tmp-{number}"));
        fs::create_dir_all(&own)?;
        fs::set_permissions(&own, Permissions::from_mode(0o1777))?;
        if !can_mount || cover(path, &own, &mut staying).is_err() {
            shared.push(path.display().to_string());
            environment.insert(TEMPORARY_VARIABLE.to_owned(), own.into());
        }
    }
    if let Some(names) = first_names(&staying) {
        eprintln!("cluster: later jobs find what this one writes to the host's folders {names}");
    }
    if !shared.is_empty() {
        eprintln!(
            "cluster: this host cannot mount all folders for the job alone, so later jobs find what it writes to {}",
            shared.join(", ")
        );
    }
    Ok(())
}

/// Shows `own` at `path`. The host's folders and sockets there stay, because the cluster or the user's data may be among
/// them, and so do the files that a variable names. `staying` gets the folders that a script is likely to write to.
fn cover(path: &Path, own: &Path, staying: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    let named: BTreeSet<PathBuf> = std::env::vars_os().map(|(_, value)| value.into()).collect();
    let former = File::open(path)?;
    let covered = PathBuf::from(format!("/proc/self/fd/{}", former.as_raw_fd()));
    let entries = fs::read_dir(&covered)?;
    match path == Path::new(IN_MEMORY) {
        true => mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), Some("mode=1777"))?,
        false => bind(own, path)?,
    }
    for entry in entries.flatten() {
        let (from, to) = (entry.path(), path.join(entry.file_name()));
        let show = || -> io::Result<()> {
            match entry.file_type()? {
                kind if kind.is_symlink() => return symlink(fs::read_link(&from)?, &to),
                kind if kind.is_dir() => fs::create_dir(&to)?,
                kind if kind.is_file() && !named.contains(&to) => return Ok(()),
                _ => drop(File::create(&to)?),
            }
            Ok(bind(&from, &to)?)
        };
        // Other programs delete their files at any time.
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if show().is_ok() && !is_hidden && to.is_dir() && access(&to, AccessFlags::W_OK).is_ok() {
            staying.insert(to);
        }
    }
    Ok(())
}
