//! Handles requests to create or change a model: decides which version a request refers to,
//! validates the request, and applies it.

use api::ids::Name;
use api::records::{DesiredState, KIND_MODEL};

use super::approval::{approval, explain_unapproved};
use super::entry::{Approval, ModelAnnotations, ModelEdit, Review};
use super::{
    Model, ModelSpec, ModelState, SageMakerSource, check_approved, find, fingerprint,
    sagemaker_version, state,
};
use crate::decision::Rejection;
use crate::kinds::model_group::{self, MAX_ALIASES};
use crate::kinds::{ReconcileView, RecordOf};
use crate::names;

/// How many recent reviews a version keeps.
const MAX_REVIEWS: usize = 100;
/// Maximum length of a review's reason, as in SageMaker.
const MAX_REASON_CHARS: usize = 1_024;

pub(super) fn resolve_version_id(
    name: &Name,
    spec: &ModelSpec,
    view: &ReconcileView<'_>,
) -> Result<String, Rejection> {
    if let Some(version) = spec.edit.as_ref().and_then(|edit| edit.version.as_ref()) {
        return Ok(names::find_record(view.records(), KIND_MODEL, version)?.id);
    }

    let versions = || {
        let mut live_versions = view.list::<RecordOf<Model>>(KIND_MODEL, &format!("{name}:"));
        live_versions.retain(|existing| existing.desired_state != DesiredState::Deleted);
        live_versions
    };
    let existing_id = match &spec.source {
        _ if spec.is_unversioned && versions().iter().any(|it| it.spec.is_unversioned) => {
            return Err(name_taken_error(name));
        }
        _ if spec.is_registered => find_identical_registration(name, spec, view),
        None if spec.job.is_some() => None,
        // Every pipeline run repeats the request, so reuse an identical version.
        None if let Some(combination) = &spec.combination => {
            let requested = combination.pin_versions(view)?;
            let newest = find(view.records(), name.as_str()).ok();
            let newest = newest.filter(|it| {
                it.desired_state != DesiredState::Deleted
                    && !matches!(state(it), ModelState::Failed(_))
            });
            newest.filter(|it| it.spec.combination.as_ref() == Some(&requested)).map(|it| it.id)
        }
        None => {
            let is_same = |existing: &RecordOf<Model>| {
                ModelSpec { annotations: spec.annotations.clone(), ..existing.spec.clone() }
                    == *spec
            };
            versions().into_iter().find(is_same).map(|existing| existing.id)
        }
        Some(source) => find_version_for_source(name, source, sagemaker_version(&versions()))?,
    };

    Ok(existing_id.unwrap_or_else(|| names::next_version(view.records(), name).to_string()))
}

/// Returns the id of the group's newest version if a pipeline step is registering exactly that
/// version again.
fn find_identical_registration(
    name: &Name,
    spec: &ModelSpec,
    view: &ReconcileView<'_>,
) -> Option<String> {
    let edit = spec.edit.as_ref().filter(|edit| edit.is_automatic)?;
    let original = find(view.records(), spec.from.as_ref()?).ok()?;
    let newest = find(view.records(), name.as_str()).ok()?;

    let mut requested = ModelAnnotations {
        metrics: original.spec.annotations.metrics,
        ..ModelAnnotations::default()
    };
    requested.apply_edit(edit).ok()?;

    let ModelAnnotations { description, metrics, metadata, .. } = newest.spec.annotations;
    let is_same = newest.spec.is_registered
        && newest.spec.from == Some(original.id)
        && (description, metrics, metadata)
            == (requested.description, requested.metrics, requested.metadata);
    is_same.then_some(newest.id)
}

fn name_taken_error(name: &Name) -> Rejection {
    Rejection::Exists(format!("model `{name}` already exists: choose another name"))
}

/// Returns the existing version for `source`, or `None` if a new one is needed. `current` is the
/// version that SageMaker's API shows.
fn find_version_for_source(
    name: &Name,
    source: &SageMakerSource,
    current: Option<&RecordOf<Model>>,
) -> Result<Option<String>, Rejection> {
    match current.and_then(|model| Some((model, model.spec.source.as_ref()?))) {
        // `created_ms == 0` asks for a new model.
        None if source.created_ms == 0 => Ok(None),
        Some(_) if source.created_ms == 0 => Err(name_taken_error(name)),
        Some((model, existing)) if existing.created_ms == source.created_ms => {
            let is_stale = matches!(state(model), ModelState::Ready(_))
                && fingerprint(model) != source.fingerprint.as_ref();
            Ok((!is_stale).then(|| model.id.clone()))
        }
        _ => Err(Rejection::NotFound(format!("model `{name}` was deleted in the meantime"))),
    }
}

