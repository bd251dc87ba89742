//! Applies the members that select a part of CloudWatch's answers: `MaxDatapoints` and
//! `RecentlyActive`.

use serde_json::{Value, json};

use crate::context::ApiContext;
use crate::error::{ApiError, Result};
use crate::values::array_items;

/// The only period that `RecentlyActive` accepts, `PT3H`.
const RECENT_SECONDS: u64 = 3 * 3_600;

/// Builds one page of `GetMetricData`. The token is the number of data points on earlier pages.
pub(super) fn page_of_data_points(request: &Value, mut results: Vec<Value>) -> Result<Value> {
    let start = request["NextToken"].as_str().map_or(Ok(0), str::parse::<usize>);
    let start =
        start.map_err(|_| ApiError::new("InvalidNextToken", "the NextToken is not valid"))?;
    let page_size = request["MaxDatapoints"].as_u64().map_or(usize::MAX, |it| it.max(1) as usize);
    let end = start.saturating_add(page_size);

    let mut points_before = 0;
    for result in &mut results {
        let count = array_items(&result["Values"]).len();
        let [first, last] = [start, end].map(|it| it.saturating_sub(points_before).min(count));
        for field in ["Timestamps", "Values"] {
            result[field] = array_items(&result[field])[first..last].into();
        }
        if last < count {
            result["StatusCode"] = "PartialData".into();
        }
        points_before += count;
    }

    let mut response = json!({ "MetricDataResults": results, "Messages": [] });
    if end < points_before {
        response["NextToken"] = end.to_string().into();
    }
    Ok(response)
}

/// Returns the metrics that have a value in the last three hours.
pub(super) async fn recently_active(api: &ApiContext, metrics: Vec<Value>) -> Result<Vec<Value>> {
    let time_range = json!({ "StartTime": api::now_ms() / 1_000 - RECENT_SECONDS });
    let options = json!({ "Period": RECENT_SECONDS });

    let mut active_metrics = Vec::new();
    for metric in metrics {
        let periods = super::read_periods(api, &metric, &time_range, &options).await?;
        if !periods.by_start.is_empty() {
            active_metrics.push(metric);
        }
    }
    Ok(active_metrics)
}
