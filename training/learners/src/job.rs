//! What a learner gets to know of its job.

use api_job::JobSpec;
use api_job::schema::AUTO;
use data::{Channel, LocalChannels};
use serde::de::DeserializeOwned;

use crate::error::LearnError;

/// A resolved job whose channels are on this host.
#[derive(Clone, Copy, Debug)]
pub struct Job<'a> {
    spec: &'a JobSpec,
    local: &'a LocalChannels,
}

impl<'a> Job<'a> {
    /// See [`JobSpec::resolve`].
    pub fn new(spec: &'a JobSpec, local: &'a LocalChannels) -> Self {
        Self { spec, local }
    }

    /// The seed of all random numbers.
    pub fn seed(&self) -> u64 {
        self.spec.seed
    }

    /// The number of lanes.
    pub fn lanes(&self) -> u32 {
        self.spec.batch.lanes.get()
    }

    /// The channel `train`.
    pub fn train(&self) -> Result<Channel<'a>, LearnError> {
        Ok(Channel::require(self.spec, self.local, "train")?)
    }

    /// Another channel, if the job has it.
    pub fn channel(&self, name: &'a str) -> Option<Channel<'a>> {
        Channel::find(self.spec, self.local, name)
    }

    /// The hyperparameters as the fields of a struct. One that is `auto` is absent: its field is an `Option`.
    pub fn settings<T: DeserializeOwned>(&self) -> Result<T, LearnError> {
        let values = self.spec.hyperparameters.iter();
        let values = values.map(|(name, value)| (name.clone(), serde_json::json!(value)));
        serde_json::from_value(values.filter(|(_, value)| value != AUTO).collect())
            .map_err(|error| format!("the hyperparameters cannot be read: {error}").into())
    }
}
