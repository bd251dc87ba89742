//! Chooses a rank's training samples, and tells streamed datasets which of them it needs next.

use std::ops::Range;
use std::time::Duration;

use api::JobSpec;
use data::{Dataset, MixedSource, SampleStream, indices_within};
use learners::SeededRng;

use super::interrupted_error;
use super::mixing::MixingSchedule;
use super::order::SampleOrder;
use super::stream_order::{ShuffleWindow, StreamOrder};
use crate::error::TrainError;

/// How many chunks validation fetches ahead of the current microbatch.
const VALIDATION_CHUNKS_AHEAD: u64 = 32;
/// How many steps, including the current one, are fetched and decoded at least.
const PREPARED_STEPS: u64 = 2;
/// How often a rank that waits for data checks whether its process group was aborted.
pub(super) const ABORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The sample order of a training set.
pub(crate) enum Sampler {
    InMemory(SampleOrder),
    Streamed(StreamSampler),
}

/// Draws from one stream, or from a mixture of several.
pub(crate) struct StreamSampler {
    sources: Vec<SourceState>,
    schedule: MixingSchedule,
    /// The lanes that this rank computes.
    own_lanes: Vec<u64>,
    /// Samples per lane and step.
    lane_batch: u64,
    prepared_step: Option<u64>,
}

struct SourceState {
    order: StreamOrder,
    /// The number of the source's first sample within the dataset.
    first_sample: u64,
    held_windows: Vec<ShuffleWindow>,
}

/// A stream and its place within a dataset.
struct DatasetStream<'a> {
    stream: &'a dyn SampleStream,
    samples: Range<u64>,
    share: u64,
}

/// Returns a dataset's streams: none, its own, or those of its mixed sources.
fn streams_of<'a>(dataset: &'a dyn Dataset) -> Vec<DatasetStream<'a>> {
    if let Some(stream) = dataset.stream() {
        return vec![DatasetStream { stream, samples: 0..dataset.len(), share: 1 }];
    }

    let source_stream = |source: &'a MixedSource| DatasetStream {
        stream: source.dataset.stream().expect("channels with a weight are always streamed"),
        samples: source.samples.clone(),
        share: source.share,
    };
    dataset.mixed_sources().iter().map(source_stream).collect()
}

impl Sampler {
    pub(crate) fn new(spec: &JobSpec, dataset: &dyn Dataset, own_lanes: Vec<u64>) -> Self {
        match streams_of(dataset).as_slice() {
            [] => Self::InMemory(SampleOrder::new(spec.seed, dataset.len())),
            streams => Self::Streamed(StreamSampler::new(spec, streams, own_lanes)),
        }
    }

    /// Returns the samples at the job's positions `first..first + count`, which must belong to one
    /// lane in one step.
    pub(crate) fn samples(&mut self, first: u64, count: u64) -> Vec<u64> {
        match self {
            Self::InMemory(order) => order.samples(first, count),
            Self::Streamed(sampler) => sampler.samples(first, count),
        }
    }

    /// Starts fetching the samples for `step` and the following steps, and frees earlier ones.
    pub(crate) fn prepare_step(&mut self, dataset: &dyn Dataset, step: u64) {
        let Self::Streamed(sampler) = self else { return };
        if sampler.prepared_step.replace(step) != Some(step) {
            for (source_index, source) in streams_of(dataset).iter().enumerate() {
                sampler.prepare_source(source_index, source.stream, step);
            }
        }
    }
}

impl StreamSampler {
    fn new(spec: &JobSpec, streams: &[DatasetStream<'_>], own_lanes: Vec<u64>) -> Self {
        let lanes = u64::from(spec.batch.lanes.get());
        let lane_batch = u64::from(spec.batch.global.get()) / lanes;
        let shares = Vec::from_iter(streams.iter().map(|source| source.share));

        let source_state = |DatasetStream { stream, samples, share }: &DatasetStream<'_>| {
            let sample_count = samples.end - samples.start;
            let chunk_samples = stream.chunk_samples();
            let order = if streams.len() == 1 {
                StreamOrder::new(spec.seed, sample_count, chunk_samples, lanes, lane_batch)
            } else {
                // A mixed source has no fixed part of a batch, so it is dealt to the lanes one
                // sample at a time.
                let seed = SeededRng::new(spec.seed, "mixed source", &[samples.start]).next_u64();
                StreamOrder::new(seed, sample_count, chunk_samples, lanes, 1)
                    .with_window_share(*share, shares.iter().sum())
            };
            SourceState { order, first_sample: samples.start, held_windows: Vec::new() }
        };

        Self {
            sources: streams.iter().map(source_state).collect(),
            schedule: MixingSchedule { shares, lanes },
            own_lanes,
            lane_batch,
            prepared_step: None,
        }
    }

