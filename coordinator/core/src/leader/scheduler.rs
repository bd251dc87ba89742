//! Holds the scheduler's state between cycles (passes over the queue), and tracks when another
//! cycle is needed. `schedule.rs` runs the cycles.
//!
//! This state is not persisted; a new leader derives it again.

mod quotas;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::records::Phase;

use self::quotas::ProjectQuota;
use super::index::{Workload, WorkloadIndex};
use super::usage::UsageTracker;
use crate::kinds::Kind;
use crate::kinds::team::{self, Project};
use crate::records::Records;
use crate::transaction::RecordWrite;

/// How much of the queue a scheduling cycle examines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CycleScope {
    /// The first few workloads of each project.
    Front,
    WholeQueue,
}

/// The results of a scheduling cycle that later decisions depend on.
#[derive(Default)]
pub(super) struct CycleOutcome {
    /// Workloads that are first in the queue for their hosts.
    pub(super) queue_heads: Vec<Workload>,
    /// Workloads that still lack resources although others were preempted for them.
    pub(super) lost_reservations: Vec<Name>,
    /// How many ranks each elastic job is to give up.
    pub(super) pending_rank_releases: BTreeMap<Name, u32>,
    /// Projects whose examined workloads all wait for their quota or budget.
    pub(super) blocked_projects: BTreeSet<String>,
}

/// Owns the resource usage, the projects' quotas and the state of the queue.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    usage: UsageTracker,
    /// Workloads that may have placements whose tasks have not reached their workers yet.
    starting_workloads: BTreeSet<Name>,

    /// The quotas and budgets of projects.
    project_quotas: BTreeMap<String, ProjectQuota>,
    /// Whether roles are enabled with `--strict`, which restricts the projects that a worker
    /// serves.
    is_strict: bool,
    /// Whether roles are enabled, so that a root worker runs programs as their project's user.
    are_roles_on: bool,
    /// Whether a project or the roles have changed since the three fields above were read.
    are_quotas_stale: bool,

    /// Whether the result of the last cycle still holds.
    is_settled: bool,
    /// Whether the whole queue still has to be examined. Set by a tick. Each cycle stops at its
    /// first change, so it may take several cycles to reach the end of the queue.
    needs_full_cycle: bool,
    /// Workloads for which others were preempted. They go first, so that the preempted workloads
    /// cannot take the resources back.
    reservations: BTreeSet<Name>,
    /// For each project, the workload that reached the head of the queue but did not fit.
    waiting_heads: BTreeMap<String, Name>,
    /// Projects whose queued workloads all wait for their quota or budget.
    blocked_projects: BTreeSet<String>,
    /// How many ranks elastic jobs give up because others wait for their slots.
    pending_rank_releases: BTreeMap<Name, u32>,
}

impl Scheduler {
    pub(super) fn new(records: &Records, index: &WorkloadIndex) -> Self {
        Self {
            usage: UsageTracker::new(index.placed()),
            starting_workloads: index.placed().map(|workload| workload.id.clone()).collect(),
            project_quotas: quotas::load_project_quotas(records),
            is_strict: team::is_strict(records),
            are_roles_on: team::roles_enabled(records),
            ..Self::default()
        }
    }

    /// Accounts for a new version of a workload, which replaces `previous`.
    pub(super) fn on_workload_written(&mut self, previous: Option<&Workload>, workload: &Workload) {
        self.usage.replace(previous, workload);
        if !workload.gang().is_empty() {
            self.starting_workloads.insert(workload.id.clone());
        }

        // A release is planned for one gang. Applied to the next, it would shrink the job again,
        // even below its minimum. The next cycle plans another one if slots are still missing.
        if previous.is_some_and(|previous| previous.generation() != workload.generation()) {
            self.pending_rank_releases.remove(&workload.id);
        }
    }

    /// Notes that a slot is free, and that the workload may now have a placement without a task.
    pub(super) fn on_task_exited(&mut self, workload: &Name) {
        self.starting_workloads.insert(workload.clone());
        self.request_cycle();
    }

    /// Notes whether a transaction changes a project or the roles.
    pub(super) fn on_records_written(&mut self, writes: &[RecordWrite]) {
        self.are_quotas_stale = writes
            .iter()
            .map(RecordWrite::key)
            .any(|key| key.kind == Project::NAME || team::affects_strict_mode(&key.kind));
    }

