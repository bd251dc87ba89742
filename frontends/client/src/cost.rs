//! Requests for cost reports, for previews of the cleanup rules, and for draining idle workers.

use api::Name;
use api::cleanup::{CleanupCandidate, CleanupRules};
use api::protocol::command::Command;
use api::records::WorkerView;
use api::spending::{SpendingQuery, SpendingReport};

use crate::client::ClusterClient;
use crate::error::Result;

impl ClusterClient {
    /// Returns the spending, budgets and idle resources of the caller's projects.
    ///
    /// # Errors
    /// `Invalid` for an invalid date or grouping.
    pub async fn cost_report(&self, request: SpendingQuery) -> Result<SpendingReport> {
        self.execute(&Command::Cost { request }).await
    }

    /// Returns what `rules` would delete or move. If they are empty, the projects' own rules are
    /// used.
    ///
    /// # Errors
    /// `Invalid` if the rules are invalid.
    pub async fn preview_cleanup(&self, rules: CleanupRules) -> Result<Vec<CleanupCandidate>> {
        self.execute(&Command::Cleanup { rules }).await
    }

    /// Drains a worker that has no tasks.
    ///
    /// # Errors
    /// `Conflict` if the worker has a task.
    pub async fn drain_if_idle(&self, worker: &Name) -> Result<WorkerView> {
        self.execute(&Command::Drain { worker: worker.clone(), deadline: None, if_idle: true })
            .await
    }
}
