//! What workers and tasks report. Checkpoints and models are recorded here; everything else updates what the
//! leader knows of the workers. Reports of older generations are ignored.
//!
//! Workers repeat what was not acknowledged, so every report may come twice.

use std::collections::BTreeMap;

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::protocol::events::{CheckpointFact, JobEvent, ModelFact};
use api::protocol::session::{RankLine, RankReport, TaskEvent, WorkerMessage};
use api::records::{CheckpointRecord, KIND_CHECKPOINT, Phase};
use api::spec::Spec;
use api::spec::command::PROGRAM_FINGERPRINT;
use api::tracking::Dataset;

use super::Leader;
use super::gang::FailureReport;
use super::index::Workload;
use super::retain::surplus_checkpoints;
use crate::decision::Millis;
use crate::draft::Draft;
use crate::records::Records;
use crate::retention::{oldest_open, policy};
use crate::transaction::RecordKey;

/// Longest key of a manifest or model taken from a rank, in bytes: S3's own limit for keys.
const KEY_BYTES_MAX: usize = 1_024;
/// Checkpoints adopted at once, the newest, however many the policy keeps: they are one transaction.
const ADOPTED_MAX: usize = 64;
/// Metrics in a record of a model or checkpoint; an algorithm reports a handful.
const METRICS_MAX: usize = 256;

/// The sender of a report.
struct Sender<'a> {
    worker: &'a Name,
    task: &'a TaskId,
    /// Its rank in the current generation.
    rank: Rank,
    /// Whether it reports as a rank of the current generation.
    is_current: bool,
}

impl Leader {
    /// One message of a worker. True when something changed that may let others go on.
    pub(super) fn message(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        worker: &Name,
        message: WorkerMessage,
    ) -> bool {
        match message {
            WorkerMessage::Task { task, event } => {
                return self.task_event(draft, records, worker, &task, event);
            }
            // The worker itself makes its tasks keep the deadline.
            WorkerMessage::Leaving { cause, scope, .. } => {
                self.leaving(draft, worker, scope, &cause);
            }
            WorkerMessage::Staying => self.workers.staying(draft, worker),
            WorkerMessage::Checked { request, failed } => {
                return self.checked(draft, worker, request, &failed);
            }
            // The lease was renewed already. The caller handles the rest.
            WorkerMessage::Heartbeat
            | WorkerMessage::Logs { .. }
            | WorkerMessage::Flight { .. }
            | WorkerMessage::Stacks { .. }
            | WorkerMessage::Offloaded { .. }
            | WorkerMessage::Uploaded { .. }
            | WorkerMessage::Examined { .. }
            | WorkerMessage::Hello(_) => return false,
        }
        true
    }

    fn task_event(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        worker: &Name,
        task: &TaskId,
        event: TaskEvent,
    ) -> bool {
        let now = self.now;
        let (generation, report) = match event {
            TaskEvent::Exited { cause, saving, setup } => {
                let state = self.workers.task_exited(worker, task, saving, now);
                if let Some(kind) = setup {
                    self.setup_failed(draft, worker, task, kind, &cause);
                }
                self.ended(draft, worker, task, state, cause);
                return true;
            }
            TaskEvent::Saved { fact } => {
                self.workers.task_saved(worker, task);
                if let Some((command, fact)) = self.index.get(&task.workload).cloned().zip(fact) {
                    self.checkpoint(draft, records, &command, Rank(0), fact);
                }
                return true;
            }
            TaskEvent::Started { is_set_up, .. } => {
                if is_set_up {
                    self.setup_succeeded(draft, worker, task);
                }
                self.workers.task_started(worker, task);
                // A command runs from now on, and may end before the next tick.
                let workload = self.index.get(&task.workload);
                return workload.is_some_and(|it| matches!(it.spec, Spec::Command(_)));
            }
            TaskEvent::Report { generation, report } => (generation, report),
        };
        let metrics = match report {
            RankReport::Step(metrics) => JobEvent::Step(metrics),
            RankReport::Evaluation(evaluation) => JobEvent::Evaluation(evaluation),
            RankReport::Busy { what } => {
                let gang = self.gangs.get_mut(&task.workload);
                if let Some(gang) = gang.filter(|gang| gang.generation == generation) {
                    gang.pace.busy(now, what);
                }
                return false;
            }
            RankReport::Ready { fingerprint } => {
                self.spare_ready(draft, worker, task, fingerprint);
                return true;
            }
            report => {
                let line = RankLine { generation, report };
                self.report(draft, records, worker, task, line);
                return true;
            }
        };
        let is_current = self.index.get(&task.workload).is_some_and(|workload| {
            workload.generation() == generation && workload.place_of(worker, task).is_some()
        });
        if is_current {
            if let Some(gang) = self.gangs.get_mut(&task.workload) {
                gang.pace.beat(now);
                if let JobEvent::Step(metrics) = &metrics {
                    gang.unwritten.step(metrics.step, &metrics.time, now);
                    gang.pace.compare(metrics, now);
                    let values =
                        [("train:loss", metrics.loss), ("train:accuracy", metrics.accuracy)];
                    gang.unwritten.metrics.extend(
                        values.into_iter().filter_map(|(name, it)| Some((name.to_owned(), it?))),
                    );
                } else if let JobEvent::Evaluation(found) = &metrics {
                    gang.unwritten
                        .metrics
                        .extend(found.metrics.clone().into_iter().take(METRICS_MAX));
                }
            }
            draft.publish(&task.workload, metrics);
        }
        false
    }

