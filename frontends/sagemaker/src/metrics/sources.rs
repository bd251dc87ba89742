//! What only this front knows about the metrics of jobs: their names at AWS, and the patterns of their requests.

use api::pb::LogsRequest;
use api::records::{KIND_ENDPOINT, KIND_JOB, Workload};
use api::spec::Spec;
use api::spec::command::KIND_COMMAND;
use client::statistics::{Periods, usage_among};
use coordinator_core::kinds::alarm::Metric;
use regex::Regex;
use tokio_stream::StreamExt;

use crate::context::Api;
use crate::error::Result;
use crate::jobs::{self, request_of};
use crate::values::text;
use crate::{built_in, images};

async fn find_job(api: &Api, member: &str, name: &str) -> Result<Option<Workload<Spec>>> {
    match jobs::find(api, member, name).await {
        Err(error) if error.is_temporary() => Err(error),
        found => Ok(found.ok()),
    }
}

/// How a metric is found in the log.
fn pattern(api: &Api, job: &Workload<Spec>, name: &str) -> Option<Regex> {
    let request = request_of(job)?;
    let algorithm = &request["AlgorithmSpecification"];
    let mut definitions = algorithm["MetricDefinitions"].as_array().into_iter().flatten();
    let pattern = match definitions.find(|definition| definition["Name"] == name) {
        Some(definition) => text(definition, "Regex").to_owned(),
        None => match built_in::of_request(api, request) {
            Some(schema) => built_in::pattern(schema, name),
            None => images::find(text(algorithm, "TrainingImage"))?.algorithm?.pattern(name),
        },
    };
    Regex::new(&pattern).ok()
}

/// Takes the values from the log of a job instead, if its curves cannot have them.
pub(super) async fn amend(api: &Api, job: &str, metric: &str, to: &mut Periods) -> Result<()> {
    // Jobs of older releases have no points, and `step` is no metric of the cluster.
    let is_older = to.gaps.iter().any(|gap| gap.rank.is_none() && gap.generation == 1);
    let job = find_job(api, Metric::JOB, job).await?;
    let is_only_logged = job.as_ref().is_some_and(|job| {
        built_in::defined(&job.spec).any(|(name, _)| name == metric)
            && !["train:loss", "train:accuracy", "validation:loss", "validation:accuracy"]
                .contains(&metric)
    });
    if to.has_curves && !is_older && metric != "step" && !is_only_logged {
        return Ok(());
    }
    let Some((pattern, job)) = job.and_then(|job| Some((pattern(api, &job, metric)?, job))) else {
        return Ok(());
    };
    (to.by_start, to.gaps) = Default::default();
    let (since_ms, until_ms) = (to.times_ms.start, Some(to.times_ms.end));
    let (job, rank) = (format!("@{}", job.id), Some(0));
    let request = LogsRequest { job, rank, since_ms, until_ms, ..LogsRequest::default() };
    let mut lines = api.client.read_logs(request).await?;
    while let Some(line) = lines.next().await.transpose()? {
        let captured = pattern.captures(&line.text).and_then(|found| found.get(1).or(found.get(0)));
        let value = captured.and_then(|text| text.as_str().trim().parse().ok());
        if let Some(value) = value.filter(|_| line.stream != "gap") {
            to.add(line.time_ms, value);
        }
    }
    Ok(())
}

/// The kinds of records that have metrics in a namespace, or in any.
pub(super) fn kinds_in(namespace: Option<&str>) -> &'static [&'static str] {
    match namespace {
        None => &[KIND_JOB, KIND_COMMAND, KIND_ENDPOINT],
        Some(Metric::TRAINING | Metric::PROCESSING) => &[KIND_JOB, KIND_COMMAND],
        Some(Metric::INSTANCES | Metric::REQUESTS) => &[KIND_ENDPOINT],
        Some(_) => &[],
    }
}

/// The metrics of a job.
pub(super) async fn of_job(api: &Api, name: &str) -> Result<Vec<Metric>> {
    let (job, namespace) = match find_job(api, Metric::JOB, name).await? {
        Some(job) => (Some(job), Metric::TRAINING),
        None => (find_job(api, "ProcessingJobName", name).await?, Metric::PROCESSING),
    };
    let Some(job) = job else { return Ok(Vec::new()) };
    let names = api.client.curve_names(name).await?;
    let mut own: Vec<_> = names.iter().filter(|name| !name.starts_with("system:")).collect();
    if names.is_empty() {
        own.extend(job.status.metrics.keys().filter(|name| pattern(api, &job, name).is_some()));
    }
    let own = own.iter().filter(|_| namespace == Metric::TRAINING);
    let mut all: Vec<_> =
        own.map(|it| Metric::new(namespace, it, &[(Metric::JOB, name)])).collect();
    for number in 1..=job.status.ranks_most {
        let (host, usage) = (format!("{name}/algo-{number}"), usage_among(&names).into_iter());
        all.extend(usage.map(|usage| Metric::new(namespace, usage, &[(Metric::HOST, &host)])));
    }
    Ok(all)
}
