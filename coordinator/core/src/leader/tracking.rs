//! Records what programs log for runs, and the experiments of runs.
//!
//! Invariant: the tracking of a workload is written like any other change of it, so the engine's copy always has it.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::{NameRecord, Phase, Record, Workload};
use api::spec::Spec;
use api::tracking::{
    DEFAULT_EXPERIMENT, ExperimentEdit, KIND_EXPERIMENT, KIND_RUN, Log, Measured, Tracking,
};
use serde::Serialize;

use super::Leader;
use super::client::Origin;
use super::reconcile::check_tags;
use crate::decision::Refusal;
use crate::draft::Draft;
use crate::kinds::RecordOf;
use crate::kinds::experiment::{self, Experiments};
use crate::kinds::run::{self, Outside, RunStatus, log};
use crate::names;
use crate::records::Records;
use crate::text::quoted;
use crate::transaction::{RecordKey, TRANSACTION_BYTES_MAX};

/// Size up to which a record takes more parameters, tags and data. The last values of its metrics may come on top, and
/// a job that is resumed shares the transaction with its checkpoints.
const RECORD_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 2;
/// Largest size of the records that get the last values of their metrics together.
const MEASURED_BYTES_MAX: usize = TRANSACTION_BYTES_MAX / 8 * 7;
const ALIAS_CHARS_MAX: usize = 500;

type Reply = Result<RecordKey, Refusal>;

/// The record of a run of any kind.
#[derive(Serialize)]
#[serde(untagged)]
enum Tracked {
    Outside(Box<RecordOf<Outside>>),
    Workload(Box<Workload<Spec>>),
}

impl Tracked {
    fn parts(&mut self) -> (&mut Tracking, &mut BTreeMap<String, String>) {
        match self {
            Self::Outside(run) => (&mut run.status.tracking, &mut run.tags),
            Self::Workload(run) => (&mut run.status.tracking, &mut run.tags),
        }
    }
}

impl Leader {
    /// Creates or changes a run.
    pub(super) fn log(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        log: Log,
    ) -> Reply {
        let (key, mut record) = match log.creates {
            true => (RecordKey::new(KIND_RUN, &log.run), self.new_run(records, origin, &log)?),
            false if log.alias.is_some() => {
                return Err(Refusal::Invalid("only a new run can get an alias".into()));
            }
            false => self.tracked(records, &log.run)?,
        };
        if !log::only_discards(&log) {
            run::check_active(records, &key.id, record.parts().0)?;
        }
        log.experiment.iter().try_for_each(|id| experiment::check_active(records, id))?;
        if let Tracked::Outside(run) = &mut record {
            log::advance(run, &log, self.now)?;
        }
        let (alias, creates, (tracking, tags)) = (log.alias.clone(), log.creates, record.parts());
        let sets_tags = log.tags.values().any(Option::is_some);
        let adds = log::adds(&log, tracking);
        log::track(tracking, tags, log)?;
        if sets_tags {
            check_tags(tags)?;
        }
        if !is_change(records, &key, &record, adds)? {
            return Ok(key);
        }
        if let Some(alias) = alias {
            let alias = names::claim_title(records, origin.project(), KIND_RUN, &alias);
            draft.put(names::key(KIND_RUN, &alias), &held_by(&key.id));
        }
        if creates {
            draft.decided(format!("created `{key}`"));
        }
        self.put_tracked(draft, &key, record);
        Ok(key)
    }

    fn new_run(&self, records: &Records, origin: &Origin, log: &Log) -> Result<Tracked, Refusal> {
        let name = log.run.parse::<Name>().ok().filter(|name| run::is_id(name.as_str()));
        let name = name.ok_or_else(|| {
            let found = quoted(&log.run);
            Refusal::Invalid(format!("found the run id {found}, expected 32 digits of 0-9 and a-f"))
        })?;
        let taken =
            |text: &str| Err(Refusal::Exists(format!("run {} already exists", quoted(text))));
        if records.get(KIND_RUN, &log.run).is_some() || names::is_used(records, &name) {
            return taken(&log.run);
        }
        if let Some(alias) = &log.alias {
            if !(1..=ALIAS_CHARS_MAX).contains(&alias.chars().count()) {
                let text = format!("the name of a run needs 1 to {ALIAS_CHARS_MAX} characters");
                return Err(Refusal::Invalid(text));
            }
            names::check_reserved(records, origin.project(), KIND_RUN, alias)?;
            let stored = names::claim_title(records, origin.project(), KIND_RUN, alias);
            if names::holder(records, KIND_RUN, &stored).is_some() {
                return taken(alias);
            }
        }
        self.check_room(records, KIND_RUN)?;
        let created_ms = self.now.0;
        let status =
            RunStatus { phase: Phase::Running, started_ms: created_ms, ..RunStatus::default() };
        let (owner, project) = (origin.owner.clone(), origin.project.clone());
        let record =
            Record { owner, project, created_ms, ..Record::of(log.run.clone(), name, (), status) };
        Ok(Tracked::Outside(Box::new(record)))
    }

