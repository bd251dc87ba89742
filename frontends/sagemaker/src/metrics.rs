//! Implements the CloudWatch metric operations. `frontends/client/src/statistics` maps each metric
//! to the cluster's data points.

mod alarms;
pub(crate) mod cbor;
mod put;
mod selection;
mod sources;

use std::collections::BTreeSet;

use api::protocol::query::{Query, QueryPage};
use api::records::{AnyRecord, KIND_ENDPOINT};
use client::statistics::PeriodSeries;
use coordinator_core::kinds::alarm::{Metric, MetricOwner, Statistic};
use serde_json::{Value, json};

pub(crate) use self::put::decompress_body;
use crate::context::{ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::values::{array_items, get_str};

/// The maximum number of queries in one `GetMetricData` request, as on AWS.
const MAX_QUERIES: usize = 500;
/// The number of jobs and endpoints covered by one `ListMetrics` page.
const OWNERS_PER_PAGE: u32 = 25;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { operation, request, .. } = call;
    let api = &crate::members::review(call.api, "cloudwatch", operation, request)?;
    let call = OperationCall { api, ..call };
    match operation {
        "GetMetricStatistics" => get_metric_statistics(api, request).await,
        "GetMetricData" => {
            let queries = array_items(&request["MetricDataQueries"]);
            if queries.len() > MAX_QUERIES {
                let message = format!("{} queries: expected at most {MAX_QUERIES}", queries.len());
                return Err(ApiError::validation(message));
            }

            let mut results = Vec::new();
            for query in queries.iter().filter(|query| query["ReturnData"] != false) {
                results.push(run_metric_query(api, request, query).await?);
            }
            selection::page_of_data_points(request, results)
        }
        "ListMetrics" => list_metrics(api, request).await,
        "PutMetricData" => put::put_metric_data(api, request).await,
        _ => alarms::handle_operation(call).await,
    }
}

/// Returns the value of a named dimension in a metric or filter.
fn dimension_value<'a>(metric: &'a Value, name: &str) -> Option<&'a str> {
    array_items(&metric["Dimensions"]).iter().find(|entry| entry["Name"] == name)?["Value"].as_str()
}

/// Reads the namespace, name and dimensions from `identity`, and the `Unit` from `options`.
fn parse_metric(identity: &Value, options: &Value) -> Metric {
    let dimensions = array_items(&identity["Dimensions"])
        .iter()
        .map(|entry| (get_str(entry, "Name"), get_str(entry, "Value")));
    let metric = Metric::new(
        get_str(identity, "Namespace"),
        get_str(identity, "MetricName"),
        &Vec::from_iter(dimensions),
    );
    Metric { unit: options["Unit"].as_str().map(str::to_owned), ..metric }
}

/// Converts a metric to CloudWatch JSON, omitting the unit.
fn metric_to_json(metric: &Metric) -> Value {
    let dimensions =
        metric.dimensions.iter().map(|(name, value)| json!({ "Name": name, "Value": value }));
    json!({ "Namespace": metric.namespace, "MetricName": metric.name, "Dimensions": dimensions.collect::<Value>() })
}

fn parse_statistic(name: &str) -> Result<Statistic> {
    name.parse().map_err(|reason: String| ApiError::validation(reason))
}

/// Reads a metric, grouped into periods. `time_range` holds `StartTime` and `EndTime`, and
/// `options` holds `Period` and `Unit`.
async fn read_periods(
    api: &ApiContext,
    metric: &Value,
    time_range: &Value,
    options: &Value,
) -> Result<PeriodSeries> {
    let time_ms = |name: &str| time_range[name].as_f64().map(|seconds| (seconds * 1e3) as u64);
    let start = time_ms("StartTime").unwrap_or(0);
    let end = time_ms("EndTime").unwrap_or(u64::MAX);
    if start > end {
        return Err(ApiError::validation("StartTime is after EndTime"));
    }

    let metric = parse_metric(metric, options);
    let period_seconds = options["Period"].as_u64().unwrap_or(60).max(1);
    // AWS rounds the start time down to the minute.
    let mut periods =
        PeriodSeries::new(start - start % (period_seconds.min(60) * 1_000)..end, period_seconds);
    api.client.read_metric(&metric, &mut periods).await?;
    if let MetricOwner::Job(job) = metric.owner() {
        sources::fill_from_logs(api, job, &metric.name, &mut periods).await?;
    }
    Ok(periods)
}

