//! Searches logged models. The index narrows them by experiment, name and run, and gives the newest first.

use api::protocol::query::{Condition, Operator, Query};
use api::tracking::KIND_LOGGED_MODEL;
use axum::Json;
use coordinator_core::kinds::logged_model::{ModelMetric, Upload, latest};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{Model, artifact_uri, written};
use crate::auth::Caller;
use crate::entities::Paged;
use crate::error::{Error, Result};
use crate::filter::{Entity, Field, Key, Language, Order, Pager, Searched, Test, Type, Value};
use crate::job;
use crate::request::{Fields, Item, RESULTS_MAX};

const RESULTS_DEFAULT: usize = 100;
/// Models that are read at once.
const READ_MAX: u32 = 250;
const CREATED: &str = "creation_timestamp_ms";
const UPDATED: &str = "last_updated_timestamp_ms";

const MODELS: Language = Language {
    attributes: &[
        ("model_id", Type::Id),
        ("name", Type::Id),
        ("experiment_id", Type::Id),
        ("source_run_id", Type::Id),
        ("model_type", Type::Id),
        ("status", Type::Id),
        ("artifact_location", Type::Id),
        (CREATED, Type::Number),
        (UPDATED, Type::Number),
    ],
    aliases: &[
        ("creation_time", CREATED),
        ("creation_timestamp", CREATED),
        ("last_updated_timestamp", UPDATED),
        ("last_updated_time", UPDATED),
    ],
    entities: &[Entity::Metric, Entity::Parameter, Entity::Tag],
    lists: true,
};

/// Selects metrics by their dataset.
#[derive(Default, Serialize, Deserialize)]
struct Data {
    name: Option<String>,
    digest: Option<String>,
}

impl Data {
    fn read(item: &Item<'_>) -> Result<Self> {
        let text = |name| item.text(name).map(|text| text.map(str::to_owned));
        Ok(Self { name: text("dataset_name")?, digest: text("dataset_digest")? })
    }

    fn has(&self, metric: &ModelMetric) -> bool {
        (self.name.is_none() || self.name == metric.dataset)
            && (self.digest.is_none() || self.digest == metric.digest)
    }
}

struct Found {
    model: Model,
    /// Those on the datasets of the search.
    metrics: Vec<ModelMetric>,
}

impl Found {
    fn metric(&self, name: &str, data: &Data) -> Value<'_> {
        let values = self.metrics.iter().filter(|it| it.name == name && data.has(it));
        latest(values, |_| ())
            .get(&())
            .map_or(Value::Absent, |it| Value::Number(it.measured.value.0))
    }
}

impl Searched for Found {
    fn value(&self, field: &Field) -> Value<'_> {
        let (model, spec) = (&self.model, &self.model.spec);
        match field.parts() {
            (Entity::Metric, name) => self.metric(name, &Data::default()),
            // See `order`.
            (Entity::Dataset, both) => serde_json::from_str::<(String, Data)>(both)
                .map_or(Value::Absent, |(name, data)| self.metric(&name, &data)),
            (Entity::Parameter, key) => spec.parameters.get(key).into(),
            (Entity::Tag, key) => model.tags.get(key).into(),
            (_, CREATED) => Value::Number(model.created_ms as f64),
            (_, UPDATED) => Value::Number(model.status.updated_ms as f64),
            (_, "model_id") => Some(&model.id).into(),
            (_, "name") => Some(&spec.title).into(),
            (_, "experiment_id") => Some(&spec.experiment).into(),
            (_, "source_run_id") => spec.run.as_ref().into(),
            (_, "model_type") => spec.model_type.as_ref().into(),
            (_, "artifact_location") => Value::Text(artifact_uri(model).into()),
            (_, "status") => Value::Text(status(spec.upload).into()),
            _ => Value::Absent,
        }
    }
}

/// As filters have it.
fn status(upload: Upload) -> &'static str {
    match upload {
        Upload::Pending => "PENDING",
        Upload::Ready => "READY",
        Upload::Failed => "FAILED",
    }
}

