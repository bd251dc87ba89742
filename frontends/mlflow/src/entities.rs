//! Serializes runs in MLflow's format. A run's "details" are a free-form map for MLflow data that
//! has no field in the record.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::records::Phase;
use api::tracking::{Dataset, Measurement, Number};
use coordinator_core::kinds::run::Run;
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use crate::error::Result;
use crate::request::RequestFields;

pub(crate) const RUN_NAME_TAG: &str = api::tracking::TITLE_TAG;
pub(crate) const DATASET_CONTEXT_TAG: &str = "mlflow.data.context";
const USER_TAG: &str = "mlflow.user";
/// The details key for the user named by the client. The record itself holds the authenticated
/// user.
pub(crate) const USER_DETAIL: &str = "mlflow.user_id";
/// The details key for an artifact location outside the cluster's store.
pub(crate) const ARTIFACTS_DETAIL: &str = "mlflow.artifact_location";
/// The details key for the status and time with which a job's script ended its MLflow run.
pub(crate) const END_DETAIL: &str = "mlflow.end";

pub(crate) const ALL_PHASES: [Phase; 7] = [
    Phase::Queued,
    Phase::Starting,
    Phase::Running,
    Phase::Stopping,
    Phase::Stopped,
    Phase::Succeeded,
    Phase::Failed,
];
/// MLflow's `RunStatus` values, as (name, protobuf number, corresponding phase).
pub(crate) const STATUSES: [(&str, i64, Phase); 5] = [
    ("RUNNING", 1, Phase::Running),
    ("SCHEDULED", 2, Phase::Queued),
    ("FINISHED", 3, Phase::Succeeded),
    ("FAILED", 4, Phase::Failed),
    ("KILLED", 5, Phase::Stopped),
];

/// Returns a run's phase and end time. If a job's script has ended its MLflow run, these are the
/// values that the script reported. Otherwise they are the job's own.
pub(crate) fn phase_and_end_time(run: &Run) -> (Phase, Option<u64>) {
    let end =
        run.tracking.details.get(END_DETAIL).and_then(|it| <(Phase, u64)>::deserialize(it).ok());
    end.map_or((run.phase, run.ended_ms), |(phase, time)| (phase, Some(time)))
}

pub(crate) fn status_name(phase: Phase) -> &'static str {
    STATUSES
        .iter()
        .find(|(.., status_phase)| *status_phase == phase)
        .map_or("RUNNING", |(name, ..)| name)
}

pub(crate) fn lifecycle_stage(is_discarded: bool) -> &'static str {
    if is_discarded { "deleted" } else { "active" }
}

/// MLflow's `ViewType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ViewType {
    Active,
    Deleted,
    All,
}

impl ViewType {
    pub(crate) fn read(fields: &RequestFields, name: &str) -> Result<Self> {
        let variants = [
            ("ACTIVE_ONLY", 1, Self::Active),
            ("DELETED_ONLY", 2, Self::Deleted),
            ("ALL", 3, Self::All),
        ];
        Ok(fields.enum_value(name, &variants)?.unwrap_or(Self::Active))
    }

    pub(crate) fn includes(self, is_discarded: bool) -> bool {
        self == Self::All || is_discarded == (self == Self::Deleted)
    }
}

fn detail<'a>(run: &'a Run, name: &str) -> Option<&'a str> {
    run.tracking.details.get(name)?.as_str()
}

pub(crate) fn user_id(run: &Run) -> &str {
    detail(run, USER_DETAIL).unwrap_or(&run.user)
}

pub(crate) fn artifact_uri(run: &Run) -> String {
    match detail(run, ARTIFACTS_DETAIL) {
        Some(location) => {
            let (path, query) = location.split_at(location.find('?').unwrap_or(location.len()));
            format!("{}/{}/artifacts{query}", path.trim_end_matches('/'), run.id)
        }
        None => format!("mlflow-artifacts:/{}/{}/artifacts", run.experiment, run.id),
    }
}

/// Returns whether this tag can be derived for a workload without being stored in its record.
pub(crate) fn is_derived_tag(key: &str) -> bool {
    key == USER_TAG || key.starts_with("mlflow.source.")
}

/// Returns the tags that MLflow's client would have logged for a workload.
fn derived_tags(run: &Run) -> BTreeMap<String, String> {
    let mut tags = run.source_tags();
    if run.workload.is_some() && !run.user.is_empty() {
        tags.insert(USER_TAG.to_owned(), run.user.clone());
    }
    tags
}

pub(crate) fn find_tag<'a>(run: &'a Run, key: &str) -> Option<Cow<'a, str>> {
    let stored_value = if key == RUN_NAME_TAG { Some(&run.name) } else { run.tags.get(key) };
    let derived_value = || is_derived_tag(key).then(|| derived_tags(run).remove(key))?;
    stored_value.map(Cow::from).or_else(|| derived_value().map(Cow::from))
}

/// A metric point in requests and responses.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Metric {
    pub(crate) key: String,
    pub(crate) value: Number,
    pub(crate) timestamp: i64,
    pub(crate) step: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) model_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dataset_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) dataset_digest: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) run_id: Option<String>,
}

/// A borrowed metric point, which avoids copies in large responses.
#[derive(Debug, Serialize)]
pub(crate) struct MetricRef<'a> {
    key: &'a str,
    value: Number,
    timestamp: i64,
    step: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    run_id: Option<&'a str>,
}

