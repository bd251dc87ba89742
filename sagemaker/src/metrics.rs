//! CloudWatch: the metrics of training jobs over time. They are read from the logs of the jobs, as often as somebody asks.

use std::collections::BTreeMap;

use regex::Regex;
use serde_json::{Value, json};

use crate::error::ApiError;
use crate::front::Api;
use crate::hosting::refuse;
use crate::images;
use crate::jobs::{self, request_of};
use crate::logs::{Part, lines};
use crate::values::text;

/// The dimension that names a job.
const JOB: &str = "TrainingJobName";

pub(crate) async fn answer(api: &Api, operation: &str, request: &Value) -> Result<Value, ApiError> {
    match operation {
        "GetMetricStatistics" => {
            refuse(&[("ExtendedStatistics", !request["ExtendedStatistics"].is_null())])?;
            let points = points(api, request, request, &request["Period"]).await?;
            let names = request["Statistics"].as_array().map(Vec::as_slice).unwrap_or_default();
            let point = |(time, values): (u64, Vec<f64>)| {
                let mut point = json!({ "Timestamp": time, "Unit": "None" });
                for name in names.iter().filter_map(Value::as_str) {
                    point[name] = statistic(name, &values)?.into();
                }
                Ok(point)
            };
            let points = points.into_iter().map(point).collect::<Result<Vec<_>, ApiError>>()?;
            Ok(json!({ "Label": request["MetricName"], "Datapoints": points }))
        }
        "GetMetricData" => {
            let mut results = Vec::new();
            for query in request["MetricDataQueries"].as_array().into_iter().flatten() {
                let wanted = &query["MetricStat"];
                if !wanted.is_object() {
                    let text =
                        "expressions are not available here: expected a MetricStat in each query";
                    return Err(ApiError::validation(text));
                }
                let points = points(api, &wanted["Metric"], request, &wanted["Period"]).await?;
                let mut points = Vec::from_iter(points);
                if request["ScanBy"] != "TimestampAscending" {
                    points.reverse();
                }
                let values =
                    points.iter().map(|(_, values)| statistic(text(wanted, "Stat"), values));
                results.push(json!({
                    "Id": query["Id"],
                    "Label": query["Label"].as_str().unwrap_or(text(&wanted["Metric"], "MetricName")),
                    "Timestamps": points.iter().map(|(time, _)| time).collect::<Vec<_>>(),
                    "Values": values.collect::<Result<Vec<_>, _>>()?,
                    "StatusCode": "Complete",
                }));
            }
            Ok(json!({ "MetricDataResults": results }))
        }
        other => Err(ApiError::new(
            "UnknownOperationException",
            format!("the operation `{other}` of CloudWatch is not available here"),
        )),
    }
}

/// The values of a metric by time, in steps of the period. `times`: has the members `StartTime` and `EndTime`.
async fn points(
    api: &Api,
    metric: &Value,
    times: &Value,
    period: &Value,
) -> Result<BTreeMap<u64, Vec<f64>>, ApiError> {
    let mut found = BTreeMap::<u64, Vec<f64>>::new();
    let mut dimensions = metric["Dimensions"].as_array().into_iter().flatten();
    let job = dimensions.find(|dimension| dimension["Name"] == JOB);
    let job = job.map(|dimension| text(dimension, "Value")).ok_or_else(|| {
        ApiError::validation(format!("only metrics with the dimension {JOB} are available here"))
    })?;
    let job = match jobs::find(api, JOB, job).await {
        Err(error) if error.is_temporary() => return Err(error),
        // As for a metric that nobody has written.
        Err(_) => return Ok(found),
        Ok(job) => job,
    };
    let algorithm = request_of(&job).map(|request| &request["AlgorithmSpecification"]);
    let pattern = algorithm.and_then(|algorithm| pattern(algorithm, text(metric, "MetricName")));
    let Some(pattern) = pattern else { return Ok(found) };
    let milliseconds = |name: &str| times[name].as_f64().map(|seconds| (seconds * 1e3) as u64);
    let part = Part::between(milliseconds("StartTime"), milliseconds("EndTime"));
    let period = period.as_u64().unwrap_or(60).max(1);
    for line in lines(api, &job, 0, &part).await? {
        let captured = pattern.captures(&line.text).and_then(|found| found.get(1).or(found.get(0)));
        let value = captured.and_then(|text| text.as_str().trim().parse::<f64>().ok());
        // CloudWatch has no other values.
        if let Some(value) = value.filter(|value| value.is_finite()) {
            found.entry(line.time_ms / 1000 / period * period).or_default().push(value);
        }
    }
    Ok(found)
}

/// How a metric is found in the log.
fn pattern(algorithm: &Value, name: &str) -> Option<Regex> {
    let mut definitions = algorithm["MetricDefinitions"].as_array().into_iter().flatten();
    let pattern = match definitions.find(|definition| definition["Name"] == name) {
        Some(definition) => text(definition, "Regex").to_owned(),
        None => images::find(text(algorithm, "TrainingImage"))?.algorithm?.pattern(name),
    };
    Regex::new(&pattern).ok()
}

fn statistic(name: &str, values: &[f64]) -> Result<f64, ApiError> {
    let (sum, count) = (values.iter().sum::<f64>(), values.len() as f64);
    Ok(match name {
        "Minimum" => values.iter().copied().fold(f64::INFINITY, f64::min),
        "Maximum" => values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
        "Sum" => sum,
        "SampleCount" => count,
        "Average" => sum / count,
        _ => {
            return Err(ApiError::validation(format!(
                "the statistic `{name}` is not available here"
            )));
        }
    })
}
