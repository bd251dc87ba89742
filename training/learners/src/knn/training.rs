//! Draws the k-NN sample and evaluates the model.
//!
//! The seed determines the sample, so every rank reads it independently and checkpoints omit it.
//! The training steps only predict the test rows.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use api_job::chart::ModelChart;
use api_job::data_report::ChannelReport;
use rayon::prelude::*;
use tables::TargetKind;

use super::KnnSettings;
use super::model::{KnnConfig, KnnModel, RowEmbedder, random_projection};
use crate::geometry::{JobTables, check_matrix_size, overflow_message, sample_rows, split_range};
use crate::metrics::{ConfusionMatrix, RegressionErrors};
use crate::{
    JobContext, LaneExecutor, LearnError, Learner, Metrics, StateLayout, StepOutcome, TrainedModel,
};

/// 4 GiB of f32 values.
const MAX_SAMPLE_VALUES: usize = 1 << 30;
/// The limit when `sample_size` is `auto`: 1 GiB.
const DEFAULT_SAMPLE_VALUES: usize = 1 << 28;
/// Multiplications per step, in the worst case where no point can be skipped.
const STEP_WORK_BUDGET: usize = 200_000_000_000;

pub(super) struct KnnLearner {
    tables: JobTables,
    parameters: KnnConfig,
    /// Whether dimension reduction uses a Hadamard transform (`fjlt`) instead of random signs.
    is_hadamard: bool,
    seed: u64,
    reports: Vec<ChannelReport>,
    rows_per_step: u64,
    layout: StateLayout,
    /// The position in the state of the completed step count.
    step_count_index: usize,
    /// The state range with one prediction per test row.
    predictions: Range<usize>,
    /// Caches the result of [`Self::build_model`].
    cached_model: Mutex<Option<KnnModel>>,
}

impl KnnLearner {
    pub fn new(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: KnnSettings = job.settings()?;
        let k = settings.k;
        let target_width = settings.dimension_reduction_target;
        if (settings.dimension_reduction_type == "none") == target_width.is_some() {
            let message =
                "set both dimension_reduction_type and dimension_reduction_target, or neither";
            return Err(message.to_owned().into());
        }

        let is_regressor = settings.predictor_type == "regressor";
        let label = if is_regressor { TargetKind::Number } else { TargetKind::Classes(None) };
        let tables = JobTables::open(job, label)?;
        let features = tables.train.features();
        let rows = tables.train.rows() as usize;
        let width = target_width.unwrap_or(features);
        if target_width.is_some() {
            if width >= features {
                return Err(format!(
                    "dimension_reduction_target is {width}, expected less than the {features} features"
                )
                .into());
            }
            check_matrix_size("dimension_reduction_target", width, features)?;
        }

        const REDUCTION_HINT: &str = "dimension_reduction_type reduces the number of features";
        let sample_size = settings.sample_size.unwrap_or(DEFAULT_SAMPLE_VALUES / width).min(rows);
        if sample_size > MAX_SAMPLE_VALUES / width {
            return Err(format!(
                "a sample of {sample_size} rows of {width} features exceeds 4 GiB; set sample_size \
                 to at most {}; {REDUCTION_HINT}",
                MAX_SAMPLE_VALUES / width
            )
            .into());
        }
        if k > sample_size {
            let source_name = if sample_size == rows { "train" } else { "the sample" };
            return Err(format!(
                "k is {k}, but {source_name} has only {sample_size} rows; set k to at most {sample_size}"
            )
            .into());
        }

        if tables.train.is_streamed() {
            tables.train.replicate(&sample_rows(&tables.train, sample_size, job.seed()))?;
        }

        let mut reports = tables.reports();
        if settings.sample_size.is_none() && sample_size < rows {
            reports[0].warnings.push(format!(
                "the model keeps only {sample_size} random rows (1 GiB); sample_size changes that, \
                 and {REDUCTION_HINT}"
            ));
        }

        if tables.train.is_streamed() && sample_size > rows / 2 {
            reports[0].warnings.push(format!(
                "streaming copies the sample, {sample_size} of {rows} rows, to the store and to \
                 every rank: lower sample_size, or remove `stream = true`"
            ));
        }

        let mut layout = StateLayout::default();
        let work_per_row =
            (sample_size + 200 * k) * (width + 64) + features * target_width.unwrap_or(0);
        let test_rows = tables.test.as_ref().map_or(0, |test| test.rows() as usize);
        Ok(Self {
            parameters: KnnConfig {
                preparation: tables.train.preprocessor().clone(),
                k,
                index_metric: settings.index_metric,
                sample_size,
                dimension_reduction_target: target_width,
                is_sparse: tables.train.is_sparse(),
            },
            is_hadamard: settings.dimension_reduction_type == "fjlt",
            seed: job.seed(),
            rows_per_step: (STEP_WORK_BUDGET / work_per_row).min((1 << 26) / width).clamp(8, 65_536)
                as u64,
            step_count_index: layout.add("steps", &[1]).start,
            predictions: layout.add("predicted", &[test_rows]),
            cached_model: Mutex::new(None),
            tables,
            reports,
            layout,
        })
    }

