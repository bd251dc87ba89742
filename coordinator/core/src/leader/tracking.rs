//! Records experiment tracking data: runs, the values logged for them, and experiments.
//!
//! A run is either one of the cluster's workloads or an external run created by a client. The
//! `draft` parameters collect the writes of the transaction being built.
//!
//! Invariant: a workload's tracking data is written like any other change to the workload, so the
//! leader's in-memory copy always includes it.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{NameRecord, Phase, Record, Workload};
use api::spec::WorkloadSpec;
use api::tracking::{
    DEFAULT_EXPERIMENT, ExperimentEdit, KIND_EXPERIMENT, KIND_RUN, Measurement, RunEdit,
    RunTracking,
};
use serde::Serialize;

use super::Leader;
use super::client::RecordOrigin;
use super::reconcile::check_tags;
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::kinds::RecordOf;
use crate::kinds::experiment::{self, ExperimentKind};
use crate::kinds::run::{self, ExternalRun, ExternalRunStatus, log};
use crate::names;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{MAX_TRANSACTION_BYTES, RecordKey};

/// A record accepts more parameters, tags and datasets until it reaches this size. The rest of a
/// transaction is reserved for the latest metric values, and for the checkpoint records that are
/// written together with a job when it is resumed.
const MAX_RECORD_BYTES: usize = MAX_TRANSACTION_BYTES / 2;
/// Limit on the combined size of the records whose latest metrics are updated in one request.
const MAX_METRIC_BATCH_BYTES: usize = MAX_TRANSACTION_BYTES / 8 * 7;
const MAX_ALIAS_CHARS: usize = 500;

type RecordResult = Result<RecordKey, Rejection>;

/// The record of an external run or a workload.
#[derive(Serialize)]
#[serde(untagged)]
enum TrackedRun {
    External(Box<RecordOf<ExternalRun>>),
    Workload(Box<Workload<WorkloadSpec>>),
}

impl TrackedRun {
    fn tracking_and_tags_mut(&mut self) -> (&mut RunTracking, &mut BTreeMap<String, String>) {
        match self {
            Self::External(run) => (&mut run.status.tracking, &mut run.tags),
            Self::Workload(run) => (&mut run.status.tracking, &mut run.tags),
        }
    }
}

impl Leader {
    /// Creates or changes a run.
    pub(super) fn log_run(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        request: RunEdit,
    ) -> RecordResult {
        let (key, mut record) = match request.create_run {
            true => {
                (RecordKey::new(KIND_RUN, &request.run), self.new_run(records, origin, &request)?)
            }
            false if request.alias.is_some() => {
                return Err(Rejection::Invalid("only a new run can get an alias".into()));
            }
            false => self.load_run(records, &request.run)?,
        };

        // Only an active run can be edited, unless the edit just sets whether it is discarded.
        if !log::only_discards_or_restores(&request) {
            run::check_active(records, &key.id, record.tracking_and_tags_mut().0)?;
        }
        request.experiment.iter().try_for_each(|id| experiment::check_active(records, id))?;
        if let TrackedRun::External(run) = &mut record {
            log::apply_phase(run, &request, self.now)?;
        }

        let alias = request.alias.clone();
        let is_new_run = request.create_run;
        let (tracking, tags) = record.tracking_and_tags_mut();
        let sets_tags = request.tags.values().any(Option::is_some);
        let adds_content = log::adds_data(&request, tracking);
        log::apply_edit(tracking, tags, request)?;
        if sets_tags {
            check_tags(tags)?;
        }

        if !check_size_and_detect_change(records, &key, &record, adds_content)? {
            return Ok(key);
        }

        if let Some(alias) = alias {
            let alias = names::stored_title(records, origin.project(), KIND_RUN, &alias);
            draft.put(names::name_record_key(KIND_RUN, &alias), &name_record_for(&key.id));
        }
        if is_new_run {
            draft.explain_decision(format!("created `{key}`"));
        }
        self.put_run(draft, &key, record);
        Ok(key)
    }

    fn new_run(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        request: &RunEdit,
    ) -> Result<TrackedRun, Rejection> {
        let name =
            request.run.parse::<Name>().ok().filter(|name| run::is_external_run_id(name.as_str()));
        let name = name.ok_or_else(|| {
            let quoted_id = quoted(&request.run);
            Rejection::Invalid(format!(
                "found the run id {quoted_id}, expected 32 characters from 0-9 and a-f"
            ))
        })?;

        let already_exists = |id_or_alias: &str| {
            Err(Rejection::Exists(format!("run {} already exists", quoted(id_or_alias))))
        };
        if records.get(KIND_RUN, &request.run).is_some() || names::is_name_used(records, &name) {
            return already_exists(&request.run);
        }

        if let Some(alias) = &request.alias {
            if !(1..=MAX_ALIAS_CHARS).contains(&alias.chars().count()) {
                let message = format!("a run name must have 1 to {MAX_ALIAS_CHARS} characters");
                return Err(Rejection::Invalid(message));
            }
            names::check_reserved_suffix(records, origin.project(), KIND_RUN, alias)?;
            let stored_alias = names::stored_title(records, origin.project(), KIND_RUN, alias);
            if names::id_for_name(records, KIND_RUN, &stored_alias).is_some() {
                return already_exists(alias);
            }
        }
        self.check_record_limits(records, KIND_RUN)?;

        let created_ms = self.now.0;
        let status = ExternalRunStatus {
            phase: Phase::Running,
            started_ms: created_ms,
            ..ExternalRunStatus::default()
        };
        let owner = origin.owner.clone();
        let project = origin.project.clone();
        let record = Record {
            owner,
            project,
            created_ms,
            ..Record::from_parts(request.run.clone(), name, (), status)
        };
        Ok(TrackedRun::External(Box::new(record)))
    }

