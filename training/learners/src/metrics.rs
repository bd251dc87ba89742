//! Evaluation metrics and their charts. The accumulators hold only sums, so their size does not
//! grow with the row count.

use std::ops::Range;

use api_job::chart::{Figure, ModelChart};

use crate::error::LearnError;
use crate::geometry::split_range;
use crate::lanes::LaneExecutor;

/// A set of sums over rows. Also implemented for `f64`, and for pairs and vectors of accumulators.
pub(crate) trait MetricAccumulator: Clone + Sync {
    /// Calls `visitor` with all sums, in a fixed order.
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64]));
}

impl MetricAccumulator for f64 {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        visitor(std::slice::from_mut(self));
    }
}

impl<A: MetricAccumulator, B: MetricAccumulator> MetricAccumulator for (A, B) {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        self.0.visit_sums(visitor);
        self.1.visit_sums(visitor);
    }
}

impl<T: MetricAccumulator> MetricAccumulator for Vec<T> {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        self.iter_mut().for_each(|accumulator| accumulator.visit_sums(visitor));
    }
}

/// Accumulates a metric over the rows `0..rows` and returns the total. Each lane (parallel share of
/// the rows) starts from a copy of `initial`, which must be empty. `accumulate` receives at most
/// `chunk_rows` rows per call.
pub(crate) fn accumulate_over_rows<T: MetricAccumulator>(
    lanes: &mut LaneExecutor<'_>,
    rows: u64,
    chunk_rows: u64,
    initial: T,
    accumulate: impl Fn(Range<u64>, &mut T) -> Result<(), LearnError> + Sync,
) -> Result<T, LearnError> {
    accumulate_over_partitions(lanes, &[rows], chunk_rows, initial, accumulate)
}

/// Like [`accumulate_over_rows`], for a table or sample whose partitions have these row counts.
pub(crate) fn accumulate_over_partitions<T: MetricAccumulator>(
    lanes: &mut LaneExecutor<'_>,
    partition_rows: &[u64],
    chunk_rows: u64,
    mut initial: T,
    accumulate: impl Fn(Range<u64>, &mut T) -> Result<(), LearnError> + Sync,
) -> Result<T, LearnError> {
    let mut width = 0;
    initial.visit_sums(&mut |sums| width += sums.len());

    let total = lanes.sum(width, |lane, flat_sums: &mut [f64]| {
        let lane_rows = lane.partitioned_share(partition_rows, 0..partition_rows.iter().sum());
        let mut accumulator = initial.clone();
        let mut offset = 0;
        split_range(lane_rows, chunk_rows as usize)
            .try_for_each(|rows| accumulate(rows, &mut accumulator))?;
        accumulator.visit_sums(&mut |sums| {
            flat_sums[offset..offset + sums.len()].copy_from_slice(sums);
            offset += sums.len();
        });
        Ok(())
    })?;

    let mut offset = 0;
    initial.visit_sums(&mut |sums| {
        sums.copy_from_slice(&total[offset..offset + sums.len()]);
        offset += sums.len();
    });
    Ok(initial)
}

/// Divides, returning 0 if the denominator is 0, as scikit-learn does.
fn safe_ratio(numerator: f64, denominator: f64) -> f64 {
    if denominator > 0.0 { numerator / denominator } else { 0.0 }
}

/// Accumulates regression errors.
#[derive(Clone, Debug)]
pub(crate) struct RegressionErrors {
    /// The row count, and the sums of squared and of absolute errors.
    sums: [f64; 3],
    /// The chart plots one row in this many.
    stride: u64,
    points: Vec<[f64; 2]>,
}

impl RegressionErrors {
    const MAX_PLOTTED_POINTS: u64 = 1000;

    /// Creates an accumulator for the rows `0..rows`.
    pub fn new(rows: u64) -> Self {
        let stride = rows.div_ceil(Self::MAX_PLOTTED_POINTS).max(1);
        Self { sums: [0.0; 3], stride, points: vec![[0.0; 2]; rows.div_ceil(stride) as usize] }
    }

