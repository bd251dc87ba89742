//! Learns from random windows of the series, with Adam. The model is a moving average of the weights.

use std::ops::Range;

use api_job::data_report::ChannelReport;
use ops::{Factor, add_scaled, dot, vectorized};

use super::evaluate::{evaluate, pictures};
use super::forecast::Forecaster;
use super::network::{Network, Tape};
use super::open::{Settings, open};
use super::panel::Panel;
use super::window::{Shape, Window};
use crate::adam::Adam;
use crate::error::LearnError;
use crate::job::Job;
use crate::lanes::Lanes;
use crate::learner::{Learner, Metrics, Step, Tensor, Trained};
use crate::random::Random;
use crate::state::Layout;

/// The windows that go through the network together.
const WINDOWS: usize = 24;
/// The longest gradient.
const NORM_MAX: f32 = 10.0;
/// The values of a context are learned, too, if there are so many that their mean gives none of them away.
const CONTEXT_MIN: usize = 16;

/// The part of the state that follows the epochs.
#[derive(Clone, Copy)]
struct Progress {
    /// The mean loss of this epoch so far, and the batches that had one.
    loss: f32,
    batches: f32,
    /// The loss of the epoch that gave the model, and 1 if there is such an epoch.
    best: f32,
    has_best: f32,
    /// The epochs since then.
    stale: f32,
}

impl Progress {
    const SIZE: usize = 5;

    fn read(state: &[f32]) -> Self {
        let [loss, batches, best, has_best, stale] = std::array::from_fn(|at| state[at]);
        Self { loss, batches, best, has_best, stale }
    }

    fn write(self, state: &mut [f32]) {
        state[..Self::SIZE].copy_from_slice(&[
            self.loss,
            self.batches,
            self.best,
            self.has_best,
            self.stale,
        ]);
    }
}

pub(super) struct Training {
    settings: Settings,
    shape: Shape,
    network: Network,
    train: Panel,
    test: Option<Panel>,
    /// The number of windows in each series and those before it.
    windows: Vec<u64>,
    batches: u64,
    layout: Layout,
    weights: Range<usize>,
    average: Range<usize>,
    /// The average after the best epoch; empty without early stopping.
    best: Range<usize>,
}

impl Training {
    pub fn open(job: &Job<'_>) -> Result<Self, LearnError> {
        let settings: Settings = job.settings()?;
        settings.quantiles()?;
        let (shape, train, test) = open(job, &settings)?;
        let windows = train.series.iter().scan(0, |sum, (series, _)| {
            *sum += series.length.saturating_sub(shape.horizon).max(1) as u64;
            Some(*sum)
        });
        let (windows, network): (Vec<_>, _) = (windows.collect(), shape.network());
        let one_each = (windows.len() as u64).div_ceil(settings.mini_batch_size);
        let batches = settings.num_batches_per_epoch.unwrap_or(one_each.max(25));
        let (size, mut layout) =
            (network.weights() + shape.categories() * shape.embedding, Layout::default());
        layout.add("progress", &[Progress::SIZE]);
        let weights = layout.add("weights", &[size]);
        layout.add("moments", &[2, size]);
        let average = layout.add("average", &[size]);
        let best = layout.add("best", &[settings.early_stopping_patience.map_or(0, |_| size)]);
        Ok(Self {
            settings,
            shape,
            network,
            train,
            test,
            windows,
            batches,
            layout,
            weights,
            average,
            best,
        })
    }

