//! Tests whether a noisy series is still decreasing.
//!
//! Compares the mean of the last quarter of the values with the mean of the quarter before. The
//! windows grow during training, because a loss decreases more and more slowly.
//!
//! A steep trend inflates the variance within a window, and so passes for noise. A second test
//! therefore uses only the order of the values, which makes it independent of their scale.

/// At this many blocks, adjacent pairs are merged.
const MAX_BLOCKS: usize = 512;
/// The series counts as flat only if its decrease is below the threshold by this many standard
/// errors. The test is repeated often, so the usual 2 would cause false alarms.
const MARGIN_STANDARD_ERRORS: f64 = 3.5;
/// Divided by the sample size and added to the margin, because small samples estimate noise poorly.
const SMALL_SAMPLE_PENALTY: f64 = 30.0;
/// The order of the values shows a trend if chance would produce it less often than this.
const ORDER_SIGNIFICANCE: f64 = 1e-5;

#[derive(Clone, Copy, Default)]
struct BlockStats {
    count: f64,
    sum: f64,
    sum_of_squares: f64,
}

impl BlockStats {
    fn combine(blocks: &[Self]) -> Self {
        let add = |total: Self, block: &Self| Self {
            count: total.count + block.count,
            sum: total.sum + block.sum,
            sum_of_squares: total.sum_of_squares + block.sum_of_squares,
        };
        blocks.iter().fold(Self::default(), add)
    }

    fn mean(self) -> f64 {
        self.sum / self.count
    }

    /// Returns the squared standard error of the mean.
    fn variance_of_mean(self) -> f64 {
        let squared_deviations = (self.sum_of_squares - self.sum * self.mean()).max(0.0);
        squared_deviations / (self.count - 1.0).max(1.0) / self.count
    }
}

/// The means of two consecutive windows.
#[derive(Clone, Copy)]
pub(super) struct WindowComparison {
    pub(super) previous_mean: f64,
    pub(super) recent_mean: f64,
    pub(super) window: u64,
    /// The largest decrease that noise could hide.
    margin: f64,
    /// Whether too many recent values lie above all previous ones for it to be chance.
    has_new_highs: bool,
    /// Whether too many recent values lie below all previous ones for it to be chance.
    has_new_lows: bool,
}

impl WindowComparison {
    /// Returns whether the mean fell by at most `percent`, even allowing for noise.
    pub(super) fn is_flat(self, percent: f64) -> bool {
        let hidden_decrease = if self.has_new_highs { 0.0 } else { self.margin };
        self.previous_mean - self.recent_mean + hidden_decrease
            <= self.previous_mean.abs() * percent / 100.0
    }

    /// Returns whether noise can explain the difference between the means.
    pub(super) fn is_within_noise(self) -> bool {
        let difference = (self.previous_mean - self.recent_mean).abs();
        difference <= self.margin && !self.has_new_highs && !self.has_new_lows
    }
}

/// Returns whether significantly many of `recent` exceed all of `previous` (Rosenbaum's test).
/// Both windows have the same length. A `sign` of -1 looks for lower values instead.
fn exceeds_significantly(previous: &[BlockStats], recent: &[BlockStats], sign: f64) -> bool {
    let signed_mean = |block: &BlockStats| sign * block.mean();
    let previous_extreme = previous.iter().map(signed_mean).fold(f64::NEG_INFINITY, f64::max);
    let exceeding_count = recent.iter().filter(|it| signed_mean(it) > previous_extreme).count();

    // Without a trend, every order of the blocks is equally likely.
    let length = recent.len();
    let chance: f64 = (0..exceeding_count)
        .map(|rank| (length - rank) as f64 / (2 * length - rank) as f64)
        .product();
    chance < ORDER_SIGNIFICANCE
}

#[derive(Default)]
pub(super) struct Trend {
    /// Each block summarizes 2^`merge_level` values.
    blocks: Vec<BlockStats>,
    merge_level: u32,
    open_block: BlockStats,
    first_step: Option<u64>,
}

impl Trend {
    /// Adds a finite value. Returns a comparison once there are two windows of at least `window`
    /// values.
    pub(super) fn add(&mut self, step: u64, value: f64, window: u64) -> Option<WindowComparison> {
        let start_step = *self.first_step.get_or_insert(step);
        self.open_block = BlockStats::combine(&[
            self.open_block,
            BlockStats { count: 1.0, sum: value, sum_of_squares: value * value },
        ]);
        if self.open_block.count < 2_f64.powi(self.merge_level.cast_signed()) {
            return None;
        }

        self.blocks.push(std::mem::take(&mut self.open_block));
        if self.blocks.len() == MAX_BLOCKS {
            self.blocks = self.blocks.chunks(2).map(BlockStats::combine).collect();
            self.merge_level += 1;
        }

        // A process resumed from a checkpoint has not seen the earlier steps, but they count toward
        // the window size.
        let history_scale =
            if step > start_step { step as f64 / (step - start_step) as f64 } else { 1.0 };
        let quarter = (self.blocks.len() as f64 * history_scale / 4.0) as usize;
        let window_blocks = quarter.max(window.div_ceil(1 << self.merge_level) as usize);
        let start = self.blocks.len().checked_sub(window_blocks.checked_mul(2)?)?;

        let (previous, recent) = self.blocks[start..].split_at(window_blocks);
        let has_new_highs = exceeds_significantly(previous, recent, 1.0);
        let has_new_lows = exceeds_significantly(previous, recent, -1.0);

        let previous = BlockStats::combine(previous);
        let recent = BlockStats::combine(recent);
        let margin = (MARGIN_STANDARD_ERRORS + SMALL_SAMPLE_PENALTY / recent.count)
            * (previous.variance_of_mean() + recent.variance_of_mean()).sqrt();
        Some(WindowComparison {
            previous_mean: previous.mean(),
            recent_mean: recent.mean(),
            window: recent.count as u64,
            margin,
            has_new_highs,
            has_new_lows,
        })
    }
}
