//! Finds the hardware that a new job can get.

use api::records::{WorkerState, WorkerView};
use api::resources::JobCapacity;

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
        let mut hosts = Vec::new();
        for WorkerView { mut resources, slots, .. } in self.available_workers().await? {
            // A rank needs a slot as well as a GPU.
            resources.gpus.truncate(slots as usize);
            hosts.push(resources);
        }
        if hosts.iter().all(|host| host.gpus.is_empty()) {
            return Ok(JobCapacity { hosts, gpu_quota: None });
        }

        let project = self.project().await?;
        let usage = self.queue().await?.projects.into_iter().find(|it| it.project == project);
        let gpu_quota = usage.filter(|it| !it.quota.may_borrow()).and_then(|it| it.quota.gpus);
        Ok(JobCapacity { hosts, gpu_quota })
    }
}
