//! Creates, updates, stops and deletes records of any kind, and executes their reconciliation
//! plans.
//!
//! A *kind* is a record type, such as a model or a pipeline, with its own reconciliation logic. A
//! *draft* collects the writes and effects of one transaction. The *archive* holds ended records
//! that have moved from Raft to the object store.
//!
//! Invariant: a record's status and the changes to its children are committed in one transaction.

use std::collections::BTreeMap;

use api::ids::ModelId;
use api::ignored::refuse_protections;
use api::json::convert;
use api::protocol::command::{ApplyRequest, Precondition};
use api::protocol::events::ModelArtifact;
use api::records::{AnyRecord, DesiredState, KIND_MODEL, RecordRef, Workload as WorkloadRecord};
use api::spec::WorkloadSpec;
use api::tracking::{RUN_KINDS, TITLE_TAG};
use serde_json::{Value, json};

use super::Leader;
use super::client::{MAX_SPEC_BYTES, RecordOrigin};
use super::ignored::inherit_from_models;
use super::index::Workload;
use crate::decision::{Effect, Rejection};
use crate::draft::DecisionBuilder;
use crate::kinds::model::{ModelFiles, ModelSpec};
use crate::kinds::team::Project;
use crate::kinds::{self, AdmittedRequest, AnyKind, ChildAction, KINDS, Kind, ReconcileView};
use crate::names;
use crate::permissions;
use crate::records::Records;
use crate::transaction::{MAX_TRANSACTION_BYTES, RecordKey};

const MAX_TAGS: usize = 1_000;
/// MLflow allows 20,000 characters in an experiment tag.
const MAX_TAG_BYTES: usize = 84 << 10;
/// Limit on the combined size of a record's tags, which its children and models inherit.
const MAX_TOTAL_TAG_BYTES: usize = 512 << 10;
/// Transaction size beyond which the remaining children are stopped or deleted in the next
/// transaction.
const MAX_CASCADE_BYTES: usize = MAX_TRANSACTION_BYTES / 16;
/// Delay before a record is reconciled again if its plan could not be executed.
const RETRY_DELAY_MS: u64 = 1_000;

type RecordResult = Result<RecordKey, Rejection>;

impl Leader {
    /// Reconciles the records that are due, until one of them has something to commit.
    pub(super) fn reconcile_due(&mut self, draft: &mut DecisionBuilder, records: &Records) {
        while !draft.has_writes()
            && let Some(key) = self.reconcile_tracker.pop_due()
        {
            let records_clone = records.clone();
            match read_record(&records_clone, &key) {
                // `false`: the record is unchanged so far.
                Ok((kind, record)) => self.reconcile(draft, records, kind, record, false),
                Err(_) if records_clone.check_archive_reads().is_err() => {
                    self.reconcile_tracker.schedule_retry(
                        &key,
                        Default::default(),
                        self.now.plus(RETRY_DELAY_MS),
                    );
                }
                Err(_) => {
                    self.reconcile_tracker.set_tasks(draft, &key, Vec::new());
                    self.reconcile_tracker.wait_for_change(&key, Default::default(), None);
                }
            }
        }
    }

    /// Creates or changes a record.
    pub(super) fn apply(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        apply: ApplyRequest,
    ) -> RecordResult {
        let edit = apply.spec.get("edit").cloned();
        let (kind, record) = self.admit_within_limits(records, origin, apply)?;
        let key = RecordKey::new(kind.name(), &record.id);

        let admitted_request =
            AdmittedRequest { record: &record, edit, user: &origin.owner, now: self.now };
        (kind.hooks().on_applied)(draft, records, admitted_request)?;
        mark_version_used(draft, records, &record);
        // `true`: the record has changed and must be written.
        self.reconcile(draft, records, kind, record, true);
        Ok(key)
    }

