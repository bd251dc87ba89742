//! Reads the final objective value of a hyperparameter search trial.

use api::protocol::offload::TaskError;
use api::tracking::Number;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::tuning::{FinalObjective, ObjectiveRequest};
use history::curves::{CurveSelection, RunCurves, display_order};

/// Reads a metric's last point from a run's curves, which hold every acknowledged point.
pub async fn read_objective(
    client: ClusterClient,
    ObjectiveRequest { run, metric }: ObjectiveRequest,
) -> Result<FinalObjective, TaskError> {
    let selection = CurveSelection {
        runs: vec![format!("@{}", run.id)],
        kind: Some(run.kind),
        metrics: vec![metric.clone()],
        ..CurveSelection::default()
    };
    let runs = client.metrics(&selection).await.map_err(|error| {
        let is_permanent = matches!(error, ClientError::NotFound(_) | ClientError::Invalid(_));
        TaskError { message: error.to_string(), is_temporary: !is_permanent, code: None }
    })?;
    final_value(runs.into_iter().next().unwrap_or_default(), &metric)
}

fn final_value(run: RunCurves, metric: &str) -> Result<FinalObjective, TaskError> {
    let curves = run.curves.iter().filter(|curve| curve.metric == metric);
    let Some((curve, last_point)) =
        curves.min_by_key(|it| it.rank).and_then(|it| Some((it, it.last?)))
    else {
        let is_system_metric = |name: &String| display_order(name).0;
        let names = run.metric_names.into_iter().filter(|name| !is_system_metric(name)).collect();
        return Ok(FinalObjective { value: None, metric_names: names });
    };

    match run.gaps.iter().find(|gap| gap.follows_point(curve, &last_point, None)) {
        // A gap (an interval of lost points) follows the last point, so that point may not be the
        // final value.
        Some(gap) => Err(TaskError::permanent(gap)),
        None => {
            Ok(FinalObjective { value: Some(Number(last_point.value)), metric_names: Vec::new() })
        }
    }
}
