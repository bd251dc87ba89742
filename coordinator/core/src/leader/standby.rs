//! Speeds up the restart of a command whose processes all restart together, as those of a sharded
//! model do.
//!
//! The spares of such a command are *standbys*. A standby holds a slot on a worker that the command
//! does not use, and prepares that host for a warm start. It never becomes a rank: it exits with
//! the other processes, and the next generation prefers its worker.

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::session::ExitCause;
use api::records::{Phase, Placement, ProcessMode};

use super::Leader;
use super::free_resources::place_gang;
use super::index::Workload;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;

/// How long a command runs before it gets standbys, unless it saves something earlier. Until then
/// its processes may still turn out to be ranks, whose spares run the program.
const STANDBY_DELAY_MS: u64 = 30_000;
/// How long a worker with a closed session gets to return. A live worker tries every 100 ms.
const RECONNECT_WAIT_MS: u64 = 300;
/// What Gloo and NCCL say when the process at the other end of a connection has died.
const DEAD_PEER_MESSAGES: [&str; 4] =
    ["closed by peer", "reset by peer", "Broken pipe", "remote process exited"];

fn reports_dead_peer(cause: &ExitCause) -> bool {
    match cause {
        ExitCause::Code { message, .. } | ExitCause::Signal { message, .. } => {
            DEAD_PEER_MESSAGES.iter().any(|text| message.contains(text))
        }
        _ => false,
    }
}

impl Leader {
    /// Starts and drops the standbys of a running command.
    pub(super) fn reconcile_standbys(&mut self, draft: &mut DecisionBuilder, command: &Workload) {
        if command.recovery().spares == 0
            || command.phase() != Phase::Running
            || command.status.process_mode != ProcessMode::Plain
            || command.group_size() > 1
        {
            return;
        }

        let status = &command.status;
        let running_ms = status.running_since_ms.map_or(0, |since| self.now.since(Millis(since)));
        let has_saved = self.gangs.get(&command.id).is_some_and(|gang| gang.has_saved);
        if has_saved || !status.fitting_sizes.is_empty() || running_ms >= STANDBY_DELAY_MS {
            self.reconcile_spares(draft, command, 0);
        }
    }

    /// Treats the processes of a disconnected worker as lost before its lease expires, if the
    /// command has spares and the other processes have seen them die.
    ///
    /// A closed session alone proves nothing: the worker may be healthy, and its process may be
    /// saving the last step. So all other processes must have exited, the first of them because of
    /// a dead peer, and no known loss may explain that.
    pub(super) fn detect_dead_worker(&mut self, command: &Workload) {
        if command.recovery().spares == 0 {
            return;
        }

        let now = self.now;
        let Some(gang) = self.gangs.get_mut(&command.id) else { return };
        let first_exit = gang.outcomes.first().and_then(|outcome| outcome.exit.as_ref());
        if !first_exit.is_some_and(reports_dead_peer) || gang.has_lost_process() {
            return;
        }

        let is_running = |placement: &&Placement| {
            gang.exit_cause(placement.rank).is_none()
                && !command.status.completed_ranks.contains(&placement.rank)
        };
        let remaining: Vec<&Placement> = command.gang().iter().filter(is_running).collect();
        let Some(worker) = remaining.first().map(|placement| &placement.worker) else { return };
        let disconnected_at = self.workers.get(worker).and_then(|worker| worker.disconnected_at);
        if disconnected_at.is_none_or(|time| now.since(time) < RECONNECT_WAIT_MS)
            || remaining.iter().any(|placement| placement.worker != *worker)
        {
            return;
        }

        for placement in &remaining {
            let reason = "neither the coordinator nor the other processes can reach it".to_owned();
            gang.record_exit(placement.rank, worker, ExitCause::WorkerLost { reason }, now);
            self.workers.remove_exited_task(worker, &command.task_id(placement), false, now);
        }
    }

    /// Places a restarting command on the workers of its previous processes and standbys, which
    /// have its imports and snapshots in memory. Returns `None` if it does not fit there, or has
    /// neither spares nor checkpoints.
    pub(super) fn place_on_warm_workers(
        &self,
        workload: &Workload,
        free_slots: &BTreeMap<Name, u32>,
        size: u32,
    ) -> Option<Vec<Placement>> {
        let benefits = workload.recovery().spares > 0 || workload.status.checkpoint.is_some();
        if workload.is_built_in_job() || !benefits {
            return None;
        }

        let gang = self.gangs.get(&workload.id)?;
        let mut warm_slots = free_slots.clone();
        warm_slots.retain(|worker, _| gang.warm_workers.contains(worker));
        for outcome in &gang.outcomes {
            if matches!(outcome.exit, Some(ExitCause::WorkerLost { .. })) {
                warm_slots.remove(&outcome.worker);
            }
        }
        place_gang(&warm_slots, size)
    }
}
