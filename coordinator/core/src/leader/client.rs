//! Executes client requests such as submit, stop and delete. Each adds its writes to
//! `draft`, the decision being built. It returns the key of the changed record, or a rejection that
//! explains the problem and how to fix it.
//!
//! `Command` is a client request, whereas `KIND_COMMAND` is a workload that runs a user program.

use std::collections::BTreeMap;

use api::caller::Caller;
use api::ids::Name;
use api::ignored::{self, IgnoredSetting};
use api::job::JobSpec;
use api::protocol::command::{ApplyRequest, Command};
use api::protocol::events::ModelArtifact;
use api::records::{
    DesiredState, JobStatus, KIND_CHECKPOINT, KIND_MODEL, KIND_REPLICAS, ModelRecord, Phase,
    RecordRef, ReplicasSpec, Workload as Record,
};
use api::spec::WorkloadSpec;
use api::spec::address;
use api::spec::command::KIND_COMMAND;
use api::tracking::{RunTracking, TITLE_TAG};

use super::Leader;
use super::archive::{required_record_keys, restore_from_archive, served_model_key};
use super::index::Workload;
use super::policy::validate_and_resolve_spec;
use crate::decision::{Effect, Rejection};
use crate::draft::DecisionBuilder;
use crate::kinds::model::{self, ModelFiles, ModelSpec, ModelState};
use crate::kinds::team::Project;
use crate::kinds::{self, KINDS, Kind};
use crate::names;
use crate::permissions::{self, Permissions};
use crate::records::Records;
use crate::transaction::RecordKey;

/// Limit on unfinished workloads.
const MAX_LIVE_WORKLOADS: usize = 20_000;
/// Limit on records of one kind in Raft. While the store is failing, finished records cannot be
/// archived and pile up in Raft. Each adds a few KiB to the snapshot.
const MAX_RECORDS_PER_KIND: usize = 50_000;
/// Maximum size of a spec as JSON. Job files have the same limit.
pub(super) const MAX_SPEC_BYTES: usize = 1 << 20;

pub(super) type CommandResult = Result<RecordKey, Rejection>;

/// The metadata that a new record inherits from the user or record that creates it.
#[derive(Clone, Debug, Default)]
pub(super) struct RecordOrigin {
    pub(super) owner: String,
    /// The project in the form stored in records. `project()` returns its name.
    pub(super) project: String,
    pub(super) tags: BTreeMap<String, String>,
    pub(super) parent: Option<RecordRef>,
    /// The ignored settings that a new workload inherits.
    pub(super) ignored_settings: Vec<IgnoredSetting>,
    /// The caller's permissions, or `None` if the creator is another record.
    pub(super) permissions: Option<Permissions>,
}

impl RecordOrigin {
    /// Returns the origin for records that a workload creates but does not own as children.
    pub(super) fn from_workload(workload: &Workload) -> Self {
        let owner = workload.owner.clone();
        let project = workload.project.clone();
        Self { owner, project, tags: workload.tags.clone(), ..Self::default() }
    }

    /// Returns the project name.
    pub(super) fn project(&self) -> &str {
        api::records::project_name(&self.project)
    }

    /// Returns the ignored settings of a new workload: its own and the inherited ones.
    pub(super) fn ignored_settings_of(&self, spec: &WorkloadSpec) -> Vec<IgnoredSetting> {
        let own = spec.origin().into_iter().flat_map(|origin| &origin.ignored_settings);
        ignored::merge(own.chain(&self.ignored_settings).cloned())
    }

    /// Returns a copy with no parent.
    pub(super) fn without_parent(&self) -> Self {
        Self { parent: None, ..self.clone() }
    }
}

