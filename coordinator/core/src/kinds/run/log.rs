//! Applies logging requests to a run, following MLflow's rules.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use api::records::{Desired, Phase};
use api::tracking::{DEFAULT_EXPERIMENT, Log, Measured, TITLE_TAG, Tracking};
use serde_json::Value;

use super::Outside;
use crate::decision::{Millis, Refusal};
use crate::kinds::RecordOf;
use crate::text::quoted;

/// Returns whether a request only discards or restores a run.
pub(crate) fn only_discards(log: &Log) -> bool {
    let (run, is_discarded) = (log.run.clone(), log.is_discarded);
    is_discarded.is_some() && *log == Log { run, is_discarded, ..Log::default() }
}

/// Returns whether a request carries more than a phase and times. Only such requests are refused
/// for a full run.
pub(crate) fn adds(log: &Log, tracking: &Tracking) -> bool {
    let Log { parameters, tags, datasets, models, details, title, .. } = log;
    parameters.len() + tags.len() + datasets.len() + models.len() + details.len() > 0
        || title.is_some() && *title != tracking.title
}

/// Applies the changes common to all kinds of runs. After an error, the caller must drop the partly
/// changed record.
pub(crate) fn track(
    tracking: &mut Tracking,
    tags: &mut BTreeMap<String, String>,
    mut log: Log,
) -> Result<(), Refusal> {
    change_details(&mut tracking.details, &log.expects, log.details)?;

    for name in &log.removed_parameters {
        tracking.parameters.remove(name);
    }
    for (name, value) in log.parameters {
        match tracking.parameters.entry(name) {
            Entry::Occupied(logged) if *logged.get() != value && !log.replaces_parameters => {
                // MLflow's clients look for the first sentence.
                return Err(Refusal::Invalid(format!(
                    "Changing param values is not allowed. Run `{}` has {} = {}, found {}: log it under another name",
                    log.run,
                    quoted(logged.key()),
                    quoted(logged.get()),
                    quoted(&value)
                )));
            }
            entry => drop(entry.insert_entry(value)),
        }
    }

    if let Some(title) = log.title.or(log.tags.remove(TITLE_TAG).flatten()) {
        tracking.title = Some(title).filter(|title| !title.is_empty());
    }
    change_tags(tags, log.tags);
    if let Some(id) = log.experiment {
        tracking.experiment = Some(id).filter(|id| id != DEFAULT_EXPERIMENT);
    }

    add_new(&mut tracking.datasets, log.datasets, |it| (it.name.clone(), it.digest.clone()));
    add_new(&mut tracking.models, log.models, |it| (it.model.clone(), it.step));
    tracking.is_discarded = log.is_discarded.unwrap_or(tracking.is_discarded);
    Ok(())
}

/// Appends the items whose keys are not present yet.
fn add_new<T, K: Ord>(known: &mut Vec<T>, more: Vec<T>, key: impl Fn(&T) -> K) {
    let mut keys: BTreeSet<K> = known.iter().map(&key).collect();
    known.extend(more.into_iter().filter(|one| keys.insert(key(one))));
}

/// Applies the phase and times that an external run's program reports.
pub(crate) fn advance(run: &mut RecordOf<Outside>, log: &Log, now: Millis) -> Result<(), Refusal> {
    if let Some(ms) = log.started_ms.max(log.ended_ms).filter(|ms| i64::try_from(*ms).is_err()) {
        return Err(Refusal::Invalid(format!(
            "found the time {ms}, expected milliseconds since 1970"
        )));
    }

    let (former_end, status) = (run.status.ended_ms, &mut run.status);
    status.started_ms = log.started_ms.unwrap_or(status.started_ms);
    status.ended_ms = log.ended_ms.or(former_end);

    let Some(phase) = log.phase else { return Ok(()) };
    if phase.is_terminal() {
        status.ended_ms.get_or_insert(now.0);
    } else if status.phase.is_terminal() && status.ended_ms == former_end {
        // MLflow's client resends the previous end time when it resumes a run.
        status.ended_ms = None;
    }
    (status.phase, run.desired) = (phase, Desired::Running);
    Ok(())
}

/// Marks a run as stopped by a user. Its program is not notified.
pub(super) fn stop(run: &mut RecordOf<Outside>, now: Millis) {
    if !run.status.phase.is_terminal() {
        (run.status.phase, run.status.ended_ms) = (Phase::Stopped, Some(now.0));
    }
}

/// Keeps the latest value of each metric. Returns whether anything changed.
pub(crate) fn measure(tracking: &mut Tracking, mut points: BTreeMap<String, Measured>) -> bool {
    points.retain(|name, point| tracking.metrics.get(name).is_none_or(|last| point.is_after(last)));
    let has_changed = !points.is_empty();
    tracking.metrics.append(&mut points);
    has_changed
}

/// Sets tags, and removes those without a value.
pub(crate) fn change_tags(
    tags: &mut BTreeMap<String, String>,
    changes: BTreeMap<String, Option<String>>,
) {
    for (name, value) in changes {
        match value {
            Some(value) => tags.insert(name, value),
            None => tags.remove(&name),
        };
    }
}

/// Checks that the current details match `expected`, then applies `changes`. A `null` value removes
/// a detail.
pub(crate) fn change_details(
    details: &mut BTreeMap<String, Value>,
    expected: &BTreeMap<String, Value>,
    changes: BTreeMap<String, Value>,
) -> Result<(), Refusal> {
    let differs =
        |(name, value): &(&String, &Value)| details.get(*name).unwrap_or(&Value::Null) != *value;
    if let Some((name, _)) = expected.iter().find(differs) {
        return Err(Refusal::Conflict(format!(
            "{} was changed meanwhile: try again",
            quoted(name)
        )));
    }

    details.extend(changes);
    details.retain(|_, value| !value.is_null());
    Ok(())
}