    fn build_model(&self) -> Result<KnnModel, LearnError> {
        let train = &self.tables.train;
        let parameters = self.parameters.clone();
        let rows = sample_rows(train, parameters.sample_size, self.seed);
        let matrix = parameters.dimension_reduction_target.map_or(Vec::new(), |target_width| {
            random_projection(train.features(), target_width, self.is_hadamard, self.seed)
        });
        let embedder = RowEmbedder::new(parameters, matrix);

        let width = embedder.width();
        let block_rows = embedder.origin.block_rows();
        let embed = embedder.embed_fn();
        let mut points = vec![0.0; rows.len() * width];
        let mut labels = vec![0.0; rows.len()];
        let blocks =
            points.par_chunks_mut(block_rows * width).zip(labels.par_chunks_mut(block_rows));
        blocks.zip(rows.par_chunks(block_rows)).try_for_each(|((points, labels), rows)| {
            let mut block = embedder.origin.read(train, rows)?;
            labels.copy_from_slice(block.labels());
            points.copy_from_slice(&embed(block));
            Ok::<_, LearnError>(())
        })?;

        drop(embed);
        KnnModel::new(embedder, points, labels)
    }

    /// Takes the model out of the cache, or builds it.
    fn take_or_build_model(&self) -> Result<KnnModel, LearnError> {
        let cached = self.cached_model.lock().unwrap_or_else(PoisonError::into_inner).take();
        cached.map_or_else(|| self.build_model(), Ok)
    }

