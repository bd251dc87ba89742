//! What scheduling remembers between cycles, and when another cycle is needed. `schedule.rs` runs the cycles.
//!
//! None of this state is recorded: a new leader derives it again.

mod quotas;

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::records::Phase;

use self::quotas::Terms;
use super::index::{Index, Workload};
use super::usage::Usage;
use crate::kinds::Kind;
use crate::kinds::team::{self, Project};
use crate::records::Records;
use crate::transaction::Write;

/// How much of the queue a scheduling cycle looks at.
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
    pub(super) heads: Vec<Workload>,
    /// Workloads whose room is gone, although others were preempted for it.
    pub(super) disappointed: Vec<Name>,
    /// How many ranks each elastic job is to give up.
    pub(super) gives: BTreeMap<Name, u32>,
    /// Projects whose examined workloads all wait for their quota or budget.
    pub(super) barred: BTreeSet<String>,
}

/// Owns the resource usage, the projects' quotas and the state of the queue.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    usage: Usage,
    /// Workloads that may have places whose tasks are not on their workers yet.
    starting: BTreeSet<Name>,

    /// The quotas and budgets of projects.
    terms: BTreeMap<String, Terms>,
    is_strict: bool,
    /// A project or the roles were written since `terms` and `is_strict` were read.
    has_old_terms: bool,

    /// The queue was looked at, and nothing that could change the result has happened since.
    is_settled: bool,
    /// Since the last tick, no cycle has got to the end of the queue. Each stops at its first change.
    is_unfinished: bool,
    /// Workloads for which others were preempted. Otherwise those could take their room back.
    promised: BTreeSet<Name>,
    /// The workload of each project that was first in the queue and found no room.
    first: BTreeMap<String, Name>,
    /// Projects whose queued workloads all wait for their quota or budget.
    barred: BTreeSet<String>,
    /// How many ranks elastic jobs give up because others wait for their slots.
    gives: BTreeMap<Name, u32>,
}

impl Scheduler {
    pub(super) fn new(records: &Records, index: &Index) -> Self {
        Self {
            usage: Usage::new(index.placed()),
            starting: index.placed().map(|workload| workload.id.clone()).collect(),
            terms: quotas::terms(records),
            is_strict: team::is_strict(records),
            ..Self::default()
        }
    }

    /// Accounts for a new version of a workload, which replaces `previous`.
    pub(super) fn workload_written(&mut self, previous: Option<&Workload>, workload: &Workload) {
        self.usage.replace(previous, workload);
        if !workload.gang().is_empty() {
            self.starting.insert(workload.id.clone());
        }
    }

    /// Notes that a slot is free, and that the workload may now have a place without a task.
    pub(super) fn task_exited(&mut self, workload: &Name) {
        self.starting.insert(workload.clone());
        self.request_cycle();
    }

    /// Notes whether a transaction changes a project or the roles.
    pub(super) fn records_written(&mut self, writes: &[Write]) {
        self.has_old_terms = writes
            .iter()
            .map(Write::key)
            .any(|key| key.kind == Project::NAME || team::sets_strictness(&key.kind));
    }

    /// Reads the projects and the roles again if the last transaction changed them.
    pub(super) fn refresh_terms(&mut self, records: &Records) {
        if std::mem::take(&mut self.has_old_terms) {
            self.terms = quotas::terms(records);
            self.is_strict = team::is_strict(records);
            self.request_cycle();
        }
    }

    /// Asks for a cycle over the front of the queue, because a workload may be able to start now.
    pub(super) fn request_cycle(&mut self) {
        self.is_settled = false;
    }

    /// Asks for a cycle over the whole queue.
    pub(super) fn request_full_cycle(&mut self) {
        self.is_settled = false;
        self.is_unfinished = true;
    }

    /// Begins a cycle if one is needed, and forgets the workloads that have left the queue.
    pub(super) fn begin_cycle(&mut self, index: &Index) -> Option<CycleScope> {
        let is_full_cycle = std::mem::take(&mut self.is_unfinished);
        if self.is_settled && !is_full_cycle {
            return None;
        }

        let is_queued =
            |id: &Name| index.get(id).is_some_and(|workload| workload.phase() == Phase::Queued);
        self.promised.retain(is_queued);
        self.first.retain(|_, id| is_queued(id));
        self.gives.clear();
        if index.queue().next().is_none() {
            self.barred.clear();
        }

        Some(if is_full_cycle { CycleScope::WholeQueue } else { CycleScope::Front })
    }

    pub(super) fn finish_cycle(&mut self, scope: CycleScope, outcome: CycleOutcome) {
        self.gives = outcome.gives;
        self.promised.retain(|id| !outcome.disappointed.contains(id));
        for head in &outcome.heads {
            self.first.insert(head.project().to_owned(), head.id.clone());
        }

        // Only a full cycle can show that all workloads of a project are barred.
        match scope {
            CycleScope::WholeQueue => self.barred = outcome.barred,
            CycleScope::Front => self.barred.retain(|project| outcome.barred.contains(project)),
        }
    }

    /// Skips cycles until one is requested, because the last one found nothing to change.
    pub(super) fn settle(&mut self) {
        self.is_settled = true;
    }

    /// Lets the next cycle cover the whole queue again, because this one stopped at a change.
    pub(super) fn continue_full_cycle(&mut self) {
        self.is_unfinished = true;
    }

    /// Moves a workload to the front of the queue while others are preempted for it.
    pub(super) fn promise_room(&mut self, id: Name) {
        self.promised.insert(id);
    }

    /// Replaces [`Self::starting`]. `ids` must include every workload with an unstarted task.
    pub(super) fn reset_starting(&mut self, ids: BTreeSet<Name>) {
        self.starting = ids;
    }

    /// The workloads that may hold slots for tasks that their workers do not list yet.
    pub(super) fn starting(&self) -> impl Iterator<Item = &Name> {
        self.starting.iter()
    }

    pub(super) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// The queued workloads for which others were preempted.
    pub(super) fn promised(&self) -> &BTreeSet<Name> {
        &self.promised
    }

    /// Whether the project keeps its turn, because one of its workloads was first in the queue and still waits.
    pub(super) fn has_turn(&self, project: &str) -> bool {
        self.first.contains_key(project)
    }

    /// Whether all queued workloads of the project wait for its quota or budget.
    pub(super) fn is_barred(&self, project: &str) -> bool {
        self.barred.contains(project)
    }

    /// How many ranks an elastic job has to give up for queued workloads.
    pub(super) fn ranks_to_release(&self, job: &Name) -> usize {
        self.gives.get(job).map_or(0, |ranks| *ranks as usize)
    }

    /// Whether roles are on with `--strict`.
    pub(super) fn is_strict(&self) -> bool {
        self.is_strict
    }
}
