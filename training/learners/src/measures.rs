//! The quality of predictions, and its pictures. A tally holds only sums, so its size does not grow with the rows.

use std::ops::Range;

use api_job::picture::{Figure, Picture};

use crate::error::LearnError;
use crate::geometry::pieces;
use crate::lanes::Lanes;

/// Sums over rows. Pairs and lists of tallies are tallies, and so is a plain `f64`.
pub(crate) trait Tally: Clone + Sync {
    /// Shows all sums, in a fixed order.
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64]));
}

impl Tally for f64 {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        each(std::slice::from_mut(self));
    }
}

impl<A: Tally, B: Tally> Tally for (A, B) {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        self.0.visit(each);
        self.1.visit(each);
    }
}

impl<T: Tally> Tally for Vec<T> {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        self.iter_mut().for_each(|tally| tally.visit(each));
    }
}

/// Has the lanes `count` all `rows` into copies of an `empty` tally, at most `piece` rows in a call. Returns the total.
pub(crate) fn measure<T: Tally>(
    lanes: &mut Lanes<'_>,
    (rows, piece): (u64, u64),
    mut empty: T,
    count: impl Fn(Range<u64>, &mut T) -> Result<(), LearnError> + Sync,
) -> Result<T, LearnError> {
    let mut width = 0;
    empty.visit(&mut |sums| width += sums.len());
    let total = lanes.sum(width, |lane, all: &mut [f64]| {
        let (share, mut tally, mut at) = (lane.share(0..rows), empty.clone(), 0);
        pieces(share, piece as usize).try_for_each(|rows| count(rows, &mut tally))?;
        tally.visit(&mut |sums| {
            all[at..at + sums.len()].copy_from_slice(sums);
            at += sums.len();
        });
        Ok(())
    })?;
    let mut at = 0;
    empty.visit(&mut |sums| {
        sums.copy_from_slice(&total[at..at + sums.len()]);
        at += sums.len();
    });
    Ok(empty)
}

/// 0 if there is nothing to divide by, as in scikit-learn.
fn ratio(part: f64, whole: f64) -> f64 {
    if whole > 0.0 { part / whole } else { 0.0 }
}

/// The errors of a regression.
#[derive(Clone, Debug)]
pub(crate) struct Errors {
    /// Rows, squared errors and absolute errors.
    sums: [f64; 3],
    /// The picture shows one row in this many.
    stride: u64,
    points: Vec<[f64; 2]>,
}

impl Errors {
    const POINTS: u64 = 1000;

    /// For the rows `0..rows`.
    pub fn new(rows: u64) -> Self {
        let stride = rows.div_ceil(Self::POINTS).max(1);
        Self { sums: [0.0; 3], stride, points: vec![[0.0; 2]; rows.div_ceil(stride) as usize] }
    }

    /// Counts a row.
    pub fn add(&mut self, row: u64, predicted: f32, label: f32) {
        let error = f64::from(predicted) - f64::from(label);
        let [rows, squared, absolute] = self.sums;
        self.sums = [rows + 1.0, squared + error * error, absolute + error.abs()];
        if row.is_multiple_of(self.stride) {
            self.points[(row / self.stride) as usize] = [predicted.into(), label.into()];
        }
    }

    /// The mean squared error.
    pub fn mse(&self) -> f64 {
        ratio(self.sums[1], self.sums[0])
    }

    /// The mean absolute error.
    pub fn mae(&self) -> f64 {
        ratio(self.sums[2], self.sums[0])
    }

    /// Predictions against labels.
    pub fn picture(&self, channel: &str) -> Picture {
        let points = self.points.iter().map(|point| point.map(|value| value as f32)).collect();
        Picture { title: format!("Residuals on {channel}"), figure: Figure::Residuals { points } }
    }
}

impl Tally for Errors {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        each(&mut self.sums);
        each(self.points.as_flattened_mut());
    }
}

/// How one class was predicted.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Class {
    /// Its rows.
    pub rows: f64,
    /// The rows for which it was predicted.
    pub predicted: f64,
    /// The rows that are both.
    pub hits: f64,
}

impl Class {
    /// The share of its predictions that are right.
    pub fn precision(self) -> f64 {
        ratio(self.hits, self.predicted)
    }

    /// The share of its rows that were found.
    pub fn recall(self) -> f64 {
        ratio(self.hits, self.rows)
    }

    /// The harmonic mean of the two, in which recall counts `beta` times as much.
    pub fn f_beta(self, beta: f64) -> f64 {
        ratio((1.0 + beta * beta) * self.hits, beta * beta * self.rows + self.predicted)
    }
}

