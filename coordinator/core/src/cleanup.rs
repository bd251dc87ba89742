//! Finds the old runs and models that their projects' cleanup rules delete or move to another
//! storage class. A record is kept while another record refers to it.
//!
//! A record *refers* to another if it contains the other's name or id as a word anywhere, even in a
//! path or a command line. New kinds (record types) and fields therefore need no changes here, and
//! any mistake errs on the side of keeping too much. A *family* is the ended runs and model
//! versions that share a name.

use std::collections::{BTreeMap, BTreeSet};

use api::cleanup::{CleanupCandidate, CleanupRules, KEEP_TAG, STORAGE_CLASS_TAG};
use api::records::{AnyRecord, DesiredState, KIND_JOB, KIND_MODEL, KIND_REPLICAS};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use serde_json::Value;

use crate::decision::{Millis, Rejection};
use crate::kinds::model::{self, Model, ModelState};
use crate::kinds::model_group::ModelGroup;
use crate::kinds::{self, KINDS, Kind, RecordOf, team};
use crate::names;
use crate::records::Records;
use crate::transaction::{RecordKey, RecordWrite};

const CLEANED_KINDS: [&str; 3] = [KIND_JOB, KIND_COMMAND, KIND_MODEL];

/// A record that is old enough for a rule.
#[derive(Clone, Debug)]
pub struct ExpiredRecord {
    /// The summary shown to users.
    pub item: CleanupCandidate,
    /// The folder with the record's files, if it is a model.
    pub model_folder: Option<String>,
    /// Whether nothing refers to the record now. A referenced record is only cleaned up after the
    /// rules have deleted all its referrers.
    pub is_unreferenced: bool,
    name: String,
    /// The words that count as references to this record.
    words: Vec<String>,
    /// The words that count as references only outside the record's family.
    family_words: Vec<String>,
}

/// A record that may refer to others.
struct Referrer<'a> {
    key: &'a RecordKey,
    /// The record's name, if it is a model or an ended run.
    family: Option<String>,
    words: BTreeSet<String>,
}

impl ExpiredRecord {
    fn has_key(&self, key: &RecordKey) -> bool {
        key.kind == self.item.kind && key.id == self.item.id
    }

    fn is_referenced_by(&self, referrer: &Referrer<'_>) -> bool {
        let mentions_any =
            |words: &[String]| words.iter().any(|word| referrer.words.contains(word));
        let is_same_family = referrer.family.as_ref() == Some(&self.name);
        !self.has_key(referrer.key)
            && (mentions_any(&self.words) || !is_same_family && mentions_any(&self.family_words))
    }

    /// Returns whether the record is unchanged since `version`, and nothing written since then
    /// refers to it.
    pub fn is_still_unused(&self, records: &Records, version: u64) -> bool {
        let mut newer_entries = records.entries().filter(|(_, entry)| entry.version > version);
        newer_entries.all(|(key, entry)| {
            let is_harmless =
                |it: Option<Referrer<'_>>| it.is_none_or(|it| !self.is_referenced_by(&it));
            !self.has_key(key)
                && (entry.is_tombstone() || parse_referrer(key, &entry.json).is_ok_and(is_harmless))
        })
    }
}

/// Returns the cleanup rules of every project that has any.
pub fn rules_by_project(records: &Records) -> BTreeMap<String, CleanupRules> {
    let project_rules = team::projects(records).into_iter().map(|it| (it.id, it.spec.cleanup));
    project_rules.filter(|(_, rules)| !rules.is_empty()).collect()
}

/// Returns the writes that disable all cleanup rules.
pub fn disable_all_rules(records: &Records) -> Vec<RecordWrite> {
    let projects = team::projects(records).into_iter().filter(|it| !it.spec.cleanup.is_empty());
    let clear_rules = |mut project: RecordOf<team::Project>| {
        project.spec.cleanup = CleanupRules::default();
        let json = serde_json::json!(project).to_string().into_bytes();
        RecordWrite::Put { key: RecordKey::new(team::Project::NAME, project.id), json }
    };
    projects.map(clear_rules).collect()
}