impl<'a> MetricRef<'a> {
    pub(crate) fn new(key: &'a str, point: Measurement, run_id: Option<&'a str>) -> Self {
        let Measurement { step, time_ms: timestamp, value } = point;
        Self { key, value, timestamp, step, run_id }
    }
}

/// Serializes an iterator as a list.
pub(crate) struct SerializeIter<I>(pub(crate) I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for SerializeIter<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

#[derive(Serialize)]
struct KeyValue<'a> {
    key: &'a str,
    value: &'a str,
}

/// Serializes a map as a list of objects with `key` and `value`.
pub(crate) struct KeyValueList<'a>(pub(crate) &'a BTreeMap<String, String>);

impl Serialize for KeyValueList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(key, value)| KeyValue { key, value }))
    }
}

#[derive(Serialize)]
pub(crate) struct RunInfo<'a> {
    run_id: &'a str,
    run_uuid: &'a str,
    run_name: &'a str,
    experiment_id: &'a str,
    user_id: &'a str,
    status: &'static str,
    start_time: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    end_time: Option<u64>,
    artifact_uri: String,
    lifecycle_stage: &'static str,
}

impl<'a> RunInfo<'a> {
    pub(crate) fn from_run(run: &'a Run) -> Self {
        let (phase, end_time) = phase_and_end_time(run);
        Self {
            run_id: &run.id,
            run_uuid: &run.id,
            run_name: &run.name,
            experiment_id: &run.experiment,
            user_id: user_id(run),
            status: status_name(phase),
            start_time: run.created_ms,
            end_time,
            artifact_uri: artifact_uri(run),
            lifecycle_stage: lifecycle_stage(run.tracking.is_discarded),
        }
    }
}

#[derive(Serialize)]
struct RunData<'a, M, T> {
    metrics: M,
    params: KeyValueList<'a>,
    tags: T,
}

#[derive(Serialize)]
struct RunInputs<D, M> {
    dataset_inputs: D,
    model_inputs: M,
}

#[derive(Serialize)]
struct RunOutputs<M> {
    model_outputs: M,
}

#[derive(Serialize)]
struct DatasetInput<'a> {
    tags: KeyValueList<'a>,
    dataset: DatasetFields<'a>,
}

#[derive(Serialize)]
struct DatasetFields<'a> {
    name: &'a str,
    digest: &'a str,
    source_type: &'a str,
    source: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: &'a Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    profile: &'a Option<String>,
}

impl<'a> DatasetInput<'a> {
    fn from_dataset(
        Dataset { name, digest, source_type, source, schema, profile, tags }: &'a Dataset,
    ) -> Self {
        let dataset = DatasetFields { name, digest, source_type, source, schema, profile };
        Self { tags: KeyValueList(tags), dataset }
    }
}

#[derive(Serialize)]
struct ModelReference<'a> {
    model_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<i64>,
}

/// Serializes a run as MLflow's `Run`.
pub(crate) struct RunEntity<'a>(pub(crate) &'a Run);

impl Serialize for RunEntity<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(run) = *self;

        // For metrics captured by workers, the record holds only the value, without a step or time.
        let step = run
            .workload
            .as_ref()
            .map_or(0, |(_, status)| status.last_reported_step.0.cast_signed());
        let time_ms = run.ended_ms.unwrap_or(run.created_ms).cast_signed();
        let metrics = run.metrics.iter().map(|(key, value)| {
            let fallback_point = Measurement { step, time_ms, value: Number(*value) };
            MetricRef::new(
                key,
                run.tracking.metrics.get(key).copied().unwrap_or(fallback_point),
                None,
            )
        });

        let implicit_tags = derived_tags(run);
        let implicit_tags = implicit_tags.iter().filter(|(key, _)| !run.tags.contains_key(*key));
        let tags = implicit_tags.chain(&run.tags).filter(|(key, _)| *key != RUN_NAME_TAG);
        let name = KeyValue { key: RUN_NAME_TAG, value: &run.name };
        let tags: Vec<KeyValue<'_>> =
            tags.map(|(key, value)| KeyValue { key, value }).chain([name]).collect();

        // Only links to models that the run logged have a step.
        let models = |is_output: bool| {
            let links = run.tracking.models.iter().filter(move |it| it.step.is_some() == is_output);
            SerializeIter(
                links.map(|link| ModelReference { model_id: &link.model, step: link.step }),
            )
        };
        let dataset_inputs =
            SerializeIter(run.tracking.datasets.iter().map(DatasetInput::from_dataset));
        let data = RunData {
            metrics: SerializeIter(metrics),
            params: KeyValueList(&run.parameters),
            tags,
        };

        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("info", &RunInfo::from_run(run))?;
        map.serialize_entry("data", &data)?;
        map.serialize_entry("inputs", &RunInputs { dataset_inputs, model_inputs: models(false) })?;
        map.serialize_entry("outputs", &RunOutputs { model_outputs: models(true) })?;
        map.end()
    }
}

/// A response with one page of `items`, under the key `name`.
pub(crate) struct PagedResponse<T> {
    pub(crate) name: &'static str,
    pub(crate) items: T,
    pub(crate) token: Option<String>,
}

impl<T: Serialize> Serialize for PagedResponse<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry(self.name, &self.items)?;
        if let Some(token) = &self.token {
            map.serialize_entry("next_page_token", token)?;
        }
        map.end()
    }
}
