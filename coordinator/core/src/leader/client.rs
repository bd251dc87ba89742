//! Carries out the commands of clients. The answer is the key of the changed record, or a refusal that says
//! what was found and what to do.

use std::collections::BTreeMap;

use api::caller::Caller;
use api::ids::Name;
use api::job::{Determinism, JobSpec};
use api::protocol::command::{Apply, Command};
use api::protocol::events::ModelFact;
use api::records::{
    Desired, JobStatus, KIND_CHECKPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, ModelRecord, Phase,
    Reference, ReplicasSpec, Workload as Record,
};
use api::spec::Spec;
use api::spec::address;
use api::spec::command::KIND_COMMAND;
use api::tracking::{TITLE_TAG, Tracking};

use super::Leader;
use super::archive::{fetch, needs, served};
use super::index::Workload;
use super::policy::check;
use super::wait::restart_limits;
use crate::decision::{Effect, Refusal};
use crate::draft::Draft;
use crate::kinds::model::{self, Files, ModelSpec, State};
use crate::kinds::team::Project;
use crate::kinds::{self, Envelope, KINDS, Kind};
use crate::names;
use crate::records::Records;
use crate::rights::{self, Rights};
use crate::transaction::RecordKey;

/// Workloads that have not ended.
const LIVE_MAX: usize = 20_000;
/// Records of one kind in Raft, where those that have ended stay if the store fails. Each adds a few KiB to the snapshot.
const RECORDS_MAX: usize = 50_000;
/// Largest specification as JSON. The job file has the same limit.
pub(super) const SPEC_BYTES_MAX: usize = 1 << 20;

type Reply = Result<RecordKey, Refusal>;

/// What a new record gets from the user or the record that creates it.
#[derive(Clone, Debug, Default)]
pub(super) struct Origin {
    pub(super) owner: String,
    /// As in the envelope.
    pub(super) project: String,
    pub(super) tags: BTreeMap<String, String>,
    pub(super) parent: Option<Reference>,
    /// Those of the caller, unless a record creates it.
    pub(super) rights: Option<Rights>,
}

impl Origin {
    /// That of what a workload makes, which is not its child.
    pub(super) fn of(workload: &Workload) -> Self {
        let (owner, project) = (workload.owner.clone(), workload.project.clone());
        Self { owner, project, tags: workload.tags.clone(), ..Self::default() }
    }

    /// The name of the project.
    pub(super) fn project(&self) -> &str {
        api::records::project_name(&self.project)
    }

    /// The same without a parent.
    pub(super) fn unowned(&self) -> Self {
        Self { parent: None, ..self.clone() }
    }
}

impl Leader {
    /// Carries out a command if its caller may.
    pub(super) fn enter(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        caller: &Caller,
        mut command: Command,
    ) -> Reply {
        let rights = Rights::of(records, caller, self.now)?;
        rights.resolve(records, &mut command)?;
        let project = rights.allow_command(records, &command)?;
        let (owner, stored) = (rights.caller.user.clone(), api::records::stored_project(&project));
        let origin = Origin { owner, project: stored, rights: Some(rights), ..Origin::default() };
        let refers = match &command {
            Command::Apply(apply) => !kinds::hooks(&apply.kind).is_of_rights,
            other => matches!(other, Command::Submit { .. }),
        };
        match self.execute(draft, records, origin, command) {
            // The caller may see it in another project.
            Err(Refusal::NotFound(text)) if refers && records.count(Project::NAME) > 0 => {
                Err(Refusal::NotFound(format!("in project `{project}`: {text}")))
            }
            reply => reply,
        }
    }

