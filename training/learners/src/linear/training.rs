//! The state of Linear Learner, and its steps.

use std::ops::Range;

use api_job::data_report::ChannelReport;

use super::candidates::{Candidate, candidates};
use super::loss::{Loss, Objective};
use super::scorer::Scorer;
use super::settings::{Initial, Settings};
use crate::error::LearnError;
use crate::job::Job;
use crate::lanes::Lanes;
use crate::learner::{Learner, Step, Trained};
use crate::random::Random;
use crate::state::Layout;
use crate::supervised::{Data, Head, Phase, Plan, Statistics, Task};

/// A feature that fewer rows have is not centred, and is scaled as if this share had it. Else its few values would be huge.
const RARE: f64 = 1.0 / 16.0;
/// With lazy updates, only the first features can be centred. The columns of numbers come first in a table.
const CENTRED_LAZILY: usize = 4096;

/// Where things are in the state.
pub(super) struct Parts {
    /// The weights of each feature, and last the intercepts of centred rows.
    pub weights: Range<usize>,
    /// Their moments.
    pub first: Range<usize>,
    pub second: Range<usize>,
    /// The weights with which each candidate had its lowest loss, and that loss.
    pub kept: Range<usize>,
    pub losses: Range<usize>,
    /// For each feature: what is subtracted, what it is multiplied by, and its last update.
    pub scaler: Range<usize>,
    /// What is subtracted from the label, and what it is divided by.
    pub label: Range<usize>,
    /// The number of reviews in a row without a better loss.
    pub stale: usize,
}

pub(super) struct Training {
    pub settings: Settings,
    pub data: Data,
    pub head: Head,
    pub candidates: Vec<Candidate>,
    pub objective: Objective,
    pub parts: Parts,
    /// Whether the rows are multiplied as a matrix.
    pub is_dense: bool,
    /// Whether an update changes only the features of its rows.
    pub is_lazy: bool,
    seed: u64,
    plan: Plan,
    statistics: Statistics,
    layout: Layout,
}

impl Training {
    pub fn open(job: &Job<'_>) -> Result<Self, LearnError> {
        let settings: Settings = job.settings()?;
        let loss = Loss::of(&settings)?;
        let data = Data::open(job, settings.predictor_type, settings.num_classes)?;
        let head = Head { raw_scores: loss == Loss::Hinge, ..Head::new(&data) };
        let candidates = candidates(&settings, &data, head.outputs())?;
        let (features, columns) = (data.train.features(), candidates.len() * head.outputs());
        data.check_size(columns, "lower `num_models`, or use fewer features or classes")?;
        let mut layout = Layout::default();
        let [weights, first, second, kept] = ["weights", "first", "second", "kept"]
            .map(|name| layout.add(name, &[features + 1, columns]));
        let parts = Parts {
            weights,
            first,
            second,
            kept,
            losses: layout.add("losses", &[candidates.len()]),
            scaler: layout.add("scaler", &[features, 3]),
            label: layout.add("label", &[2]),
            stale: layout.add("stale", &[1]).start,
        };
        let batch = settings.mini_batch_size.min(data.train.rows());
        let is_dense = data.is_dense();
        let scanned = settings.num_point_for_scaler.unwrap_or(u64::MAX);
        Ok(Self {
            is_dense,
            is_lazy: !is_dense
                && features as f64 > (data.row_length() * batch as f64 / 2.0).max(2048.0),
            seed: job.seed(),
            plan: Plan::new(&data, job.seed(), [batch, scanned], (settings.epochs, 15)),
            objective: Objective::new(loss, &settings, data.train.class_rows(), &candidates),
            statistics: Statistics::new(&mut layout, features),
            settings,
            data,
            head,
            candidates,
            parts,
            layout,
        })
    }

    pub fn features(&self) -> usize {
        self.data.train.features()
    }

    pub fn columns(&self) -> usize {
        self.candidates.len() * self.head.outputs()
    }

    /// The rows that are read at once. They and their scores should stay in the cache.
    pub fn piece(&self) -> u64 {
        let width = self.columns() + if self.is_dense { self.features() } else { 0 };
        ((1 << 20) / width as u64).clamp(1, 128)
    }

    fn centred(&self) -> usize {
        if self.is_lazy { self.features().min(CENTRED_LAZILY) } else { self.features() }
    }

