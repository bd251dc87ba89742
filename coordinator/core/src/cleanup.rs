//! Finds the old runs and models that their projects' cleanup rules delete or move.
//!
//! A record *refers* to another if it contains the other's name or id as a word anywhere, even in a
//! path or a command line. New kinds and fields therefore need no changes here, and any mistake
//! errs on the side of keeping too much. A *family* is the ended runs and model versions that share
//! a name.

use std::collections::{BTreeMap, BTreeSet};

use api::cleanup::{CLASS_TAG, Item, KEEP_TAG, Rules};
use api::records::{AnyRecord, Desired, KIND_JOB, KIND_MODEL, KIND_REPLICAS};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use serde_json::Value;

use crate::decision::{Millis, Refusal};
use crate::kinds::model::{self, Model, State};
use crate::kinds::model_group::ModelGroup;
use crate::kinds::{self, KINDS, Kind, RecordOf, team};
use crate::names;
use crate::records::Records;
use crate::transaction::{RecordKey, Write};

const CLEANED: [&str; 3] = [KIND_JOB, KIND_COMMAND, KIND_MODEL];

/// A record that is old enough for a rule.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The summary shown to users.
    pub item: Item,
    /// The folder with the record's files, if it is a model.
    pub model_folder: Option<String>,
    /// Whether nothing refers to the record now. Otherwise it is kept, or waits until the rules
    /// have deleted its referrers.
    pub is_free: bool,
    name: String,
    /// The words that count as references to this record.
    words: Vec<String>,
    /// The words that count as references only outside the record's family.
    family_words: Vec<String>,
}

/// A record that may refer to others.
struct Holder<'a> {
    key: &'a RecordKey,
    /// The record's name, if it is a model or an ended run.
    family: Option<String>,
    words: BTreeSet<String>,
}

impl Candidate {
    fn is(&self, key: &RecordKey) -> bool {
        key.kind == self.item.kind && key.id == self.item.id
    }

    fn is_kept_by(&self, holder: &Holder<'_>) -> bool {
        let has = |words: &[String]| words.iter().any(|word| holder.words.contains(word));
        let is_family = holder.family.as_ref() == Some(&self.name);
        !self.is(holder.key) && (has(&self.words) || !is_family && has(&self.family_words))
    }

    /// Returns whether the record is unchanged since `version`, and nothing written since then
    /// refers to it.
    pub fn is_still_unused(&self, records: &Records, version: u64) -> bool {
        let mut newer = records.entries().filter(|(_, found)| found.version > version);
        newer.all(|(key, found)| {
            let is_harmless = |it: Option<Holder<'_>>| it.is_none_or(|it| !self.is_kept_by(&it));
            !self.is(key)
                && (found.is_tombstone() || holder(key, &found.json).is_ok_and(is_harmless))
        })
    }
}

/// Returns the cleanup rules of every project that has any.
pub fn rules(records: &Records) -> BTreeMap<String, Rules> {
    let all = team::projects(records).into_iter().map(|it| (it.id, it.spec.cleanup));
    all.filter(|(_, rules)| !rules.is_empty()).collect()
}

/// Returns the writes that disable all cleanup rules.
pub fn switch_off(records: &Records) -> Vec<Write> {
    let all = team::projects(records).into_iter().filter(|it| !it.spec.cleanup.is_empty());
    let write = |mut project: RecordOf<team::Project>| {
        project.spec.cleanup = Rules::default();
        let json = serde_json::json!(project).to_string().into_bytes();
        Write::Put { key: RecordKey::new(team::Project::NAME, project.id), json }
    };
    all.map(write).collect()
}

