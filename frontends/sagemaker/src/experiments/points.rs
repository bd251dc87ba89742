//! The service SageMaker Metrics, and the summaries of metrics.

use std::collections::BTreeMap;

use api::tracking::{LoggedPoint, Measured, Number};
use client::ClientError;
use history::curves::{Detail, Part, Selection};
use serde::Deserialize;
use serde_json::{Value, json};

use super::documents::optional;
use super::runs;
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::{present, seconds, text, time};

/// AWS takes 10.
const POINTS_MAX: usize = 1_000;
/// As many as AWS allows.
const QUERIES_MAX: usize = 100;
/// Values in the result of one query.
const VALUES_MAX: usize = 10_000;
/// The variant of a curve that was logged although a worker has captured the same metric.
const LOGGED: &str = "logged";

/// The operation that has this path.
pub(crate) fn operation_at(path: &str) -> Option<&str> {
    path.strip_prefix('/').filter(|name| ["BatchPutMetrics", "BatchGetMetrics"].contains(name))
}

pub(crate) async fn answer(api: &Api, operation: &str, request: &Value) -> Result<Value> {
    if operation == "BatchPutMetrics" {
        return put(api, request).await;
    }
    let queries = list(request, "MetricQueries", QUERIES_MAX)?.iter().map(MetricQuery::deserialize);
    let queries = queries.collect::<Result<Vec<_>, _>>();
    let mut results = Vec::new();
    for query in queries.map_err(|error| ApiError::validation(format!("MetricQueries: {error}")))? {
        results.push(get(api, &query).await?);
    }
    Ok(json!({ "MetricQueryResults": results }))
}

fn list<'a>(request: &'a Value, member: &str, most: usize) -> Result<&'a [Value]> {
    let all = request[member].as_array().map_or(&[][..], Vec::as_slice);
    if !(1..=most).contains(&all.len()) {
        let text = format!("`{member}` has {} members, expected 1 to {most}", all.len());
        return Err(ApiError::validation(text));
    }
    Ok(all)
}