    /// Records one prediction.
    pub fn add(&mut self, row: u64, predicted: f32, label: f32) {
        let error = f64::from(predicted) - f64::from(label);
        let [rows, squared, absolute] = self.sums;
        self.sums = [rows + 1.0, squared + error * error, absolute + error.abs()];
        if row.is_multiple_of(self.stride) {
            self.points[(row / self.stride) as usize] = [predicted.into(), label.into()];
        }
    }

    /// Returns the mean squared error.
    pub fn mse(&self) -> f64 {
        safe_ratio(self.sums[1], self.sums[0])
    }

    /// Returns the mean absolute error.
    pub fn mae(&self) -> f64 {
        safe_ratio(self.sums[2], self.sums[0])
    }

    /// Plots predictions against labels.
    pub fn chart(&self, channel: &str) -> ModelChart {
        let points = self.points.iter().map(|point| point.map(|value| value as f32)).collect();
        ModelChart {
            title: format!("Residuals on {channel}"),
            figure: Figure::Residuals { points },
        }
    }
}

impl MetricAccumulator for RegressionErrors {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        visitor(&mut self.sums);
        visitor(self.points.as_flattened_mut());
    }
}

/// Prediction counts for one class.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ClassCounts {
    /// Rows whose label is this class.
    pub rows: f64,
    /// Rows predicted as this class.
    pub predicted: f64,
    /// Rows that are both labelled and predicted as this class.
    pub true_positives: f64,
}

impl ClassCounts {
    /// Returns the fraction of this class's predictions that are correct.
    pub fn precision(self) -> f64 {
        safe_ratio(self.true_positives, self.predicted)
    }

    /// Returns the fraction of this class's rows that were predicted correctly.
    pub fn recall(self) -> f64 {
        safe_ratio(self.true_positives, self.rows)
    }

    /// Returns the harmonic mean of precision and recall, with recall weighted `beta` times as
    /// much.
    pub fn f_beta(self, beta: f64) -> f64 {
        safe_ratio(
            (1.0 + beta * beta) * self.true_positives,
            beta * beta * self.rows + self.predicted,
        )
    }
}

/// Counts of true against predicted classes.
#[derive(Clone, Debug)]
pub struct ConfusionMatrix {
    /// For each class, `[labelled rows, predicted rows, true positives]`.
    classes: Vec<[f64; 3]>,
    /// The row-major matrix shown in the chart.
    cells: Vec<f64>,
}

impl ConfusionMatrix {
    /// With more classes than this, the chart's last row and column aggregate the rest.
    const MAX_PLOTTED_CLASSES: usize = 50;

    /// Creates an empty matrix for the classes `0..classes`.
    pub fn new(classes: usize) -> Self {
        let cells = vec![0.0; classes.min(Self::MAX_PLOTTED_CLASSES).pow(2)];
        Self { classes: vec![[0.0; 3]; classes], cells }
    }

    /// Records one prediction.
    pub fn add(&mut self, predicted: usize, label: usize) {
        self.classes[label][0] += 1.0;
        self.classes[predicted][1] += 1.0;
        self.classes[label][2] += f64::from(u8::from(predicted == label));

        let plotted_classes = self.classes.len().min(Self::MAX_PLOTTED_CLASSES);
        self.cells[label.min(plotted_classes - 1) * plotted_classes
            + predicted.min(plotted_classes - 1)] += 1.0;
    }

    /// Returns the fraction of correct predictions.
    pub fn accuracy(&self) -> f64 {
        let total = |field: usize| self.classes.iter().map(|class| class[field]).sum();
        safe_ratio(total(2), total(0))
    }

    /// Returns the counts for one class, such as the positive one.
    pub(crate) fn class(&self, class: usize) -> ClassCounts {
        let [rows, predicted, true_positives] = self.classes[class];
        ClassCounts { rows, predicted, true_positives }
    }

    /// Averages `metric` over the classes that occur or are predicted, like scikit-learn's `macro`.
    pub(crate) fn macro_mean(&self, metric: impl Fn(ClassCounts) -> f64) -> f64 {
        let classes = (0..self.classes.len()).map(|class| self.class(class));
        let active_classes = classes.filter(|class| class.rows + class.predicted > 0.0);
        safe_ratio(active_classes.clone().map(metric).sum(), active_classes.count() as f64)
    }