    /// Creates the next version of a workload's model and returns its number. Skips the limit
    /// checks, so that they never prevent a result from being recorded.
    pub(super) fn register_model_version(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
        artifact: ModelArtifact,
    ) -> Option<u32> {
        // Read only from Raft, so that a lagging archive index cannot block registration. The
        // record that counts this model's versions stays in Raft while the workload is active; see
        // `archive.rs`.
        let records = &records.live_only();
        let spec = workload.as_job().and_then(|job| job.spec);
        let algorithm = spec.map_or(String::new(), |spec| spec.algorithm.clone());
        let job = Some(workload.id.clone());
        let files = Some(ModelFiles { algorithm, artifact });
        let spec = json!(ModelSpec { job, files, ..ModelSpec::default() });
        let apply = ApplyRequest::new(KIND_MODEL, workload.name.clone(), spec);

        let admission = self.admit_record(records, &RecordOrigin::from_workload(workload), apply);
        let (_, record) =
            admission.map_err(|rejection| draft.explain_inaction(rejection.to_string())).ok()?;
        let version = mark_version_used(draft, records, &record);
        self.write_record(draft, &RecordKey::new(KIND_MODEL, &record.id), &record);
        version
    }

    pub(super) fn admit_within_limits(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        apply: ApplyRequest,
    ) -> Result<(&'static dyn AnyKind, AnyRecord), Rejection> {
        let ApplyRequest { kind, name, .. } = &apply;
        let bytes = apply.spec.to_string().len();
        if bytes > MAX_SPEC_BYTES {
            let message =
                format!("{kind} `{name}` has {bytes} bytes, expected at most {MAX_SPEC_BYTES}");
            return Err(Rejection::Invalid(message));
        }

        names::check_reserved_suffix(records, origin.project(), kind, name.as_str())?;
        let hooks = kinds::hooks_for(kind);
        if hooks.shares_names_with_jobs {
            permissions::check_model_name_available(records, origin.project(), name)?;
        }

        let (kind, record) = self.admit_record(records, origin, apply)?;
        let project = origin.project();
        let caller_permissions = origin.permissions.as_ref();
        let referenced_uris = || kind.addresses(&(hooks.references)(&record));
        permissions::check_references(
            records,
            project,
            caller_permissions,
            kind.name(),
            &referenced_uris,
        )?;

        if record.revision == 1 {
            self.check_record_limits(records, kind.name())?;
            if hooks.needs_budget {
                super::ledger::check_budget(records, origin.project())?;
            }
        }
        check_tags(&record.tags)?;
        Ok((kind, record))
    }

