//! The `[batch]` section, and the choice of lanes for a job that sets none.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::{JobSpec, PlanningMode, non_zero};

/// Default of `batch.lanes` on CPUs. Lanes are the equal parts into which each batch is split.
pub const DEFAULT_LANES: u32 = 8;
/// Largest `batch.lanes`.
pub const MAX_LANES: u32 = 1024;

/// Number of samples per step. The global batch is lanes × microbatches per lane × microbatch.
#[derive(Clone, Debug, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct BatchConfig {
    /// Samples per step over all ranks.
    pub global: NonZeroU32,
    /// Number of equal parts (lanes) of the batch. A rank computes one or more whole lanes. The
    /// lanes' gradients are always summed in the same order, so the result does not depend on the
    /// number of ranks.
    pub lanes: NonZeroU32,
    /// Samples that are computed at once. Defaults to global / lanes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub microbatch: Option<NonZeroU32>,
    /// Whether [`JobSpec::choose_lanes`] may still change `lanes`. This is not stored, so a
    /// submitted job keeps its lanes when it is resumed or rerun.
    #[serde(skip)]
    pub has_automatic_lanes: bool,
}

/// Ignores who chose the lanes, so that a job equals its stored copy.
impl PartialEq for BatchConfig {
    fn eq(&self, other: &Self) -> bool {
        let Self { global, lanes, microbatch, has_automatic_lanes: _ } = *self;
        (global, lanes, microbatch) == (other.global, other.lanes, other.microbatch)
    }
}

impl Default for BatchConfig {
    fn default() -> Self {
        Self {
            global: non_zero(64),
            lanes: non_zero(DEFAULT_LANES),
            microbatch: None,
            has_automatic_lanes: false,
        }
    }
}

impl BatchConfig {
    /// Returns the number of samples that are computed at once.
    pub fn microbatch_size(&self) -> u32 {
        self.microbatch.map_or(self.global.get() / self.lanes, NonZeroU32::get)
    }

    /// Returns the number of microbatches in one lane.
    pub fn microbatches_per_lane(&self) -> u32 {
        self.global.get() / self.lanes / self.microbatch_size().max(1)
    }

    /// Returns the number of microbatches per step.
    pub fn microbatches(&self) -> u32 {
        self.lanes.get() * self.microbatches_per_lane()
    }

    /// Raises automatic lanes to the most that the batch allows. The number does not depend on the
    /// ranks, so all jobs that outgrow the default have the same bits, and can resume on more ranks.
    pub fn maximize_automatic_lanes(&mut self) {
        if self.has_automatic_lanes
            && let Some(lanes) = (DEFAULT_LANES..=MAX_LANES).rfind(|lanes| self.splits_into(*lanes))
        {
            self.lanes = non_zero(lanes);
        }
    }

    /// Returns a note for the user if Cohort chose other lanes than the default.
    pub fn chosen_lanes_note(&self) -> Option<String> {
        let Self { global, lanes, .. } = self;
        let microbatch = self.microbatch_size();
        let problem = match self.splits_into(DEFAULT_LANES) {
            true => "are too few for these ranks",
            false => "do not split this batch evenly",
        };
        (self.has_automatic_lanes && lanes.get() != DEFAULT_LANES).then(|| {
            format!(
                "chose batch.lanes = {lanes} (batch.global = {global}, in microbatches of \
                 {microbatch}), because {DEFAULT_LANES} lanes {problem}. The \
                 result depends on the lanes: set them to get the same bits on any number of ranks"
            )
        })
    }

    /// Returns whether each of `lanes` lanes gets the same number of whole microbatches.
    pub fn splits_into(&self, lanes: u32) -> bool {
        let global = self.global.get();
        let microbatch = self.microbatch.map_or(1, NonZeroU32::get);
        global.is_multiple_of(lanes) && (global / lanes).is_multiple_of(microbatch)
    }
}

impl JobSpec {
    /// Chooses the lanes of a job that sets none, if the default does not divide its batch or is
    /// too few for its ranks.
    pub fn choose_lanes(&mut self) {
        let batch = &mut self.batch;
        if batch.has_automatic_lanes
            && !batch.splits_into(batch.lanes.get())
            && let Some(lanes) = (1..DEFAULT_LANES).rfind(|lanes| batch.splits_into(*lanes))
        {
            batch.lanes = non_zero(lanes);
        }

        let ranks = self.resources.ranks.max();
        let data_ranks = match self.parallel.plan {
            PlanningMode::Manual => ranks / self.parallel.model_parallel_size(),
            // The planner decides, because it may use the extra ranks to shard the model.
            PlanningMode::Auto
                if self.batch.splits_into(DEFAULT_LANES) || ranks <= DEFAULT_LANES =>
            {
                return;
            }
            PlanningMode::Auto => ranks,
        };
        if data_ranks > self.batch.lanes.get() {
            self.batch.maximize_automatic_lanes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::JobError;

    const JOB: &str = "name = 'a'\nalgorithm = 'transformer'";

    fn parse(text: &str, overrides: &str) -> Result<JobSpec, JobError> {
        let overrides = Vec::from_iter(overrides.split_whitespace().map(str::to_owned));
        JobSpec::parse(text, "job.toml", "/".as_ref(), &overrides)
    }

    #[test]
    fn lanes_change_only_if_the_default_does_not_work() {
        for (overrides, lanes) in [
            ("resources.ranks=8", 8),
            ("resources.ranks=16 parallel.tensor=2", 8),
            ("resources.ranks={min=2,max=17} parallel.pipeline=2", 8),
            ("resources.ranks=16 parallel.plan=auto", 8),
            ("batch.global=4", 4),
            ("batch.global=20", 5),
            ("batch.global=20 resources.ranks=5", 5),
            ("batch.global=20 resources.ranks=8 parallel.tensor=2", 5),
            ("batch.global=20 resources.ranks=8 parallel.plan=auto", 5),
            ("batch.global=20 resources.ranks=6", 20),
            ("batch.global=20 resources.ranks=8", 20),
            ("batch.microbatch=32", 2),
            ("resources.ranks=9", 64),
            ("resources.ranks={min=1,max=16}", 64),
            ("resources.ranks=16 batch.microbatch=2", 32),
            ("resources.ranks=10 batch.global=20", 20),
            ("resources.ranks=10 batch.global=20 parallel.plan=auto", 20),
            ("resources.ranks=256 batch.global=3000", 1000),
        ] {
            let batch = parse(JOB, overrides).expect(overrides).batch;
            assert_eq!(batch.lanes.get(), lanes, "{overrides}");
            assert_eq!(batch.chosen_lanes_note().is_some(), lanes != 8, "{overrides}");
        }
    }

    #[test]
    fn neither_the_batch_nor_explicit_lanes_change() {
        let error = parse(JOB, "resources.ranks=65").unwrap_err().to_string();
        assert!(error.contains("at most 64 ranks") && error.contains("batch.global"), "{error}");

        let explicit_job = format!("{JOB}\nbatch.lanes = 8");
        let error = parse(&explicit_job, "resources.ranks=16").unwrap_err().to_string();
        assert!(error.ends_with("at most 8 ranks, or more lanes"), "{error}");
    }

    #[test]
    fn resumed_and_rerun_jobs_keep_the_chosen_lanes() {
        let job = parse(JOB, "resources.ranks=16").unwrap();
        let resumed = job.with_overrides(&["resources.ranks=2".to_owned()]).unwrap();
        let rerun = parse(&toml::to_string(&job).unwrap(), "resources.ranks=2").unwrap();

        assert_eq!(resumed.batch, job.batch);
        assert_eq!(rerun.batch, job.batch);
    }
}
