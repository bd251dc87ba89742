//! Experiments: named groups of runs. `Command::Experiment` creates and changes them.
//!
//! A run stores only its experiment's id, so renaming or discarding (soft-deleting) an experiment
//! rewrites no runs. A separate name record maps the title, which is the user-facing name, to the
//! id.

use std::collections::BTreeMap;

use api::records::{Phase, Record};
use api::tracking::{DEFAULT_EXPERIMENT, KIND_EXPERIMENT};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::KINDS;
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, RecordOf};
use super::view::ReconcileView;
use crate::decision::{Millis, Rejection};
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{RecordKey, Transaction};
use crate::{full_name, names};

/// The initial title of [`DEFAULT_EXPERIMENT`].
const DEFAULT_TITLE: &str = "Default";
/// Longest title, as in MLflow.
const MAX_TITLE_CHARS: usize = 500;

/// The record kind for experiments.
#[derive(Debug)]
pub struct ExperimentKind;

/// The user-provided properties of an experiment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExperimentSpec {
    /// The experiment's unique name, which can be any string.
    pub title: String,
    /// When the experiment was last changed.
    pub updated_ms: u64,
    /// Whether the experiment was deleted through MLflow. Lists hide it and its runs until it is
    /// restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
    /// Where MLflow clients store run artifacts. `None` if they are stored in the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub artifact_location: Option<String>,
    /// Frontend-specific data that other frontends ignore.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

/// The flattened view of an experiment that all frontends use.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "see `ExperimentSpec` and `Record`")]
pub struct Experiment {
    /// A decimal number.
    pub id: String,
    pub title: String,
    pub user: String,
    pub created_ms: u64,
    pub updated_ms: u64,
    pub is_discarded: bool,
    pub artifact_location: Option<String>,
    pub tags: BTreeMap<String, String>,
    pub details: BTreeMap<String, Value>,
}

impl From<RecordOf<ExperimentKind>> for Experiment {
    fn from(Record { id, owner, tags, created_ms, spec, .. }: RecordOf<ExperimentKind>) -> Self {
        let ExperimentSpec { title, updated_ms, is_discarded, artifact_location, details } = spec;
        let user = owner;
        Self {
            id,
            title,
            user,
            created_ms,
            updated_ms,
            is_discarded,
            artifact_location,
            tags,
            details,
        }
    }
}

impl Kind for ExperimentKind {
    const NAME: &'static str = KIND_EXPERIMENT;
    const COLUMNS: &'static [&'static str] = &["title", "updated", "discarded", "details."];
    const IS_RECONCILED: bool = false;
    const EMPTY_LIST_HELP: [&'static str; 2] =
        ["An experiment groups runs.", "cluster submit job.toml --experiment NAME"];
    const HOOKS: &'static KindHooks = &KindHooks {
        on_delete: |draft, records, key| release_title(draft, records, &key.id),
        ..KindHooks::NONE
    };
    type Spec = ExperimentSpec;
    type Status = ();

    fn admit(
        _: &mut RecordOf<Self>,
        _: Option<&RecordOf<Self>>,
        _: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        Err(Rejection::Invalid(
            "an experiment must be changed with the `experiment` command, not applied".into(),
        ))
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let created_ms = record.created_ms;
        let mut columns: BTreeMap<_, _> = detail_columns(&spec.details).collect();
        columns.insert("title".into(), spec.title.as_str().into());
        columns.insert("updated".into(), spec.updated_ms.into());
        columns.extend(spec.is_discarded.then(|| ("discarded".into(), true.into())));

        // Records with an end time move from Raft to the archive in the object store. The default
        // experiment gets no end time, so a new leader can see that it exists without reading the
        // archive.
        let ended_ms = (record.id != DEFAULT_EXPERIMENT).then_some(created_ms);
        let reason = if spec.is_discarded { "discarded" } else { "created" }.to_owned();
        ListRow { phase: Phase::Succeeded, reason, created_ms, ended_ms, columns }
    }
}

/// Builds an experiment record with no owner.
pub(crate) fn new_record(number: u64, title: &str, now: Millis) -> RecordOf<ExperimentKind> {
    let id = number.to_string();
    let title = title.to_owned();
    let name = id.parse().expect("a number is a name");
    let spec = ExperimentSpec { title, updated_ms: now.0, ..ExperimentSpec::default() };
    Record { created_ms: now.0, ..Record::from_parts(id, name, spec, ()) }
}

/// Creates the default experiment, if the cluster lacks it. A leader commits this before it decides anything.
pub fn create_default(records: &Records, now: Millis) -> Option<Transaction> {
    let mut draft = DecisionBuilder::default();
    if records.get_live(KIND_EXPERIMENT, DEFAULT_EXPERIMENT).is_none() {
        draft.put(
            RecordKey::new(KIND_EXPERIMENT, DEFAULT_EXPERIMENT),
            &new_record(0, DEFAULT_TITLE, now),
        );
    }
    draft.finish().transaction
}

