//! Names and ids of workloads.
//!
//! A name means the newest workload of its kind that had it. Older ones are found by their ids; `@ID` always
//! means the workload with this id. An id is never used again, even if its workload is deleted, so that no
//! task or stored object is taken for another workload's. For this reason a name that ends with a number is
//! never an id itself, and a name's record is never deleted.

mod projects;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use api::document::nearest;
use api::ids::{ModelId, Name};
use api::records::{
    KIND_JOB, KIND_MODEL, KIND_NAME, KIND_REPLICAS, NameRecord, Phase, Record, Workload, noun,
};
use api::spec::Spec;
use api::tracking::{KIND_EXPERIMENT, KIND_RUN};
use serde::de::IgnoredAny;
use serde_json::Value;

pub(crate) use self::projects::{
    check_reserved, claim, claim_own, claim_title, gives_name_to_workload, is_per_project, kin,
    owner, with_full_name,
};
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::full_name;
use crate::kinds::pipeline::record::KIND_PIPELINE_COPY;
use crate::kinds::team::Key;
use crate::kinds::{Kind, experiment, model_group, run};
use crate::members::Members;
use crate::ownership::numbered_id;
use crate::records::Records;
use crate::text::{list, quoted};
use crate::transaction::RecordKey;

/// The record of a kind that `text` means: a workload by name or id, a model with or without its
/// version, a run by id or alias, an experiment by id or title, anything else by its id.
///
/// # Errors
/// `NotFound` names a similar one. `Unavailable`: it may be in the archive.
pub fn find(records: &Records, kind: &str, text: &str) -> Result<RecordKey, Refusal> {
    let found = locate(records, kind, text);
    records.sound()?;
    found.ok_or_else(|| Refusal::NotFound(miss(records, kind, text).text))
}

/// The same without a word on what there is instead. Among the records of one project, a name also means its full name.
pub fn locate(records: &Records, kind: &str, text: &str) -> Option<RecordKey> {
    exactly(records, kind, text).or_else(|| {
        let project = records.only_project().filter(|_| is_per_project(kind))?;
        exactly(records, kind, &full_name::other(kind, text, project)?)
    })
}

fn exactly(records: &Records, kind: &str, text: &str) -> Option<RecordKey> {
    let id = match kind {
        KIND_MODEL => model(records, text),
        _ if Spec::KINDS.contains(&kind) => {
            let newest = || read(records, kind, text).newest;
            let id = text.strip_prefix('@').map_or_else(newest, str::to_owned);
            Some(id).filter(|id| records.get(kind, id).is_some())
        }
        KIND_RUN | KIND_EXPERIMENT if records.get(kind, text).is_some() => None,
        KIND_RUN => {
            text.strip_prefix('@').map(str::to_owned).or_else(|| holder(records, kind, text))
        }
        KIND_EXPERIMENT => experiment::titled(records, text),
        _ => None,
    };
    let id = id.unwrap_or_else(|| text.to_owned());
    records.get(kind, &id).map(|_| RecordKey::new(kind, id))
}

/// The id of a model; of the newest version where neither a version nor an alias is given.
fn model(records: &Records, text: &str) -> Option<String> {
    if let Some((name, alias)) = text.split_once('@') {
        let group = model_group::read(records, name).ok()??;
        return Some(format!("{name}:{}", group.status.aliases.get(alias)?));
    }
    let id: ModelId = text.parse().ok()?;
    if id.version.is_some() {
        return Some(id.to_string());
    }
    // A name may have very many versions, and the last one is nearly always the answer.
    let last = format!("{}:{}", id.name, read(records, KIND_JOB, id.name.as_str()).versions);
    let last = records.get(KIND_MODEL, &last).map(|it| (RecordKey::new(KIND_MODEL, last), it));
    let all = std::iter::once_with(|| {
        let mut versions: Vec<_> = records.list(KIND_MODEL, &format!("{}:", id.name)).collect();
        versions.sort_by_cached_key(|(key, _)| Reverse(key.id.parse::<ModelId>().ok()));
        versions
    });
    let mut unread = None;
    for (key, found) in last.into_iter().chain(all.flatten()) {
        let record: Value = serde_json::from_slice(&found.json).unwrap_or_default();
        if record["desired"] == "deleted" {
            continue;
        }
        // One whose data nobody has seen yet does not hide the others.
        if record.pointer("/spec/source/fingerprint") != Some(&Value::Null)
            || record["spec"]["is_registered"] == true
        {
            return Some(key.id.clone());
        }
        unread = unread.or(Some(key.id.clone()));
    }
    unread
}

pub(crate) fn key(kind: &str, name: &str) -> RecordKey {
    RecordKey::new(KIND_NAME, format!("{kind}/{name}"))
}

