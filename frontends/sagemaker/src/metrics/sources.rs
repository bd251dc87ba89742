//! The SageMaker-specific parts of job metrics: their AWS names, and the log regexes defined in job
//! requests.

use api::pb::LogsRequest;
use api::records::{KIND_ENDPOINT, KIND_JOB, Workload};
use api::spec::WorkloadSpec;
use api::spec::command::KIND_COMMAND;
use client::statistics::{PeriodSeries, usage_metrics_for_curves};
use coordinator_core::kinds::alarm::Metric;
use regex::Regex;
use tokio_stream::StreamExt;

use crate::context::ApiContext;
use crate::error::Result;
use crate::jobs::{self, original_request};
use crate::values::get_str;
use crate::{built_in, images};

async fn try_find_job(
    api: &ApiContext,
    name_field: &str,
    name: &str,
) -> Result<Option<Workload<WorkloadSpec>>> {
    match jobs::find_job(api, name_field, name).await {
        Err(error) if error.is_temporary() => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns the regex that extracts a metric from the job's log.
fn metric_regex(api: &ApiContext, job: &Workload<WorkloadSpec>, name: &str) -> Option<Regex> {
    let request = original_request(job)?;
    let algorithm = &request["AlgorithmSpecification"];
    let mut definitions = algorithm["MetricDefinitions"].as_array().into_iter().flatten();
    let pattern = match definitions.find(|definition| definition["Name"] == name) {
        Some(definition) => get_str(definition, "Regex").to_owned(),
        None => match built_in::native_schema(api, request) {
            Some(schema) => built_in::metric_regex(schema, name),
            None => images::find_environment(get_str(algorithm, "TrainingImage"))?
                .algorithm?
                .metric_regex(name),
        },
    };
    Regex::new(&pattern).ok()
}

/// Replaces `periods` with values parsed from the job's log if the job's recorded time series
/// cannot contain the metric.
pub(super) async fn fill_from_logs(
    api: &ApiContext,
    job: &str,
    metric: &str,
    periods: &mut PeriodSeries,
) -> Result<()> {
    // The log is the only source if the job has no time series, if it comes from an older release
    // that recorded no points, if the metric is `step` (which is not recorded as a metric), or if
    // only the user's regex defines the metric.
    let is_legacy_job = periods.gaps.iter().any(|gap| gap.rank.is_none() && gap.generation == 1);
    let job = try_find_job(api, Metric::JOB_DIMENSION, job).await?;
    let is_only_in_logs = job.as_ref().is_some_and(|job| {
        built_in::user_metric_patterns(&job.spec).any(|(name, _)| name == metric)
            && !["train:loss", "train:accuracy", "validation:loss", "validation:accuracy"]
                .contains(&metric)
    });
    if periods.has_curves && !is_legacy_job && metric != "step" && !is_only_in_logs {
        return Ok(());
    }
    let Some((pattern, job)) = job.and_then(|job| Some((metric_regex(api, &job, metric)?, job)))
    else {
        return Ok(());
    };

    (periods.by_start, periods.gaps) = Default::default();
    let since_ms = periods.times_ms.start;
    let until_ms = Some(periods.times_ms.end);
    let job = format!("@{}", job.id);
    let rank = Some(0);
    let request = LogsRequest { job, rank, since_ms, until_ms, ..LogsRequest::default() };

    let mut lines = api.client.read_logs(request).await?;
    while let Some(line) = lines.next().await.transpose()? {
        let capture =
            pattern.captures(&line.text).and_then(|captures| captures.get(1).or(captures.get(0)));
        let value = capture.and_then(|text| text.as_str().trim().parse().ok());
        // A `gap` line is a placeholder for missing output, not something that the job printed.
        if let Some(value) = value.filter(|_| line.stream != "gap") {
            periods.add(line.time_ms, value);
        }
    }
    Ok(())
}

/// Returns the record kinds that have metrics in `namespace`, or in any namespace for `None`.
pub(super) fn record_kinds_for(namespace: Option<&str>) -> &'static [&'static str] {
    match namespace {
        None => &[KIND_JOB, KIND_COMMAND, KIND_ENDPOINT],
        Some(Metric::TRAINING_NAMESPACE | Metric::PROCESSING_NAMESPACE) => {
            &[KIND_JOB, KIND_COMMAND]
        }
        Some(Metric::INSTANCES_NAMESPACE | Metric::REQUESTS_NAMESPACE) => &[KIND_ENDPOINT],
        Some(_) => &[],
    }
}

/// Lists a job's training metrics and per-host usage metrics.
pub(super) async fn list_job_metrics(api: &ApiContext, name: &str) -> Result<Vec<Metric>> {
    let (job, namespace) = match try_find_job(api, Metric::JOB_DIMENSION, name).await? {
        Some(job) => (Some(job), Metric::TRAINING_NAMESPACE),
        None => (try_find_job(api, "ProcessingJobName", name).await?, Metric::PROCESSING_NAMESPACE),
    };
    let Some(job) = job else { return Ok(Vec::new()) };

    let curve_names = api.client.curve_names(name).await?;
    let mut metric_names: Vec<_> =
        curve_names.iter().filter(|name| !name.starts_with("system:")).collect();
    if curve_names.is_empty() {
        metric_names.extend(
            job.status.metrics.keys().filter(|name| metric_regex(api, &job, name).is_some()),
        );
    }

    let metric_names = metric_names.iter().filter(|_| namespace == Metric::TRAINING_NAMESPACE);
    let mut metrics: Vec<_> = metric_names
        .map(|it| Metric::new(namespace, it, &[(Metric::JOB_DIMENSION, name)]))
        .collect();
    for host_number in 1..=job.status.peak_ranks {
        let host = format!("{name}/algo-{host_number}");
        let usage = usage_metrics_for_curves(&curve_names).into_iter();
        metrics.extend(
            usage.map(|usage| Metric::new(namespace, usage, &[(Metric::HOST_DIMENSION, &host)])),
        );
    }
    Ok(metrics)
}
