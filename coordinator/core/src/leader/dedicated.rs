//! With `--strict`, a worker that cannot confine tasks serves one project, or none. So does any worker that names a project.

use api::protocol::session::WorkerHello;
use api::protocol::tenant::Isolation;

use super::Leader;
use super::index::Workload;
use super::workers::Worker;

impl Leader {
    /// What keeps projects off a worker. `None`: it serves all.
    pub(super) fn restriction<'a>(&self, worker: &'a Worker) -> Option<&'a Isolation> {
        Some(&worker.isolation).filter(|it| self.scheduler.is_strict() && !it.serves_all())
    }

    pub(super) fn serves(&self, worker: &Worker, workload: &Workload) -> bool {
        worker.level >= workload.level()
            && self.restriction(worker).is_none_or(|it| it.serves(workload.project()))
    }

    /// Whether projects wait for different workers.
    pub(super) fn has_dedicated(&self) -> bool {
        self.scheduler.is_strict() && self.workers.values().any(|it| !it.isolation.serves_all())
    }

    /// Such as "; `w1` serves only project `a`", if a workload may not use some worker.
    pub(super) fn closed_to(&self, workload: &Workload) -> String {
        let mut closed =
            self.workers.iter().filter(|(_, it)| !it.is_lost && !self.serves(it, workload));
        match closed.next() {
            Some((name, it)) if it.level < workload.level() => {
                format!("; `{name}` has an earlier release, which cannot run it: upgrade it")
            }
            Some((name, it)) => format!("; `{name}` {}", it.isolation.limit()),
            None => String::new(),
        }
    }

    /// Refuses a worker that could get no task. One with tasks from before `--strict` may finish them.
    pub(super) fn check_isolation(&self, hello: &WorkerHello) -> Result<(), String> {
        let Isolation { can_confine, project, .. } = &hello.isolation;
        let is_idle = hello.tasks.is_empty() && hello.saving.is_empty();
        match self.scheduler.is_strict() && is_idle && !can_confine && project.is_none() {
            true => Err(format!("this worker {}", hello.isolation.limit())),
            false => Ok(()),
        }
    }
}
