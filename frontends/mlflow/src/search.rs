//! Searches runs. The index narrows and sorts them; MLflow's exact rules are applied to what it returns.

mod plan;

use std::collections::{BTreeSet, HashSet};

use api::protocol::query::PAGE_RECORDS_MAX;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use client::ClusterClient;
use coordinator_core::kinds::run::Run;
use serde::Serialize;

use crate::auth::Caller;
use crate::entities::{self, DATASET_CONTEXT, Each, Paged, View, Whole};
use crate::error::{Code, Error, Result};
use crate::filter::{Clause, Entity, Field, Language, Order, Pager, Searched, Test, Type, Value};
use crate::request::{Fields, RESULTS_DEFAULT, RESULTS_MAX};
use crate::{MlflowOptions, job};

const DATASET_EXPERIMENTS_MAX: usize = 20;
const DATASETS_MAX: usize = 1_000;

pub(crate) const RUNS: Language = Language {
    attributes: &[
        ("run_id", Type::Id),
        ("run_name", Type::Text),
        ("status", Type::Text),
        ("user_id", Type::Text),
        ("artifact_uri", Type::Text),
        ("start_time", Type::Number),
        ("end_time", Type::Number),
    ],
    aliases: &[
        ("created", "start_time"),
        ("Created", "start_time"),
        ("run name", "run_name"),
        ("Run name", "run_name"),
        ("Run Name", "run_name"),
    ],
    entities: &[Entity::Metric, Entity::Parameter, Entity::Tag, Entity::Dataset],
    lists: false,
};

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/search", post(runs))
        .route("/mlflow/experiments/search-datasets", post(datasets))
}

impl Searched for Run {
    fn value(&self, field: &Field) -> Value<'_> {
        let number = |number: Option<f64>| number.map_or(Value::Absent, Value::Number);
        let datasets = self.tracking.datasets.iter();
        match field.parts() {
            (Entity::Metric, key) => number(self.metrics.get(key).copied()),
            (Entity::Parameter, key) => self.parameters.get(key).into(),
            (Entity::Tag, key) => entities::tag(self, key).map_or(Value::Absent, Value::Text),
            (Entity::Dataset, "name") => Value::Several(datasets.map(|it| &*it.name).collect()),
            (Entity::Dataset, "digest") => Value::Several(datasets.map(|it| &*it.digest).collect()),
            (Entity::Dataset, _) => Value::Several(
                datasets.filter_map(|it| Some(it.tags.get(DATASET_CONTEXT)?.as_str())).collect(),
            ),
            (_, "start_time") => Value::Number(self.created_ms as f64),
            (_, "end_time") => number(entities::state(self).1.map(|time| time as f64)),
            (_, "run_id") => Some(&self.id).into(),
            (_, "run_name") => Some(&self.name).into(),
            (_, "experiment_id") => Some(&self.experiment).into(),
            (_, "status") => Value::Text(entities::status(entities::state(self).0).into()),
            (_, "user_id") => Value::Text(entities::user(self).into()),
            (_, "artifact_uri") => Value::Text(entities::artifact_uri(self).into()),
            _ => Value::Absent,
        }
    }
}

async fn runs(caller: Caller, fields: Fields) -> Result<Response> {
    let limit = fields.max_results(RESULTS_DEFAULT, RESULTS_MAX)?;
    let view = View::read(&fields, "run_view_type")?;
    let ids = job::searched(&caller, fields.texts("experiment_ids")?).await?;
    let mut clauses = vec![in_experiments(&ids)];
    clauses.extend(RUNS.filter(fields.text("filter")?.unwrap_or_default())?);
    let mut orders = RUNS.orders(&fields.texts("order_by")?)?;
    for (key, descending) in [("start_time", true), ("run_id", false)] {
        let field = Field::attribute(key);
        if orders.iter().all(|order| order.field != field) {
            orders.push(Order { field, descending });
        }
    }
    let mut pager = Pager::new(&orders, limit, fields.text("page_token")?)?;
    let scans = plan::scans(&plan::query(&clauses, view), &orders, pager.after());
    fill(&caller.client, &mut pager, scans, &clauses).await?;
    let (runs, token) = pager.finish();
    // Thousands of runs would hold up the coordinator's other work.
    let answer = tokio::task::spawn_blocking(move || {
        Json(Paged { name: "runs", items: Each(runs.iter().map(Whole)), token }).into_response()
    });
    answer.await.map_err(|error| Error::new(Code::InternalError, error.to_string()))
}

fn in_experiments(ids: &[impl AsRef<str>]) -> Clause {
    let ids = ids.iter().map(|id| id.as_ref().to_owned()).collect();
    Clause { field: Field::attribute("experiment_id"), test: Test::Among(ids) }
}

/// Reads from the index until nothing that it still has can belong on the page.
async fn fill(
    client: &ClusterClient,
    pager: &mut Pager<'_, Run>,
    scans: Vec<plan::Scan>,
    clauses: &[Clause],
) -> Result<()> {
    // A run that changes meanwhile can come twice.
    let mut seen = HashSet::new();
    for plan::Scan { mut query, sorted_fields } in scans {
        let most = PAGE_RECORDS_MAX as usize;
        // It grows while ties, or runs that fail the filter, make more pages necessary.
        let mut spare = if sorted_fields == 0 { most } else { 2 };
        loop {
            query.limit = Some((pager.lacks() + spare).min(most) as u32);
            spare = (spare * 8).min(most);
            let (runs, cursor) = client.runs(&query).await?;
            let reached = runs.last().map(|run| pager.keys(run));
            for run in runs {
                if clauses.iter().all(|clause| clause.holds(&run)) && seen.insert(run.id.clone()) {
                    pager.add(run);
                }
            }
            let is_final = reached.is_some_and(|keys| pager.is_final(&keys, sorted_fields));
            if is_final || cursor.is_none() {
                break;
            }
            query.cursor = cursor;
        }
        if pager.lacks() == 0 {
            break;
        }
    }
    Ok(())
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct DatasetSummary {
    experiment_id: String,
    name: String,
    digest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
}

async fn datasets(caller: Caller, fields: Fields) -> Result<Json<serde_json::Value>> {
    let ids = fields.texts("experiment_ids")?;
    if ids.is_empty() {
        return Err(Error::invalid(
            "SearchDatasets request must specify at least one experiment_id.",
        ));
    } else if ids.len() > DATASET_EXPERIMENTS_MAX {
        return Err(Error::invalid(format!(
            "SearchDatasets request cannot specify more than {DATASET_EXPERIMENTS_MAX} experiment_ids. Received {}.",
            ids.len()
        )));
    }
    let clauses = [in_experiments(&ids)];
    let (mut query, mut found) = (plan::query(&clauses, View::All), BTreeSet::new());
    loop {
        let (runs, cursor) = caller.client.runs(&query).await?;
        for run in runs.into_iter().filter(|run| clauses[0].holds(run)) {
            found.extend(run.tracking.datasets.into_iter().map(|mut dataset| DatasetSummary {
                experiment_id: run.experiment.clone(),
                context: dataset.tags.remove(DATASET_CONTEXT),
                name: dataset.name,
                digest: dataset.digest,
            }));
        }
        if cursor.is_none() || found.len() >= DATASETS_MAX {
            let found: Vec<_> = found.into_iter().take(DATASETS_MAX).collect();
            return Ok(Json(serde_json::json!({ "dataset_summaries": found })));
        }
        query.cursor = cursor;
    }
}
