//! Computes the mean and standard deviation of each feature and of the label, during the first
//! training steps.

use std::ops::Range;

use super::{RowSample, SparseSums, SupervisedData};
use crate::error::LearnError;
use crate::lanes::LaneExecutor;
use crate::learner::StepOutcome;
use crate::state::StateLayout;

/// The count, mean and variance of a set of values.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Moments {
    pub count: f64,
    pub mean: f64,
    pub variance: f64,
}

impl Moments {
    /// Combines the moments of two sets (Chan, Golub and LeVeque, 1979).
    fn merge(self, other: Self) -> Self {
        let count = self.count + other.count;
        let other_fraction = other.count / count;
        let mean_difference = other.mean - self.mean;
        let within_variance =
            (1.0 - other_fraction) * self.variance + other_fraction * other.variance;
        let variance = within_variance
            + other_fraction * (1.0 - other_fraction) * mean_difference * mean_difference;
        Self { count, mean: self.mean + other_fraction * mean_difference, variance }
    }

    /// Returns the moments after adding zeros up to a total of `rows` values.
    pub fn pad_with_zeros(self, rows: u64) -> Self {
        // The state stores counts as `f32`, which rounds above 2^24. The count of nonzero values
        // can then be slightly below `rows`, even if the column has no zeros.
        let zeros = rows as f64 - self.count;
        let is_rounding_error = rows >> 24 > 0 && zeros < 1e-5 * rows as f64;
        if is_rounding_error { self } else { self.merge(Self { count: zeros, ..Self::default() }) }
    }

    /// Returns the root mean squared distance from `centre`, or 0 if it is within rounding error.
    pub fn rms_distance(self, centre: f64) -> f64 {
        let distance = (self.variance + (self.mean - centre) * (self.mean - centre)).sqrt();
        if distance > 3e-7 * self.mean.abs() && distance > 1e-30 { distance } else { 0.0 }
    }
}

/// The part of the state that holds count, mean and standard deviation of each feature, and then of the label.
pub(crate) struct FeatureStatistics(Range<usize>);

impl FeatureStatistics {
    pub fn new(layout: &mut StateLayout, features: usize) -> Self {
        Self(layout.add("statistics", &[features + 1, 3]))
    }

    /// Returns the moments of a feature's nonzero values.
    pub fn feature_moments(&self, state: &[f32], feature: usize) -> Moments {
        let [count, mean, deviation] =
            [0, 1, 2].map(|offset| f64::from(state[self.0.start + 3 * feature + offset]));
        Moments { count, mean, variance: deviation * deviation }
    }

    pub fn label_moments(&self, state: &[f32]) -> Moments {
        self.feature_moments(state, self.0.len() / 3 - 1)
    }

    /// Adds the rows at `positions` to the statistics. After the sample's last rows, calls
    /// `on_complete` to update the state.
    pub fn scan<'a>(
        &'a self,
        data: &SupervisedData,
        sample: &RowSample,
        positions: Range<u64>,
        lanes: &mut LaneExecutor<'_>,
        on_complete: impl FnOnce(&mut [f32]) + 'a,
    ) -> Result<StepOutcome<'a>, LearnError> {
        let table = &data.train;
        // The label is treated as one more feature.
        let label_key = data.train.features() as u32;
        let lane_sums = lanes.gather(|lane| {
            // The three sums are the count, the total and the sum of squares.
            let mut sums = SparseSums::<f64>::new(3);
            let chunks = sample.row_chunks(lane, positions.clone(), 64);
            let mut add_terms = |key: u32, terms: [f64; 3]| {
                sums.sums_mut(key).iter_mut().zip(terms).for_each(|(sum, term)| *sum += term);
            };
            let mut columns =
                [(); 3].map(|()| vec![0.0; if data.is_dense() { table.features() } else { 0 }]);

            for chunk in chunks {
                let labels = if data.is_dense() {
                    let rows = table.read_dense(&chunk)?;
                    let [counts, totals, squares] = &mut columns;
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
                    let rows = table.read_sparse(&chunk)?;
                    rows.keys
                        .iter()
                        .zip(rows.values)
                        .for_each(|(&key, value)| add_terms(key, moment_terms(value)));
                    rows.labels
                };
                labels.into_iter().for_each(|value| add_terms(label_key, moment_terms(value)));
            }

            for key in (0..columns[0].len()).filter(|&key| columns[0][key] > 0.0) {
                add_terms(key as u32, columns.each_ref().map(|sums| sums[key]));
            }
            Ok(sums.into_list())
        })?;

        let is_last = positions.end == sample.rows;
        Ok(StepOutcome::new(positions.end - positions.start, 0.0, move |state| {
            for (key, sums) in SparseSums::merge(3, lane_sums).iter() {
                let count = sums[0];
                let mean = sums[1] / sums[0];
                let variance = (sums[2] / count - mean * mean).max(0.0);
                // Rounding error must not give a constant column a nonzero variance.
                let variance =
                    if variance > 1e-16 * count.min(1e4) * mean * mean { variance } else { 0.0 };

                let merged_moments = self.feature_moments(state, key as usize).merge(Moments {
                    count,
                    mean,
                    variance,
                });
                let state_values =
                    [merged_moments.count, merged_moments.mean, merged_moments.variance.sqrt()]
                        .map(|it| it as f32);
                state[self.0.start + 3 * key as usize..][..3].copy_from_slice(&state_values);
            }

            if is_last {
                on_complete(state);
            }
        }))
    }
}

fn moment_terms(value: f32) -> [f64; 3] {
    [1.0, value.into(), f64::from(value) * f64::from(value)]
}