    /// Predicts the test rows in `rows`.
    fn predict(
        &self,
        model: &KnnModel,
        rows: Range<u64>,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<f32>, LearnError> {
        let embed = model.embedder.embed_fn();
        let origin = &model.embedder.origin;
        let k = self.parameters.k;
        let predictions = lanes.gather(|lane| {
            let mut points = Vec::new();
            for row_range in split_range(lane.share(rows.clone()), origin.block_rows()) {
                // This function only runs if there is a test table, which `table_to_plot` then
                // returns.
                points.extend(embed(origin.read(self.tables.table_to_plot().1, row_range)?));
            }
            let neighbours = model.index.search(&points, k).ok_or_else(overflow_message)?;
            Ok(neighbours.chunks(k).map(|nearest| model.predict(nearest)).collect())
        })?;
        Ok(predictions.concat())
    }

    /// Predicts a subset of the sample, leaving each row out of its own neighbours. Returns the
    /// predictions and true labels.
    fn leave_one_out(&self, model: &KnnModel) -> Result<(Vec<f32>, Vec<f32>), LearnError> {
        let KnnConfig { k, sample_size, .. } = self.parameters;
        let width = model.index.width;
        let count = (k + 1).min(sample_size);
        let rows =
            (0..sample_size).step_by(sample_size.div_ceil(self.rows_per_step.min(1000) as usize));
        let points = rows.clone().flat_map(|row| &model.index.points[row * width..][..width]);
        let neighbours = model.index.search(&points.copied().collect::<Vec<_>>(), count);
        let neighbours = neighbours.ok_or_else(overflow_message)?;

        let pairs = rows.zip(neighbours.chunks(count)).map(|(row, nearest)| {
            let other_neighbours =
                nearest.iter().filter(|it| it.point() != row || count == 1).take(k);
            (model.predict(&other_neighbours.copied().collect::<Vec<_>>()), model.labels[row])
        });
        Ok(pairs.unzip())
    }

    fn compute_metrics(&self, predictions: &[f32], labels: &[f32]) -> (Metrics, ModelChart) {
        let channel = self.tables.table_to_plot().0;
        let classes = self.parameters.preparation.classes();
        let pairs = predictions.iter().copied().zip(labels.iter().copied());
        if classes.is_empty() {
            let mut errors = RegressionErrors::new(labels.len() as u64);
            (0..)
                .zip(pairs)
                .for_each(|(row, (prediction, label))| errors.add(row, prediction, label));
            return ([(format!("{channel}:mse"), errors.mse())].into(), errors.chart(channel));
        }

        let mut confusion = ConfusionMatrix::new(classes.len());
        pairs.for_each(|(prediction, label)| confusion.add(prediction as usize, label as usize));
        let chart = confusion.chart(channel, |class| classes[class].clone());
        ([(format!("{channel}:accuracy"), confusion.accuracy())].into(), chart)
    }

    /// Returns the test rows that `step` predicts.
    fn rows_of_step(&self, step: u64) -> Range<u64> {
        step * self.rows_per_step
            ..(self.predictions.len() as u64).min((step + 1) * self.rows_per_step)
    }
}

impl Learner for KnnLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        self.reports.clone()
    }

    /// Includes the test table, because the state holds its predictions.
    fn digest(&self) -> String {
        self.tables.by_channel().map(|(_, table)| table.digest()).collect()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn total_steps(&self) -> u64 {
        (self.predictions.len() as u64).div_ceil(self.rows_per_step).max(1)
    }

    fn step(
        &self,
        _: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        if self.tables.test.is_none() {
            return Ok(StepOutcome::new(self.parameters.sample_size as u64, 1.0, |_| ()));
        }

        let model = self.take_or_build_model()?;
        let rows = self.rows_of_step(step);
        let predictions = self.predict(&model, rows.clone(), lanes);
        *self.cached_model.lock().unwrap_or_else(PoisonError::into_inner) = Some(model);

        let predictions = predictions?;
        let epoch = rows.end as f64 / self.predictions.len() as f64;
        Ok(StepOutcome::new(rows.end - rows.start, epoch, move |state| {
            let destination = &mut state[self.predictions.start + rows.start as usize..];
            destination[..predictions.len()].copy_from_slice(&predictions);
            state[self.step_count_index] += 1.0;
        }))
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let model = self.take_or_build_model()?;
        let (predictions, labels) = match &self.tables.test {
            None => self.leave_one_out(&model)?,
            Some(test) => {
                let mut predictions = state[self.predictions.clone()].to_vec();
                let mut labels = Vec::new();
                // The metric covers all test rows, so predict any that `stop.max_steps` left out.
                for rows in (state[self.step_count_index] as u64..self.total_steps())
                    .map(|step| self.rows_of_step(step))
                {
                    let range = rows.start as usize..rows.end as usize;
                    predictions[range].copy_from_slice(&self.predict(&model, rows, lanes)?);
                }

                let origin = &model.embedder.origin;
                for row_range in split_range(0..test.rows(), origin.block_rows()) {
                    labels.extend_from_slice(origin.read(test, row_range)?.labels());
                }
                (predictions, labels)
            }
        };

        let (metrics, chart) = self.compute_metrics(&predictions, &labels);
        let (tensors, parameters) = model.into_saved_parts();
        Ok(TrainedModel { tensors, parameters, metrics, charts: vec![chart] })
    }
}
