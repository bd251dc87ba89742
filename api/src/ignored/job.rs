//! Finds the settings of a job that have no effect, given its algorithm and its other settings.
//!
//! Combinations that are always a mistake are rejected instead; see `api/job/src/job/checks.rs`.

use super::IgnoredSetting;
use crate::job::{
    DEFAULT_LANES, Determinism, DivergencePolicy, JobSpec, ParallelConfig, PlanningMode, RankCount,
    RecoveryPolicy, StopConditions, StragglerPolicy,
};
use crate::schema::{AlgorithmSchema, Engine};

/// Hyperparameters that apply only while another one has certain values.
struct Dependency {
    names: &'static [&'static str],
    on: &'static str,
    values: &'static [&'static str],
}

const fn needs(
    names: &'static [&'static str],
    on: &'static str,
    values: &'static [&'static str],
) -> Dependency {
    Dependency { names, on, values }
}

const NETWORK_DEPENDENCIES: &[Dependency] = &[
    needs(&["beta1", "beta2", "epsilon"], "optimizer", &["adamw"]),
    needs(&["momentum"], "optimizer", &["sgd"]),
    needs(&["min_learning_rate_ratio"], "schedule", &["cosine", "linear"]),
    needs(&["shift", "flip"], "augment", &["true"]),
];

const SELECTION_CRITERIA: &str = "binary_classifier_model_selection_criteria";
const LINEAR_DEPENDENCIES: &[Dependency] = &[
    needs(&["momentum"], "optimizer", &["sgd"]),
    needs(&["beta_1"], "optimizer", &["adam"]),
    needs(&["beta_2"], "optimizer", &["adam", "rmsprop"]),
    needs(
        &["lr_scheduler_step", "lr_scheduler_factor", "lr_scheduler_minimum_lr"],
        "use_lr_scheduler",
        &["true"],
    ),
    needs(&["margin"], "loss", &["hinge_loss"]),
    needs(&["quantile"], "loss", &["quantile_loss"]),
    needs(&["huber_delta"], "loss", &["huber_loss"]),
    needs(
        &["loss_insensitivity"],
        "loss",
        &["eps_insensitive_squared_loss", "eps_insensitive_absolute_loss"],
    ),
    needs(&["target_precision"], SELECTION_CRITERIA, &["recall_at_target_precision"]),
    needs(&["target_recall"], SELECTION_CRITERIA, &["precision_at_target_recall"]),
    needs(
        &["balance_multiclass_weights", "accuracy_top_k"],
        "predictor_type",
        &["multiclass_classifier"],
    ),
];

const PCA_DEPENDENCIES: &[Dependency] =
    &[needs(&["extra_components"], "algorithm_mode", &["randomized"])];

/// A setting that another one can make ineffective.
struct Check {
    /// A key of the job file, or the bare name of a hyperparameter.
    name: String,
    /// Whether the setting differs from its default.
    is_set: bool,
    /// The setting that decides whether this one applies, or an empty string.
    decided_by: &'static str,
    is_ineffective: bool,
    reason: String,
}

/// Brings the ignored settings in the origin of a resolved job up to date. Those that these checks
/// do not cover, such as the members of a SageMaker request, stay.
///
/// `searched` names the settings that a hyperparameter search varies. They count as set, and as
/// having any value.
pub fn refresh(job: &mut JobSpec, schema: &AlgorithmSchema, searched: &[&str]) {
    let mut checks = section_checks(job, schema);
    checks.extend(hyperparameter_checks(job, schema));

    let settings = &mut job.origin.ignored_settings;
    settings.retain(|setting| checks.iter().all(|check| check.name != setting.name));

    let is_searched = |name: &str| {
        searched.iter().any(|it| it.strip_prefix("hyperparameters.").unwrap_or(it) == name)
    };
    for Check { name, is_set, decided_by, is_ineffective, reason } in checks {
        if (is_set || is_searched(&name)) && is_ineffective && !is_searched(decided_by) {
            settings.push(IgnoredSetting::new(name, reason));
        }
    }
}