    /// Validates an apply request and returns the resulting record.
    fn admit_record(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        ApplyRequest { kind, name, expected, tags, ignored_settings, spec, .. }: ApplyRequest,
    ) -> Result<(&'static dyn AnyKind, AnyRecord), Rejection> {
        let kind_handler = find_kind(&kind)?;
        if WorkloadSpec::KINDS.contains(&kind.as_str()) {
            return Err(Rejection::Invalid(format!("a {kind} is submitted, not applied")));
        }

        let project_records = records.scoped_to_project(origin.project());
        let id = kind_handler.id(
            &name,
            &spec,
            &self.view(&project_records, &RecordKey::new(&kind, name.as_str())),
        )?;
        let key = names::locate_record(records, &kind, &id);
        let previous =
            key.map(|key| read_record(records, &key)).transpose()?.map(|(_, previous)| previous);

        let conflict =
            |problem: &str| Err(Rejection::Conflict(format!("{kind} `{name}` {problem}")));
        let is_user_editable = kind_handler.is_open_to_users() && origin.parent.is_none();
        match (&previous, expected) {
            (None, Precondition::Revision(_)) => {
                return Err(Rejection::NotFound(format!("no {kind} `{name}`")));
            }
            (None, _) => {}
            (Some(previous), _) if previous.project != origin.project => {
                return conflict("belongs to another project: choose another name");
            }
            (Some(previous), _) if previous.desired_state == DesiredState::Deleted => {
                return conflict("is being deleted: try again once deletion finishes");
            }
            (Some(previous), _) if previous.parent != origin.parent && !is_user_editable => {
                return conflict("belongs to another record");
            }
            (Some(_), Precondition::Absent) => {
                let message = format!("{kind} `{name}` already exists: choose another name");
                return Err(Rejection::Exists(message));
            }
            (Some(previous), Precondition::Revision(expected_revision))
                if previous.revision != expected_revision =>
            {
                return conflict("was changed concurrently: try again");
            }
            (Some(_), _) => {}
        }

        let mut record = previous.clone().unwrap_or_else(|| AnyRecord {
            format: kind_handler.format(),
            owner: origin.owner.clone(),
            project: origin.project.clone(),
            tags: origin.tags.clone(),
            parent: origin.parent.clone(),
            created_ms: self.now.0,
            ..AnyRecord::from_parts(id, name.clone(), Value::Null, Value::Null)
        });
        record.spec = spec;
        record.desired_state = DesiredState::Running;
        record.revision += 1;
        record.tags.extend(tags);
        // SageMaker's API includes the settings of a record's models in its own report.
        let has_report = !ignored_settings.add.is_empty();
        ignored_settings.apply_to(&mut record.ignored_settings);

        let mut view = self.view(&project_records, &RecordKey::new(&kind, &record.id));
        view.user.clone_from(&origin.owner);
        let mut admitted_record = kind_handler.admit(&record, previous.as_ref(), &view)?;

        if !has_report {
            let inherited = inherit_from_models(
                &project_records,
                &kind,
                &mut admitted_record,
                previous.as_ref(),
            );
            if self.options.refuse_ignored_protections {
                refuse_protections(&inherited).map_err(Rejection::Invalid)?;
            }
        }

        records.check_archive_reads()?;
        Ok((kind_handler, admitted_record))
    }

    /// Sets and removes tags of any record.
    pub(super) fn update_tags(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        key: RecordKey,
        tags_to_set: BTreeMap<String, String>,
        tags_to_remove: &[String],
    ) -> RecordResult {
        let (_, mut record) = read_record(records, &key)?;
        record.tags.retain(|name, _| !tags_to_remove.contains(name));
        record.tags.extend(tags_to_set);
        check_tags(&record.tags)?;

        if RUN_KINDS.contains(&key.kind.as_str())
            && let Some(title) = record.tags.remove(TITLE_TAG)
        {
            record.status["tracking"]["title"] = json!(Some(title).filter(|it| !it.is_empty()));
        }

        draft.explain_decision(format!("changed the tags of `{key}`"));
        self.write_record(draft, &key, &record);
        Ok(key)
    }

    /// Stops or deletes a record with its children. A workload is deleted only once it has
    /// finished.
    pub(super) fn stop_or_delete(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        key: RecordKey,
        desired_state: DesiredState,
    ) -> RecordResult {
        self.scheduler.request_cycle();
        if WorkloadSpec::KINDS.contains(&key.kind.as_str()) {
            // The `@` prefix matches only ids, not names.
            let workload = self.find_workload(records, &key.kind, &format!("@{}", key.id))?;
            let is_finished = workload.phase().is_terminal() && !workload.has_results_to_publish();
            match is_finished && desired_state == DesiredState::Deleted {
                true => self.delete_workload(draft, records, &workload),
                false => self.stop_workload(draft, &workload),
            }
            if desired_state == DesiredState::Deleted {
                self.stop_publication_wait(draft, &workload);
            }
            return Ok(key);
        }

        let (kind, record) = read_record(records, &key)?;
        // The order is `Running < Stopped < Deleted`.
        if record.desired_state < desired_state {
            self.reconcile(draft, records, kind, AnyRecord { desired_state, ..record }, true);
        }
        Ok(key)
    }

    pub(super) fn view<'a>(&'a self, records: &'a Records, key: &RecordKey) -> ReconcileView<'a> {
        let mut view = ReconcileView::new(
            records,
            self.reconcile_tracker.record_state(key),
            self.leadership.started_at(),
            self.now,
        );
        view.store_uri = &self.options.store_uri;
        view
    }

