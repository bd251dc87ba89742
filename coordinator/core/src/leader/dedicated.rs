//! Restricts workers to a single project.
//!
//! In strict mode (`cluster roles on --strict`), a worker that is configured with a project serves
//! only that project. A worker that cannot sandbox tasks gets no work unless it is configured with
//! a project.

use api::protocol::session::WorkerHello;
use api::protocol::tenant::IsolationSupport;

use super::Leader;
use super::index::Workload;
use super::workers::Worker;

impl Leader {
    /// Returns the isolation settings that limit a worker's projects, or `None` if it serves all
    /// projects.
    pub(super) fn project_restriction<'a>(
        &self,
        worker: &'a Worker,
    ) -> Option<&'a IsolationSupport> {
        Some(&worker.isolation).filter(|it| self.scheduler.is_strict() && !it.serves_all_projects())
    }

    pub(super) fn worker_can_run(&self, worker: &Worker, workload: &Workload) -> bool {
        worker.feature_level >= workload.min_worker_level()
            && self.has_capabilities(worker, workload.resource_request())
            && self
                .project_restriction(worker)
                .is_none_or(|it| it.serves_project(workload.project()))
    }

    /// Returns whether any worker is restricted, in which case projects may wait for different
    /// workers.
    pub(super) fn has_dedicated_workers(&self) -> bool {
        self.scheduler.is_strict()
            && self.workers.values().any(|it| !it.isolation.serves_all_projects())
    }

    /// Returns a message suffix such as "; `w1` serves only project `a`", or an empty string if the
    /// workload may use every worker.
    pub(super) fn describe_worker_restriction(&self, workload: &Workload) -> String {
        let capability_note = self.describe_missing_capability(workload);
        if !capability_note.is_empty() {
            return capability_note;
        }

        let mut ineligible_workers = self
            .workers
            .iter()
            .filter(|(_, worker)| !worker.is_lost && !self.worker_can_run(worker, workload))
            .filter(|(_, worker)| self.has_capabilities(worker, workload.resource_request()));
        match ineligible_workers.next() {
            Some((name, worker)) if worker.feature_level < workload.min_worker_level() => {
                format!("; `{name}` runs an earlier release, which cannot run it: upgrade it")
            }
            Some((name, worker)) => {
                format!("; `{name}` {}", worker.isolation.describe_restriction())
            }
            None => String::new(),
        }
    }

    /// Rejects a worker that could never be given a task. A worker with tasks from before
    /// `--strict` was enabled may finish them.
    pub(super) fn check_isolation(&self, hello: &WorkerHello) -> Result<(), String> {
        let IsolationSupport { can_confine, project, .. } = &hello.isolation;
        let is_idle = hello.tasks.is_empty() && hello.uploading_tasks.is_empty();
        match self.scheduler.is_strict() && is_idle && !can_confine && project.is_none() {
            true => Err(format!("this worker {}", hello.isolation.describe_restriction())),
            false => Ok(()),
        }
    }
}
