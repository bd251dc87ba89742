//! Routes that read a metric's history.

use std::collections::BTreeSet;

use api::tracking::Measurement;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use client::Optional;

use crate::auth::MlflowCaller;
use crate::entities::{MetricRef, PagedResponse, SerializeIter};
use crate::error::{MlflowError, Result};
use crate::request::RequestFields;
use crate::{MlflowOptions, runs};

const MAX_RUNS: usize = 100;
const MAX_BULK_POINTS: usize = 25_000;
const MAX_SAMPLED_POINTS: i64 = 2_500;

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/metrics/get-history", get(get_history))
        .route("/mlflow/metrics/get-history-bulk", get(get_history_bulk))
        .route("/mlflow/metrics/get-history-bulk-interval", get(get_history_bulk_interval))
}

/// Sorts points in MLflow's order. New points usually sort last, so they do not shift pages.
fn sort_by_time(points: &mut [Measurement]) {
    points.sort_by_key(|point| (point.time_ms, point.step));
}

/// Returns a metric's points, sorted by step, time and value. An unknown run has none.
async fn read_points(caller: &MlflowCaller, id: &str, key: &str) -> Result<Vec<Measurement>> {
    Ok(caller.client.logged_points(id, key).await.optional()?.unwrap_or_default())
}

async fn get_history(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let id = runs::parse_run_id(&fields)?;
    let key = fields.required("metric_key")?;
    let limit = fields.max_results(usize::MAX, usize::MAX)?;
    let invalid_token =
        |_| MlflowError::invalid("Invalid page token: expected the token from the previous page.");
    let offset: usize =
        fields.string("page_token")?.unwrap_or("0").parse().map_err(invalid_token)?;

    let mut points = match caller.client.logged_points(id, key).await {
        Ok(points) => points,
        Err(error) => return Err(runs::translate_error(&caller.client, id, error).await),
    };
    sort_by_time(&mut points);

    let end = offset.saturating_add(limit);
    let token = (end < points.len()).then(|| end.to_string());
    let items = SerializeIter(
        points.iter().skip(offset).take(limit).map(|it| MetricRef::new(key, *it, None)),
    );
    Ok(Json(PagedResponse { name: "metrics", items, token }).into_response())
}

fn bulk_response(key: &str, points: &[(&str, Measurement)]) -> Response {
    let items =
        SerializeIter(points.iter().map(|(id, point)| MetricRef::new(key, *point, Some(id))));
    Json(PagedResponse { name: "metrics", items, token: None }).into_response()
}

async fn get_history_bulk(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let invalid_request =
        |reason: &str| MlflowError::invalid(format!("GetMetricHistoryBulk request {reason}."));
    let ids = BTreeSet::from_iter(fields.strings("run_id")?);
    if ids.is_empty() {
        return Err(invalid_request("must specify at least one run_id"));
    } else if ids.len() > MAX_RUNS {
        return Err(invalid_request(&format!("cannot specify more than {MAX_RUNS} run_ids")));
    }

    let key =
        fields.string("metric_key")?.ok_or_else(|| invalid_request("must specify a metric_key"))?;
    let limit = fields.max_results(MAX_BULK_POINTS, usize::MAX)?.min(MAX_BULK_POINTS);

    let mut all_points = Vec::new();
    for id in ids {
        let mut points = read_points(&caller, id, key).await?;
        sort_by_time(&mut points);
        all_points
            .extend(points.into_iter().take(limit - all_points.len()).map(|point| (id, point)));
    }
    Ok(bulk_response(key, &all_points))
}

/// Picks at most `max_points` indices out of `count`. As in MLflow, the points are split into
/// groups, larger groups first. The last group contributes its last point, and every other group
/// its first.
fn sample_indices(count: usize, max_points: usize) -> impl Iterator<Item = usize> {
    let group_size = count / max_points;
    let larger_groups = count % max_points;
    let index_for_group = move |group| {
        if group + 1 == max_points {
            count - 1
        } else {
            group * group_size + larger_groups.min(group)
        }
    };
    (0..max_points.min(count)).map(index_for_group)
}

/// Returns evenly spaced points for each run, even if all points have the same step.
async fn get_history_bulk_interval(
    caller: MlflowCaller,
    fields: RequestFields,
) -> Result<Response> {
    let ids = fields.strings("run_ids")?;
    if ids.is_empty() {
        return Err(fields.missing_error("run_ids"));
    } else if ids.len() > MAX_RUNS {
        return Err(MlflowError::invalid(format!(
            "GetMetricHistoryBulkInterval request must specify at most {MAX_RUNS} run_ids."
        )));
    }

    let key = fields.required("metric_key")?;
    let count = fields.integer("max_results")?.unwrap_or(MAX_SAMPLED_POINTS);
    if !(1..=MAX_SAMPLED_POINTS).contains(&count) {
        return Err(MlflowError::invalid(format!(
            "max_results must be between 1 and {MAX_SAMPLED_POINTS}."
        )));
    }

    let range = match (fields.integer("start_step")?, fields.integer("end_step")?) {
        (None, None) => i64::MIN..=i64::MAX,
        (Some(start), Some(end)) if start <= end => start..=end,
        (Some(start), Some(end)) => {
            return Err(MlflowError::invalid(format!(
                "end_step must be greater than start_step. Found start_step={start} and end_step={end}."
            )));
        }
        _ => {
            let message = "If either start step or end step are specified, both must be specified.";
            return Err(MlflowError::invalid(message));
        }
    };

    let mut all_points = Vec::new();
    for id in ids {
        let mut points = read_points(&caller, id, key).await?;
        points.retain(|point| range.contains(&point.step));
        all_points
            .extend(sample_indices(points.len(), count as usize).map(|index| (id, points[index])));
    }
    Ok(bulk_response(key, &all_points))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_bounded_and_has_both_ends() {
        assert_eq!(Vec::from_iter(sample_indices(10, 5)), [0, 2, 4, 6, 9]);
        assert_eq!(Vec::from_iter(sample_indices(10, 4)), [0, 3, 6, 9]);

        for (count, max_points) in
            (0..30).flat_map(|count| (1..30).map(move |max_points| (count, max_points)))
        {
            let indices = Vec::from_iter(sample_indices(count, max_points));
            assert_eq!(indices.len(), count.min(max_points));
            assert!(indices.is_sorted_by(|previous, next| previous < next));
            assert_eq!(indices.last().copied(), count.checked_sub(1));
            assert!(indices.len() < 2 || indices[0] == 0);
        }
    }
}
