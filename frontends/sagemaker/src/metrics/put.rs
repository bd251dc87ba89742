//! Implements CloudWatch's `PutMetricData`.

use std::io::Read;

use axum::body::Bytes;
use axum::http::{HeaderMap, header};
use coordinator_core::kinds::alarm::Metric;
use serde_json::{Value, json};

use super::{array_items, parse_metric};
use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::{self, get_str};

/// These limits match CloudWatch's.
const MAX_DATA_ENTRIES: usize = 1_000;
const MAX_VALUES: usize = 150;
const MAX_AGE_MS: u64 = 14 * 86_400_000;
const MAX_FUTURE_MS: u64 = 2 * 3_600_000;
const MAX_DECOMPRESSED_BYTES: u64 = 8 << 20;

/// Decompresses a gzip body, which boto3 sends for large requests.
pub(crate) fn decompress_body(headers: &HeaderMap, body: Bytes) -> Result<Bytes> {
    if headers.get(header::CONTENT_ENCODING).is_none_or(|encoding| encoding != "gzip") {
        return Ok(body);
    }

    let mut decompressed_body = Vec::new();
    match flate2::read::GzDecoder::new(&*body)
        .take(MAX_DECOMPRESSED_BYTES + 1)
        .read_to_end(&mut decompressed_body)
    {
        Ok(bytes) if bytes as u64 <= MAX_DECOMPRESSED_BYTES => Ok(decompressed_body.into()),
        Ok(_) => Err(invalid_parameter(format!(
            "the request has more than {MAX_DECOMPRESSED_BYTES} bytes"
        ))),
        Err(error) => Err(invalid_parameter(format!("cannot decompress the request: {error}"))),
    }
}

fn invalid_parameter(message: String) -> ApiError {
    ApiError::new("InvalidParameterValue", message)
}

pub(super) async fn put_metric_data(api: &ApiContext, request: &Value) -> Result<Value> {
    let namespace = get_str(request, "Namespace");
    let data = array_items(&request["MetricData"]);
    let now = api::now_ms();
    values::reject_if_used(&[("EntityMetricData", !request["EntityMetricData"].is_null())])?;
    if namespace.starts_with("AWS/") {
        return Err(invalid_parameter(
            "namespaces that begin with AWS/ are reserved: choose another one".into(),
        ));
    }
    if !(1..=MAX_DATA_ENTRIES).contains(&data.len()) {
        return Err(invalid_parameter(format!(
            "MetricData has {} members: expected 1 to {MAX_DATA_ENTRIES}",
            data.len()
        )));
    }

    let mut points = Vec::new();
    for datum in data {
        let metric = Metric { namespace: namespace.to_owned(), ..parse_metric(datum, datum) };
        let invalid_datum = |reason: &str| {
            invalid_parameter(format!(
                "{}: {reason}",
                crate::sizes::truncate_for_display(&metric.name)
            ))
        };
        let time_ms = values::get_timestamp(datum, "Timestamp")?
            .map_or(now, |seconds| (seconds * 1e3) as u64);
        if !(now - MAX_AGE_MS..=now + MAX_FUTURE_MS).contains(&time_ms) {
            return Err(invalid_datum(
                "Timestamp must be within the last two weeks or the next two hours",
            ));
        }

        let samples = parse_samples(datum).map_err(|reason| invalid_datum(&reason))?;
        points.extend(
            samples.into_iter().map(|(value, count)| (metric.clone(), time_ms, value, count)),
        );
    }

    api.client.put_metrics(&points).await?;
    Ok(json!({}))
}

/// Returns a datum's values as `(value, sample count)` pairs.
fn parse_samples(datum: &Value) -> Result<Vec<(f64, f64)>, String> {
    let parse_number = |value: &Value| {
        value
            .as_f64()
            .ok_or_else(|| format!("found {:.40}, expected a finite number", value.to_string()))
    };

    let statistic_set = &datum["StatisticValues"];
    let values = array_items(&datum["Values"]);
    let counts = array_items(&datum["Counts"]);
    match (!datum["Value"].is_null(), !values.is_empty(), !statistic_set.is_null()) {
        (true, false, false) => Ok(vec![(parse_number(&datum["Value"])?, 1.0)]),
        (false, true, false) if values.len() > MAX_VALUES => {
            Err(format!("found {} Values, expected at most {MAX_VALUES}", values.len()))
        }
        (false, true, false) if !counts.is_empty() && counts.len() != values.len() => {
            Err(format!("found {} Counts for {} Values", counts.len(), values.len()))
        }
        (false, true, false) => {
            let counted_values = values
                .iter()
                .enumerate()
                .filter(|(index, _)| counts.get(*index).is_none_or(|it| *it != 0.0));
            counted_values
                .map(|(index, value)| {
                    Ok((parse_number(value)?, counts.get(index).map_or(Ok(1.0), parse_number)?))
                })
                .collect()
        }
        (false, false, true) => {
            let [count, sum, min, max] = ["SampleCount", "Sum", "Minimum", "Maximum"]
                .map(|it| parse_number(&statistic_set[it]));
            let count = count?;
            let sum = sum?;
            let min = min?;
            let max = max?;
            let mean = sum / count;
            // Allow for rounding errors.
            let tolerance = 1e-9 * min.abs().max(max.abs());
            if count <= 0.0 || !(min - tolerance..=max + tolerance).contains(&mean) {
                return Err(
                    "SampleCount must be above 0, and the mean must be between Minimum and Maximum"
                        .into(),
                );
            }

            // Add the minimum and maximum with a count of zero, so that they do not affect the sum
            // or the sample count.
            Ok(vec![(mean.min(max).max(min), count), (min, 0.0), (max, 0.0)])
        }
        _ => Err("expected exactly one of Value, Values and StatisticValues".into()),
    }
}
