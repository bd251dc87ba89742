//! Trains a Random Cut Forest, growing a batch of trees per step, and scores the test channel.
//!
//! Each point is a *shingle*: a window of consecutive rows. A *lane* is a fixed share of a step's
//! work.

use api_job::chart::{Figure, MAX_CHART_POINTS, ModelChart};
use api_job::data_report::ChannelReport;
use serde::Deserialize;
use tables::{Table, TargetKind};

use super::model::ForestConfig;
use super::score::score_points;
use super::tree::{Cut, RandomCutTree};
use crate::error::LearnError;
use crate::geometry::{JobTables, split_range};
use crate::job::JobContext;
use crate::lanes::LaneExecutor;
use crate::learner::{Learner, Metrics, StepOutcome, Tensor, TrainedModel};
use crate::metrics::{ConfusionMatrix, ScoreHistogram};
use crate::random::{RandomPermutation, SeededRng};
use crate::state::StateLayout;

const TREES_PER_STEP: u64 = 32;
/// Without a test channel, the chart covers at most this many of the last training rows.
const MAX_PLOTTED_ROWS: u64 = 100_000;

#[derive(Deserialize)]
struct ForestSettings {
    num_trees: usize,
    num_samples_per_tree: usize,
    shingle_size: usize,
    stream_window: u64,
    standardize: bool,
}

pub(super) struct ForestLearner {
    config: ForestConfig,
    train: Table,
    test: Option<Table>,
    /// The standard deviation of each feature.
    deviations: Vec<f32>,
    /// The state holds the number of trees grown so far, and then each tree's points and cuts.
    layout: StateLayout,
}

impl ForestLearner {
    pub fn open(job: &JobContext<'_>) -> Result<Self, LearnError> {
        let settings: ForestSettings = job.settings()?;
        let JobTables { train, test } = JobTables::open(job, TargetKind::None)?;
        let shingle = settings.shingle_size;
        if let Some(short_table) = test.iter().chain([&train]).find(|it| it.rows() < shingle as u64)
        {
            let channel = short_table.report().channel;
            let rows = short_table.rows();
            let message = format!(
                "`shingle_size` is {shingle}, but channel `{channel}` has only {rows} rows"
            );
            return Err(message.into());
        }

        let capacity = settings.num_samples_per_tree;
        let window = settings.stream_window;
        if (1..capacity as u64).contains(&window) {
            return Err(LearnError::InvalidInput(format!(
                "`stream_window` is {window}, expected 0 or at least `num_samples_per_tree` ({capacity})"
            )));
        }

        let mut config = ForestConfig {
            preparation: train.preprocessor().clone(),
            trees: settings.num_trees,
            samples: capacity.min(train.rows() as usize + 1 - shingle),
            capacity,
            shingle,
            stream_window: window,
            feature_scales: vec![1.0; train.features()],
            seed: job.seed(),
        };
        config.check()?;

        let deviations = estimate_deviations(&train)?;
        for (factor, deviation) in config.feature_scales.iter_mut().zip(&deviations) {
            if settings.standardize && deviation.is_normal() {
                *factor = 1.0 / deviation;
            }
        }

        let mut layout = StateLayout::default();
        layout.add("grown", &[1]);
        // Each sampled point also reserves two values for one cut: its feature and its threshold.
        layout.add("trees", &[config.trees, config.samples * (config.dimensions() + 2)]);

        let learner = Self { config, train, test, deviations, layout };
        if learner.train.is_streamed() {
            learner.train.replicate(&learner.used_rows())?;
        }
        Ok(learner)
    }

    /// Returns the training rows of all trees, and the last rows, which `finish` reads.
    fn used_rows(&self) -> Vec<u64> {
        let rows = self.train.rows();
        let plotted_rows = if self.test.is_some() { 0 } else { MAX_PLOTTED_ROWS };
        let last_rows = rows.saturating_sub(plotted_rows + self.config.shingle as u64)..rows;
        let trees = 0..self.config.trees as u64;
        trees.flat_map(|tree| self.tree_rows(tree)).chain(last_rows).collect()
    }

    /// Returns the rows of the shingles in a tree's sample.
    fn tree_rows(&self, tree: u64) -> Vec<u64> {
        let shingle = self.config.shingle as u64;
        let order = RandomPermutation::new(self.config.seed, tree, self.train.rows() + 1 - shingle);
        let start_rows = order.items(0..self.config.samples as u64);
        start_rows.into_iter().flat_map(|first| first..first + shingle).collect()
    }

