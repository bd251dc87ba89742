//! The input of `cluster exec`. A worker builds the plan, and a replica may adjust it before it starts the program.

mod sections;

use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use self::sections::{
    ContainerSection, ImageSection, ModelSection, ModuleSection, OpaqueFields, OptMlSection,
    PlanSection, PlanSections, ReplicaSections,
};
use crate::config::StoreSection;
use crate::provenance::Packages;
use crate::spec::buckets::Selection;
use crate::units::ByteSize;

/// The program and what it needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct ExecPlan<S: PlanSections = ReplicaSections> {
    /// The program and its arguments, as for `docker run` if there is an image.
    pub argv: Vec<String>,
    /// Whether they can name folders, such as `$CLUSTER_MODEL_DIR`.
    #[serde(default)]
    pub expands_arguments: bool,
    /// Secret environment variables, or why there are none.
    pub secrets: Result<BTreeMap<String, String>, String>,
    /// The variables for MLflow, unless its image names another server.
    #[serde(default)]
    pub mlflow: BTreeMap<String, String>,
    /// The data channels: their names and addresses.
    pub channels: BTreeMap<String, String>,
    /// The rules by which some of these addresses select objects.
    #[serde(default)]
    pub selections: BTreeMap<String, Selection>,
    /// How to fetch them.
    pub store: StoreSection,
    /// The program's Python environment.
    pub python: Option<S::PythonEnvironment>,
    /// The module of our own that it runs.
    #[serde(default)]
    pub module: Option<S::Module>,
    /// For the packages that are added to those of its model.
    #[serde(default)]
    pub added: Option<S::Added>,
    /// Takes the place of these two if the program turns out to be a notebook.
    #[serde(default)]
    pub notebook: Option<S::Notebook>,
    /// The program's `/opt/ml`, if it follows SageMaker's conventions.
    pub opt_ml: Option<S::OptMl>,
    /// The model that it serves. It runs in the folder with the model's files.
    pub model: Option<S::StoredModel>,
    /// The image among whose files it runs.
    pub container: Option<S::Container>,
    /// The other processes if it is `mpirun`.
    pub mpi: Option<S::Mpi>,
    /// What the replica adds if it has started this process.
    pub replica: Option<Replica>,
    /// The digest of the packages of the run that it repeats.
    #[serde(default)]
    pub former_packages: Option<String>,
    /// The file in which it tells the worker what it has `Prepared`.
    #[serde(default)]
    pub prepared: Option<PathBuf>,
    /// The token for its setup markers; absent: no worker reads its output.
    #[serde(default)]
    pub setup_token: Option<String>,
    /// The folder for its `sitecustomize.py`.
    #[serde(default)]
    pub site: Option<PathBuf>,
    /// Whether it must not start without that file: the server of warm restarts would run the user's program.
    #[serde(default)]
    pub needs_site: bool,
    /// The copies of our Python package, which that file lets it import.
    #[serde(default)]
    pub package: Option<S::HostCache>,
    /// `worker.cache_size`.
    #[serde(default)]
    pub cache_size: Option<ByteSize>,
    /// How it gives up the rights of the worker, if roles are on.
    #[serde(default)]
    pub confinement: Option<S::Confinement>,
    /// The variables that it sets then.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// What it has fetched before.
    #[serde(default)]
    pub fetched: Option<Fetched>,
    /// The credentials of its task.
    #[serde(default)]
    pub client: Option<S::Client>,
    /// The packages that it copies for its model.
    #[serde(default)]
    pub kept: Option<S::Kept>,
    /// The folder with the many models of its replica, unless that is in its `/opt/ml`.
    #[serde(default)]
    pub models: Option<PathBuf>,
    /// The processes that it reaches, if it is isolated.
    #[serde(default)]
    pub network: Option<S::Network>,
    /// Its working folder, if other runs must not see what it writes there.
    #[serde(default)]
    pub working: Option<S::Working>,
    /// The data that it must not change for others.
    #[serde(default)]
    pub stored: Option<S::StoredData>,
    /// The container's name in a model with several containers. The replica puts it before each line of output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// A note that the replica logs when it starts this container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Whether `cluster serve` or `cluster predict` starts the program, without a worker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_standalone: bool,
}

/// What a program needs from the store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fetched {
    /// Where the data are.
    pub channels: BTreeMap<String, PathBuf>,
    /// The folder with the files of its model.
    pub model: Option<PathBuf>,
    /// The packages of the run that it repeats.
    pub former: Option<Packages>,
}

/// What a replica adds to the plan of its program.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Replica {
    /// An inherited pipe. When the program starts, it gets two bytes: the port of a server, or 0.
    pub pipe: RawFd,
    /// Whether the program answers HTTP requests itself.
    pub is_server: bool,
}

impl ExecPlan {
    /// The name of the embedded Python module that the program runs, if any.
    pub fn module_name(&self) -> Option<&str> {
        self.module.as_ref().map(|module| module.name.as_str())
    }
}

/// The plans of the programs that serve one model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ModelPlans {
    /// One entry for each container. A built-in model has no plan.
    Chain(Vec<Option<ExecPlan>>),
    /// The plan of the model's only program.
    Single(Box<ExecPlan>),
}

impl ModelPlans {
    /// The plan of the container at `index` of a chain.
    pub fn container(&self, index: usize) -> Option<&ExecPlan> {
        match self {
            Self::Chain(plans) => plans.get(index)?.as_ref(),
            Self::Single(_) => None,
        }
    }

    /// Lists all plans, in the order of the containers.
    pub fn into_plans(self) -> Vec<ExecPlan> {
        match self {
            Self::Chain(plans) => plans.into_iter().flatten().collect(),
            Self::Single(plan) => vec![*plan],
        }
    }
}
