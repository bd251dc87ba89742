//! Searches logged models. The cluster's record index filters by experiment, name and run, and
//! returns the newest first. All other filters and orders are applied here.

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::KIND_LOGGED_MODEL;
use axum::Json;
use coordinator_core::kinds::logged_model::{ModelMetric, UploadState, latest_by_key};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{LoggedModelRecord, artifact_uri, to_entity};
use crate::auth::MlflowCaller;
use crate::entities::PagedResponse;
use crate::error::{MlflowError, Result};
use crate::filter::{
    FieldEntity, FieldType, FieldValue, PageCollector, Predicate, SearchField, SearchSchema,
    Searchable, SortKey, SortOrder,
};
use crate::job;
use crate::request::{MAX_RESULTS, NestedFields, RequestFields};

const DEFAULT_MAX_RESULTS: usize = 100;
const READ_BATCH_SIZE: u32 = 250;
const CREATED_FIELD: &str = "creation_timestamp_ms";
const UPDATED_FIELD: &str = "last_updated_timestamp_ms";

const MODEL_SCHEMA: SearchSchema = SearchSchema {
    attributes: &[
        ("model_id", FieldType::Id),
        ("name", FieldType::Id),
        ("experiment_id", FieldType::Id),
        ("source_run_id", FieldType::Id),
        ("model_type", FieldType::Id),
        ("status", FieldType::Id),
        ("artifact_location", FieldType::Id),
        (CREATED_FIELD, FieldType::Number),
        (UPDATED_FIELD, FieldType::Number),
    ],
    aliases: &[
        ("creation_time", CREATED_FIELD),
        ("creation_timestamp", CREATED_FIELD),
        ("last_updated_timestamp", UPDATED_FIELD),
        ("last_updated_time", UPDATED_FIELD),
    ],
    entities: &[FieldEntity::Metric, FieldEntity::Parameter, FieldEntity::Tag],
    allows_lists: true,
};

/// Selects metrics by their dataset.
#[derive(Default, Serialize, Deserialize)]
struct DatasetFilter {
    name: Option<String>,
    digest: Option<String>,
}

impl DatasetFilter {
    fn read(item: &NestedFields<'_>) -> Result<Self> {
        let text = |name| item.string(name).map(|text| text.map(str::to_owned));
        Ok(Self { name: text("dataset_name")?, digest: text("dataset_digest")? })
    }

    fn matches(&self, metric: &ModelMetric) -> bool {
        (self.name.is_none() || self.name == metric.dataset)
            && (self.digest.is_none() || self.digest == metric.digest)
    }
}

struct ModelCandidate {
    model: LoggedModelRecord,
    /// The model's metrics on the datasets that the search selects.
    metrics: Vec<ModelMetric>,
}

impl ModelCandidate {
    fn metric(&self, name: &str, dataset: &DatasetFilter) -> FieldValue<'_> {
        let values = self.metrics.iter().filter(|it| it.name == name && dataset.matches(it));
        // With a constant key, `latest_by_key` returns the single latest value.
        latest_by_key(values, |_| ())
            .get(&())
            .map_or(FieldValue::Absent, |it| FieldValue::Number(it.measurement.value.0))
    }
}

impl Searchable for ModelCandidate {
    fn value(&self, field: &SearchField) -> FieldValue<'_> {
        let model = &self.model;
        let spec = &self.model.spec;
        match field.parts() {
            (FieldEntity::Metric, name) => self.metric(name, &DatasetFilter::default()),
            // A sort key from `parse_order`, which encodes a metric and its dataset as JSON.
            (FieldEntity::Dataset, metric_and_dataset) => {
                serde_json::from_str::<(String, DatasetFilter)>(metric_and_dataset)
                    .map_or(FieldValue::Absent, |(name, dataset)| self.metric(&name, &dataset))
            }
            (FieldEntity::Parameter, key) => spec.parameters.get(key).into(),
            (FieldEntity::Tag, key) => model.tags.get(key).into(),
            (_, CREATED_FIELD) => FieldValue::Number(model.created_ms as f64),
            (_, UPDATED_FIELD) => FieldValue::Number(model.status.updated_ms as f64),
            (_, "model_id") => Some(&model.id).into(),
            (_, "name") => Some(&spec.title).into(),
            (_, "experiment_id") => Some(&spec.experiment).into(),
            (_, "source_run_id") => spec.run.as_ref().into(),
            (_, "model_type") => spec.model_type.as_ref().into(),
            (_, "artifact_location") => FieldValue::Text(artifact_uri(model).into()),
            (_, "status") => FieldValue::Text(status_name(spec.upload).into()),
            _ => FieldValue::Absent,
        }
    }
}

/// Returns a status as it is spelled in filters.
fn status_name(upload: UploadState) -> &'static str {
    match upload {
        UploadState::Pending => "PENDING",
        UploadState::Ready => "READY",
        UploadState::Failed => "FAILED",
    }
}