    /// Records the last values of the metrics of many runs.
    pub(super) fn measure(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        runs: BTreeMap<String, BTreeMap<String, Measured>>,
    ) -> Reply {
        let (mut subject, mut changed, mut bytes) = (None, Vec::new(), 0);
        for (id, points) in runs {
            let (key, mut record) = match self.tracked(records, &id) {
                Err(Refusal::NotFound(_)) => continue,
                found => found?,
            };
            if log::measure(record.parts().0, points) {
                bytes += json(&record)?.len() + key.id.len();
                changed.push((key.clone(), record));
            }
            if bytes > MEASURED_BYTES_MAX {
                return Err(Refusal::Invalid(format!(
                    "the records of these runs have more than {MEASURED_BYTES_MAX} bytes: send fewer at once"
                )));
            }
            subject = Some(key);
        }
        for (key, record) in changed {
            self.put_tracked(draft, &key, record);
        }
        subject.ok_or_else(|| Refusal::NotFound("none of these runs exists".into()))
    }

    fn tracked(&self, records: &Records, id: &str) -> Result<(RecordKey, Tracked), Refusal> {
        let exactly = format!("@{id}");
        let key = run::find(records, &exactly)?;
        let record = match key.kind.as_str() {
            KIND_RUN => {
                let found =
                    records.read(KIND_RUN, id).map_err(|e| Refusal::Conflict(e.to_string()))?;
                let gone = || Refusal::NotFound(format!("no run `{id}`"));
                Tracked::Outside(found.ok_or_else(gone)?.1)
            }
            kind => Tracked::Workload(Box::new(self.find(records, kind, &exactly)?.to_record())),
        };
        Ok((key, record))
    }

    fn put_tracked(&mut self, draft: &mut Draft, key: &RecordKey, record: Tracked) {
        match record {
            Tracked::Outside(run) => draft.put(key.clone(), &run),
            Tracked::Workload(run) => drop(self.put_unannounced(draft, *run)),
        }
    }

    /// Creates or changes an experiment.
    pub(super) fn edit_experiment(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        edit: ExperimentEdit,
    ) -> Reply {
        let mut record = match &edit.id {
            Some(id) => experiment::read(records, id)?,
            None => {
                let title = edit.title.as_deref().unwrap_or_default();
                self.check_title_is_free(records, origin.project(), title)?;
                self.new_experiment(records, origin, title)?
            }
        };
        let (key, former_title) =
            (RecordKey::new(KIND_EXPERIMENT, &record.id), record.spec.title.clone());
        let is_default = record.id == DEFAULT_EXPERIMENT;
        if is_default && edit.is_discarded == Some(true) {
            return Err(experiment::default_stays());
        }
        if edit.id.is_some() && edit.is_discarded != Some(false) {
            experiment::check_active(records, &key.id)?;
        }
        let project = record.project().to_owned();
        let spec = &mut record.spec;
        if let Some(title) = edit.title.filter(|title| *title != spec.title) {
            self.check_title_is_free(records, &project, &title)?;
            spec.title = title;
        }
        log::change_details(&mut spec.details, &edit.expects, edit.details)?;
        spec.artifact_location = edit.artifact_location.or(spec.artifact_location.take());
        spec.is_discarded = edit.is_discarded.unwrap_or(spec.is_discarded);
        spec.updated_ms = self.now.0;
        log::change_tags(&mut record.tags, edit.tags);
        check_tags(&record.tags)?;
        is_change(records, &key, &record, true)?;
        let is_renamed = record.spec.title != former_title;
        if is_renamed && !is_default {
            draft.delete(title_key(records, &project, &former_title));
        }
        put_experiment(draft, records, &record, (edit.id.is_none() || is_renamed) && !is_default);
        let verb = if edit.id.is_none() { "created" } else { "changed" };
        draft.decided(format!("{verb} `{key}`"));
        Ok(key)
    }

