//! Creates, changes, stops and deletes records of any kind, and carries out what their kinds decide.
//!
//! Invariant: the status of a record and the changes of its children are in one transaction.

use std::collections::BTreeMap;

use api::ids::ModelId;
use api::json::convert;
use api::protocol::command::{Apply, Expected};
use api::protocol::events::ModelFact;
use api::records::{AnyRecord, Desired, KIND_MODEL, Reference, Workload as WorkloadRecord};
use api::spec::Spec;
use api::tracking::{RUN_KINDS, TITLE_TAG};
use serde_json::{Value, json};

use super::Leader;
use super::client::{Origin, SPEC_BYTES_MAX};
use super::index::Workload;
use crate::decision::{Effect, Refusal};
use crate::draft::Draft;
use crate::kinds::model::{Files, ModelSpec};
use crate::kinds::team::Project;
use crate::kinds::{self, Action, AnyKind, Applied, KINDS, Kind, View};
use crate::names;
use crate::records::Records;
use crate::rights;
use crate::transaction::{RecordKey, TRANSACTION_BYTES_MAX};

const TAGS_MAX: usize = 1_000;
/// MLflow allows 20,000 characters in a tag of an experiment.
const TAG_BYTES_MAX: usize = 84 << 10;
/// Of all tags of a record. Its children and models get them, too.
const TAGS_BYTES_MAX: usize = 512 << 10;
/// After so many bytes, further children are stopped or deleted by the next transaction.
const CASCADE_BYTES: usize = TRANSACTION_BYTES_MAX / 16;
/// Time after which a record is looked at again if its plan could not be carried out.
const RETRY_MS: u64 = 1_000;

type Reply = Result<RecordKey, Refusal>;

impl Leader {
    /// Looks at records that are due, until one of them has something to commit.
    pub(super) fn reconcile_due(&mut self, draft: &mut Draft, records: &Records) {
        while !draft.has_writes()
            && let Some(key) = self.owners.next_due()
        {
            let asked = records.clone();
            match read(&asked, &key) {
                Ok((kind, record)) => self.reconcile(draft, records, kind, record, false),
                Err(_) if asked.sound().is_err() => {
                    self.owners.retry(&key, Default::default(), self.now.plus(RETRY_MS));
                }
                Err(_) => {
                    self.owners.set_tasks(draft, &key, Vec::new());
                    self.owners.wait(&key, Default::default(), None);
                }
            }
        }
    }

    /// Creates or changes a record.
    pub(super) fn apply(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        apply: Apply,
    ) -> Reply {
        let edit = apply.spec.get("edit").cloned();
        let (kind, record) = self.admit_within_limits(records, origin, apply)?;
        let key = RecordKey::new(kind.name(), &record.id);
        let applied = Applied { record: &record, edit, user: &origin.owner, now: self.now };
        (kind.hooks().applied)(draft, records, applied)?;
        count_version(draft, records, &record);
        self.reconcile(draft, records, kind, record, true);
        Ok(key)
    }

    /// Makes the next version of a workload's model, and returns its number. No limit keeps a result from being recorded.
    pub(super) fn register(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        workload: &Workload,
        fact: ModelFact,
    ) -> Option<u32> {
        // Nor does a lagging index: the name record is in Raft, see `archive.rs`.
        let records = &records.live_only();
        let spec = workload.job().and_then(|job| job.spec);
        let algorithm = spec.map_or(String::new(), |spec| spec.algorithm.clone());
        let (job, files) = (Some(workload.id.clone()), Some(Files { algorithm, fact }));
        let spec = json!(ModelSpec { job, files, ..ModelSpec::default() });
        let apply = Apply::new(KIND_MODEL, workload.name.clone(), spec);
        let admitted = self.admitted(records, &Origin::of(workload), apply);
        let (_, record) = admitted.map_err(|refusal| draft.because(refusal.to_string())).ok()?;
        let version = count_version(draft, records, &record);
        self.write(draft, &RecordKey::new(KIND_MODEL, &record.id), &record);
        version
    }

