//! The environment of a SageMaker job or endpoint: the folder `/opt/ml`, the variables `SM_*` and the host names `algo-1`,
//! `algo-2` and so on. Every process of a command is such a host.
//!
//! Source: "How Amazon SageMaker AI Provides Training Information" and "How Amazon SageMaker AI Processing Configures Input
//! and Output For Your Processing Container" in SageMaker's developer guide.

mod config;
mod data;
mod dropped;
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

use api::spec::command::ProcessingPaths;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use self::data::{Channel, Share};
use self::mounts::Layer;
use super::namespace::{self, bind};
use super::{ENVIRONMENT_VARIABLE, ExecError, MODEL, file_error, variable};

pub(crate) const OPT_ML: &str = "/opt/ml";
const CODE: &str = "code";
const SCRATCH: &str = "scratch";
const HOSTS: &str = "/etc/hosts";
const PYTHON_PATH: &str = "PYTHONPATH";

/// What the environment is made of.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OptMl {
    /// The name of the command.
    pub(crate) job: String,
    /// The request of SageMaker's API that has created it, or null.
    pub(crate) request: Value,
    /// What `hyperparameters.json` contains; absent: what the command line says.
    pub(crate) hyperparameters: Option<BTreeMap<String, String>>,
    /// Its further folders if it is a processing job.
    pub(crate) processing: Option<ProcessingPaths>,
    /// Whether it serves the channel with the model.
    pub(crate) is_replica: bool,
    /// The folder that becomes `/opt/ml`, for this process only. It contains what was saved before, and nothing else.
    pub(crate) folder: PathBuf,
    /// The channels that are named pipes.
    pub(crate) pipes: BTreeSet<String>,
    /// The channels of which this process gets a share of the files.
    pub(crate) sharded: BTreeSet<String>,
    /// The folder in which it runs.
    pub(crate) code: Option<PathBuf>,
    /// Whether that is a copy of the user's folder, which all processes on this host share.
    pub(crate) is_code_copied: bool,
    /// For what this process changes in folders that others use, too.
    pub(crate) changes: PathBuf,
    /// The folders of the cluster, which a job sees as they are.
    #[serde(default)]
    pub(crate) passed: Vec<PathBuf>,
    /// The number of this process, from 0.
    pub(crate) rank: u32,
    /// The address of each process.
    pub(crate) addresses: Vec<IpAddr>,
    /// The network interface with its address, if that does not exist yet.
    #[serde(default)]
    pub(crate) interface: Option<String>,
    /// Such as `ml.m5.large`.
    pub(crate) instance_type: String,
    /// Number of GPUs of this process.
    pub(crate) gpus: u32,
    /// Number of processor cores of this process.
    pub(crate) cpus: u32,
}

/// The folder when it only lacks its mounts.
pub(super) struct WrittenOptMl<'a> {
    of: &'a OptMl,
    /// What `hyperparameters.json` contains.
    hyperparameters: BTreeMap<String, String>,
    channels: &'a BTreeMap<String, PathBuf>,
    /// The channels that were not copied.
    layers: Vec<Layer>,
}

impl OptMl {
    /// Its `changes`, in the folder with all that its process changes.
    pub(crate) const CHANGES: &str = "mounts";

    /// Saves what a job has written to its private view of the host's folders, and returns a line for its log. It blocks.
    /// `changes`: all of its process. `runs`: the folder with those of the worker's runs.
    pub(crate) fn keep_dropped(changes: &Path, runs: &Path) -> Option<String> {
        let process = changes.strip_prefix(runs).ok()?.to_string_lossy().replace("/changes/", "-");
        let kept = runs.with_file_name("kept-files").join(process);
        dropped::keep(&changes.join(Self::CHANGES).join(SCRATCH), &kept)
    }

