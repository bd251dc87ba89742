//! The mean and the spread of each feature and of the label, found by the first steps.

use std::ops::Range;

use super::{Data, Sample, Touched};
use crate::error::LearnError;
use crate::lanes::Lanes;
use crate::learner::Step;
use crate::state::Layout;

/// Some values.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moments {
    pub count: f64,
    pub mean: f64,
    pub variance: f64,
}

impl Moments {
    /// Of these values and others together (Chan, Golub and LeVeque, 1979).
    fn with(self, other: Self) -> Self {
        let count = self.count + other.count;
        let (share, distance) = (other.count / count, other.mean - self.mean);
        let within = (1.0 - share) * self.variance + share * other.variance;
        let variance = within + share * (1.0 - share) * distance * distance;
        Self { count, mean: self.mean + share * distance, variance }
    }

    /// With as many zeros as make `rows` values.
    pub fn padded(self, rows: u64) -> Self {
        // A count in the state is rounded, so a column without zeros can seem to have a few.
        let zeros = rows as f64 - self.count;
        let is_rounding = rows >> 24 > 0 && zeros < 1e-5 * rows as f64;
        if is_rounding { self } else { self.with(Self { count: zeros, ..Self::default() }) }
    }

    /// The root of the mean squared distance from `centre`; 0 if that is only rounding.
    pub fn spread(self, centre: f64) -> f64 {
        let spread = (self.variance + (self.mean - centre) * (self.mean - centre)).sqrt();
        if spread > 3e-7 * self.mean.abs() && spread > 1e-30 { spread } else { 0.0 }
    }
}

/// The part of the state that holds count, mean and standard deviation of each feature, and then of the label.
pub(crate) struct Statistics(Range<usize>);

impl Statistics {
    pub fn new(layout: &mut Layout, features: usize) -> Self {
        Self(layout.add("statistics", &[features + 1, 3]))
    }

    /// The values of a feature that are not 0.
    pub fn feature(&self, state: &[f32], feature: usize) -> Moments {
        let [count, mean, deviation] =
            [0, 1, 2].map(|at| f64::from(state[self.0.start + 3 * feature + at]));
        Moments { count, mean, variance: deviation * deviation }
    }

    pub fn label(&self, state: &[f32]) -> Moments {
        self.feature(state, self.0.len() / 3 - 1)
    }

    /// Counts some positions of a sample. After its last ones, `prepare` changes the state.
    pub fn scan<'a>(
        &'a self,
        (data, sample, positions): (&Data, &Sample, Range<u64>),
        lanes: &mut Lanes<'_>,
        prepare: impl FnOnce(&mut [f32]) + 'a,
    ) -> Result<Step<'a>, LearnError> {
        let (table, label) = (&data.train, data.train.features() as u32);
        let lists = lanes.gather(|lane| {
            let (mut sums, pieces) =
                (Touched::<f64>::new(3), sample.pieces(lane.share(positions.clone()), 64));
            let mut add = |key: u32, terms: [f64; 3]| {
                sums.at(key).iter_mut().zip(terms).for_each(|(sum, term)| *sum += term);
            };
            let mut columns =
                [(); 3].map(|()| vec![0.0; if data.is_dense() { table.features() } else { 0 }]);
            for piece in pieces {
                let labels = if data.is_dense() {
                    let (rows, [counts, totals, squares]) = (table.dense(&piece)?, &mut columns);
                    ops::vectorized!(for row in rows.values.chunks(rows.features) {
                        let sums = counts.iter_mut().zip(&mut *totals).zip(&mut *squares);
                        for (((count, total), square), &value) in sums.zip(row) {
                            *count += if value == 0.0 { 0.0 } else { 1.0 };
                            *total += f64::from(value);
                            *square += f64::from(value) * f64::from(value);
                        }
                    });
                    rows.labels
                } else {
                    let rows = table.sparse(&piece)?;
                    rows.keys
                        .iter()
                        .zip(rows.values)
                        .for_each(|(&key, value)| add(key, powers(value)));
                    rows.labels
                };
                labels.into_iter().for_each(|value| add(label, powers(value)));
            }
            for key in (0..columns[0].len()).filter(|&key| columns[0][key] > 0.0) {
                add(key as u32, columns.each_ref().map(|sums| sums[key]));
            }
            Ok(sums.into_list())
        })?;
        let is_last = positions.end == sample.rows;
        Ok(Step::new(positions.end - positions.start, 0.0, move |state| {
            for (key, sums) in Touched::merged(3, lists).iter() {
                let (count, mean) = (sums[0], sums[1] / sums[0]);
                let variance = (sums[2] / count - mean * mean).max(0.0);
                // Rounding must not give a constant a variance.
                let variance =
                    if variance > 1e-16 * count.min(1e4) * mean * mean { variance } else { 0.0 };
                let all = self.feature(state, key as usize).with(Moments { count, mean, variance });
                let stored = [all.count, all.mean, all.variance.sqrt()].map(|it| it as f32);
                state[self.0.start + 3 * key as usize..][..3].copy_from_slice(&stored);
            }
            if is_last {
                prepare(state);
            }
        }))
    }
}

fn powers(value: f32) -> [f64; 3] {
    [1.0, value.into(), f64::from(value) * f64::from(value)]
}
