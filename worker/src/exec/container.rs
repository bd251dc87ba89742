//! Runs a program inside an image's file system, without a container runtime. The process switches
//! its root to the image but stays the worker's child, so its limits, signals, network and exit
//! code work as for any other program.
//!
//! The image itself never changes: writes go to a per-process overlay folder. The program has the
//! permissions of the worker's user, who appears inside as the image's user.

pub(super) mod deletion;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use api::random::random_hex;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::pivot_root;
use serde::{Deserialize, Serialize};

pub(crate) use self::deletion::delete_changes;
use super::driver::{DEVICE_VARIABLES, Driver};
use super::image::Image;
use super::namespace::{self, bind, errno};
use super::start::{CODE, Start, copy_over, find_program};
use super::user::ImageUser;
use super::{ExecError, file_error};
use crate::host::network::HOST_MEMORY;

/// The host paths that the program sees in addition to its own folders.
const HOST_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/etc/hosts", "/etc/resolv.conf"];
/// Docker's default, for images that set no `PATH`.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// An image and the settings for running a program in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) image: Image,
    pub(crate) start: Start,
    /// The overlay folder for files that the program changes in the image.
    pub(crate) changes: PathBuf,
    /// Whether the program can write only to its own folders and `/tmp`.
    pub(crate) is_read_only: bool,
    /// Host folders that are mounted at the same paths.
    pub(crate) folders: Vec<PathBuf>,
    /// Variables to set on top of the image's own.
    pub(crate) environment: BTreeMap<String, String>,
}

/// How to start the program once this process is inside the image.
pub(super) struct Entered {
    pub(super) argv: Vec<String>,
    /// The working folder, or `None` to stay in the command's folder.
    pub(super) folder: Option<PathBuf>,
    pub(super) environment: BTreeMap<String, OsString>,
    pub(super) image: String,
}