    /// Plots the confusion matrix.
    pub fn chart(&self, channel: &str, name: impl Fn(usize) -> String) -> ModelChart {
        let plotted_classes = self.classes.len().min(Self::MAX_PLOTTED_CLASSES);
        let mut labels: Vec<String> = (0..plotted_classes).map(name).collect();
        if plotted_classes < self.classes.len() {
            labels[plotted_classes - 1] = "others".into();
        }

        let rows = self.cells.chunks(plotted_classes.max(1));
        let counts = rows.map(|row| row.iter().map(|&count| count as u64).collect()).collect();
        let figure = Figure::Confusion { labels, counts };
        ModelChart { title: format!("Confusion matrix on {channel}"), figure }
    }
}

impl MetricAccumulator for ConfusionMatrix {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        visitor(self.classes.as_flattened_mut());
        visitor(&mut self.cells);
    }
}

/// Histograms of the scores of negative and positive rows. Scores should be logits, not
/// probabilities.
///
/// A bin is 0.2 % of its score wide, and at least 0.00012. Scores beyond ±4096 share the last bins.
#[derive(Clone, Debug)]
pub(crate) struct ScoreHistogram(Vec<[f64; 2]>);

impl ScoreHistogram {
    /// The bin count on each side of 0. A score's bin comes from the leading bits of the float
    /// `|score| + OFFSET`. The bins span 16 powers of two, and an f32 has 23 mantissa bits.
    const BINS_PER_SIDE: usize = 16 << (23 - Self::SHIFT);
    /// The number of low mantissa bits that binning ignores.
    const SHIFT: u32 = 14;
    /// Keeps the bins near 0 from becoming arbitrarily narrow.
    const OFFSET: f32 = 0.0625;

    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self(vec![[0.0; 2]; 2 * Self::BINS_PER_SIDE])
    }

    /// Records one row's score.
    pub fn add(&mut self, score: f32, is_positive: bool) {
        let bits = (score.abs() + Self::OFFSET).to_bits() - Self::OFFSET.to_bits();
        let bins_from_zero = ((bits >> Self::SHIFT) as usize).min(Self::BINS_PER_SIDE - 1);
        let bin = if score < 0.0 {
            Self::BINS_PER_SIDE - 1 - bins_from_zero
        } else {
            Self::BINS_PER_SIDE + bins_from_zero
        };
        self.0[bin][usize::from(is_positive)] += 1.0;
    }

    /// Returns the lowest score in `bin`.
    fn bin_start(bin: usize) -> f32 {
        let magnitude_bits = (bin.abs_diff(Self::BINS_PER_SIDE) as u32) << Self::SHIFT;
        let magnitude = f32::from_bits(magnitude_bits + Self::OFFSET.to_bits()) - Self::OFFSET;
        if bin < Self::BINS_PER_SIDE { -magnitude } else { magnitude }
    }

    /// Returns the area under the ROC curve, or `None` unless both classes occur.
    pub fn auc(&self) -> Option<f64> {
        let mut negatives_below = 0.0;
        let mut positives = 0.0;
        let mut ordered_pairs = 0.0;
        for [negative, positive] in &self.0 {
            ordered_pairs += positive * (negatives_below + negative / 2.0);
            negatives_below += negative;
            positives += positive;
        }
        (negatives_below * positives > 0.0).then(|| ordered_pairs / (negatives_below * positives))
    }

    /// Returns the threshold that maximizes `objective`, and that maximum. Scores above the
    /// threshold count as positive. `objective` receives the positive class's counts and the
    /// accuracy. Ties go to the threshold nearest 0.
    pub fn best_threshold(&self, objective: impl Fn(ClassCounts, f64) -> f64) -> (f32, f64) {
        let [negatives, positives] =
            [0, 1].map(|side| self.0.iter().map(|bin| bin[side]).sum::<f64>());
        let mut class = ClassCounts {
            rows: positives,
            predicted: negatives + positives,
            true_positives: positives,
        };
        let mut best = (0.0_f32, f64::NEG_INFINITY);
        let mut previous_bin_end = None;

        let nonempty_bins = self.0.iter().enumerate().filter(|(_, bin)| **bin != [0.0; 2]);
        for next in nonempty_bins.map(Some).chain([None]) {
            let threshold = match (previous_bin_end, next.map(|(bin, _)| Self::bin_start(bin))) {
                (Some(previous_bin_end), Some(next_bin_start)) => {
                    f32::midpoint(previous_bin_end, next_bin_start)
                }
                (None, next_bin_start) => next_bin_start
                    .map_or(0.0, |next_bin_start| (next_bin_start - Self::OFFSET).min(0.0)),
                (Some(previous_bin_end), None) => f32::max(previous_bin_end, 0.0),
            };

            let correct =
                negatives - (class.predicted - class.true_positives) + class.true_positives;
            let value = objective(class, safe_ratio(correct, negatives + positives));
            if value > best.1 || value == best.1 && threshold.abs() < best.0.abs() {
                best = (threshold, value);
            }

            if let Some((bin, [negative, positive])) = next {
                class.predicted -= negative + positive;
                class.true_positives -= positive;
                previous_bin_end = Some(Self::bin_start(bin + 1));
            }
        }
        best
    }
}