/// An order by a metric can name a dataset of its own. Its field then has both, as JSON.
fn order(item: &Item<'_>) -> Result<Order> {
    let name = item.required("field_name")?;
    let field = match name.strip_prefix("metrics.") {
        Some(metric) => {
            let both = (metric.trim_matches('`'), Data::read(item)?);
            Field { entity: Entity::Dataset, key: json!(both).to_string() }
        }
        None => MODELS.field(name)?,
    };
    Ok(Order { field, descending: item.flag("ascending")? == Some(false) })
}

pub(super) async fn search(
    caller: Caller,
    fields: Fields,
) -> Result<Json<Paged<Vec<serde_json::Value>>>> {
    let limit = fields.max_results(RESULTS_DEFAULT, RESULTS_MAX)?;
    let clauses = MODELS.filter(fields.text("filter")?.unwrap_or_default())?;
    let datasets: Vec<Data> =
        fields.list("datasets")?.iter().map(Data::read).collect::<Result<_>>()?;
    if datasets.iter().any(|data| data.name.is_none()) {
        return Err(Error::invalid("`dataset_name` in the `datasets` clause must be specified."));
    }
    let newest = Order { field: Field::attribute(CREATED), descending: true };
    let mut orders: Vec<Order> =
        fields.list("order_by")?.iter().map(order).collect::<Result<_>>()?;
    orders
        .extend([newest.clone(), Order { field: Field::attribute("model_id"), descending: false }]);
    let mut pager = Pager::new(&orders, limit, fields.text("page_token")?)?;
    let is_in_order = orders[0] == newest;

    let ids = job::searched(&caller, fields.texts("experiment_ids")?).await?;
    let ids = ids.iter().map(|id| id.parse::<u64>()).collect::<Result<Vec<_>, _>>();
    let ids = ids.map_err(|_| fields.wrong("experiment_ids", "expected integers."))?;
    let mut filter = vec![Condition::new("experiment", Operator::In, ids)];
    for clause in &clauses {
        let column = match clause.field.parts() {
            (Entity::Attribute, "name") => "title",
            (Entity::Attribute, "source_run_id") => "run",
            (Entity::Attribute, "status") => {
                check_statuses(&clause.test)?;
                continue;
            }
            _ => continue,
        };
        if let Test::Among(texts) = &clause.test {
            filter.push(Condition::new(column, Operator::In, json!(texts)));
        }
    }
    if let Some([Key::Number(created), ..]) = pager.after().filter(|_| is_in_order) {
        filter.push(Condition::new("created", Operator::LessOrEqual, created.0 as u64));
    }
    let kinds = vec![KIND_LOGGED_MODEL.to_owned()];
    let mut query =
        Query { kinds, filter, descending: true, limit: Some(READ_MAX), ..Query::default() };
    loop {
        let page = caller.client.query::<Model>(&query).await?;
        let mut reached = Vec::new();
        for model in page.records.into_iter().map(|listed| listed.record) {
            let is_meant =
                |it: &&ModelMetric| datasets.is_empty() || datasets.iter().any(|data| data.has(it));
            let metrics = model.spec.metrics.iter().filter(is_meant).cloned().collect();
            let found = Found { model, metrics };
            reached = pager.keys(&found);
            let has_data = datasets.is_empty() || !found.metrics.is_empty();
            if has_data
                && !found.model.spec.is_discarded
                && clauses.iter().all(|it| it.holds(&found))
            {
                pager.add(found);
            }
        }
        query.cursor = page.cursor;
        // This also drops what cannot be on the page.
        let is_final = pager.is_final(&reached, 1) && is_in_order;
        if query.cursor.is_none() || is_final {
            break;
        }
    }
    let (found, token) = pager.finish();
    let items = found.iter().map(|found| written(&found.model)).collect();
    Ok(Json(Paged { name: "models", items, token }))
}

fn check_statuses(test: &Test) -> Result<()> {
    let known = [Upload::Pending, Upload::Ready, Upload::Failed].map(status);
    match test {
        Test::Among(all) | Test::NotAmong(all) if all.iter().all(|it| known.contains(&&**it)) => {
            Ok(())
        }
        _ => Err(Error::invalid(format!(
            "Unknown model status in filter: expected =, !=, IN or NOT IN with {}.",
            known.join(", ")
        ))),
    }
}
