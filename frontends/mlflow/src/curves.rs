//! The routes that read all points of a metric.

use std::collections::BTreeSet;

use api::tracking::Measured;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use client::Optional;

use crate::auth::Caller;
use crate::entities::{Each, Paged, Point};
use crate::error::{Error, Result};
use crate::request::Fields;
use crate::{MlflowOptions, runs};

const RUNS_MAX: usize = 100;
const BULK_POINTS_MAX: usize = 25_000;
const SAMPLED_POINTS_MAX: i64 = 2_500;

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/metrics/get-history", get(history))
        .route("/mlflow/metrics/get-history-bulk", get(bulk))
        .route("/mlflow/metrics/get-history-bulk-interval", get(sampled))
}

/// MLflow's order. New points usually come last, so they do not shift pages.
fn sort_by_time(points: &mut [Measured]) {
    points.sort_by_key(|point| (point.time_ms, point.step));
}

/// Sorted by step, time and value. An unknown run has none.
async fn points(caller: &Caller, id: &str, key: &str) -> Result<Vec<Measured>> {
    Ok(caller.client.logged_points(id, key).await.optional()?.unwrap_or_default())
}

async fn history(caller: Caller, fields: Fields) -> Result<Response> {
    let (id, key) = (runs::id_in(&fields)?, fields.required("metric_key")?);
    let limit = fields.max_results(usize::MAX, usize::MAX)?;
    let wrong = |_| Error::invalid("Invalid page token: expected the one of the former page.");
    let first: usize = fields.text("page_token")?.unwrap_or("0").parse().map_err(wrong)?;
    let mut points = match caller.client.logged_points(id, key).await {
        Ok(points) => points,
        Err(error) => return Err(runs::refusal(&caller.client, id, error).await),
    };
    sort_by_time(&mut points);
    let end = first.saturating_add(limit);
    let token = (end < points.len()).then(|| end.to_string());
    let items = Each(points.iter().skip(first).take(limit).map(|it| Point::new(key, *it, None)));
    Ok(Json(Paged { name: "metrics", items, token }).into_response())
}

fn of_runs(key: &str, points: &[(&str, Measured)]) -> Response {
    let items = Each(points.iter().map(|(id, point)| Point::new(key, *point, Some(id))));
    Json(Paged { name: "metrics", items, token: None }).into_response()
}

async fn bulk(caller: Caller, fields: Fields) -> Result<Response> {
    let refuse = |what: &str| Error::invalid(format!("GetMetricHistoryBulk request {what}."));
    let ids = BTreeSet::from_iter(fields.texts("run_id")?);
    if ids.is_empty() {
        return Err(refuse("must specify at least one run_id"));
    } else if ids.len() > RUNS_MAX {
        return Err(refuse(&format!("cannot specify more than {RUNS_MAX} run_ids")));
    }
    let key = fields.text("metric_key")?.ok_or_else(|| refuse("must specify a metric_key"))?;
    let limit = fields.max_results(BULK_POINTS_MAX, usize::MAX)?.min(BULK_POINTS_MAX);
    let mut all = Vec::new();
    for id in ids {
        let mut points = points(&caller, id, key).await?;
        sort_by_time(&mut points);
        all.extend(points.into_iter().take(limit - all.len()).map(|point| (id, point)));
    }
    Ok(of_runs(key, &all))
}

/// The places of at most `most` of `count` points. As in MLflow, they are split into groups, the larger ones first. The
/// last group gives its last point, and every other one its first.
fn sample(count: usize, most: usize) -> impl Iterator<Item = usize> {
    let (size, larger) = (count / most, count % most);
    let place = move |at| if at + 1 == most { count - 1 } else { at * size + larger.min(at) };
    (0..most.min(count)).map(place)
}

/// Evenly spaced points of each run, also if they all have the same step.
async fn sampled(caller: Caller, fields: Fields) -> Result<Response> {
    let ids = fields.texts("run_ids")?;
    if ids.is_empty() {
        return Err(fields.missing("run_ids"));
    } else if ids.len() > RUNS_MAX {
        return Err(Error::invalid(format!(
            "GetMetricHistoryBulkInterval request must specify at most {RUNS_MAX} run_ids."
        )));
    }
    let key = fields.required("metric_key")?;
    let count = fields.integer("max_results")?.unwrap_or(SAMPLED_POINTS_MAX);
    if !(1..=SAMPLED_POINTS_MAX).contains(&count) {
        return Err(Error::invalid(format!(
            "max_results must be between 1 and {SAMPLED_POINTS_MAX}."
        )));
    }
    let range = match (fields.integer("start_step")?, fields.integer("end_step")?) {
        (None, None) => i64::MIN..=i64::MAX,
        (Some(start), Some(end)) if start <= end => start..=end,
        (Some(start), Some(end)) => {
            return Err(Error::invalid(format!(
                "end_step must be greater than start_step. Found start_step={start} and end_step={end}."
            )));
        }
        _ => {
            let message = "If either start step or end step are specified, both must be specified.";
            return Err(Error::invalid(message));
        }
    };
    let mut all = Vec::new();
    for id in ids {
        let mut points = points(&caller, id, key).await?;
        points.retain(|point| range.contains(&point.step));
        all.extend(sample(points.len(), count as usize).map(|at| (id, points[at])));
    }
    Ok(of_runs(key, &all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_bounded_and_has_both_ends() {
        assert_eq!(Vec::from_iter(sample(10, 5)), [0, 2, 4, 6, 9]);
        assert_eq!(Vec::from_iter(sample(10, 4)), [0, 3, 6, 9]);
        for (count, most) in (0..30).flat_map(|count| (1..30).map(move |most| (count, most))) {
            let places = Vec::from_iter(sample(count, most));
            assert_eq!(places.len(), count.min(most));
            assert!(places.is_sorted_by(|one, next| one < next));
            assert_eq!(places.last().copied(), count.checked_sub(1));
            assert!(places.len() < 2 || places[0] == 0);
        }
    }
}