    /// A report that is more than a metric: finds out whose it is and whether it still counts.
    fn report(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        worker: &Name,
        task: &TaskId,
        RankLine { generation, report }: RankLine,
    ) {
        if self.gangs.get(&task.workload).is_some_and(|gang| gang.has_spare(task)) {
            if let RankReport::Failed { message, .. } = report {
                self.spare_failed(task, &message);
            }
            return;
        }
        let found = self.index.get(&task.workload).cloned();
        let command = found.filter(|it| matches!(it.spec, Spec::Command(_)));
        // Any of its workers may complete one, also for a process that is no longer a rank.
        if let (Some(command), RankReport::Checkpoint(fact)) = (&command, &report) {
            return self.checkpoint(draft, records, command, Rank(0), fact.clone());
        }
        // The checkpoint that an ended process has left may be lost.
        if let (Some(command), RankReport::Warning { text }) = (&command, &report)
            && self.workers.get(worker).is_some_and(|host| host.saving.contains_key(task))
        {
            if command.status.warning.is_none() {
                self.change(draft, command, |status| status.warning = Some(text.clone()));
            }
            return;
        }
        let Some(rank) = self.rank_of(worker, task) else {
            self.workers.kill_unknown(draft, worker, task);
            return draft.because(format!("ignored a report of {task}, which is no current task"));
        };
        // Only ranks are told of later generations.
        let current = match self.index.get(&task.workload) {
            Some(workload) if workload.is_group() => workload.generation(),
            _ if command.is_some() => generation,
            _ => task.generation,
        };
        let sender = Sender { worker, task, rank, is_current: generation == current };
        if !sender.is_current {
            match report {
                // That a process ends always counts, and so does what its worker has found.
                RankReport::Failed { .. } | RankReport::Judged { .. } => {}
                RankReport::Found { .. } | RankReport::Warning { .. } if command.is_some() => {}
                // It no longer follows the order to regroup, and the others would wait for it.
                RankReport::Released { .. } | RankReport::Stopped { .. } if command.is_some() => {
                    if let Some(job) = command.as_ref().and_then(Workload::job) {
                        self.start_all_again(draft, job);
                    }
                    return;
                }
                // A process keeps the state that it holds, whatever it was ordered to join since.
                RankReport::Running { .. } => {
                    self.workers.task_holds_state(worker, task);
                    return;
                }
                _ => {
                    let text =
                        format!("ignored a report of {task} from {generation}, now {current}");
                    return draft.because(text);
                }
            }
        }
        self.fact(draft, records, &sender, report);
    }

