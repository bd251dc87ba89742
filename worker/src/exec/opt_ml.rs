//! Sets up the environment of a SageMaker job or endpoint: the `/opt/ml` folder, the `SM_*`
//! variables and the host names `algo-1`, `algo-2` and so on. Each process of a command (a user's
//! program that the cluster runs) acts as one SageMaker host.
//!
//! Source: "How Amazon SageMaker AI Provides Training Information" and "How Amazon SageMaker AI Processing Configures Input
//! and Output For Your Processing Container" in SageMaker's developer guide.

mod config;
mod data;
mod discarded;
mod mounts;
mod persistent;
mod root;
mod scratch;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use api::exec::FetchedInputs;
use api::protocol::capabilities::Capability;
use api::spec::command::ProcessingPaths;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::data::DataChannel;
use self::mounts::{MountError, OverlayMount};
use super::channels::{FileOrder, FileShard, PipeSource, start_pipe_writer};
use super::namespace::{self, bind_mount};
use super::{
    ExecError, MODEL_CHANNEL, VIRTUAL_ENV_VARIABLE, file_error, mount_helper, variable_suffix,
};
use crate::host::capabilities::remedy;

pub(crate) const OPT_ML: &str = "/opt/ml";
const CODE_DIR: &str = "code";
const SCRATCH_DIR: &str = "scratch";
const HOSTS_FILE: &str = "/etc/hosts";
const PYTHON_PATH: &str = "PYTHONPATH";

/// Describes the SageMaker environment of one process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OptMlSpec {
    /// The name of the command.
    #[serde(rename = "job")]
    pub(crate) job_name: String,
    /// The SageMaker API request that created the command, or null.
    pub(crate) request: Value,
    /// The contents of `hyperparameters.json`. If `None`, they are parsed from the command line.
    pub(crate) hyperparameters: Option<BTreeMap<String, String>>,
    /// The input and output folders of a processing job.
    pub(crate) processing: Option<ProcessingPaths>,
    /// Whether the process is an endpoint replica, which serves the model channel.
    pub(crate) is_replica: bool,
    /// The folder that becomes `/opt/ml` for this process. Initially holds only previously saved
    /// files.
    pub(crate) folder: PathBuf,
    /// The channels that are named pipes.
    #[serde(rename = "pipes")]
    pub(crate) pipe_channels: BTreeSet<String>,
    /// The channels whose files are sharded across the processes.
    #[serde(rename = "sharded")]
    pub(crate) sharded_channels: BTreeSet<String>,
    /// The seed of each channel whose files are shuffled.
    #[serde(default)]
    pub(crate) shuffle_seeds: BTreeMap<String, i64>,
    /// The folder that the process runs in.
    #[serde(rename = "code")]
    pub(crate) code_dir: Option<PathBuf>,
    /// Whether `code_dir` is a copy of the user's folder, shared by all processes on this host.
    pub(crate) is_code_copied: bool,
    /// Holds this process's private changes to shared folders.
    #[serde(rename = "changes")]
    pub(crate) changes_dir: PathBuf,
    /// The cluster's folders, which the job accesses without an overlay.
    #[serde(default)]
    #[serde(rename = "passed")]
    pub(crate) passthrough_dirs: Vec<PathBuf>,
    /// The zero-based index of this process.
    pub(crate) rank: u32,
    /// The address of each process.
    pub(crate) addresses: Vec<IpAddr>,
    /// The name of this process's network interface, set if the interface does not exist yet.
    #[serde(default)]
    pub(crate) interface: Option<String>,
    /// The instance type, such as `ml.m5.large`.
    pub(crate) instance_type: String,
    /// Number of GPUs of this process.
    pub(crate) gpus: u32,
    /// Number of CPU cores of this process.
    pub(crate) cpus: u32,
}

/// An `/opt/ml` folder whose files are written but whose mounts are not yet in place.
pub(super) struct PreparedOptMl<'a> {
    spec: &'a OptMlSpec,
    /// The contents of `hyperparameters.json`.
    hyperparameters: BTreeMap<String, String>,
    channels: &'a BTreeMap<String, PathBuf>,
    /// The overlays to mount for the channels that were not copied.
    layers: Vec<OverlayMount>,
}