    fn admit_within_limits(
        &self,
        records: &Records,
        origin: &Origin,
        apply: Apply,
    ) -> Result<(&'static dyn AnyKind, AnyRecord), Refusal> {
        let (Apply { kind, name, .. }, bytes) = (&apply, apply.spec.to_string().len());
        if bytes > SPEC_BYTES_MAX {
            let text =
                format!("{kind} `{name}` has {bytes} bytes, expected at most {SPEC_BYTES_MAX}");
            return Err(Refusal::Invalid(text));
        }
        names::check_reserved(records, origin.project(), kind, name.as_str())?;
        let hooks = kinds::hooks(kind);
        if hooks.shares_names_with_jobs {
            rights::check_name(records, origin.project(), name)?;
        }
        let (kind, record) = self.admitted(records, origin, apply)?;
        let (project, caller) = (origin.project(), origin.rights.as_ref());
        let addresses = || kind.addresses(&(hooks.references)(&record));
        rights::check_references(records, project, caller, kind.name(), &addresses)?;
        if record.revision == 1 {
            self.check_room(records, kind.name())?;
            if hooks.needs_budget {
                super::ledger::check_budget(records, origin.project())?;
            }
        }
        check_tags(&record.tags)?;
        Ok((kind, record))
    }

    /// The record that a request leads to.
    fn admitted(
        &self,
        records: &Records,
        origin: &Origin,
        Apply { kind, name, expected, tags, spec }: Apply,
    ) -> Result<(&'static dyn AnyKind, AnyRecord), Refusal> {
        let known = kind_of(&kind)?;
        if Spec::KINDS.contains(&kind.as_str()) {
            return Err(Refusal::Invalid(format!("a {kind} is submitted, not applied")));
        }
        let own = records.of_project(origin.project());
        let id = known.id(&name, &spec, &self.view(&own, &RecordKey::new(&kind, name.as_str())))?;
        let key = names::locate(records, &kind, &id);
        let former = key.map(|key| read(records, &key)).transpose()?.map(|(_, former)| former);
        let conflict = |what: &str| Err(Refusal::Conflict(format!("{kind} `{name}` {what}")));
        let is_open = known.is_open_to_users() && origin.parent.is_none();
        match (&former, expected) {
            (None, Expected::Revision(_)) => {
                return Err(Refusal::NotFound(format!("no {kind} `{name}`")));
            }
            (None, _) => {}
            (Some(former), _) if former.project != origin.project => {
                return conflict("belongs to another project: choose another name");
            }
            (Some(former), _) if former.desired == Desired::Deleted => {
                return conflict("is being deleted: try again when it is gone");
            }
            (Some(former), _) if former.parent != origin.parent && !is_open => {
                return conflict("belongs to another record");
            }
            (Some(_), Expected::Absent) => {
                let text = format!("{kind} `{name}` already exists: choose another name");
                return Err(Refusal::Exists(text));
            }
            (Some(former), Expected::Revision(read)) if former.revision != read => {
                return conflict("was changed meanwhile: try again");
            }
            (Some(_), _) => {}
        }
        let mut record = former.clone().unwrap_or_else(|| AnyRecord {
            format: known.format(),
            owner: origin.owner.clone(),
            project: origin.project.clone(),
            tags: origin.tags.clone(),
            parent: origin.parent.clone(),
            created_ms: self.now.0,
            ..AnyRecord::of(id, name.clone(), Value::Null, Value::Null)
        });
        (record.spec, record.desired) = (spec, Desired::Running);
        record.revision += 1;
        record.tags.extend(tags);
        let mut view = self.view(&own, &RecordKey::new(&kind, &record.id));
        view.user.clone_from(&origin.owner);
        let admitted = known.admit(&record, former.as_ref(), &view)?;
        records.sound()?;
        Ok((known, admitted))
    }

