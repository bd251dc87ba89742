//! Gives a built-in algorithm access to its job's seed, input channels and hyperparameters.

use api_job::JobSpec;
use api_job::schema::AUTO;
use data::{Channel, LocalChannels};
use serde::de::DeserializeOwned;

use crate::error::LearnError;

/// A resolved job whose channels are on this host.
#[derive(Clone, Copy, Debug)]
pub struct JobContext<'a> {
    spec: &'a JobSpec,
    local_paths: &'a LocalChannels,
}

impl<'a> JobContext<'a> {
    /// Wraps a spec that has been through [`JobSpec::resolve`].
    pub fn new(spec: &'a JobSpec, local_paths: &'a LocalChannels) -> Self {
        Self { spec, local_paths }
    }

    /// Returns the seed for all randomness in the job.
    pub fn seed(&self) -> u64 {
        self.spec.seed
    }

    /// Returns the number of lanes: the fixed shares into which each step's work is split.
    pub fn lane_count(&self) -> u32 {
        self.spec.batch.lanes.get()
    }

    /// Returns the required `train` channel.
    pub fn train_channel(&self) -> Result<Channel<'a>, LearnError> {
        Ok(Channel::require(self.spec, self.local_paths, "train")?)
    }

    /// Returns an optional channel, if the job has it.
    pub fn channel(&self, name: &'a str) -> Option<Channel<'a>> {
        Channel::find(self.spec, self.local_paths, name)
    }

    /// Deserializes the hyperparameters into a struct. Values set to `auto` are omitted, so their
    /// fields must be `Option`s.
    pub fn settings<T: DeserializeOwned>(&self) -> Result<T, LearnError> {
        let values = self.spec.hyperparameters.iter();
        let values = values.map(|(name, value)| (name.clone(), serde_json::json!(value)));
        serde_json::from_value(values.filter(|(_, value)| value != AUTO).collect())
            .map_err(|error| format!("the hyperparameters cannot be read: {error}").into())
    }
}