impl OptMlSpec {
    /// The name of `changes_dir` inside the folder that holds all of a process's changes.
    pub(crate) const CHANGES_DIR: &str = "mounts";

    /// Returns a warning for the job's log that names the files in its private view of the host's
    /// folders, which are about to be deleted. Does blocking I/O.
    ///
    /// `overlays_dir` holds all of the process's changes.
    pub(crate) fn discarded_files_warning(overlays_dir: &Path) -> Option<String> {
        discarded::warning(&overlays_dir.join(Self::CHANGES_DIR).join(SCRATCH_DIR))
    }

    /// Writes the config files and prepares the data channels.
    pub(super) fn prepare<'a>(
        &'a self,
        argv: &[String],
        inputs: &'a FetchedInputs,
        is_in_container: bool,
    ) -> Result<PreparedOptMl<'a>, ExecError> {
        let channels = &inputs.channels;
        let hyperparameters = self
            .hyperparameters
            .clone()
            .unwrap_or_else(|| api::spec::command::hyperparameters(argv));
        self.write_files(&hyperparameters, channels).map_err(file_error(&self.folder))?;

        let mut channel_overlays = Vec::new();
        for (name, source) in channels {
            channel_overlays.extend(
                self.provide_channel(name, inputs, is_in_container).map_err(file_error(source))?,
            );
        }
        Ok(PreparedOptMl { spec: self, hyperparameters, channels, layers: channel_overlays })
    }

    fn write_files(
        &self,
        hyperparameters: &BTreeMap<String, String>,
        channels: &BTreeMap<String, PathBuf>,
    ) -> io::Result<()> {
        let standard_dirs =
            ["input/data", "output", MODEL_CHANNEL].map(|name| self.folder.join(name));
        standard_dirs.iter().chain([&self.changes_dir]).try_for_each(fs::create_dir_all)?;

        for (path, content) in self.config_files(hyperparameters, channels) {
            let path = self.folder.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            fs::write(path, content.to_string())?;
        }

        let numbered_addresses = self.addresses.iter().zip(1..);
        let host_entries: String = numbered_addresses
            .map(|(address, host_number)| format!("{address} algo-{host_number}\n"))
            .collect();
        let hosts = fs::read_to_string(HOSTS_FILE).unwrap_or_default() + "\n" + &host_entries;
        fs::write(self.changes_dir.join("hosts"), hosts)
    }

    /// Returns a channel's path relative to `/opt/ml`.
    fn channel_path(&self, channel: &str) -> PathBuf {
        match self.processing.as_ref().and_then(|paths| paths.inputs.get(channel)) {
            Some(path) => path.clone(),
            None if self.is_replica && channel == MODEL_CHANNEL => MODEL_CHANNEL.into(),
            None => Path::new("input/data").join(channel),
        }
    }

    /// Returns which of a channel's files this process gets.
    pub(super) fn file_order(&self, channel: &str) -> FileOrder {
        let shard = FileShard { index: self.rank as usize, count: self.addresses.len().max(1) };
        FileOrder {
            shuffle_seed: self.shuffle_seeds.get(channel).copied(),
            shard: self.sharded_channels.contains(channel).then_some(shard),
        }
    }

    /// Copies or pipes a channel to its path, or returns the overlay to mount there.
    fn provide_channel(
        &self,
        name: &str,
        inputs: &FetchedInputs,
        is_in_container: bool,
    ) -> io::Result<Option<OverlayMount>> {
        let source = &inputs.channels[name];
        let relative_path = self.channel_path(name);
        let mut order = self.file_order(name);
        if inputs.presharded_channels.contains(name) {
            order.shard = None;
        }
        let channel = DataChannel {
            source,
            destination: self.folder.join(&relative_path),
            changes_dir: self.changes_dir.join("data").join(name),
            order,
            // The helper has no overlay to retarget them, and an image hides their targets.
            copies_escaping_links: is_in_container && mount_helper::active().is_some(),
        };

        if self.pipe_channels.contains(name) {
            let pipe_source = match inputs.streams.get(name).and_then(|stream| stream.pipe_socket) {
                Some(socket) => PipeSource::from_socket(socket),
                None => PipeSource::Files(channel.list_files()?, order),
            };
            let failure_file = self.folder.join("output/failure");
            start_pipe_writer(pipe_source, &channel.destination, &failure_file)?;
            return Ok(None);
        }
        if let Some(mount_point) = inputs.mount_point(name) {
            fs::create_dir_all(&channel.destination)?;
            return Ok(Some(OverlayMount::new(
                mount_point,
                channel.destination,
                channel.changes_dir,
            )));
        }
        if self.is_replica && name == MODEL_CHANNEL {
            // Copying would follow the model's symlinks, which could point to any file on this
            // host.
            return Ok(Some(OverlayMount::new(source, channel.destination, channel.changes_dir)));
        }

        // Copy a processing input if its path is nested with another input or output. A mount would
        // either cover the other folder, or hide files from the worker, which cannot see this
        // process's mounts.
        let overlaps = self.processing.iter().any(|paths| {
            let inputs = paths.inputs.iter().filter(|(other, _)| *other != name);
            let mut other_paths = inputs.chain(&paths.outputs).map(|(_, path)| path);
            other_paths
                .any(|other| other.starts_with(&relative_path) || relative_path.starts_with(other))
        });
        channel.copy_or_plan_mount(overlaps)
    }
}