/// Returns the experiment with this id.
///
/// # Errors
/// `NotFound`, or `Unavailable` if the archive must be read first.
pub fn read(records: &Records, id: &str) -> Result<RecordOf<ExperimentKind>, Rejection> {
    let read_result = records.read(KIND_EXPERIMENT, id);
    records.check_archive_reads()?;
    let entry = read_result.map_err(|error| Rejection::Conflict(error.to_string()))?;
    let not_found = || Rejection::NotFound(format!("no experiment has the id {}", quoted(id)));
    entry.map(|(_, record)| record).ok_or_else(not_found)
}

/// Returns the id of the experiment with this title.
pub(crate) fn find_id_by_title(records: &Records, title: &str) -> Option<String> {
    let has_title = |id: &String| read(records, id).is_ok_and(|it| it.spec.title == title);
    let default = Some(DEFAULT_EXPERIMENT.to_owned()).filter(has_title);
    default.or_else(|| names::id_for_name(records, KIND_EXPERIMENT, title))
}

/// Resolves an experiment id or title to the id. Ids take precedence.
///
/// # Errors
/// `Unavailable` if the archive must be read first.
pub fn resolve_id(records: &Records, id_or_title: &str) -> Result<Option<String>, Rejection> {
    let record_key = names::locate_record(records, KIND_EXPERIMENT, id_or_title);
    records.check_archive_reads()?;
    Ok(record_key.map(|key| key.id))
}

/// Checks that the experiment accepts new runs and changes.
///
/// # Errors
/// `NotFound`, or `Conflict` if it is discarded.
pub fn check_active(records: &Records, id: &str) -> Result<(), Rejection> {
    if id == DEFAULT_EXPERIMENT {
        return Ok(());
    }

    match read(records, id)?.spec {
        ExperimentSpec { is_discarded: false, .. } => Ok(()),
        ExperimentSpec { title, .. } => Err(Rejection::Conflict(format!(
            "experiment {} was deleted with MLflow: `mlflow experiments restore -x {id}` restores it",
            quoted(&title)
        ))),
    }
}

/// Checks the length of an experiment title.
pub(crate) fn check_title(title: &str) -> Result<(), Rejection> {
    match title.chars().count() {
        1..=MAX_TITLE_CHARS => Ok(()),
        length => Err(Rejection::Invalid(format!(
            "the experiment name has {length} characters, expected 1 to {MAX_TITLE_CHARS}"
        ))),
    }
}

/// Frees the title of an experiment that is about to be deleted. Fails while any record belongs to
/// the experiment.
fn release_title(
    draft: &mut DecisionBuilder,
    records: &Records,
    id: &str,
) -> Result<(), Rejection> {
    if id == DEFAULT_EXPERIMENT {
        return Err(cannot_delete_default_error());
    }

    let record = read(records, id)?;
    let title = &record.spec.title;
    let mut members = records.archived_experiment_members(id);
    let quoted_id = format!("\"{id}\"");
    for kind in KINDS.iter().filter(|kind| kind.columns().contains(&"experiment")) {
        // The substring search avoids parsing nearly all records.
        let is_member = |json: &[u8]| {
            str::from_utf8(json).is_ok_and(|text| text.contains(&quoted_id))
                && kind
                    .row(json)
                    .is_ok_and(|row| row.columns.get("experiment").is_some_and(|it| it == id))
        };
        let member = records.list_live(kind.name(), "").find(|(_, entry)| is_member(&entry.json));
        members.extend(member.map(|(key, _)| key.clone()));
    }

    records.check_archive_reads()?;
    if let Some(RecordKey { kind, id }) = members.first() {
        return Err(Rejection::Conflict(format!(
            "experiment {} is not empty, it has the {kind} `{id}`: delete its contents first",
            quoted(title)
        )));
    }

    // Several projects can use one title, so it may be registered with or without the project
    // suffix. Delete only the name records that point to this experiment.
    for registered_title in
        [title.clone(), format!("{title}{}{}", full_name::PROJECT_SEPARATOR, record.project())]
    {
        if names::id_for_name(records, KIND_EXPERIMENT, &registered_title)
            .is_some_and(|holder_id| holder_id == id)
        {
            draft.delete(names::name_record_key(KIND_EXPERIMENT, &registered_title));
        }
    }
    Ok(())
}

pub(crate) fn cannot_delete_default_error() -> Rejection {
    Rejection::Conflict(
        "the default experiment cannot be deleted: it holds runs that specify no experiment".into(),
    )
}

/// Returns the scalar details as columns, so that a frontend can search by them.
pub(super) fn detail_columns(
    details: &BTreeMap<String, Value>,
) -> impl Iterator<Item = (String, Value)> {
    let scalars = details.iter().filter(|(_, value)| !value.is_array() && !value.is_object());
    scalars.map(|(name, value)| (format!("details.{name}"), value.clone()))
}
