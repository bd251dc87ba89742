//! Principal component analysis: the directions in which rows vary most.

mod eigen;
mod model;
mod randomized;
mod regular;

use api_job::data_report::ChannelReport;
use api_job::schema::{
    AlgorithmSchema, Engine, MetricDirection, boolean, choice, ignored, integer, metric,
};
use serde::Deserialize;
use tables::{Table, TargetKind};

use self::model::PcaModel;
use self::randomized::RandomizedSolver;
use self::regular::ExactSolver;
use crate::geometry::{JobTables, Origin, check_matrix_size, train_and_test_channels};
use crate::{
    JobContext, LaneExecutor, LearnError, Learner, LearningAlgorithm, Model, SavedModel,
    StateLayout, StepOutcome, TrainedModel,
};

/// The largest matrix dimension for which eigenvectors are computed.
const MAX_EIGEN_SIZE: usize = 4096;

/// The `pca` algorithm.
pub(crate) struct Pca;

#[derive(Deserialize)]
struct PcaSettings {
    num_components: usize,
    algorithm_mode: String,
    extra_components: i64,
    subtract_mean: bool,
}

impl LearningAlgorithm for Pca {
    fn schema(&self) -> AlgorithmSchema {
        let max_components = MAX_EIGEN_SIZE as i64;
        let pca_hyperparameters = [
            integer("num_components", 1, (1, max_components), "The number of components.")
                .required(),
            choice(
                "algorithm_mode",
                &["regular", "randomized"],
                "`regular` is exact. `randomized` is faster for thousands of features.",
            ),
            integer(
                "extra_components",
                -1,
                (-1, max_components),
                "Extra components make `randomized` more accurate but slower; -1: `num_components`, at least 10.",
            ),
            boolean("subtract_mean", true, "Whether the mean is subtracted from the rows."),
            ignored("mini_batch_size", "The components do not depend on batches."),
        ];

        let explained_variance_metric = |channel: &str| {
            let description = "The fraction of the variance explained by the components.";
            metric(&format!("{channel}:explained_variance"), MetricDirection::Maximize, description)
        };
        AlgorithmSchema {
            name: "pca".into(),
            description: "Projects rows to the few directions in which they vary most.".into(),
            hyperparameters: pca_hyperparameters
                .into_iter()
                .chain(tables::hyperparameters())
                .collect(),
            channels: train_and_test_channels("Rows without labels."),
            metrics: vec![explained_variance_metric("train"), explained_variance_metric("test")],
            request_types: tables::request_content_types(),
            engine: Engine::Learner,
        }
    }

    fn can_stream(&self, _channel: &str) -> bool {
        true
    }

    fn open(&self, job: &JobContext<'_>) -> Result<Box<dyn Learner>, LearnError> {
        let PcaSettings {
            num_components: component_count,
            algorithm_mode,
            extra_components,
            subtract_mean,
        } = job.settings()?;
        let tables = JobTables::open(job, TargetKind::None)?;
        let train = &tables.train;
        let features = tables.train.features();
        if component_count > features {
            return Err(format!(
                "num_components is {component_count}, but the rows have only {features} features; \
                 set it to at most {features}"
            )
            .into());
        }

        let mut layout = StateLayout::default();
        let mut reports = tables.reports();
        if component_count as u64 >= train.rows() + u64::from(!subtract_mean) {
            reports[0].warnings.push(format!(
                "{} rows vary in fewer than {component_count} directions, so some components are arbitrary",
                train.rows()
            ));
        }

        let solver: Box<dyn PcaSolver> =
            if algorithm_mode == "regular" && features <= MAX_EIGEN_SIZE {
                Box::new(ExactSolver::new(train, subtract_mean, &mut layout)?)
            } else {
                // -1 fails the conversion, and so selects the default.
                let extra = usize::try_from(extra_components).unwrap_or(component_count.max(10));
                let subspace_size = (component_count + extra).min(features).min(MAX_EIGEN_SIZE);
                check_matrix_size("num_components + extra_components", subspace_size, features)?;
                let passes = if algorithm_mode == "regular" { 15 } else { 5 };
                if algorithm_mode == "regular" {
                    reports[0].notes.push(format!(
                    "with over {MAX_EIGEN_SIZE} features, the components are approximated as in \
                     algorithm_mode `randomized`, with three times as many passes"
                ));
                }
                Box::new(RandomizedSolver::new(
                    train,
                    subtract_mean,
                    subspace_size,
                    passes,
                    job.seed(),
                    &mut layout,
                )?)
            };

        tables.replicate_plotted_rows()?;
        Ok(Box::new(PcaLearner { tables, reports, layout, solver, component_count }))
    }

    fn load(&self, saved: &SavedModel<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(PcaModel::load(saved)?))
    }
}

/// An algorithm for finding the components. Its methods mirror those of [`Learner`].
trait PcaSolver: Send + Sync {
    /// Returns the point that is subtracted from the rows as they are read, to preserve precision.
    fn origin(&self) -> &Origin;

    fn initialize_state(&self, _state: &mut [f32]) {}

    fn total_steps(&self) -> u64;

    fn step(
        &self,
        table: &Table,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError>;

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        component_count: usize,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<PrincipalComponents, LearnError>;
}

/// The components, in descending order of variance.
struct PrincipalComponents {
    /// Subtracted from each row. All zeros without `subtract_mean`.
    mean: Vec<f32>,
    /// One row per component.
    components: Vec<f32>,
    /// The mean squared projection of the rows onto each component.
    variances: Vec<f64>,
    /// The variance summed over all directions, including those that are not kept.
    total_variance: f64,
}

struct PcaLearner {
    tables: JobTables,
    reports: Vec<ChannelReport>,
    layout: StateLayout,
    solver: Box<dyn PcaSolver>,
    component_count: usize,
}

impl Learner for PcaLearner {
    fn reports(&self) -> Vec<ChannelReport> {
        self.reports.clone()
    }

    fn digest(&self) -> String {
        self.tables.train.digest().into()
    }

    fn partitioned_tables(&self) -> Vec<&Table> {
        self.tables.by_channel().map(|(_, table)| table).collect()
    }

    fn layout(&self) -> &StateLayout {
        &self.layout
    }

    fn initialize_state(&self, state: &mut [f32]) -> Result<(), LearnError> {
        self.solver.initialize_state(state);
        Ok(())
    }

    fn total_steps(&self) -> u64 {
        self.solver.total_steps()
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        self.solver.step(&self.tables.train, state, step, lanes)
    }

    fn finish(
        &self,
        state: &[f32],
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<TrainedModel, LearnError> {
        let components =
            self.solver.finish(&self.tables.train, state, self.component_count, lanes)?;
        model::build_trained_model(components, self.solver.origin(), &self.tables, lanes)
    }
}
