//! Resolves the names that users type to record ids, and assigns ids to workloads (jobs, commands
//! and replicas).
//!
//! A name refers to the newest workload of its kind (record type) with that name. A *name record*
//! stores this mapping. Older workloads are found by id, and `@ID` always refers to an id.
//!
//! Ids are never reused, even after a deletion, so that no task or stored object is attributed to
//! the wrong workload. An id is either the name itself or the name plus a number. A name that ends
//! with a number could collide with the second form, so it is never used as an id. Name records are
//! never deleted, because they show which names have been used.

mod projects;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use api::document::closest_name;
use api::ids::{ModelId, Name};
use api::records::{
    KIND_JOB, KIND_MODEL, KIND_NAME, KIND_REPLICAS, NameRecord, Phase, Record, Workload,
    kind_display_name,
};
use api::spec::WorkloadSpec;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};
use serde::de::IgnoredAny;
use serde_json::Value;

pub(crate) use self::projects::{
    check_reserved_suffix, gives_name_to_workload, is_per_project, kinds_sharing_names,
    owning_project, projects_with_full_name, stored_name, stored_name_in_scope, stored_title,
};
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::full_name;
use crate::kinds::pipeline::record::KIND_PIPELINE_COPY;
use crate::kinds::team::ApiKey;
use crate::kinds::{Kind, experiment, model_group, run};
use crate::members::RaftMembership;
use crate::ownership::numbered_id;
use crate::records::Records;
use crate::text::{format_name_list, quoted};
use crate::transaction::RecordKey;

/// Resolves a user's reference to a record: a workload by name or id, a model with or without its
/// version, a run by id or alias, an experiment by id or title, and anything else by id.
///
/// # Errors
/// Returns `NotFound`, suggesting a similar name. Returns `Unavailable` if the record may be in the
/// archive of finished records and the archive cannot be read.
pub fn find_record(records: &Records, kind: &str, reference: &str) -> Result<RecordKey, Rejection> {
    let located_key = locate_record(records, kind, reference);
    records.check_archive_reads()?;
    located_key.ok_or_else(|| Rejection::NotFound(not_found_hint(records, kind, reference).message))
}

/// Resolves a reference like `find_record`, but builds no error message. If `records` is scoped to
/// one project, also tries the project-qualified name.
pub fn locate_record(records: &Records, kind: &str, reference: &str) -> Option<RecordKey> {
    locate_exact(records, kind, reference).or_else(|| {
        let project = records.scoped_project().filter(|_| is_per_project(kind))?;
        locate_exact(records, kind, &full_name::alternate_form(kind, reference, project)?)
    })
}

fn locate_exact(records: &Records, kind: &str, reference: &str) -> Option<RecordKey> {
    // `None` means that the reference itself is tried as the id.
    let id = match kind {
        KIND_MODEL => resolve_model_id(records, reference),
        _ if WorkloadSpec::KINDS.contains(&kind) => {
            let newest = || read_name_record(records, kind, reference).newest_id;
            let id = reference.strip_prefix('@').map_or_else(newest, str::to_owned);
            Some(id).filter(|id| records.get(kind, id).is_some())
        }
        KIND_RUN | KIND_EXPERIMENT if records.get(kind, reference).is_some() => None,
        KIND_RUN => reference
            .strip_prefix('@')
            .map(str::to_owned)
            .or_else(|| id_for_name(records, kind, reference)),
        KIND_EXPERIMENT => experiment::find_id_by_title(records, reference),
        _ => None,
    };

    let id = id.unwrap_or_else(|| reference.to_owned());
    records.get(kind, &id).map(|_| RecordKey::new(kind, id))
}