    /// Requests a plan from the record's kind and executes it. `is_changed` means that `record`
    /// differs from the stored version.
    fn reconcile(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        kind: &dyn AnyKind,
        mut record: AnyRecord,
        mut is_changed: bool,
    ) {
        let key = RecordKey::new(kind.name(), &record.id);
        let origin = RecordOrigin {
            owner: record.owner.clone(),
            project: record.project.clone(),
            tags: record.tags.clone(),
            ignored_settings: match kind.hooks().has_independent_children {
                true => Vec::new(),
                false => record.ignored_settings.clone(),
            },
            permissions: None,
            parent: Some(RecordRef { kind: key.kind.clone(), id: key.id.clone() }),
        };

        // The clone tracks read errors separately, so an unreadable archive delays only this
        // record.
        let records_clone = records.clone();
        let project_records = records_clone.scoped_to_project(origin.project());

        if record.desired_state == DesiredState::Deleted {
            let next_batch_at = self.retention.schedule_deletion_batch(self.now);
            if self.now < next_batch_at && !is_changed {
                return self.reconcile_tracker.schedule_retry(
                    &key,
                    Default::default(),
                    next_batch_at,
                );
            }
            let archived_children = project_records.archived_children(&key);
            self.retention.on_deletion_batch_started(archived_children.len());
            for child in archived_children {
                self.reconcile_tracker.link_to_parent(child, origin.parent.as_ref());
            }
        }

        let mut view = self.view(&project_records, &key);
        if kind.hooks().sees_spending {
            view.spending = self.project_spending(&key.id);
        }

        // Returns a nested result. The inner error rejects the plan's actions and is passed back to
        // the kind. The outer error, such as a failed read, is not the plan's fault and only causes
        // a retry.
        let request_plan = |view: &ReconcileView<'_>| {
            let (status, mut plan) = kind.reconcile(&record, view).map_err(|e| e.to_string())?;
            for task in &mut plan.tasks {
                if view.task_names().all(|started_name| started_name != task.name) {
                    permissions::confine_task_to_project(
                        &records_clone,
                        origin.project(),
                        kind.name(),
                        task,
                    );
                }
            }
            view.read_error.take().map_or(Ok(()), |error| Err(error.to_string()))?;
            let validation = self.check_actions(&records_clone, &origin, &plan.actions);
            records_clone.check_archive_reads().map_err(|e| e.to_string())?;
            match validation {
                Err(Rejection::Unavailable(error)) => Err(error.to_string()),
                validation => Ok(validation.map(|()| (status, plan)).map_err(|e| e.to_string())),
            }
        };

        let plan_result = request_plan(&view).and_then(|first_attempt| {
            first_attempt.or_else(|rejection| {
                view.rejection = Some(rejection);
                request_plan(&view)?
            })
        });

        let read_set = view.read_keys.take();
        let (status, plan) = match plan_result {
            Ok(decision) => decision,
            Err(reason) => {
                draft.explain_inaction(format!("`{key}` cannot continue: {reason}"));
                self.reconcile_tracker.schedule_retry(
                    &key,
                    read_set,
                    self.now.plus(RETRY_DELAY_MS),
                );
                if is_changed {
                    self.write_record(draft, &key, &record);
                }
                return;
            }
        };

        // Wait until the new children's names are claimed in the store. A requested change normally
        // cannot wait, because the client reads the new status from the response.
        let can_wait = !is_changed || (kind.hooks().starts_after_claims && record.revision == 1);
        if can_wait
            && record.desired_state == DesiredState::Running
            && self.reconcile_tracker.claims.request_missing(&records_clone, &key, &plan.actions)
        {
            self.reconcile_tracker.schedule_retry(&key, read_set, self.now.plus(RETRY_DELAY_MS));
            if is_changed {
                self.write_record(draft, &key, &record);
            }
            return;
        }

