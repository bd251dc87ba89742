//! Runs as MLflow's clients see them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api::records::Phase;
use api::tracking::{Dataset, Measured, Number};
use coordinator_core::kinds::run::Run;
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};

use crate::error::Result;
use crate::request::Fields;

pub(crate) const RUN_NAME: &str = api::tracking::TITLE_TAG;
pub(crate) const DATASET_CONTEXT: &str = "mlflow.data.context";
const USER: &str = "mlflow.user";
/// The detail with the user whom the client has named. The record has the one who was authenticated.
pub(crate) const USER_DETAIL: &str = "mlflow.user_id";
/// The detail with the location of artifacts that are not in the cluster's store.
pub(crate) const ARTIFACTS_DETAIL: &str = "mlflow.artifact_location";
/// The detail of a job with the state and the time with which its script has ended its run.
pub(crate) const END_DETAIL: &str = "mlflow.end";

pub(crate) const STATES: [Phase; 7] = [
    Phase::Queued,
    Phase::Starting,
    Phase::Running,
    Phase::Stopping,
    Phase::Stopped,
    Phase::Succeeded,
    Phase::Failed,
];
/// MLflow's `RunStatus`.
pub(crate) const STATUSES: [(&str, i64, Phase); 5] = [
    ("RUNNING", 1, Phase::Running),
    ("SCHEDULED", 2, Phase::Queued),
    ("FINISHED", 3, Phase::Succeeded),
    ("FAILED", 4, Phase::Failed),
    ("KILLED", 5, Phase::Stopped),
];

/// The state and the end of a run. A script ends the run that is its job, as it ends any other; until then, they are the job's.
pub(crate) fn state(run: &Run) -> (Phase, Option<u64>) {
    let end =
        run.tracking.details.get(END_DETAIL).and_then(|it| <(Phase, u64)>::deserialize(it).ok());
    end.map_or((run.phase, run.ended_ms), |(phase, time)| (phase, Some(time)))
}

pub(crate) fn status(phase: Phase) -> &'static str {
    STATUSES.iter().find(|(.., own)| *own == phase).map_or("RUNNING", |(name, ..)| name)
}

pub(crate) fn lifecycle_stage(is_discarded: bool) -> &'static str {
    if is_discarded { "deleted" } else { "active" }
}

/// MLflow's `ViewType`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum View {
    Active,
    Deleted,
    All,
}

impl View {
    pub(crate) fn read(fields: &Fields, name: &str) -> Result<Self> {
        let all = [
            ("ACTIVE_ONLY", 1, Self::Active),
            ("DELETED_ONLY", 2, Self::Deleted),
            ("ALL", 3, Self::All),
        ];
        Ok(fields.choice(name, &all)?.unwrap_or(Self::Active))
    }

    pub(crate) fn shows(self, is_discarded: bool) -> bool {
        self == Self::All || is_discarded == (self == Self::Deleted)
    }
}

fn detail<'a>(run: &'a Run, name: &str) -> Option<&'a str> {
    run.tracking.details.get(name)?.as_str()
}

pub(crate) fn user(run: &Run) -> &str {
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

/// Whether a workload can show this tag without having it in its record.
pub(crate) fn is_derived_tag(key: &str) -> bool {
    key == USER || key.starts_with("mlflow.source.")
}

/// What MLflow's client would have logged about a workload.
fn derived_tags(run: &Run) -> BTreeMap<String, String> {
    let mut tags = run.source_tags();
    if run.workload.is_some() && !run.user.is_empty() {
        tags.insert(USER.to_owned(), run.user.clone());
    }
    tags
}

pub(crate) fn tag<'a>(run: &'a Run, key: &str) -> Option<Cow<'a, str>> {
    let own = if key == RUN_NAME { Some(&run.name) } else { run.tags.get(key) };
    let derived = || is_derived_tag(key).then(|| derived_tags(run).remove(key))?;
    own.map(Cow::from).or_else(|| derived().map(Cow::from))
}

/// A point of a metric, in requests and answers.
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

/// The same without copies, for long answers.
#[derive(Debug, Serialize)]
pub(crate) struct Point<'a> {
    key: &'a str,
    value: Number,
    timestamp: i64,
    step: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    run_id: Option<&'a str>,
}

