//! Admission for model records: decides which version a request refers to, and applies the request
//! to it.

use api::ids::Name;
use api::records::{Desired, KIND_MODEL};

use super::approval::{approval, obstacle};
use super::entry::{About, Approval, Edit, Review};
use super::{
    Model, ModelSpec, Source, State, check_approved, find, fingerprint, of_sagemaker, state,
};
use crate::decision::Refusal;
use crate::kinds::model_group::{self, ALIASES_MAX};
use crate::kinds::{RecordOf, View};
use crate::names;

/// How many recent reviews a version keeps.
const REVIEWS_MAX: usize = 100;
/// Maximum length of a review's reason, as in SageMaker.
const REASON_CHARS_MAX: usize = 1_024;

pub(super) fn id(name: &Name, spec: &ModelSpec, view: &View<'_>) -> Result<String, Refusal> {
    if let Some(version) = spec.edit.as_ref().and_then(|edit| edit.version.as_ref()) {
        return Ok(names::find(view.records(), KIND_MODEL, version)?.id);
    }

    let versions = || {
        let mut all = view.list::<RecordOf<Model>>(KIND_MODEL, &format!("{name}:"));
        all.retain(|known| known.desired != Desired::Deleted);
        all
    };
    let known = match &spec.source {
        _ if spec.is_unversioned && versions().iter().any(|it| it.spec.is_unversioned) => {
            return Err(taken(name));
        }
        _ if spec.is_registered => registered_already(name, spec, view),
        None if spec.job.is_some() => None,
        // Every pipeline run repeats the request, so reuse an identical version.
        None if let Some(models) = &spec.combines => {
            let (asked, newest) =
                (models.resolved(view)?, find(view.records(), name.as_str()).ok());
            let newest = newest.filter(|it| {
                it.desired != Desired::Deleted && !matches!(state(it), State::Failed(_))
            });
            newest.filter(|it| it.spec.combines.as_ref() == Some(&asked)).map(|it| it.id)
        }
        None => {
            let is_same = |known: &RecordOf<Model>| {
                ModelSpec { about: spec.about.clone(), ..known.spec.clone() } == *spec
            };
            versions().into_iter().find(is_same).map(|known| known.id)
        }
        Some(source) => repeated(name, source, of_sagemaker(&versions()))?,
    };

    Ok(known.unwrap_or_else(|| names::next_version(view.records(), name).to_string()))
}

/// Returns the id of the group's newest version if a pipeline step is registering exactly that
/// version again.
fn registered_already(name: &Name, spec: &ModelSpec, view: &View<'_>) -> Option<String> {
    let edit = spec.edit.as_ref().filter(|edit| edit.is_automatic)?;
    let original = find(view.records(), spec.from.as_ref()?).ok()?;
    let newest = find(view.records(), name.as_str()).ok()?;

    let mut asked = About { metrics: original.spec.about.metrics, ..About::default() };
    asked.change(edit).ok()?;

    let About { description, metrics, metadata, .. } = newest.spec.about;
    let is_same = newest.spec.is_registered
        && newest.spec.from == Some(original.id)
        && (description, metrics, metadata) == (asked.description, asked.metrics, asked.metadata);
    is_same.then_some(newest.id)
}

fn taken(name: &Name) -> Refusal {
    Refusal::Exists(format!("model `{name}` already exists: choose another name"))
}

/// Returns the existing version for `source`, or `None` if a new one is needed. `current` is the
/// version that SageMaker's API shows.
fn repeated(
    name: &Name,
    source: &Source,
    present: Option<&RecordOf<Model>>,
) -> Result<Option<String>, Refusal> {
    match present.and_then(|model| Some((model, model.spec.source.as_ref()?))) {
        None if source.created_ms == 0 => Ok(None),
        Some(_) if source.created_ms == 0 => Err(taken(name)),
        Some((model, known)) if known.created_ms == source.created_ms => {
            let is_stale = matches!(state(model), State::Ready(_))
                && fingerprint(model) != source.fingerprint.as_ref();
            Ok((!is_stale).then(|| model.id.clone()))
        }
        _ => Err(Refusal::NotFound(format!("model `{name}` was deleted meanwhile"))),
    }
}