        self.reconcile_tracker.wait_for_change(&key, read_set, plan.wake_at);
        self.reconcile_tracker.set_tasks(draft, &key, plan.tasks);

        let previous_write_count = draft.writes().len();
        (kind.hooks().on_reconciled)(
            draft,
            records,
            &record.name,
            [&record.status, &status],
            self.now,
        );
        self.reconcile_tracker
            .silent_writes
            .extend(draft.writes()[previous_write_count..].iter().map(|it| it.key().clone()));

        is_changed |= status != record.status;
        record.status = status;

        let mut children = self.reconcile_tracker.record_state(&key).children.clone();
        if record.desired_state != DesiredState::Running && records.count(Project::NAME) > 0 {
            // Skip children in another project. They were left behind by an earlier record with the
            // same name.
            children.retain(|child| {
                let project = permissions::project_of(&records_clone, &child.kind, &child.id);
                project.is_none_or(|it| it == origin.project())
            });
        }

        if plan.remove_record
            || (record.desired_state == DesiredState::Deleted
                && children.is_empty()
                && !plan.blocks_deletion)
        {
            draft.explain_decision(format!("deleted `{key}`"));
            (kind.hooks().on_removed)(draft, records, &record, self.now);
            if kind.hooks().sees_spending {
                self.close_account(draft, &key.id);
            }
            if plan.folder_to_delete.is_some() || plan.owns_folders {
                draft.push_effect(Effect::Delete {
                    owner: key.clone(),
                    workload: record.name,
                    model: plan.folder_to_delete,
                });
            }
            return draft.delete(key);
        }

        if is_changed {
            if let Ok(row) = serde_json::to_vec(&record).and_then(|json| kind.row(&json)) {
                draft.explain_decision(format!("`{key}` {}: {}", row.phase, row.reason));
            }
            self.write_record(draft, &key, &record);
        }

        // `check_actions` has already validated every action.
        if record.desired_state == DesiredState::Running {
            for action in plan.actions {
                let _ = self.execute_action(draft, records, &origin, action);
            }
            return;
        }

        for child in children {
            if draft.write_bytes() < MAX_CASCADE_BYTES {
                let _ = self.stop_or_delete(draft, records, child, record.desired_state);
            }
        }
    }

    fn check_actions(
        &self,
        records: &Records,
        origin: &RecordOrigin,
        actions: &[ChildAction],
    ) -> Result<(), Rejection> {
        let mut bytes = 0;
        for action in actions.iter().cloned() {
            let child_json = match action {
                ChildAction::Submit(mut spec) | ChildAction::Resume(_, mut spec) => {
                    self.check_submit(records, origin, &mut spec)?;
                    spec.take_experiment()
                        .map(|it| self.check_experiment(records, origin, &it))
                        .transpose()?;
                    serde_json::to_vec(&spec)
                }
                ChildAction::Apply(apply) => {
                    permissions::check_step_allowed(
                        &records.scoped_to_project(origin.project()),
                        &apply,
                    )?;
                    serde_json::to_vec(&self.admit_within_limits(records, origin, apply)?.1)
                }
                ChildAction::ApplyUnowned(apply) => {
                    permissions::check_step_allowed(
                        &records.scoped_to_project(origin.project()),
                        &apply,
                    )?;
                    serde_json::to_vec(
                        &self.admit_within_limits(records, &origin.without_parent(), apply)?.1,
                    )
                }
                ChildAction::Stop(child) if records.get_live(&child.kind, &child.id).is_some() => {
                    continue;
                }
                ChildAction::Stop(_) | ChildAction::Delete(_) => {
                    records.check_archive_available()?;
                    continue;
                }
            };
            bytes += child_json.map_or(0, |json| json.len());
        }

        if bytes > MAX_SPEC_BYTES {
            let message =
                format!("its new children have {bytes} bytes, expected at most {MAX_SPEC_BYTES}");
            return Err(Rejection::Invalid(message));
        }
        Ok(())
    }

    fn execute_action(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        origin: &RecordOrigin,
        action: ChildAction,
    ) -> RecordResult {
        match action {
            ChildAction::Submit(spec) => self.submit(draft, records, origin, spec),
            ChildAction::Apply(apply) => self.apply(draft, records, origin, apply),
            ChildAction::ApplyUnowned(apply) => {
                self.apply(draft, records, &origin.without_parent(), apply)
            }
            ChildAction::Resume(child, mut spec) => {
                spec.add_ignored_settings(origin.ignored_settings.clone());
                let finished_workload =
                    self.find_workload(records, &child.kind, &format!("@{}", child.id))?;
                let allow_changed_data = false;
                self.requeue(draft, records, &finished_workload, Some(spec), allow_changed_data)
            }
            ChildAction::Stop(child) => {
                self.stop_or_delete(draft, records, child, DesiredState::Stopped)
            }
            ChildAction::Delete(child) => {
                self.stop_or_delete(draft, records, child, DesiredState::Deleted)
            }
        }
    }

    fn write_record(&mut self, draft: &mut DecisionBuilder, key: &RecordKey, record: &AnyRecord) {
        if !WorkloadSpec::KINDS.contains(&key.kind.as_str()) {
            self.reconcile_tracker.link_to_parent(key.clone(), record.parent.as_ref());
            draft.put(key.clone(), record);
        } else if let Ok(workload) = convert::<WorkloadRecord<WorkloadSpec>>(record) {
            self.write_workload_without_history(draft, workload);
        }
    }
}