/// Returns the records that are old enough for these rules, each with the record that protects it,
/// if any. This reads the archive, so do not call it from the leader's loop.
///
/// # Errors
/// If any record cannot be read, because it might refer to something.
pub fn find_candidates(
    records: &Records,
    rules: &BTreeMap<String, CleanupRules>,
    now: Millis,
) -> Result<Vec<ExpiredRecord>, Rejection> {
    let read_error = |key: &RecordKey, error: serde_json::Error| {
        Rejection::Conflict(format!("cannot read record `{key}`: {error}"))
    };

    let mut candidates = Vec::new();
    for kind in CLEANED_KINDS.into_iter().filter(|_| !rules.is_empty()) {
        for (key, entry) in records.list(kind, "") {
            let parsed_candidate = parse_candidate(records, &key, &entry.json, rules, now);
            candidates.extend(parsed_candidate.map_err(|error| read_error(&key, error))?);
        }
    }

    let mut candidates_by_word = BTreeMap::<String, Vec<usize>>::new();
    let mut due_for_deletion = BTreeMap::new();
    let mut due_referrers = BTreeMap::<usize, BTreeSet<usize>>::new();
    for (index, candidate) in candidates.iter().enumerate() {
        // A candidate without a target storage class is to be deleted.
        if candidate.item.storage_class.is_none() {
            due_for_deletion
                .insert(RecordKey::new(&candidate.item.kind, &candidate.item.id), index);
        }
        for word in candidate.words.iter().chain(&candidate.family_words) {
            candidates_by_word.entry(word.clone()).or_default().push(index);
        }
    }

    for kind in KINDS.iter().filter(|_| !candidates_by_word.is_empty()) {
        for (key, entry) in records.list(kind.name(), "") {
            let parsed_referrer =
                parse_referrer(&key, &entry.json).map_err(|error| read_error(&key, error))?;
            let Some(referrer) = parsed_referrer else { continue };
            for index in
                referrer.words.iter().filter_map(|word| candidates_by_word.get(word)).flatten()
            {
                if candidates[*index].item.kept_by.is_none()
                    && candidates[*index].is_referenced_by(&referrer)
                {
                    match due_for_deletion.get(&key) {
                        Some(referrer_index) => {
                            due_referrers.entry(*index).or_default().extend([*referrer_index])
                        }
                        None => candidates[*index].item.kept_by = Some(key.to_string()),
                    }
                }
            }
        }
    }

    records.check_archive_reads()?;
    resolve_reference_chains(&mut candidates, due_referrers);
    Ok(candidates)
}

/// Resolves chains of references, so that a dry run also lists what later rounds would delete.
/// `due_referrers` maps each record to its referrers that are themselves due for deletion.
fn resolve_reference_chains(
    candidates: &mut [ExpiredRecord],
    mut due_referrers: BTreeMap<usize, BTreeSet<usize>>,
) {
    for (index, candidate) in candidates.iter_mut().enumerate() {
        candidate.is_unreferenced =
            candidate.item.kept_by.is_none() && !due_referrers.contains_key(&index);
    }

    due_referrers.retain(|index, _| candidates[*index].item.kept_by.is_none());
    let mut will_be_deleted: Vec<bool> =
        candidates.iter().map(|candidate| candidate.is_unreferenced).collect();
    let mut unresolved_count = usize::MAX;
    while due_referrers.len() < unresolved_count {
        unresolved_count = due_referrers.len();
        due_referrers.retain(|index, referrers| {
            referrers.retain(|referrer_index| !will_be_deleted[*referrer_index]);
            will_be_deleted[*index] = referrers.is_empty();
            !will_be_deleted[*index]
        });
    }

    for (index, referrers) in due_referrers {
        let key = |referrer_index: &usize| {
            format!(
                "{}/{}",
                candidates[*referrer_index].item.kind, candidates[*referrer_index].item.id
            )
        };
        let first_referrer = referrers.first().map(key);
        candidates[index].item.kept_by = first_referrer;
    }
}