pub(super) fn admit(
    model: &mut RecordOf<Model>,
    previous: Option<&RecordOf<Model>>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let edit = model.spec.edit.take();
    match previous {
        None => resolve_files(model, view)?,
        Some(previous) => {
            let requested = std::mem::replace(&mut model.spec, previous.spec.clone());
            let source = edit.as_ref().map_or(requested.source, |edit| edit.source.clone());
            if source.is_some() && !matches!(state(previous), ModelState::Ready(_)) {
                model.spec.source = source;
                model.status.failure = None;
                model.status.ended_ms = None;
            }
        }
    }

    if let Some(source) = model.spec.source.as_mut().filter(|source| source.created_ms == 0) {
        source.created_ms = view.now.0;
    }

    let Some(edit) = edit else { return Ok(()) };
    let group = model_group::read(view.records(), model.name.as_str())?;
    if group.is_none() && !model.spec.is_unversioned {
        match model_group::validate_spec(view.records(), &model.name, edit.group.clone(), None) {
            // Report a conflict, because `Exists` would suggest that the model exists. It is the
            // group's title that is taken.
            Err(Rejection::Exists(text)) => return Err(Rejection::Conflict(text)),
            result => result?,
        };
    }

    let aliases = group.map(|group| group.status.aliases).unwrap_or_default();
    let version = super::id(model).version;
    let moves_alias = edit.aliases.keys().any(|alias| aliases.get(alias).copied() != version);
    let promotes = moves_alias || edit.approval == Some(Approval::Approved);
    if edit.is_automatic && promotes && approval(model) == Approval::Rejected {
        return Err(Rejection::Invalid(format!(
            "a step cannot approve model `{}` or give it an alias, because it {}",
            model.id,
            explain_unapproved(model)
        )));
    }

    let new_aliases =
        edit.aliases.iter().filter(|(alias, is_set)| **is_set && !aliases.contains_key(*alias));
    let new_aliases: Vec<&String> = new_aliases.map(|(alias, _)| alias).collect();
    let alias_check = match aliases.len() + new_aliases.len() {
        ..=MAX_ALIASES => {
            new_aliases.into_iter().try_for_each(|it| Ok(model_group::check_alias(it)?))
        }
        alias_count => Err(format!(
            "its group would have {alias_count} aliases, expected at most {MAX_ALIASES}"
        )),
    };

    let result = alias_check.and_then(|()| apply_edit(model, &edit, view));
    result.map_err(|problem| Rejection::Invalid(format!("model `{}`: {problem}", model.id)))
}

/// Validates where a new version's files come from. Files from another version are shared, not
/// copied.
fn resolve_files(model: &mut RecordOf<Model>, view: &ReconcileView<'_>) -> Result<(), Rejection> {
    let name = &model.name;
    let spec = &mut model.spec;
    if let (Some(combination), None, None, None) =
        (&spec.combination, &spec.files, &spec.source, &spec.from)
    {
        spec.combination = Some(combination.pin_versions(view)?);
        return Ok(());
    }

    let Some(from) = &spec.from else {
        return match (&spec.files, &spec.source) {
            (None, None) if spec.is_registered => Ok(()),
            (Some(_), None) | (None, Some(_)) => Ok(()),
            _ => Err(Rejection::Invalid(format!(
                "model `{name}` needs either `files` or a `source`"
            ))),
        };
    };

    let original = find(view.records(), from)?;
    let reject = |reason: &str| {
        Err(Rejection::Invalid(format!("model `{}` cannot be registered: {reason}", original.id)))
    };
    let files = match state(&original) {
        _ if original.desired_state == DesiredState::Deleted => return reject("it was deleted"),
        ModelState::Importing => {
            return reject("its data is still being imported; try again later");
        }
        ModelState::Failed(reason) => return reject(reason),
        ModelState::Ready(files) => files,
    };

    if spec.source.is_some() {
        check_approved(view.records(), &original)?;
    }
    // The request may carry its own `files`, because SageMaker's `CreateModel` can add environment
    // variables to the program.
    if spec.files.get_or_insert_with(|| files.clone()).artifact.key != files.artifact.key {
        return reject("the request specifies other files");
    }

    (spec.from, spec.job) = (Some(original.id.clone()), original.spec.job.clone());
    for (name, value) in &original.spec.annotations.metrics {
        spec.annotations.metrics.entry(name.clone()).or_insert(*value);
    }

    // This tag is the only record of which library trained the model.
    let is_copy_of_program_model = spec.source.is_none() && files.artifact.program.is_some();
    if let Some(algorithm) = original.tags.get("algorithm").filter(|_| is_copy_of_program_model) {
        model.tags.entry("algorithm".into()).or_insert_with(|| algorithm.clone());
    }
    Ok(())
}

fn apply_edit(
    model: &mut RecordOf<Model>,
    edit: &ModelEdit,
    view: &ReconcileView<'_>,
) -> Result<(), String> {
    model.spec.annotations.apply_edit(edit)?;
    model.status.updated_ms = view.now.0;

    let needs_review_entry =
        |requested: &Approval| !edit.is_automatic || *requested != approval(model);
    let Some(approval) = edit.approval.filter(needs_review_entry) else { return Ok(()) };
    let reason_length = edit.reason.chars().count();
    if reason_length > MAX_REASON_CHARS {
        return Err(format!(
            "the reason has {reason_length} characters, expected at most {MAX_REASON_CHARS}"
        ));
    }

    let user = view.user.clone();
    let reason = edit.reason.clone();
    let review = Review { approval, user, time_ms: view.now.0, reason };
    let reviews = &mut model.status.reviews;
    // A repeated request does not add a review.
    if reviews.last().is_none_or(|last| Review { time_ms: last.time_ms, ..review.clone() } != *last)
    {
        reviews.push(review);
        reviews.drain(..reviews.len().saturating_sub(MAX_REVIEWS));
    }
    Ok(())
}
