//! Applies logging requests to a run, following MLflow's rules.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use api::records::{DesiredState, Phase};
use api::tracking::{DEFAULT_EXPERIMENT, Measurement, RunEdit, RunTracking, TITLE_TAG};
use serde_json::Value;

use super::ExternalRun;
use crate::decision::{Millis, Rejection};
use crate::kinds::RecordOf;
use crate::text::quoted;

/// Returns whether a request only discards (soft-deletes) or restores a run.
pub(crate) fn only_discards_or_restores(edit: &RunEdit) -> bool {
    let run = edit.run.clone();
    let is_discarded = edit.is_discarded;
    is_discarded.is_some() && *edit == RunEdit { run, is_discarded, ..RunEdit::default() }
}

/// Returns whether a request carries more than a phase and times. Only such requests are rejected
/// for a run that has reached its size limit.
pub(crate) fn adds_data(edit: &RunEdit, tracking: &RunTracking) -> bool {
    let RunEdit { parameters, tags, datasets, models, details, title, .. } = edit;
    parameters.len() + tags.len() + datasets.len() + models.len() + details.len() > 0
        || title.is_some() && *title != tracking.title
}

/// Applies the changes common to all kinds of runs. After an error, the caller must drop the partly
/// changed record.
pub(crate) fn apply_edit(
    tracking: &mut RunTracking,
    tags: &mut BTreeMap<String, String>,
    mut edit: RunEdit,
) -> Result<(), Rejection> {
    change_details(&mut tracking.details, &edit.expected_details, edit.details)?;

    for name in &edit.removed_parameters {
        tracking.parameters.remove(name);
    }
    for (name, value) in edit.parameters {
        match tracking.parameters.entry(name) {
            Entry::Occupied(existing) if *existing.get() != value && !edit.replaces_parameters => {
                // MLflow clients match on the first sentence of this message, so it must not
                // change.
                return Err(Rejection::Invalid(format!(
                    "Changing param values is not allowed. Run `{}` has {} = {}, found {}: log it under another name",
                    edit.run,
                    quoted(existing.key()),
                    quoted(existing.get()),
                    quoted(&value)
                )));
            }
            entry => drop(entry.insert_entry(value)),
        }
    }

    if let Some(title) = edit.title.or(edit.tags.remove(TITLE_TAG).flatten()) {
        tracking.title = Some(title).filter(|title| !title.is_empty());
    }
    change_tags(tags, edit.tags);
    if let Some(id) = edit.experiment {
        tracking.experiment = Some(id).filter(|id| id != DEFAULT_EXPERIMENT);
    }

    append_missing(&mut tracking.datasets, edit.datasets, |it| {
        (it.name.clone(), it.digest.clone())
    });
    append_missing(&mut tracking.models, edit.models, |it| (it.model.clone(), it.step));
    tracking.is_discarded = edit.is_discarded.unwrap_or(tracking.is_discarded);
    Ok(())
}

/// Appends the items whose keys are not present yet.
fn append_missing<T, K: Ord>(items: &mut Vec<T>, new_items: Vec<T>, key: impl Fn(&T) -> K) {
    let mut keys: BTreeSet<K> = items.iter().map(&key).collect();
    items.extend(new_items.into_iter().filter(|item| keys.insert(key(item))));
}

/// Applies the phase and times that an external run's program reports.
pub(crate) fn apply_phase(
    run: &mut RecordOf<ExternalRun>,
    edit: &RunEdit,
    now: Millis,
) -> Result<(), Rejection> {
    if let Some(ms) = edit.started_ms.max(edit.ended_ms).filter(|ms| i64::try_from(*ms).is_err()) {
        return Err(Rejection::Invalid(format!(
            "found the time {ms}, expected milliseconds since 1970"
        )));
    }

    let previous_end = run.status.ended_ms;
    let status = &mut run.status;
    status.started_ms = edit.started_ms.unwrap_or(status.started_ms);
    status.ended_ms = edit.ended_ms.or(previous_end);

    let Some(phase) = edit.phase else { return Ok(()) };
    if phase.is_terminal() {
        status.ended_ms.get_or_insert(now.0);
    } else if status.phase.is_terminal() && status.ended_ms == previous_end {
        // MLflow's client resends the previous end time when it resumes a run.
        status.ended_ms = None;
    }
    status.phase = phase;
    run.desired_state = DesiredState::Running;
    Ok(())
}

/// Marks a run as stopped by a user. Its program is not notified.
pub(super) fn stop(run: &mut RecordOf<ExternalRun>, now: Millis) {
    if !run.status.phase.is_terminal() {
        run.status.phase = Phase::Stopped;
        run.status.ended_ms = Some(now.0);
    }
}

/// Keeps the latest value of each metric. Returns whether anything changed.
pub(crate) fn record_metrics(
    tracking: &mut RunTracking,
    mut points: BTreeMap<String, Measurement>,
) -> bool {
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

/// Updates a run's details (frontend-specific data), provided that their current values match
/// `expected`. A `null` in `changes` removes a detail.
pub(crate) fn change_details(
    details: &mut BTreeMap<String, Value>,
    expected: &BTreeMap<String, Value>,
    changes: BTreeMap<String, Value>,
) -> Result<(), Rejection> {
    let differs =
        |(name, value): &(&String, &Value)| details.get(*name).unwrap_or(&Value::Null) != *value;
    if let Some((name, _)) = expected.iter().find(differs) {
        return Err(Rejection::Conflict(format!(
            "{} was changed concurrently: try again",
            quoted(name)
        )));
    }

    details.extend(changes);
    details.retain(|_, value| !value.is_null());
    Ok(())
}