impl Container {
    /// Switches this process's root to the image, keeping `data_paths` visible.
    pub(super) fn enter<'a>(
        &'a self,
        argv: &[String],
        data: impl Iterator<Item = &'a PathBuf>,
    ) -> Result<Entered, ExecError> {
        let here = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let image = self.image.unpack()?;
        let wrong = |problem| ExecError::Image { image: self.image.name.clone(), problem };
        let user = image.config.user.as_deref().unwrap_or_default();
        let user = ImageUser::find(&image.files, user).map_err(wrong)?;

        delete_changes(&self.changes).map_err(file_error(&self.changes))?;
        let driver = Driver::find();
        for folder in &self.folders {
            fs::create_dir_all(folder).map_err(file_error(folder))?;
        }

        let same = |path: &PathBuf| (path.clone(), path.clone());
        let host_paths = HOST_PATHS.map(PathBuf::from);
        // In the other modes, the current folder is the worker's, and mounting it would hide the
        // image's files there.
        let has_folder = matches!(self.start, Start::Command | Start::Implied | Start::Script);
        let folders: Vec<&PathBuf> = self.folders.iter().chain(data).collect();
        let folders = folders.into_iter().chain(has_folder.then_some(&here)).chain(&host_paths);
        let seen = folders.map(same).chain(driver.iter().flat_map(Driver::mounts));
        // Resolve symlinks now, because they would point elsewhere inside the image.
        let seen = seen.filter_map(|(from, to)| Some((from.canonicalize().ok()?, to)));
        let seen: Vec<_> = seen.filter(|(_, to)| to.parent().is_some()).collect();

        self.mount(&image.files, user.ids, &seen).map_err(|(step, error)| {
            let hint = match error {
                Errno::EPERM | Errno::EACCES | Errno::ENOSPC => {
                    "; allow user namespaces on this host"
                }
                _ => "",
            };
            wrong(format!("cannot {step}: {error}{hint}"))
        })?;

        if has_folder {
            std::env::set_current_dir(&here).map_err(file_error(&here))?;
        }
        if self.start == Start::Script {
            copy_over(&here, Path::new(CODE)).map_err(file_error(Path::new(CODE)))?;
        }

        let of_image = image.config.env.as_deref().unwrap_or_default();
        let mut environment: BTreeMap<String, OsString> = [("PATH", PATH), ("HOME", &*user.home)]
            .into_iter()
            .chain(of_image.iter().filter_map(|pair| pair.split_once('=')))
            .map(|(name, value)| (name.to_owned(), value.into()))
            .collect();
        let devices = DEVICE_VARIABLES.map(|name| Some((name.to_owned(), std::env::var_os(name)?)));
        environment.extend(devices.into_iter().flatten());
        // This variable depends on the host's driver, but the image's own value takes precedence.
        if let Some(value) = std::env::var_os(HOST_MEMORY) {
            environment.entry(HOST_MEMORY.to_owned()).or_insert(value);
        }
        environment.extend(self.environment.clone().into_iter().map(|(k, v)| (k, v.into())));
        if driver.is_some() {
            Driver::announce(&mut environment);
        }

        let find = |name: &str| find_program(environment.get("PATH")?, name);
        let (argv, folder) = self.start.line(argv, &image.config, &find);
        if argv.is_empty() {
            let how = match self.start {
                Start::Command => "write one after `--`",
                _ => "give it an ENTRYPOINT or CMD, or the job a ContainerEntrypoint",
            };
            return Err(wrong(format!("it names no program: {how}")));
        }

        Ok(Entered { argv, folder, environment, image: image.id })
    }

    /// Makes the image read-only, if that was requested.
    pub(super) fn protect(&self) -> Result<(), ExecError> {
        if !self.is_read_only {
            return Ok(());
        }
        namespace::protect(Path::new("/")).map_err(|error| ExecError::Image {
            image: self.image.name.clone(),
            problem: format!("cannot make it read-only: {error}"),
        })
    }

    /// Mounts the image as the new root. `user` is the uid and gid that the program sees, and
    /// `mounts` maps host paths to paths in the image. On failure, returns the failed step and its
    /// error.
    fn mount(
        &self,
        files: &Path,
        user: (u32, u32),
        seen: &[(PathBuf, PathBuf)],
    ) -> Result<(), (String, Errno)> {
        let at = |step: &str| {
            let step = step.to_owned();
            move |error| (step, error)
        };

        namespace::enter(Some(user)).map_err(at("create a mount namespace"))?;
        let root = self.changes.join("root");
        fs::create_dir_all(&root).map_err(errno).map_err(at("create its folders"))?;
        namespace::overlay(files, &self.changes, &root).map_err(at("mount an overlay"))?;

        // The old root gets a random name during setup, so that an image cannot contain symlinks
        // into it.
        let name = random_hex::<16>().map_err(|_| ("choose a name".to_owned(), Errno::EAGAIN))?;
        let host = &Path::new("/").join(&name);
        fs::create_dir(root.join(&name)).map_err(errno).map_err(at("create its folders"))?;
        pivot_root(&root, &root.join(&name)).map_err(at("change the root folder"))?;
        std::env::set_current_dir("/").map_err(errno).map_err(at("change the folder"))?;

        if self.is_read_only {
            let temporary = Path::new("/tmp");
            let mounted = fs::create_dir_all(temporary).map_err(errno).and_then(|()| {
                mount(Some("tmpfs"), temporary, Some("tmpfs"), MsFlags::empty(), Some("mode=1777"))
            });
            mounted.map_err(at("mount `/tmp`"))?;
        }

        for (from, to) in seen {
            let from = host.join(from.strip_prefix("/").unwrap_or(from));
            let shown = make_place(to, from.is_dir()).map_err(errno).and_then(|()| bind(&from, to));
            shown.map_err(at(&format!("mount `{}`", to.display())))?;
        }

        umount2(host, MntFlags::MNT_DETACH).map_err(at("hide the host's files"))?;
        // The old root's mount point is empty now.
        let _ = fs::remove_dir(host);
        Ok(())
    }
}

/// Creates a file or folder to mount on, replacing anything of the wrong type in the image.
fn make_place(path: &Path, is_folder: bool) -> io::Result<()> {
    if is_folder {
        return fs::create_dir_all(path).or_else(|_| {
            fs::remove_file(path)?;
            fs::create_dir_all(path)
        });
    }

    if !path.is_file() {
        fs::create_dir_all(path.parent().unwrap_or(path))?;
        let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
        File::create(path)?;
    }
    Ok(())
}