/// Resolves a model reference to its id. Without a version or alias, picks the newest version.
fn resolve_model_id(records: &Records, reference: &str) -> Option<String> {
    if let Some((name, alias)) = reference.split_once('@') {
        let group = model_group::read(records, name).ok()??;
        return Some(format!("{name}:{}", group.status.aliases.get(alias)?));
    }

    let id: ModelId = reference.parse().ok()?;
    if id.version.is_some() {
        return Some(id.to_string());
    }

    // Try the latest version before listing all of them: there may be very many, and the latest is
    // nearly always the result. The version counter is in the job's name record.
    let latest_id =
        format!("{}:{}", id.name, read_name_record(records, KIND_JOB, id.name.as_str()).versions);
    let latest_version =
        records.get(KIND_MODEL, &latest_id).map(|it| (RecordKey::new(KIND_MODEL, latest_id), it));
    let all_versions = std::iter::once_with(|| {
        let mut versions: Vec<_> = records.list(KIND_MODEL, &format!("{}:", id.name)).collect();
        versions.sort_by_cached_key(|(key, _)| Reverse(key.id.parse::<ModelId>().ok()));
        versions
    });

    let mut newest_unread = None;
    for (key, stored_record) in latest_version.into_iter().chain(all_versions.flatten()) {
        let record: Value = serde_json::from_slice(&stored_record.json).unwrap_or_default();
        if record["desired"] == "deleted" {
            continue;
        }
        // A null fingerprint marks a SageMaker model whose data has not been read yet. Unless it is
        // registered, it is chosen only if there is no other version.
        if record.pointer("/spec/source/fingerprint") != Some(&Value::Null)
            || record["spec"]["is_registered"] == true
        {
            return Some(key.id.clone());
        }
        newest_unread = newest_unread.or(Some(key.id.clone()));
    }
    newest_unread
}

pub(crate) fn name_record_key(kind: &str, name: &str) -> RecordKey {
    RecordKey::new(KIND_NAME, format!("{kind}/{name}"))
}

fn read_name_record(records: &Records, kind: &str, name: &str) -> NameRecord {
    let record = records.read(KIND_NAME, &name_record_key(kind, name).id).ok().flatten();
    record.map(|(_, record)| record).unwrap_or_default()
}

/// Returns the id of the run or experiment that currently has this name.
pub(crate) fn id_for_name(records: &Records, kind: &str, name: &str) -> Option<String> {
    Some(read_name_record(records, kind, name).newest_id)
        .filter(|id| !id.is_empty() && records.get(kind, id).is_some())
}

/// Returns whether a workload of any kind has or had this name or id.
pub(crate) fn is_name_used(records: &Records, name: &Name) -> bool {
    WorkloadSpec::KINDS.iter().any(|kind| {
        records.get(kind, name.as_str()).is_some()
            || records.get(KIND_NAME, &name_record_key(kind, name.as_str()).id).is_some()
    })
}

/// Returns whether a new workload could use its name as its id, as far as this cluster knows.
pub(crate) fn can_be_id(records: &Records, name: &Name) -> bool {
    let suffix = name.as_str().rsplit('-').next().unwrap_or_default();
    let looks_like_id =
        suffix.bytes().all(|byte| byte.is_ascii_digit()) || run::is_external_run_id(name.as_str());
    // After a restore, the store can hold files of workloads that are missing from the backup, so
    // any name may already have been used as an id.
    let is_restored =
        || RaftMembership::from_records(records).is_some_and(|it| !it.restored_from.is_empty());
    !(looks_like_id
        || records.archive_head().has_lost_segments
        || is_name_used(records, name)
        || is_restored())
}

/// Chooses a new workload's id. `number` must be unused. `is_claimed` means that this cluster has
/// reserved the name in the object store, which other clusters may share.
pub(crate) fn new_workload_id(
    records: &Records,
    name: &Name,
    number: u64,
    is_claimed: bool,
) -> Name {
    match is_claimed && can_be_id(records, name) {
        true => name.clone(),
        false => numbered_id(records, name, number),
    }
}

/// Records that a workload is the newest of its name.
pub(crate) fn set_newest(
    draft: &mut DecisionBuilder,
    records: &Records,
    spec: &WorkloadSpec,
    id: &Name,
) {
    let kind = spec.kind();
    let name = spec.name();
    let record =
        NameRecord { newest_id: id.to_string(), ..read_name_record(records, kind, name.as_str()) };
    draft.put(name_record_key(kind, name.as_str()), &record);
}

/// Returns the next unused version for a model name.
pub(crate) fn next_version(records: &Records, name: &Name) -> ModelId {
    let version = read_name_record(records, KIND_JOB, name.as_str()).versions.saturating_add(1);
    ModelId { name: name.clone(), version: Some(version) }
}

/// Returns the updated name record that marks this version as used.
pub(crate) fn version_counter_update(records: &Records, id: &ModelId) -> (RecordKey, NameRecord) {
    let name = id.name.as_str();
    let versions = id.version.unwrap_or_default();
    (
        name_record_key(KIND_JOB, name),
        NameRecord { versions, ..read_name_record(records, KIND_JOB, name) },
    )
}

