//! Cost, the rules for old runs and models, and giving workers back.

use api::Name;
use api::cleanup::{Item, Rules};
use api::protocol::command::Command;
use api::records::WorkerView;
use api::spending::{Report, Request};

use crate::client::ClusterClient;
use crate::error::Result;

impl ClusterClient {
    /// What the caller's projects have spent, their budgets, and what is idle.
    ///
    /// # Errors
    /// `Invalid` for a wrong day or group.
    pub async fn cost(&self, request: Request) -> Result<Report> {
        self.execute(&Command::Cost { request }).await
    }

    /// What these rules would do. If they are empty: what those of the projects do.
    ///
    /// # Errors
    /// `Invalid` for wrong rules.
    pub async fn cleanup(&self, rules: Rules) -> Result<Vec<Item>> {
        self.execute(&Command::Cleanup { rules }).await
    }

    /// Drains a worker that has no tasks.
    ///
    /// # Errors
    /// `Conflict` if it has one.
    pub async fn drain_if_idle(&self, worker: &Name) -> Result<WorkerView> {
        self.execute(&Command::Drain { worker: worker.clone(), deadline: None, if_idle: true })
            .await
    }
}
