//! Formats the leader's decisions and state as the lines of a golden trace.

use std::fmt::Write as _;

use api::protocol::events::JobEvent;
use api::protocol::session::{Assignment, Collectives, CoordinatorMessage, RankOrder};
use api::records::{
    CheckpointRecord, KIND_CHECKPOINT, KIND_JOB, KIND_REPLICAS, Placement, ReplicasRecord, Workload,
};
use api::resources::GrantedResources;
use api::spec::command::{
    CommandAssignment, GROUP_ADDRESS_VARIABLE, GROUP_RANK_VARIABLE, KIND_COMMAND,
};
use coordinator_core::records::{ArchiveHead, KIND_ARCHIVE};
use coordinator_core::spending;
use coordinator_core::{
    Decision, Effect, RecordWrite, Rejection, SessionId, TaskPlacement, TransactionOutcome, kinds,
};
use serde::de::IgnoredAny;

use super::ScriptRunner;
use crate::support::DecisionStep;

impl ScriptRunner {
    pub(super) fn trace_steps(&mut self, steps: &[DecisionStep]) -> Vec<String> {
        let mut lines = Vec::new();
        for step in steps {
            let mut step_lines = self.trace_decision(&step.decision, step.outcome.as_ref());
            if step.is_tick && step_lines.is_empty() {
                continue;
            }
            if step.is_tick {
                step_lines.insert(0, "tick".into());
            }
            lines.extend(step_lines);
        }

        if lines.is_empty() {
            lines.push("(nothing)".into());
        }
        lines
    }

    fn trace_decision(
        &mut self,
        decision: &Decision,
        outcome: Option<&TransactionOutcome>,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        if decision.transaction.is_none()
            && let Some(outcome) = outcome
        {
            lines.push(format!("  answered before: {outcome:?}"));
        }

        if let Some(reason) = &decision.reason {
            lines.push(format!("  because {reason}"));
        }
        if let Some(transaction) = &decision.transaction {
            // Ledger writes are hidden here, because the `cost` command shows them.
            let is_shown = |it: &&RecordWrite| {
                ![spending::KIND_USAGE, spending::KIND_SPENT].contains(&it.key().kind.as_str())
            };
            lines.extend(transaction.writes.iter().filter(is_shown).map(trace_write));
        }

        match &decision.reply {
            Some(Ok(key)) => lines.push(format!("  reply {key}")),
            Some(Err(Rejection::NotFound(text))) => lines.push(format!("  not found: {text}")),
            Some(Err(Rejection::Exists(text) | Rejection::Conflict(text))) => {
                lines.push(format!("  conflict: {text}"))
            }
            Some(Err(Rejection::Invalid(text))) => lines.push(format!("  invalid: {text}")),
            Some(Err(Rejection::Denied(reason))) => lines.push(format!("  denied: {reason}")),
            Some(Err(Rejection::Unavailable(error))) => {
                lines.push(format!("  unavailable: {error}"))
            }
            None => {}
        }

        let effects = decision.effects.iter().filter_map(|effect| self.trace_effect(effect));
        lines.extend(effects.collect::<Vec<_>>());
        lines
    }

    fn worker_name(&self, session: SessionId) -> String {
        let attached_worker = self.worker_sessions.iter().find(|(_, other)| **other == session);
        attached_worker.map_or_else(|| format!("session {session}"), |(worker, _)| worker.clone())
    }

