//! `PutMetricData`.

use std::io::Read;

use axum::body::Bytes;
use axum::http::{HeaderMap, header};
use coordinator_core::kinds::alarm::Metric;
use serde_json::{Value, json};

use super::{items, metric_of};
use crate::context::Api;
use crate::error::{ApiError, Result};
use crate::values::{self, text};

/// The limits of CloudWatch.
const DATA_MAX: usize = 1_000;
const VALUES_MAX: usize = 150;
const AGE_MS_MAX: u64 = 14 * 86_400_000;
const LEAD_MS_MAX: u64 = 2 * 3_600_000;
const UNPACKED_BYTES_MAX: u64 = 8 << 20;

/// boto3 compresses large requests.
pub(crate) fn unpacked(headers: &HeaderMap, body: Bytes) -> Result<Bytes> {
    if headers.get(header::CONTENT_ENCODING).is_none_or(|encoding| encoding != "gzip") {
        return Ok(body);
    }
    let mut plain = Vec::new();
    match flate2::read::GzDecoder::new(&*body).take(UNPACKED_BYTES_MAX + 1).read_to_end(&mut plain)
    {
        Ok(bytes) if bytes as u64 <= UNPACKED_BYTES_MAX => Ok(plain.into()),
        Ok(_) => Err(invalid(format!("the request has more than {UNPACKED_BYTES_MAX} bytes"))),
        Err(error) => Err(invalid(format!("cannot decompress the request: {error}"))),
    }
}

fn invalid(text: String) -> ApiError {
    ApiError::new("InvalidParameterValue", text)
}

pub(super) async fn answer(api: &Api, request: &Value) -> Result<Value> {
    let (namespace, data, now) =
        (text(request, "Namespace"), items(&request["MetricData"]), api::now_ms());
    values::refuse(&[("EntityMetricData", !request["EntityMetricData"].is_null())])?;
    if namespace.starts_with("AWS/") {
        return Err(invalid(
            "namespaces that begin with AWS/ are reserved: choose another one".into(),
        ));
    }
    if !(1..=DATA_MAX).contains(&data.len()) {
        return Err(invalid(format!(
            "MetricData has {} members: expected 1 to {DATA_MAX}",
            data.len()
        )));
    }
    let mut all = Vec::new();
    for datum in data {
        let metric = Metric { namespace: namespace.to_owned(), ..metric_of(datum, datum) };
        let wrong = |why: &str| invalid(format!("{}: {why}", crate::sizes::shown(&metric.name)));
        let time_ms =
            values::time(datum, "Timestamp")?.map_or(now, |seconds| (seconds * 1e3) as u64);
        if !(now - AGE_MS_MAX..=now + LEAD_MS_MAX).contains(&time_ms) {
            return Err(wrong("Timestamp must be within the last two weeks or the next two hours"));
        }
        let samples = samples(datum).map_err(|why| wrong(&why))?;
        all.extend(
            samples.into_iter().map(|(value, count)| (metric.clone(), time_ms, value, count)),
        );
    }
    api.client.put_metrics(&all).await?;
    Ok(json!({}))
}

/// Each value of a datum, with the number of samples for which it stands.
fn samples(datum: &Value) -> Result<Vec<(f64, f64)>, String> {
    let number = |value: &Value| {
        value
            .as_f64()
            .ok_or_else(|| format!("found {:.40}, expected a finite number", value.to_string()))
    };
    let (set, values, counts) =
        (&datum["StatisticValues"], items(&datum["Values"]), items(&datum["Counts"]));
    match (!datum["Value"].is_null(), !values.is_empty(), !set.is_null()) {
        (true, false, false) => Ok(vec![(number(&datum["Value"])?, 1.0)]),
        (false, true, false) if values.len() > VALUES_MAX => {
            Err(format!("found {} Values, expected at most {VALUES_MAX}", values.len()))
        }
        (false, true, false) if !counts.is_empty() && counts.len() != values.len() => {
            Err(format!("found {} Counts for {} Values", counts.len(), values.len()))
        }
        (false, true, false) => {
            let each = values
                .iter()
                .enumerate()
                .filter(|(at, _)| counts.get(*at).is_none_or(|it| *it != 0.0));
            each.map(|(at, value)| Ok((number(value)?, counts.get(at).map_or(Ok(1.0), number)?)))
                .collect()
        }
        (false, false, true) => {
            let [count, sum, min, max] =
                ["SampleCount", "Sum", "Minimum", "Maximum"].map(|it| number(&set[it]));
            let (count, sum, min, max) = (count?, sum?, min?, max?);
            let mean = sum / count;
            // The margin is for rounding.
            let margin = 1e-9 * min.abs().max(max.abs());
            if count <= 0.0 || !(min - margin..=max + margin).contains(&mean) {
                return Err(
                    "SampleCount must be above 0, and the mean from Minimum to Maximum".into()
                );
            }
            // Points without a weight keep the extremes.
            Ok(vec![(mean.min(max).max(min), count), (min, 0.0), (max, 0.0)])
        }
        _ => Err("expected exactly one of Value, Values and StatisticValues".into()),
    }
}
