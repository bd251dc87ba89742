//! Validates a job's settings against each other and against its algorithm's schema.

use super::{
    BatchConfig, CheckpointPolicy, DeviceKind, DivergencePolicy, ElasticRange, EvaluationConfig,
    JobError, JobSpec, KeepBest, MAX_LANES, ParallelConfig, PlanningMode, Precision, RankCount,
};
use crate::schema::{AlgorithmSchema, Engine};
use crate::units::TimeSpan;
use crate::{channel, document};

/// The lower bound of `stop.max_wait`. Starting a job takes some time even when slots are free.
const SHORTEST_MAX_WAIT: TimeSpan = TimeSpan::seconds(1);

impl JobSpec {
    /// Checks all rules that do not depend on the algorithm.
    pub fn validate(&self) -> Result<(), JobError> {
        let fail = |message: String| Err(JobError::InvalidValue(message));
        let ranks = self.resources.ranks.max();
        // Lanes are the equal parts into which each batch is split.
        let lanes = self.batch.lanes.get();

        if let RankCount::Elastic(ElasticRange { min, max }) = self.resources.ranks
            && min > max
        {
            return fail(format!(
                "resources.ranks.min = {min} is more than resources.ranks.max = {max}"
            ));
        }
        let precision = self.resources.precision;
        if precision == Precision::Fp8 && self.algorithm != "transformer" {
            return fail(format!(
                "resources.precision = \"fp8\" is for the algorithm `transformer`, not `{}`: use \
                 \"bf16\"",
                self.algorithm
            ));
        }
        // An omitted device is checked once it has been chosen.
        if matches!(precision, Precision::Tf32 | Precision::Fp8)
            && self.resources.device != DeviceKind::Cuda
            && !self.unset.device
        {
            return fail(format!(
                "resources.precision = \"{precision}\" needs resources.device = \"cuda\"; the CPU \
                 supports \"f32\" and \"bf16\""
            ));
        }

        let global_batch = self.batch.global.get();
        if lanes > MAX_LANES {
            return fail(format!("batch.lanes = {lanes}, expected at most {MAX_LANES}"));
        }

        self.queue.check().map_err(|error| JobError::InvalidValue(format!("[queue]: {error}")))?;
        self.parallel.check(self.resources.ranks).map_err(JobError::InvalidValue)?;

        let model_parallel_size = self.parallel.model_parallel_size();
        if ranks / model_parallel_size > lanes && self.parallel.plan == PlanningMode::Manual {
            let max_ranks = lanes * model_parallel_size;
            let alternative = match self.batch.has_automatic_lanes && lanes < MAX_LANES {
                true => {
                    format!("a batch with more microbatches than batch.global = {global_batch} has")
                }
                false => "more lanes".to_owned(),
            };
            return Err(JobError::TooFewLanes { ranks, lanes, max_ranks, alternative });
        }

        if !global_batch.is_multiple_of(lanes) {
            return fail(format!(
                "batch.global = {global_batch} is not a multiple of batch.lanes = {lanes}"
            ));
        }

        let samples_per_lane = global_batch / lanes;
        let microbatch = self.batch.microbatch_size();
        if !samples_per_lane.is_multiple_of(microbatch) {
            return fail(format!(
                "batch.microbatch = {microbatch} does not divide {samples_per_lane}, the number of samples per \
                 lane (batch.global = {global_batch} / batch.lanes = {lanes})"
            ));
        }

        let CheckpointPolicy { every_steps, keep_every_steps, .. } = self.checkpoint;
        if let Some(KeepBest { metric, .. }) = &self.checkpoint.keep_best {
            let evaluation_interval = self.evaluate.every_steps;
            let is_validation_metric = metric.starts_with("validation:");
            if every_steps == 0 || (is_validation_metric && evaluation_interval == 0) {
                return fail(format!(
                    "checkpoint.keep_best needs several checkpoints with the metric `{metric}`, but \
                     checkpoint.every_steps = {every_steps} and evaluate.every_steps = \
                     {evaluation_interval}; 0 means that there is only one, at the end"
                ));
            }
            if !["validation:", "train:"].iter().any(|group| metric.starts_with(group)) {
                return fail(format!(
                    "checkpoint.keep_best.metric = `{metric}`: expected a metric such as \
                     `validation:loss` or `train:loss`"
                ));
            }
        }

        if keep_every_steps > 0
            && (every_steps == 0 || !keep_every_steps.is_multiple_of(every_steps))
        {
            return fail(format!(
                "checkpoint.keep_every_steps = {keep_every_steps} must be a multiple of \
                 checkpoint.every_steps = {every_steps}"
            ));
        }

        if self.stop.max_steps == Some(0) || self.stop.max_epochs == Some(0) {
            return fail("stop.max_steps and stop.max_epochs must be at least 1".into());
        }
        if let Some(wait) = self.stop.max_wait.filter(|wait| *wait < SHORTEST_MAX_WAIT) {
            return fail(format!(
                "stop.max_wait = {wait}: expected at least {SHORTEST_MAX_WAIT}, such as \"2h\", \
                 because it takes some time to start a job. Remove the line to wait indefinitely"
            ));
        }

        for (name, channel) in &self.channels {
            channel::validate_uri(&channel.uri)
                .map_err(|problem| invalid_uri_error(name, &channel.uri, &problem))?;
        }
        self.metric_watch().validate().map_err(|error| JobError::InvalidValue(error.to_string()))
    }

