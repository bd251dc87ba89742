//! Handles reports from workers and their tasks. Checkpoints and models are committed to
//! records; other reports update the leader's view of the workers.
//!
//! A *generation* is one incarnation of a workload's *gang* (its set of processes). Reports from
//! older generations are ignored. Workers resend unacknowledged reports, so any report may arrive
//! twice.
//!
//! A *command* is a workload that runs a user program. A *spare* is a standby process that may
//! later become a rank.

use std::collections::BTreeMap;

use api::ids::{Name, Rank, TaskId};
use api::protocol::events::{JobEvent, ModelArtifact};
use api::protocol::session::{RankMessage, RankReport, TaskEvent, WorkerMessage};
use api::records::JobStatus;
use api::spec::WorkloadSpec;
use api::spec::command::PROGRAM_FINGERPRINT;
use api::tracking::Dataset;

use super::Leader;
use super::gang::FailureReport;
use super::index::Workload;
use crate::draft::DecisionBuilder;
use crate::records::Records;
use crate::text::truncate_for_record;

/// Maximum length of a manifest or model key reported by a rank. This matches S3's limit.
pub(super) const MAX_KEY_BYTES: usize = 1_024;
/// Limit on the metrics in a model or checkpoint record. An algorithm typically reports a handful.
const MAX_METRICS: usize = 256;

/// The sender of a report.
struct ReportSender<'a> {
    worker: &'a Name,
    task: &'a TaskId,
    /// The task's rank in the current generation.
    rank: Rank,
    /// Whether the report belongs to the current generation.
    is_current: bool,
}

impl Leader {
    /// Handles a message from a worker. Returns true if it changed something that may unblock
    /// workloads.
    pub(super) fn handle_worker_message(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        worker: &Name,
        message: WorkerMessage,
    ) -> bool {
        match message {
            WorkerMessage::Task { task, event } => {
                return self.handle_task_event(draft, records, worker, &task, event);
            }
            // Ignore the message's `deadline_ms`: the worker itself stops its tasks in time.
            WorkerMessage::Leaving { cause, scope, .. } => {
                self.handle_worker_leaving(draft, worker, scope, &cause);
            }
            WorkerMessage::Staying => self.workers.mark_staying(draft, worker),
            WorkerMessage::Checked { request, failures: failed_checks } => {
                return self.handle_health_check_result(draft, worker, request, &failed_checks);
            }
            // A heartbeat only renews the worker's liveness lease, which happened on receipt. The
            // caller handles the other messages. `Flight` lists a rank's recent collectives.
            WorkerMessage::Heartbeat
            | WorkerMessage::Logs { .. }
            | WorkerMessage::Flight { .. }
            | WorkerMessage::Profile { .. }
            | WorkerMessage::Stacks { .. }
            | WorkerMessage::Offloaded { .. }
            | WorkerMessage::Uploaded { .. }
            | WorkerMessage::Examined { .. }
            | WorkerMessage::Hello(_) => return false,
        }
        true
    }

