//! The log streams of a group. Each has the output of one rank of a job, or of one replica of an endpoint.

use api::Name;
use api::pb::LogsRequest;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_JOB, KIND_REPLICAS, Workload};
use api::spec::command::KIND_COMMAND;
use client::{ClientError, Optional};
use coordinator_core::kinds::endpoint::Endpoint;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::context::Api;
use crate::error::{ApiError, Result};

/// The group of a component or an endpoint begins with these. All jobs share their groups.
const COMPONENTS: &str = "/aws/sagemaker/InferenceComponents/";
const ENDPOINTS: &str = "/aws/sagemaker/Endpoints/";
/// Most jobs whose streams one request can concern.
const JOBS_MAX: usize = 10_000;

pub(super) struct Stream {
    pub(super) name: String,
    pub(super) created_ms: u64,
    workload: Name,
    rank: u32,
}

impl Stream {
    /// The same request for this stream.
    pub(super) fn lines(&self, request: LogsRequest) -> LogsRequest {
        LogsRequest { job: format!("@{}", self.workload), rank: Some(self.rank), ..request }
    }
}

/// The streams of a request's group whose names begin with a text, sorted by name.
pub(super) async fn streams(api: &Api, request: &Value, prefix: &str) -> Result<Vec<Stream>> {
    let group = request["logGroupName"].as_str().or(request["logGroupIdentifier"].as_str());
    let (prefix, mut all) = (prefix.to_lowercase(), Vec::new());
    let mut add = |start: String, found: Workload<IgnoredAny>| {
        let created_ms = found.status.submitted_ms;
        // It has streams when it has started.
        for rank in 0..found.status.ranks_most {
            let name = format!("{start}-{}-{}", rank + 1, created_ms / 1000).to_lowercase();
            if name.starts_with(&prefix) {
                all.push(Stream { name, created_ms, workload: found.id.clone(), rank });
            }
        }
    };
    let served = group.and_then(|it| it.split_once(ENDPOINTS).or(it.split_once(COMPONENTS)));
    if let Some((_, name)) = served {
        let endpoint = api.client.record::<Endpoint>(&name.to_lowercase()).await.optional()?;
        let endpoint = endpoint.ok_or_else(missing)?;
        for variant in endpoint.status.all_variants() {
            match api.client.get(KIND_REPLICAS, variant.workload.as_str()).await {
                Err(ClientError::NotFound(_)) => {}
                found => add(format!("{}/instance", variant.spec.name), found?.1),
            }
        }
    } else {
        let name = match prefix.split_once('/') {
            Some((name, _)) => Condition::new("name", Operator::Equal, name),
            None => Condition::new("name", Operator::Contains, prefix.as_str()),
        };
        let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
        let (mut query, mut jobs) = (Query { kinds, filter: vec![name], ..Query::default() }, 0);
        while jobs == 0 || query.cursor.is_some() {
            let page = api.client.query::<Workload<IgnoredAny>>(&query).await?;
            jobs += page.records.len().max(1);
            if jobs > JOBS_MAX {
                let text =
                    format!("more than {JOBS_MAX} jobs match: give a longer logStreamNamePrefix");
                return Err(ApiError::new("InvalidParameterException", text));
            }
            for job in page.records {
                add(format!("{}/algo", job.record.name), job.record);
            }
            query.cursor = page.cursor;
        }
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    // A variant that a change keeps is listed twice.
    all.dedup_by(|a, b| a.name == b.name);
    Ok(all)
}

pub(super) fn missing() -> ApiError {
    ApiError::new("ResourceNotFoundException", "The specified log stream does not exist.")
}
