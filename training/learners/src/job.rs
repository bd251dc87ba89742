//! Gives a built-in algorithm access to its job's seed, input channels and hyperparameters.

use api_job::JobSpec;
use api_job::schema::AUTO;
use data::{Channel, LocalChannels};
use serde::de::DeserializeOwned;
use tables::{Table, TargetKind};

use crate::error::LearnError;

/// A job on several ranks is advised to stream a table with this many nonzero values.
const LARGE_TABLE_VALUES: u64 = 50_000_000;
const STREAMING_HINT: &str = "every rank reads this whole table: in a new job, set `stream = true` \
    on the channel to divide it among the ranks";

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

    /// Reads the `train` channel as a table.
    pub(crate) fn open_train_table(&self, target: TargetKind) -> Result<Table, LearnError> {
        let channel = self.train_channel()?;
        let mut table =
            Table::open_for_lanes(&channel, &self.settings()?, target, self.lane_count())?;

        let has_several_ranks = self.spec.resources.ranks.max() > 1;
        // Every k-NN rank needs the whole sample, which is often the whole table.
        let streaming_helps = has_several_ranks && self.spec.algorithm != "knn";
        if streaming_helps && !table.is_streamed() && table.nonzeros() >= LARGE_TABLE_VALUES {
            table.report_mut().notes.push(STREAMING_HINT.into());
        }
        Ok(table)
    }

    /// Reads an optional channel as a table with the features of `train`.
    pub(crate) fn open_held_out_table(
        &self,
        name: &'a str,
        train: &Table,
    ) -> Result<Option<Table>, LearnError> {
        let Some(channel) = self.channel(name) else { return Ok(None) };
        Ok(Some(Table::open_held_out_for_lanes(&channel, train.preprocessor(), self.lane_count())?))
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
