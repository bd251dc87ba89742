//! CloudWatch: the operations on metrics. `frontends/client/src/statistics` says which points of the cluster a metric stands for.

mod alarms;
mod put;
mod sources;

use std::collections::BTreeSet;

use api::protocol::query::{Page, Query};
use api::records::{AnyRecord, KIND_ENDPOINT};
use client::statistics::Periods;
use coordinator_core::kinds::alarm::{Metric, Owner, Statistic};
use serde_json::{Value, json};

pub(crate) use self::put::unpacked;
use crate::context::{Api, Call};
use crate::error::{ApiError, Result};
use crate::values::{items, text};

/// Most queries in one `GetMetricData`, as at AWS.
const QUERIES_MAX: usize = 500;
/// A page of `ListMetrics` has the metrics of so many jobs and endpoints.
const OWNERS_PER_PAGE: u32 = 25;

pub(crate) async fn answer(call: Call<'_>) -> Result<Value> {
    let Call { api, operation, request, .. } = call;
    match operation {
        "GetMetricStatistics" => statistics(api, request).await,
        "GetMetricData" => {
            let queries = items(&request["MetricDataQueries"]);
            if queries.len() > QUERIES_MAX {
                let text = format!("{} queries: expected at most {QUERIES_MAX}", queries.len());
                return Err(ApiError::validation(text));
            }
            let mut results = Vec::new();
            for query in queries.iter().filter(|query| query["ReturnData"] != false) {
                results.push(data(api, request, query).await?);
            }
            Ok(json!({ "MetricDataResults": results, "Messages": [] }))
        }
        "ListMetrics" => list(api, request).await,
        "PutMetricData" => put::answer(api, request).await,
        _ => alarms::answer(call).await,
    }
}

/// The value of a dimension of a metric, or of a filter.
fn dimension<'a>(metric: &'a Value, name: &str) -> Option<&'a str> {
    items(&metric["Dimensions"]).iter().find(|one| one["Name"] == name)?["Value"].as_str()
}

/// `how` has the `Unit`.
fn metric_of(named: &Value, how: &Value) -> Metric {
    let each =
        items(&named["Dimensions"]).iter().map(|one| (text(one, "Name"), text(one, "Value")));
    let metric =
        Metric::new(text(named, "Namespace"), text(named, "MetricName"), &Vec::from_iter(each));
    Metric { unit: how["Unit"].as_str().map(str::to_owned), ..metric }
}

/// The reverse, without the unit.
fn shown(metric: &Metric) -> Value {
    let each =
        metric.dimensions.iter().map(|(name, value)| json!({ "Name": name, "Value": value }));
    json!({ "Namespace": metric.namespace, "MetricName": metric.name, "Dimensions": each.collect::<Value>() })
}

fn statistic(name: &str) -> Result<Statistic> {
    name.parse().map_err(|why: String| ApiError::validation(why))
}

/// `times` has `StartTime` and `EndTime`; `how` has `Period` and `Unit`.
async fn read(api: &Api, metric: &Value, times: &Value, how: &Value) -> Result<Periods> {
    let ms = |name: &str| times[name].as_f64().map(|seconds| (seconds * 1e3) as u64);
    let (start, end) = (ms("StartTime").unwrap_or(0), ms("EndTime").unwrap_or(u64::MAX));
    if start > end {
        return Err(ApiError::validation("StartTime is after EndTime"));
    }
    let (metric, seconds) = (metric_of(metric, how), how["Period"].as_u64().unwrap_or(60).max(1));
    // AWS begins with the whole minute.
    let mut periods = Periods::new(start - start % (seconds.min(60) * 1_000)..end, seconds);
    api.client.read_metric(&metric, &mut periods).await?;
    if let Owner::Job(job) = metric.owner() {
        sources::amend(api, job, &metric.name, &mut periods).await?;
    }
    Ok(periods)
}