    fn execute(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: Origin,
        command: Command,
    ) -> Reply {
        match command {
            Command::Submit { owner, spec } => {
                let origin =
                    if origin.owner.is_empty() { Origin { owner, ..origin } } else { origin };
                match spec {
                    Spec::Replicas(replicas) => self.deploy(draft, records, &origin, replicas),
                    spec => self.submit(draft, records, &origin, spec),
                }
            }
            Command::Apply(apply) => self.apply(draft, records, &origin, apply),
            Command::Tag { kind, name, set, remove } => {
                self.tag(draft, records, names::find(records, &kind, &name)?, set, &remove)
            }
            Command::Stop { kind, .. } if kinds::hooks(&kind).is_of_rights => {
                Err(Refusal::Invalid(format!("a {kind} does not run, so it cannot be stopped")))
            }
            Command::Stop { kind, name } if !Spec::KINDS.contains(&kind.as_str()) => {
                self.end(draft, records, names::find(records, &kind, &name)?, Desired::Stopped)
            }
            Command::Stop { kind, name } => self.stop_by_name(draft, records, &kind, &name),
            Command::Resume { name, spec } => self.resume(draft, records, &name, spec),
            Command::QueueAdopted { run } => self.queue_adopted(draft, records, &origin, *run),
            Command::Delete { kind, name, when_unused } => {
                if !when_unused {
                    let view = self.view(records, &RecordKey::new(&kind, &name));
                    (kinds::hooks(&kind).check_unused)(&view, &name)?;
                }
                self.delete(draft, records, &kind, &name)
            }
            Command::Register { name, algorithm, fact } => {
                let files = Some(Files { algorithm, fact: *fact });
                let spec = serde_json::json!(ModelSpec { files, ..ModelSpec::default() });
                self.apply(draft, records, &origin, Apply::new(KIND_MODEL, name, spec))
            }
            Command::Drain { worker, deadline, if_idle } => {
                if if_idle && self.has_work(&worker) {
                    return Err(Refusal::Conflict(format!("worker `{worker}` is not idle")));
                }
                self.workers.drain(draft, records, &worker, deadline, self.now)
            }
            Command::Undrain { worker } => self.workers.undrain(draft, records, &worker, self.now),
            Command::ForgetWorker { worker } => self.workers.forget_worker(draft, &worker),
            Command::Log(log) => self.log(draft, records, &origin, log),
            Command::Measure { runs } => self.measure(draft, records, runs),
            Command::Experiment(edit) => self.edit_experiment(draft, records, &origin, edit),
            Command::Demand { .. }
            | Command::Queued { .. }
            | Command::Get { .. }
            | Command::List { .. }
            | Command::Query(_)
            | Command::Audit { .. }
            | Command::RecordAudit { .. }
            | Command::Whoami
            | Command::Seal { .. }
            | Command::Renewal { .. }
            | Command::Workers
            | Command::AllWorkers
            | Command::Queue
            | Command::StoredRuns { .. }
            | Command::Adopt(_)
            | Command::Cost { .. }
            | Command::Cleanup { .. }
            | Command::Flight { .. } => {
                Err(Refusal::Invalid(format!("`{}` is not a change", command.name())))
            }
        }
    }

    /// Whether a workload may be submitted. Returns the model that it serves, and the replicas that it changes.
    pub(super) fn check_submit(
        &self,
        records: &Records,
        origin: &Origin,
        spec: &mut Spec,
    ) -> Result<(Option<ModelFact>, Option<Workload>), Refusal> {
        let model = check(&records.of_project(origin.project()), spec)?;
        let spec = &*spec;
        self.scheduler.check_quota(origin.project(), spec, model.as_ref())?;
        let (kind, name) = (spec.kind(), spec.name());
        let (project, caller) = (origin.project(), origin.rights.as_ref());
        rights::check_references(records, project, caller, kind, &|| address::of(spec))?;
        names::check_reserved(records, project, kind, name.as_str())?;
        if kind != KIND_REPLICAS {
            rights::check_name(records, origin.project(), name)?;
        }
        let parent = kinds::parent_hooks(origin.parent.as_ref());
        if let Spec::Replicas(replicas) = spec
            && !parent.skips_approval
        {
            model::check_approved(records, &model::find(records, &replicas.model.to_string())?)?;
        }
        // SageMaker's clients know a job only by its name.
        if spec.request().is_some() && names::locate(records, kind, name.as_str()).is_some() {
            return Err(Refusal::Exists(format!(
                "{kind} `{name}` already exists: choose another name"
            )));
        }
        let mut keepers = KINDS.iter().filter(|it| it.hooks().keeps_command).map(|it| it.name());
        if kind == KIND_COMMAND
            && !parent.keeps_command
            && let Some(keeper) = keepers.find(|it| records.get_live(it, name.as_str()).is_some())
        {
            let text = format!("{keeper} `{name}` already exists: choose another name");
            return Err(Refusal::Exists(text));
        }
        let live = self.live_of(records, kind, name);
        records.sound()?;
        match live {
            Some(live) if live.parent == origin.parent && kind == KIND_REPLICAS => {
                self.scheduler.check_growth(&live, spec, model.as_ref())?;
                Ok((model, Some(live)))
            }
            // The runs of one parent may overlap.
            Some(live) if live.parent != origin.parent || live.parent.is_none() => {
                Err(Refusal::Exists(format!(
                    "{kind} `{name}` already exists ({}): choose another name, or stop it first",
                    live.phase()
                )))
            }
            _ => self.check_room(records, kind).map(|()| (model, None)),
        }
    }

