//! Simulates an outage of the store. Processes that need the store report that they wait for it,
//! and the leader must not mistake that wait for a hang or an overrun.

use api::ids::TaskId;
use api::protocol::session::{RankReport, TaskEvent, WorkerMessage};
use api::records::Phase;

use super::World;
use crate::support::DecodedWorkload;

/// The longest time between two reports in `pass_gradually`. A report is valid for 15 s.
const REPORT_INTERVAL_MS: u64 = 10_000;

/// A process whose wait the leader has just heard of, and its workload at that moment.
pub struct ReportedWait {
    worker_name: &'static str,
    task: TaskId,
    workload: DecodedWorkload,
    /// The number of hang diagnoses of the workload that had not been answered.
    diagnosis_count: usize,
}

impl World {
    pub(super) fn set_store_down(&mut self, is_down: bool) {
        self.coverage.count_if("store outages", is_down && !self.store.is_down);
        self.store.is_down = is_down;

        let processes = self.workers.values_mut().flat_map(|worker| worker.tasks.values_mut());
        for process in processes {
            process.waits_for_store &= is_down;
        }
    }

    /// Advances the clock in intervals that are short enough to keep a reported wait valid.
    pub(super) fn pass_gradually(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds.div_ceil(REPORT_INTERVAL_MS) {
            self.advance_time(REPORT_INTERVAL_MS);
        }
    }

    /// Reports the wait of every process that waits for the store. Returns the processes whose
    /// report has reached the leader.
    pub(super) fn report_store_waits(&mut self) -> Vec<(&'static str, TaskId)> {
        let mut reports = Vec::new();
        for (worker_name, worker) in &self.workers {
            let waiting = worker.tasks.iter().filter(|(_, process)| process.reports_store_wait());
            reports.extend(waiting.map(|(task, it)| (*worker_name, task.clone(), it.generation)));
        }

        let mut reporters = Vec::new();
        for (worker_name, task, generation) in reports {
            let event = TaskEvent::Report { generation, report: RankReport::waiting_for_store() };
            let message = WorkerMessage::Task { task: task.clone(), event };
            if self.send_worker_message(worker_name, message) {
                reporters.push((worker_name, task));
            }
        }
        reporters
    }

    /// Notes the state of the reporting processes that belong to their workload's current
    /// generation. While commits are delayed, the audit does not know that state.
    pub(super) fn observe_waits(
        &self,
        reporters: Vec<(&'static str, TaskId)>,
    ) -> Vec<ReportedWait> {
        let observe = |(worker_name, task): (&'static str, TaskId)| {
            let process = self.workers[worker_name].tasks.get(&task)?;
            let workload = self.audit.mirror.workload(&task.workload)?.clone();
            let is_current = process.generation == workload.status.generation;
            let diagnosis_count = self.pending_diagnosis_count(&task);
            is_current.then_some(ReportedWait { worker_name, task, workload, diagnosis_count })
        };

        match self.commits.is_immediate() {
            true => reporters.into_iter().filter_map(observe).collect(),
            false => Vec::new(),
        }
    }

    /// Asserts that the tick after a reported wait has not held that wait against the workload.
    pub(super) fn check_wait_is_respected(&mut self, wait: &ReportedWait) {
        let ReportedWait { worker_name, task, workload, diagnosis_count } = wait;
        let Some(current) = self.audit.mirror.workload(&task.workload) else { return };
        let before = &workload.status;
        let after = &current.status;

        let is_suspected = self.pending_diagnosis_count(task) > *diagnosis_count;
        assert!(!is_suspected, "a wait for the store counts as a hang: `{task}`");

        if before.phase == Phase::Running && after.generation == before.generation {
            let has_hit_limit = after.phase == Phase::Stopping && after.exceeded_limit.is_some();
            assert!(!has_hit_limit, "a time limit ends a wait for the store: `{task}`");
        }

        // In a larger gang, the failure of another process is a reason to kill this one.
        let is_only_process =
            before.gang.len() == 1 && before.gang[0].worker.as_str() == *worker_name;
        if before.phase == Phase::Stopping && is_only_process {
            let is_alive = self.workers[worker_name].tasks.contains_key(task);
            assert!(is_alive, "a stop kills a process that waits for the store: `{task}`");
            self.coverage.add("stops that wait for the store", 1);
        }

        self.coverage.count_if("shown store waits", after.reason == "waiting for the store");
    }

    fn pending_diagnosis_count(&self, task: &TaskId) -> usize {
        self.store.diagnoses.iter().filter(|(job, _)| *job == task.workload).count()
    }
}
