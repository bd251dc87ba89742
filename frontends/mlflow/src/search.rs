//! Searches runs. The cluster's record index prefilters and sorts them, and MLflow's exact rules
//! are then applied to the result.

mod plan;

use std::collections::{BTreeSet, HashSet};

use api::protocol::query::MAX_PAGE_RECORDS;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use client::ClusterClient;
use coordinator_core::kinds::run::Run;
use serde::Serialize;

use crate::auth::MlflowCaller;
use crate::entities::{
    self, DATASET_CONTEXT_TAG, PagedResponse, RunEntity, SerializeIter, ViewType,
};
use crate::error::{ErrorCode, MlflowError, Result};
use crate::filter::{
    FieldEntity, FieldType, FieldValue, FilterClause, PageCollector, Predicate, SearchField,
    SearchSchema, Searchable, SortOrder,
};
use crate::request::{DEFAULT_MAX_RESULTS, MAX_RESULTS, RequestFields};
use crate::{MlflowOptions, job};

const MAX_DATASET_EXPERIMENTS: usize = 20;
const MAX_DATASETS: usize = 1_000;

pub(crate) const RUN_SCHEMA: SearchSchema = SearchSchema {
    attributes: &[
        ("run_id", FieldType::Id),
        ("run_name", FieldType::Text),
        ("status", FieldType::Text),
        ("user_id", FieldType::Text),
        ("artifact_uri", FieldType::Text),
        ("start_time", FieldType::Number),
        ("end_time", FieldType::Number),
    ],
    aliases: &[
        ("created", "start_time"),
        ("Created", "start_time"),
        ("run name", "run_name"),
        ("Run name", "run_name"),
        ("Run Name", "run_name"),
    ],
    entities: &[
        FieldEntity::Metric,
        FieldEntity::Parameter,
        FieldEntity::Tag,
        FieldEntity::Dataset,
    ],
    allows_lists: false,
};

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/search", post(search_runs))
        .route("/mlflow/experiments/search-datasets", post(search_datasets))
}

impl Searchable for Run {
    fn value(&self, field: &SearchField) -> FieldValue<'_> {
        let number = |number: Option<f64>| number.map_or(FieldValue::Absent, FieldValue::Number);
        let datasets = self.tracking.datasets.iter();
        match field.parts() {
            (FieldEntity::Metric, key) => number(self.metrics.get(key).copied()),
            (FieldEntity::Parameter, key) => self.parameters.get(key).into(),
            (FieldEntity::Tag, key) => {
                entities::find_tag(self, key).map_or(FieldValue::Absent, FieldValue::Text)
            }
            (FieldEntity::Dataset, "name") => {
                FieldValue::AnyOf(datasets.map(|it| &*it.name).collect())
            }
            (FieldEntity::Dataset, "digest") => {
                FieldValue::AnyOf(datasets.map(|it| &*it.digest).collect())
            }
            (FieldEntity::Dataset, _) => FieldValue::AnyOf(
                datasets
                    .filter_map(|it| Some(it.tags.get(DATASET_CONTEXT_TAG)?.as_str()))
                    .collect(),
            ),
            (_, "start_time") => FieldValue::Number(self.created_ms as f64),
            (_, "end_time") => number(entities::phase_and_end_time(self).1.map(|time| time as f64)),
            (_, "run_id") => Some(&self.id).into(),
            (_, "run_name") => Some(&self.name).into(),
            (_, "experiment_id") => Some(&self.experiment).into(),
            (_, "status") => {
                FieldValue::Text(entities::status_name(entities::phase_and_end_time(self).0).into())
            }
            (_, "user_id") => FieldValue::Text(entities::user_id(self).into()),
            (_, "artifact_uri") => FieldValue::Text(entities::artifact_uri(self).into()),
            _ => FieldValue::Absent,
        }
    }
}

