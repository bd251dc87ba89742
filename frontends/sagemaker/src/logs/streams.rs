//! Lists the log streams in a log group. Each stream holds the output of one job rank or one
//! endpoint replica.

use api::Name;
use api::pb::LogsRequest;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, KIND_REPLICAS, Workload};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, Optional};
use coordinator_core::kinds::endpoint::Endpoint;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::context::ApiContext;
use crate::error::{ApiError, Result};

/// Each inference component and endpoint has its own log group, whereas jobs share groups.
const COMPONENT_GROUP_PREFIX: &str = "/aws/sagemaker/InferenceComponents/";
const ENDPOINT_GROUP_PREFIX: &str = "/aws/sagemaker/Endpoints/";
/// The maximum number of jobs whose streams one request may cover.
const MAX_JOBS: usize = 10_000;

pub(super) struct LogStream {
    pub(super) name: String,
    pub(super) created_ms: u64,
    workload: Name,
    rank: u32,
}

impl LogStream {
    /// Restricts a log request to this stream.
    pub(super) fn scope_request(&self, request: LogsRequest) -> LogsRequest {
        LogsRequest { job: format!("@{}", self.workload), rank: Some(self.rank), ..request }
    }
}

/// Returns the streams in the request's log group whose names start with `prefix`, sorted by name.
pub(super) async fn list_streams(
    api: &ApiContext,
    request: &Value,
    prefix: &str,
) -> Result<Vec<LogStream>> {
    let group = request["logGroupName"].as_str().or(request["logGroupIdentifier"].as_str());
    let prefix = prefix.to_lowercase();
    let mut log_streams = Vec::new();
    let mut add_streams = |name_prefix: String, workload: Workload<IgnoredAny>| {
        let created_ms = workload.status.submitted_ms;
        // A workload has no streams until it has started.
        for rank in 0..workload.status.peak_ranks {
            let name = format!("{name_prefix}-{}-{}", rank + 1, created_ms / 1000).to_lowercase();
            if name.starts_with(&prefix) {
                log_streams.push(LogStream {
                    name,
                    created_ms,
                    workload: workload.id.clone(),
                    rank,
                });
            }
        }
    };

    let endpoint_group = group.and_then(|it| {
        it.split_once(ENDPOINT_GROUP_PREFIX).or(it.split_once(COMPONENT_GROUP_PREFIX))
    });
    if let Some((_, name)) = endpoint_group {
        let endpoint = api.client.record::<Endpoint>(&name.to_lowercase()).await.optional()?;
        let endpoint = endpoint.ok_or_else(stream_not_found)?;
        for variant in endpoint.status.all_variants() {
            match api.client.get(KIND_REPLICAS, variant.workload.as_str()).await {
                Err(ClientError::NotFound(_)) => {}
                result => add_streams(format!("{}/instance", variant.spec.name), result?.1),
            }
        }
    } else {
        let name_filter = match prefix.split_once('/') {
            Some((name, _)) => Condition::new("name", Operator::Equal, name),
            None => Condition::new("name", Operator::Contains, prefix.as_str()),
        };
        let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
        let mut query = Query { kinds, filter: vec![name_filter], ..Query::default() };
        let mut job_count = 0;

        while job_count == 0 || query.cursor.is_some() {
            let page = api.client.query::<Workload<IgnoredAny>>(&query).await?;
            job_count += page.records.len().max(1);
            if job_count > MAX_JOBS {
                let message =
                    format!("more than {MAX_JOBS} jobs match: use a longer logStreamNamePrefix");
                return Err(ApiError::new("InvalidParameterException", message));
            }

            for job in page.records {
                add_streams(format!("{}/algo", job.record.name), job.record);
            }
            query.cursor = page.cursor;
        }
    }

    log_streams.sort_by(|a, b| a.name.cmp(&b.name));
    // A variant that survives an update is listed twice.
    log_streams.dedup_by(|a, b| a.name == b.name);
    Ok(log_streams)
}

pub(super) fn stream_not_found() -> ApiError {
    ApiError::new("ResourceNotFoundException", "The specified log stream does not exist.")
}
