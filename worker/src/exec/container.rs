//! Runs a program inside an image's file system, without a container runtime. The process switches
//! its root to the image but stays the worker's child, so its limits, signals, network and exit
//! code work as for any other program.
//!
//! The image itself never changes: writes go to a per-process overlay folder. The program has the
//! permissions of the worker's user, who appears inside as the image's user.

pub(crate) mod deletion;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::protocol::capabilities::Capability;
use api::random::random_hex;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};

pub(crate) use self::deletion::force_remove_dir;
use super::driver::{DEVICE_VARIABLES, NvidiaDriver};
use super::image::{Image, UnpackedImage};
use super::namespace::{self, bind_mount, to_errno};
use super::start::{CODE_DIR, StartMode, copy_over, find_program};
use super::user::ImageUser;
use super::{ExecError, file_error, mount_helper, subprocess};
use crate::host::capabilities::remedy;
use crate::host::network::NCCL_CUMEM_HOST_ENABLE;
use crate::host::overlay_disk::explain_unsupported;

/// The host paths that the program sees in addition to its own folders.
const HOST_PATHS: [&str; 5] = ["/proc", "/sys", "/dev", "/etc/hosts", "/etc/resolv.conf"];
/// Docker's default, for images that set no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// An image and the settings for running a program in it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Container {
    pub(crate) image: Image,
    #[serde(rename = "start")]
    pub(crate) start_mode: StartMode,
    /// The overlay folder for files that the program changes in the image.
    #[serde(rename = "changes")]
    pub(crate) overlay_folder: PathBuf,
    /// Whether the program can write only to its own folders and `/tmp`.
    pub(crate) is_read_only: bool,
    /// Host folders that are mounted at the same paths.
    pub(crate) folders: Vec<PathBuf>,
    /// Variables to set on top of the image's own.
    pub(crate) environment: BTreeMap<String, String>,
}

/// How to start the program once this process is inside the image.
pub(super) struct ContainerLaunch {
    pub(super) argv: Vec<String>,
    /// The working folder, or `None` to stay in the command's folder.
    pub(super) folder: Option<PathBuf>,
    pub(super) environment: BTreeMap<String, OsString>,
    pub(super) image: String,
}

/// An image on this host's disk, and the user that it names.
pub(super) struct LoadedImage {
    image: UnpackedImage,
    user: ImageUser,
}

impl Container {
    /// Loads the image before any other step mounts, if a root worker has prepared the user
    /// namespace. The host may refuse a second one, so the first must map the image's user.
    pub(super) fn preload(&self) -> Result<Option<LoadedImage>, ExecError> {
        if namespace::prepared().is_none() {
            return Ok(None);
        }

        let loaded = self.load()?;
        namespace::plan_ids(loaded.user.ids);
        Ok(Some(loaded))
    }

    fn load(&self) -> Result<LoadedImage, ExecError> {
        let image = self.image.unpack()?;
        let user = image.config.user.as_deref().unwrap_or_default();
        let user = ImageUser::find(&image.files, user)
            .map_err(|problem| ExecError::Image { image: self.image.name.clone(), problem })?;
        Ok(LoadedImage { image, user })
    }