/// Returns the records that are old enough for these rules, each with the record that protects it,
/// if any. This reads the archive, so do not call it from the leader's loop.
///
/// # Errors
/// If any record cannot be read, because it might refer to something.
pub fn candidates(
    records: &Records,
    rules: &BTreeMap<String, Rules>,
    now: Millis,
) -> Result<Vec<Candidate>, Refusal> {
    let unreadable = |key: &RecordKey, error: serde_json::Error| {
        Refusal::Conflict(format!("cannot read record `{key}`: {error}"))
    };

    let mut all = Vec::new();
    for kind in CLEANED.into_iter().filter(|_| !rules.is_empty()) {
        for (key, found) in records.list(kind, "") {
            let old = candidate(records, &key, &found.json, rules, now);
            all.extend(old.map_err(|error| unreadable(&key, error))?);
        }
    }

    let mut meant = BTreeMap::<String, Vec<usize>>::new();
    let (mut due, mut after) = (BTreeMap::new(), BTreeMap::<usize, BTreeSet<usize>>::new());
    for (at, one) in all.iter().enumerate() {
        if one.item.storage_class.is_none() {
            due.insert(RecordKey::new(&one.item.kind, &one.item.id), at);
        }
        for word in one.words.iter().chain(&one.family_words) {
            meant.entry(word.clone()).or_default().push(at);
        }
    }

    for kind in KINDS.iter().filter(|_| !meant.is_empty()) {
        for (key, found) in records.list(kind.name(), "") {
            let read = holder(&key, &found.json).map_err(|error| unreadable(&key, error))?;
            let Some(holder) = read else { continue };
            for at in holder.words.iter().filter_map(|word| meant.get(word)).flatten() {
                if all[*at].item.kept_by.is_none() && all[*at].is_kept_by(&holder) {
                    match due.get(&key) {
                        Some(other) => after.entry(*at).or_default().extend([*other]),
                        None => all[*at].item.kept_by = Some(key.to_string()),
                    }
                }
            }
        }
    }

    records.sound()?;
    follow(&mut all, after);
    Ok(all)
}

/// Resolves chains of references, so that a dry run also lists what later rounds would delete.
/// `due_referrers` maps each record to its referrers that are themselves due for deletion.
fn follow(all: &mut [Candidate], mut after: BTreeMap<usize, BTreeSet<usize>>) {
    for (at, one) in all.iter_mut().enumerate() {
        one.is_free = one.item.kept_by.is_none() && !after.contains_key(&at);
    }

    after.retain(|at, _| all[*at].item.kept_by.is_none());
    let mut goes: Vec<bool> = all.iter().map(|one| one.is_free).collect();
    let mut left = usize::MAX;
    while after.len() < left {
        left = after.len();
        after.retain(|at, others| {
            others.retain(|other| !goes[*other]);
            goes[*at] = others.is_empty();
            !goes[*at]
        });
    }

    for (at, others) in after {
        let key = |other: &usize| format!("{}/{}", all[*other].item.kind, all[*other].item.id);
        let first = others.first().map(key);
        all[at].item.kept_by = first;
    }
}