    /// Fills the folder.
    pub(super) fn write<'a>(
        &'a self,
        argv: &[String],
        channels: &'a BTreeMap<String, PathBuf>,
    ) -> Result<WrittenOptMl<'a>, ExecError> {
        let hyperparameters = self
            .hyperparameters
            .clone()
            .unwrap_or_else(|| api::spec::command::hyperparameters(argv));
        self.write_files(&hyperparameters, channels).map_err(file_error(&self.folder))?;
        let mut layers = Vec::new();
        for (name, from) in channels {
            layers.extend(self.provide(name, from).map_err(file_error(from))?);
        }
        Ok(WrittenOptMl { of: self, hyperparameters, channels, layers })
    }

    fn write_files(
        &self,
        hyperparameters: &BTreeMap<String, String>,
        channels: &BTreeMap<String, PathBuf>,
    ) -> io::Result<()> {
        let own = ["input/data", "output", MODEL].map(|name| self.folder.join(name));
        own.iter().chain([&self.changes]).try_for_each(fs::create_dir_all)?;
        for (path, content) in self.config_files(hyperparameters, channels) {
            let path = self.folder.join(path);
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            fs::write(path, content.to_string())?;
        }
        let names = self.addresses.iter().zip(1..);
        let names: String = names.map(|(address, at)| format!("{address} algo-{at}\n")).collect();
        let hosts = fs::read_to_string(HOSTS).unwrap_or_default() + "\n" + &names;
        fs::write(self.changes.join("hosts"), hosts)
    }

    /// Where a channel is, below `/opt/ml`.
    fn place(&self, channel: &str) -> PathBuf {
        match self.processing.as_ref().and_then(|paths| paths.inputs.get(channel)) {
            Some(path) => path.clone(),
            None if self.is_replica && channel == MODEL => MODEL.into(),
            None => Path::new("input/data").join(channel),
        }
    }

    /// Puts a channel in its place, or returns what must be mounted there.
    fn provide(&self, name: &str, from: &Path) -> io::Result<Option<Layer>> {
        let place = self.place(name);
        let share = self
            .sharded
            .contains(name)
            .then(|| Share { own: self.rank as usize, all: self.addresses.len().max(1) });
        let changes = self.changes.join("data").join(name);
        let channel = Channel { from, to: self.folder.join(&place), changes, share };
        if self.pipes.contains(name) {
            return channel.feed(&self.folder.join("output/failure")).map(|()| None);
        }
        if self.is_replica && name == MODEL {
            // The links in a model stay links: they could lead to any file of this host.
            return Ok(Some(Layer::new(from, channel.to, channel.changes)));
        }
        // A mount would hide the other folder, or hide the data from the worker.
        let overlaps = self.processing.iter().any(|paths| {
            let inputs = paths.inputs.iter().filter(|(other, _)| *other != name);
            let mut others = inputs.chain(&paths.outputs).map(|(_, path)| path);
            others.any(|other| other.starts_with(&place) || place.starts_with(other))
        });
        channel.provide(overlaps)
    }
}