/// Returns the keys of `[parallel]` that the user has set, and that an automatic plan has replaced.
pub fn replaced_by_plan(written: &ParallelConfig, planned: &ParallelConfig) -> Vec<IgnoredSetting> {
    let [written, planned, defaults] =
        [written, planned, &ParallelConfig::default()].map(|it| serde_json::json!(it));

    let is_replaced = |key: &&str| written[key] != defaults[key] && written[key] != planned[key];
    let keys = ["zero", "shard_group", "pipeline", "schedule", "tensor", "recompute"];
    let reason = "parallel.plan = \"auto\" has chosen another value";
    let report = |key| IgnoredSetting::new(format!("parallel.{key}"), reason);
    keys.into_iter().filter(is_replaced).map(report).collect()
}

fn section_checks(job: &JobSpec, schema: &AlgorithmSchema) -> Vec<Check> {
    let JobSpec { stop, recovery, parallel, batch, resources, .. } = job;
    let default_recovery = RecoveryPolicy::default();
    let is_manual_plan = parallel.plan == PlanningMode::Manual;
    let is_library = schema.engine == Engine::Library;

    let check = |name: &str, is_set, decided_by, is_ineffective, reason: &str| Check {
        name: name.to_owned(),
        is_set,
        decided_by,
        is_ineffective,
        reason: reason.to_owned(),
    };
    vec![
        check(
            "stop.max_skips",
            stop.max_skips != StopConditions::default().max_skips,
            "stop.divergence",
            stop.divergence != DivergencePolicy::Skip,
            "steps are skipped only with stop.divergence = \"skip\"",
        ),
        check(
            "evaluate.every_steps",
            job.evaluate.every_steps > 0,
            "validation_fraction",
            !job.has_validation_data(),
            "the job has no validation data; set channels.validation or validation_fraction",
        ),
        check(
            "recovery.wait_for_replacement",
            recovery.wait_for_replacement != default_recovery.wait_for_replacement,
            "resources.ranks",
            matches!(resources.ranks, RankCount::Fixed(_)),
            "a job with a fixed number of ranks always waits for a replacement",
        ),
        check(
            "recovery.straggler_min",
            recovery.straggler_min != default_recovery.straggler_min,
            "recovery.stragglers",
            recovery.stragglers == StragglerPolicy::Ignore,
            "recovery.stragglers is \"ignore\"",
        ),
        check(
            "parallel.schedule",
            parallel.schedule != ParallelConfig::default().schedule,
            "parallel.pipeline",
            is_manual_plan && parallel.pipeline.get() == 1,
            "parallel.pipeline is 1, so there are no stages to schedule",
        ),
        check(
            "parallel.determinism",
            parallel.determinism != Determinism::Strict,
            "",
            is_library,
            "this algorithm's library decides how reproducible it is",
        ),
        check(
            "batch.lanes",
            // More ranks need more lanes to pass validation.
            batch.lanes.get() != DEFAULT_LANES && resources.ranks.max() <= DEFAULT_LANES,
            "",
            is_library,
            "this algorithm's library splits its batches itself",
        ),
    ]
}

fn hyperparameter_checks(job: &JobSpec, schema: &AlgorithmSchema) -> Vec<Check> {
    let dependencies = match (schema.engine, schema.name.as_str()) {
        (Engine::Network, _) => NETWORK_DEPENDENCIES,
        (Engine::Learner, "linear-learner") => LINEAR_DEPENDENCIES,
        (Engine::Learner, "pca") => PCA_DEPENDENCIES,
        _ => &[],
    };

    let mut checks = Vec::new();
    for parameter in &schema.hyperparameters {
        let name = parameter.name.as_str();
        let value = job.hyperparameters.get(name);
        let is_set = value.is_some_and(|value| parameter.ignored || *value != parameter.default);
        let dependency = dependencies.iter().find(|it| it.names.contains(&name));

        let (decided_by, is_ineffective, reason) = match dependency {
            _ if parameter.ignored => ("", true, parameter.description.clone()),
            Some(Dependency { on, values, .. }) => {
                let actual = job.hyperparameters.get(*on).map(ToString::to_string);
                let actual = actual.unwrap_or_default();
                let reason =
                    format!("it needs {on} = {}, but {on} is {actual}", values.join(" or "));
                (*on, !values.contains(&actual.as_str()), reason)
            }
            None if name == "validation_fraction" && schema.engine == Engine::Network => {
                let reason = "the job has a validation channel".to_owned();
                ("", job.channels.contains_key("validation"), reason)
            }
            None => continue,
        };
        checks.push(Check { name: name.to_owned(), is_set, decided_by, is_ineffective, reason });
    }
    checks
}