    fn handle_task_event(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        worker: &Name,
        task: &TaskId,
        event: TaskEvent,
    ) -> bool {
        let now = self.now;
        let (generation, report) = match event {
            TaskEvent::Exited { cause, is_uploading, setup_failure } => {
                let state = self.workers.remove_exited_task(worker, task, is_uploading, now);
                if let Some(kind) = setup_failure {
                    self.handle_setup_failure(draft, worker, task, kind, &cause);
                }
                self.handle_task_exit(draft, worker, task, state, cause);
                return true;
            }
            TaskEvent::Saved { checkpoint } => {
                self.workers.mark_uploads_finished(worker, task);
                if let Some((command, checkpoint)) =
                    self.index.get(&task.workload).cloned().zip(checkpoint)
                {
                    self.handle_checkpoint(draft, records, &command, Rank(0), checkpoint);
                }
                return true;
            }
            TaskEvent::Started { is_set_up, .. } => {
                if is_set_up {
                    self.handle_setup_success(draft, worker, task);
                }
                self.workers.mark_task_started(worker, task);
                // Advance a command right away, so that it is marked as running even if it exits
                // before the next tick.
                let workload = self.index.get(&task.workload);
                return workload.is_some_and(|it| matches!(it.spec, WorkloadSpec::Command(_)));
            }
            TaskEvent::Report { generation, report } => (generation, report),
        };

        let metrics_event = match report {
            RankReport::Step(metrics) => JobEvent::Step(metrics),
            RankReport::Evaluation(evaluation) => JobEvent::Evaluation(evaluation),
            RankReport::Busy { activity } => {
                let gang = self.gangs.get_mut(&task.workload);
                if let Some(gang) = gang.filter(|gang| gang.generation == generation) {
                    gang.progress_monitor.record_busy(now, activity);
                }
                return false;
            }
            RankReport::Ready { fingerprint } => {
                self.handle_spare_ready(draft, worker, task, fingerprint);
                return true;
            }
            RankReport::HardwareError { message } => {
                self.workers.record_hardware_error(worker, task, &message, now);
                return false;
            }
            report => {
                let rank_message = RankMessage { generation, report };
                self.handle_rank_report(draft, records, worker, task, rank_message);
                return true;
            }
        };

        let is_current = self.index.get(&task.workload).is_some_and(|workload| {
            workload.generation() == generation && workload.placement_of(worker, task).is_some()
        });
        if is_current {
            if let Some(gang) = self.gangs.get_mut(&task.workload) {
                gang.progress_monitor.record_progress(now);
                if let JobEvent::Step(metrics) = &metrics_event {
                    gang.pending_stats.step(metrics.step, &metrics.time, now);
                    gang.pending_stats.gpu.clone_from(&metrics.gpu);
                    gang.progress_monitor.track_straggler(metrics, now);
                    let values =
                        [("train:loss", metrics.loss), ("train:accuracy", metrics.accuracy)];
                    gang.pending_stats.metrics.extend(
                        values
                            .into_iter()
                            .filter_map(|(name, value)| Some((name.to_owned(), value?))),
                    );
                } else if let JobEvent::Evaluation(evaluation) = &metrics_event {
                    gang.pending_stats
                        .metrics
                        .extend(evaluation.metrics.clone().into_iter().take(MAX_METRICS));
                }
            }
            draft.publish(&task.workload, metrics_event);
        }
        false
    }

    /// Identifies the sender of a non-metric report, and applies the report unless it is stale.
    fn handle_rank_report(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        worker: &Name,
        task: &TaskId,
        RankMessage { generation, report }: RankMessage,
    ) {
        if self.gangs.get(&task.workload).is_some_and(|gang| gang.has_spare(task)) {
            if let RankReport::Failed { message, .. } = report {
                self.handle_spare_error(task, &message);
            }
            return;
        }

        if let Some(gang) = self.gangs.get_mut(&task.workload) {
            gang.has_saved |= matches!(report, RankReport::Checkpoint(_) | RankReport::Progressed);
        }

        let workload = self.index.get(&task.workload).cloned();
        let command = workload.filter(|it| matches!(it.spec, WorkloadSpec::Command(_)));
        // Any worker of a command may complete a checkpoint, even for a process that is no longer a
        // rank.
        if let (Some(command), RankReport::Checkpoint(checkpoint)) = (&command, &report) {
            return self.handle_checkpoint(draft, records, command, Rank(0), checkpoint.clone());
        }

        // Accept a warning from an exited process whose files are still uploading. It may say that
        // the process's checkpoint was lost.
        if let (Some(command), RankReport::Warning { text }) = (&command, &report)
            && self.workers.get(worker).is_some_and(|host| host.pending_uploads.contains_key(task))
        {
            return self.record_warning(draft, command, text);
        }

        let Some(rank) = self.rank_of(worker, task) else {
            self.workers.kill_unknown_task(draft, worker, task);
            return draft.explain_inaction(format!(
                "ignored a report of {task}, which is not a current task"
            ));
        };

        // Only training ranks are told about new generations. Other tasks keep reporting their
        // original generation, which must not count as stale.
        let current_generation = match self.index.get(&task.workload) {
            Some(workload) if workload.is_process_group() => workload.generation(),
            _ if command.is_some() => generation,
            _ => task.generation,
        };
        let sender =
            ReportSender { worker, task, rank, is_current: generation == current_generation };
        if !sender.is_current {
            match report {
                // Process failures and the results of training rules apply in any generation.
                RankReport::Failed { .. } | RankReport::RulesEvaluated { .. } => {}
                RankReport::ProvenanceDetected { .. } | RankReport::Warning { .. }
                    if command.is_some() => {}
                // The process has left its training loop, so it will not join the new generation.
                // The other ranks would wait for it forever, so restart them all.
                RankReport::Released { .. } | RankReport::Stopped { .. } if command.is_some() => {
                    if let Some(job) = command.as_ref().and_then(Workload::as_job) {
                        self.restart_all_processes(draft, job);
                    }
                    return;
                }
                // A process still holds its state after being ordered to join a later generation.
                RankReport::Running { .. } => {
                    self.workers.mark_task_holds_state(worker, task);
                    return;
                }
                _ => {
                    let text = format!(
                        "ignored a report of {task} from {generation}, now {current_generation}"
                    );
                    return draft.explain_inaction(text);
                }
            }
        }

        self.apply_rank_report(draft, records, &sender, report);
    }

