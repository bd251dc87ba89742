//! One update: it reads and changes only the features of its rows.

use tables::Sparse;

use super::gradient::{
    BLOCK, FACTOR_SQUARES, LINEAR, LINEAR_SQUARES, LINEAR_VARIANCE, Machine, ROWS, UPDATES, parts,
    parts_mut,
};
use super::training::{BIAS, ERRORS, LENGTH, NOISE, Training};
use crate::adam::flushed;
use crate::error::LearnError;
use crate::lanes::Lanes;
use crate::learner::Step;
use crate::supervised::{Batch, Task, Touched};

/// The size of gradients is a mean over about this many updates of a feature.
const MEMORY: f32 = 100.0;

/// RMSProp with one divisor for a group of weights, so that a feature's factors need no moments of their own.
struct Rule {
    rate: f32,
    /// The job's own penalty. Without it, the prior is the penalty.
    wd: Option<f32>,
    rescale: f32,
    clip: f32,
    eps: f32,
    /// The variance of the label's noise.
    noise: f32,
}

impl Rule {
    /// Updates a group's means and variances. `share` is the part of the feature's rows that this batch has.
    #[inline(always)]
    fn apply(
        &self,
        (means, variances, squares): (&mut [f32], &mut [f32], &mut f32),
        [gradients, curvatures, precisions]: [&[f32]; 3],
        [share, updates]: [f32; 2],
        scratch: &mut [f32],
    ) {
        let (prior, wd) = self.wd.map_or((share * self.noise * self.rescale, 0.0), |wd| (0.0, wd));
        let scratch = &mut scratch[..precisions.len()];
        for (((all, gradient), precision), mean) in
            scratch.iter_mut().zip(gradients).zip(precisions).zip(&*means)
        {
            *all = (gradient * self.rescale).clamp(-self.clip, self.clip)
                + (prior * precision + wd) * mean;
        }
        *squares += (ops::dot(scratch, scratch) / scratch.len() as f32 - *squares) / updates;
        let rate = self.rate / (squares.sqrt() + self.eps);
        for (mean, gradient) in means.iter_mut().zip(&*scratch) {
            let moved = *mean - rate * gradient;
            // The products of an unused factor would become subnormal numbers.
            *mean = if moved.abs() < 1e-12 { 0.0 } else { moved };
        }
        *squares = flushed(*squares);
        if self.wd.is_none() {
            // A precision is the prior's plus the curvatures of all rows. This batch replaces its share.
            let trust = 1.0 / self.noise;
            for ((variance, curvature), precision) in
                variances.iter_mut().zip(curvatures).zip(precisions)
            {
                *variance /=
                    1.0 - share + *variance * (share * precision + trust * curvature.max(0.0));
            }
        }
    }
}

impl Training {
    pub(super) fn update(
        &self,
        state: &[f32],
        batch: &Batch,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (width, factors, scalars) =
            (self.width(), self.settings.num_factors, &state[self.scalars.clone()]);
        let records = &state[self.records.clone()];
        let machine = Machine { task: self.data.task, bias: scalars[BIAS], records, width };
        // The key after the last feature has the sums of the rows' outcomes.
        let (last, [centre, spread]) = (self.data.train.features() as u32, self.label(state));
        let lists = lanes.gather(|lane| {
            let (mut sums, mut rows, mut total) =
                (Touched::new(width), Sparse::default(), [0.0; 3]);
            let mut scratch = vec![[[0.0; BLOCK]; 3]; factors.div_ceil(BLOCK)];
            for piece in batch.pieces(lane, 128) {
                self.data.train.sparse_into(&piece[..], &mut rows)?;
                ops::vectorized!(for (at, label) in rows.labels.iter().enumerate() {
                    let row = machine.add_row(
                        (rows.row(at), (label - centre) / spread),
                        &mut scratch,
                        &mut sums,
                    );
                    total = [total[0] + row.loss, total[1] + row.slope, total[2] + row.variance];
                });
            }
            sums.at(last)[..3].copy_from_slice(&total);
            Ok(sums.into_list())
        })?;
        let (mut sums, rows) = (Touched::merged(width, lists), batch.rows() as f32);
        let [loss, slope, variance] = [0, 1, 2].map(|at| sums.at(last)[at]);

        // Long rows move the score by the sum of many small changes.
        let rate = 0.015 * libm::powf(2.0 / scalars[LENGTH].max(2.0), 0.75);
        let rates = [0.015, rate, rate * (16.0 / factors as f32).sqrt().sqrt()];
        let [bias_rule, linear_rule, factor_rule] = [0, 1, 2].map(|at| Rule {
            rate: self.groups[at].lr.unwrap_or(rates[at]) * batch.left,
            wd: self.groups[at].wd.or((at == 0).then_some(0.0)),
            rescale: self.settings.rescale_grad.unwrap_or(1.0 / rows),
            clip: self.settings.clip_gradient.filter(|clip| *clip > 0.0).unwrap_or(f32::MAX),
            eps: self.settings.eps,
            noise: scalars[NOISE],
        });
        let updates = MEMORY.min(batch.updates as f32 + 1.0);
        let step = Step::new(batch.rows(), batch.epoch, move |state| {
            let ranges = [&self.records, &self.precisions, &self.scalars].map(Clone::clone);
            let [records, precisions, scalars] =
                state.get_disjoint_mut(ranges).expect("parts are apart");
            let (mut scratch, (precisions, linear_precision)) =
                (vec![0.0; factors], precisions.split_at(factors));
            ops::vectorized!(for (key, sums) in sums.iter().filter(|(key, _)| *key < last) {
                let (means, variances, own) =
                    parts_mut(&mut records[key as usize * width..][..width]);
                let (gradients, curvatures, counts) = parts(sums);
                // Its values are too small to be scaled, so it has no variances to update.
                if own[ROWS] == 0.0 {
                    continue;
                }
                own[UPDATES] = MEMORY.min(own[UPDATES] + 1.0);
                let pace = [(counts[ROWS] / own[ROWS]).min(1.0), own[UPDATES]];
                let group = (
                    means.as_flattened_mut(),
                    variances.as_flattened_mut(),
                    &mut own[FACTOR_SQUARES],
                );
                factor_rule.apply(
                    group,
                    [gradients.as_flattened(), curvatures.as_flattened(), precisions],
                    pace,
                    &mut scratch,
                );
                let (mut mean, mut variance) = ([own[LINEAR]], [own[LINEAR_VARIANCE]]);
                let sums: [&[f32]; 3] =
                    [&[counts[LINEAR]], &[counts[LINEAR_VARIANCE]], &[linear_precision[0]]];
                linear_rule.apply(
                    (&mut mean, &mut variance, &mut own[LINEAR_SQUARES]),
                    sums,
                    pace,
                    &mut scratch,
                );
                [own[LINEAR], own[LINEAR_VARIANCE]] = [mean[0], variance[0]];
            });
            let (bias, squares) = scalars[BIAS..].split_at_mut(1);
            bias_rule.apply(
                (bias, &mut [], &mut squares[0]),
                [&[slope], &[], &[0.0]],
                [1.0, updates],
                &mut scratch,
            );
            scalars[ERRORS] += (2.0 * loss + variance) / rows;
            scalars[ERRORS + 1] += 1.0;
        });
        // For regression, the mean squared error in the label's units.
        let unit = if self.data.task == Task::Binary {
            1.0
        } else {
            2.0 * f64::from(spread) * f64::from(spread)
        };
        Ok(Step { loss: Some(unit * f64::from(loss / rows)), ..step })
    }
}