    fn samples(&self, first: u64, count: u64) -> Vec<u64> {
        let lane = first / self.lane_batch % self.schedule.lanes;
        let step = first / self.lane_batch / self.schedule.lanes;
        let first_draw = step * self.lane_batch + first % self.lane_batch;

        let mut samples = Vec::with_capacity(count as usize);
        for (source_index, state) in self.sources.iter().enumerate() {
            let draws =
                self.schedule.source_draws(source_index, lane, &(first_draw..first_draw + count));
            let source_samples = state.order.lane_samples(lane, draws);
            samples.extend(source_samples.iter().map(|sample| state.first_sample + sample));
        }
        samples
    }

    fn prepare_source(&mut self, source_index: usize, stream: &dyn SampleStream, step: u64) {
        let SourceState { order, held_windows, .. } = &mut self.sources[source_index];
        let steps = step..step + PREPARED_STEPS;
        let draws_in = |lane: u64, steps: Range<u64>| {
            let draws = steps.start * self.lane_batch..steps.end * self.lane_batch;
            self.schedule.source_draws(source_index, lane, &draws)
        };

        let windows = order.upcoming_windows(&self.own_lanes, |lane| draws_in(lane, steps.clone()));
        if windows != *held_windows {
            stream.hold_chunks(&Vec::from_iter(windows.iter().flat_map(|it| order.chunks(it))));
            *held_windows = windows;
        }

        let step_samples = |step: u64| {
            let lane_samples =
                |lane: &u64| order.lane_samples(*lane, draws_in(*lane, step..step + 1));
            Vec::from_iter(self.own_lanes.iter().flat_map(lane_samples))
        };
        stream.decode_ahead(&mut steps.flat_map(step_samples));
    }
}

/// Starts fetching the consecutive validation samples `indices`, and those that follow them.
pub(crate) fn prepare_validation(dataset: &dyn Dataset, indices: &[u64]) {
    for DatasetStream { stream, samples, .. } in streams_of(dataset) {
        let indices = indices_within(&samples, indices);
        let chunk_samples = stream.chunk_samples();
        let upcoming = indices.first().zip(indices.last()).map_or(0..0, |(first, last)| {
            let ahead = (VALIDATION_CHUNKS_AHEAD * chunk_samples).max(indices.len() as u64);
            *first..(samples.end - samples.start).min(last + 1 + ahead)
        });

        stream.hold_range(upcoming.clone());
        stream.decode_ahead(&mut upcoming.clone());
    }
}

/// Waits until the samples have arrived, however long the store is unavailable. Fails if the process
/// group is aborted meanwhile, so that this rank can join the next one with its state.
pub(crate) fn wait_for_samples(
    dataset: &dyn Dataset,
    indices: &[u64],
    is_aborted: impl Fn() -> bool,
) -> Result<(), TrainError> {
    for DatasetStream { stream, samples, .. } in streams_of(dataset) {
        let indices = indices_within(&samples, indices);
        while !stream.wait_for(&indices, ABORT_POLL_INTERVAL)? {
            if is_aborted() {
                return Err(interrupted_error());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mixed_source_repeats_only_after_it_is_used_up() {
        let source = |first_sample, sample_count| SourceState {
            order: StreamOrder::new(first_sample, sample_count, 3, 8, 1),
            first_sample,
            held_windows: Vec::new(),
        };
        let sampler = StreamSampler {
            sources: vec![source(0, 1000), source(1000, 100)],
            schedule: MixingSchedule { shares: vec![750_000, 250_000], lanes: 8 },
            own_lanes: Vec::new(),
            lane_batch: 4,
            prepared_step: None,
        };

        let mut uses = [0; 1100];
        for first in (0..800).step_by(2) {
            sampler.samples(first, 2).iter().for_each(|sample| uses[*sample as usize] += 1);
        }
        assert_eq!(uses[..1000].iter().filter(|count| **count == 1).count(), 600);
        assert_eq!(uses[1000..], [2; 100]);
    }
}