/// Parses an `order_by` entry. Sorting by a metric can name a dataset too, so the field's key
/// encodes both as JSON.
fn parse_order(item: &NestedFields<'_>) -> Result<SortOrder> {
    let name = item.required("field_name")?;
    let field = match name.strip_prefix("metrics.") {
        Some(metric) => {
            let metric_and_dataset = (metric.trim_matches('`'), DatasetFilter::read(item)?);
            SearchField { entity: FieldEntity::Dataset, key: json!(metric_and_dataset).to_string() }
        }
        None => MODEL_SCHEMA.parse_field(name)?,
    };
    Ok(SortOrder { field, descending: item.flag("ascending")? == Some(false) })
}

pub(super) async fn search(
    caller: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<PagedResponse<Vec<serde_json::Value>>>> {
    let limit = fields.max_results(DEFAULT_MAX_RESULTS, MAX_RESULTS)?;
    let clauses = MODEL_SCHEMA.parse_filter(fields.string("filter")?.unwrap_or_default())?;
    let datasets: Vec<DatasetFilter> =
        fields.list("datasets")?.iter().map(DatasetFilter::read).collect::<Result<_>>()?;
    if datasets.iter().any(|dataset| dataset.name.is_none()) {
        return Err(MlflowError::invalid(
            "`dataset_name` in the `datasets` clause must be specified.",
        ));
    }

    let newest_first = SortOrder { field: SearchField::attribute(CREATED_FIELD), descending: true };
    let mut orders: Vec<SortOrder> =
        fields.list("order_by")?.iter().map(parse_order).collect::<Result<_>>()?;
    orders.extend([
        newest_first.clone(),
        SortOrder { field: SearchField::attribute("model_id"), descending: false },
    ]);
    let mut pager = PageCollector::new(&orders, limit, fields.string("page_token")?)?;
    let uses_index_order = orders[0] == newest_first;

    let ids = job::experiments_to_search(&caller, fields.strings("experiment_ids")?).await?;
    let ids = ids.iter().map(|id| id.parse::<u64>()).collect::<Result<Vec<_>, _>>();
    let ids = ids.map_err(|_| fields.invalid_error("experiment_ids", "expected integers."))?;
    let mut filter = vec![Condition::new("experiment", Operator::In, ids)];
    for clause in &clauses {
        let column = match clause.field.parts() {
            (FieldEntity::Attribute, "name") => "title",
            (FieldEntity::Attribute, "source_run_id") => "run",
            (FieldEntity::Attribute, "status") => {
                check_statuses(&clause.predicate)?;
                continue;
            }
            _ => continue,
        };
        if let Predicate::In(values) = &clause.predicate {
            filter.push(Condition::new(column, Operator::In, json!(values)));
        }
    }
    if let Some([SortKey::Number(created), ..]) = pager.start_after().filter(|_| uses_index_order) {
        filter.push(Condition::new("created", Operator::LessOrEqual, created.0 as u64));
    }

    let kinds = vec![KIND_LOGGED_MODEL.to_owned()];
    let mut query =
        Query { kinds, filter, descending: true, limit: Some(READ_BATCH_SIZE), ..Query::default() };
    loop {
        let page = caller.client.query::<LoggedModelRecord>(&query).await?;
        let mut last_scanned = Vec::new();
        for model in page.records.into_iter().map(|entry| entry.record) {
            let is_on_selected_dataset = |it: &&ModelMetric| {
                datasets.is_empty() || datasets.iter().any(|dataset| dataset.matches(it))
            };
            let metrics =
                model.spec.metrics.iter().filter(is_on_selected_dataset).cloned().collect();
            let candidate = ModelCandidate { model, metrics };
            last_scanned = pager.sort_keys(&candidate);
            let matches_datasets = datasets.is_empty() || !candidate.metrics.is_empty();
            if matches_datasets
                && !candidate.model.spec.is_discarded
                && clauses.iter().all(|it| it.matches(&candidate))
            {
                pager.add(candidate);
            }
        }

        query.cursor = page.cursor;
        // Always call `is_final`, because it also drops items that cannot be on the page. The index
        // sorts by only 1 field, the creation time.
        let is_final = pager.is_final(&last_scanned, 1) && uses_index_order;
        if query.cursor.is_none() || is_final {
            break;
        }
    }

    let (candidates, token) = pager.finish();
    let items = candidates.iter().map(|candidate| to_entity(&candidate.model)).collect();
    Ok(Json(PagedResponse { name: "models", items, token }))
}

fn check_statuses(predicate: &Predicate) -> Result<()> {
    let valid_statuses =
        [UploadState::Pending, UploadState::Ready, UploadState::Failed].map(status_name);
    match predicate {
        Predicate::In(values) | Predicate::NotIn(values)
            if values.iter().all(|it| valid_statuses.contains(&&**it)) =>
        {
            Ok(())
        }
        _ => Err(MlflowError::invalid(format!(
            "Unknown model status in filter: expected =, !=, IN or NOT IN with {}.",
            valid_statuses.join(", ")
        ))),
    }
}