    /// The features from which something is subtracted.
    pub fn centres<'a>(&self, state: &'a [f32]) -> impl Iterator<Item = (usize, f32)> + use<'a> {
        let scaler = state[self.parts.scaler.clone()].chunks(3).take(self.centred());
        scaler.map(|it| it[0]).enumerate().filter(|(_, centre)| *centre != 0.0)
    }

    /// Scores with the current or the kept weights.
    pub fn scorer<'a>(&self, state: &[f32], weights: &'a [f32]) -> Scorer<'a> {
        let (weights, bias) = weights.split_at(self.features() * self.columns());
        let mut offsets = vec![0.0; bias.len()];
        ops::vectorized!(for (feature, centre) in self.centres(state) {
            ops::add_scaled(&mut offsets, -centre, &weights[feature * bias.len()..][..bias.len()]);
        });
        ops::add_scaled(&mut offsets, 1.0, bias);
        Scorer::new(weights, offsets, self.is_dense)
    }

    /// Normalises labels in place.
    pub fn normalized<'a>(&self, state: &[f32], labels: &'a mut [f32]) -> &'a [f32] {
        let label = &state[self.parts.label.clone()];
        labels.iter_mut().for_each(|value| *value = (*value - label[0]) / label[1]);
        labels
    }

    /// Sets the scaler and the first weights, once the statistics are complete.
    fn prepare(&self, state: &mut [f32]) {
        let (settings, rows, columns) = (&self.settings, self.plan.scanned.rows, self.columns());
        if self.data.task == Task::Regression {
            let label = self.statistics.label(state);
            let centre =
                if settings.unbias_label.unwrap_or(settings.use_bias) { label.mean } else { 0.0 };
            let spread =
                Some(label.spread(centre)).filter(|it| settings.normalize_label && *it > 0.0);
            state[self.parts.label.clone()]
                .copy_from_slice(&[centre as f32, spread.unwrap_or(1.0) as f32]);
        }
        let initial = settings.init_method.or(settings.init_scale.map(|_| Initial::Uniform));
        let initial = initial.or(settings.init_sigma.map(|_| Initial::Normal));
        let mut random = Random::new(self.seed, "weights", &[]);
        for feature in 0..self.features() {
            let present = self.statistics.feature(state, feature);
            let (all, share) = (present.padded(rows), present.count / rows as f64);
            let is_centred = settings.unbias_data.unwrap_or(settings.use_bias)
                && share >= RARE
                && feature < self.centred();
            let centre = if is_centred { all.mean } else { 0.0 };
            let scale = match all.spread(centre) {
                // A constant tells nothing, so its weight stays 0. But a sample can miss the values that differ.
                0.0 => f64::from(u8::from(rows < self.data.train.rows())),
                spread if settings.normalize_data => (share / RARE).min(1.0).sqrt() / spread,
                _ => 1.0,
            };
            state[self.parts.scaler.start + 3 * feature..][..2]
                .copy_from_slice(&[centre as f32, scale as f32]);
            let Some(initial) = initial else { continue };
            state[self.parts.weights.start + feature * columns..][..columns].fill_with(|| {
                let weight = match initial {
                    Initial::Uniform => {
                        (2.0 * random.unit() - 1.0) * settings.init_scale.unwrap_or(0.07)
                    }
                    Initial::Normal => random.normal() * settings.init_sigma.unwrap_or(0.01),
                };
                (scale * weight) as f32
            });
        }
        if settings.use_bias {
            for (column, bias) in
                state[self.parts.weights.end - columns..][..columns].iter_mut().enumerate()
            {
                *bias = settings.init_bias.unwrap_or_else(|| self.prior(column));
            }
        }
    }

    /// The best intercept of a model without weights.
    fn prior(&self, column: usize) -> f32 {
        let (candidate, output) = (column / self.head.outputs(), column % self.head.outputs());
        let log_share = |class: usize| {
            let rows = self.data.train.class_rows()[class] as f32;
            let weight = self.objective.weights[class * self.candidates.len() + candidate];
            libm::logf((weight * rows + 0.5) / self.data.train.rows() as f32)
        };
        match self.objective.loss {
            Loss::Logistic => log_share(1) - log_share(0),
            Loss::Softmax => log_share(output),
            _ => 0.0,
        }
    }
}

impl Learner for Training {
    fn reports(&self) -> Vec<ChannelReport> {
        self.data.reports()
    }

    fn digest(&self) -> String {
        let tables = [Some(&self.data.train), self.data.validation.as_ref()];
        tables.into_iter().flatten().map(|table| table.digest()).collect()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        state[self.parts.label.start + 1] = 1.0;
        state[self.parts.losses.clone()].fill(f32::MAX);
        Ok(())
    }

    fn steps(&self) -> u64 {
        self.plan.steps()
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        match self.plan.phase(step) {
            Phase::Scan(positions) => {
                let rows = (&self.data, &self.plan.scanned, positions);
                self.statistics.scan(rows, lanes, |state| self.prepare(state))
            }
            Phase::Update(batch) => self.update(state, &batch, lanes),
            Phase::Review(epoch) => self.review(state, epoch, lanes),
        }
    }

    fn is_done(&self, state: &[f32]) -> bool {
        state[self.parts.stale] >= self.settings.early_stopping_patience as f32
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        self.conclude(state, lanes)
    }
}