impl Leader {
    /// Checks the caller's permissions, then executes the command.
    pub(super) fn authorize_and_execute(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        caller: &Caller,
        mut command: Command,
    ) -> CommandResult {
        let permissions = Permissions::for_caller(records, caller, self.now)?;
        permissions.resolve_command_names(records, &mut command)?;
        let project = permissions.authorize_command(records, &command)?;
        let owner = permissions.caller.user.clone();
        let stored_project = api::records::stored_project_name(&project);
        let origin = RecordOrigin {
            owner,
            project: stored_project,
            permissions: Some(permissions),
            ..RecordOrigin::default()
        };

        let references_project_records = match &command {
            Command::Apply(apply) => !kinds::hooks_for(&apply.kind).defines_permissions,
            other => matches!(other, Command::Submit { .. }),
        };
        match self.execute_command(draft, records, origin, command) {
            // Name the project, because the caller may have seen the missing record in another
            // project.
            Err(Rejection::NotFound(message))
                if references_project_records && records.count(Project::NAME) > 0 =>
            {
                Err(Rejection::NotFound(format!("in project `{project}`: {message}")))
            }
            reply => reply,
        }
    }

    fn execute_command(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: RecordOrigin,
        command: Command,
    ) -> CommandResult {
        match command {
            Command::Submit { spec: WorkloadSpec::Replicas(_) } => Err(Rejection::Invalid(
                "found replicas, expected a job or a command: use `cluster deploy` to serve a model"
                    .into(),
            )),
            Command::Submit { spec } => {
                // SageMaker's API refuses such requests itself, but a rerun bypasses it.
                if self.options.refuse_ignored_protections {
                    ignored::refuse_protections(&origin.ignored_settings_of(&spec))
                        .map_err(Rejection::Invalid)?;
                }
                self.check_capabilities(records, &origin, &spec)?;
                self.submit(draft, records, &origin, spec)
            }
            Command::Apply(apply) => {
                self.check_capabilities_of_children(records, &origin, &apply)?;
                self.apply(draft, records, &origin, apply)
            }
            Command::Tag { kind, name, set, remove } => self.update_tags(
                draft,
                records,
                names::find_record(records, &kind, &name)?,
                set,
                &remove,
            ),
            Command::Stop { kind, .. } if kinds::hooks_for(&kind).defines_permissions => {
                Err(Rejection::Invalid(format!("a {kind} does not run, so it cannot be stopped")))
            }
            Command::Stop { kind, name } if !WorkloadSpec::KINDS.contains(&kind.as_str()) => self
                .stop_or_delete(
                    draft,
                    records,
                    names::find_record(records, &kind, &name)?,
                    DesiredState::Stopped,
                ),
            Command::Stop { kind, name } => self.stop_by_name(draft, records, &kind, &name),
            Command::Resume { name, spec, allow_changed_data } => {
                self.resume(draft, records, &name, spec, allow_changed_data)
            }
            Command::QueueAdopted { run, allow_changed_data } => {
                self.queue_adopted(draft, records, &origin, *run, allow_changed_data)
            }
            Command::Delete { kind, name, when_unused } => {
                if !when_unused {
                    let view = self.view(records, &RecordKey::new(&kind, &name));
                    (kinds::hooks_for(&kind).check_unused)(&view, &name)?;
                }
                self.delete(draft, records, &kind, &name)
            }
            Command::Register { name, algorithm, fact: artifact } => {
                let files = Some(ModelFiles { algorithm, artifact: *artifact });
                let spec = serde_json::json!(ModelSpec { files, ..ModelSpec::default() });
                self.apply(draft, records, &origin, ApplyRequest::new(KIND_MODEL, name, spec))
            }
            Command::Drain { worker, deadline, if_idle } => {
                if if_idle && self.has_work(&worker) {
                    return Err(Rejection::Conflict(format!("worker `{worker}` is not idle")));
                }
                self.workers.drain(draft, records, &worker, deadline, self.now)
            }
            Command::Undrain { worker } => self.workers.undrain(draft, records, &worker, self.now),
            Command::ForgetWorker { worker } => self.workers.forget_worker(draft, &worker),
            Command::Log(log) => self.log_run(draft, records, &origin, log),
            Command::Measure { runs } => self.record_latest_metrics(draft, records, runs),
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
            | Command::AnnouncePool { .. }
            | Command::Queue
            | Command::StoredRuns { .. }
            | Command::Adopt(_)
            | Command::Cost { .. }
            | Command::Cleanup { .. }
            | Command::Flight { .. }
            | Command::Profile { .. } => {
                Err(Rejection::Invalid(format!("`{}` is not a change", command.name())))
            }
        }
    }