    /// Grows one tree and returns its points followed by its cuts.
    fn grow_tree(&self, tree: u64) -> Result<Vec<f32>, LearnError> {
        let config = &self.config;
        let mut values = self.train.read_dense(&self.tree_rows(tree)[..])?.values;
        config.scale_rows(&mut values);

        let mut rng = SeededRng::new(config.seed, "cuts", &[tree]);
        RandomCutTree::grow(
            &config.to_padded_points(&values, config.dimensions()),
            config.padded_width(),
            |low, high| {
                let cut = Cut::random(low, high, &mut rng);
                values.extend([cut.feature as f32, cut.value]);
                Some(cut)
            },
        );

        values.resize(config.samples * (config.dimensions() + 2), 0.0);
        Ok(values)
    }

    /// Returns each feature's scaled standard deviation, largest first. Features with a larger
    /// spread get more cuts.
    fn features_by_spread(&self) -> Vec<(usize, f32)> {
        let spreads = self.deviations.iter().zip(&self.config.feature_scales).map(|(a, b)| a * b);
        let mut spreads: Vec<_> = spreads.enumerate().collect();
        spreads.sort_by(|a, b| b.1.total_cmp(&a.1));
        spreads
    }

    /// Returns `[score, label]` for each shingle that ends at row `first` or later.
    fn score_table(
        &self,
        table: &Table,
        first: u64,
        trees: &[RandomCutTree],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<Vec<[f32; 2]>, LearnError> {
        let config = &self.config;
        let preceding_rows = self.config.shingle - 1;
        let lane_results = lanes.gather(|lane| {
            let lane_rows = lane.share(first..table.rows());
            let mut scores_and_labels = Vec::new();
            for row_range in split_range(lane_rows, config.batch_size()) {
                let mut rows =
                    table.read_dense(row_range.start - preceding_rows as u64..row_range.end)?;
                config.scale_rows(&mut rows.values);
                let scores =
                    score_points(trees, &config.to_padded_points(&rows.values, rows.features));
                scores_and_labels.extend(
                    scores
                        .into_iter()
                        .zip(&rows.labels[preceding_rows..])
                        .flat_map(|(a, b)| [a, *b]),
                );
            }
            Ok(scores_and_labels)
        })?;
        Ok(lane_results.into_iter().flat_map(|list| list.as_chunks().0.to_vec()).collect())
    }

    /// Plots the scores. Downsampling retains the highest score in each group of rows, so that no
    /// anomaly is hidden.
    fn plot_anomalies(
        &self,
        table: &Table,
        first: u64,
        labelled_scores: &[[f32; 2]],
        threshold: f32,
    ) -> Result<ModelChart, LearnError> {
        let feature = self.features_by_spread()[0].0;
        let stride = labelled_scores.len().div_ceil(MAX_CHART_POINTS);
        let mut points = Vec::new();
        for (start, group) in (first..).step_by(stride).zip(labelled_scores.chunks(stride)) {
            let highest = (start..).zip(group).max_by(|a, b| a.1[0].total_cmp(&b.1[0]));
            if let Some((row, [score, _])) = highest {
                points.push((row, table.read_dense(row..row + 1)?.values[feature], *score));
            }
        }

        let feature = self.config.preparation.feature_name(feature);
        let title = format!("Anomalies in {}", table.report().channel);
        Ok(ModelChart { title, figure: Figure::Anomalies { points, feature, threshold } })
    }
}

/// Estimates each feature's standard deviation from a random sample of rows.
fn estimate_deviations(table: &Table) -> Result<Vec<f32>, LearnError> {
    let count = table.rows().min(((1 << 20) / table.features() as u64).clamp(16, 4096));
    let sampled_rows = RandomPermutation::new(0, 0, table.rows()).items(0..count);
    table.replicate(&sampled_rows)?;

    let rows = table.read_dense(&sampled_rows[..])?;
    let feature_std = |offset| {
        let values = rows.values[offset..].iter().step_by(rows.features);
        mean_and_std(values.copied()).1 as f32
    };
    Ok((0..rows.features).map(feature_std).collect())
}

fn mean_and_std(values: impl ExactSizeIterator<Item = f32> + Clone) -> (f64, f64) {
    let count = values.len() as f64;
    let values = values.map(f64::from);
    let mean = values.clone().sum::<f64>() / count;
    (mean, (values.map(|value| (value - mean) * (value - mean)).sum::<f64>() / count).sqrt())
}

/// Returns the metrics, the confusion matrix chart, and the best threshold if both labels occur.
fn evaluate_scores(
    labelled_scores: &[[f32; 2]],
    first: u64,
    threshold: f32,
) -> Result<(Metrics, ModelChart, Option<f32>), String> {
    let mut confusion = ConfusionMatrix::new(2);
    let mut score_histogram = ScoreHistogram::new();
    for (row, &[score, label]) in (first + 1..).zip(labelled_scores) {
        if label != 0.0 && label != 1.0 {
            return Err(format!(
                "row {row} of channel `test` has the label {label}, expected 1 for an anomaly or 0"
            ));
        }
        confusion.add(usize::from(score > threshold), label as usize);
        score_histogram.add(score, label == 1.0);
    }

    let anomaly_class = confusion.class(1);
    let values = [
        confusion.accuracy(),
        anomaly_class.precision(),
        anomaly_class.recall(),
        anomaly_class.f_beta(1.0),
    ];
    // Also find the threshold with the best F1. SageMaker's threshold (mean + 3 standard
    // deviations) misses most anomalies when they are frequent, because they inflate the standard
    // deviation.
    let auc = score_histogram.auc();
    let best = auc.map(|_| score_histogram.best_threshold(|class, _| class.f_beta(1.0)));
    let values = values.into_iter().chain(auc).chain(best.map(|(_, f1)| f1));

    let names = super::METRICS.map(|(name, _)| name.to_owned());
    let confusion_chart = confusion.chart("test", |class| ["normal", "anomaly"][class].into());
    Ok((
        names.into_iter().zip(values).collect(),
        confusion_chart,
        best.map(|(threshold, _)| threshold),
    ))
}

impl Learner for ForestLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        let mut train = self.train.report();
        if let [(widest_feature, largest_spread), (_, second_spread), ..] =
            self.features_by_spread()[..]
            && second_spread > 0.0
            && largest_spread > 20.0 * second_spread
        {
            train.warnings.push(format!(
                "`{}` varies {:.0} times as much as any other feature, so it gets almost all cuts; \
                 set `standardize = true` if the others matter too",
                data::excerpt(&self.config.preparation.feature_name(widest_feature)),
                largest_spread / second_spread
            ));
        }