    /// Adds the default hyperparameters, and checks the job against the algorithm's schema.
    pub fn resolve(&mut self, schema: &AlgorithmSchema) -> Result<(), JobError> {
        self.hyperparameters = schema.resolve(&self.hyperparameters)?;
        schema.check_channels(&self.channels)?;
        channel::check_weights(&self.channels, schema.can_mix_channels())
            .map_err(JobError::InvalidValue)?;
        self.check_engine(schema).map_err(JobError::InvalidValue)?;
        self.check_best_metric(schema)
    }

    /// Checks that a neural network has a stop condition, and that other algorithms use no
    /// network-only settings.
    fn check_engine(
        &self,
        AlgorithmSchema { name, engine, .. }: &AlgorithmSchema,
    ) -> Result<(), String> {
        let Self { batch, resources, stop, .. } = self;
        if *engine == Engine::Network {
            return match stop.max_steps.or(stop.max_epochs) {
                Some(_) => Ok(()),
                None => {
                    Err("the job would never end: set stop.max_steps or stop.max_epochs".into())
                }
            };
        }

        // A learner is a built-in algorithm with its own loss and update rule. It runs only on the
        // CPU.
        let is_learner = *engine == Engine::Learner;
        let network_only_settings = [
            ("batch.global", batch.global != BatchConfig::default().global),
            ("batch.microbatch", batch.microbatch.is_some()),
            ("stop.max_epochs", stop.max_epochs.is_some()),
            ("stop.divergence", stop.divergence != DivergencePolicy::Stop),
            ("evaluate.every_steps", self.evaluate != EvaluationConfig::default()),
            ("checkpoint.keep_best", self.checkpoint.keep_best.is_some()),
            ("[output]", self.output.requests_shards()),
            ("resources.precision", resources.precision != Precision::F32),
            ("resources.device", is_learner && resources.device != DeviceKind::Cpu),
            (
                // Set if anything other than `determinism` differs from its default.
                "[parallel]",
                ParallelConfig {
                    determinism: self.parallel.determinism,
                    ..ParallelConfig::default()
                } != self.parallel,
            ),
        ];

        match network_only_settings.into_iter().find(|(_, is_set)| *is_set) {
            Some((key, _)) => Err(format!(
                "`{name}` does not use {key}: remove it. `cluster algorithms {name}` lists its \
                 hyperparameters, which also set the batch size and epochs"
            )),
            None => Ok(()),
        }
    }

    /// Checks that the job reports the metric by which the best checkpoints are kept.
    fn check_best_metric(&self, schema: &AlgorithmSchema) -> Result<(), JobError> {
        let Some(KeepBest { metric, .. }) = &self.checkpoint.keep_best else { return Ok(()) };

        let has_validation_data = self.has_validation_data();
        let metric_names = schema.metrics.iter().map(|it| it.name.as_str());
        let (validation_metrics, other_metrics): (Vec<&str>, Vec<&str>) =
            metric_names.partition(|name| name.starts_with("validation:"));
        let available_metrics = if has_validation_data {
            [&other_metrics[..], &validation_metrics].concat()
        } else {
            other_metrics
        };
        if available_metrics.contains(&metric.as_str()) {
            return Ok(());
        }

        let problem = match validation_metrics.contains(&metric.as_str()) {
            true => format!(
                "checkpoint.keep_best.metric = `{metric}`, but the job has no validation data: set \
                 channels.validation or hyperparameters.validation_fraction, or choose one of {}",
                available_metrics.join(", ")
            ),
            false => document::unknown_name_message(
                "checkpoint.keep_best.metric",
                metric,
                &available_metrics,
            ),
        };
        Err(JobError::InvalidValue(problem))
    }
}

pub(super) fn invalid_uri_error(channel: &str, uri: &str, problem: &str) -> JobError {
    JobError::InvalidValue(format!("channels.{channel}.uri = `{uri}`: {problem}"))
}