    /// Records a new workload, or changes the model and number of replicas that already run.
    pub(super) fn submit(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        origin: &Origin,
        mut spec: Spec,
    ) -> Reply {
        let (model, live) = self.check_submit(records, origin, &mut spec)?;
        let (name, now, mut tracking) = (spec.name().clone(), self.now, Tracking::default());
        if let Some(title) = spec.take_experiment() {
            self.join_experiment(draft, records, origin, &title, &mut tracking)?;
        }
        match live {
            Some(_) => fetch(draft, records, served(&spec)),
            None => fetch(draft, records, needs(&spec)),
        }
        if let (Some(live), Spec::Replicas(replicas)) = (live, &spec) {
            return Ok(self.change_replicas(draft, &live, replicas.clone(), model));
        }
        // The id of a workload of release ffd6ef9 is its name, even if that ends with a number.
        let is_taken = |number| names::is_used(records, &name.numbered(number));
        let number = self.leadership.allocate_id_number(records, is_taken);
        let is_claimed = self.owners.claims.take_grant(records, &name);
        let id = names::new_id(records, &name, number, is_claimed);
        names::set_newest(draft, records, &spec, &id);
        let mut status = JobStatus {
            tracking,
            phase: Phase::Queued,
            reason: "submitted".into(),
            submitted_ms: now.0,
            accounted_ms: Some(now.0),
            model,
            ..JobStatus::default()
        };
        let Origin { owner, project, mut tags, parent, .. } = origin.clone();
        tags.extend(match &spec {
            Spec::Job(job) => job.tags.clone(),
            Spec::Command(command) => command.tags.clone(),
            Spec::Replicas(_) => BTreeMap::new(),
        });
        status.tracking.title = tags.remove(TITLE_TAG).filter(|title| !title.is_empty());
        Ok(self
            .put(
                draft,
                Record { owner, project, tags, parent, ..Record::of(id, name, spec, status) },
            )
            .key())
    }

    /// The workload of this name that has not ended.
    pub(super) fn live_of(&self, records: &Records, kind: &str, name: &Name) -> Option<Workload> {
        let key = names::locate(records, kind, name.as_str())?;
        let live = self.index.get(&key.id.parse().ok()?);
        live.filter(|live| live.name == *name).cloned()
    }

    pub(super) fn check_room(&self, records: &Records, kind: &str) -> Result<(), Refusal> {
        records.whole()?;
        if self.index.len() >= LIVE_MAX {
            let text = format!("{LIVE_MAX} workloads are queued or running: stop some of them");
            return Err(Refusal::Conflict(text));
        }
        if records.count(kind) >= RECORDS_MAX {
            let text = format!(
                "{RECORDS_MAX} {kind}s are recorded and not archived: the leader's log says why they do not \
                 move to the store"
            );
            return Err(Refusal::Conflict(text));
        }
        Ok(())
    }

