//! The sections of a `cluster exec` plan that describe the host: mounts, users, caches and
//! networks.
//!
//! The worker defines their full types, next to the code that acts on them. A replica sees only the fields that it needs,
//! and passes the others on unchanged. `worker/src/exec/tests.rs` checks that both sides agree.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The traits that every section needs.
pub trait PlanSection: Clone + Debug + Serialize + DeserializeOwned {}

impl<T: Clone + Debug + Serialize + DeserializeOwned> PlanSection for T {}

/// Selects the type of each section of a plan.
pub trait PlanSections {
    /// A Python environment and its requirements.
    type PythonEnvironment: PlanSection;
    /// A module of the embedded Python package.
    type Module: PlanSection;
    /// The caches for packages that are installed in addition to a model's own packages.
    type ExtraPackages: PlanSection;
    /// The runner of a notebook.
    type Notebook: PlanSection;
    /// The layout of SageMaker's `/opt/ml`.
    type OptMl: PlanSection;
    /// A model in the object store.
    type StoredModel: PlanSection;
    /// An image and its mounts.
    type Container: PlanSection;
    /// The peers of `mpirun`.
    type Mpi: PlanSection;
    /// A cache folder of the host.
    type HostCache: PlanSection;
    /// The user and the permissions of a project.
    type Confinement: PlanSection;
    /// The credentials for calls to the cluster.
    type Client: PlanSection;
    /// The requirements that are saved with a model.
    type SavedRequirements: PlanSection;
    /// An isolated network.
    type Network: PlanSection;
    /// A private overlay of the working folder.
    type WorkingOverlay: PlanSection;
    /// The stored data that are protected from writes.
    type StoredData: PlanSection;
}

/// The section types used by a replica (a model server) and by its broker, the process that opens
/// store objects for a sandboxed replica.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaSections;

impl PlanSections for ReplicaSections {
    type PythonEnvironment = OpaqueFields;
    type Module = ModuleSection;
    type ExtraPackages = OpaqueFields;
    type Notebook = OpaqueFields;
    type OptMl = OptMlSection;
    type StoredModel = ModelSection;
    type Container = ContainerSection;
    type Mpi = OpaqueFields;
    type HostCache = PathBuf;
    type Confinement = OpaqueFields;
    type Client = OpaqueFields;
    type SavedRequirements = OpaqueFields;
    type Network = OpaqueFields;
    type WorkingOverlay = OpaqueFields;
    type StoredData = OpaqueFields;
}

/// Fields that only the worker reads.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OpaqueFields(Map<String, Value>);

/// A module of the embedded Python package.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModuleSection {
    /// The module's name within the package.
    pub name: String,
    #[serde(flatten)]
    worker_fields: OpaqueFields,
}

/// The layout of SageMaker's `/opt/ml`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OptMlSection {
    /// The host folder that the program sees as `/opt/ml`.
    pub folder: String,
    /// The host folder for the program's writes to overlays.
    pub changes: String,
    #[serde(flatten)]
    worker_fields: OpaqueFields,
}

/// A model in the object store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelSection {
    /// The key of the model's files.
    pub key: String,
    #[serde(flatten)]
    worker_fields: OpaqueFields,
}

/// An image and its mounts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ContainerSection {
    /// The image in which the program runs.
    pub image: ImageSection,
    /// The host folder for the program's writes to the image.
    pub changes: String,
    /// The program's environment variables.
    pub environment: BTreeMap<String, String>,
    #[serde(flatten)]
    worker_fields: OpaqueFields,
}

/// A container image.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImageSection {
    /// The image's name.
    pub name: String,
    #[serde(flatten)]
    worker_fields: OpaqueFields,
}
