//! Principal component analysis: the directions in which rows vary most.

mod eigen;
mod model;
mod randomized;
mod regular;

use api_job::data_report::ChannelReport;
use api_job::schema::{
    AlgorithmSchema, Direction, Engine, boolean, choice, ignored, integer, metric,
};
use serde::Deserialize;
use tables::{Table, Target};

use self::model::Projection;
use self::randomized::Randomized;
use self::regular::Regular;
use crate::geometry::{Origin, Tables, channels, check_size};
use crate::{Job, Lanes, Layout, LearnError, Learner, Method, Model, Saved, Step, Trained};

/// Most rows and columns of a matrix whose eigenvectors are computed.
const EIGEN_MAX: usize = 4096;

/// The algorithm `pca`.
pub(crate) struct Pca;

#[derive(Deserialize)]
struct Settings {
    num_components: usize,
    algorithm_mode: String,
    extra_components: i64,
    subtract_mean: bool,
}

impl Method for Pca {
    fn schema(&self) -> AlgorithmSchema {
        let most = EIGEN_MAX as i64;
        let own = [
            integer("num_components", 1, (1, most), "The number of components.").required(),
            choice(
                "algorithm_mode",
                &["regular", "randomized"],
                "`regular` is exact. `randomized` is faster for thousands of features.",
            ),
            integer(
                "extra_components",
                -1,
                (-1, most),
                "More make `randomized` more exact and slower; -1: `num_components`, at least 10.",
            ),
            boolean("subtract_mean", true, "Whether the mean is subtracted from the rows."),
            ignored("mini_batch_size", "The components do not depend on batches."),
        ];
        let explained = |channel: &str| {
            let description = "The share of the variance that the components keep.";
            metric(&format!("{channel}:explained_variance"), Direction::Maximize, description)
        };
        AlgorithmSchema {
            name: "pca".into(),
            description: "Projects rows to the few directions in which they vary most.".into(),
            hyperparameters: own.into_iter().chain(tables::hyperparameters()).collect(),
            channels: channels("Rows without labels."),
            metrics: vec![explained("train"), explained("test")],
            request_types: tables::request_types(),
            engine: Engine::Learner,
        }
    }

    fn open(&self, job: &Job<'_>) -> Result<Box<dyn Learner>, LearnError> {
        let Settings { num_components: count, algorithm_mode, extra_components, subtract_mean } =
            job.settings()?;
        let tables = Tables::open(job, Target::None)?;
        let (train, features) = (&tables.train, tables.train.features());
        if count > features {
            return Err(format!(
                "num_components is {count}, but the rows have only {features} features; \
                 set it to at most {features}"
            )
            .into());
        }
        let (mut layout, mut reports) = (Layout::default(), tables.reports());
        if count as u64 >= train.rows() + u64::from(!subtract_mean) {
            reports[0].warnings.push(format!(
                "{} rows vary in fewer than {count} directions, so some components are arbitrary",
                train.rows()
            ));
        }
        let mode: Box<dyn Mode> = if algorithm_mode == "regular" && features <= EIGEN_MAX {
            Box::new(Regular::new(train, subtract_mean, &mut layout)?)
        } else {
            let extra = usize::try_from(extra_components).unwrap_or(count.max(10));
            let size = (count + extra).min(features).min(EIGEN_MAX);
            check_size("num_components + extra_components", size, features)?;
            let passes = if algorithm_mode == "regular" { 15 } else { 5 };
            if algorithm_mode == "regular" {
                reports[0].notes.push(format!(
                    "with over {EIGEN_MAX} features, the components are approximated as in \
                     algorithm_mode `randomized`, with three times its passes"
                ));
            }
            Box::new(Randomized::new(
                train,
                subtract_mean,
                (size, passes),
                job.seed(),
                &mut layout,
            )?)
        };
        Ok(Box::new(Analysis { tables, reports, layout, mode, count }))
    }

    fn load(&self, saved: &Saved<'_>) -> Result<Box<dyn Model>, LearnError> {
        Ok(Box::new(Projection::load(saved)?))
    }
}

/// A way to find the components. The methods are those of [`Learner`].
trait Mode: Send + Sync {
    fn origin(&self) -> &Origin;

    fn begin(&self, _state: &mut [f32]) {}

    fn steps(&self) -> u64;

    fn step(
        &self,
        table: &Table,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError>;

    fn finish(
        &self,
        table: &Table,
        state: &[f32],
        count: usize,
        lanes: &mut Lanes<'_>,
    ) -> Result<Found, LearnError>;
}

/// The components, from the largest to the smallest.
struct Found {
    /// What is subtracted from rows; zeros without `subtract_mean`.
    mean: Vec<f32>,
    /// One row for each.
    components: Vec<f32>,
    /// The mean square of the rows along each.
    variances: Vec<f64>,
    /// The sum of that over all directions.
    total: f64,
}

struct Analysis {
    tables: Tables,
    reports: Vec<ChannelReport>,
    layout: Layout,
    mode: Box<dyn Mode>,
    count: usize,
}

impl Learner for Analysis {
    fn reports(&self) -> Vec<ChannelReport> {
        self.reports.clone()
    }

    fn digest(&self) -> String {
        self.tables.train.digest().into()
    }

    fn layout(&self) -> &Layout {
        &self.layout
    }

    fn begin(&self, state: &mut [f32]) -> Result<(), LearnError> {
        self.mode.begin(state);
        Ok(())
    }

    fn steps(&self) -> u64 {
        self.mode.steps()
    }

    fn step(
        &self,
        state: &[f32],
        step: u64,
        lanes: &mut Lanes<'_>,
    ) -> Result<Step<'_>, LearnError> {
        self.mode.step(&self.tables.train, state, step, lanes)
    }

    fn finish(&self, state: &[f32], lanes: &mut Lanes<'_>) -> Result<Trained, LearnError> {
        let found = self.mode.finish(&self.tables.train, state, self.count, lanes)?;
        model::conclude(found, self.mode.origin(), &self.tables, lanes)
    }
}
