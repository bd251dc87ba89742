//! Follows the setup of each task, so that its exit event can say whether the setup failed.

use api::TaskId;
use api::protocol::session::{RankReport, SetupFailure, TaskEvent};

use super::{Inner, Ledger};
use crate::setup::Setup;

impl Inner {
    pub(super) fn setup(&mut self, task: &TaskId) -> Option<&mut Setup> {
        self.tasks.get_mut(task)?.setup.as_mut()
    }

    /// Ends the task's setup if the report shows that it has succeeded.
    pub(super) fn advance_setup(&mut self, task: &TaskId, report: &RankReport) {
        if let Some(known) = self.tasks.get_mut(task) {
            known.setup.take_if(|setup| setup.is_completed_by(report));
        }
    }
}

impl Ledger {
    pub(crate) fn begin_setup(&self, task: &TaskId, setup: Setup) {
        if let Some(known) = self.lock().tasks.get_mut(task) {
            known.setup = Some(setup);
        }
    }

    /// `cluster exec` has not started the user's program.
    pub(crate) fn setup_failed(&self, task: &TaskId) {
        if let Some(setup) = self.lock().setup(task) {
            setup.failure = Some(SetupFailure::Failed);
        }
    }

    /// Tells the leader that a command's program runs.
    pub(crate) fn setup_succeeded(&self, task: &TaskId) {
        let mut inner = self.lock();
        let pid = inner.setup(task).filter(|setup| !setup.is_degraded).and_then(|setup| setup.pid);
        if let Some(pid) = pid {
            inner.push_fact(task.clone(), TaskEvent::Started { pid, is_set_up: true });
        }
        drop(inner);
        self.changed();
    }
}
