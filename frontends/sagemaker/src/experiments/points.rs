//! The SageMaker Metrics service, and the summary statistics shown for trial components.

use std::collections::BTreeMap;

use api::tracking::{LoggedPoint, Measurement, Number};
use client::ClientError;
use history::curves::{CurveDetail, CurveMessage, CurveSelection};
use serde::Deserialize;
use serde_json::{Value, json};

use super::documents::none_if_not_found;
use super::runs;
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::{get_str, get_timestamp, non_null_fields, to_epoch_seconds};

/// The limit per `BatchPutMetrics` request. AWS accepts only 10.
const MAX_POINTS: usize = 1_000;
/// AWS's limit per `BatchGetMetrics` request.
const MAX_QUERIES: usize = 100;
const MAX_VALUES_PER_QUERY: usize = 10_000;
/// A metric can have two curves: one that the user logged and one that a worker captured. This is
/// the `variant` of the logged curve.
const LOGGED_VARIANT: &str = "logged";

/// Returns the operation that a URL path refers to, if it belongs to this service.
pub(crate) fn operation_for_path(path: &str) -> Option<&str> {
    path.strip_prefix('/').filter(|name| ["BatchPutMetrics", "BatchGetMetrics"].contains(name))
}

pub(crate) async fn handle_operation(
    api: &ApiContext,
    operation: &str,
    request: &Value,
) -> Result<Value> {
    if operation == "BatchPutMetrics" {
        return put_metrics(api, request).await;
    }

    let queries =
        bounded_array(request, "MetricQueries", MAX_QUERIES)?.iter().map(MetricQuery::deserialize);
    let queries = queries.collect::<Result<Vec<_>, _>>();
    let mut results = Vec::new();
    for query in queries.map_err(|error| ApiError::validation(format!("MetricQueries: {error}")))? {
        results.push(run_query(api, &query).await?);
    }
    Ok(json!({ "MetricQueryResults": results }))
}

fn bounded_array<'a>(request: &'a Value, member: &str, max_len: usize) -> Result<&'a [Value]> {
    let elements = request[member].as_array().map_or(&[][..], Vec::as_slice);
    if !(1..=max_len).contains(&elements.len()) {
        let message = format!("`{member}` has {} members, expected 1 to {max_len}", elements.len());
        return Err(ApiError::validation(message));
    }
    Ok(elements)
}