/// Returns the end time and id of each finished workload that has not been archived. Empty if
/// records never expire.
pub(crate) fn finished_workloads(
    records: &Records,
    is_expiry_enabled: bool,
) -> BTreeSet<(u64, Name)> {
    let workloads = WorkloadSpec::KINDS
        .iter()
        .filter(|_| is_expiry_enabled)
        .flat_map(|kind| records.list_live(kind, ""));
    let end_time_and_id = |(key, _): (&RecordKey, _)| {
        let (_, workload) = records.read::<Workload<IgnoredAny>>(&key.kind, &key.id).ok()??;
        Some((workload.status.ended_ms?, workload.id))
    };
    workloads.filter_map(end_time_and_id).collect()
}

/// Explains why the newest workload with this name has no model.
fn explain_missing_model(records: &Records, name: &str) -> String {
    let newest_of_kind = |kind: &&str| {
        let (_, workload) = records
            .read::<Workload<WorkloadSpec>>(kind, &locate_record(records, kind, name)?.id)
            .ok()??;
        Some(workload)
    };

    let workloads = WorkloadSpec::KINDS.iter().filter_map(newest_of_kind);
    let newest = workloads.max_by_key(|workload| {
        (workload.spec.kind() != KIND_REPLICAS, workload.status.submitted_ms)
    });
    let Some(Workload { name: workload_name, spec, status, .. }) = newest else {
        return "it was deleted".into();
    };

    let kind = spec.kind();
    match (status.phase, spec) {
        (_, WorkloadSpec::Replicas(spec)) => {
            format!("that is an endpoint with the model `{}`", spec.model)
        }
        (Phase::Failed, _) => format!("its {kind} failed: {}", status.reason),
        (Phase::Stopped, _) => format!(
            "its {kind} was stopped before it saved a model: `cluster resume {name}` continues it"
        ),
        (phase, _) if !phase.is_terminal() => format!("its {kind} has not finished"),
        (_, WorkloadSpec::Command(spec)) if spec.request.is_some() => {
            "SageMaker's jobs write their results to S3: deploy them with SageMaker's API".into()
        }
        (_, WorkloadSpec::Command(_)) if status.model_version.is_none() => {
            "its command succeeded, but wrote no file to $CLUSTER_MODEL_DIR".into()
        }
        _ if workload_name.as_str() != name
            && resolve_model_id(records, workload_name.as_str()).is_some() =>
        {
            format!("the models of this {kind} are named `{workload_name}`")
        }
        _ => "it was deleted".into(),
    }
}

/// The explanation for a reference that matches no record.
#[derive(Debug)]
pub struct NotFoundHint {
    /// The message for the user.
    pub message: String,
    /// The kind and name of the record that the user probably meant.
    pub suggestion: Option<(String, String)>,
}

/// Explains why a reference cannot match a record of this kind, if the reason is known.
fn explain_invalid_reference(records: &Records, kind: &str, reference: &str) -> Option<String> {
    // Suggesting run or experiment ids would not help.
    if [KIND_RUN, KIND_EXPERIMENT].contains(&kind) {
        return Some(format!("no {kind} {}: `cluster {kind}s` lists them", quoted(reference)));
    }

    // Key ids all look alike, so following a suggestion could revoke the wrong key.
    if kind == ApiKey::NAME {
        return Some(format!("no key {}: `cluster key list` lists them", quoted(reference)));
    }

    if kind == KIND_MODEL && (reference.starts_with("models:/") || reference.starts_with("runs:/"))
    {
        let accepted_forms = "specify a version as NAME, NAME:VERSION or NAME@ALIAS";
        return Some(format!(
            "the address {} from MLflow cannot be used here: {accepted_forms}",
            quoted(reference)
        ));
    }

    let name_and_alias =
        reference.split_once('@').filter(|(name, _)| kind == KIND_MODEL && !name.is_empty());
    if let Some((name, alias)) = name_and_alias {
        let group = model_group::read(records, name).ok().flatten();
        if group.is_none() && resolve_model_id(records, name).is_none() {
            return Some(not_found_hint(records, kind, name).message);
        }

        let aliases = group.map(|group| group.status.aliases).unwrap_or_default();
        let hint = match Vec::from_iter(aliases.keys().map(String::as_str)).as_slice() {
            [] => format!("`cluster alias {name}:VERSION ALIAS` adds one"),
            alias_names => format!("it has {}", format_name_list(alias_names)),
        };
        return Some(format!("model `{name}` has no alias {}: {hint}", quoted(alias)));
    }

    // Truncate the reference, because it is repeated in the message.
    let reference: String = reference.chars().take(80).collect();
    let kind_noun = kind_display_name(kind);
    let exists_as_other_kind = |other_kind: &&&str| {
        // The name record remains after its workload is deleted, and is enough to explain the
        // missing model.
        let once_existed = || {
            kind == KIND_MODEL
                && !read_name_record(records, other_kind, &reference).newest_id.is_empty()
        };
        kind_display_name(other_kind) != kind_noun
            && (locate_record(records, other_kind, &reference).is_some() || once_existed())
    };

    let other_kind = WorkloadSpec::KINDS.iter().find(exists_as_other_kind)?;
    Some(match kind {
        KIND_MODEL => {
            format!("no model `{reference}`: {}", explain_missing_model(records, &reference))
        }
        _ if *other_kind == KIND_REPLICAS => {
            format!("no {kind_noun} `{reference}`: that is an endpoint")
        }
        _ => format!("no {kind_noun} `{reference}`: that is a {other_kind}"),
    })
}