    /// Reads the projects and the roles again if the last transaction changed them.
    pub(super) fn refresh_quotas(&mut self, records: &Records) {
        if std::mem::take(&mut self.are_quotas_stale) {
            self.project_quotas = quotas::load_project_quotas(records);
            self.is_strict = team::is_strict(records);
            self.are_roles_on = team::roles_enabled(records);
            self.request_cycle();
        }
    }

    pub(super) fn are_roles_on(&self) -> bool {
        self.are_roles_on
    }

    /// Requests a cycle over the front of the queue, because a workload may be able to start now.
    pub(super) fn request_cycle(&mut self) {
        self.is_settled = false;
    }

    /// Requests a cycle over the whole queue.
    pub(super) fn request_full_cycle(&mut self) {
        self.is_settled = false;
        self.needs_full_cycle = true;
    }

    /// Begins a cycle if one is needed, and forgets the workloads that have left the queue.
    pub(super) fn begin_cycle(&mut self, index: &WorkloadIndex) -> Option<CycleScope> {
        let is_full_cycle = std::mem::take(&mut self.needs_full_cycle);
        if self.is_settled && !is_full_cycle {
            return None;
        }

        let is_queued =
            |id: &Name| index.get(id).is_some_and(|workload| workload.phase() == Phase::Queued);
        self.reservations.retain(is_queued);
        self.waiting_heads.retain(|_, id| is_queued(id));
        self.pending_rank_releases.clear();
        if index.queued().next().is_none() {
            self.blocked_projects.clear();
        }

        Some(if is_full_cycle { CycleScope::WholeQueue } else { CycleScope::Front })
    }

    pub(super) fn finish_cycle(&mut self, scope: CycleScope, outcome: CycleOutcome) {
        self.pending_rank_releases = outcome.pending_rank_releases;
        self.reservations.retain(|id| !outcome.lost_reservations.contains(id));
        for head in &outcome.queue_heads {
            self.waiting_heads.insert(head.project().to_owned(), head.id.clone());
        }

        // Only a full cycle can show that all workloads of a project are blocked.
        match scope {
            CycleScope::WholeQueue => self.blocked_projects = outcome.blocked_projects,
            CycleScope::Front => {
                self.blocked_projects.retain(|project| outcome.blocked_projects.contains(project))
            }
        }
    }

    /// Skips cycles until one is requested, because the last one found nothing to change.
    pub(super) fn mark_settled(&mut self) {
        self.is_settled = true;
    }

    /// Lets the next cycle cover the whole queue again, because this one stopped at a change.
    pub(super) fn continue_full_cycle(&mut self) {
        self.needs_full_cycle = true;
    }

    /// Moves a workload to the front of the queue while others are preempted for it.
    pub(super) fn add_reservation(&mut self, id: Name) {
        self.reservations.insert(id);
    }

    /// Replaces [`Self::starting_workloads`]. `ids` must include every workload with an unstarted
    /// task.
    pub(super) fn set_starting_workloads(&mut self, ids: BTreeSet<Name>) {
        self.starting_workloads = ids;
    }

    /// Returns the workloads that may hold slots for tasks that their workers do not list yet.
    pub(super) fn starting_workloads(&self) -> impl Iterator<Item = &Name> {
        self.starting_workloads.iter()
    }

    pub(super) fn usage(&self) -> &UsageTracker {
        &self.usage
    }

    /// Returns the queued workloads for which others were preempted.
    pub(super) fn reservations(&self) -> &BTreeSet<Name> {
        &self.reservations
    }

    /// Returns whether the project keeps its turn, because one of its workloads reached the head of
    /// the queue and is still waiting.
    pub(super) fn has_turn(&self, project: &str) -> bool {
        self.waiting_heads.contains_key(project)
    }

    /// Returns whether all of the project's queued workloads are waiting for its quota or budget.
    pub(super) fn is_project_blocked(&self, project: &str) -> bool {
        self.blocked_projects.contains(project)
    }

    /// Returns how many ranks an elastic job must release for queued workloads.
    pub(super) fn ranks_to_release(&self, job: &Name) -> usize {
        self.pending_rank_releases.get(job).map_or(0, |ranks| *ranks as usize)
    }

    /// Returns whether roles are enabled with `--strict`.
    pub(super) fn is_strict(&self) -> bool {
        self.is_strict
    }
}