async fn put(api: &Api, request: &Value) -> Result<Value> {
    let data = list(request, "MetricData", POINTS_MAX)?;
    let run = runs::find(api, text(request, "TrialComponentName")).await?;
    let last = run.tracking.metrics.iter().map(|(name, last)| (name.as_str(), last.step));
    let mut steps: BTreeMap<&str, i64> = last.collect();
    let (mut points, mut errors) = (Vec::new(), Vec::new());
    for (index, datum) in data.iter().enumerate() {
        let metric = text(datum, "MetricName");
        let step = match &datum["Step"] {
            // Times are whole seconds, so only a step keeps such points in order.
            Value::Null => Some(steps.get(metric).map_or(0, |last| last.saturating_add(1))),
            step => step.as_i64().filter(|step| *step >= 0),
        };
        let time =
            time(datum, "Timestamp").ok().flatten().filter(|time| (0.0..1e11).contains(time));
        let value = Number::deserialize(&datum["Value"]);
        let (Some(step), Some(time), Ok(value), 1..=255) =
            (step, time, value, metric.chars().count())
        else {
            errors.push(json!({ "Code": "VALIDATION_ERROR", "MetricIndex": index }));
            continue;
        };
        steps.entry(metric).and_modify(|last| *last = step.max(*last)).or_insert(step);
        let measured = Measured { step, time_ms: (time * 1e3).round() as i64, value };
        points.push(LoggedPoint { metric: metric.to_owned(), measured });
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
    x_axis_type: Axis,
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
enum Axis {
    IterationNumber,
    Timestamp,
}

async fn get(api: &Api, query: &MetricQuery) -> Result<Value> {
    let name = runs::name_in(&query.resource_arn).unwrap_or_default();
    let Some(run) = optional(runs::find(api, &name).await)? else {
        let text = format!("{:.300} is no trial component or job", query.resource_arn);
        return Ok(json!({
            "Status": "ValidationError", "Message": text, "XAxisValues": [], "MetricValues": [],
        }));
    };
    let length = match (query.x_axis_type, query.period) {
        (Axis::IterationNumber, _) | (_, Period::IterationNumber) => 1,
        (_, Period::OneMinute) => 60,
        (_, Period::FiveMinute) => 300,
        (_, Period::OneHour) => 3_600,
    };
    let mut periods: BTreeMap<i64, Summary> = BTreeMap::new();
    for point in api.client.logged_points(&run.id, &query.metric_name).await? {
        let x = match query.x_axis_type {
            Axis::IterationNumber => point.step,
            Axis::Timestamp => point.time_ms / 1_000,
        };
        let range = query.start.unwrap_or(i64::MIN)..=query.end.unwrap_or(i64::MAX);
        if range.contains(&x) && point.value.0.is_finite() {
            periods.entry(x - x.rem_euclid(length)).or_default().add(point.value.0);
        }
    }
    let status = if periods.len() > VALUES_MAX { "Truncated" } else { "Complete" };
    let values = periods.iter().take(VALUES_MAX).map(|(x, it)| (*x, it.get(query.metric_stat)));
    let (x, y): (Vec<i64>, Vec<f64>) = values.unzip();
    Ok(json!({ "Status": status, "XAxisValues": x, "MetricValues": y }))
}

/// Figures of finite values, by Welford's method.
#[derive(Default)]
struct Summary {
    count: u64,
    min: f64,
    max: f64,
    last: f64,
    mean: f64,
    squares: f64,
    /// The latest time of a point.
    time_ms: u64,
}

impl Summary {
    fn add(&mut self, value: f64) {
        if self.count == 0 {
            (self.min, self.max) = (value, value);
        }
        self.count += 1;
        (self.min, self.max, self.last) = (self.min.min(value), self.max.max(value), value);
        let distance = value - self.mean;
        self.mean += distance / self.count as f64;
        self.squares += distance * (value - self.mean);
    }

    fn get(&self, statistic: Statistic) -> f64 {
        match statistic {
            Statistic::Min => self.min,
            Statistic::Max => self.max,
            Statistic::Avg => self.mean,
            Statistic::Count => self.count as f64,
            Statistic::StdDev => (self.squares / self.count.saturating_sub(1).max(1) as f64).sqrt(),
            Statistic::Last => self.last,
        }
    }
}

/// Adds the figures of all points to the metrics of components. The keys are the ids of the runs.
pub(super) async fn add_summaries(
    api: &Api,
    documents: &mut BTreeMap<&str, &mut Value>,
) -> Result<()> {
    let measured = documents.iter().filter(|(_, document)| !document["Metrics"][0].is_null());
    let runs: Vec<String> = measured.map(|(id, _)| format!("@{id}")).collect();
    if runs.is_empty() {
        return Ok(());
    }
    let mut summaries: BTreeMap<(String, String, bool), Summary> = BTreeMap::new();
    let mut run = String::new();
    let selection = Selection { runs, detail: Detail::Surviving, ..Selection::default() };
    let read = api.client.read_metrics(&selection, |part| match part {
        Part::Run(next) => run = next.id,
        Part::Curve(curve) => {
            let key = (run.clone(), curve.metric, curve.variant == LOGGED);
            let summary = summaries.entry(key).or_default();
            for point in curve.points.iter().filter(|point| point.value.is_finite()) {
                summary.add(point.value);
                summary.time_ms = summary.time_ms.max(point.time_ms);
            }
        }
        Part::Gap(_) => {}
    });
    match read.await {
        // A run was deleted meanwhile. The client asks again.
        Err(ClientError::NotFound(text)) => return Err(ApiError::unavailable(&text)),
        read => read?,
    }
    for (id, document) in documents {
        let source =
            document.pointer("/Source/SourceArn").or(document.get("TrialComponentArn")).cloned();
        for metric in document["Metrics"].as_array_mut().into_iter().flatten() {
            let key =
                |is_logged| ((*id).to_owned(), text(metric, "MetricName").to_owned(), is_logged);
            let summary = summaries.get(&key(true)).or_else(|| summaries.get(&key(false)));
            let (Some(summary), Some(metric)) =
                (summary.filter(|it| it.count > 0), metric.as_object_mut())
            else {
                continue;
            };
            metric.extend(present(json!({
                "SourceArn": source,
                "TimeStamp": seconds(summary.time_ms),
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
