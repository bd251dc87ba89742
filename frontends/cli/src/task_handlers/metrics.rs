//! Reads metrics for alarms, and stores those that the gateway has measured.

use api::caller::Caller;
use api::protocol::offload::TaskError;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::alarm::{Datapoint, ProjectMetricQuery};
use gateway::MetricsReport;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Reads an alarm's datapoints. Errors are marked permanent so that the task is not retried: the
/// caller shows them, and soon sends a new request anyway.
pub async fn read_datapoints(
    client: ClusterClient,
    ProjectMetricQuery { query: metric_query, project }: ProjectMetricQuery,
) -> Result<Vec<Option<Datapoint>>, TaskError> {
    let client = client.as_caller(Caller::for_leader("", &project));
    client.datapoints(&metric_query).await.map_err(TaskError::permanent)
}

/// Spawns a task that adds the gateway's reports to their workloads' metric curves. Returns the
/// channel to send reports to.
pub fn spawn_report_writer(client: ClusterClient) -> mpsc::Sender<MetricsReport> {
    let (sender, mut reports) = mpsc::channel::<MetricsReport>(1);
    tokio::spawn(async move {
        while let Some(report) = reports.recv().await {
            // Send the values concurrently, so that the client batches them into one request.
            let requests = report.into_iter().map(|(id, values)| {
                let client = client.clone();
                async move { client.report_metrics(&id, values).await }
            });
            let results = JoinSet::from_iter(requests).join_all().await;

            let mut errors = results.into_iter().filter_map(Result::err);
            // A workload may have been deleted meanwhile.
            if let Some(error) = errors.find(|error| !matches!(error, ClientError::NotFound(_))) {
                tracing::warn!(%error, "cannot store the gateway's metrics");
            }
        }
    });
    sender
}