    /// Stores a warning unless it is known: every rank and every restart may send the same one.
    fn record_warning(&mut self, draft: &mut DecisionBuilder, workload: &Workload, text: &str) {
        let Some(printed) = text.strip_prefix(RankReport::PRINTED_WARNING_PREFIX) else {
            if workload.status.warning.is_none() {
                self.update_status(draft, workload, |status| {
                    status.warning = Some(text.to_owned())
                });
            }
            return;
        };

        let printed = truncate_for_record(printed);
        let known = &workload.status.printed_warnings;
        if known.len() < JobStatus::MAX_PRINTED_WARNINGS && !known.contains(&printed) {
            self.update_status(draft, workload, |status| status.printed_warnings.push(printed));
        }
    }

    fn apply_rank_report(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        sender: &ReportSender<'_>,
        report: RankReport,
    ) {
        let now = self.now;
        let ReportSender { worker, task, rank, is_current } = *sender;
        let workload = self.index.get(&task.workload).cloned();
        let job = workload.as_ref().and_then(Workload::as_job);

        match report {
            RankReport::Listening { address, fingerprint } => {
                // A listening process shows that setup succeeded, except for a command, whose
                // worker reports that separately.
                if workload.as_ref().is_some_and(|it| !matches!(it.spec, WorkloadSpec::Command(_)))
                {
                    self.handle_setup_success(draft, worker, task);
                }
                if let Some(command) =
                    workload.as_ref().filter(|_| fingerprint == PROGRAM_FINGERPRINT)
                {
                    // This fingerprint means that a user's program is listening for its peers. From
                    // now on, manage its processes like the ranks of a training job.
                    self.promote_to_ranks(draft, command);
                }
                self.workers.mark_task_listening(worker, task, address, fingerprint);
            }
            RankReport::Running { step } => self.workers.mark_task_running(worker, task, step),
            RankReport::Data { channels } => {
                if let Some(job) = workload.as_ref().filter(|job| job.status.data != channels) {
                    self.update_status(draft, job, |status| status.data = channels);
                }
            }
            RankReport::ProvenanceDetected { provenance, datasets } => {
                let Some(workload) = &workload else { return };
                let mut merged_provenance = workload.status.provenance.clone();
                merged_provenance.update(*provenance);
                let datasets = merge_channels(workload.status.tracking.datasets.clone(), datasets);
                let status = &workload.status;
                if (&merged_provenance, &datasets)
                    != (&status.provenance, &status.tracking.datasets)
                {
                    self.update_status(draft, workload, |status| {
                        status.provenance = merged_provenance;
                        status.tracking.datasets = datasets;
                    });
                }
            }
            RankReport::Paused { .. } => self.workers.mark_task_paused(worker, task),
            RankReport::Broken { step, message, culprit_rank: blamed_rank } => {
                if step.is_some() {
                    self.workers.mark_task_holds_state(worker, task);
                }
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    let report = FailureReport {
                        message,
                        retryable: true,
                        blamed_rank,
                        is_alive: true,
                        ..FailureReport::default()
                    };
                    gang.record_failure(rank, worker, report, now);
                }
            }
            RankReport::Stopped { step, cause } => {
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    gang.stop_cause.get_or_insert(cause);
                }
                draft.explain_inaction(format!("{task} stopped at step {}", step.0));
            }
            RankReport::Failed {
                message,
                retryable,
                culprit_rank: blamed_rank,
                damaged_checkpoint: damaged_step,
                out_of_gpu_memory,
            } => {
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    // Rank numbers differ between generations.
                    let blamed_rank = blamed_rank.filter(|_| is_current);
                    let report = FailureReport {
                        message,
                        retryable,
                        blamed_rank,
                        damaged_step,
                        out_of_gpu_memory,
                        ..FailureReport::default()
                    };
                    gang.record_failure(rank, worker, report, now);
                }
            }
            RankReport::Checkpoint(checkpoint) => {
                if let Some(job) = job {
                    self.handle_checkpoint(draft, records, &job, rank, checkpoint);
                }
            }
            RankReport::Released { step } => {
                if let Some(job) =
                    job.filter(|job| job.is_user_program() && job.phase().is_active())
                {
                    self.handle_training_loop_end(draft, job, step);
                }
            }
            // `Progressed` means that a checkpoint file was saved. Only plain commands need it,
            // because workloads managed as training jobs send more precise progress reports.
            RankReport::Progressed if job.is_some() => {}
            RankReport::Progressed => {
                if let Some(command) = workload.as_ref().filter(|it| it.status.failures > 0) {
                    self.update_status(draft, command, |status| status.failures = 0);
                }
            }
            RankReport::FittingSizes { sizes } => {
                if let Some(command) = &workload {
                    self.record_fitting_sizes(draft, command, &sizes);
                }
            }
            RankReport::Measured { metrics } => {
                if let Some(workload) =
                    workload.as_ref().filter(|it| it.spec.kind() == api::records::KIND_REPLICAS)
                {
                    self.count_replica_requests(
                        workload,
                        metrics.get("requests").copied().unwrap_or(0.0),
                    );
                    self.reconcile_tracker.record_observation(&workload.key(), now, metrics);
                } else if let Some(workload) = &workload {
                    let split_metrics = api::metrics::split_non_finite(
                        metrics.into_iter().take(MAX_METRICS).collect(),
                    );
                    self.update_status(draft, workload, |status| {
                        (status.metrics, status.non_finite_metrics) = split_metrics;
                    });
                }
            }
            RankReport::TransformProgress(progress) => {
                self.handle_setup_success(draft, worker, task);
                let Some(command) = &workload else { return };
                let mut progress_by_rank = command.status.progress.clone();
                let index = rank.0 as usize;
                progress_by_rank.resize(progress_by_rank.len().max(index + 1), Default::default());
                if !progress_by_rank[index].is_finished && progress_by_rank[index] != progress {
                    progress_by_rank[index] = progress;
                    self.update_status(draft, command, |status| {
                        status.progress = progress_by_rank;
                        // Reset both counters if any records were sent. A batch transform gives up
                        // only after repeated failures with no progress in between.
                        status.failures *= u32::from(progress.records_sent == 0);
                        status.retries_used *= u32::from(progress.records_sent == 0);
                    });
                }
            }
            RankReport::Warning { text } => {
                if let Some(workload) = &workload {
                    self.record_warning(draft, workload, &text);
                }
            }
            RankReport::RulesEvaluated { verdicts, milestones } => {
                if let Some(workload) = &workload {
                    self.record_verdicts(draft, workload, rank, verdicts, milestones);
                }
            }
            RankReport::Finished(model) => {
                if let Some(workload) = &workload {
                    self.record_finished_model(draft, records, workload, rank, model);
                }
            }
            // These reports are handled in `handle_task_event` or by the worker.
            RankReport::Step(_)
            | RankReport::Evaluation(_)
            | RankReport::Points(_)
            | RankReport::Busy { .. }
            | RankReport::Ready { .. }
            | RankReport::HardwareError { .. }
            | RankReport::Flight { .. }
            | RankReport::Profile { .. }
            | RankReport::Stacks { .. } => {}
        }
    }

    /// Records the finished model under the workload's name.
    fn record_finished_model(
        &mut self,
        draft: &mut DecisionBuilder,
        records: &Records,
        job: &Workload,
        rank: Rank,
        model: ModelArtifact,
    ) {
        // `job` is either a built-in training job or a command. For a built-in job, rank 0 reports
        // the model. For a command, the last process on each host does, whatever its rank.
        let is_command = matches!(job.spec, WorkloadSpec::Command(_));
        if rank != Rank(0) && !is_command || model.key.len() > MAX_KEY_BYTES {
            let text =
                format!("refused a model of `{}`: expected a short key, from rank 0", job.id);
            return draft.explain_inaction(text);
        }

        let model = ModelArtifact { metrics: sanitize_metrics(model.metrics), ..model };
        if job.status.model.as_ref() == Some(&model) {
            return draft
                .explain_inaction(format!("the model of `{}` is already recorded", job.id));
        }

        if is_command {
            // A command's model is registered once all processes have succeeded. Until then, each
            // host reports a size for the model, and the largest one is kept.
            let recorded_model = job.status.model.as_ref();
            if recorded_model.is_none_or(|recorded_model| {
                recorded_model.key != model.key || recorded_model.bytes < model.bytes
            }) {
                self.update_status(draft, job, |status| status.model = Some(model));
            }
            return;
        }

        let version = self.register_model_version(draft, records, job, model.clone());
        self.update_status(draft, job, |status| {
            status.reason = "the model is saved; waiting for the processes to exit".into();
            status.model = Some(model);
            status.model_version = version;
        });
    }
}