pub(super) fn admit(
    model: &mut RecordOf<Model>,
    former: Option<&RecordOf<Model>>,
    view: &View<'_>,
) -> Result<(), Refusal> {
    let edit = model.spec.edit.take();
    match former {
        None => take_files(model, view)?,
        Some(former) => {
            let asked = std::mem::replace(&mut model.spec, former.spec.clone());
            let source = edit.as_ref().map_or(asked.source, |edit| edit.source.clone());
            if source.is_some() && !matches!(state(former), State::Ready(_)) {
                model.spec.source = source;
                (model.status.failure, model.status.ended_ms) = (None, None);
            }
        }
    }

    if let Some(source) = model.spec.source.as_mut().filter(|source| source.created_ms == 0) {
        source.created_ms = view.now.0;
    }

    let Some(edit) = edit else { return Ok(()) };
    let group = model_group::read(view.records(), model.name.as_str())?;
    if group.is_none() && !model.spec.is_unversioned {
        match model_group::checked(view.records(), &model.name, edit.group.clone(), None) {
            // The title of the group is taken, not the name of the model.
            Err(Refusal::Exists(text)) => return Err(Refusal::Conflict(text)),
            checked => checked?,
        };
    }

    let aliases = group.map(|group| group.status.aliases).unwrap_or_default();
    let version = super::id(model).version;
    let moves_alias = edit.aliases.keys().any(|alias| aliases.get(alias).copied() != version);
    let promotes = moves_alias || edit.approval == Some(Approval::Approved);
    if edit.is_automatic && promotes && approval(model) == Approval::Rejected {
        return Err(Refusal::Invalid(format!(
            "a step cannot approve model `{}` or give it an alias, because it {}",
            model.id,
            obstacle(model)
        )));
    }

    let added = edit.aliases.iter().filter(|(it, is_set)| **is_set && !aliases.contains_key(*it));
    let added: Vec<&String> = added.map(|(alias, _)| alias).collect();
    let checked = match aliases.len() + added.len() {
        ..=ALIASES_MAX => added.into_iter().try_for_each(|it| Ok(model_group::check_alias(it)?)),
        all => Err(format!("its group would have {all} aliases, expected at most {ALIASES_MAX}")),
    };

    let changed = checked.and_then(|()| change(model, &edit, view));
    changed.map_err(|problem| Refusal::Invalid(format!("model `{}`: {problem}", model.id)))
}

/// Validates where a new version's files come from. Files from another version are shared, not
/// copied.
fn take_files(model: &mut RecordOf<Model>, view: &View<'_>) -> Result<(), Refusal> {
    let (name, spec) = (&model.name, &mut model.spec);
    if let (Some(models), None, None, None) =
        (&spec.combines, &spec.files, &spec.source, &spec.from)
    {
        spec.combines = Some(models.resolved(view)?);
        return Ok(());
    }

    let Some(from) = &spec.from else {
        return match (&spec.files, &spec.source) {
            (None, None) if spec.is_registered => Ok(()),
            (Some(_), None) | (None, Some(_)) => Ok(()),
            _ => {
                Err(Refusal::Invalid(format!("model `{name}` needs either `files` or a `source`")))
            }
        };
    };

    let original = find(view.records(), from)?;
    let refuse = |why: &str| {
        Err(Refusal::Invalid(format!("model `{}` cannot be registered: {why}", original.id)))
    };
    let files = match state(&original) {
        _ if original.desired == Desired::Deleted => return refuse("it was deleted"),
        State::Importing => return refuse("its data are still being imported; try again later"),
        State::Failed(why) => return refuse(why),
        State::Ready(files) => files,
    };

    if spec.source.is_some() {
        check_approved(view.records(), &original)?;
    }
    // The request may carry its own `files`, because SageMaker's `CreateModel` can add environment
    // variables to the program.
    if spec.files.get_or_insert_with(|| files.clone()).fact.key != files.fact.key {
        return refuse("the request names other files");
    }

    (spec.from, spec.job) = (Some(original.id.clone()), original.spec.job.clone());
    for (name, value) in &original.spec.about.metrics {
        spec.about.metrics.entry(name.clone()).or_insert(*value);
    }

    // This tag is the only record of which library trained the model.
    let is_copy = spec.source.is_none() && files.fact.program.is_some();
    if let Some(algorithm) = original.tags.get("algorithm").filter(|_| is_copy) {
        model.tags.entry("algorithm".into()).or_insert_with(|| algorithm.clone());
    }
    Ok(())
}

fn change(model: &mut RecordOf<Model>, edit: &Edit, view: &View<'_>) -> Result<(), String> {
    model.spec.about.change(edit)?;
    model.status.updated_ms = view.now.0;

    let is_new = |asked: &Approval| !edit.is_automatic || *asked != approval(model);
    let Some(approval) = edit.approval.filter(is_new) else { return Ok(()) };
    let chars = edit.reason.chars().count();
    if chars > REASON_CHARS_MAX {
        return Err(format!(
            "the reason has {chars} characters, expected at most {REASON_CHARS_MAX}"
        ));
    }

    let (user, reason) = (view.user.clone(), edit.reason.clone());
    let review = Review { approval, user, time_ms: view.now.0, reason };
    let reviews = &mut model.status.reviews;
    // A repeated request does not add a review.
    if reviews.last().is_none_or(|last| Review { time_ms: last.time_ms, ..review.clone() } != *last)
    {
        reviews.push(review);
        reviews.drain(..reviews.len().saturating_sub(REVIEWS_MAX));
    }
    Ok(())
}
