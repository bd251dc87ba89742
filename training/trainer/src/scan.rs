//! Reads a network's training data as one rank would, but without training: `cluster data scan`.

use std::time::{Duration, Instant};

use api::JobSpec;
use api::config::StoreSection;
use api::data_report::ChannelReport;
use collective::LaneTree;
use data::Dataset;
use ops::StepKey;

use crate::channels::open_task_with_cache;
use crate::error::TrainError;
use crate::train::sampler::{Sampler, prepare_validation, wait_for_samples};

/// What to read, and how fast.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// The data-parallel rank whose share is read.
    pub rank: u32,
    /// The number of data-parallel ranks.
    pub ranks: u32,
    /// The number of steps to skip, as a resumed job would.
    pub start_step: u64,
    /// How many steps to read. By default, all training and validation samples are read.
    pub steps: Option<u64>,
    /// The samples per second of a simulated model. The default is no limit.
    pub rate: Option<u32>,
}

/// What a scan has read, and how long that took.
#[derive(Clone, Debug, Default)]
pub struct ScanReport {
    /// The data report of each channel.
    pub channels: Vec<ChannelReport>,
    /// The size of the training set, without the samples that are held out for validation.
    pub training_samples: u64,
    /// Why the ranks together read more samples than the training set has, if they do.
    pub repeat_reason: Option<&'static str>,
    /// The number of steps.
    pub steps: u64,
    /// The number of samples that this rank read.
    pub samples: u64,
    /// The number of tokens in those samples.
    pub tokens: u64,
    /// The time until the first step's data were ready.
    pub startup: Duration,
    /// The time for the other steps.
    pub elapsed: Duration,
    /// The part of `elapsed` spent waiting for samples to be fetched and decoded.
    pub waiting: Duration,
    /// The part of `elapsed` spent on copying samples into tensors.
    pub batching: Duration,
}

/// Reads the data. Calls `on_step` with the numbers of finished and of all steps.
pub fn scan_data(
    spec: &JobSpec,
    store: &StoreSection,
    options: ScanOptions,
    on_step: &dyn Fn(u64, u64),
) -> Result<ScanReport, TrainError> {
    let ScanOptions { rank, ranks, start_step, .. } = options;
    let lane_count = spec.batch.lanes.get();
    if rank >= ranks || ranks > lane_count {
        return Err(TrainError::Job(format!(
            "--rank {rank} --ranks {ranks}: expected a rank below the number of ranks, and at most \
             batch.lanes = {lane_count} ranks"
        )));
    }

    let opened_at = Instant::now();
    let task = open_task_with_cache(spec, store, &store::scratch_dir().join("prepared-data"))?;
    let Some(problem) = task.network() else {
        return Err(TrainError::Job(format!("`{}` is not a built-in network", spec.algorithm)));
    };

    let dataset = &*problem.train;
    let lanes = Vec::from_iter(LaneTree::new(lane_count).lanes_of(rank, ranks).map(u64::from));
    let sampler = Sampler::new(spec, dataset, lanes.clone());
    let mut scanner = Scanner { spec, dataset, sampler, lanes, report: ScanReport::default() };
    let step_count =
        options.steps.unwrap_or(draws_to_see_all(dataset).div_ceil(spec.batch.global.get().into()));

    // Decoding uses as many threads as the pool in which it starts.
    let threads = spec.resources.threads_per_rank.get() as usize;
    let pool = rayon::ThreadPoolBuilder::new().num_threads(threads).build();
    let pool = pool.map_err(|error| TrainError::Job(format!("cannot start threads: {error}")))?;
    pool.install(|| scanner.read_step(start_step))?;
    scanner.report.startup = opened_at.elapsed();
    scanner.report.waiting = Duration::ZERO;
    scanner.report.batching = Duration::ZERO;

    let started_at = Instant::now();
    for finished_steps in 1..step_count {
        on_step(finished_steps, step_count);
        if let Some(rate) = options.rate {
            // A model cannot make up for the time that it has waited.
            let due = Duration::from_secs(scanner.report.samples) / rate + scanner.report.waiting;
            std::thread::sleep(due.saturating_sub(started_at.elapsed()));
        }
        scanner.read_step(start_step + finished_steps)?;
    }
    let report = ScanReport {
        elapsed: started_at.elapsed(),
        channels: task.reports(),
        training_samples: dataset.len(),
        repeat_reason: repeat_reason(dataset, step_count, spec.batch.global.get().into()),
        ..scanner.report
    };

    if let Some(validation) = &problem.validation
        && options.steps.is_none()
        && rank == 0
    {
        read_validation(&**validation, spec.batch.microbatch_size().into())?;
    }
    Ok(report)
}

/// Returns how many samples a job must draw to use up every source.
fn draws_to_see_all(dataset: &dyn Dataset) -> u64 {
    let sources = dataset.mixed_sources();
    let total_share: u64 = sources.iter().map(|source| source.share).sum();
    let draws =
        sources.iter().map(|it| it.dataset.len().saturating_mul(total_share).div_ceil(it.share));
    draws.max().unwrap_or(dataset.len())
}

fn repeat_reason(dataset: &dyn Dataset, step_count: u64, batch_size: u64) -> Option<&'static str> {
    if step_count.saturating_mul(batch_size) <= dataset.len() {
        None
    } else if !dataset.mixed_sources().is_empty() {
        Some("each source of a mixture starts over when it is used up")
    } else if step_count > dataset.len().div_ceil(batch_size) {
        Some("the steps cover more than one epoch")
    } else {
        Some("the last batch is filled from the next epoch")
    }
}

fn read_validation(dataset: &dyn Dataset, microbatch_size: u64) -> Result<(), TrainError> {
    for first in (0..dataset.len()).step_by(microbatch_size as usize) {
        let indices = Vec::from_iter(first..dataset.len().min(first + microbatch_size));
        prepare_validation(dataset, &indices);
        dataset.microbatch(&indices, None)?;
    }
    Ok(())
}

struct Scanner<'a> {
    spec: &'a JobSpec,
    dataset: &'a dyn Dataset,
    sampler: Sampler,
    lanes: Vec<u64>,
    report: ScanReport,
}

impl Scanner<'_> {
    fn read_step(&mut self, step: u64) -> Result<(), TrainError> {
        let batch = &self.spec.batch;
        let first_position = step * u64::from(batch.global.get());
        let size = u64::from(batch.microbatch_size());
        let per_lane = u64::from(batch.microbatches_per_lane());

        self.sampler.prepare_step(self.dataset, step);
        for microbatch in self.lanes.iter().flat_map(|lane| lane * per_lane..(lane + 1) * per_lane)
        {
            let indices = self.sampler.samples(first_position + microbatch * size, size);
            let requested_at = Instant::now();
            wait_for_samples(self.dataset, &indices, || false)?;

            let arrived_at = Instant::now();
            let key = StepKey { seed: self.spec.seed, step, microbatch };
            let tensors = self.dataset.microbatch(&indices, Some(key))?;

            self.report.waiting += arrived_at - requested_at;
            self.report.batching += arrived_at.elapsed();
            self.report.samples += tensors.samples;
            self.report.tokens += tensors.tokens;
        }

        self.report.steps += 1;
        Ok(())
    }
}