/// Marks a new record's version number as used and returns it, if the record has one.
fn mark_version_used(
    draft: &mut DecisionBuilder,
    records: &Records,
    record: &AnyRecord,
) -> Option<u32> {
    let id = record.id.parse::<ModelId>().ok().filter(|_| record.revision == 1)?;
    let version = id.version?;
    let (key, name_record) = names::version_counter_update(records, &id);
    draft.put(key, &name_record);
    Some(version)
}

fn find_kind(name: &str) -> Result<&'static dyn AnyKind, Rejection> {
    kinds::by_name(name).ok_or_else(|| {
        let kind_names: Vec<&str> = KINDS.iter().map(|kind| kind.name()).collect();
        Rejection::Invalid(format!(
            "there is no kind `{name:.80}`: expected one of {}",
            kind_names.join(", ")
        ))
    })
}

fn read_record(
    records: &Records,
    key: &RecordKey,
) -> Result<(&'static dyn AnyKind, AnyRecord), Rejection> {
    let kind = find_kind(&key.kind)?;
    match records.read(&key.kind, &key.id) {
        Ok(Some((_, record))) => Ok((kind, record)),
        Ok(None) => Err(Rejection::NotFound(format!("no {} `{}`", key.kind, key.id))),
        Err(error) => Err(Rejection::Conflict(error.to_string())),
    }
}

pub(super) fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), Rejection> {
    // Measure the tags as stored: JSON needs up to six bytes for a control character.
    let sizes = || tags.iter().map(|tag| json!(tag).to_string().len());
    let violation = match (sizes().max().unwrap_or(0), sizes().sum::<usize>()) {
        _ if tags.len() > MAX_TAGS => format!("{} tags", tags.len()),
        _ if tags.contains_key("") => "a tag without a name".to_owned(),
        (largest_bytes, _) if largest_bytes > MAX_TAG_BYTES => {
            format!("a tag of {largest_bytes} bytes")
        }
        (_, total_bytes) if total_bytes > MAX_TOTAL_TAG_BYTES => format!("{total_bytes} bytes"),
        _ => return Ok(()),
    };

    Err(Rejection::Invalid(format!(
        "a record can have up to {MAX_TAGS} tags, each with a name and at most {MAX_TAG_BYTES} \
         bytes, and {MAX_TOTAL_TAG_BYTES} bytes in total; found {violation}"
    )))
}