fn candidate(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
    rules: &BTreeMap<String, Rules>,
    now: Millis,
) -> serde_json::Result<Option<Candidate>> {
    let Some(kind) = kinds::named(&key.kind) else { return Ok(None) };
    let (record, row) = kind.listed(json)?;
    let (Some(rules), Some(mut since)) = (rules.get(record.project()), row.ended_ms) else {
        return Ok(None);
    };
    if record.desired == Desired::Deleted || record.tags.contains_key(KEEP_TAG) {
        return Ok(None);
    }

    let name = record.name.to_string();
    let newest = names::locate(records, &key.kind, &name).filter(|newest| newest == key);
    let (mut words, mut family_words) = (vec![key.id.clone()], Vec::new());
    family_words.extend(newest.map(|_| name.clone()));
    let mut kept_by = record.parent.as_ref().map(ToString::to_string);
    let (mut delete_after, mut model_folder) = (rules.delete_runs_after, None);

    if key.kind == KIND_MODEL {
        let found: RecordOf<Model> = match kind.upgrade(json)? {
            Some(upgraded) => serde_json::from_slice(&upgraded)?,
            None => serde_json::from_slice(json)?,
        };
        // Models that a user imported, registered or reviewed are never cleaned up.
        let (State::Ready(files), Some(job), None, false) =
            (model::state(&found), &found.spec.job, &found.spec.from, model::has_approval(&found))
        else {
            return Ok(None);
        };

        let served = found.status.served.iter().map(|it| it.until_ms.unwrap_or(now.0));
        since = served.fold(since.max(found.status.updated_ms), u64::max);
        words.extend([group_word(&name), models_word(job.as_str())]);
        family_words.push(job.to_string());
        (delete_after, model_folder) = (rules.delete_models_after, Some(files.fact.key.clone()));
        kept_by = None;
    }

    let is_due = |after: api::units::Span| now.since(Millis(since)) >= after.as_millis();
    let is_moved = record.tags.get(CLASS_TAG) == rules.storage_class.as_ref();
    let storage_class = match delete_after.is_some_and(is_due) {
        true => None,
        false if rules.move_after.is_some_and(is_due) && !is_moved => rules.storage_class.clone(),
        false => return Ok(None),
    };

    let (project, kind, id) = (record.project().to_owned(), key.kind.clone(), key.id.clone());
    let item = Item { project, kind, id, unused_since_ms: since, storage_class, kept_by };
    Ok(Some(Candidate { item, model_folder, is_free: false, name, words, family_words }))
}

/// Returns the word by which a model group refers to all versions with its name.
fn group_word(name: &str) -> String {
    format!("@{name}")
}

/// Returns the word that refers to a run's models, which their folder `jobs/RUN/model` also yields.
fn models_word(run: &str) -> String {
    format!("{run}:model")
}

fn holder<'a>(key: &'a RecordKey, json: &[u8]) -> serde_json::Result<Option<Holder<'a>>> {
    if kinds::named(&key.kind).is_none() || team::has_kind(&key.kind) {
        return Ok(None);
    }

    let (mut record, mut words) = (serde_json::from_slice::<AnyRecord>(json)?, BTreeSet::new());
    let mut is_family = key.kind == KIND_MODEL;
    if is_family {
        // The versions of one run do not keep each other.
        record.spec.pointer_mut("/files/fact/key").map(Value::take);
    }

    if Spec::KINDS.contains(&key.kind.as_str()) {
        is_family = !record.status["ended_ms"].is_null();
        // An endpoint itself names the models to which it can return.
        if key.kind == KIND_REPLICAS && is_family {
            return Ok(None);
        }
        // `cluster tag NAME` tags the run, whose model has the same name.
        words.extend(record.tags.contains_key(KEEP_TAG).then(|| models_word(&key.id)));
        // The status names the model that the run produced. Neither that nor the run's own name is
        // a reference.
        record.status = record.status.get_mut("tracking").map(Value::take).unwrap_or_default();
        record.spec.get_mut("name").map(Value::take);
    }

    words.extend((key.kind == ModelGroup::NAME).then(|| group_word(&key.id)));
    for part in [&record.spec, &record.status, &serde_json::json!(record.tags)] {
        add_words(part, &mut words);
    }
    Ok(Some(Holder { key, family: is_family.then(|| record.name.to_string()), words }))
}

/// Collects the names and `NAME:VERSION` pairs in a value, including `NAME/VERSION` in MLflow URIs.
/// Words are lowercased, because SageMaker names may contain capitals.
fn add_words(value: &Value, words: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| add_words(item, words)),
        Value::Object(fields) => fields.values().for_each(|field| add_words(field, words)),
        Value::String(text) => {
            let text = text.to_ascii_lowercase();
            for word in text.split(|it: char| !(it.is_ascii_alphanumeric() || "-:/".contains(it))) {
                let parts: Vec<&str> = word.split([':', '/']).collect();
                words.extend(parts.windows(2).map(|pair| pair.join(":")));
                words.extend(parts.into_iter().map(str::to_owned));
            }
        }
        _ => {}
    }
}
