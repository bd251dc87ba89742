//! Reads the final objective value of a hyperparameter search trial.

use api::protocol::offload::TaskError;
use api::tracking::Number;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::tuning::{FinalValue, Reading};
use history::curves::{Run, Selection, prominence};

/// Reads a metric's last point from a run's curves, which hold every acknowledged point.
pub async fn read(
    client: ClusterClient,
    Reading { run, metric }: Reading,
) -> Result<FinalValue, TaskError> {
    let selection = Selection {
        runs: vec![format!("@{}", run.id)],
        kind: Some(run.kind),
        metrics: vec![metric.clone()],
        ..Selection::default()
    };
    let runs = client.metrics(&selection).await.map_err(|error| {
        let is_lasting = matches!(error, ClientError::NotFound(_) | ClientError::Invalid(_));
        TaskError { message: error.to_string(), is_temporary: !is_lasting, code: None }
    })?;
    final_value(runs.into_iter().next().unwrap_or_default(), &metric)
}

fn final_value(run: Run, metric: &str) -> Result<FinalValue, TaskError> {
    let curves = run.curves.iter().filter(|curve| curve.metric == metric);
    let Some((curve, last)) = curves.min_by_key(|it| it.rank).and_then(|it| Some((it, it.last?)))
    else {
        let is_of_machine = |name: &String| prominence(name).0;
        let names = run.names.into_iter().filter(|name| !is_of_machine(name)).collect();
        return Ok(FinalValue { value: None, names });
    };

    match run.gaps.iter().find(|gap| gap.follows(curve, &last, None)) {
        // Later points may be missing, so an earlier value would be mistaken for the result.
        Some(gap) => Err(TaskError::lasting(gap)),
        None => Ok(FinalValue { value: Some(Number(last.value)), names: Vec::new() }),
    }
}