async fn put_metrics(api: &ApiContext, request: &Value) -> Result<Value> {
    let data = bounded_array(request, "MetricData", MAX_POINTS)?;
    let run = runs::find(api, get_str(request, "TrialComponentName")).await?;
    let latest = run.tracking.metrics.iter().map(|(name, latest)| (name.as_str(), latest.step));
    let mut last_steps: BTreeMap<&str, i64> = latest.collect();

    let mut points = Vec::new();
    let mut errors = Vec::new();
    for (index, datum) in data.iter().enumerate() {
        let metric = get_str(datum, "MetricName");
        let step = match &datum["Step"] {
            // Timestamps are whole seconds, too coarse to order the points, so assign the next
            // step.
            Value::Null => {
                Some(last_steps.get(metric).map_or(0, |last_step| last_step.saturating_add(1)))
            }
            step => step.as_i64().filter(|step| *step >= 0),
        };
        let time = get_timestamp(datum, "Timestamp")
            .ok()
            .flatten()
            .filter(|time| (0.0..1e11).contains(time));
        let value = Number::deserialize(&datum["Value"]);
        let (Some(step), Some(time), Ok(value), 1..=255) =
            (step, time, value, metric.chars().count())
        else {
            errors.push(json!({ "Code": "VALIDATION_ERROR", "MetricIndex": index }));
            continue;
        };

        last_steps
            .entry(metric)
            .and_modify(|last_step| *last_step = step.max(*last_step))
            .or_insert(step);
        let measurement = Measurement { step, time_ms: (time * 1e3).round() as i64, value };
        points.push(LoggedPoint { metric: metric.to_owned(), measurement });
    }

    if !points.is_empty() {
        api.client.log_points(&run.id, points).await?;
    }
    Ok(if errors.is_empty() { json!({}) } else { json!({ "Errors": errors }) })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MetricQuery {
    metric_name: String,
    resource_arn: String,
    metric_stat: Statistic,
    period: Period,
    x_axis_type: XAxisType,
    start: Option<i64>,
    end: Option<i64>,
}

#[derive(Clone, Copy, Deserialize)]
enum Statistic {
    Min,
    Max,
    Avg,
    Count,
    StdDev,
    Last,
}

#[derive(Clone, Copy, Deserialize)]
enum Period {
    OneMinute,
    FiveMinute,
    OneHour,
    IterationNumber,
}

#[derive(Clone, Copy, Deserialize)]
enum XAxisType {
    IterationNumber,
    Timestamp,
}

async fn run_query(api: &ApiContext, query: &MetricQuery) -> Result<Value> {
    let name = runs::component_name_from_arn(&query.resource_arn).unwrap_or_default();
    let Some(run) = none_if_not_found(runs::find(api, &name).await)? else {
        let message = format!("{:.300} is not a trial component or job", query.resource_arn);
        return Ok(json!({
            "Status": "ValidationError", "Message": message, "XAxisValues": [], "MetricValues": [],
        }));
    };

    let period_length = match (query.x_axis_type, query.period) {
        (XAxisType::IterationNumber, _) | (_, Period::IterationNumber) => 1,
        (_, Period::OneMinute) => 60,
        (_, Period::FiveMinute) => 300,
        (_, Period::OneHour) => 3_600,
    };
    let mut periods: BTreeMap<i64, RunningStats> = BTreeMap::new();
    for point in api.client.logged_points(&run.id, &query.metric_name).await? {
        let x = match query.x_axis_type {
            XAxisType::IterationNumber => point.step,
            XAxisType::Timestamp => point.time_ms / 1_000,
        };
        let range = query.start.unwrap_or(i64::MIN)..=query.end.unwrap_or(i64::MAX);
        if range.contains(&x) && point.value.0.is_finite() {
            periods.entry(x - x.rem_euclid(period_length)).or_default().add(point.value.0);
        }
    }

    let status = if periods.len() > MAX_VALUES_PER_QUERY { "Truncated" } else { "Complete" };
    let values =
        periods.iter().take(MAX_VALUES_PER_QUERY).map(|(x, it)| (*x, it.get(query.metric_stat)));
    let (x, y): (Vec<i64>, Vec<f64>) = values.unzip();
    Ok(json!({ "Status": status, "XAxisValues": x, "MetricValues": y }))
}

/// Running statistics of finite values, computed with Welford's algorithm.
#[derive(Default)]
struct RunningStats {
    count: u64,
    min: f64,
    max: f64,
    last: f64,
    mean: f64,
    squared_deviations: f64,
    /// The time of the latest point.
    time_ms: u64,
}

impl RunningStats {
    fn add(&mut self, value: f64) {
        if self.count == 0 {
            self.min = value;
            self.max = value;
        }
        self.count += 1;
        (self.min, self.max, self.last) = (self.min.min(value), self.max.max(value), value);

        let delta = value - self.mean;
        self.mean += delta / self.count as f64;
        self.squared_deviations += delta * (value - self.mean);
    }

    fn get(&self, statistic: Statistic) -> f64 {
        match statistic {
            Statistic::Min => self.min,
            Statistic::Max => self.max,
            Statistic::Avg => self.mean,
            Statistic::Count => self.count as f64,
            Statistic::StdDev => {
                (self.squared_deviations / self.count.saturating_sub(1).max(1) as f64).sqrt()
            }
            Statistic::Last => self.last,
        }
    }
}

/// Adds statistics over all points to each component's metrics. `documents` is keyed by run id.
pub(super) async fn add_summaries(
    api: &ApiContext,
    documents: &mut BTreeMap<&str, &mut Value>,
) -> Result<()> {
    let with_metrics = documents.iter().filter(|(_, document)| !document["Metrics"][0].is_null());
    let runs: Vec<String> = with_metrics.map(|(id, _)| format!("@{id}")).collect();
    if runs.is_empty() {
        return Ok(());
    }

    // Keyed by run id, metric name and whether the user logged the points explicitly.
    let mut summaries: BTreeMap<(String, String, bool), RunningStats> = BTreeMap::new();
    let mut current_run_id = String::new();
    let selection =
        CurveSelection { runs, detail: CurveDetail::Surviving, ..CurveSelection::default() };
    let read = api.client.read_metrics(&selection, |part| match part {
        CurveMessage::Run(next_run) => current_run_id = next_run.id,
        CurveMessage::Curve(curve) => {
            let key = (current_run_id.clone(), curve.metric, curve.variant == LOGGED_VARIANT);
            let summary = summaries.entry(key).or_default();
            for point in curve.points.iter().filter(|point| point.value.is_finite()) {
                summary.add(point.value);
                summary.time_ms = summary.time_ms.max(point.time_ms);
            }
        }
        CurveMessage::Gap(_) => {}
    });
    match read.await {
        // A run was deleted in the meantime, so make the client retry.
        Err(ClientError::NotFound(message)) => return Err(ApiError::unavailable(&message)),
        result => result?,
    }

    for (id, document) in documents {
        let source =
            document.pointer("/Source/SourceArn").or(document.get("TrialComponentArn")).cloned();
        for metric in document["Metrics"].as_array_mut().into_iter().flatten() {
            let key =
                |is_logged| ((*id).to_owned(), get_str(metric, "MetricName").to_owned(), is_logged);
            let summary = summaries.get(&key(true)).or_else(|| summaries.get(&key(false)));
            let (Some(summary), Some(metric)) =
                (summary.filter(|it| it.count > 0), metric.as_object_mut())
            else {
                continue;
            };
            metric.extend(non_null_fields(json!({
                "SourceArn": source,
                "TimeStamp": to_epoch_seconds(summary.time_ms),
                "Count": summary.count,
                "Min": summary.min,
                "Max": summary.max,
                "Avg": summary.mean,
                "StdDev": summary.get(Statistic::StdDev),
            })));
        }
    }
    Ok(())
}