    /// Records the latest metric values for a batch of runs.
    pub(super) fn record_latest_metrics(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        runs: BTreeMap<String, BTreeMap<String, Measurement>>,
    ) -> RecordResult {
        let mut last_key = None;
        let mut changed_runs = Vec::new();
        let mut batch_bytes = 0;
        for (id, points) in runs {
            let (key, mut record) = match self.load_run(records, &id) {
                Err(Rejection::NotFound(_)) => continue,
                result => result?,
            };
            if log::record_metrics(record.tracking_and_tags_mut().0, points) {
                batch_bytes += serialize_record(&record)?.len() + key.id.len();
                changed_runs.push((key.clone(), record));
            }
            if batch_bytes > MAX_METRIC_BATCH_BYTES {
                return Err(Rejection::Invalid(format!(
                    "the records of these runs have more than {MAX_METRIC_BATCH_BYTES} bytes: send fewer at once"
                )));
            }
            last_key = Some(key);
        }

        for (key, record) in changed_runs {
            self.put_run(draft, &key, record);
        }
        last_key.ok_or_else(|| Rejection::NotFound("none of these runs exists".into()))
    }

    fn load_run(&self, records: &Records, id: &str) -> Result<(RecordKey, TrackedRun), Rejection> {
        let id_selector = format!("@{id}");
        let key = run::find(records, &id_selector)?;
        let record = match key.kind.as_str() {
            KIND_RUN => {
                let stored_run =
                    records.read(KIND_RUN, id).map_err(|e| Rejection::Conflict(e.to_string()))?;
                let not_found = || Rejection::NotFound(format!("no run `{id}`"));
                TrackedRun::External(stored_run.ok_or_else(not_found)?.1)
            }
            kind => TrackedRun::Workload(Box::new(
                self.find_workload(records, kind, &id_selector)?.to_record(),
            )),
        };
        Ok((key, record))
    }

    fn put_run(&mut self, draft: &mut DecisionBuilder, key: &RecordKey, record: TrackedRun) {
        match record {
            TrackedRun::External(run) => draft.put(key.clone(), &run),
            TrackedRun::Workload(run) => drop(self.write_workload_without_event(draft, *run)),
        }
    }

    /// Creates or changes an experiment.
    pub(super) fn edit_experiment(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        edit: ExperimentEdit,
    ) -> RecordResult {
        let mut record = match &edit.id {
            Some(id) => experiment::read(records, id)?,
            None => {
                let title = edit.title.as_deref().unwrap_or_default();
                self.check_title_is_free(records, origin.project(), title)?;
                self.new_experiment(records, origin, title)?
            }
        };
        let key = RecordKey::new(KIND_EXPERIMENT, &record.id);
        let previous_title = record.spec.title.clone();

        let is_default = record.id == DEFAULT_EXPERIMENT;
        if is_default && edit.is_discarded == Some(true) {
            return Err(experiment::cannot_delete_default_error());
        }
        // The only edit that a discarded experiment accepts is one that restores it.
        if edit.id.is_some() && edit.is_discarded != Some(false) {
            experiment::check_active(records, &key.id)?;
        }

        let project = record.project().to_owned();
        let spec = &mut record.spec;
        if let Some(title) = edit.title.filter(|title| *title != spec.title) {
            self.check_title_is_free(records, &project, &title)?;
            spec.title = title;
        }
        log::change_details(&mut spec.details, &edit.expected_details, edit.details)?;
        spec.artifact_location = edit.artifact_location.or(spec.artifact_location.take());
        spec.is_discarded = edit.is_discarded.unwrap_or(spec.is_discarded);
        spec.updated_ms = self.now.0;

        log::change_tags(&mut record.tags, edit.tags);
        check_tags(&record.tags)?;
        // `true`: treat every edit as adding content, so that the size limit applies.
        check_size_and_detect_change(records, &key, &record, true)?;

        let is_renamed = record.spec.title != previous_title;
        if is_renamed && !is_default {
            draft.delete(title_key(records, &project, &previous_title));
        }
        put_experiment(draft, records, &record, (edit.id.is_none() || is_renamed) && !is_default);

        let verb = if edit.id.is_none() { "created" } else { "changed" };
        draft.explain_decision(format!("{verb} `{key}`"));
        Ok(key)
    }