    fn trace_effect(&mut self, effect: &Effect) -> Option<String> {
        let text = match effect {
            Effect::Send { session, message } => {
                let worker = self.worker_name(*session);
                if let CoordinatorMessage::Start { task, .. } = message {
                    self.task_workers.insert(task.clone(), worker.clone());
                }
                if let CoordinatorMessage::Check { request, .. } = message {
                    self.last_check_requests.insert(worker.clone(), *request);
                }
                format!("to {worker}: {}", trace_message(message))
            }
            Effect::CloseSession { session, reason } => {
                let worker = self.worker_name(*session);
                self.worker_sessions.retain(|_, other| other != session);
                format!("close {worker}: {reason}")
            }
            // The traced record write already shows the status.
            Effect::Publish { event: JobEvent::Status(status), .. } => {
                assert!(status.tracking.is_empty(), "an event has what was logged");
                return None;
            }
            Effect::Publish { job, event } => format!("publish {job}: {}", trace_event(event)),
            Effect::Adopt { job, generation, after } => {
                let after = after.map_or("the beginning".into(), |step| step.to_string());
                format!("search the store for checkpoints of {job} {generation} after {after}")
            }
            Effect::Diagnose { job, generation } => {
                format!("lay the flight logs of {job} {generation} side by side")
            }
            Effect::CollectGarbage { job, ended_generation: exited_generation } => {
                let exited_generation = exited_generation
                    .map(|exited_generation| format!(", {exited_generation} has ended"))
                    .unwrap_or_default();
                format!("collect the garbage of {job}{exited_generation}")
            }
            Effect::Delete { workload, model, .. } => match model {
                Some(key) => format!("delete {key} of {workload}"),
                None => format!("delete what {workload} has in the store"),
            },
            Effect::StartTask { ticket, owner, task }
                if task.work_type == kinds::publish::PUBLISH_TASK.description =>
            {
                let outputs = task.input["outputs"].as_array().expect("outputs").iter();
                let folders: Vec<_> = outputs.filter_map(|it| it["folder"].as_str()).collect();
                let model = task.input["model"].as_str().map(|key| format!(" from {key}"));
                format!(
                    "task {ticket} for {owner}: publish {}{}",
                    folders.join(" "),
                    model.unwrap_or_default()
                )
            }
            Effect::StartTask { ticket, owner, task } => {
                format!("task {ticket} for {owner}: {} {}", task.work_type, task.input)
            }
            Effect::PlaceTask { ticket, placement } => match placement {
                TaskPlacement::Worker(session, _) => {
                    format!("run task {ticket} on {}", self.worker_name(*session))
                }
                TaskPlacement::Coordinator => format!("run task {ticket} beside the coordinator"),
                TaskPlacement::Later => format!("task {ticket} waits for workers"),
            },
            Effect::CancelTask { ticket } => format!("cancel task {ticket}"),
            Effect::ForgetSecret { job, generation } => format!("forget secret {job} {generation}"),
        };
        Some(format!("  {text}"))
    }

    pub(super) fn format_workers(&self) -> Vec<String> {
        let views = self.harness.leader.workers(self.harness.now);
        let lines = views.into_iter().map(|view| {
            format!(
                "  {} {} of {} used, {}, lease {} ms: {}",
                view.name,
                view.used_slots,
                view.slots,
                match view.reason.as_str() {
                    "" => view.state.to_string(),
                    reason => format!("{} ({reason})", view.state),
                },
                view.lease_ms,
                view.tasks.join(" ")
            )
        });
        lines.collect()
    }

    /// Formats the breakdown of a job's time, leaving out the categories that are zero.
    pub(super) fn format_goodput(&self, name: &str) -> Vec<String> {
        let job = self.workload(name).expect("a job");
        let json = serde_json::to_value(job.status.goodput).expect("a book");
        let fields = json.as_object().expect("an object").iter().filter(|(_, value)| **value != 0);
        let parts: Vec<String> = fields.map(|(key, value)| format!("{key} {value}")).collect();
        vec![format!("  {}", parts.join(", "))]
    }

    pub(super) fn format_status(&self, name: &str) -> Vec<String> {
        let status = match self.workload(name) {
            Some(job) => job.status,
            None => self.harness.endpoint(name).expect("a job or an endpoint").status,
        };
        let json = serde_json::to_value(&status).expect("a status");
        let fields = json.as_object().expect("an object").iter();
        fields.map(|(key, value)| format!("  {key}: {value}")).collect()
    }
}