    /// Checks that a workload may be submitted. Returns the model it would serve and the running
    /// replicas it would update, if any.
    pub(super) fn check_submit(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        spec: &mut WorkloadSpec,
    ) -> Result<(Option<ModelArtifact>, Option<Workload>), Rejection> {
        let project_records = records.scoped_to_project(origin.project());
        let mut model = validate_and_resolve_spec(&project_records, spec)?;
        let spec = &*spec;
        if let (WorkloadSpec::Replicas(replicas), Some(model)) = (spec, &mut model) {
            let live_workload = self.find_live_workload(records, spec.kind(), spec.name());
            self.select_serving_engine(&project_records, replicas, live_workload.as_ref(), model)?;
        }
        self.scheduler.check_quota(origin.project(), spec, model.as_ref())?;

        let kind = spec.kind();
        let name = spec.name();
        let project = origin.project();
        let caller_permissions = origin.permissions.as_ref();
        permissions::check_references(records, project, caller_permissions, kind, &|| {
            address::collect_addresses(spec)
        })?;
        names::check_reserved_suffix(records, project, kind, name.as_str())?;
        if kind != KIND_REPLICAS {
            permissions::check_model_name_available(records, origin.project(), name)?;
        }

        let parent_hooks = kinds::parent_hooks(origin.parent.as_ref());
        if let WorkloadSpec::Replicas(replicas) = spec
            && !parent_hooks.skips_approval
        {
            model::check_approved(records, &model::find(records, &replicas.model.to_string())?)?;
        }

        // SageMaker clients identify jobs only by name, so they cannot reuse one.
        if spec.sagemaker_request().is_some()
            && names::locate_record(records, kind, name.as_str()).is_some()
        {
            return Err(Rejection::Exists(format!(
                "{kind} `{name}` already exists: choose another name"
            )));
        }

        // A record such as a notebook reserves its name for its own command.
        let mut managing_kinds =
            KINDS.iter().filter(|it| it.hooks().preserves_child_command).map(|it| it.name());
        if kind == KIND_COMMAND
            && !parent_hooks.preserves_child_command
            && let Some(manager_kind) =
                managing_kinds.find(|it| records.get_live(it, name.as_str()).is_some())
        {
            let message = format!("{manager_kind} `{name}` already exists: choose another name");
            return Err(Rejection::Exists(message));
        }

        let live_workload = self.find_live_workload(records, kind, name);
        records.check_archive_reads()?;
        match live_workload {
            Some(live_workload)
                if live_workload.parent == origin.parent && kind == KIND_REPLICAS =>
            {
                self.scheduler.check_replica_growth(&live_workload, spec, model.as_ref())?;
                Ok((model, Some(live_workload)))
            }
            // Runs that share a parent may have the same name at the same time.
            Some(live_workload)
                if live_workload.parent != origin.parent || live_workload.parent.is_none() =>
            {
                Err(Rejection::Exists(format!(
                    "{kind} `{name}` already exists ({}): choose another name, or stop it first",
                    live_workload.phase()
                )))
            }
            _ => self.check_record_limits(records, kind).map(|()| (model, None)),
        }
    }