async fn search_runs(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let limit = fields.max_results(DEFAULT_MAX_RESULTS, MAX_RESULTS)?;
    let view = ViewType::read(&fields, "run_view_type")?;
    let ids = job::experiments_to_search(&caller, fields.strings("experiment_ids")?).await?;
    let mut clauses = vec![experiment_clause(&ids)];
    clauses.extend(RUN_SCHEMA.parse_filter(fields.string("filter")?.unwrap_or_default())?);

    let mut orders = RUN_SCHEMA.parse_order_by(&fields.strings("order_by")?)?;
    for (key, descending) in [("start_time", true), ("run_id", false)] {
        let field = SearchField::attribute(key);
        if orders.iter().all(|order| order.field != field) {
            orders.push(SortOrder { field, descending });
        }
    }

    let mut pager = PageCollector::new(&orders, limit, fields.string("page_token")?)?;
    let scans = plan::plan_scans(&plan::build_query(&clauses, view), &orders, pager.start_after());
    fill_page(&caller.client, &mut pager, scans, &clauses).await?;
    let (runs, token) = pager.finish();

    // Serializing thousands of runs would block the coordinator's other work.
    let response = tokio::task::spawn_blocking(move || {
        Json(PagedResponse {
            name: "runs",
            items: SerializeIter(runs.iter().map(RunEntity)),
            token,
        })
        .into_response()
    });
    response.await.map_err(|error| MlflowError::new(ErrorCode::InternalError, error.to_string()))
}

fn experiment_clause(ids: &[impl AsRef<str>]) -> FilterClause {
    let ids = ids.iter().map(|id| id.as_ref().to_owned()).collect();
    FilterClause { field: SearchField::attribute("experiment_id"), predicate: Predicate::In(ids) }
}

/// Reads from the index until no remaining run can belong on the page.
async fn fill_page(
    client: &ClusterClient,
    pager: &mut PageCollector<'_, Run>,
    scans: Vec<plan::IndexScan>,
    clauses: &[FilterClause],
) -> Result<()> {
    // A run that changes during the search can be returned twice.
    let mut seen = HashSet::new();
    for plan::IndexScan { mut query, sorted_fields } in scans {
        let max_batch = MAX_PAGE_RECORDS as usize;
        // Read a few more rows than needed. The surplus grows with each further read that ties or
        // filtered-out runs make necessary. An unsorted scan must read everything, so it uses full
        // batches.
        let mut extra_rows = if sorted_fields == 0 { max_batch } else { 2 };
        loop {
            query.limit = Some((pager.remaining_needed() + extra_rows).min(max_batch) as u32);
            extra_rows = (extra_rows * 8).min(max_batch);

            let (runs, cursor) = client.runs(&query).await?;
            let last_scanned = runs.last().map(|run| pager.sort_keys(run));
            for run in runs {
                if clauses.iter().all(|clause| clause.matches(&run)) && seen.insert(run.id.clone())
                {
                    pager.add(run);
                }
            }

            let is_final = last_scanned.is_some_and(|keys| pager.is_final(&keys, sorted_fields));
            if is_final || cursor.is_none() {
                break;
            }
            query.cursor = cursor;
        }
        if pager.remaining_needed() == 0 {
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

async fn search_datasets(
    caller: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<serde_json::Value>> {
    let ids = fields.strings("experiment_ids")?;
    if ids.is_empty() {
        return Err(MlflowError::invalid(
            "SearchDatasets request must specify at least one experiment_id.",
        ));
    } else if ids.len() > MAX_DATASET_EXPERIMENTS {
        return Err(MlflowError::invalid(format!(
            "SearchDatasets request cannot specify more than {MAX_DATASET_EXPERIMENTS} experiment_ids. Received {}.",
            ids.len()
        )));
    }

    let clauses = [experiment_clause(&ids)];
    let mut query = plan::build_query(&clauses, ViewType::All);
    let mut summaries = BTreeSet::new();
    loop {
        let (runs, cursor) = caller.client.runs(&query).await?;
        for run in runs.into_iter().filter(|run| clauses[0].matches(run)) {
            summaries.extend(run.tracking.datasets.into_iter().map(|mut dataset| DatasetSummary {
                experiment_id: run.experiment.clone(),
                context: dataset.tags.remove(DATASET_CONTEXT_TAG),
                name: dataset.name,
                digest: dataset.digest,
            }));
        }

        if cursor.is_none() || summaries.len() >= MAX_DATASETS {
            let summaries: Vec<_> = summaries.into_iter().take(MAX_DATASETS).collect();
            return Ok(Json(serde_json::json!({ "dataset_summaries": summaries })));
        }
        query.cursor = cursor;
    }
}
