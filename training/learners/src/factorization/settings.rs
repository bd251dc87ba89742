//! The hyperparameters, channels and metrics of Factorization Machines.

use api_job::schema::{AlgorithmSchema, Engine, choice, float, integer};
use serde::Deserialize;

use crate::error::LearnError;
use crate::job::JobContext;
use crate::random::SeededRng;
use crate::supervised::{PredictionTask, SupervisedData, metric_schemas};

pub(super) const CROSS_ENTROPY: &str = "binary_classification_cross_entropy";

#[derive(Debug, Deserialize)]
pub(super) struct FactorizationSettings {
    pub predictor_type: PredictionTask,
    pub num_factors: usize,
    pub epochs: Option<u64>,
    pub mini_batch_size: u64,
    pub clip_gradient: Option<f32>,
    pub rescale_grad: Option<f32>,
    pub eps: f32,
}

/// The hyperparameters for one group of weights: the bias, the linear weights or the factors.
#[derive(Debug, Deserialize)]
pub(super) struct WeightGroupSettings {
    pub lr: Option<f32>,
    /// Weight decay (the L2 penalty).
    pub wd: Option<f32>,
    init_method: Option<InitMethod>,
    init_scale: Option<f64>,
    init_sigma: Option<f64>,
    init_value: Option<f64>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum InitMethod {
    Normal,
    Uniform,
    Constant,
}

impl WeightGroupSettings {
    /// Reads the hyperparameters whose names begin with `prefix`.
    pub fn from_job(job: &JobContext<'_>, prefix: &str) -> Result<Self, LearnError> {
        let all_settings: serde_json::Map<String, serde_json::Value> = job.settings()?;
        let group_settings = all_settings
            .into_iter()
            .filter_map(|(name, value)| Some((name.strip_prefix(prefix)?.to_owned(), value)));
        let group: Self =
            serde_json::from_value(group_settings.collect()).map_err(|error| error.to_string())?;

        let missing_setting = match group.init_method {
            Some(InitMethod::Uniform) if group.init_scale.is_none() => "init_scale",
            Some(InitMethod::Constant) if group.init_value.is_none() => "init_value",
            _ => return Ok(group),
        };
        Err(format!(
            "this `{prefix}init_method` needs the hyperparameter `{prefix}{missing_setting}`: set it"
        )
        .into())
    }

    /// Draws an initial weight, or returns `None` if the job leaves initialization to the
    /// algorithm.
    pub fn sample_initial_value(&self, rng: &mut SeededRng) -> Option<f32> {
        let method = self.init_method.or(self.init_sigma.map(|_| InitMethod::Normal));
        let method = method.or(self.init_scale.map(|_| InitMethod::Uniform));
        Some(match method.unwrap_or(InitMethod::Constant) {
            InitMethod::Normal => self.init_sigma.unwrap_or(0.01) * rng.normal(),
            InitMethod::Uniform => self.init_scale? * (2.0 * rng.uniform() - 1.0),
            InitMethod::Constant => self.init_value?,
        } as f32)
    }
}

#[rustfmt::skip]
pub(super) fn schema() -> AlgorithmSchema {
    const NON_NEGATIVE: (f64, f64) = (0.0, 1e6);
    let mut hyperparameters = vec![
        choice("predictor_type", &["binary_classifier", "regressor"], "The type of prediction task.").required(),
        integer("num_factors", 16, (1, 4096), "Dimension of each feature's factor vector."),
        integer("epochs", 0, (1, 1_000_000), "Passes over `train`. `auto`: 60, down to 5 for a large table; a table with few batches gets more.").auto(),
        integer("mini_batch_size", 1000, (1, 1_000_000_000), "Maximum number of rows per update."),
    ];

    for (group, group_description, penalty, default_init) in [
        ("bias", "the bias", "none", "the best constant prediction"),
        ("linear", "the linear weights", "learned from the data", "zeros"),
        ("factors", "the factors", "learned from the data, per factor", "small normal values"),
    ] {
        let name = |suffix: &str| format!("{group}_{suffix}");
        hyperparameters.extend([
            float(&name("lr"), 0.0, NON_NEGATIVE, true, &format!("The initial learning rate of {group_description}. `auto`: derived from the length of the rows.")).auto(),
            float(&name("wd"), 0.0, NON_NEGATIVE, true, &format!("The L2 penalty on {group_description}, in each update that changes them. `auto`: {penalty}.")).auto(),
            choice(&name("init_method"), &["normal", "uniform", "constant"], &format!("The initial values of {group_description}. `auto`: the method whose parameter is set, or else {default_init}.")).auto(),
            float(&name("init_sigma"), 0.0, NON_NEGATIVE, true, "The standard deviation of `normal`. `auto`: 0.01.").auto(),
            float(&name("init_scale"), 0.0, NON_NEGATIVE, true, "The bound of `uniform`.").auto(),
            float(&name("init_value"), 0.0, (-1e6, 1e6), false, "The value of `constant`.").auto(),
        ]);
    }

    hyperparameters.extend([
        float("rescale_grad", 0.0, (1e-12, 1e6), true, "Multiplier for the summed gradient of a batch. `auto`: 1 / batch size.").auto(),
        float("clip_gradient", 0.0, (-1e9, 1e9), false, "Clips each element of the rescaled gradient to this bound. `auto`, 0 or less: no clipping.").auto(),
        float("eps", 1e-8, (1e-30, 1.0), true, "Added to the magnitude of recent gradients in the denominator of an update."),
    ]);
    hyperparameters.extend(tables::hyperparameters());

    AlgorithmSchema {
        name: "factorization-machines".into(),
        description: "Regression and binary classification with pairwise interactions of sparse features, such as for ratings and clicks.".into(),
        hyperparameters,
        channels: SupervisedData::channel_schemas("Rows on which the model is evaluated after each epoch."),
        metrics: metric_schemas(&[PredictionTask::Regression, PredictionTask::Binary], CROSS_ENTROPY, "Binary: the mean logistic loss"),
        request_types: tables::request_content_types(),
        engine: Engine::Learner,
    }
}