/// Adds the data channels that a worker reported. If a channel changes between generations, its
/// first and last digests are retained.
fn merge_channels(mut datasets: Vec<Dataset>, reported_channels: Vec<Dataset>) -> Vec<Dataset> {
    for channel in reported_channels {
        let is_same_channel =
            |it: &Dataset| it.name == channel.name && it.digest_coverage().is_some();
        let matching_indices: Vec<usize> =
            (0..datasets.len()).filter(|index| is_same_channel(&datasets[*index])).collect();
        match matching_indices[..] {
            [] => datasets.push(channel),
            [.., last] if channel.digest.is_empty() || datasets[last] == channel => {}
            [first, _] if datasets[first] == channel => {}
            [only] if !datasets[only].digest.is_empty() => datasets.push(channel),
            [.., last] => datasets[last] = channel,
        }
    }
    datasets
}

/// Drops non-finite values, which JSON cannot represent and which would make the record unreadable.
/// Also truncates to `MAX_METRICS`.
pub(super) fn sanitize_metrics(mut metrics: BTreeMap<String, f64>) -> BTreeMap<String, f64> {
    metrics.retain(|_, value| value.is_finite());
    while metrics.len() > MAX_METRICS {
        metrics.pop_last();
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_keeps_its_first_and_its_last_digest() {
        let merged_digests = |reported_digests: &str| {
            let channel = |digest: &str| Dataset {
                digest: digest.replace('?', ""),
                ..Dataset::from_channel("train", "file:///a", None)
            };
            let logged_dataset =
                Dataset { name: "train".into(), digest: "x".into(), ..Dataset::default() };
            let datasets = merge_channels(
                vec![logged_dataset],
                reported_digests.split(' ').map(channel).collect(),
            );
            Vec::from_iter(datasets.into_iter().map(|data| data.digest)).join(" ")
        };

        // `?` is an unknown digest. `x` belongs to a logged dataset, which is left alone.
        let reported_digests = ["a a ?", "? ? a", "a b b", "a b c ?"];
        assert_eq!(reported_digests.map(merged_digests), ["x a", "x a", "x a b", "x a c"]);
    }
}
