//! The sample order of a streamed dataset: a pure function of the seed, the batch settings and the
//! position. It needs constant memory, and a resumed job can start anywhere without reading what
//! came before.
//!
//! In each epoch:
//!
//! 1. The dataset's chunks (short runs of consecutive samples) are shuffled.
//! 2. Each lane gets a consecutive part of the result, exactly as long as the lane needs. A rank
//!    computes whole lanes, so it fetches only its share, whatever the number of ranks.
//! 3. Each part is cut into *shuffle windows* of several chunks, and the samples within each window
//!    are shuffled.
//!
//! Any change to this order would break resumed jobs.

use std::ops::Range;

use learners::{RandomPermutation, SeededRng};

/// The number of chunks in the current windows of all lanes together.
const SHUFFLED_CHUNKS: u64 = 256;
/// With very many lanes, each window still has this many chunks.
const MIN_WINDOW_CHUNKS: u64 = 4;

/// Maps positions to samples.
///
/// A *position* counts the samples that the whole job has drawn, and a *draw* those of one lane.
/// With two lanes of three samples, draws 0 to 3 of lane 1 are the positions 3, 4, 5 and 9.
#[derive(Clone, Copy, Debug)]
pub struct StreamOrder {
    seed: u64,
    dataset_len: u64,
    chunk_samples: u64,
    lanes: u64,
    /// Samples per lane and step.
    lane_batch: u64,
    shuffled_chunks: u64,
}

/// Samples that one lane draws in random order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShuffleWindow {
    epoch: u64,
    draws: Range<u64>,
    /// The window's start in the epoch's sequence of shuffled chunks, in samples.
    offset: u64,
}

impl ShuffleWindow {
    fn len(&self) -> u64 {
        self.draws.end - self.draws.start
    }
}

impl StreamOrder {
    /// Creates the order. `dataset_len` and `chunk_samples` must be at least 1.
    pub fn new(
        seed: u64,
        dataset_len: u64,
        chunk_samples: u64,
        lanes: u64,
        lane_batch: u64,
    ) -> Self {
        Self {
            seed,
            dataset_len,
            chunk_samples,
            lanes,
            lane_batch,
            shuffled_chunks: SHUFFLED_CHUNKS,
        }
    }

    /// Shrinks the shuffle windows to `share / total` of their size.
    pub fn with_window_share(self, share: u64, total: u64) -> Self {
        Self { shuffled_chunks: SHUFFLED_CHUNKS * share / total, ..self }
    }

    /// Returns the samples that a lane gets in these draws.
    pub fn lane_samples(&self, lane: u64, draws: Range<u64>) -> Vec<u64> {
        let mut samples = Vec::with_capacity((draws.end - draws.start) as usize);
        for window in self.windows(lane, draws.clone()) {
            let window_seed =
                SeededRng::new(self.seed, "stream window", &[window.offset]).next_u64();
            let shuffle = RandomPermutation::new(window_seed, window.epoch, window.len());
            let chunk_at = self.chunk_order(window.epoch);

            for draw in draws.start.max(window.draws.start)..draws.end.min(window.draws.end) {
                let offset = window.offset + shuffle.item_at(draw - window.draws.start);
                let chunk = chunk_at(offset / self.chunk_samples);
                samples.push(chunk * self.chunk_samples + offset % self.chunk_samples);
            }
        }
        samples
    }

    /// Returns the windows that `lanes` need for their next draws, followed by those to prefetch.
    pub fn upcoming_windows(
        &self,
        lanes: &[u64],
        next_draws: impl Fn(u64) -> Range<u64>,
    ) -> Vec<ShuffleWindow> {
        let prefetched = self.window_samples().min(self.dataset_len / self.lanes);
        let windows = lanes.iter().flat_map(|lane| {
            let draws = next_draws(*lane);
            self.windows(*lane, draws.start..draws.end.max(draws.start + prefetched))
        });

        let mut windows = Vec::from_iter(windows);
        windows.sort_by_key(|window| window.draws.start);
        windows
    }

    /// Returns the chunks that hold a window's samples.
    pub fn chunks(&self, window: &ShuffleWindow) -> impl Iterator<Item = u64> + use<> {
        let first = window.offset / self.chunk_samples;
        let end = (window.offset + window.len()).div_ceil(self.chunk_samples);
        (first..end).map(self.chunk_order(window.epoch))
    }

    /// Returns a function from a place in the epoch to the chunk at that place. An incomplete last
    /// chunk stays last, so that all places start at a multiple of the chunk size.
    fn chunk_order(&self, epoch: u64) -> impl Fn(u64) -> u64 + use<> {
        let full_chunks = self.dataset_len / self.chunk_samples;
        let shuffle = RandomPermutation::new(self.seed, epoch, full_chunks);
        move |place| if place < full_chunks { shuffle.item_at(place) } else { place }
    }

    fn window_samples(&self) -> u64 {
        (self.shuffled_chunks / self.lanes).max(MIN_WINDOW_CHUNKS) * self.chunk_samples
    }

    /// Returns the windows that contain these draws of a lane.
    fn windows(&self, lane: u64, draws: Range<u64>) -> impl Iterator<Item = ShuffleWindow> {
        std::iter::successors(Some(self.window_at(lane, draws.start)), move |window| {
            (window.draws.end < draws.end).then(|| self.window_at(lane, window.draws.end))
        })
    }

