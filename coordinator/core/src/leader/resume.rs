//! Resumes a finished workload, optionally with a new specification.

use api::job::Determinism;
use api::records::{DesiredState, KIND_CHECKPOINT, KIND_JOB, Phase, RecordRef};
use api::spec::WorkloadSpec;
use api::spec::address;
use api::spec::command::KIND_COMMAND;
use api::{JobSpec, fingerprint};

use super::Leader;
use super::archive::{required_record_keys, restore_from_archive};
use super::client::{CommandResult, RecordOrigin, managing_kind};
use super::index::Workload;
use super::policy::validate_and_resolve_spec;
use super::time_limits::reset_limits;
use crate::decision::Rejection;
use crate::draft::DecisionBuilder;
use crate::kinds::{self, Envelope};
use crate::permissions;
use crate::records::Records;

impl Leader {
    pub(super) fn resume(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        name: &str,
        spec: Option<WorkloadSpec>,
        allow_changed_data: bool,
    ) -> CommandResult {
        let find_command =
            |not_found| self.find_workload(records, KIND_COMMAND, name).map_err(|_| not_found);
        let workload = self.find_workload(records, KIND_JOB, name).or_else(find_command)?;
        let kind = workload.spec.kind();
        let reject = |message: String| Err(Rejection::Conflict(message));

        if let Some(manager_kind) = managing_kind(&workload) {
            let name = &workload.name;
            return reject(format!(
                "`{name}` is a {manager_kind}: `cluster {manager_kind} {name}` starts it"
            ));
        }

        match workload.phase() {
            Phase::Stopped | Phase::Failed => {}
            Phase::Succeeded if spec.is_some() => {}
            Phase::Succeeded => {
                let hint = match kind {
                    KIND_JOB => {
                        "; `--set stop.max_steps=N` trains it further, if the step limit ended it"
                    }
                    _ => "",
                };
                return reject(format!("{kind} `{name}` has already succeeded{hint}"));
            }
            Phase::Stopping => {
                return reject(format!(
                    "{kind} `{name}` is still stopping: try again when it is stopped"
                ));
            }
            phase @ (Phase::Queued | Phase::Starting | Phase::Running) => {
                return reject(format!(
                    "{kind} `{name}` does not need to be resumed: it is {phase}"
                ));
            }
        }

        if let Some(newer_workload) =
            self.find_live_workload(records, workload.spec.kind(), &workload.name)
        {
            return reject(format!(
                "`{}`, a newer {kind} of the same name, is {}: stop it first, or wait for it to finish",
                newer_workload.id,
                newer_workload.phase()
            ));
        }

        if let Some(RecordRef { kind, id }) = &workload.parent
            && let Ok(Some((_, parent))) = records.read::<Envelope>(kind, id)
            && parent.desired_state != DesiredState::Running
        {
            return reject(format!(
                "`{name}` belongs to {kind} `{id}`, which is stopped and would stop it again: resume that first"
            ));
        }

        self.requeue(draft, records, &workload, spec, allow_changed_data)
    }

    /// Queues a finished workload again, optionally with a new spec.
    pub(super) fn requeue(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        workload: &Workload,
        spec: Option<WorkloadSpec>,
        allow_changed_data: bool,
    ) -> CommandResult {
        let kind = workload.spec.kind();
        let name = &workload.name;
        let reject = |message: String| Err(Rejection::Conflict(message));
        // No record is added, so pass no kind, which skips the per-kind limit.
        self.check_record_limits(records, "")?;

        let mut record = self.record_with_current_usage(workload);
        if let Some(mut spec) = spec {
            validate_and_resolve_spec(&records.scoped_to_project(workload.project()), &mut spec)?;
            permissions::check_references(records, workload.project(), None, kind, &|| {
                address::collect_addresses(&spec)
            })?;
            if (spec.kind(), spec.name()) != (kind, &workload.name) {
                return Err(Rejection::Invalid("the updated job has a different name".into()));
            }

            let trained_steps =
                record.status.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.step.0);
            if let WorkloadSpec::Job(job) = &spec {
                // With another `[output]`, writing the model again is enough reason to resume.
                let changes_output =
                    matches!(&record.spec, WorkloadSpec::Job(old) if old.output != job.output);
                let min_steps = trained_steps.saturating_add(u64::from(!changes_output));
                if let Some(steps) = job.stop.max_steps.filter(|steps| *steps < min_steps) {
                    return reject(format!(
                        "`{name}` has trained {trained_steps} steps already: stop.max_steps = {steps} must be higher"
                    ));
                }

                if let WorkloadSpec::Job(previous_spec) = &record.spec {
                    check_gradient_precision(workload, previous_spec, job)?;
                    check_return_to_strict(workload, previous_spec, job)?;

                    let old = &previous_spec.resources;
                    let new = &job.resources;
                    // A failed job is exempt, because the user may be restoring the device or
                    // precision that it started with.
                    let must_keep_bits = job.parallel.determinism == Determinism::Strict
                        && record.status.fingerprint.is_some()
                        && record.status.phase != Phase::Failed;
                    if must_keep_bits && (old.device, old.precision) != (new.device, new.precision)
                    {
                        return reject(format!(
                            "`{name}` started with a different resources.device or \
                             resources.precision, so the result would not be bit-identical: keep \
                             them, or set parallel.determinism = \"relaxed\""
                        ));
                    }

                    // Apply only the tags that changed in the job file, to preserve edits made with
                    // `cluster tag`.
                    record.tags.retain(|key, _| {
                        job.tags.contains_key(key) || !previous_spec.tags.contains_key(key)
                    });
                    let changed_tags = job
                        .tags
                        .iter()
                        .filter(|(key, new)| previous_spec.tags.get(*key) != Some(new));
                    record.tags.extend(changed_tags.map(|(key, new)| (key.clone(), new.clone())));
                }
            }

            if let Some(title) = spec.take_experiment() {
                let tracking = &mut record.status.tracking;
                self.join_experiment(
                    draft,
                    records,
                    &RecordOrigin::from_workload(workload),
                    &title,
                    tracking,
                )?;
            }

            record.ignored_settings = RecordOrigin::default().ignored_settings_of(&spec);
            record.spec = spec;
        }

