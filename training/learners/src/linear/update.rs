//! One update of all candidates.
//!
//! Rows are never normalised, so that sparse ones stay sparse. The state holds weights for raw values, and the update is
//! the one that the weights of normalised features would get.

use super::settings::Optimizer;
use super::training::Training;
use crate::adam::{Adam, flushed};
use crate::error::LearnError;
use crate::geometry::Block;
use crate::lanes::{Lane, Lanes};
use crate::learner::Step;
use crate::supervised::{Batch, Touched};

/// The state holds the number of a feature's last update modulo this, which a float can count.
const CLOCK: u64 = 1 << 24;

/// The constants of an update, for the features or for the intercept.
struct Rule {
    adam: Adam,
    /// Present for `sgd`.
    momentum: Option<f32>,
    /// The learning rate and the L2 penalty of each column.
    rates: Vec<f32>,
    decays: Vec<f32>,
    l1: f32,
    /// 1 / the rows of the batch.
    share: f32,
}

impl Rule {
    /// Updates the weights of one feature. Its penalties are those of `gap` updates.
    #[inline(always)]
    fn apply(
        &self,
        [weights, first, second]: [&mut [f32]; 3],
        [gradient, bias_gradient]: [&[f32]; 2],
        [centre, scale, gap]: [f32; 3],
    ) {
        let len = weights.len();
        let (first, second, rates, decays) =
            (&mut first[..len], &mut second[..len], &self.rates[..len], &self.decays[..len]);
        let (gradient, bias_gradient) = (&gradient[..len], &bias_gradient[..len]);
        for at in 0..len {
            let gradient = scale * self.share * (gradient[at] - centre * bias_gradient[at]);
            let (mean, factor) = match self.momentum {
                None => self.adam.next(&mut first[at], &mut second[at], gradient),
                Some(momentum) => {
                    first[at] = flushed(momentum * first[at] + (1.0 - momentum) * gradient);
                    (first[at], 1.0 / (1.0 - momentum))
                }
            };
            // Proximal steps for the penalties: they are stable at any size, and L1 reaches exactly 0.
            let rate = rates[at] * factor;
            let (moved, bound) = (weights[at] - scale * rate * mean, scale * rate * self.l1 * gap);
            let shrunk = if moved.abs() <= bound { 0.0 } else { moved - bound.copysign(moved) };
            weights[at] = flushed(shrunk / (1.0 + rate * decays[at] * gap));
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
        let (columns, features, count) = (self.columns(), self.features(), self.candidates.len());
        let scorer = self.scorer(state, &state[self.parts.weights.clone()]);
        // `own` gets the gradient of the intercepts, and then the losses.
        let each_piece = |lane: Lane, own: &mut [f32], add: &mut dyn FnMut(&Block, &[f32])| {
            let (bias, losses) = own.split_at_mut(columns);
            for piece in batch.pieces(lane, self.piece()) {
                let (mut rows, mut slopes) = scorer.read(&self.data.train, &piece)?;
                self.objective.slopes(&mut slopes, self.normalized(state, rows.labels()), losses);
                slopes.chunks(columns).for_each(|slopes| ops::add_scaled(bias, 1.0, slopes));
                add(&rows, &slopes);
            }
            Ok::<_, LearnError>(())
        };
        let (mut dense, mut touched) = (Vec::new(), Touched::new(columns));
        let own = if self.is_lazy {
            let lists = lanes.gather(|lane| {
                let (mut touched, mut own) = (Touched::new(columns), vec![0.0; 2 * columns]);
                each_piece(lane, &mut own, &mut |rows, slopes| {
                    let Block::Sparse(rows) = rows else {
                        unreachable!("lazy updates are for sparse rows")
                    };
                    ops::vectorized!(for (at, slopes) in slopes.chunks(columns).enumerate() {
                        let (keys, values) = rows.row(at);
                        for (&key, &value) in keys.iter().zip(values) {
                            ops::add_scaled(touched.at(key), value, slopes);
                        }
                    });
                })?;
                (features as u32..)
                    .zip(own.chunks(columns))
                    .for_each(|(key, own)| touched.at(key).copy_from_slice(own));
                Ok(touched.into_list())
            })?;
            touched = Touched::merged(columns, lists);
            // A feature whose mean is subtracted is in every row.
            self.centres(state).for_each(|(feature, _)| _ = touched.at(feature as u32));
            [0, 1].map(|at| touched.at(features as u32 + at).to_vec()).concat()
        } else {
            dense = lanes.sum((features + 2) * columns, |lane, sums| {
                let (gradient, own) = sums.split_at_mut(features * columns);
                each_piece(lane, own, &mut |rows, slopes| {
                    rows.add_gradient(slopes, columns, gradient)
                })
            })?;
            dense.split_off(features * columns)
        };
        // Training goes on as long as one candidate has not diverged.
        let loss = own[columns..][..count].iter().fold(f32::NAN, |least, &loss| least.min(loss));
        let (rules, updates) =
            ([false, true].map(|is_bias| self.rule(batch, is_bias)), batch.updates);
        let step = Step::new(batch.rows(), batch.epoch, move |state| {
            let touched = touched.iter().map(|(key, gradient)| (key as usize, gradient));
            let gradients =
                dense.chunks(columns).enumerate().chain(touched.filter(|it| it.0 < features));
            ops::vectorized!(self.apply(state, (&rules, updates), gradients, &own[..columns]));
        });
        Ok(Step { loss: Some(f64::from(loss) / batch.rows() as f64), ..step })
    }

    #[inline(always)]
    fn apply<'a>(
        &self,
        state: &mut [f32],
        ([rule, bias_rule], updates): (&[Rule; 2], u64),
        gradients: impl Iterator<Item = (usize, &'a [f32])>,
        bias_gradient: &[f32],
    ) {
        let (parts, columns, now) = (&self.parts, self.columns(), (updates + 1) % CLOCK);
        let ranges = [&parts.weights, &parts.first, &parts.second, &parts.scaler].map(Clone::clone);
        let [weights, first, second, scaler] =
            state.get_disjoint_mut(ranges).expect("parts are apart");
        for (feature, gradient) in gradients {
            let [centre, scale, last] = &mut scaler.as_chunks_mut().0[feature];
            let gap = ((now + CLOCK - *last as u64) % CLOCK) as f32;
            *last = now as f32;
            let row = feature * columns..(feature + 1) * columns;
            let row = [&mut weights[row.clone()], &mut first[row.clone()], &mut second[row]];
            rule.apply(row, [gradient, bias_gradient], [*centre, *scale, gap]);
        }
        if self.settings.use_bias {
            let row = [weights, first, second].map(|part| &mut part[self.features() * columns..]);
            bias_rule.apply(row, [bias_gradient; 2], [0.0, 1.0, 1.0]);
        }
    }

    fn rule(&self, batch: &Batch, is_bias: bool) -> Rule {
        let settings = &self.settings;
        let fallen = match (settings.lr_scheduler_step, settings.lr_scheduler_factor) {
            _ if !settings.use_lr_scheduler => 1.0,
            (None, None) => batch.left * batch.left,
            (step, factor) => {
                libm::pow(factor.unwrap_or(0.99), (batch.updates / step.unwrap_or(100)) as f64)
                    as f32
            }
        };
        let [rate, decay, l1] = if is_bias {
            [settings.bias_lr_mult, settings.bias_wd_mult, 0.0]
        } else {
            [1.0, 1.0, settings.l1]
        };
        let columns =
            self.candidates.iter().flat_map(|it| std::iter::repeat_n(it, self.head.outputs()));
        let scheduled =
            |first: f32| (first * fallen).max(settings.lr_scheduler_minimum_lr.min(first));
        let (rates, decays) =
            columns.map(|it| (rate * scheduled(it.learning_rate), decay * it.wd)).unzip();
        let first_decay = if settings.optimizer == Optimizer::Adam { settings.beta_1 } else { 0.0 };
        Rule {
            adam: Adam::new([first_decay, settings.beta_2], batch.updates),
            momentum: (settings.optimizer == Optimizer::Sgd).then_some(settings.momentum),
            rates,
            decays,
            l1,
            share: 1.0 / batch.rows() as f32,
        }
    }
}