    fn fact(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        sender: &Sender<'_>,
        report: RankReport,
    ) {
        let now = self.now;
        let Sender { worker, task, rank, is_current } = *sender;
        let workload = self.index.get(&task.workload).cloned();
        let job = workload.as_ref().and_then(Workload::job);
        match report {
            RankReport::Listening { address, fingerprint } => {
                // For a command, only its worker knows whether the host had all that was asked for.
                if workload.as_ref().is_some_and(|it| !matches!(it.spec, Spec::Command(_))) {
                    self.setup_succeeded(draft, worker, task);
                }
                if let Some(command) =
                    workload.as_ref().filter(|_| fingerprint == PROGRAM_FINGERPRINT)
                {
                    self.become_ranks(draft, command);
                }
                self.workers.task_listening(worker, task, address, fingerprint);
            }
            RankReport::Running { step } => self.workers.task_running(worker, task, step),
            RankReport::Data { channels } => {
                if let Some(job) = workload.as_ref().filter(|job| job.status.data != channels) {
                    self.change(draft, job, |status| status.data = channels);
                }
            }
            RankReport::Found { provenance, datasets } => {
                let Some(workload) = &workload else { return };
                let mut found = workload.status.provenance.clone();
                found.update(*provenance);
                let datasets = with_channels(workload.status.tracking.datasets.clone(), datasets);
                let status = &workload.status;
                if (&found, &datasets) != (&status.provenance, &status.tracking.datasets) {
                    self.change(draft, workload, |status| {
                        (status.provenance, status.tracking.datasets) = (found, datasets);
                    });
                }
            }
            RankReport::Paused { .. } => self.workers.task_paused(worker, task),
            RankReport::Broken { step, message, blames } => {
                if step.is_some() {
                    self.workers.task_holds_state(worker, task);
                }
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    let report = FailureReport {
                        message,
                        retryable: true,
                        blames,
                        is_alive: true,
                        ..FailureReport::default()
                    };
                    gang.failed(rank, worker, report, now);
                }
            }
            RankReport::Stopped { step, why } => {
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    gang.stopped.get_or_insert(why);
                }
                draft.because(format!("{task} stopped at step {}", step.0));
            }
            RankReport::Failed { message, retryable, blames, damaged } => {
                if let Some(gang) = self.gangs.get_mut(&task.workload) {
                    // Ranks have other numbers in another generation.
                    let blames = blames.filter(|_| is_current);
                    let report = FailureReport {
                        message,
                        retryable,
                        blames,
                        damaged,
                        ..FailureReport::default()
                    };
                    gang.failed(rank, worker, report, now);
                }
            }
            RankReport::Checkpoint(fact) => {
                if let Some(job) = job {
                    self.checkpoint(draft, records, &job, rank, fact);
                }
            }
            RankReport::Released { step } => {
                if let Some(job) = job.filter(|job| job.is_program() && job.phase().is_active()) {
                    self.loop_ended(draft, job, step);
                }
            }
            // Ranks tell their progress more exactly.
            RankReport::Progressed if job.is_some() => {}
            RankReport::Progressed => {
                if let Some(command) = workload.as_ref().filter(|it| it.status.failures > 0) {
                    self.change(draft, command, |status| status.failures = 0);
                }
            }
            RankReport::Measured { metrics } => {
                if let Some(workload) =
                    workload.as_ref().filter(|it| it.spec.kind() == api::records::KIND_REPLICAS)
                {
                    self.note_requests(workload, metrics.get("requests").copied().unwrap_or(0.0));
                    self.owners.observe(&workload.key(), now, metrics);
                } else if let Some(workload) = &workload {
                    let kept = api::metrics::split(metrics.into_iter().take(METRICS_MAX).collect());
                    self.change(draft, workload, |status| {
                        (status.metrics, status.not_finite) = kept;
                    });
                }
            }
            RankReport::Answered(progress) => {
                self.setup_succeeded(draft, worker, task);
                let Some(command) = &workload else { return };
                let (mut all, at) = (command.status.progress.clone(), rank.0 as usize);
                all.resize(all.len().max(at + 1), Default::default());
                if !all[at].is_last && all[at] != progress {
                    all[at] = progress;
                    self.change(draft, command, |status| {
                        status.progress = all;
                        // Only failures without any progress between them end a transform.
                        status.failures *= u32::from(progress.sent == 0);
                        status.retried *= u32::from(progress.sent == 0);
                    });
                }
            }
            RankReport::Warning { text } => {
                // Every rank may say the same.
                if let Some(workload) = workload.as_ref().filter(|it| it.status.warning.is_none()) {
                    self.change(draft, workload, |status| status.warning = Some(text));
                }
            }
            RankReport::Judged { verdicts, marks } => {
                if let Some(workload) = &workload {
                    self.judged(draft, workload, rank, (verdicts, marks));
                }
            }
            RankReport::Finished(fact) => {
                if let Some(workload) = &workload {
                    self.finished(draft, records, workload, rank, fact);
                }
            }
            // Handled before, or by the worker.
            RankReport::Step(_)
            | RankReport::Evaluation(_)
            | RankReport::Points(_)
            | RankReport::Busy { .. }
            | RankReport::Ready { .. }
            | RankReport::Flight { .. }
            | RankReport::Stacks { .. } => {}
        }
    }

    /// Records a complete checkpoint, from which the job may be resumed. Older ones that the job's policy does
    /// not keep are deleted in the same transaction.
    fn checkpoint(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        job: &Workload,
        rank: Rank,
        fact: CheckpointFact,
    ) {
        let now = self.now;
        let (name, step) = (&job.id, fact.step);
        let fact = CheckpointFact { metrics: finite(fact.metrics), ..fact };
        if let Err(found) = check_checkpoint(job, rank, &fact) {
            return draft.because(format!("refused a checkpoint of `{name}`: {found}"));
        }
        if let Some(newest) = job.status.checkpoint.as_ref().filter(|newest| newest.step >= step) {
            let newest = newest.step.0;
            return draft.because(format!(
                "ignored the checkpoint of `{name}` at step {}: step {newest} is recorded",
                step.0
            ));
        }
        draft.decided(format!("recorded the checkpoint of `{name}` at step {}", step.0));
        // After a damaged checkpoint a job goes back: it makes progress only beyond that one.
        let is_beyond = is_beyond_recorded(records, name, step);
        self.change(draft, job, |status| {
            status.checkpoint = Some(fact.clone());
            status.timeline.add_checkpoint(now.0, step);
            if is_beyond {
                status.failures = 0;
            }
        });
        record_checkpoint(draft, name, &fact, now);
        let surplus = surplus_checkpoints(records, job, std::slice::from_ref(&fact));
        draft.publish(name, JobEvent::Checkpoint(fact));
        if !surplus.is_empty() {
            surplus.into_iter().for_each(|key| draft.delete(key));
            draft.collect_garbage(name);
        }
    }

    /// Records the finished model under the workload's name.
    fn finished(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        job: &Workload,
        rank: Rank,
        fact: ModelFact,
    ) {
        // Any process of a command may be the last one on its host.
        let is_command = matches!(job.spec, Spec::Command(_));
        if rank != Rank(0) && !is_command || fact.key.len() > KEY_BYTES_MAX {
            let text =
                format!("refused a model of `{}`: expected a short key, from rank 0", job.id);
            return draft.because(text);
        }
        let fact = ModelFact { metrics: finite(fact.metrics), ..fact };
        if job.status.model.as_ref() == Some(&fact) {
            return draft.because(format!("the model of `{}` is already recorded", job.id));
        }
        if is_command {
            // It is registered when all processes have succeeded. Its size is that of the largest part.
            let known = job.status.model.as_ref();
            if known.is_none_or(|known| known.key != fact.key || known.bytes < fact.bytes) {
                self.change(draft, job, |status| status.model = Some(fact));
            }
            return;
        }
        let version = self.register(draft, records, job, fact.clone());
        self.change(draft, job, |status| {
            status.reason = "the model is saved; waiting for the processes to end".into();
            status.model = Some(fact);
            status.model_version = version;
        });
    }

    /// The store's answer: complete checkpoints of the generation that has just ended and that no leader has
    /// recorded.
    pub(super) fn adopted(
        &mut self,
        draft: &mut Draft,
        records: &Records,
        name: &Name,
        generation: Generation,
        facts: Vec<CheckpointFact>,
    ) {
        let now = self.now;
        let gang = self.gangs.get(name).filter(|gang| gang.adopt_asked.is_some());
        let is_awaited = gang.is_some_and(|gang| gang.generation == generation);
        let is_waiting =
            |job: &&Workload| is_awaited && job.phase() == Phase::Queued && !job.gang().is_empty();
        let workload = self.index.get(name).filter(is_waiting).cloned();
        let Some(job) = &workload else {
            return draft.because(format!("`{name}` no longer waits for a search of the store"));
        };
        let newest = job.status.checkpoint.as_ref().map(|fact| fact.step);
        let is_new = |fact: &CheckpointFact| {
            check_checkpoint(job, Rank(0), fact).is_ok()
                && newest.is_none_or(|newest| fact.step > newest)
        };
        let mut facts: Vec<CheckpointFact> = facts.into_iter().filter(is_new).collect();
        facts.sort_by_key(|fact| fact.step);
        facts.dedup_by_key(|fact| fact.step);
        let kept = ADOPTED_MAX.min(policy(&job.spec).keep.get() as usize);
        let facts = facts.split_off(facts.len().saturating_sub(kept));
        let surplus = surplus_checkpoints(records, job, &facts);
        let text = facts.last().map(|newest| {
            format!("found a newer checkpoint in the store, at step {}", newest.step.0)
        });
        self.change(draft, job, |status| {
            status.gang.clear();
            if let Some((newest, text)) = facts.last().zip(text.clone()) {
                status.checkpoint = Some(newest.clone());
                status.timeline.add_checkpoint(now.0, newest.step);
                status.reason = text;
                // The job has made progress up to this checkpoint: only the last failure counts.
                status.failures = status.failures.min(1);
            }
        });
        for fact in facts {
            record_checkpoint(draft, name, &fact, now);
            draft.publish(name, JobEvent::Checkpoint(fact));
        }
        surplus.into_iter().for_each(|key| draft.delete(key));
        draft.collect_garbage(name);
        if let Some(text) = text {
            draft.note(name, generation, None, text);
        }
    }
}