fn trace_write(write: &RecordWrite) -> String {
    let (key, json) = match write {
        RecordWrite::Put { key, .. } if write.is_delete() => {
            return format!("  delete {key}, with a tombstone");
        }
        RecordWrite::Put { key, json } => (key, json),
        RecordWrite::Evict { key } => return format!("  evict {key}"),
        RecordWrite::Delete { key } => return format!("  delete {key}"),
    };

    let text = match key.kind.as_str() {
        KIND_JOB | KIND_COMMAND => {
            let job: Workload<IgnoredAny> = serde_json::from_slice(json).expect("a job");
            let status = job.status;
            let checkpoint = status.checkpoint.map_or("-".into(), |info| info.step.to_string());
            let format_placement = |placement: &Placement| {
                let survivor_marker = if placement.started_as.is_some() { "*" } else { "" };
                format!("{}:{}{survivor_marker}", placement.rank, placement.worker)
            };
            let gang: Vec<_> = status.gang.iter().map(format_placement).collect();
            let completed: Vec<_> =
                status.completed_ranks.iter().map(ToString::to_string).collect();
            let completed = match completed.is_empty() {
                true => String::new(),
                false => format!(" completed {}", completed.join(" ")),
            };
            let app = status.app.map(|address| format!(" at {address}")).unwrap_or_default();
            format!(
                "{} {} [{}]{completed}{app} failures {} checkpoint {checkpoint}: {}",
                status.phase,
                status.generation,
                gang.join(" "),
                status.failures,
                status.reason
            )
        }
        KIND_REPLICAS => {
            let endpoint: ReplicasRecord = serde_json::from_slice(json).expect("an endpoint");
            let status = endpoint.status;
            let gang: Vec<_> =
                status.gang.iter().map(|placement| placement.worker.to_string()).collect();
            let address = status.replicas.values().map(ToString::to_string).collect::<Vec<_>>();
            let address = if address.is_empty() { "-".into() } else { address.join(" ") };
            format!(
                "{} {} [{}] failures {} address {address}: {}",
                status.phase,
                status.generation,
                gang.join(" "),
                status.failures,
                status.reason
            )
        }
        KIND_ARCHIVE => {
            let head: ArchiveHead = serde_json::from_slice(json).expect("a head");
            format!("{} batches, {} needed", head.last_batch(), head.evicted_through)
        }
        KIND_CHECKPOINT => {
            let record: CheckpointRecord = serde_json::from_slice(json).expect("a checkpoint");
            let damaged = if record.damage_reason.is_some() { ", damaged" } else { "" };
            format!("{} of {}{damaged}", record.fact.step, record.fact.generation)
        }
        kind => match kinds::by_name(kind).map(|kind| kind.row(json).expect("a row")) {
            Some(row) => format!("{}: {}", row.phase, row.reason),
            None => String::from_utf8_lossy(json).into_owned(),
        },
    };
    format!("  put {key}: {text}")
}