    fn check_title_is_free(
        &self,
        records: &Records,
        project: &str,
        title: &str,
    ) -> Result<(), Refusal> {
        experiment::check_title(title)?;
        names::check_reserved(records, project, KIND_EXPERIMENT, title)?;
        let Some(id) = titled(records, project, title) else { return Ok(records.sound()?) };
        let note = experiment::check_active(records, &id).err().map(|why| format!("; {why}"));
        let (title, note) = (quoted(title), note.unwrap_or_default());
        Err(Refusal::Exists(format!(
            "experiment {title} already exists: choose another name{note}"
        )))
    }

    fn new_experiment(
        &mut self,
        records: &Records,
        origin: &Origin,
        title: &str,
    ) -> Result<RecordOf<Experiments>, Refusal> {
        self.check_room(records, KIND_EXPERIMENT)?;
        // An earlier leader may have used several numbers for one transaction.
        let is_taken = |number: u64| records.get(KIND_EXPERIMENT, &number.to_string()).is_some();
        let number = self.leadership.allocate_id_number(records, is_taken);
        let (owner, project) = (origin.owner.clone(), origin.project.clone());
        Ok(Record { owner, project, ..experiment::new(number, title, self.now) })
    }

    /// Whether a workload can join the experiment with this title. Returns its id, if it exists.
    pub(super) fn check_experiment(
        &self,
        records: &Records,
        origin: &Origin,
        title: &str,
    ) -> Result<Option<String>, Refusal> {
        experiment::check_title(title)?;
        names::check_reserved(records, origin.project(), KIND_EXPERIMENT, title)?;
        let found = titled(records, origin.project(), title);
        match &found {
            Some(id) if records.of_project(origin.project()).get(KIND_EXPERIMENT, id).is_none() => {
                let text = format!(
                    "another project has an experiment {}: choose another name",
                    quoted(title)
                );
                return Err(Refusal::Conflict(text));
            }
            Some(id) => experiment::check_active(records, id)?,
            None => self.check_room(records, KIND_EXPERIMENT)?,
        }
        Ok(found)
    }

    /// Puts a workload into the experiment with this title, which is created if necessary.
    pub(super) fn join_experiment(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        title: &str,
        tracking: &mut Tracking,
    ) -> Result<(), Refusal> {
        // Another child of the same parent may just have created it.
        let drafted = draft.written::<NameRecord>(&title_key(records, origin.project(), title));
        let id =
            match self.check_experiment(records, origin, title)?.or(drafted.map(|it| it.newest)) {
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

/// The experiment that a project would get under a title.
fn titled(records: &Records, project: &str, title: &str) -> Option<String> {
    experiment::titled(records, &names::claim_title(records, project, KIND_EXPERIMENT, title))
}

fn title_key(records: &Records, project: &str, title: &str) -> RecordKey {
    names::key(KIND_EXPERIMENT, &names::claim_title(records, project, KIND_EXPERIMENT, title))
}

fn put_experiment(
    draft: &mut Draft,
    records: &Records,
    record: &RecordOf<Experiments>,
    has_new_title: bool,
) {
    draft.put(RecordKey::new(KIND_EXPERIMENT, &record.id), record);
    if has_new_title {
        draft.put(title_key(records, record.project(), &record.spec.title), &held_by(&record.id));
    }
}

fn held_by(id: &str) -> NameRecord {
    NameRecord { newest: id.to_owned(), ..NameRecord::default() }
}

fn json(record: &impl Serialize) -> Result<Vec<u8>, Refusal> {
    serde_json::to_vec(record).map_err(|error| Refusal::Invalid(error.to_string()))
}

/// Whether a record differs from the stored one. It is refused if a request that `adds` content makes it too large.
fn is_change(
    records: &Records,
    key: &RecordKey,
    record: &impl Serialize,
    adds: bool,
) -> Result<bool, Refusal> {
    let (new, former) = (json(record)?, records.get(&key.kind, &key.id));
    records.sound()?;
    let former = former.as_ref().map_or(&[][..], |found| &found.json);
    if adds && new.len() > RECORD_BYTES_MAX.max(former.len()) {
        return Err(Refusal::Invalid(format!(
            "{} `{}` would have {} bytes, expected at most {RECORD_BYTES_MAX}: log large values as artifacts",
            key.kind,
            key.id,
            new.len()
        )));
    }
    Ok(new != former)
}