/// Adds the data channels that a worker has found. If one changes between generations, its first and its last digest stay.
fn with_channels(mut known: Vec<Dataset>, found: Vec<Dataset>) -> Vec<Dataset> {
    for channel in found {
        let is_same = |it: &Dataset| it.name == channel.name && it.digest_of().is_some();
        let places: Vec<usize> = (0..known.len()).filter(|at| is_same(&known[*at])).collect();
        match places[..] {
            [] => known.push(channel),
            [.., last] if channel.digest.is_empty() || known[last] == channel => {}
            [first, _] if known[first] == channel => {}
            [only] if !known[only].digest.is_empty() => known.push(channel),
            [.., last] => known[last] = channel,
        }
    }
    known
}

/// Whether no checkpoint of the job is recorded at this step or a later one.
fn is_beyond_recorded(records: &Records, job: &Name, step: Step) -> bool {
    let prefix = format!("{job}/");
    let newest = records.live(KIND_CHECKPOINT, &prefix).map(|(key, _)| &key.id).max();
    newest.is_none_or(|newest| *newest < CheckpointRecord::id(job, step))
}

fn check_checkpoint(job: &Workload, rank: Rank, fact: &CheckpointFact) -> Result<(), String> {
    let generation = job.generation();
    if !(oldest_open(&job.spec, &job.status)..=generation).contains(&fact.generation) {
        return Err(format!("found {}, expected {generation}", fact.generation));
    }
    if rank != Rank(0) {
        return Err(format!("found rank {}, expected rank 0", rank.0));
    }
    let length = fact.manifest_key.len().max(fact.manifest_digest.len());
    if length > KEY_BYTES_MAX {
        return Err(format!("found a key of {length} bytes, expected at most {KEY_BYTES_MAX}"));
    }
    Ok(())
}