    /// Adds the gradient of the loss of some random windows, and after it the loss and the number of values.
    pub fn gradient(
        &self,
        (weights, factors): (&[f32], &[Vec<Factor<'_>>; 2]),
        rows: usize,
        random: &mut Random,
        sums: &mut [f32],
    ) -> Result<(), LearnError> {
        let (shape, table) = (&self.shape, self.network.weights());
        let pick = |_| {
            let window = random.below(self.windows[self.windows.len() - 1]);
            let series = self.windows.partition_point(|end| *end <= window);
            let split = (self.windows[series] - window) as usize;
            self.train.stretch(series, shape.times(split)).map(|series| (series, split))
        };
        let picked = (0..rows).map(pick).collect::<Result<Vec<_>, _>>()?;
        let windows: Vec<_> =
            picked.iter().map(|(series, split)| Window::new(shape, series, *split)).collect();
        let (times, mut loss, mut count) = (shape.context + shape.horizon, 0.0, 0.0);
        let mut tape = Tape::new(&self.network, rows, times);
        tape.drop_out(self.settings.dropout_rate, random);
        for time in 0..times {
            for (row, window) in windows.iter().enumerate() {
                window.features(time, &weights[table..], tape.features(time, row));
            }
            tape.forward(&factors[0], time);
            for (row, window) in windows.iter().enumerate() {
                let (target, outputs) = (window.target(time), tape.outputs(time, row));
                if target.is_nan() || time < shape.context && window.observed < CONTEXT_MIN {
                    outputs.fill(0.0);
                } else {
                    loss += shape.likelihood.loss(outputs, window.scaling, target);
                    count += 1.0;
                }
            }
        }
        let by_embeddings = tape.backward(&factors[1], shape.embedded(), sums);
        let places = windows.iter().flat_map(|window| shape.embeddings(&window.series.cat));
        for (place, gradient) in places.zip(by_embeddings.chunks_exact(shape.embedding)) {
            add_scaled(&mut sums[table..][place], 1.0, gradient);
        }
        add_scaled(&mut sums[weights.len()..], 1.0, &[loss as f32, count]);
        Ok(())
    }
}

impl Learner for Training {
    fn reports(&self) -> Vec<ChannelReport> {
        [&self.train].into_iter().chain(&self.test).map(|panel| panel.report.clone()).collect()
    }

    fn digest(&self) -> String {
        self.train.digest.clone()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The embeddings begin at zero, so that a category without series is a neutral one.
    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        let random = &mut Random::new(self.shape.seed, "weights", &[]);
        self.network.initialize(&mut state[self.weights.clone()], random);
        Ok(())
    }

    fn steps(&self) -> u64 {
        self.settings.epochs * self.batches
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        let (weights, batch) = (&state[self.weights.clone()], self.settings.mini_batch_size);
        let factors = [self.network.pack(weights), self.network.pack_transposed(weights)];
        let mut gradient = lanes.sum(weights.len() + 2, |lane, sums| {
            let (share, place) = (lane.share(0..batch), [step, lane.index.into()]);
            let random = &mut Random::new(self.shape.seed, "windows", &place);
            share.clone().step_by(WINDOWS).try_for_each(|first| {
                self.gradient(
                    (weights, &factors),
                    WINDOWS.min((share.end - first) as usize),
                    random,
                    sums,
                )
            })
        })?;
        let (loss, count) = (gradient[weights.len()], gradient[weights.len() + 1]);
        gradient.truncate(weights.len());
        let (loss, mut progress) = ((count > 0.0).then(|| loss / count), Progress::read(state));
        if let Some(loss) = loss {
            progress.batches += 1.0;
            progress.loss += (loss - progress.loss) / progress.batches;
        }
        let (mut metrics, mut is_best) = (Metrics::new(), false);
        if (step + 1).is_multiple_of(self.batches) && progress.batches > 0.0 {
            metrics.insert("train:epoch_loss".into(), progress.loss.into());
            is_best =
                self.best.is_empty() || progress.has_best == 0.0 || progress.loss < progress.best;
            let (best, stale) =
                if is_best { (progress.loss, 0.0) } else { (progress.best, progress.stale + 1.0) };
            progress = Progress { loss: 0.0, batches: 0.0, best, has_best: 1.0, stale };
        }
        let apply = move |state: &mut [f32]| {
            progress.write(state);
            let (weights, rest) = state[self.weights.start..].split_at_mut(self.weights.len());
            let (moments, rest) = rest.split_at_mut(2 * weights.len());
            let (average, best) = rest.split_at_mut(weights.len());
            let norm = vectorized!(dot(&gradient, &gradient)).sqrt();
            let rates =
                [self.settings.learning_rate, 1.0 / count.max(norm / NORM_MAX).max(1.0), 0.0];
            Adam::new(Adam::BETAS, step).update((weights, moments), &gradient, rates);
            let share = (20.0 / (step + 20) as f32).max(0.005);
            average
                .iter_mut()
                .zip(weights)
                .for_each(|(mean, weight)| *mean += share * (*weight - *mean));
            if is_best && !best.is_empty() {
                best.copy_from_slice(average);
            }
        };
        let epoch = (step + 1) as f64 / self.batches as f64;
        Ok(Step { loss: loss.map(f64::from), metrics, ..Step::new(batch, epoch, apply) })
    }

    fn is_done(&self, state: &[f32]) -> bool {
        self.settings
            .early_stopping_patience
            .is_some_and(|it| Progress::read(state).stale >= it as f32)
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let (progress, shape) = (Progress::read(state), &self.shape);
        let has_best = progress.has_best > 0.0;
        let weights = if has_best && !self.best.is_empty() { &self.best } else { &self.average };
        let mut weights = &state[weights.clone()];
        let forecaster = Forecaster::new(shape, weights);
        let (levels, samples) = (self.settings.quantiles()?, self.settings.num_eval_samples);
        let measured = self
            .test
            .as_ref()
            .map(|test| evaluate(shape, &forecaster, test, (&levels, samples), lanes));
        let mut metrics = measured.transpose()?.unwrap_or_default();
        metrics.insert(
            "train:final_loss".into(),
            if has_best { progress.best } else { progress.loss }.into(),
        );
        let pictures = pictures(shape, &forecaster, self.test.as_ref().unwrap_or(&self.train))?;
        let tensors = super::model::tensors(shape).into_iter().map(|(name, extents)| {
            let values = weights.split_off(..extents[0] * extents[1]).unwrap_or_default();
            Tensor::new(&name, &extents, values)
        });
        Ok(Trained {
            tensors: tensors.collect(),
            parameters: serde_json::json!(shape),
            metrics,
            pictures,
        })
    }
}
