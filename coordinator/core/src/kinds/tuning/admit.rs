//! Validates a hyperparameter search before anything runs.

mod error;

use std::collections::BTreeSet;

use api::records::Phase;

pub use self::error::TuningSpecError;
use super::spec::{MAX_DEFINITIONS, MAX_PARALLEL_TRIALS, MAX_TRIALS, MAX_WARM_START_PARENTS};
use super::{HyperbandResource, SearchStrategy, TrialDefinition, Tuning, TuningSpec, template};
use crate::decision::Rejection;
use crate::kinds::{Kind, ReconcileView, RecordOf};
use crate::names;
use crate::text::quoted;

/// Maximum size of one trial's parameter names and values. It is small because a single record
/// holds up to 270 trials.
const MAX_TRIAL_PARAMETER_BYTES: usize = 8 << 10;

pub(super) fn admit(
    record: &mut RecordOf<Tuning>,
    previous: Option<&RecordOf<Tuning>>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    if previous.is_some() {
        return Err(Rejection::Exists(format!(
            "tuning `{}` already exists: choose another name; a warm start continues a search",
            record.id
        )));
    }

    validate_spec(&record.spec).map_err(|error| Rejection::Invalid(error.to_string()))?;
    apply_warm_start(record, view)?;

    // The default seed is short, so that a user can type it to repeat the search.
    let default_seed = || template::trial_hash(&record.id, record.created_ms, 0).into();
    record.status.seed = record.spec.seed.unwrap_or_else(default_seed);
    record.status.phase = Phase::Running;
    Ok(())
}

/// Validates everything that does not depend on other records or on an algorithm's schema.
///
/// # Errors
/// Returns an error that names the invalid setting.
pub fn validate_spec(spec: &TuningSpec) -> Result<(), TuningSpecError> {
    let check_count = |key: &'static str, count: usize, max_count: usize| match (1..=max_count)
        .contains(&count)
    {
        true => Ok(()),
        false => Err(TuningSpecError::CountOutOfRange { key, count, max: max_count }),
    };

    check_count("trials", spec.trials as usize, MAX_TRIALS as usize)?;
    check_count("parallel", spec.parallel as usize, MAX_PARALLEL_TRIALS as usize)?;
    check_count("job definitions", spec.definitions.len(), MAX_DEFINITIONS)?;
    if let Some(patience) = spec.completion.patience {
        check_count("patience", patience as usize, MAX_TRIALS as usize)?;
    }
    if let Some(warm_start) = &spec.warm_start {
        check_count("searches in a warm start", warm_start.parents.len(), MAX_WARM_START_PARENTS)?;
    }
    if spec.completion.target.is_some_and(|target| !target.is_finite()) {
        return Err(TuningSpecError::NonFiniteTarget);
    }
    check_hyperband_resource(spec)?;

    let mut names = BTreeSet::new();
    for definition in &spec.definitions {
        if !names.insert(&definition.name) {
            return Err(TuningSpecError::DuplicateDefinition { name: quoted(&definition.name) });
        }
        check_definition(spec, definition).map_err(|problem| match spec.definitions.len() {
            1 => TuningSpecError::InvalidSoleDefinition { problem },
            _ => TuningSpecError::InvalidDefinition { name: quoted(&definition.name), problem },
        })?;
    }
    Ok(())
}

fn check_hyperband_resource(spec: &TuningSpec) -> Result<(), TuningSpecError> {
    let HyperbandResource { min, max } = spec.resource;
    let is_hyperband = spec.strategy == SearchStrategy::Hyperband;
    match (min.unwrap_or(1), max.unwrap_or(u64::MAX)) {
        _ if is_hyperband && spec.early_stopping => {
            Err(TuningSpecError::EarlyStoppingWithHyperband)
        }
        _ if !is_hyperband && min.or(max).is_some() => {
            Err(TuningSpecError::ResourceWithoutHyperband)
        }
        (0, _) => Err(TuningSpecError::ZeroMinResource),
        (min, max) if min >= max => Err(TuningSpecError::EmptyResourceRange { min, max }),
        _ => Ok(()),
    }
}

fn check_definition(spec: &TuningSpec, definition: &TrialDefinition) -> Result<(), String> {
    let objective = &definition.objective;
    let ranges = definition.space.ranges();
    if !(1..=256).contains(&objective.len()) || objective.contains(char::is_control) {
        return Err(format!(
            "objective: found {}, expected the name of a metric",
            quoted(objective)
        ));
    }
    if ranges.is_empty() {
        return Err("there is no parameter to search: add one, such as lr=log:1e-5..1".into());
    }
    if let (SearchStrategy::Grid, Err(name)) = (spec.strategy, definition.space.point_count()) {
        return Err(format!(
            "parameter {}: a grid cannot search a continuous range; list the values, as in 0.1,0.01, or use int:",
            quoted(name)
        ));
    }

    let longest_value_len =
        |range| template::sample_values(range).iter().map(|it| json_len(it)).max();
    let parameter_bytes =
        |(name, range): (&String, _)| json_len(name) + longest_value_len(range).unwrap_or(0);
    let total_bytes: usize = ranges.iter().map(parameter_bytes).sum();
    if total_bytes > MAX_TRIAL_PARAMETER_BYTES {
        return Err(format!(
            "a trial's parameter names and values can reach {total_bytes} bytes, expected at most {MAX_TRIAL_PARAMETER_BYTES}"
        ));
    }

    template::validate_template(definition)
}

fn json_len(text: &str) -> usize {
    serde_json::Value::from(text).to_string().len()
}

/// Validates a warm start's parents (the earlier searches that it continues), and records their
/// best trial.
fn apply_warm_start(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let spec = &record.spec;
    let mut seen_ids = BTreeSet::new();
    let Some(warm_start) = &spec.warm_start else { return Ok(()) };
    for id in &warm_start.parents {
        names::find_record(view.records(), Tuning::NAME, id)?;
        let reject =
            |reason: String| Rejection::Invalid(format!("warm start from `{id}`: {reason}"));
        let parent: RecordOf<Tuning> =
            view.get(Tuning::NAME, id).ok_or_else(|| reject("it cannot be read".into()))?;
        let describe_goal = |search_spec: &TuningSpec| {
            // `to_loss` negates an objective that is maximized.
            let verb = if search_spec.to_loss(1.0) > 0.0 { "minimizes" } else { "maximizes" };
            format!("{verb} {}", quoted(&search_spec.objective_name()))
        };

        if !seen_ids.insert(id) {
            return Err(reject("it is listed twice".into()));
        }
        if parent.status.ended_ms.is_none() {
            return Err(reject("it has not finished; wait for it, or stop it".into()));
        }
        if describe_goal(&parent.spec) != describe_goal(spec) {
            let parent_goal = describe_goal(&parent.spec);
            let new_goal = describe_goal(spec);
            return Err(reject(format!("it {parent_goal}, but this search {new_goal}")));
        }
        let matched_definitions = super::propose::match_definitions(&parent.spec, spec);
        if matched_definitions.iter().all(Option::is_none) {
            return Err(reject("it has no job definition that shares both its name and a parameter with a definition in this search".into()));
        }

        let best = parent.status.best.filter(|_| !warm_start.is_transfer);
        let best_so_far = record.status.best_of_parents.take();
        let candidates = best_so_far.into_iter().chain(best.map(|best| (id.clone(), best)));
        record.status.best_of_parents =
            candidates.min_by(|(_, left), (_, right)| spec.compare_trials(left, right));
    }
    Ok(())
}