impl<'a> Point<'a> {
    pub(crate) fn new(key: &'a str, measured: Measured, run_id: Option<&'a str>) -> Self {
        let Measured { step, time_ms: timestamp, value } = measured;
        Self { key, value, timestamp, step, run_id }
    }
}

/// Writes what an iterator gives as a list.
pub(crate) struct Each<I>(pub(crate) I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for Each<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

#[derive(Serialize)]
struct Pair<'a> {
    key: &'a str,
    value: &'a str,
}

/// Writes a map as a list of objects with `key` and `value`.
pub(crate) struct Pairs<'a>(pub(crate) &'a BTreeMap<String, String>);

impl Serialize for Pairs<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|(key, value)| Pair { key, value }))
    }
}

#[derive(Serialize)]
pub(crate) struct Info<'a> {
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

impl<'a> Info<'a> {
    pub(crate) fn of(run: &'a Run) -> Self {
        let (phase, end_time) = state(run);
        Self {
            run_id: &run.id,
            run_uuid: &run.id,
            run_name: &run.name,
            experiment_id: &run.experiment,
            user_id: user(run),
            status: status(phase),
            start_time: run.created_ms,
            end_time,
            artifact_uri: artifact_uri(run),
            lifecycle_stage: lifecycle_stage(run.tracking.is_discarded),
        }
    }
}

#[derive(Serialize)]
struct Data<'a, M, T> {
    metrics: M,
    params: Pairs<'a>,
    tags: T,
}

#[derive(Serialize)]
struct Inputs<D, M> {
    dataset_inputs: D,
    model_inputs: M,
}

#[derive(Serialize)]
struct Outputs<M> {
    model_outputs: M,
}

#[derive(Serialize)]
struct DatasetInput<'a> {
    tags: Pairs<'a>,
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
    fn of(
        Dataset { name, digest, source_type, source, schema, profile, tags }: &'a Dataset,
    ) -> Self {
        let dataset = DatasetFields { name, digest, source_type, source, schema, profile };
        Self { tags: Pairs(tags), dataset }
    }
}

#[derive(Serialize)]
struct Model<'a> {
    model_id: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    step: Option<i64>,
}

/// Writes MLflow's `Run`.
pub(crate) struct Whole<'a>(pub(crate) &'a Run);

impl Serialize for Whole<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(run) = *self;
        // Of the metrics that workers have captured, the record has only the value.
        let step = run.workload.as_ref().map_or(0, |(_, status)| status.reported.0.cast_signed());
        let time_ms = run.ended_ms.unwrap_or(run.created_ms).cast_signed();
        let metrics = run.metrics.iter().map(|(key, value)| {
            let captured = Measured { step, time_ms, value: Number(*value) };
            Point::new(key, run.tracking.metrics.get(key).copied().unwrap_or(captured), None)
        });
        let derived = derived_tags(run);
        let derived = derived.iter().filter(|(key, _)| !run.tags.contains_key(*key));
        let tags = derived.chain(&run.tags).filter(|(key, _)| *key != RUN_NAME);
        let name = Pair { key: RUN_NAME, value: &run.name };
        let tags: Vec<Pair<'_>> =
            tags.map(|(key, value)| Pair { key, value }).chain([name]).collect();
        let models = |are_made: bool| {
            let links = run.tracking.models.iter().filter(move |it| it.step.is_some() == are_made);
            Each(links.map(|link| Model { model_id: &link.model, step: link.step }))
        };
        let dataset_inputs = Each(run.tracking.datasets.iter().map(DatasetInput::of));
        let data = Data { metrics: Each(metrics), params: Pairs(&run.parameters), tags };
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("info", &Info::of(run))?;
        map.serialize_entry("data", &data)?;
        map.serialize_entry("inputs", &Inputs { dataset_inputs, model_inputs: models(false) })?;
        map.serialize_entry("outputs", &Outputs { model_outputs: models(true) })?;
        map.end()
    }
}

/// The answer with one page of a list, which is called `name`.
pub(crate) struct Paged<T> {
    pub(crate) name: &'static str,
    pub(crate) items: T,
    pub(crate) token: Option<String>,
}

impl<T: Serialize> Serialize for Paged<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry(self.name, &self.items)?;
        if let Some(token) = &self.token {
            map.serialize_entry("next_page_token", token)?;
        }
        map.end()
    }
}
