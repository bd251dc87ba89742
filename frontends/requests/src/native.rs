//! What requests need from the numeric crates. The `cluster` program supplies it, so that an edit
//! to a kernel rebuilds neither this crate nor the console.

use api::JobSpec;
use api::resources::JobCapacity;
use api::schema::AlgorithmSchema;

use crate::error::Result;

/// The algorithms that are written in Rust, and the planner of their jobs.
pub trait NativeAlgorithms: Sync {
    /// Returns the schemas of the algorithms.
    fn schemas(&self) -> Vec<AlgorithmSchema>;

    /// Sets the hyperparameters that a job takes from its base model. `descriptor_json` is the
    /// content of that model's `model.json`.
    fn inherit_hyperparameters(&self, spec: &mut JobSpec, descriptor_json: &[u8]) -> Result<()>;

    /// Returns whether [`Self::plan`] needs to know the cluster's hardware for this job.
    fn depends_on_capacity(&self, spec: &JobSpec) -> bool;

    /// Chooses a job's device, batch split and parallelism. Returns notes about the choices.
    fn plan(&self, spec: &mut JobSpec, capacity: &JobCapacity) -> Result<Vec<String>>;

    /// Withdraws the choices of [`Self::plan`] that may not suit every value of the `varied` keys.
    /// Returns a note if anything changed.
    fn allow_varied_keys(&self, spec: &mut JobSpec, varied: &[&str]) -> Option<String>;
}