fn parse_candidate(
    records: &Records,
    key: &RecordKey,
    json: &[u8],
    rules: &BTreeMap<String, CleanupRules>,
    now: Millis,
) -> serde_json::Result<Option<ExpiredRecord>> {
    let Some(kind) = kinds::by_name(&key.kind) else { return Ok(None) };
    let (record, row) = kind.envelope_and_row(json)?;
    let (Some(rules), Some(mut unused_since)) = (rules.get(record.project()), row.ended_ms) else {
        return Ok(None);
    };
    if record.desired_state == DesiredState::Deleted || record.tags.contains_key(KEEP_TAG) {
        return Ok(None);
    }

    let name = record.name.to_string();
    // A bare name refers only to the newest record with that name.
    let newest = names::locate_record(records, &key.kind, &name).filter(|newest| newest == key);
    let mut words = vec![key.id.clone()];
    let mut family_words = Vec::new();
    family_words.extend(newest.map(|_| name.clone()));
    let mut kept_by = record.parent.as_ref().map(ToString::to_string);
    let mut delete_after = rules.delete_runs_after;
    let mut model_folder = None;

    if key.kind == KIND_MODEL {
        let model_record: RecordOf<Model> = match kind.upgrade(json)? {
            Some(upgraded) => serde_json::from_slice(&upgraded)?,
            None => serde_json::from_slice(json)?,
        };
        // Models that a user imported, registered or reviewed are never cleaned up.
        let (ModelState::Ready(files), Some(job), None, false) = (
            model::state(&model_record),
            &model_record.spec.job,
            &model_record.spec.from,
            model::has_approval_status(&model_record),
        ) else {
            return Ok(None);
        };

        let serving_end_times =
            model_record.status.serving_periods.iter().map(|it| it.until_ms.unwrap_or(now.0));
        unused_since =
            serving_end_times.fold(unused_since.max(model_record.status.updated_ms), u64::max);
        words.extend([group_word(&name), models_word(job.as_str())]);
        family_words.push(job.to_string());
        delete_after = rules.delete_models_after;
        model_folder = Some(files.artifact.key.clone());
        kept_by = None;
    }

    let is_due =
        |min_age: api::units::TimeSpan| now.since(Millis(unused_since)) >= min_age.as_millis();
    let is_moved = record.tags.get(STORAGE_CLASS_TAG) == rules.storage_class.as_ref();
    let storage_class = match delete_after.is_some_and(is_due) {
        true => None,
        false if rules.move_after.is_some_and(is_due) && !is_moved => rules.storage_class.clone(),
        false => return Ok(None),
    };

    let project = record.project().to_owned();
    let kind = key.kind.clone();
    let id = key.id.clone();
    let item = CleanupCandidate {
        project,
        kind,
        id,
        unused_since_ms: unused_since,
        storage_class,
        kept_by,
    };
    Ok(Some(ExpiredRecord {
        item,
        model_folder,
        is_unreferenced: false,
        name,
        words,
        family_words,
    }))
}

/// Returns the word by which a model group refers to all versions with its name.
fn group_word(name: &str) -> String {
    format!("@{name}")
}

/// Returns the word that refers to a run's models. `collect_words` extracts the same word from the
/// path of their folder, `jobs/RUN/model`.
fn models_word(run: &str) -> String {
    format!("{run}:model")
}

fn parse_referrer<'a>(key: &'a RecordKey, json: &[u8]) -> serde_json::Result<Option<Referrer<'a>>> {
    if kinds::by_name(&key.kind).is_none() || team::is_access_control_kind(&key.kind) {
        return Ok(None);
    }

    let mut record = serde_json::from_slice::<AnyRecord>(json)?;
    let mut words = BTreeSet::new();
    let mut belongs_to_family = key.kind == KIND_MODEL;
    if belongs_to_family {
        // Ignore the path of the model's own files. It names the run, so the model versions of one
        // run would protect each other.
        record.spec.pointer_mut("/files/fact/key").map(Value::take);
    }

    if WorkloadSpec::KINDS.contains(&key.kind.as_str()) {
        belongs_to_family = !record.status["ended_ms"].is_null();
        // Ended serving replicas protect nothing: their endpoint's record already names the models
        // that it can roll back to.
        if key.kind == KIND_REPLICAS && belongs_to_family {
            return Ok(None);
        }
        // A run and its model have the same name, and `cluster tag NAME` tags only the run. A keep
        // tag on the run therefore also protects its models.
        words.extend(record.tags.contains_key(KEEP_TAG).then(|| models_word(&key.id)));
        // The status names the model that the run produced. Neither that nor the run's own name is
        // a reference.
        record.status = record.status.get_mut("tracking").map(Value::take).unwrap_or_default();
        record.spec.get_mut("name").map(Value::take);
    }

    words.extend((key.kind == ModelGroup::NAME).then(|| group_word(&key.id)));
    for part in [&record.spec, &record.status, &serde_json::json!(record.tags)] {
        collect_words(part, &mut words);
    }
    Ok(Some(Referrer { key, family: belongs_to_family.then(|| record.name.to_string()), words }))
}

/// Collects the names and `NAME:VERSION` pairs in a value, including `NAME/VERSION` in MLflow URIs.
/// Words are lowercased, because SageMaker names may contain capitals.
fn collect_words(value: &Value, words: &mut BTreeSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| collect_words(item, words)),
        Value::Object(fields) => fields.values().for_each(|field| collect_words(field, words)),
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