    /// Switches this process's root to the image, keeping `data_paths` visible.
    pub(super) fn enter<'a>(
        &'a self,
        preloaded: Option<LoadedImage>,
        argv: &[String],
        data_paths: impl Iterator<Item = &'a PathBuf>,
    ) -> Result<ContainerLaunch, ExecError> {
        let current_dir = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let LoadedImage { image, user } = preloaded.map_or_else(|| self.load(), Ok)?;
        let image_error = |problem| ExecError::Image { image: self.image.name.clone(), problem };

        force_remove_dir(&self.overlay_folder).map_err(file_error(&self.overlay_folder))?;
        let driver = NvidiaDriver::find();
        for folder in &self.folders {
            fs::create_dir_all(folder).map_err(file_error(folder))?;
        }

        let mount_at_same_path = |path: &PathBuf| (path.clone(), path.clone());
        let host_paths = HOST_PATHS.map(PathBuf::from);
        // Only these start modes run in the user's folder. Otherwise the current folder is the
        // worker's, and mounting it would hide the image's files at that path.
        let mounts_current_dir =
            matches!(self.start_mode, StartMode::Command | StartMode::Implied | StartMode::Script);
        let folders: Vec<&PathBuf> = self.folders.iter().chain(data_paths).collect();
        let folders = folders
            .into_iter()
            .chain(mounts_current_dir.then_some(&current_dir))
            .chain(&host_paths);
        let mounts =
            folders.map(mount_at_same_path).chain(driver.iter().flat_map(NvidiaDriver::mounts));
        // Resolve symlinks now, because they would point elsewhere inside the image.
        let mounts = mounts.filter_map(|(from, to)| Some((from.canonicalize().ok()?, to)));
        let mounts: Vec<_> = mounts.filter(|(_, to)| to.parent().is_some()).collect();

        namespace::enter(Some(user.ids)).map_err(|error| {
            let remedy = remedy(Capability::Mounts);
            image_error(format!("cannot create a mount namespace: {error}; {remedy}"))
        })?;
        let (uid, _) = namespace::current_ids();
        if uid != user.ids.0 {
            eprintln!(
                "cluster: this host has no user namespaces, so the program runs as user {uid} \
                 instead of the image's user {}",
                user.ids.0
            );
        }

        let root = self.create_root(&image.files).map_err(image_error)?;
        self.mount_root(&root, &mounts)
            .map_err(|(step, error)| image_error(format!("cannot {step}: {error}")))?;

        if mounts_current_dir {
            std::env::set_current_dir(&current_dir).map_err(file_error(&current_dir))?;
        }
        if self.start_mode == StartMode::Script {
            copy_over(&current_dir, Path::new(CODE_DIR))
                .map_err(file_error(Path::new(CODE_DIR)))?;
        }

        let image_variables = image.config.env.as_deref().unwrap_or_default();
        let mut environment: BTreeMap<String, OsString> =
            [("PATH", DEFAULT_PATH), ("HOME", &*user.home)]
                .into_iter()
                .chain(image_variables.iter().filter_map(|pair| pair.split_once('=')))
                .map(|(name, value)| (name.to_owned(), value.into()))
                .collect();
        let devices = DEVICE_VARIABLES.map(|name| Some((name.to_owned(), std::env::var_os(name)?)));
        environment.extend(devices.into_iter().flatten());
        // This variable depends on the host's driver, but the image's own value takes precedence.
        if let Some(value) = std::env::var_os(NCCL_CUMEM_HOST_ENABLE) {
            environment.entry(NCCL_CUMEM_HOST_ENABLE.to_owned()).or_insert(value);
        }
        environment.extend(self.environment.clone().into_iter().map(|(k, v)| (k, v.into())));
        if driver.is_some() {
            NvidiaDriver::add_to_search_paths(&mut environment);
        }

        let find = |name: &str| find_program(environment.get("PATH")?, name);
        let (argv, folder) = self.start_mode.command_line(argv, &image.config, &find);
        if argv.is_empty() {
            let advice = match self.start_mode {
                StartMode::Command => "specify one after `--`",
                _ => "give it an ENTRYPOINT or CMD, or give the job a ContainerEntrypoint",
            };
            return Err(image_error(format!("it specifies no program to run: {advice}")));
        }

        Ok(ContainerLaunch { argv, folder, environment, image: image.id })
    }

    /// Makes the image read-only, if that was requested.
    pub(super) fn apply_read_only(&self) -> Result<(), ExecError> {
        if !self.is_read_only {
            return Ok(());
        }
        namespace::make_read_only(Path::new("/")).map_err(|error| ExecError::Image {
            image: self.image.name.clone(),
            problem: format!("cannot make it read-only: {error}"),
        })
    }

    /// Returns a folder with a writable view of the image's files.
    fn create_root(&self, files: &Path) -> Result<PathBuf, String> {
        let root = self.overlay_folder.join("root");
        fs::create_dir_all(&root).map_err(|error| format!("cannot create its folders: {error}"))?;

        let copy = || copy_image(files, &root).map_err(|error| format!("cannot copy it: {error}"));
        if mount_helper::active().is_some() {
            eprintln!("cluster: this host has no user namespaces, so the image is copied");
            copy()?;
            return Ok(root);
        }

        match namespace::overlay(files, &self.overlay_folder, &root) {
            Ok(()) => {}
            // The worker's probe has mounted an overlay as root. Before Linux 5.11, a project's
            // user cannot.
            Err(Errno::EPERM | Errno::EACCES) if namespace::prepared().is_some() => {
                eprintln!(
                    "cluster: this host allows no overlays in user namespaces, so the image is copied"
                );
                copy()?;
                // Only a mount point can become the root folder.
                bind_mount(&root, &root)
                    .map_err(|error| format!("cannot mount its copy: {error}"))?;
            }
            Err(error) => {
                let problem = explain_unsupported(&self.overlay_folder)
                    .unwrap_or_else(|| format!("{error}; {}", remedy(Capability::Overlays)));
                return Err(format!("cannot mount an overlay: {problem}"));
            }
        }
        Ok(root)
    }

    /// Makes `root` the root folder. `mounts` maps host paths to paths in the image. On failure,
    /// returns the failed step and its error.
    fn mount_root(
        &self,
        root: &Path,
        mounts: &[(PathBuf, PathBuf)],
    ) -> Result<(), (String, Errno)> {
        let in_step = |step: &str| {
            let step = step.to_owned();
            move |error| (step, error)
        };

        // The old root gets a random name during setup, so that an image cannot contain symlinks
        // into it.
        let name = random_hex::<16>().map_err(|_| ("choose a name".to_owned(), Errno::EAGAIN))?;
        let old_root = &Path::new("/").join(&name);
        fs::create_dir(root.join(&name))
            .map_err(to_errno)
            .map_err(in_step("create its folders"))?;
        namespace::change_root(root, &name).map_err(in_step("change the root folder"))?;
        std::env::set_current_dir("/").map_err(to_errno).map_err(in_step("change the folder"))?;

        if self.is_read_only {
            let tmp_dir = Path::new("/tmp");
            let result = fs::create_dir_all(tmp_dir)
                .map_err(to_errno)
                .and_then(|()| namespace::mount_tmpfs(tmp_dir, 0o1777));
            result.map_err(in_step("mount `/tmp`"))?;
        }

        for (from, to) in mounts {
            let from = old_root.join(from.strip_prefix("/").unwrap_or(from));
            let result = create_mount_point(to, from.is_dir())
                .map_err(to_errno)
                .and_then(|()| bind_mount(&from, to));
            result.map_err(in_step(&format!("mount `{}`", to.display())))?;
        }

        namespace::hide_old_root(old_root).map_err(in_step("hide the host's files"))?;
        // This fails with the mount helper, which only covers the old root with an empty folder.
        let _ = fs::remove_dir(old_root);
        Ok(())
    }
}

/// Copies an image's files with their times and hard links. On XFS and Btrfs, the copy shares their
/// blocks.
fn copy_image(files: &Path, root: &Path) -> Result<(), String> {
    // Some images have files, such as `/etc/shadow`, that not even their owner may read.
    let mut chmod = Command::new("chmod");
    chmod.args(["-R", "u+r"]).arg(files);
    subprocess::run(chmod)?;

    let mut copy = Command::new("cp");
    copy.args(["-aT", "--reflink=auto"]).arg(files).arg(root);
    subprocess::run(copy)
}

/// Creates a file or folder to mount on, replacing anything of the wrong type in the image.
fn create_mount_point(path: &Path, is_folder: bool) -> io::Result<()> {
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