async fn statistics(api: &Api, request: &Value) -> Result<Value> {
    let wanted = |member: &str| -> Result<Vec<_>> {
        let names = items(&request[member]).iter().filter_map(Value::as_str);
        names.map(|name| Ok((name, statistic(name)?))).collect()
    };
    let (plain, extended) = (wanted("Statistics")?, wanted("ExtendedStatistics")?);
    let mut periods = read(api, request, request, request).await?;
    let mut points = Vec::new();
    for (time, period) in &mut periods.by_start {
        let mut point = json!({ "Timestamp": time / 1_000, "Unit": periods.unit });
        for (name, statistic) in &plain {
            point[name] = period.get(*statistic).into();
        }
        for (name, statistic) in &extended {
            point["ExtendedStatistics"][name] = period.get(*statistic).into();
        }
        points.push(point);
    }
    Ok(json!({ "Label": request["MetricName"], "Datapoints": points }))
}

async fn data(api: &Api, request: &Value, query: &Value) -> Result<Value> {
    let wanted = &query["MetricStat"];
    if !wanted.is_object() {
        let text = "expressions are not available here: expected a MetricStat in each query";
        return Err(ApiError::validation(text));
    }
    let statistic = statistic(text(wanted, "Stat"))?;
    let mut periods = read(api, &wanted["Metric"], request, wanted).await?;
    let each =
        periods.by_start.iter_mut().map(|(time, period)| (time / 1_000, period.get(statistic)));
    let (times, values): (Vec<_>, Vec<_>) = match request["ScanBy"] == "TimestampAscending" {
        true => each.unzip(),
        false => each.rev().unzip(),
    };
    let message = |text: String| json!({ "Code": "MissingData", "Value": text });
    Ok(json!({
        "Id": query["Id"],
        "Label": query["Label"].as_str().unwrap_or(text(&wanted["Metric"], "MetricName")),
        "Timestamps": times,
        "Values": values,
        "StatusCode": "Complete",
        "Messages": periods.messages().map(message).collect::<Vec<_>>(),
    }))
}

async fn list(api: &Api, request: &Value) -> Result<Value> {
    let host =
        dimension(request, Metric::HOST).map(|host| host.split('/').next().unwrap_or_default());
    let (mut owners, mut reply) = (BTreeSet::new(), json!({}));
    let kinds = sources::kinds_in(request["Namespace"].as_str());
    if kinds.is_empty() {
        // Users send all metrics of this namespace.
    } else if let Some(name) = dimension(request, Metric::ENDPOINT) {
        owners.insert((true, name.to_owned()));
    } else if let Some(name) = dimension(request, Metric::JOB).or(host) {
        owners.insert((false, name.to_owned()));
    } else {
        let kinds: Vec<_> = kinds.iter().map(ToString::to_string).collect();
        let (limit, cursor) =
            (Some(OWNERS_PER_PAGE), request["NextToken"].as_str().map(str::to_owned));
        let query = Query { kinds, descending: true, limit, cursor, ..Query::default() };
        let page: Page<AnyRecord> = api.client.query(&query).await?;
        for listed in page.records {
            // The names of SageMaker can have capitals.
            let (spec, name) = (&listed.record.spec, listed.record.name.as_str());
            let titles = [
                &spec["title"],
                &spec["request"][Metric::JOB],
                &spec["request"]["ProcessingJobName"],
            ];
            let title = titles.into_iter().find_map(Value::as_str);
            let is_endpoint = listed.kind == KIND_ENDPOINT;
            owners.insert((is_endpoint, title.unwrap_or(name).to_owned()));
        }
        if let Some(cursor) = page.cursor {
            reply["NextToken"] = cursor.into();
        }
    }
    let mut metrics = Vec::new();
    if request["NextToken"].is_null() {
        metrics.extend(api.client.custom_metrics(request["Namespace"].as_str()).await?);
    }
    for (is_endpoint, name) in owners {
        match is_endpoint {
            true => metrics.extend(api.client.endpoint_metrics(&name).await?),
            false => metrics.extend(sources::of_job(api, &name).await?),
        }
    }
    let mut metrics: Vec<Value> = metrics.iter().map(shown).collect();
    let has = |metric: &Value, filter: &Value| {
        let value = dimension(metric, text(filter, "Name"));
        value.is_some_and(|value| filter["Value"].as_str().is_none_or(|wanted| wanted == value))
    };
    metrics.retain(|metric| {
        let is_equal = |member| request[member].is_null() || request[member] == metric[member];
        is_equal("Namespace")
            && is_equal("MetricName")
            && items(&request["Dimensions"]).iter().all(|filter| has(metric, filter))
    });
    reply["Metrics"] = metrics.into();
    Ok(reply)
}
