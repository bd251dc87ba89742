//! Tracks each task's setup, so that its exit event can say whether the setup failed.

use api::TaskId;
use api::protocol::session::{RankReport, SetupFailure, TaskEvent};

use super::{Ledger, LedgerState};
use crate::setup::TaskSetup;

impl LedgerState {
    pub(super) fn setup_mut(&mut self, task: &TaskId) -> Option<&mut TaskSetup> {
        self.tasks.get_mut(task)?.setup.as_mut()
    }

    /// Ends the task's setup if the report shows that it has succeeded.
    pub(super) fn advance_setup(&mut self, task: &TaskId, report: &RankReport) {
        if let Some(entry) = self.tasks.get_mut(task) {
            entry.setup.take_if(|setup| setup.is_completed_by(report));
        }
    }
}

impl Ledger {
    pub(crate) fn begin_setup(&self, task: &TaskId, setup: TaskSetup) {
        if let Some(entry) = self.lock().tasks.get_mut(task) {
            entry.setup = Some(setup);
        }
    }

    /// Records that `cluster exec` could not start the user's program.
    pub(crate) fn record_setup_failure(&self, task: &TaskId) {
        if let Some(setup) = self.lock().setup_mut(task) {
            setup.failure = Some(SetupFailure::Failed);
        }
    }

    /// Notifies the leader that a command's program is running.
    pub(crate) fn record_setup_success(&self, task: &TaskId) {
        let mut inner = self.lock();
        let pid =
            inner.setup_mut(task).filter(|setup| !setup.is_degraded).and_then(|setup| setup.pid);
        if let Some(pid) = pid {
            inner.push_fact(task.clone(), TaskEvent::Started { pid, is_set_up: true });
        }
        drop(inner);
        self.notify_changed();
    }
}
