//! Validates a hyperparameter search before anything runs.

mod error;

use std::collections::BTreeSet;

use api::records::Phase;

pub use self::error::TuningSpecError;
use super::spec::{DEFINITIONS_MAX, PARALLEL_MAX, PARENTS_MAX, TRIALS_MAX};
use super::{Definition, Resource, Strategy, Tuning, TuningSpec, template};
use crate::decision::Refusal;
use crate::kinds::{Kind, RecordOf, View};
use crate::names;
use crate::text::quoted;

/// Maximum size of one trial's parameter names and values. A record holds up to 270 trials.
const POINT_BYTES_MAX: usize = 8 << 10;

pub(super) fn admit(
    record: &mut RecordOf<Tuning>,
    former: Option<&RecordOf<Tuning>>,
    view: &View<'_>,
) -> Result<(), Refusal> {
    if former.is_some() {
        return Err(Refusal::Exists(format!(
            "tuning `{}` already exists: choose another name; a warm start continues a search",
            record.id
        )));
    }

    check(&record.spec).map_err(|error| Refusal::Invalid(error.to_string()))?;
    learn_from_parents(record, view)?;

    // The default seed is short, so that a user can type it to repeat the search.
    let any = || template::hash(&record.id, record.created_ms, 0).into();
    record.status.seed = record.spec.seed.unwrap_or_else(any);
    record.status.phase = Phase::Running;
    Ok(())
}

/// Validates everything that does not depend on other records or on an algorithm's schema.
///
/// # Errors
/// A message that names the key.
pub fn check(spec: &TuningSpec) -> Result<(), TuningSpecError> {
    let within = |key: &'static str, found: usize, most: usize| match (1..=most).contains(&found) {
        true => Ok(()),
        false => Err(TuningSpecError::CountOutOfRange { key, count: found, max: most }),
    };

    within("trials", spec.trials as usize, TRIALS_MAX as usize)?;
    within("parallel", spec.parallel as usize, PARALLEL_MAX as usize)?;
    within("job definitions", spec.definitions.len(), DEFINITIONS_MAX)?;
    if let Some(patience) = spec.completion.patience {
        within("patience", patience as usize, TRIALS_MAX as usize)?;
    }
    if let Some(warm_start) = &spec.warm_start {
        within("searches of a warm start", warm_start.parents.len(), PARENTS_MAX)?;
    }
    if spec.completion.target.is_some_and(|target| !target.is_finite()) {
        return Err(TuningSpecError::NonFiniteTarget);
    }
    check_resource(spec)?;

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

fn check_resource(spec: &TuningSpec) -> Result<(), TuningSpecError> {
    let Resource { min, max } = spec.resource;
    let is_hyperband = spec.strategy == Strategy::Hyperband;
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

fn check_definition(spec: &TuningSpec, definition: &Definition) -> Result<(), String> {
    let (objective, ranges) = (&definition.objective, definition.space.ranges());
    if !(1..=256).contains(&objective.len()) || objective.contains(char::is_control) {
        return Err(format!(
            "objective: found {}, expected the name of a metric",
            quoted(objective)
        ));
    }
    if ranges.is_empty() {
        return Err("there is no parameter to search: add one, such as lr=log:1e-5..1".into());
    }
    if let (Strategy::Grid, Err(name)) = (spec.strategy, definition.space.count()) {
        return Err(format!(
            "parameter {}: a grid cannot search a continuous range; list the values, as in 0.1,0.01, or use int:",
            quoted(name)
        ));
    }

    let longest = |range| template::examples(range).iter().map(|it| json_len(it)).max();
    let size = |(name, range): (&String, _)| json_len(name) + longest(range).unwrap_or(0);
    let bytes: usize = ranges.iter().map(size).sum();
    if bytes > POINT_BYTES_MAX {
        return Err(format!(
            "the names and values of a trial's parameters can have {bytes} bytes, expected at most {POINT_BYTES_MAX}"
        ));
    }

    template::check(definition)
}

fn json_len(text: &str) -> usize {
    serde_json::Value::from(text).to_string().len()
}

/// Validates the parents of a warm start, and records their best trial.
fn learn_from_parents(record: &mut RecordOf<Tuning>, view: &View<'_>) -> Result<(), Refusal> {
    let (spec, mut seen) = (&record.spec, BTreeSet::new());
    let Some(warm_start) = &spec.warm_start else { return Ok(()) };
    for id in &warm_start.parents {
        names::find(view.records(), Tuning::NAME, id)?;
        let refuse = |why: String| Refusal::Invalid(format!("warm start from `{id}`: {why}"));
        let parent: RecordOf<Tuning> =
            view.get(Tuning::NAME, id).ok_or_else(|| refuse("it cannot be read".into()))?;
        let goal = |of: &TuningSpec| {
            let verb = if of.loss(1.0) > 0.0 { "minimizes" } else { "maximizes" };
            format!("{verb} {}", quoted(&of.objective()))
        };

        if !seen.insert(id) {
            return Err(refuse("it is named twice".into()));
        }
        if parent.status.ended_ms.is_none() {
            return Err(refuse("it has not ended; wait for it, or stop it".into()));
        }
        if goal(&parent.spec) != goal(spec) {
            let (theirs, ours) = (goal(&parent.spec), goal(spec));
            return Err(refuse(format!("it {theirs}, but this search {ours}")));
        }
        let matches = super::propose::matching(&parent.spec, spec);
        if matches.iter().all(Option::is_none) {
            return Err(refuse("it has no job definition with the name of one of this search, and a parameter in common".into()));
        }

        let best = parent.status.best.filter(|_| !warm_start.is_transfer);
        let best_so_far = record.status.best_of_parents.take();
        let candidates = best_so_far.into_iter().chain(best.map(|best| (id.clone(), best)));
        record.status.best_of_parents =
            candidates.min_by(|(_, left), (_, right)| spec.order(left, right));
    }
    Ok(())
}
