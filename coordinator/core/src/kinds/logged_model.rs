//! Models that programs log with MLflow. Their files are artifacts, in whatever format the program has chosen.

use std::collections::BTreeMap;

use api::records::{DesiredState, Phase};
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, Measurement};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::experiment;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::run::metric_column;
use super::view::ReconcileView;
use crate::decision::Rejection;

/// The record kind for logged models. A record's name is its MLflow model id.
#[derive(Debug)]
pub struct LoggedModel;

/// The properties that a program logged for a model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LoggedModelSpec {
    /// The display name. Several models can have the same title.
    pub title: String,
    /// The id of the model's experiment.
    pub experiment: String,
    /// The id of the run that produced the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// A user-defined type, such as `agent`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model_type: Option<String>,
    /// Whether the model's files are complete.
    pub upload: UploadState,
    /// The model's parameters. A value never changes once set.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// The last value of each metric, per run and dataset. The full history is stored with the
    /// runs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub metrics: Vec<ModelMetric>,
    /// Whether the model was deleted through MLflow. Its files stay until the record is deleted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
}

/// Whether the files of a model are complete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UploadState {
    /// The files are not complete yet.
    #[default]
    Pending,
    /// The files are complete.
    Ready,
    /// The files will never be complete.
    Failed,
}

/// A value that a run has measured for a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelMetric {
    /// The name of the metric.
    pub name: String,
    /// The step, time and value.
    #[serde(rename = "measured")]
    pub measurement: Measurement,
    /// The id of the run.
    pub run: String,
    /// The name of the dataset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataset: Option<String>,
    /// The digest of the dataset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
}

/// The status of a logged model.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoggedModelStatus {
    /// When the specification last changed.
    pub updated_ms: u64,
}

/// Returns the URI of the model's files.
pub fn artifact_uri(model: &RecordOf<LoggedModel>) -> String {
    format!("mlflow-artifacts:/{}/models/{}/artifacts", model.spec.experiment, model.id)
}

/// Groups metric values by `key`, and returns the latest one in each group.
pub fn latest_by_key<'a, K: Ord>(
    metrics: impl IntoIterator<Item = &'a ModelMetric>,
    key: impl Fn(&'a ModelMetric) -> K,
) -> BTreeMap<K, &'a ModelMetric> {
    let mut latest_metrics = BTreeMap::new();
    for metric in metrics {
        let current = latest_metrics.entry(key(metric)).or_insert(metric);
        if metric.measurement.is_after(&current.measurement) {
            *current = metric;
        }
    }
    latest_metrics
}

impl Kind for LoggedModel {
    const NAME: &'static str = KIND_LOGGED_MODEL;
    const COLUMNS: &'static [&'static str] =
        &["title", "experiment", "run", "discarded", "hyperparameters.", "metrics."];
    type Spec = LoggedModelSpec;
    type Status = LoggedModelStatus;

    fn admit(
        model: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let spec = &mut model.spec;
        if previous.is_none_or(|previous| previous.spec.experiment != spec.experiment) {
            experiment::check_active(view.records(), &spec.experiment)?;
        }

        let mut previous_parameters =
            previous.iter().flat_map(|previous| &previous.spec.parameters);
        if let Some((name, _)) =
            previous_parameters.find(|(name, value)| spec.parameters.get(*name) != Some(value))
        {
            return Err(Rejection::Invalid(format!(
                "logged model `{}` already has another value for the parameter {name:?}",
                model.id
            )));
        }

        let latest_metrics =
            latest_by_key(&spec.metrics, |it| (&it.name, &it.run, &it.dataset, &it.digest));
        spec.metrics = latest_metrics.into_values().cloned().collect();
        if previous.is_none_or(|previous| previous.spec != *spec) {
            model.status.updated_ms = view.now.0;
        }
        Ok(())
    }

    fn links(model: &RecordOf<Self>) -> LineageLinks {
        let run = model
            .spec
            .run
            .iter()
            .map(|run| LineageLink::new(LineageNode::record(KIND_RUN, run), "logged"));
        LineageLinks { inputs: run.collect(), ..LineageLinks::default() }
    }

    fn row(model: &RecordOf<Self>) -> ListRow {
        let spec = &model.spec;
        let (phase, reason) = match spec.upload {
            UploadState::Pending => (Phase::Running, "its files are not complete"),
            UploadState::Ready => (Phase::Succeeded, "ready"),
            UploadState::Failed => (Phase::Failed, "its program could not save it"),
        };

        let base_columns = [
            ("title", Some(json!(spec.title))),
            ("experiment", Some(json!(spec.experiment))),
            ("run", spec.run.as_ref().map(|run| json!(run))),
            ("discarded", spec.is_discarded.then_some(json!(true))),
        ];
        let base_columns =
            base_columns.into_iter().filter_map(|(name, value)| Some((name, value?)));

        let parameters = spec.parameters.iter();
        let parameters =
            parameters.map(|(name, value)| (format!("hyperparameters.{name}"), json!(value)));
        let metrics = latest_by_key(&spec.metrics, |it| &it.name).into_iter();
        let metrics = metrics.map(|(name, metric)| metric_column(name, metric.measurement.value.0));

        // Even a pending model counts as ended: it needs nothing from the leader, and its program
        // may be gone.
        let ended_ms =
            (model.desired_state != DesiredState::Deleted).then_some(model.status.updated_ms);
        ListRow::new(phase, reason, model.created_ms, ended_ms)
            .with_columns(base_columns)
            .with_columns(parameters)
            .with_columns(metrics)
    }

    fn reconcile(model: &mut RecordOf<Self>, _view: &ReconcileView<'_>) -> ReconcilePlan {
        // Must match `store::keys::logged_model`.
        ReconcilePlan {
            folder_to_delete: Some(format!("logged-models/{}/artifacts", model.id)),
            ..ReconcilePlan::default()
        }
    }
}