    /// Sets and removes tags of any record.
    pub(super) fn tag(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        key: RecordKey,
        set: BTreeMap<String, String>,
        remove: &[String],
    ) -> Reply {
        let (_, mut record) = read(records, &key)?;
        record.tags.retain(|name, _| !remove.contains(name));
        record.tags.extend(set);
        check_tags(&record.tags)?;
        if RUN_KINDS.contains(&key.kind.as_str())
            && let Some(title) = record.tags.remove(TITLE_TAG)
        {
            record.status["tracking"]["title"] = json!(Some(title).filter(|it| !it.is_empty()));
        }
        draft.decided(format!("changed the tags of `{key}`"));
        self.write(draft, &key, &record);
        Ok(key)
    }

    /// Stops or deletes a record with its children. A workload is only deleted if it has ended.
    pub(super) fn end(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        key: RecordKey,
        desired: Desired,
    ) -> Reply {
        self.scheduler.request_cycle();
        if Spec::KINDS.contains(&key.kind.as_str()) {
            let workload = self.find(records, &key.kind, &format!("@{}", key.id))?;
            let is_over = workload.phase().is_terminal() && !workload.has_results_to_publish();
            match is_over && desired == Desired::Deleted {
                true => self.delete_workload(draft, records, &workload),
                false => self.stop(draft, &workload),
            }
            if desired == Desired::Deleted {
                self.stop_publication_wait(draft, &workload);
            }
            return Ok(key);
        }
        let (kind, record) = read(records, &key)?;
        if record.desired < desired {
            self.reconcile(draft, records, kind, AnyRecord { desired, ..record }, true);
        }
        Ok(key)
    }

    pub(super) fn view<'a>(&'a self, records: &'a Records, key: &RecordKey) -> View<'a> {
        let mut view =
            View::new(records, self.owners.memory(key), self.leadership.since(), self.now);
        view.store = &self.options.store_uri;
        view
    }