impl PreparedOptMl<'_> {
    /// Mounts the folder at `/opt/ml` for this process and adds the SageMaker variables to
    /// `environment`.
    ///
    /// With `is_builtin_module`, the Python environment gets no overlay. Cohort's own modules write
    /// only bytecode there, and later runs should reuse it.
    pub(super) fn enter(
        self,
        argv: &[String],
        environment: &mut BTreeMap<String, OsString>,
        is_in_container: bool,
        is_builtin_module: bool,
    ) -> Result<(), ExecError> {
        let spec = self.spec;
        let working_dir = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let is_working_dir = |folder: &&PathBuf| is_current_dir(folder);
        let working_subdir = match self.channels.get(MODEL_CHANNEL).filter(|_| spec.is_replica) {
            Some(model) => Some(model).filter(is_working_dir).map(|_| MODEL_CHANNEL),
            None => spec
                .code_dir
                .as_ref()
                .filter(|_| spec.is_code_copied)
                .filter(is_working_dir)
                .map(|_| CODE_DIR),
        };

        let namespace_result = if is_in_container { Ok(()) } else { namespace::ensure_entered() };
        let python_env =
            environment.get(VIRTUAL_ENV_VARIABLE).map(Path::new).filter(|_| !is_builtin_module);
        let host_mounts = namespace::mounts_in(Path::new("/"));
        self.mount_contents(python_env, namespace_result.is_ok(), is_in_container)?;

        // Only jobs from the SageMaker API get a private view of the host's folders. A container
        // needs none, because it already has a private filesystem.
        let isolates_host_folders = !spec.request.is_null() && !spec.is_replica && !is_in_container;
        let mut starts_in_root = false;
        if isolates_host_folders {
            // The mounts just created are already private to this process.
            let mut passthrough_paths = namespace::mounts_in(Path::new("/"));
            passthrough_paths.retain(|path| !host_mounts.contains(path));
            passthrough_paths.extend(spec.passthrough_dirs.iter().cloned());

            let changes_dir = spec.changes_dir.join(SCRATCH_DIR);
            let needs_root = spec.processing.is_some()
                && mount_helper::active().is_none()
                && root::must_start_in_root(argv, &spec.folder);
            let can_mount = namespace_result.is_ok();
            starts_in_root = scratch::isolate_host_folders(
                &changes_dir,
                can_mount,
                needs_root,
                &passthrough_paths,
                &spec.request,
                environment,
            )
            .map_err(file_error(&changes_dir))?;
        }

        let advice = match namespace_result {
            Ok(()) => String::new(),
            Err(_) => format!("; {}", remedy(Capability::Mounts)),
        };
        let mount_result = namespace_result
            .map_err(MountError::Refused)
            .and_then(|()| mounts::mount_opt_ml(&spec.folder, is_in_container));
        let mount_result = mount_result
            .and_then(|()| Ok(bind_mount(&spec.changes_dir.join("hosts"), Path::new(HOSTS_FILE))?));
        let base_dir = match mount_result {
            Ok(()) => Path::new(OPT_ML),
            Err(error @ MountError::IncompleteOpt(_)) => {
                return Err(file_error(Path::new(OPT_ML))(io::Error::other(error)));
            }
            // Without `/opt/ml`, the job's output would be lost.
            Err(error) if spec.processing.is_some() || is_in_container => {
                let error = io::Error::other(format!("{error}{advice}"));
                return Err(file_error(Path::new(OPT_ML))(error));
            }
            Err(error) => {
                let fallback_dir = spec.folder.display();
                eprintln!(
                    "cluster: this host does not allow a private {OPT_ML} ({error}{advice}); using {fallback_dir}"
                );
                &spec.folder
            }
        };

        // Re-enter the working directory, since a mount may have hidden it. In a container, `code`
        // may belong to the image.
        let working_subdir =
            working_subdir.filter(|folder| !is_in_container || *folder == MODEL_CHANNEL);
        // Start a job without a script in `/opt/ml/code`. It would otherwise run in the worker's
        // folder.
        let working_subdir = working_subdir
            .or((isolates_host_folders && spec.code_dir.is_none()).then_some(CODE_DIR));
        let mut working_dir = working_subdir.map_or(working_dir, |folder| base_dir.join(folder));
        if starts_in_root {
            eprintln!("cluster: the script unpacks to `..`, so it starts in /, as on SageMaker");
            working_dir = "/".into();
        }
        std::env::set_current_dir(&working_dir).map_err(file_error(&working_dir))?;

        self.add_variables(base_dir, argv, environment, is_in_container);
        Ok(())
    }

    /// Mounts the data, code and packages so that other processes do not see this one's changes, as
    /// if it had its own instance.
    fn mount_contents(
        &self,
        python_env: Option<&Path>,
        can_mount: bool,
        is_in_container: bool,
    ) -> Result<(), ExecError> {
        let spec = self.spec;
        let is_in_image =
            |name: &str| is_in_container && has_entries(&Path::new(OPT_ML).join(name));

        let code_copy = spec.code_dir.as_deref().filter(|_| spec.is_code_copied);
        for (name, path) in [("source", code_copy), ("python", python_env)] {
            let Some(path) = path else { continue };
            let has_overlay =
                can_mount && namespace::overlay(path, &spec.changes_dir.join(name), path).is_ok();
            if !has_overlay && name == "python" && !spec.is_replica {
                eprintln!(
                    "cluster: overlay mounts are unavailable, so later jobs will see the packages that this job installs"
                );
            }
        }

        let code_dir = spec.folder.join(CODE_DIR);
        if !spec.is_replica && !is_in_image(CODE_DIR) {
            fs::create_dir_all(&code_dir).map_err(file_error(&code_dir))?;
            let mount_result = match &spec.code_dir {
                Some(code_copy) if spec.is_code_copied && can_mount => {
                    bind_mount(code_copy, &code_dir).map_err(io::Error::from)
                }
                // If a container starts in the image's own working folder, the user's folder is not
                // visible and cannot be mounted.
                Some(user_dir) if !is_in_container || is_current_dir(user_dir) => {
                    OverlayMount::new(user_dir, code_dir.clone(), spec.changes_dir.join(CODE_DIR))
                        .mount_or_fall_back(spec, can_mount)
                }
                _ => Ok(()),
            };
            mount_result.map_err(file_error(&code_dir))?;
        }

        for overlay in &self.layers {
            // If the model has no data, the image's model stays visible.
            if spec.is_replica && !has_entries(&overlay.source) && is_in_image(MODEL_CHANNEL) {
                fs::remove_dir(&overlay.destination).map_err(file_error(&overlay.destination))?;
                continue;
            }
            overlay.mount_or_fall_back(spec, can_mount).map_err(file_error(&overlay.source))?;
        }

        // The data is still reachable at its original paths, so protect those too.
        let folder = spec.folder.canonicalize().map_err(file_error(&spec.folder))?;
        for (name, source) in self.channels.iter().filter(|_| can_mount) {
            let changes_dir = spec.changes_dir.join("original").join(name);
            if source.canonicalize().is_ok_and(|source| !folder.starts_with(source))
                && (!source.is_dir() || namespace::overlay(source, &changes_dir, source).is_err())
            {
                namespace::make_read_only(source)
                    .map_err(|error| file_error(source)(error.into()))?;
            }
        }

        if !is_in_container {
            return Ok(());
        }

        let job_dirs =
            ["output", "checkpoints", MODEL_CHANNEL, CODE_DIR].map(PathBuf::from).into_iter();
        let outputs = spec.processing.iter().flat_map(|paths| paths.outputs.values().cloned());
        let job_dirs =
            job_dirs.chain(outputs).chain(self.channels.keys().map(|name| spec.channel_path(name)));
        let job_dirs: Vec<PathBuf> = job_dirs.map(|path| spec.folder.join(path)).collect();

        let image_opt_ml = Path::new(OPT_ML);
        let merge_result = fs::create_dir_all(image_opt_ml)
            .and_then(|()| mounts::merge_missing_entries(image_opt_ml, &spec.folder, &job_dirs));
        merge_result.map_err(file_error(image_opt_ml))
    }

    /// Adds the SageMaker and channel variables. `base_dir` is the path at which the process sees
    /// its `/opt/ml` folder.
    fn add_variables(
        &self,
        base_dir: &Path,
        argv: &[String],
        environment: &mut BTreeMap<String, OsString>,
        is_in_container: bool,
    ) {
        let spec = self.spec;
        let get_variable = |name: &str| {
            let inherited = || std::env::var_os(name).filter(|_| !is_in_container);
            environment.get(name).cloned().or_else(inherited).filter(|value| !value.is_empty())
        };
        let get_string_variable =
            |name: &str| get_variable(name).and_then(|value| value.into_string().ok());

        let toolkit_variables =
            variables::build_variables(&self.variable_inputs(base_dir, argv, &get_string_variable));
        if spec.code_dir.is_some() && spec.processing.is_none() && !spec.is_replica {
            let mut paths = base_dir.join(CODE_DIR).into_os_string();
            paths.extend(
                get_variable(PYTHON_PATH)
                    .into_iter()
                    .flat_map(|existing_paths| [":".into(), existing_paths]),
            );
            environment.insert(PYTHON_PATH.into(), paths);
        }
        environment.extend(toolkit_variables.into_iter().map(|(name, value)| (name, value.into())));

        for (name, source) in
            self.channels.iter().filter(|(name, _)| !spec.pipe_channels.contains(*name))
        {
            let mut path = base_dir.join(spec.channel_path(name));
            path.extend(source.file_name().filter(|_| source.is_file()));
            environment.insert(format!("CLUSTER_DATA_{}", variable_suffix(name)), path.into());
        }
    }

    fn variable_inputs<'a>(
        &'a self,
        base_dir: &'a Path,
        argv: &'a [String],
        get_variable: &dyn Fn(&str) -> Option<String>,
    ) -> variables::VariableInputs<'a> {
        let spec = self.spec;
        variables::VariableInputs {
            base_dir,
            argv,
            job_name: spec.request["TrainingJobName"].as_str().unwrap_or(&spec.job_name),
            hyperparameters: &self.hyperparameters,
            resource_config: spec.resource_config(),
            input_data_config: spec.input_data_config(self.channels),
            channels: self.channels.keys().map(|name| (&**name, spec.channel_path(name))).collect(),
            framework_module: get_variable("SAGEMAKER_TRAINING_MODULE"),
            region: get_variable("SAGEMAKER_REGION").or_else(|| get_variable("AWS_REGION")),
            gpus: spec.gpus,
            cpus: spec.cpus,
        }
    }
}

fn is_current_dir(folder: &Path) -> bool {
    folder.canonicalize().is_ok_and(|canonical| {
        std::env::current_dir().is_ok_and(|working_dir| working_dir == canonical)
    })
}

fn has_entries(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}