        let test = self.test.iter().map(|test| {
            let mut report = test.report();
            if !test.has_labels() {
                report.warnings.push("the rows have no labels, so there are no metrics".into());
            }
            report
        });
        [train].into_iter().chain(test).collect()
    }

    fn digest(&self) -> String {
        self.train.digest().into()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn total_steps(&self) -> u64 {
        (self.config.trees as u64).div_ceil(TREES_PER_STEP)
    }

    fn step(
        &self,
        _: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let config = &self.config;
        let first = step * TREES_PER_STEP;
        let end = (first + TREES_PER_STEP).min(config.trees as u64);
        let trees = lanes.gather(|lane| {
            let trees = lane.share(first..end).map(|tree| self.grow_tree(tree));
            Ok(trees.collect::<Result<Vec<_>, _>>()?.concat())
        })?;

        let epoch = end as f64 / config.trees as f64;
        Ok(StepOutcome::new((end - first) * config.samples as u64, epoch, move |state| {
            let trees = trees.concat();
            let offset = first as usize * config.samples * (config.dimensions() + 2);
            state[0] = end as f32;
            state[1 + offset..][..trees.len()].copy_from_slice(&trees);
        }))
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let config = ForestConfig { trees: state[0] as usize, ..self.config.clone() };
        let samples = config.samples;
        let dimensions = config.dimensions();
        let shingle = config.shingle;
        let trees = state[1..].chunks_exact(samples * (dimensions + 2)).take(config.trees);
        let (points, cuts): (Vec<_>, Vec<_>) =
            trees.map(|it| it.split_at(samples * dimensions)).unzip();
        let points = points.concat();
        let cuts = cuts.concat();

        let rows = self.train.rows();
        let preceding_rows = shingle as u64 - 1;
        let (scored_table, first_row) = match &self.test {
            Some(test) => (test, preceding_rows),
            None => (&self.train, preceding_rows.max(rows.saturating_sub(MAX_PLOTTED_ROWS))),
        };
        let labelled_scores = self.score_table(
            scored_table,
            first_row,
            &config.rebuild_trees(&points, &cuts)?,
            lanes,
        )?;
        let (mean, deviation) = mean_and_std(labelled_scores.iter().map(|[score, _]| *score));
        let threshold = (mean + 3.0 * deviation) as f32;

        let mut charts =
            vec![self.plot_anomalies(scored_table, first_row, &labelled_scores, threshold)?];
        let mut metrics = Metrics::new();
        let mut parameters = serde_json::json!(config);
        parameters["threshold"] = threshold.into();
        if self.test.as_ref().is_some_and(Table::has_labels) {
            let (test_metrics, confusion_chart, best_threshold) =
                evaluate_scores(&labelled_scores, preceding_rows, threshold)?;
            parameters["best_threshold"] = best_threshold.into();
            metrics = test_metrics;
            charts.push(confusion_chart);
        }

        let mut last_shingle = self.train.read_dense(rows - shingle as u64..rows)?.values;
        config.scale_rows(&mut last_shingle);
        let tensors = vec![
            Tensor::new("points", &[config.trees, samples, dimensions], points),
            Tensor::new("cuts", &[config.trees, samples, 2], cuts),
            Tensor::new("last", &[shingle, config.feature_scales.len()], last_shingle),
        ];
        Ok(TrainedModel { tensors, parameters, metrics, charts })
    }
}