fn record_checkpoint(draft: &mut Draft, job: &Name, fact: &CheckpointFact, now: Millis) {
    let key = RecordKey::new(KIND_CHECKPOINT, CheckpointRecord::id(job, fact.step));
    let record = CheckpointRecord {
        job: job.clone(),
        fact: fact.clone(),
        committed_ms: now.0,
        damaged: None,
    };
    draft.put(key, &record);
}

/// Without values that JSON cannot contain, which would make the record unreadable.
fn finite(mut metrics: BTreeMap<String, f64>) -> BTreeMap<String, f64> {
    metrics.retain(|_, value| value.is_finite());
    while metrics.len() > METRICS_MAX {
        metrics.pop_last();
    }
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_channel_keeps_its_first_and_its_last_digest() {
        let digests = |reported: &str| {
            let channel = |digest: &str| Dataset {
                digest: digest.replace('?', ""),
                ..Dataset::of_channel("train", "file:///a", None)
            };
            let logged = Dataset { name: "train".into(), digest: "x".into(), ..Dataset::default() };
            let all = with_channels(vec![logged], reported.split(' ').map(channel).collect());
            Vec::from_iter(all.into_iter().map(|data| data.digest)).join(" ")
        };
        let reported = ["a a ?", "? ? a", "a b b", "a b c ?"];
        assert_eq!(reported.map(digests), ["x a", "x a", "x a b", "x a c"]);
    }
}