fn read(records: &Records, kind: &str, name: &str) -> NameRecord {
    let found = records.read(KIND_NAME, &key(kind, name).id).ok().flatten();
    found.map(|(_, record)| record).unwrap_or_default()
}

/// The id of the run or experiment that has a name now.
pub(crate) fn holder(records: &Records, kind: &str, name: &str) -> Option<String> {
    Some(read(records, kind, name).newest)
        .filter(|id| !id.is_empty() && records.get(kind, id).is_some())
}

/// Whether a workload of any kind has or had this name or id.
pub(crate) fn is_used(records: &Records, name: &Name) -> bool {
    Spec::KINDS.iter().any(|kind| {
        records.get(kind, name.as_str()).is_some()
            || records.get(KIND_NAME, &key(kind, name.as_str()).id).is_some()
    })
}

/// Whether a new workload could have its name as its id, as far as this cluster knows.
pub(crate) fn can_be_id(records: &Records, name: &Name) -> bool {
    let last = name.as_str().rsplit('-').next().unwrap_or_default();
    let looks_like_id = last.bytes().all(|byte| byte.is_ascii_digit()) || run::is_id(name.as_str());
    // After a restore, the store can have the files of workloads that the backup does not know.
    let is_restored = || Members::of(records).is_some_and(|it| !it.origin.is_empty());
    !(looks_like_id || records.head().has_lost || is_used(records, name) || is_restored())
}

/// The id of a new workload. `number` was never used before. `is_claimed`: no other cluster can use the name as an id.
pub(crate) fn new_id(records: &Records, name: &Name, number: u64, is_claimed: bool) -> Name {
    match is_claimed && can_be_id(records, name) {
        true => name.clone(),
        false => numbered_id(records, name, number),
    }
}

/// Records that a workload is the newest of its name.
pub(crate) fn set_newest(draft: &mut Draft, records: &Records, spec: &Spec, id: &Name) {
    let kind = spec.kind();
    let name = spec.name();
    let record = NameRecord { newest: id.to_string(), ..read(records, kind, name.as_str()) };
    draft.put(key(kind, name.as_str()), &record);
}

/// The version of a new model of this name. No other one has had it.
pub(crate) fn next_version(records: &Records, name: &Name) -> ModelId {
    let version = read(records, KIND_JOB, name.as_str()).versions.saturating_add(1);
    ModelId { name: name.clone(), version: Some(version) }
}

/// The record that says that this version is used.
pub(crate) fn count_version(records: &Records, id: &ModelId) -> (RecordKey, NameRecord) {
    let (name, versions) = (id.name.as_str(), id.version.unwrap_or_default());
    (key(KIND_JOB, name), NameRecord { versions, ..read(records, KIND_JOB, name) })
}

/// Workloads in Raft that have ended, by the time of their end; none if records are never deleted.
pub(crate) fn ended(records: &Records, are_deleted: bool) -> BTreeSet<(u64, Name)> {
    let all = Spec::KINDS.iter().filter(|_| are_deleted).flat_map(|kind| records.live(kind, ""));
    let when = |(key, _): (&RecordKey, _)| {
        let (_, found) = records.read::<Workload<IgnoredAny>>(&key.kind, &key.id).ok()??;
        Some((found.status.ended_ms?, found.id))
    };
    all.filter_map(when).collect()
}

/// Why the newest workload of a name has no model.
fn why_no_model(records: &Records, name: &str) -> String {
    let of_kind = |kind: &&str| {
        let (_, found) =
            records.read::<Workload<Spec>>(kind, &locate(records, kind, name)?.id).ok()??;
        Some(found)
    };
    let all = Spec::KINDS.iter().filter_map(of_kind);
    let newest = all.max_by_key(|one| (one.spec.kind() != KIND_REPLICAS, one.status.submitted_ms));
    let Some(Workload { name: own, spec, status, .. }) = newest else {
        return "it was deleted".into();
    };
    let kind = spec.kind();
    match (status.phase, spec) {
        (_, Spec::Replicas(spec)) => format!("that is an endpoint with the model `{}`", spec.model),
        (Phase::Failed, _) => format!("its {kind} failed: {}", status.reason),
        (Phase::Stopped, _) => format!(
            "its {kind} was stopped before it saved one: `cluster resume {name}` continues it"
        ),
        (phase, _) if !phase.is_terminal() => format!("its {kind} has not finished"),
        (_, Spec::Command(spec)) if spec.request.is_some() => {
            "SageMaker's jobs write their results to S3: deploy them with SageMaker's API".into()
        }
        (_, Spec::Command(_)) if status.model_version.is_none() => {
            "its command succeeded, but wrote no file to $CLUSTER_MODEL_DIR".into()
        }
        _ if own.as_str() != name && model(records, own.as_str()).is_some() => {
            format!("the models of this {kind} are named `{own}`")
        }
        _ => "it was deleted".into(),
    }
}