    /// Asks the kind what is to be done, and does it. `is_changed`: the record differs from the recorded one.
    fn reconcile(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        kind: &dyn AnyKind,
        mut record: AnyRecord,
        mut is_changed: bool,
    ) {
        let key = RecordKey::new(kind.name(), &record.id);
        let origin = Origin {
            owner: record.owner.clone(),
            project: record.project.clone(),
            tags: record.tags.clone(),
            rights: None,
            parent: Some(Reference { kind: key.kind.clone(), id: key.id.clone() }),
        };
        // With faults of its own: if the archive cannot be read, only this record waits.
        let asked = records.clone();
        let own = asked.of_project(origin.project());
        if record.desired == Desired::Deleted {
            let next = self.retention.schedule_deletion_batch(self.now);
            if self.now < next && !is_changed {
                return self.owners.retry(&key, Default::default(), next);
            }
            let archived = own.archived_children(&key);
            self.retention.deletion_batch_started(archived.len());
            for child in archived {
                self.owners.link(child, origin.parent.as_ref());
            }
        }
        let mut view = self.view(&own, &key);
        if kind.hooks().sees_spending {
            view.spent = self.spent(&key.id);
        }
        // The outer error is no fault of the plan, so the kind is not told of it.
        let ask = |view: &View<'_>| {
            let (status, mut plan) = kind.reconcile(&record, view).map_err(|e| e.to_string())?;
            for task in &mut plan.tasks {
                if view.tasks().all(|started| started != task.name) {
                    rights::confine(&asked, origin.project(), kind.name(), task);
                }
            }
            view.fault.take().map_or(Ok(()), |fault| Err(fault.to_string()))?;
            let checked = self.check_actions(&asked, &origin, &plan.actions);
            asked.sound().map_err(|e| e.to_string())?;
            match checked {
                Err(Refusal::Unavailable(fault)) => Err(fault.to_string()),
                checked => Ok(checked.map(|()| (status, plan)).map_err(|e| e.to_string())),
            }
        };
        let decided = ask(&view).and_then(|first| {
            first.or_else(|refusal| {
                view.refusal = Some(refusal);
                ask(&view)?
            })
        });
        let read = view.read.take();
        let (status, plan) = match decided {
            Ok(decided) => decided,
            Err(why) => {
                draft.because(format!("`{key}` cannot continue: {why}"));
                self.owners.retry(&key, read, self.now.plus(RETRY_MS));
                if is_changed {
                    self.write(draft, &key, &record);
                }
                return;
            }
        };
        // Clients read the status in the response to a change, so that cannot wait.
        let can_wait = !is_changed || (kind.hooks().starts_after_claims && record.revision == 1);
        if can_wait
            && record.desired == Desired::Running
            && self.owners.claims.request_missing(&asked, &key, &plan.actions)
        {
            self.owners.retry(&key, read, self.now.plus(RETRY_MS));
            if is_changed {
                self.write(draft, &key, &record);
            }
            return;
        }
        self.owners.wait(&key, read, plan.wake);
        self.owners.set_tasks(draft, &key, plan.tasks);
        let former_writes = draft.writes().len();
        (kind.hooks().reconciled)(
            draft,
            records,
            &record.name,
            [&record.status, &status],
            self.now,
        );
        self.owners.notes.extend(draft.writes()[former_writes..].iter().map(|it| it.key().clone()));
        is_changed |= status != record.status;
        record.status = status;
        let mut children = self.owners.memory(&key).children.clone();
        if record.desired != Desired::Running && records.count(Project::NAME) > 0 {
            // An earlier record of this name may have left its children to another project.
            children.retain(|child| {
                let project = rights::project_of(&asked, &child.kind, &child.id);
                project.is_none_or(|it| it == origin.project())
            });
        }
        if plan.is_over
            || (record.desired == Desired::Deleted && children.is_empty() && !plan.holds)
        {
            draft.decided(format!("deleted `{key}`"));
            (kind.hooks().removed)(draft, records, &record, self.now);
            if kind.hooks().sees_spending {
                self.close_account(draft, &key.id);
            }
            if plan.folder.is_some() || plan.owns_folders {
                draft.effect(Effect::Delete {
                    owner: key.clone(),
                    workload: record.name,
                    model: plan.folder,
                });
            }
            return draft.delete(key);
        }
        if is_changed {
            if let Ok(row) = serde_json::to_vec(&record).and_then(|json| kind.row(&json)) {
                draft.decided(format!("`{key}` {}: {}", row.phase, row.reason));
            }
            self.write(draft, &key, &record);
        }
        // All of them were checked.
        if record.desired == Desired::Running {
            for action in plan.actions {
                let _ = self.act(draft, records, &origin, action);
            }
            return;
        }
        for child in children {
            if draft.bytes() < CASCADE_BYTES {
                let _ = self.end(draft, records, child, record.desired);
            }
        }
    }

    fn check_actions(
        &self,
        records: &Records,
        origin: &Origin,
        actions: &[Action],
    ) -> Result<(), Refusal> {
        let mut bytes = 0;
        for action in actions.iter().cloned() {
            let added = match action {
                Action::Submit(mut spec) | Action::Resume(_, mut spec) => {
                    self.check_submit(records, origin, &mut spec)?;
                    spec.take_experiment()
                        .map(|it| self.check_experiment(records, origin, &it))
                        .transpose()?;
                    serde_json::to_vec(&spec)
                }
                Action::Apply(apply) => {
                    rights::check_step(&records.of_project(origin.project()), &apply)?;
                    serde_json::to_vec(&self.admit_within_limits(records, origin, apply)?.1)
                }
                Action::ApplyUnowned(apply) => {
                    rights::check_step(&records.of_project(origin.project()), &apply)?;
                    serde_json::to_vec(
                        &self.admit_within_limits(records, &origin.unowned(), apply)?.1,
                    )
                }
                Action::Stop(child) if records.get_live(&child.kind, &child.id).is_some() => {
                    continue;
                }
                Action::Stop(_) | Action::Delete(_) => {
                    records.whole()?;
                    continue;
                }
            };
            bytes += added.map_or(0, |json| json.len());
        }
        if bytes > SPEC_BYTES_MAX {
            let text =
                format!("its new children have {bytes} bytes, expected at most {SPEC_BYTES_MAX}");
            return Err(Refusal::Invalid(text));
        }
        Ok(())
    }

    fn act(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        action: Action,
    ) -> Reply {
        match action {
            Action::Submit(spec) => self.submit(draft, records, origin, spec),
            Action::Apply(apply) => self.apply(draft, records, origin, apply),
            Action::ApplyUnowned(apply) => self.apply(draft, records, &origin.unowned(), apply),
            Action::Resume(child, spec) => {
                let ended = self.find(records, &child.kind, &format!("@{}", child.id))?;
                self.queue_again(draft, records, &ended, Some(spec))
            }
            Action::Stop(child) => self.end(draft, records, child, Desired::Stopped),
            Action::Delete(child) => self.end(draft, records, child, Desired::Deleted),
        }
    }

    fn write(&mut self, draft: &mut Draft, key: &RecordKey, record: &AnyRecord) {
        if !Spec::KINDS.contains(&key.kind.as_str()) {
            self.owners.link(key.clone(), record.parent.as_ref());
            draft.put(key.clone(), record);
        } else if let Ok(workload) = convert::<WorkloadRecord<Spec>>(record) {
            self.put_quietly(draft, workload);
        }
    }
}