/// Builds the message for a reference that matches no record.
pub fn not_found_hint(records: &Records, kind: &str, reference: &str) -> NotFoundHint {
    // Use a clone, which tracks archive read errors separately. An unreadable archive then only
    // makes the suggestions incomplete, and does not fail the caller.
    let records = &records.clone();
    if let Some(message) = explain_invalid_reference(records, kind, reference) {
        return NotFoundHint { message, suggestion: None };
    }

    let reference = reference.chars().take(80).collect::<String>();
    let kind_noun = kind_display_name(kind);
    let with_hint = |hint: String, suggestion: Option<(&str, &str)>| NotFoundHint {
        message: format!("no {kind_noun} `{reference}`: {hint}"),
        suggestion: suggestion.map(|(kind, name)| (kind.to_owned(), name.to_owned())),
    };

    // SageMaker names may contain capitals, but cluster names are lowercase.
    let lowercase = reference.to_lowercase();
    let has_record = |other_kind: &&str| {
        let record = records.read::<Record<IgnoredAny, IgnoredAny>>(other_kind, &lowercase);
        // A pipeline run's copy of its definition has the same id as the run. Suggest only the run.
        let is_copy = *other_kind == KIND_PIPELINE_COPY;
        matches!(record, Ok(Some(_)))
            && !is_copy
            && (kind_display_name(other_kind) != kind_noun || lowercase != reference)
    };
    if WorkloadSpec::KINDS.contains(&kind)
        && let Some(other_kind) =
            WorkloadSpec::KINDS.iter().copied().chain(records.kinds()).find(has_record)
    {
        let hint = match other_kind == KIND_MODEL && lowercase == reference {
            true => "that is a model".to_owned(),
            false => format!("did you mean the {} `{lowercase}`?", kind_display_name(other_kind)),
        };
        return with_hint(hint, Some((other_kind, &lowercase)));
    }

    // For a checkpoint, suggest only checkpoints of the same job.
    let job_prefix = reference.split_once('/').map_or("", |(job_prefix, _)| job_prefix);
    // Consider at most 100 archived and 1,000 live records.
    let archived = records.list_archived(kind, job_prefix, 100);
    let keys = records.list_live(kind, job_prefix).take(1_000).map(|(key, _)| key);
    let mut known_names: Vec<&str> = (keys.chain(archived.iter().map(|(key, _)| key)))
        .map(|key| key.id.as_str())
        .map(|id| if kind == KIND_MODEL { id.split(':').next().unwrap_or(id) } else { id })
        .collect();
    if let Some(project) = records.scoped_project() {
        known_names =
            known_names.into_iter().map(|name| full_name::strip_project(name, project)).collect();
    }
    known_names.sort_unstable();
    known_names.dedup();

    match closest_name(&reference, &known_names) {
        Some(closest_name) => {
            with_hint(format!("did you mean `{closest_name}`?"), Some((kind, closest_name)))
        }
        None if known_names.is_empty() => with_hint("there is none yet".into(), None),
        None => with_hint(format!("there are {}", format_name_list(&known_names)), None),
    }
}
