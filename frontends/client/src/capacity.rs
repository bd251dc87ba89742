//! Finds the hardware that a new job can get.

use api::records::{WorkerState, WorkerView};
use api::resources::{HostResources, JobCapacity};

use crate::client::ClusterClient;
use crate::error::Result;

impl ClusterClient {
    /// Returns the workers that take tasks, or soon will.
    ///
    /// # Errors
    /// See [`crate::ClientError`].
    pub async fn available_workers(&self) -> Result<Vec<WorkerView>> {
        let mut workers = self.workers().await?;
        workers.retain(|it| {
            matches!(it.state, WorkerState::Attached | WorkerState::Away | WorkerState::Checking)
        });
        Ok(workers)
    }

    /// Returns the hardware that a job of the caller's project can get.
    ///
    /// # Errors
    /// See [`crate::ClientError`].
    pub async fn job_capacity(&self) -> Result<JobCapacity> {
        let workers = self.available_workers().await?;
        if workers.iter().all(|worker| worker.resources.gpus.is_empty()) {
            let hosts = workers.into_iter().map(|worker| worker.resources).collect();
            return Ok(JobCapacity { hosts, gpu_quota: None });
        }

        let project = self.project().await?;
        let usage = self.queue().await?.projects.into_iter().find(|it| it.project == project);
        let gpu_quota = usage.filter(|it| !it.quota.may_borrow()).and_then(|it| it.quota.gpus);
        Ok(JobCapacity { hosts: hosts_for_project(workers, &project), gpu_quota })
    }
}

/// Returns the hardware that the scheduler may give to the project's ranks.
fn hosts_for_project(workers: Vec<WorkerView>, project: &str) -> Vec<HostResources> {
    let mut hosts = Vec::new();
    for WorkerView { mut resources, slots, restriction, .. } in workers {
        if restriction.is_none_or(|it| it.serves_project(project)) {
            // A rank needs a slot as well as a GPU.
            resources.gpus.truncate(slots as usize);
            hosts.push(resources);
        }
    }
    hosts
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_project_gets_no_gpus_of_workers_that_do_not_serve_it() {
        let worker = |restriction: Value| {
            let view = json!({
                "name": "w1", "host": "w1", "slots": 1, "used": 0, "attached": true, "lease_ms": 0,
                "tasks": [], "resources": { "gpus": [{ "id": 0 }, { "id": 1 }] },
                "restriction": restriction,
            });
            serde_json::from_value::<WorkerView>(view).expect("a worker")
        };

        for (restriction, gpus) in [
            (Value::Null, 1),
            (json!({ "project": "vision" }), 1),
            (json!({ "project": "speech", "can_confine": true }), 0),
            (json!({ "can_confine": false }), 0),
        ] {
            let hosts = hosts_for_project(vec![worker(restriction.clone())], "vision");
            assert_eq!(hosts.iter().flat_map(|host| &host.gpus).count(), gpus, "{restriction}");
        }
    }
}