        if let Some(parent) = &workload.parent {
            (kinds::hooks_for(&parent.kind).on_child_resumed)(records, parent, &mut record.spec);
        }

        self.scheduler.check_quota(workload.project(), &record.spec, None)?;

        let status = &mut record.status;
        status.phase = Phase::Queued;
        status.reason = "resumed".into();
        status.failures = 0;
        status.flat_collectives = false;
        status.allow_unverified_data = allow_changed_data && kind == KIND_JOB;
        status.retries_used = 0;
        // The user may have changed the program.
        status.fitting_sizes.clear();
        if kind == KIND_COMMAND {
            status.generation_at_resume = status.generation;
        }
        status.stop_requested = false;
        status.pending_failure = None;
        status.ended_ms = None;
        status.publish_outcome = None;
        // The resumed run registers a new model version.
        status.model = None;
        status.model_version = None;
        reset_limits(&mut record, self.now);

        let checkpoints =
            records.list_archived(KIND_CHECKPOINT, &format!("{}/", workload.id), usize::MAX);
        restore_from_archive(
            draft,
            records,
            checkpoints.into_iter().map(|(key, _)| key).chain(required_record_keys(&workload.spec)),
        );
        self.write_workload(draft, record);
        Ok(workload.key())
    }
}

/// Refuses a return to strict determinism if the job has left its first device or precision.
fn check_return_to_strict(
    workload: &Workload,
    previous_spec: &JobSpec,
    new_spec: &JobSpec,
) -> Result<(), Rejection> {
    let returns_to_strict = previous_spec.parallel.determinism != Determinism::Strict
        && new_spec.parallel.determinism == Determinism::Strict;
    let first_fingerprint = workload.status.fingerprint.as_deref().filter(|_| returns_to_strict);
    let Some(first) = first_fingerprint.and_then(fingerprint::device_and_precision) else {
        return Ok(());
    };

    let differs = |spec: &JobSpec| (spec.resources.device, spec.resources.precision) != first;
    // A failed job may not have trained with the changed settings.
    let has_changed = differs(previous_spec) && workload.phase() != Phase::Failed;
    if has_changed || differs(new_spec) {
        return Err(Rejection::Conflict(format!(
            "`{}` started with resources.device = \"{}\" and resources.precision = \"{}\" and has \
             not kept them, so the result cannot be bit-identical: keep parallel.determinism = \
             \"relaxed\"",
            workload.name, first.0, first.1
        )));
    }
    Ok(())
}

/// Refuses strict determinism unless the job has kept the gradient precision that it started with.
fn check_gradient_precision(
    workload: &Workload,
    previous_spec: &JobSpec,
    new_spec: &JobSpec,
) -> Result<(), Rejection> {
    let Some(first_fingerprint) = &workload.status.fingerprint else { return Ok(()) };
    if new_spec.parallel.determinism != Determinism::Strict {
        return Ok(());
    }

    let first_precision = fingerprint::gradient_precision(first_fingerprint);
    let has_changed = previous_spec.parallel.gradient_precision != first_precision;
    let would_change = new_spec.parallel.gradient_precision != first_precision;
    // A failed job may not have trained with the changed precision.
    let may_restore = workload.phase() == Phase::Failed && !would_change;

    let name = &workload.name;
    if has_changed && !may_restore {
        return Err(Rejection::Conflict(format!(
            "`{name}` has changed its parallel.gradient_precision since it started, so the result \
             cannot be bit-identical: keep parallel.determinism = \"relaxed\""
        )));
    }
    if would_change {
        return Err(Rejection::Conflict(format!(
            "`{name}` started with a different parallel.gradient_precision, so the result would \
             not be bit-identical: keep it, or set parallel.determinism = \"relaxed\""
        )));
    }
    Ok(())
}