fn trace_message(message: &CoordinatorMessage) -> String {
    match message {
        CoordinatorMessage::Welcome { node, heartbeat } => {
            format!("welcome by {node}, heartbeat {heartbeat}")
        }
        CoordinatorMessage::Start { task, assignment, resources, .. } => {
            match assignment.as_ref() {
                Assignment::Train(train) => {
                    assert!(train.secret.reveal().is_empty(), "the core knows no secret");
                    assert_eq!(train.spec.experiment, None, "no rank depends on the experiment");
                    let restore = train.restore.as_ref();
                    let restore =
                        restore.map_or("nothing".into(), |checkpoint| checkpoint.step.to_string());
                    let spare = if train.spare { " as a spare" } else { "" };
                    let unverified = if train.allow_unverified_data { " unverified" } else { "" };
                    format!(
                        "start {task}{spare} of {} local {}/{} restoring {restore}{unverified} elapsed {}{}",
                        train.world_size,
                        train.local_rank,
                        train.local_world_size,
                        train.elapsed,
                        format_gpus(resources)
                    )
                }
                Assignment::Serve(serve) => {
                    let previous_addresses =
                        serve.previous_replicas.iter().map(|address| format!(" after {address}"));
                    let previous_addresses: String = previous_addresses.collect();
                    // Previous replicas already imply that the slot may be shared.
                    let is_only_sharing =
                        serve.replaces_local_replica && serve.previous_replicas.is_empty();
                    let sharing = if is_only_sharing { " in a shared slot" } else { "" };
                    format!(
                        "start {task} serving {}{previous_addresses}{sharing}{}",
                        serve.model.key,
                        format_gpus(resources)
                    )
                }
                Assignment::Command(command) => {
                    assert_eq!(command.secret, None, "the core knows no secret");
                    assert!(
                        command.spec.recovery.is_none()
                            && command.spec.checkpoint_retention.is_none()
                    );
                    let mut text = format!("start {task}: {}", command.spec.argv.join(" "));
                    if command.is_standby {
                        text += " as a standby";
                    } else if command.is_joining {
                        let role = if command.spare { "a spare" } else { "a new rank" };
                        let local_rank = command.local_rank;
                        let visible_gpus = &command.local_gpus;
                        write!(text, " as {role}, local {local_rank}, sees GPUs {visible_gpus:?}")
                            .expect("memory");
                    }
                    if let Some(checkpoint) = &command.restore {
                        write!(text, " restoring {}", checkpoint.step).expect("memory");
                    }
                    text + &format_group(command)
                        + &format_snapshots(command)
                        + &format_gpus(resources)
                }
            }
        }
        CoordinatorMessage::Deliver { task, order } => {
            let order = match order {
                RankOrder::Peers { addresses, collectives, .. } => {
                    let peer_addresses: Vec<String> =
                        addresses.iter().map(ToString::to_string).collect();
                    let flat_note =
                        if matches!(collectives, Collectives::Flat) { " flat" } else { "" };
                    format!("peers {}{flat_note}", peer_addresses.join(" "))
                }
                RankOrder::Regroup(regroup) => {
                    assert!(regroup.secret.reveal().is_empty(), "the core knows no secret");
                    format!(
                        "regroup as {} of {} in {} ({})",
                        regroup.rank, regroup.world_size, regroup.generation, regroup.reason
                    )
                }
                RankOrder::Stop { reason, peer_failed: true, .. } => {
                    format!("stop after a failure ({reason})")
                }
                RankOrder::Stop { reason, with_model: false, .. } => format!("stop ({reason})"),
                RankOrder::Stop { reason, .. } => format!("stop with a model ({reason})"),
                RankOrder::Pause { reason } => format!("pause ({reason})"),
                other => format!("{other:?}"),
            };
            format!("{task} {order}")
        }
        CoordinatorMessage::Kill { task, reason } => format!("kill {task} ({reason})"),
        CoordinatorMessage::Stacks { task, .. } => format!("stacks of {task}"),
        CoordinatorMessage::Drain { deadline, reason } => {
            let deadline_suffix =
                deadline.map(|span| format!(" within {span}")).unwrap_or_default();
            format!("drain{deadline_suffix} ({reason})")
        }
        CoordinatorMessage::Undrain => "undrain".into(),
        CoordinatorMessage::Offload { .. } | CoordinatorMessage::Upload { .. } => {
            panic!("the core sends no such order")
        }
        CoordinatorMessage::Check { reason, .. } => format!("check the host ({reason})"),
    }
}

fn trace_event(event: &JobEvent) -> String {
    match event {
        JobEvent::Status(status) => format!("status {}", status.phase),
        JobEvent::Step(metrics) => format!("step {}", metrics.step),
        JobEvent::Evaluation(evaluation) => format!("evaluation {}", evaluation.step),
        JobEvent::Checkpoint(checkpoint) => format!("checkpoint {}", checkpoint.step),
        JobEvent::Note { generation, rank, text, .. } => {
            let rank = rank.map(|rank| format!(" {rank}")).unwrap_or_default();
            format!("note {generation}{rank}: {text}")
        }
    }
}

fn format_group(command: &CommandAssignment) -> String {
    let environment = &command.spec.environment;
    let Some(position) = environment.get(GROUP_RANK_VARIABLE) else { return String::new() };
    format!(", member {position} of the group at {}", environment[GROUP_ADDRESS_VARIABLE])
}

fn format_snapshots(command: &CommandAssignment) -> String {
    let peers = command.snapshots.as_ref().expect("snapshot peers");
    if peers.holders.is_empty() {
        return String::new();
    }
    format!(", snapshots of epoch {} to {:?} from {:?}", peers.epoch, peers.neighbor, peers.holders)
}

fn format_gpus(resources: &GrantedResources) -> String {
    resources.gpus.iter().map(|id| format!(" on GPU {id}")).collect()
}