    /// Records a new workload, or updates the model and replica count of running replicas.
    pub(super) fn submit(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        mut spec: WorkloadSpec,
    ) -> CommandResult {
        let (model, live_workload) = self.check_submit(records, origin, &mut spec)?;
        let name = spec.name().clone();
        let now = self.now;
        let mut tracking = RunTracking::default();
        if let Some(title) = spec.take_experiment() {
            self.join_experiment(draft, records, origin, &title, &mut tracking)?;
        }

        match live_workload {
            Some(_) => restore_from_archive(draft, records, served_model_key(&spec)),
            None => restore_from_archive(draft, records, required_record_keys(&spec)),
        }

        let ignored_settings = origin.ignored_settings_of(&spec);
        if let (Some(live_workload), WorkloadSpec::Replicas(replicas)) = (live_workload, &spec) {
            let replicas = replicas.clone();
            return Ok(self.update_replicas_spec(
                draft,
                &live_workload,
                replicas,
                model,
                ignored_settings,
            ));
        }

        // Workloads created by release ffd6ef9 use their name as their ID, which can collide with a
        // numbered ID.
        let is_taken = |number| names::is_name_used(records, &name.with_number_suffix(number));
        let number = self.leadership.allocate_id_number(records, is_taken);
        let is_claimed = self.reconcile_tracker.claims.take_grant(records, &name);
        let id = names::new_workload_id(records, &name, number, is_claimed);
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

        let RecordOrigin { owner, project, mut tags, parent, .. } = origin.clone();
        tags.extend(match &spec {
            WorkloadSpec::Job(job) => job.tags.clone(),
            WorkloadSpec::Command(command) => command.tags.clone(),
            WorkloadSpec::Replicas(_) => BTreeMap::new(),
        });
        status.tracking.title = tags.remove(TITLE_TAG).filter(|title| !title.is_empty());

        let record = Record {
            owner,
            project,
            tags,
            parent,
            ignored_settings,
            ..Record::from_parts(id, name, spec, status)
        };
        Ok(self.write_workload(draft, record).key())
    }

    /// Returns the unfinished workload with this name, if any.
    pub(super) fn find_live_workload(
        &self,
        records: &Records,
        kind: &str,
        name: &Name,
    ) -> Option<Workload> {
        let key = names::locate_record(records, kind, name.as_str())?;
        let live_workload = self.index.get(&key.id.parse().ok()?);
        live_workload.filter(|live_workload| live_workload.name == *name).cloned()
    }

    pub(super) fn check_record_limits(
        &self,
        records: &Records,
        kind: &str,
    ) -> Result<(), Rejection> {
        records.check_archive_available()?;
        if self.index.len() >= MAX_LIVE_WORKLOADS {
            let message =
                format!("{MAX_LIVE_WORKLOADS} workloads are queued or running: stop some of them");
            return Err(Rejection::Conflict(message));
        }

        if records.count(kind) >= MAX_RECORDS_PER_KIND {
            let message = format!(
                "{MAX_RECORDS_PER_KIND} {kind}s are recorded and not archived: the leader's log \
                 says why they are not being moved to the store"
            );
            return Err(Rejection::Conflict(message));
        }
        Ok(())
    }

