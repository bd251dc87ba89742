//! Reads metrics for alarms, and stores those that the gateway has measured.

use api::caller::Caller;
use api::protocol::offload::TaskError;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::alarm::{Datapoint, ProjectReading};
use gateway::Report;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Whoever asks shows an error, and asks again soon.
pub async fn read(
    client: ClusterClient,
    ProjectReading { reading, project }: ProjectReading,
) -> Result<Vec<Option<Datapoint>>, TaskError> {
    let client = client.as_caller(Caller::leader("", &project));
    client.datapoints(&reading).await.map_err(TaskError::lasting)
}

/// Adds the reports that are sent here to the curves of their workloads.
pub fn store_reports(client: ClusterClient) -> mpsc::Sender<Report> {
    let (sender, mut reports) = mpsc::channel::<Report>(1);
    tokio::spawn(async move {
        while let Some(report) = reports.recv().await {
            // At the same time, so that they share a request.
            let each = report.into_iter().map(|(id, values)| {
                let client = client.clone();
                async move { client.report(&id, values).await }
            });
            let results = JoinSet::from_iter(each).join_all().await;
            let mut errors = results.into_iter().filter_map(Result::err);
            // A workload may have been deleted meanwhile.
            if let Some(error) = errors.find(|error| !matches!(error, ClientError::NotFound(_))) {
                tracing::warn!(%error, "metrics of the gateway are lost");
            }
        }
    });
    sender
}