/// True classes against predicted ones.
#[derive(Clone, Debug)]
pub struct Confusion {
    /// The fields of each [`Class`].
    classes: Vec<[f64; 3]>,
    /// The matrix of the picture.
    cells: Vec<f64>,
}

impl Confusion {
    /// With more classes than this, the last row and column of the picture stand for all the rest.
    const SHOWN: usize = 50;

    /// For the classes `0..classes`.
    pub fn new(classes: usize) -> Self {
        let cells = vec![0.0; classes.min(Self::SHOWN).pow(2)];
        Self { classes: vec![[0.0; 3]; classes], cells }
    }

    /// Counts a row.
    pub fn add(&mut self, predicted: usize, label: usize) {
        self.classes[label][0] += 1.0;
        self.classes[predicted][1] += 1.0;
        self.classes[label][2] += f64::from(u8::from(predicted == label));
        let shown = self.classes.len().min(Self::SHOWN);
        self.cells[label.min(shown - 1) * shown + predicted.min(shown - 1)] += 1.0;
    }

    /// The share of rows that are predicted right.
    pub fn accuracy(&self) -> f64 {
        let total = |field: usize| self.classes.iter().map(|class| class[field]).sum();
        ratio(total(2), total(0))
    }

    /// One class, such as the positive one.
    pub(crate) fn class(&self, class: usize) -> Class {
        let [rows, predicted, hits] = self.classes[class];
        Class { rows, predicted, hits }
    }

    /// The mean of a measure over the classes that occur or are predicted: scikit-learn's `macro`.
    pub(crate) fn macro_mean(&self, of: impl Fn(Class) -> f64) -> f64 {
        let classes = (0..self.classes.len()).map(|class| self.class(class));
        let seen = classes.filter(|class| class.rows + class.predicted > 0.0);
        ratio(seen.clone().map(of).sum(), seen.count() as f64)
    }

    /// The confusion matrix.
    pub fn picture(&self, channel: &str, name: impl Fn(usize) -> String) -> Picture {
        let shown = self.classes.len().min(Self::SHOWN);
        let mut labels: Vec<String> = (0..shown).map(name).collect();
        if shown < self.classes.len() {
            labels[shown - 1] = "others".into();
        }
        let rows = self.cells.chunks(shown.max(1));
        let counts = rows.map(|row| row.iter().map(|&count| count as u64).collect()).collect();
        let figure = Figure::Confusion { labels, counts };
        Picture { title: format!("Confusion matrix on {channel}"), figure }
    }
}

impl Tally for Confusion {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        each(self.classes.as_flattened_mut());
        each(&mut self.cells);
    }
}

/// Histograms of the scores of negative and positive rows. Give it logits, not probabilities.
///
/// A bin is 0.2 % of its score wide, and at least 0.00012. Scores beyond ±4096 share the last bins.
#[derive(Clone, Debug)]
pub(crate) struct Ranking(Vec<[f64; 2]>);

impl Ranking {
    /// Bins on each side of 0: the leading bits of the magnitude plus [`Self::OFFSET`].
    const SIDE: usize = 16 << (23 - Self::SHIFT);
    const SHIFT: u32 = 14;
    const OFFSET: f32 = 0.0625;

    /// Without rows.
    pub fn new() -> Self {
        Self(vec![[0.0; 2]; 2 * Self::SIDE])
    }

    /// Counts a row.
    pub fn add(&mut self, score: f32, is_positive: bool) {
        let bits = (score.abs() + Self::OFFSET).to_bits() - Self::OFFSET.to_bits();
        let away = ((bits >> Self::SHIFT) as usize).min(Self::SIDE - 1);
        let bin = if score < 0.0 { Self::SIDE - 1 - away } else { Self::SIDE + away };
        self.0[bin][usize::from(is_positive)] += 1.0;
    }

    /// The score at which a bin begins.
    fn edge(bin: usize) -> f32 {
        let away = (bin.abs_diff(Self::SIDE) as u32) << Self::SHIFT;
        let magnitude = f32::from_bits(away + Self::OFFSET.to_bits()) - Self::OFFSET;
        if bin < Self::SIDE { -magnitude } else { magnitude }
    }