/// What is known about a name that means no record.
#[derive(Debug)]
pub struct Miss {
    /// The message.
    pub text: String,
    /// The kind and the name that it suggests.
    pub meant: Option<(String, String)>,
}

/// Why a name cannot mean a record of this kind, if that is known.
fn explain(records: &Records, kind: &str, text: &str) -> Option<String> {
    // Their ids would be no help.
    if [KIND_RUN, KIND_EXPERIMENT].contains(&kind) {
        return Some(format!("no {kind} {}: `cluster {kind}s` lists them", quoted(text)));
    }
    // All their ids are alike, and who follows a suggestion revokes the wrong one.
    if kind == Key::NAME {
        return Some(format!("no key {}: `cluster key list` lists them", quoted(text)));
    }
    if kind == KIND_MODEL && (text.starts_with("models:/") || text.starts_with("runs:/")) {
        let ways = "name a version as NAME, NAME:VERSION or NAME@ALIAS";
        return Some(format!("the address {} of MLflow cannot be used here: {ways}", quoted(text)));
    }
    let aliased = text.split_once('@').filter(|(name, _)| kind == KIND_MODEL && !name.is_empty());
    if let Some((name, alias)) = aliased {
        let group = model_group::read(records, name).ok().flatten();
        if group.is_none() && model(records, name).is_none() {
            return Some(miss(records, kind, name).text);
        }
        let aliases = group.map(|group| group.status.aliases).unwrap_or_default();
        let known = match Vec::from_iter(aliases.keys().map(String::as_str)).as_slice() {
            [] => format!("`cluster alias {name}:VERSION ALIAS` gives it one"),
            known => format!("it has {}", list(known)),
        };
        return Some(format!("model `{name}` has no alias {}: {known}", quoted(alias)));
    }
    let text: String = text.chars().take(80).collect();
    let what = noun(kind);
    let exists = |other: &&&str| {
        // A name outlives its workload, which still explains why there is no model.
        let was_there = || kind == KIND_MODEL && !read(records, other, &text).newest.is_empty();
        noun(other) != what && (locate(records, other, &text).is_some() || was_there())
    };
    let other = Spec::KINDS.iter().find(exists)?;
    Some(match kind {
        KIND_MODEL => format!("no model `{text}`: {}", why_no_model(records, &text)),
        _ if *other == KIND_REPLICAS => format!("no {what} `{text}`: that is an endpoint"),
        _ => format!("no {what} `{text}`: that is a {other}"),
    })
}

/// What to tell a user whose `text` means no record.
pub fn miss(records: &Records, kind: &str, text: &str) -> Miss {
    // Suggestions may be incomplete: a fault of the archive stays in this copy.
    let records = &records.clone();
    if let Some(text) = explain(records, kind, text) {
        return Miss { text, meant: None };
    }
    let (text, what) = (text.chars().take(80).collect::<String>(), noun(kind));
    let miss = |hint: String, meant: Option<(&str, &str)>| Miss {
        text: format!("no {what} `{text}`: {hint}"),
        meant: meant.map(|(kind, name)| (kind.to_owned(), name.to_owned())),
    };
    // SageMaker's names may have capitals, which the cluster's lack.
    let lower = text.to_lowercase();
    let has_it = |other: &&str| {
        let found = records.read::<Record<IgnoredAny, IgnoredAny>>(other, &lower);
        // It has the id of its run.
        let is_copy = *other == KIND_PIPELINE_COPY;
        matches!(found, Ok(Some(_))) && !is_copy && (noun(other) != what || lower != text)
    };
    if Spec::KINDS.contains(&kind)
        && let Some(other) = Spec::KINDS.iter().copied().chain(records.kinds()).find(has_it)
    {
        let hint = match other == KIND_MODEL && lower == text {
            true => "that is a model".to_owned(),
            false => format!("did you mean the {} `{lower}`?", noun(other)),
        };
        return miss(hint, Some((other, &lower)));
    }
    // For a checkpoint, only those of the same job are suggested.
    let owner = text.split_once('/').map_or("", |(owner, _)| owner);
    let archived = records.archived(kind, owner, 100);
    let keys = records.live(kind, owner).take(1_000).map(|(key, _)| key);
    let mut known: Vec<&str> = (keys.chain(archived.iter().map(|(key, _)| key)))
        .map(|key| key.id.as_str())
        .map(|id| if kind == KIND_MODEL { id.split(':').next().unwrap_or(id) } else { id })
        .collect();
    if let Some(project) = records.only_project() {
        known = known.into_iter().map(|name| full_name::short(name, project)).collect();
    }
    known.sort_unstable();
    known.dedup();
    match nearest(&text, &known) {
        Some(near) => miss(format!("did you mean `{near}`?"), Some((kind, near))),
        None if known.is_empty() => miss("there is none yet".into(), None),
        None => miss(format!("there are {}", list(&known)), None),
    }
}