/// Notes that the version of a new record is used, if it has one.
fn count_version(draft: &mut Draft, records: &Records, record: &AnyRecord) -> Option<u32> {
    let id = record.id.parse::<ModelId>().ok().filter(|_| record.revision == 1)?;
    let version = id.version?;
    let (key, counted) = names::count_version(records, &id);
    draft.put(key, &counted);
    Some(version)
}

fn kind_of(name: &str) -> Result<&'static dyn AnyKind, Refusal> {
    kinds::named(name).ok_or_else(|| {
        let all: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
        Refusal::Invalid(format!(
            "there is no kind `{name:.80}`: expected one of {}",
            all.join(", ")
        ))
    })
}

fn read(records: &Records, key: &RecordKey) -> Result<(&'static dyn AnyKind, AnyRecord), Refusal> {
    let kind = kind_of(&key.kind)?;
    match records.read(&key.kind, &key.id) {
        Ok(Some((_, record))) => Ok((kind, record)),
        Ok(None) => Err(Refusal::NotFound(format!("no {} `{}`", key.kind, key.id))),
        Err(error) => Err(Refusal::Conflict(error.to_string())),
    }
}

pub(super) fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), Refusal> {
    // As they are stored: JSON needs up to six bytes for a control character.
    let sizes = || tags.iter().map(|tag| json!(tag).to_string().len());
    let found = match (sizes().max().unwrap_or(0), sizes().sum::<usize>()) {
        _ if tags.len() > TAGS_MAX => format!("{} tags", tags.len()),
        _ if tags.contains_key("") => "a tag without a name".to_owned(),
        (one, _) if one > TAG_BYTES_MAX => format!("a tag of {one} bytes"),
        (_, all) if all > TAGS_BYTES_MAX => format!("{all} bytes"),
        _ => return Ok(()),
    };
    Err(Refusal::Invalid(format!(
        "a record can have {TAGS_MAX} tags, each with a name and at most {TAG_BYTES_MAX} bytes, and \
         {TAGS_BYTES_MAX} bytes in all; found {found}"
    )))
}
