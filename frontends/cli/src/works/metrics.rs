//! Reads metrics for alarms, and stores those that the gateway has measured.

use std::sync::Arc;

use client::{ClientError, ClusterClient};
use coordinator::{TaskError, Work};
use gateway::Report;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Answers a `Reading`. Whoever asks shows an error, and asks again soon.
pub fn read(client: ClusterClient) -> Work {
    let lasting = |message: String| TaskError { message, is_temporary: false };
    Arc::new(move |input: serde_json::Value| {
        let project = input["project"].as_str().unwrap_or_default();
        let client = client.as_caller(api::caller::Caller::leader("", project));
        Box::pin(async move {
            let reading = serde_json::from_value(input).map_err(|it| lasting(it.to_string()))?;
            Ok(json!(client.datapoints(&reading).await.map_err(|it| lasting(it.to_string()))?))
        })
    })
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