    /// The area under the ROC curve; absent unless both classes occur.
    pub fn auc(&self) -> Option<f64> {
        let (mut below, mut positives, mut pairs) = (0.0, 0.0, 0.0);
        for [negative, positive] in &self.0 {
            pairs += positive * (below + negative / 2.0);
            (below, positives) = (below + negative, positives + positive);
        }
        (below * positives > 0.0).then(|| pairs / (below * positives))
    }

    /// The threshold with the highest `merit`, and that merit. Rows that score above it are predicted positive.
    /// `merit` gets the positive class and the accuracy. Of equally good thresholds, the one nearest to 0 wins.
    pub fn best_threshold(&self, merit: impl Fn(Class, f64) -> f64) -> (f32, f64) {
        let [negatives, rows] = [0, 1].map(|side| self.0.iter().map(|bin| bin[side]).sum::<f64>());
        let mut class = Class { rows, predicted: negatives + rows, hits: rows };
        let (mut best, mut low) = ((0.0_f32, f64::NEG_INFINITY), None);
        let filled = self.0.iter().enumerate().filter(|(_, bin)| **bin != [0.0; 2]);
        for next in filled.map(Some).chain([None]) {
            let threshold = match (low, next.map(|(bin, _)| Self::edge(bin))) {
                (Some(low), Some(high)) => f32::midpoint(low, high),
                (None, high) => high.map_or(0.0, |high| (high - Self::OFFSET).min(0.0)),
                (Some(low), None) => f32::max(low, 0.0),
            };
            let right = negatives - (class.predicted - class.hits) + class.hits;
            let found = merit(class, ratio(right, negatives + rows));
            if found > best.1 || found == best.1 && threshold.abs() < best.0.abs() {
                best = (threshold, found);
            }
            if let Some((bin, [negative, positive])) = next {
                class.predicted -= negative + positive;
                class.hits -= positive;
                low = Some(Self::edge(bin + 1));
            }
        }
        best
    }
}

impl Tally for Ranking {
    fn visit(&mut self, each: &mut dyn FnMut(&mut [f64])) {
        each(self.0.as_flattened_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// The expected values are those of scikit-learn's `metrics`.
    #[test]
    fn measures_are_those_of_scikit_learn() {
        let empty = ((Errors::new(5000), Confusion::new(70)), Ranking::new());
        let tallies = measure(&mut Lanes::alone(3), (5000, 64), empty, |rows, tally| {
            for row in rows {
                let (label, noise) = (row * 7 % 60, row * row % 101);
                let predicted = if noise < 60 { label } else { (label + noise) % 65 };
                tally.0.0.add(row, predicted as f32, label as f32);
                tally.0.1.add(predicted as usize, label as usize);
                tally.1.add(predicted as f32 / 8.0 - 4.0, label >= 40);
            }
            Ok(())
        });
        let ((errors, confusion), ranking) = tallies.unwrap();
        let found = [
            errors.mse(),
            errors.mae(),
            confusion.accuracy(),
            confusion.macro_mean(Class::precision),
            confusion.macro_mean(Class::recall),
            confusion.macro_mean(|class| class.f_beta(2.0)),
            ranking.auc().unwrap(),
        ];
        let expected = [249.6332, 8.3476, 0.604, 0.5764547, 0.5575401, 0.5608396, 0.7660378];
        assert!(found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 1e-6), "{found:?}");
        let Figure::Confusion { labels, counts } =
            confusion.picture("test", |it| it.to_string()).figure
        else {
            panic!("a confusion matrix");
        };
        assert_eq!((labels[49].as_str(), counts.concat().iter().sum::<u64>()), ("others", 5000));
        assert_eq!((errors.points.len(), errors.points[1]), (1000, [35.0, 35.0]));
    }

    #[test]
    fn a_threshold_has_the_accuracy_that_is_claimed_and_no_other_is_better() {
        for seed in 0..200 {
            let (mut random, mut ranking) = (Random::new(seed, "test", &[]), Ranking::new());
            let rows: Vec<_> = (0..=seed % 20)
                .map(|_| (random.below(30) as f32 / 4.0 - 4.0, random.below(2) == 1))
                .collect();
            rows.iter().for_each(|&(score, label)| ranking.add(score, label));
            let accuracy = |threshold: f32| {
                let right = rows.iter().filter(|(score, label)| (*score > threshold) == *label);
                right.count() as f64 / rows.len() as f64
            };
            let (threshold, claimed) = ranking.best_threshold(|_, accuracy| accuracy);
            assert_eq!(accuracy(threshold), claimed, "{seed}");
            assert!(rows.iter().all(|(score, _)| accuracy(*score) <= claimed), "{seed}");
        }
    }
}