impl WrittenOptMl<'_> {
    /// Shows the folder to this process as `/opt/ml`, and adds the variables to those of the program.
    /// `is_module`: the program is ours, and changes nothing in its packages but their bytecode, which is kept.
    pub(super) fn enter(
        self,
        argv: &[String],
        environment: &mut BTreeMap<String, OsString>,
        is_in_container: bool,
        is_module: bool,
    ) -> Result<(), ExecError> {
        let of = self.of;
        let here = std::env::current_dir().map_err(file_error(Path::new(".")))?;
        let is_here = |folder: &&PathBuf| is_current(folder);
        let runs_in = match self.channels.get(MODEL).filter(|_| of.is_replica) {
            Some(model) => Some(model).filter(is_here).map(|_| MODEL),
            None => of.code.as_ref().filter(|_| of.is_code_copied).filter(is_here).map(|_| CODE),
        };
        let private = if is_in_container { Ok(()) } else { namespace::ensure() };
        let python = environment.get(ENVIRONMENT_VARIABLE).map(Path::new).filter(|_| !is_module);
        let of_host = namespace::mounts_in(Path::new("/"));
        self.mount(python, private.is_ok(), is_in_container)?;
        // An image has all its files for itself.
        let is_job = !of.request.is_null() && !of.is_replica && !is_in_container;
        let mut is_in_root = false;
        if is_job {
            // What it has just mounted is its own already.
            let mut kept = namespace::mounts_in(Path::new("/"));
            kept.retain(|path| !of_host.contains(path));
            kept.extend(of.passed.iter().cloned());
            let changes = of.changes.join(SCRATCH);
            let needs_root = of.processing.is_some() && root::is_needed(argv, &of.folder);
            let can_mount = private.is_ok();
            is_in_root =
                scratch::provide(&changes, can_mount, needs_root, &kept, &of.request, environment)
                    .map_err(file_error(&changes))?;
        }
        let shown = private.and_then(|()| mounts::show(&of.folder, is_in_container));
        let shown = shown.and_then(|()| bind(&of.changes.join("hosts"), Path::new(HOSTS)));
        let base = match shown {
            Ok(()) => Path::new(OPT_ML),
            // Its output would be lost.
            Err(error) if of.processing.is_some() || is_in_container => {
                return Err(file_error(Path::new(OPT_ML))(error.into()));
            }
            Err(error) => {
                let shown = of.folder.display();
                eprintln!("cluster: this host allows no private {OPT_ML} ({error}); using {shown}");
                &of.folder
            }
        };
        // A mount may have covered it. In an image, `code` may be the image's own.
        let runs_in = runs_in.filter(|folder| !is_in_container || *folder == MODEL);
        // A job without a script would run in the worker's folder.
        let runs_in = runs_in.or((is_job && of.code.is_none()).then_some(CODE));
        let mut here = runs_in.map_or(here, |folder| base.join(folder));
        if is_in_root {
            eprintln!("cluster: the script unpacks to `..`, so it starts in /, as on SageMaker");
            here = "/".into();
        }
        std::env::set_current_dir(&here).map_err(file_error(&here))?;
        self.add_variables(base, argv, environment, is_in_container);
        Ok(())
    }

    /// Completes the folder. What this process changes in its data, code and packages does not change for others, as on an
    /// instance of its own.
    fn mount(
        &self,
        python: Option<&Path>,
        can_mount: bool,
        is_in_container: bool,
    ) -> Result<(), ExecError> {
        let of = self.of;
        let is_in_image =
            |name: &str| is_in_container && has_entries(&Path::new(OPT_ML).join(name));
        let copy = of.code.as_deref().filter(|_| of.is_code_copied);
        for (name, path) in [("source", copy), ("python", python)] {
            let Some(path) = path else { continue };
            let is_own =
                can_mount && namespace::overlay(path, &of.changes.join(name), path).is_ok();
            if !is_own && name == "python" && !of.is_replica {
                eprintln!(
                    "cluster: no overlay here, so later jobs find the packages that this one installs"
                );
            }
        }
        let code = of.folder.join(CODE);
        if !of.is_replica && !is_in_image(CODE) {
            fs::create_dir_all(&code).map_err(file_error(&code))?;
            let shown = match &of.code {
                Some(copy) if of.is_code_copied && can_mount => {
                    bind(copy, &code).map_err(io::Error::from)
                }
                // An image that starts in its own folder does not see the user's.
                Some(own) if !is_in_container || is_current(own) => {
                    Layer::new(own, code.clone(), of.changes.join(CODE)).show(of, can_mount)
                }
                _ => Ok(()),
            };
            shown.map_err(file_error(&code))?;
        }
        for layer in &self.layers {
            // A model without data leaves that of the image visible.
            if of.is_replica && !has_entries(&layer.from) && is_in_image(MODEL) {
                fs::remove_dir(&layer.to).map_err(file_error(&layer.to))?;
                continue;
            }
            layer.show(of, can_mount).map_err(file_error(&layer.from))?;
        }
        // The data are still at their own paths, too.
        let folder = of.folder.canonicalize().map_err(file_error(&of.folder))?;
        for (name, from) in self.channels.iter().filter(|_| can_mount) {
            let changes = of.changes.join("original").join(name);
            if from.canonicalize().is_ok_and(|from| !folder.starts_with(from))
                && (!from.is_dir() || namespace::overlay(from, &changes, from).is_err())
            {
                namespace::protect(from).map_err(|error| file_error(from)(error.into()))?;
            }
        }
        if !is_in_container {
            return Ok(());
        }
        let own = ["output", "checkpoints", MODEL, CODE].map(PathBuf::from).into_iter();
        let outputs = of.processing.iter().flat_map(|paths| paths.outputs.values().cloned());
        let own = own.chain(outputs).chain(self.channels.keys().map(|name| of.place(name)));
        let own: Vec<PathBuf> = own.map(|path| of.folder.join(path)).collect();
        let image = Path::new(OPT_ML);
        let added = fs::create_dir_all(image).and_then(|()| mounts::add(image, &of.folder, &own));
        added.map_err(file_error(image))
    }

    /// `base`: where the process finds the folder.
    fn add_variables(
        &self,
        base: &Path,
        argv: &[String],
        environment: &mut BTreeMap<String, OsString>,
        is_in_container: bool,
    ) {
        let of = self.of;
        let given = |name: &str| {
            let inherited = || std::env::var_os(name).filter(|_| !is_in_container);
            environment.get(name).cloned().or_else(inherited).filter(|value| !value.is_empty())
        };
        let text = |name: &str| given(name).and_then(|value| value.into_string().ok());
        let own = variables::of(&self.facts(base, argv, &text));
        if of.code.is_some() && of.processing.is_none() && !of.is_replica {
            let mut paths = base.join(CODE).into_os_string();
            paths.extend(given(PYTHON_PATH).into_iter().flat_map(|more| [":".into(), more]));
            environment.insert(PYTHON_PATH.into(), paths);
        }
        environment.extend(own.into_iter().map(|(name, value)| (name, value.into())));
        for (name, from) in self.channels.iter().filter(|(name, _)| !of.pipes.contains(*name)) {
            let mut path = base.join(of.place(name));
            path.extend(from.file_name().filter(|_| from.is_file()));
            environment.insert(format!("CLUSTER_DATA_{}", variable(name)), path.into());
        }
    }

    fn facts<'a>(
        &'a self,
        base: &'a Path,
        argv: &'a [String],
        given: &dyn Fn(&str) -> Option<String>,
    ) -> variables::Facts<'a> {
        let of = self.of;
        variables::Facts {
            base,
            argv,
            job: of.request["TrainingJobName"].as_str().unwrap_or(&of.job),
            hyperparameters: &self.hyperparameters,
            resources: of.resources(),
            input_data: of.input_data(self.channels),
            channels: self.channels.keys().map(|name| (&**name, of.place(name))).collect(),
            framework_module: given("SAGEMAKER_TRAINING_MODULE"),
            region: given("SAGEMAKER_REGION").or_else(|| given("AWS_REGION")),
            gpus: of.gpus,
            cpus: of.cpus,
        }
    }
}

fn is_current(folder: &Path) -> bool {
    folder.canonicalize().is_ok_and(|found| std::env::current_dir().is_ok_and(|here| here == found))
}

fn has_entries(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}