    fn check_title_is_free(
        &self,
        records: &Records,
        project: &str,
        title: &str,
    ) -> Result<(), Rejection> {
        experiment::check_title(title)?;
        names::check_reserved_suffix(records, project, KIND_EXPERIMENT, title)?;
        let Some(id) = find_experiment_by_title(records, project, title) else {
            return Ok(records.check_archive_reads()?);
        };

        let inactive_note =
            experiment::check_active(records, &id).err().map(|error| format!("; {error}"));
        let title = quoted(title);
        let inactive_note = inactive_note.unwrap_or_default();
        Err(Rejection::Exists(format!(
            "experiment {title} already exists: choose another name{inactive_note}"
        )))
    }

    fn new_experiment(
        &mut self,
        records: &Records,
        origin: &RecordOrigin,
        title: &str,
    ) -> Result<RecordOf<ExperimentKind>, Rejection> {
        self.check_record_limits(records, KIND_EXPERIMENT)?;
        // Skip ids that are in use, because a previous leader may have allocated several in one
        // transaction.
        let is_taken = |number: u64| records.get(KIND_EXPERIMENT, &number.to_string()).is_some();
        let number = self.leadership.allocate_id_number(records, is_taken);
        let owner = origin.owner.clone();
        let project = origin.project.clone();
        Ok(Record { owner, project, ..experiment::new_record(number, title, self.now) })
    }

    /// Checks that a workload can join the experiment with this title. Returns the experiment's id
    /// if it already exists.
    pub(super) fn check_experiment(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        title: &str,
    ) -> Result<Option<String>, Rejection> {
        experiment::check_title(title)?;
        names::check_reserved_suffix(records, origin.project(), KIND_EXPERIMENT, title)?;

        let experiment_id = find_experiment_by_title(records, origin.project(), title);
        match &experiment_id {
            Some(id)
                if records
                    .scoped_to_project(origin.project())
                    .get(KIND_EXPERIMENT, id)
                    .is_none() =>
            {
                let message = format!(
                    "another project has an experiment {}: choose another name",
                    quoted(title)
                );
                return Err(Rejection::Conflict(message));
            }
            Some(id) => experiment::check_active(records, id)?,
            None => self.check_record_limits(records, KIND_EXPERIMENT)?,
        }
        Ok(experiment_id)
    }

    /// Puts a workload into the experiment with this title, which is created if necessary.
    pub(super) fn join_experiment(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        title: &str,
        tracking: &mut RunTracking,
    ) -> Result<(), Rejection> {
        // Another workload submitted in this transaction may have created the experiment already.
        let pending_name_record =
            draft.pending_value::<NameRecord>(&title_key(records, origin.project(), title));
        let id = match self
            .check_experiment(records, origin, title)?
            .or(pending_name_record.map(|it| it.newest_id))
        {
            Some(id) => id,
            None => {
                let record = self.new_experiment(records, origin, title)?;
                put_experiment(draft, records, &record, true);
                record.id
            }
        };

        tracking.experiment = Some(id).filter(|id| id != DEFAULT_EXPERIMENT);
        Ok(())
    }
}

/// Returns the id of the experiment that `title` resolves to in `project`.
fn find_experiment_by_title(records: &Records, project: &str, title: &str) -> Option<String> {
    experiment::find_id_by_title(
        records,
        &names::stored_title(records, project, KIND_EXPERIMENT, title),
    )
}

fn title_key(records: &Records, project: &str, title: &str) -> RecordKey {
    names::name_record_key(
        KIND_EXPERIMENT,
        &names::stored_title(records, project, KIND_EXPERIMENT, title),
    )
}

/// Writes the experiment. If `has_new_title` is set, also writes the record that maps its title to
/// its id.
fn put_experiment(
    draft: &mut DecisionBuilder,
    records: &Records,
    record: &RecordOf<ExperimentKind>,
    has_new_title: bool,
) {
    draft.put(RecordKey::new(KIND_EXPERIMENT, &record.id), record);
    if has_new_title {
        draft.put(
            title_key(records, record.project(), &record.spec.title),
            &name_record_for(&record.id),
        );
    }
}

fn name_record_for(id: &str) -> NameRecord {
    NameRecord { newest_id: id.to_owned(), ..NameRecord::default() }
}

fn serialize_record(record: &impl Serialize) -> Result<Vec<u8>, Rejection> {
    serde_json::to_vec(record).map_err(|error| Rejection::Invalid(error.to_string()))
}

/// Returns whether `record` differs from the stored version. Fails if the request adds content and
/// makes the record too large.
fn check_size_and_detect_change(
    records: &Records,
    key: &RecordKey,
    record: &impl Serialize,
    adds_content: bool,
) -> Result<bool, Rejection> {
    let new_json = serialize_record(record)?;
    let previous_record = records.get(&key.kind, &key.id);
    records.check_archive_reads()?;
    let previous_json = previous_record.as_ref().map_or(&[][..], |entry| &entry.json);

    if adds_content && new_json.len() > MAX_RECORD_BYTES.max(previous_json.len()) {
        return Err(Rejection::Invalid(format!(
            "{} `{}` would have {} bytes, expected at most {MAX_RECORD_BYTES}: log large values as artifacts",
            key.kind,
            key.id,
            new_json.len()
        )));
    }
    Ok(new_json != previous_json)
}