    /// Returns the window that contains a draw. In each epoch, a lane's part follows those of the
    /// lanes before it.
    fn window_at(&self, lane: u64, draw: u64) -> ShuffleWindow {
        let step = draw / self.lane_batch;
        let position = (step * self.lanes + lane) * self.lane_batch + draw % self.lane_batch;
        let epoch = position / self.dataset_len;
        let epoch_start = epoch * self.dataset_len;
        let epoch_end = epoch_start + self.dataset_len;

        let epoch_draws = self.draws_before(lane, epoch_start)..self.draws_before(lane, epoch_end);
        let lane_offset =
            self.draws_of_lanes(lane, epoch_end) - self.draws_of_lanes(lane, epoch_start);

        let start = draw - (draw - epoch_draws.start) % self.window_samples();
        ShuffleWindow {
            epoch,
            draws: start..epoch_draws.end.min(start + self.window_samples()),
            offset: lane_offset + (start - epoch_draws.start),
        }
    }

    /// Counts the samples that `lane` draws before `position`.
    fn draws_before(&self, lane: u64, position: u64) -> u64 {
        self.draws_of_lanes(lane + 1, position) - self.draws_of_lanes(lane, position)
    }

    /// Counts the samples that the first `lane_count` lanes draw before `position`.
    fn draws_of_lanes(&self, lane_count: u64, position: u64) -> u64 {
        let global_batch = self.lanes * self.lane_batch;
        let per_step = lane_count * self.lane_batch;
        position / global_batch * per_step + (position % global_batch).min(per_step)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn order(dataset_len: u64, chunk_samples: u64) -> StreamOrder {
        StreamOrder::new(1, dataset_len, chunk_samples, 8, 16)
    }

    /// Returns the samples at positions that belong to one lane in one step.
    fn samples_at(order: &StreamOrder, first: u64, count: u64) -> Vec<u64> {
        let lane = first / order.lane_batch % order.lanes;
        let first_draw = order.draws_before(lane, first);
        order.lane_samples(lane, first_draw..first_draw + count)
    }

    fn step_samples(order: &StreamOrder, lanes: &[u64], step: u64) -> Vec<u64> {
        let first = |lane: &u64| (step * order.lanes + lane) * order.lane_batch;
        lanes.iter().flat_map(|lane| samples_at(order, first(lane), order.lane_batch)).collect()
    }

    fn held_chunks(order: &StreamOrder, lanes: &[u64], step: u64) -> BTreeSet<u64> {
        let draws = |_| step * order.lane_batch..(step + 1) * order.lane_batch;
        order.upcoming_windows(lanes, draws).iter().flat_map(|it| order.chunks(it)).collect()
    }

    #[test]
    fn every_epoch_has_every_sample_once_and_only_from_held_chunks() {
        let mut rng = SeededRng::new(1, "test", &[]);
        let mut up_to = |max: u64| 1 + rng.next_u64() % max;
        for seed in 0..200 {
            let order = StreamOrder {
                seed,
                dataset_len: up_to(if seed % 2 == 0 { 20 } else { 1500 }),
                chunk_samples: up_to(5),
                lanes: up_to(if seed % 3 == 0 { 100 } else { 8 }),
                lane_batch: up_to(30),
                shuffled_chunks: SHUFFLED_CHUNKS,
            };

            let mut drawn = Vec::new();
            for step in 0..(3 * order.dataset_len).div_ceil(order.lanes * order.lane_batch) {
                for lane in 0..order.lanes {
                    let held = held_chunks(&order, &[lane], step);
                    let samples = step_samples(&order, &[lane], step);
                    assert!(samples.iter().all(|it| held.contains(&(it / order.chunk_samples))));
                    drawn.extend(samples);
                }
            }

            let position = up_to(drawn.len() as u64) - 1;
            assert_eq!(samples_at(&order, position, 1), [drawn[position as usize]], "{order:?}");
            for epoch in drawn.chunks_exact_mut(order.dataset_len as usize) {
                epoch.sort_unstable();
                assert!(epoch.iter().copied().eq(0..order.dataset_len), "{order:?}");
            }
        }
    }

    #[test]
    fn the_order_never_changes() {
        assert_eq!(
            samples_at(&order(1 << 28, 64), 1 << 30, 4),
            [169_945_793, 66_312_115, 173_509_504, 5_477_236]
        );
    }

    #[test]
    fn memory_is_bounded_anywhere_in_a_huge_dataset() {
        let order = order((1 << 40) + 12_345, 64);
        for step in [0, 1, 777, 1 << 32, (1 << 33) + 90] {
            let held = held_chunks(&order, &Vec::from_iter(0..8), step).len() as u64;
            assert!((SHUFFLED_CHUNKS..=3 * SHUFFLED_CHUNKS).contains(&held), "{held}");
        }
    }

    #[test]
    fn batches_of_data_sorted_by_class_are_mixed() {
        let order = order(60_000, 23);
        let lanes = Vec::from_iter(0..8);
        let steps = 60_000 / 128;

        let mut chi_square = 0.0;
        for step in 0..steps {
            let mut counts = [0.0_f64; 10];
            step_samples(&order, &lanes, step)
                .iter()
                .for_each(|it| counts[*it as usize / 6000] += 1.0);
            chi_square += counts.iter().map(|count| (count - 12.8).powi(2) / 12.8).sum::<f64>();
        }

        // A full shuffle averages 9, and unshuffled data 1,152.
        assert!(chi_square / (steps as f64) < 18.0, "{chi_square}");
    }
}
