//! The slow work of searches, which the leader does beside its loop.

use std::sync::{Arc, OnceLock};

use api::tracking::Number;
use client::{ClientError, ClusterClient};
use coordinator::{TaskError, Work};
use coordinator_core::kinds::tuning::{FinalValue, Question, Reading};
use history::curves::{Run, Selection, prominence};
use sagemaker::ApiOptions;
use serde_json::json;

fn lasting(error: impl ToString) -> TaskError {
    TaskError { message: error.to_string(), is_temporary: false }
}

/// Asks the sampler.
pub fn propose() -> Work {
    Arc::new(|input| {
        let proposing = tokio::task::spawn_blocking(move || {
            let Question { search, count } = serde_json::from_value(input).map_err(lasting)?;
            Ok(json!(sampler::propose(&search, count as usize)))
        });
        Box::pin(async { proposing.await.map_err(lasting)? })
    })
}

/// Reads the last point of a metric from the curves of a run. They have all points that were acknowledged.
pub fn read_objective(options: &ApiOptions) -> Work {
    let (options, client) = (options.clone(), OnceLock::new());
    Arc::new(move |input| {
        let connect = || ClusterClient::new(&options.coordinators, &options.tls, &options.token);
        let client = client.get_or_init(|| connect().map_err(|error| error.to_string())).clone();
        Box::pin(async move {
            let Reading { run, metric } = serde_json::from_value(input).map_err(lasting)?;
            let selection = Selection {
                runs: vec![format!("@{}", run.id)],
                kind: Some(run.kind),
                metrics: vec![metric.clone()],
                ..Selection::default()
            };
            let runs = client.map_err(lasting)?.metrics(&selection).await.map_err(|error| {
                let is_lasting =
                    matches!(error, ClientError::NotFound(_) | ClientError::Invalid(_));
                TaskError { message: error.to_string(), is_temporary: !is_lasting }
            })?;
            Ok(json!(final_value(runs.into_iter().next().unwrap_or_default(), &metric)?))
        })
    })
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
        // An earlier value would pass for the result.
        Some(gap) => Err(lasting(gap)),
        None => Ok(FinalValue { value: Some(Number(last.value)), names: Vec::new() }),
    }
}