    /// The workload that a user means.
    pub(super) fn find(
        &self,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> Result<Workload, Refusal> {
        let key = names::find(records, kind, name)?;
        let id = key.id.parse::<Name>().ok();
        if let Some(live) = id.and_then(|id| self.index.get(&id)) {
            return Ok(live.clone());
        }
        match records.read::<Record<Spec>>(kind, &key.id) {
            Ok(Some((_, record))) => Ok(record.into()),
            Ok(None) => Err(Refusal::NotFound(format!("no {kind} `{name}`"))),
            Err(error) => Err(Refusal::Conflict(error.to_string())),
        }
    }

    fn stop_by_name(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> Reply {
        let workload = self.find(records, kind, name)?;
        // Clients of the releases up to 2e51e9c mean the endpoint of this name.
        if let Some(endpoint) = workload.parent.as_ref().filter(|_| kind == KIND_REPLICAS)
            && workload.name.as_str() == endpoint.id
            && !workload.phase().is_terminal()
        {
            return self
                .end(draft, records, endpoint.into(), Desired::Stopped)
                .map(|_| workload.key());
        }
        self.stop(draft, &workload);
        self.stop_publication_wait(draft, &workload);
        if !draft.has_writes() {
            draft.because(format!("`{name}` is not running ({})", workload.phase()));
        }
        Ok(workload.key())
    }

    fn resume(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        name: &str,
        spec: Option<Spec>,
    ) -> Reply {
        let command = |missing| self.find(records, KIND_COMMAND, name).map_err(|_| missing);
        let job = self.find(records, KIND_JOB, name).or_else(command)?;
        let kind = job.spec.kind();
        let refuse = |text: String| Err(Refusal::Conflict(text));
        if let Some(keeper) = keeper(&job) {
            let name = &job.name;
            return refuse(format!("`{name}` is a {keeper}: `cluster {keeper} {name}` starts it"));
        }
        match job.phase() {
            Phase::Stopped | Phase::Failed => {}
            Phase::Succeeded if spec.is_some() => {}
            Phase::Succeeded => {
                let hint = match kind {
                    KIND_JOB => "; `--set stop.max_steps=N` trains it further",
                    _ => "",
                };
                return refuse(format!("{kind} `{name}` has already succeeded{hint}"));
            }
            Phase::Stopping => {
                return refuse(format!(
                    "{kind} `{name}` is still stopping: try again when it is stopped"
                ));
            }
            phase @ (Phase::Queued | Phase::Starting | Phase::Running) => {
                return refuse(format!("{kind} `{name}` need not be resumed: it is {phase}"));
            }
        }
        if let Some(other) = self.live_of(records, job.spec.kind(), &job.name) {
            return refuse(format!(
                "`{}`, a newer {kind} of the same name, is {}: stop it first, or wait for its end",
                other.id,
                other.phase()
            ));
        }
        if let Some(Reference { kind, id }) = &job.parent
            && let Ok(Some((_, parent))) = records.read::<Envelope>(kind, id)
            && parent.desired != Desired::Running
        {
            return refuse(format!(
                "`{name}` belongs to {kind} `{id}`, which is stopped and would stop it again: resume that first"
            ));
        }
        self.queue_again(draft, records, &job, spec)
    }

    /// Queues a workload that has ended, perhaps with another specification.
    pub(super) fn queue_again(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        job: &Workload,
        spec: Option<Spec>,
    ) -> Reply {
        let (kind, name) = (job.spec.kind(), &job.name);
        let refuse = |text: String| Err(Refusal::Conflict(text));
        self.check_room(records, "")?;
        let mut record = self.accounted(job);
        if let Some(mut spec) = spec {
            check(&records.of_project(job.project()), &mut spec)?;
            rights::check_references(records, job.project(), None, kind, &|| address::of(&spec))?;
            if (spec.kind(), spec.name()) != (kind, &job.name) {
                return Err(Refusal::Invalid("the changed job has another name".into()));
            }
            let trained =
                record.status.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.step.0);
            if let Spec::Job(job) = &spec {
                if let Some(steps) = job.stop.max_steps.filter(|steps| *steps <= trained) {
                    return refuse(format!(
                        "`{name}` has trained {trained} steps already: stop.max_steps = {steps} is not more"
                    ));
                }
                if let Spec::Job(former) = &record.spec {
                    let (old, new) = (&former.resources, &job.resources);
                    // One that has failed may be on its way back to the values with which it began.
                    if (old.device, old.precision) != (new.device, new.precision)
                        && job.parallel.determinism == Determinism::Strict
                        && record.status.fingerprint.is_some()
                        && record.status.phase != Phase::Failed
                    {
                        return refuse(format!(
                            "`{name}` began with another resources.device or resources.precision, so the result would not \
                             be bit-identical: keep them, or set parallel.determinism = \"relaxed\""
                        ));
                    }
                    // Only what the job file has changed: `cluster tag` may have changed the others.
                    record.tags.retain(|key, _| {
                        job.tags.contains_key(key) || !former.tags.contains_key(key)
                    });
                    let changed =
                        job.tags.iter().filter(|(key, new)| former.tags.get(*key) != Some(new));
                    record.tags.extend(changed.map(|(key, new)| (key.clone(), new.clone())));
                }
            }
            if let Some(title) = spec.take_experiment() {
                let tracking = &mut record.status.tracking;
                self.join_experiment(draft, records, &Origin::of(job), &title, tracking)?;
            }
            record.spec = spec;
        }
        self.scheduler.check_quota(job.project(), &record.spec, None)?;
        let status = &mut record.status;
        status.phase = Phase::Queued;
        status.reason = "resumed".into();
        (status.failures, status.retried) = (0, 0);
        status.stop_asked = false;
        status.fails_with = None;
        (status.ended_ms, status.published) = (None, None);
        // Its next model is another version.
        (status.model, status.model_version) = (None, None);
        restart_limits(&mut record, self.now);
        let checkpoints = records.archived(KIND_CHECKPOINT, &format!("{}/", job.id), usize::MAX);
        fetch(draft, records, checkpoints.into_iter().map(|(key, _)| key).chain(needs(&job.spec)));
        self.put(draft, record);
        Ok(job.key())
    }

    /// Removes a workload that has ended with its checkpoints and logs, or another record with its children.
    fn delete(&mut self, draft: &mut Draft, records: &Records, kind: &str, name: &str) -> Reply {
        if !Spec::KINDS.contains(&kind) {
            let key = names::find(records, kind, name)?;
            (kinds::hooks(kind).deleting)(draft, records, &key)?;
            return self.end(draft, records, key, Desired::Deleted);
        }
        let workload = self.find(records, kind, name)?;
        if let Some(keeper) = keeper(&workload) {
            return Err(Refusal::Conflict(format!(
                "`{0}` is a {keeper}: `cluster delete {0} --kind {keeper}` deletes it with all its files",
                workload.name
            )));
        }
        if !workload.phase().is_terminal() {
            let (what, phase) = (api::records::noun(kind), workload.phase());
            let text = format!("{what} `{name}` is {phase}: {}", phase.how_to_end());
            return Err(Refusal::Conflict(text));
        }
        if workload.has_results_to_publish() {
            let text = format!(
                "{kind} `{name}` is still publishing its results: try again later; `cluster stop {name}` ends its wait for the store"
            );
            return Err(Refusal::Conflict(text));
        }
        records.whole()?;
        self.delete_workload(draft, records, &workload);
        Ok(workload.key())
    }

    pub(super) fn delete_workload(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        workload: &Workload,
    ) {
        let prefix = format!("{}/", workload.id);
        let checkpoints = records.list(KIND_CHECKPOINT, &prefix);
        checkpoints.for_each(|(key, _)| draft.delete(key));
        draft.delete(workload.key());
        self.retention.cancel_collection(&workload.id);
        draft.effect(Effect::Delete {
            owner: workload.key(),
            workload: workload.id.clone(),
            model: None,
        });
        draft.decided(format!("deleted `{}` with its checkpoints and logs", workload.id));
    }
}

/// The kind of the record whose files a command has.
fn keeper(workload: &Workload) -> Option<&str> {
    let kind = workload.parent.as_ref()?.kind.as_str();
    kinds::hooks(kind).keeps_command.then_some(kind)
}

/// Checks a specification again on the leader, because the client may have another version.
pub(super) fn check_job(spec: &JobSpec) -> Result<(), Refusal> {
    spec.validate().map_err(|error| Refusal::Invalid(error.to_string()))?;
    let json = serde_json::to_vec(spec).map_err(|e| Refusal::Invalid(e.to_string()))?;
    if json.len() > SPEC_BYTES_MAX {
        let text = format!("the job has {} bytes, expected at most {SPEC_BYTES_MAX}", json.len());
        return Err(Refusal::Invalid(text));
    }
    // Numbers such as NaN do not survive JSON.
    match serde_json::from_slice::<JobSpec>(&json) {
        Ok(read) if read == *spec => Ok(()),
        _ => Err(Refusal::Invalid("a hyperparameter is not a finite number".into())),
    }
}

/// The model of an endpoint.
pub(super) fn check_endpoint(
    records: &Records,
    spec: &ReplicasSpec,
) -> Result<ModelRecord, Refusal> {
    let found = model::find(records, &spec.model.to_string())?;
    let why = match model::state(&found) {
        State::Ready(Files { algorithm, fact })
            if algorithm.is_empty() && fact.program.is_none() =>
        {
            "it was made in a container image, or by an older version"
        }
        State::Ready(_) => return Ok(model::flat(&found)),
        State::Importing => "its data are still being imported",
        State::Failed(why) => why,
    };
    Err(Refusal::Invalid(format!("model `{}` cannot be served: {why}", found.id)))
}