async fn get_metric_statistics(api: &ApiContext, request: &Value) -> Result<Value> {
    let parse_statistics = |field: &str| -> Result<Vec<_>> {
        let names = array_items(&request[field]).iter().filter_map(Value::as_str);
        names.map(|name| Ok((name, parse_statistic(name)?))).collect()
    };
    let basic_statistics = parse_statistics("Statistics")?;
    let extended_statistics = parse_statistics("ExtendedStatistics")?;

    // This operation has the metric, the time range and the options all at the top level.
    let mut periods = read_periods(api, request, request, request).await?;
    let mut points = Vec::new();
    for (time, period) in &mut periods.by_start {
        let mut point = json!({ "Timestamp": time / 1_000, "Unit": periods.unit });
        for (name, statistic) in &basic_statistics {
            point[name] = period.compute(*statistic).into();
        }
        for (name, statistic) in &extended_statistics {
            point["ExtendedStatistics"][name] = period.compute(*statistic).into();
        }
        points.push(point);
    }

    Ok(json!({ "Label": request["MetricName"], "Datapoints": points }))
}

async fn run_metric_query(api: &ApiContext, request: &Value, query: &Value) -> Result<Value> {
    let metric_stat = &query["MetricStat"];
    if !metric_stat.is_object() {
        let message = "expressions are not available here: expected a MetricStat in each query";
        return Err(ApiError::validation(message));
    }

    let statistic = parse_statistic(get_str(metric_stat, "Stat"))?;
    let mut periods = read_periods(api, &metric_stat["Metric"], request, metric_stat).await?;
    let points =
        periods.by_start.iter_mut().map(|(time, period)| (time / 1_000, period.compute(statistic)));
    let (times, values): (Vec<_>, Vec<_>) = match request["ScanBy"] == "TimestampAscending" {
        true => points.unzip(),
        false => points.rev().unzip(),
    };

    let to_message = |warning: String| json!({ "Code": "MissingData", "Value": warning });
    Ok(json!({
        "Id": query["Id"],
        "Label": query["Label"].as_str().unwrap_or(get_str(&metric_stat["Metric"], "MetricName")),
        "Timestamps": times,
        "Values": values,
        "StatusCode": "Complete",
        "Messages": periods.warnings().map(to_message).collect::<Vec<_>>(),
    }))
}

async fn list_metrics(api: &ApiContext, request: &Value) -> Result<Value> {
    let host = dimension_value(request, Metric::HOST_DIMENSION)
        .map(|host| host.split('/').next().unwrap_or_default());
    // The jobs and endpoints whose metrics to list, as `(is_endpoint, name)`.
    let mut owners = BTreeSet::new();
    let mut response = json!({});
    let kinds = sources::record_kinds_for(request["Namespace"].as_str());
    if kinds.is_empty() {
        // This namespace contains only custom metrics.
    } else if let Some(name) = dimension_value(request, Metric::ENDPOINT_DIMENSION) {
        owners.insert((true, name.to_owned()));
    } else if let Some(name) = dimension_value(request, Metric::JOB_DIMENSION).or(host) {
        owners.insert((false, name.to_owned()));
    } else {
        let kinds: Vec<_> = kinds.iter().map(ToString::to_string).collect();
        let limit = Some(OWNERS_PER_PAGE);
        let cursor = request["NextToken"].as_str().map(str::to_owned);
        let query = Query { kinds, descending: true, limit, cursor, ..Query::default() };
        let page: QueryPage<AnyRecord> = api.client.query(&query).await?;
        for row in page.records {
            // Prefer the original SageMaker name, which may contain uppercase letters.
            let spec = &row.record.spec;
            let name = row.record.name.as_str();
            let titles = [
                &spec["title"],
                &spec["request"][Metric::JOB_DIMENSION],
                &spec["request"]["ProcessingJobName"],
            ];
            let title = titles.into_iter().find_map(Value::as_str);
            let is_endpoint = row.kind == KIND_ENDPOINT;
            owners.insert((is_endpoint, title.unwrap_or(name).to_owned()));
        }
        if let Some(cursor) = page.cursor {
            response["NextToken"] = cursor.into();
        }
    }

    let mut metrics = Vec::new();
    if request["NextToken"].is_null() {
        metrics.extend(api.client.custom_metrics(request["Namespace"].as_str()).await?);
    }
    for (is_endpoint, name) in owners {
        match is_endpoint {
            true => metrics.extend(api.client.endpoint_metrics(&name).await?),
            false => metrics.extend(sources::list_job_metrics(api, &name).await?),
        }
    }

    let mut metrics: Vec<Value> = metrics.iter().map(metric_to_json).collect();
    let has_dimension = |metric: &Value, filter: &Value| {
        let value = dimension_value(metric, get_str(filter, "Name"));
        value.is_some_and(|value| filter["Value"].as_str().is_none_or(|expected| expected == value))
    };
    metrics.retain(|metric| {
        let field_matches = |field| request[field].is_null() || request[field] == metric[field];
        field_matches("Namespace")
            && field_matches("MetricName")
            && array_items(&request["Dimensions"])
                .iter()
                .all(|filter| has_dimension(metric, filter))
    });

    if request["RecentlyActive"].is_string() {
        metrics = selection::recently_active(api, metrics).await?;
    }

    response["Metrics"] = metrics.into();
    Ok(response)
}