    /// Resolves a user-supplied name or ID to a workload.
    pub(super) fn find_workload(
        &self,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> Result<Workload, Rejection> {
        let key = names::find_record(records, kind, name)?;
        let id = key.id.parse::<Name>().ok();
        if let Some(live_workload) = id.and_then(|id| self.index.get(&id)) {
            return Ok(live_workload.clone());
        }

        match records.read::<Record<WorkloadSpec>>(kind, &key.id) {
            Ok(Some((_, record))) => Ok(record.into()),
            Ok(None) => Err(Rejection::NotFound(format!("no {kind} `{name}`"))),
            Err(error) => Err(Rejection::Conflict(error.to_string())),
        }
    }

    fn stop_by_name(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> CommandResult {
        let workload = self.find_workload(records, kind, name)?;

        // The replicas that have an endpoint's name stand for that endpoint.
        if let Some(endpoint) = workload.parent.as_ref().filter(|_| kind == KIND_REPLICAS)
            && workload.name.as_str() == endpoint.id
            && !workload.phase().is_terminal()
        {
            return self
                .stop_or_delete(draft, records, endpoint.into(), DesiredState::Stopped)
                .map(|_| workload.key());
        }

        self.stop_workload(draft, &workload);
        self.stop_publication_wait(draft, &workload);
        if !draft.has_writes() {
            draft.explain_inaction(format!("`{name}` is not running ({})", workload.phase()));
        }
        Ok(workload.key())
    }

    /// Deletes a finished workload with its checkpoints and logs, or any other record with its
    /// children.
    fn delete(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        kind: &str,
        name: &str,
    ) -> CommandResult {
        if !WorkloadSpec::KINDS.contains(&kind) {
            let key = names::find_record(records, kind, name)?;
            (kinds::hooks_for(kind).on_delete)(draft, records, &key)?;
            return self.stop_or_delete(draft, records, key, DesiredState::Deleted);
        }

        let workload = self.find_workload(records, kind, name)?;
        if let Some(manager_kind) = managing_kind(&workload) {
            return Err(Rejection::Conflict(format!(
                "`{0}` is a {manager_kind}: `cluster delete {0} --kind {manager_kind}` deletes it with all its files",
                workload.name
            )));
        }

        if !workload.phase().is_terminal() {
            let noun = api::records::kind_display_name(kind);
            let phase = workload.phase();
            let message = format!("{noun} `{name}` is {phase}: {}", phase.stop_advice());
            return Err(Rejection::Conflict(message));
        }

        if workload.has_results_to_publish() {
            let message = format!(
                "{kind} `{name}` is still publishing its results: try again later; `cluster stop {name}` cancels the wait for the store"
            );
            return Err(Rejection::Conflict(message));
        }

        records.check_archive_available()?;
        self.delete_workload(draft, records, &workload);
        Ok(workload.key())
    }

    pub(super) fn delete_workload(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
    ) {
        let prefix = format!("{}/", workload.id);
        let checkpoints = records.list(KIND_CHECKPOINT, &prefix);
        checkpoints.for_each(|(key, _)| draft.delete(key));
        draft.delete(workload.key());

        self.retention.cancel_collection(&workload.id);
        draft.push_effect(Effect::Delete {
            owner: workload.key(),
            workload: workload.id.clone(),
            model: None,
        });
        draft.explain_decision(format!("deleted `{}` with its checkpoints and logs", workload.id));
    }
}

/// Returns the kind of the parent record if that parent manages the command and owns its files.
pub(super) fn managing_kind(workload: &Workload) -> Option<&str> {
    let kind = workload.parent.as_ref()?.kind.as_str();
    kinds::hooks_for(kind).preserves_child_command.then_some(kind)
}

/// Validates a job spec again on the leader, because the client may run a different version.
pub(super) fn validate_job_spec(spec: &JobSpec) -> Result<(), Rejection> {
    spec.validate().map_err(|error| Rejection::Invalid(error.to_string()))?;

    let json = serde_json::to_vec(spec).map_err(|e| Rejection::Invalid(e.to_string()))?;
    if json.len() > MAX_SPEC_BYTES {
        let message =
            format!("the job has {} bytes, expected at most {MAX_SPEC_BYTES}", json.len());
        return Err(Rejection::Invalid(message));
    }

    // Non-finite numbers such as NaN do not survive a JSON round trip.
    match serde_json::from_slice::<JobSpec>(&json) {
        Ok(round_tripped) if round_tripped == *spec => Ok(()),
        _ => Err(Rejection::Invalid("a hyperparameter is not a finite number".into())),
    }
}

/// Returns the model for an endpoint's replicas, or an error if it cannot be served.
pub(super) fn find_servable_model(
    records: &Records,
    spec: &ReplicasSpec,
) -> Result<ModelRecord, Rejection> {
    let record = model::find(records, &spec.model.to_string())?;
    let reason = match model::state(&record) {
        ModelState::Ready(ModelFiles { algorithm, artifact })
            if algorithm.is_empty() && artifact.program.is_none() =>
        {
            "it was created in a container image, or by an older version"
        }
        ModelState::Ready(_) => return Ok(model::to_flat_record(&record)),
        ModelState::Importing => "its data is still being imported",
        ModelState::Failed(reason) => reason,
    };
    Err(Rejection::Invalid(format!("model `{}` cannot be served: {reason}", record.id)))
}