impl MetricAccumulator for ScoreHistogram {
    fn visit_sums(&mut self, visitor: &mut dyn FnMut(&mut [f64])) {
        visitor(self.0.as_flattened_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::SeededRng;

    /// The expected values come from `sklearn.metrics`.
    #[test]
    fn metrics_match_scikit_learn() {
        let initial =
            ((RegressionErrors::new(5000), ConfusionMatrix::new(70)), ScoreHistogram::new());
        let totals = accumulate_over_rows(
            &mut LaneExecutor::single_rank(3),
            5000,
            64,
            initial,
            |rows, accumulator| {
                let ((errors, confusion), histogram) = accumulator;
                for row in rows {
                    let label = row * 7 % 60;
                    let noise = row * row % 101;
                    let predicted = if noise < 60 { label } else { (label + noise) % 65 };
                    errors.add(row, predicted as f32, label as f32);
                    confusion.add(predicted as usize, label as usize);
                    histogram.add(predicted as f32 / 8.0 - 4.0, label >= 40);
                }
                Ok(())
            },
        );
        let ((errors, confusion), histogram) = totals.unwrap();

        let actual = [
            errors.mse(),
            errors.mae(),
            confusion.accuracy(),
            confusion.macro_mean(ClassCounts::precision),
            confusion.macro_mean(ClassCounts::recall),
            confusion.macro_mean(|class| class.f_beta(2.0)),
            histogram.auc().unwrap(),
        ];
        let expected = [249.6332, 8.3476, 0.604, 0.5764547, 0.5575401, 0.5608396, 0.7660378];
        assert!(actual.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-6), "{actual:?}");

        let Figure::Confusion { labels, counts } =
            confusion.chart("test", |it| it.to_string()).figure
        else {
            panic!("a confusion matrix");
        };
        assert_eq!((labels[49].as_str(), counts.concat().iter().sum::<u64>()), ("others", 5000));
        assert_eq!((errors.points.len(), errors.points[1]), (1000, [35.0, 35.0]));
    }

    #[test]
    fn best_threshold_is_optimal_and_reports_its_true_accuracy() {
        for seed in 0..200 {
            let mut rng = SeededRng::new(seed, "test", &[]);
            let mut histogram = ScoreHistogram::new();
            let rows: Vec<_> = (0..=seed % 20)
                .map(|_| (rng.below(30) as f32 / 4.0 - 4.0, rng.below(2) == 1))
                .collect();
            rows.iter().for_each(|&(score, label)| histogram.add(score, label));
            let accuracy = |threshold: f32| {
                let correct = rows.iter().filter(|(score, label)| (*score > threshold) == *label);
                correct.count() as f64 / rows.len() as f64
            };

            let (threshold, reported_accuracy) = histogram.best_threshold(|_, accuracy| accuracy);
            assert_eq!(accuracy(threshold), reported_accuracy, "{seed}");
            assert!(rows.iter().all(|(score, _)| accuracy(*score) <= reported_accuracy), "{seed}");
        }
    }
}
