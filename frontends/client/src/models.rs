//! Resolves a model reference, such as `NAME:VERSION` or `runs:/RUN/PATH`, to a model in the
//! cluster.
//!
//! A *logged model* is a model that MLflow's `log_model` saved. Endpoints and batch transforms need
//! immutable files, so the first time they use a logged model, it is copied to a registry version.
//! That version is named after the model's id, not after the job. Registry names are resolved
//! before job names, so a version with the job's name would hide any model that the job logs later.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::ApplyRequest;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{DesiredState, KIND_MODEL, Phase};
use api::tracking::KIND_LOGGED_MODEL;
use api::{ModelId, Name};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::logged_model::{self, LoggedModel, UploadState};
use coordinator_core::kinds::model::{
    self, Model, ModelAnnotations, ModelFiles, ModelSpec, ModelState, ModelStatus,
};
use coordinator_core::kinds::model_group::name_from_title;
use coordinator_core::kinds::run::{self, Run};
use serde_json::{Value, json};

use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

/// The tag in which MLflow 2 lists the models among the artifacts of a run.
const HISTORY_TAG: &str = "mlflow.log-model.history";
const PARENT_RUN_FIELD: &str = "tags.mlflow.parentRunId";
/// The maximum number of models suggested in an error message.
const MAX_CHOICES: usize = 10;

type VersionRecord = RecordOf<Model>;

/// The model that a reference resolves to.
#[derive(Debug)]
pub enum ResolvedModel {
    /// A version in the registry.
    Version(Box<VersionRecord>),
    /// A logged model that has not been copied to a version yet.
    Logged(Box<LoggedModelInfo>),
}

/// A model that MLflow's `log_model` saved.
#[derive(Clone, Debug, Default)]
pub struct LoggedModelInfo {
    /// The reference that users give: the model's id, or `runs:/RUN/PATH` for MLflow 2.
    pub id: String,
    /// The name under which the program logged the model.
    pub title: String,
    /// The URI of the model's files.
    pub uri: String,
    /// The id of the model's run, or an empty string if there is none.
    pub run: String,
    /// The user who logged the model.
    pub owner: String,
    project: Option<String>,
    created_ms: u64,
    metrics: BTreeMap<String, f64>,
}

impl LoggedModelInfo {
    /// Converts a record. Fails if the model is deleted or not completely uploaded.
    fn from_record(record: RecordOf<LoggedModel>) -> Result<Self> {
        let RecordOf::<LoggedModel> { id, spec, owner, created_ms, .. } = &record;
        let reject =
            |reason: &str| Err(ClientError::NotFound(format!("no model `{id}`: {reason}")));
        match spec.upload {
            _ if spec.is_discarded || record.desired_state == DesiredState::Deleted => {
                return reject("it was deleted");
            }
            UploadState::Pending => return reject("its program has not saved all of its files"),
            UploadState::Failed => return reject("its program could not save it"),
            UploadState::Ready => {}
        }

        let metrics = logged_model::latest_by_key(&spec.metrics, |it| &it.name).into_iter();
        let metrics = metrics.map(|(name, it)| (name.clone(), it.measurement.value.0));
        Ok(Self {
            id: id.clone(),
            title: spec.title.clone(),
            uri: logged_model::artifact_uri(&record),
            run: spec.run.clone().unwrap_or_default(),
            owner: owner.clone(),
            project: Some(record.project().to_owned()),
            created_ms: *created_ms,
            metrics: metrics.filter(|(_, value)| value.is_finite()).collect(),
        })
    }

    /// Describes a model that is stored as a folder among a run's artifacts.
    fn from_run_artifact(run: &Run, path: &str) -> Self {
        Self {
            id: format!("runs:/{}/{path}", run.id),
            title: path.to_owned(),
            uri: format!("mlflow-artifacts:/{}/{}/artifacts/{path}", run.experiment, run.id),
            run: run.id.clone(),
            owner: run.user.clone(),
            created_ms: run.created_ms,
            ..Self::default()
        }
    }

    /// Returns the name of the version that the model's files are copied to.
    pub fn version_name(&self) -> Name {
        name_from_title(self.id.trim_start_matches("runs:/"))
    }

    fn to_annotations(&self) -> ModelAnnotations {
        let uri = self.uri.clone();
        let run = self.run.clone();
        let metrics = self.metrics.clone();
        ModelAnnotations {
            description: self.title.clone(),
            uri,
            run,
            metrics,
            ..ModelAnnotations::default()
        }
    }

    /// Represents the model as an unnumbered version, for lists.
    pub fn as_version_record(&self) -> VersionRecord {
        let files = Some(ModelFiles::default());
        let spec = ModelSpec { files, annotations: self.to_annotations(), ..ModelSpec::default() };
        let version = VersionRecord::from_parts(
            self.id.clone(),
            self.version_name(),
            spec,
            ModelStatus::default(),
        );
        VersionRecord { owner: self.owner.clone(), created_ms: self.created_ms, ..version }
    }
}

/// Describes a version in a few words: its algorithm, its containers, or the origin of its files.
pub fn describe_model_kind(version: &VersionRecord) -> String {
    let summary = model::to_flat_record(version);
    let spec = &version.spec;
    let env_variable =
        |name| summary.fact.program.as_ref()?.environment.get(name).map(String::as_str);
    // A version that was registered from another version has no URI of its own.
    let is_logged = spec.annotations.uri.starts_with("mlflow-artifacts:")
        || env_variable("COHORT_IMAGE") == Some("mlflow");
    // Jobs that train with a Python library set this variable, and name their algorithm in a tag.
    let library = env_variable("COHORT_SEED").and(version.tags.get("algorithm"));

    match (&summary.fact.chain, library) {
        (Some(chain), _) => chain.to_string(),
        _ if !summary.algorithm.is_empty() => summary.algorithm.clone(),
        (_, Some(library)) => library.clone(),
        _ if is_logged => "mlflow".into(),
        _ if spec.source.is_some() => "files from S3".into(),
        _ if summary.fact.key.is_empty() => "no files".into(),
        _ if spec.job.is_some() => "files of a command".into(),
        _ => "files".into(),
    }
}

/// Returns whether `reference` is an MLflow model URI.
pub fn is_mlflow_model_uri(reference: &str) -> bool {
    reference.starts_with("models:/") || reference.starts_with("runs:/")
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Resolves a model reference: `NAME`, `NAME:VERSION`, `NAME@ALIAS`, a logged model's id, the
    /// job or run that produced a model, or an MLflow `models:/…` or `runs:/…` URI. `notify`
    /// receives notes for the user about an ambiguous choice.
    pub async fn resolve_model(
        &self,
        reference: &str,
        notify: &(dyn Fn(String) + Sync),
    ) -> Result<ResolvedModel> {
        let reference = match reference.strip_prefix("models:/").map(|it| it.trim_end_matches('/'))
        {
            Some(path) if !is_logged_model_id(path) => {
                return Ok(ResolvedModel::Version(self.resolve_registry_path(path).await?.into()));
            }
            other => other.unwrap_or(reference),
        };

        if let Some(path) = reference.strip_prefix("runs:/") {
            let (id, title) = path.split_once('/').unwrap_or((path, ""));
            let run = self.run(&format!("@{id}")).await?;
            let title = title.trim_end_matches('/');
            let mut candidates = self.models_logged_by(&run).await?;
            candidates.retain(|it| title.is_empty() || it.title == title);
            return match choose_model(reference, candidates, notify)? {
                Some(logged_model) => self.prefer_registered_version(logged_model).await,
                None => Err(ClientError::NotFound(format!(
                    "no model `{reference}`: the run has logged no such model; `cluster models` lists all"
                ))),
            };
        }

        let record = match is_logged_model_id(reference) {
            true => self.record::<LoggedModel>(reference).await.optional()?,
            false => None,
        };
        let unusable_error = match record.map(LoggedModelInfo::from_record) {
            Some(Ok(logged_model)) => return self.prefer_registered_version(logged_model).await,
            other => other.and_then(Result::err),
        };

        match self.model_version(reference).await {
            Ok(version) => {
                if let Some((_, newer_model)) =
                    self.newer_logged_model(reference, Some(&version)).await
                {
                    notify(format!(
                        "`{reference}` refers to `{}`, but the job `{reference}` has logged `{}` since: specify that model to use it",
                        version.id, newer_model.id
                    ));
                }
                Ok(ResolvedModel::Version(version.into()))
            }
            Err(not_found @ (ClientError::NotFound(_) | ClientError::Invalid(_))) => self
                .resolve_run_model(reference, notify)
                .await?
                .ok_or(unusable_error.unwrap_or(not_found)),
            Err(error) => Err(error),
        }
    }

    /// Returns the version for `NAME:VERSION` or `NAME@ALIAS`, or the newest version of `NAME`.
    pub async fn model_version(&self, reference: &str) -> Result<VersionRecord> {
        let not_found = match self.record::<Model>(reference).await {
            // Only improve the error for references without `@ALIAS`. A leading `@` marks an id.
            Err(ClientError::NotFound(not_found)) if reference.find('@') <= Some(0) => not_found,
            result => return result,
        };

        let id = reference.parse::<ModelId>().map_err(|it| ClientError::Invalid(it.to_string()))?;
        let version_ids =
            Vec::from_iter(self.models(Some(&id.name)).await?.into_iter().map(|it| it.id));
        Err(ClientError::NotFound(match id.version.filter(|_| !version_ids.is_empty()) {
            Some(number) => {
                format!(
                    "model `{}` has no version {number}, available versions: {}",
                    id.name,
                    version_ids.join(", ")
                )
            }
            None => not_found,
        }))
    }

    /// Returns the model's registry version, creating one for a logged model. The new version's
    /// import may still be running.
    pub async fn ensure_version(&self, model: ResolvedModel) -> Result<VersionRecord> {
        let logged_model = match model {
            ResolvedModel::Version(version) => return Ok(*version),
            ResolvedModel::Logged(logged_model) => logged_model,
        };

        let spec = ModelSpec {
            is_registered: true,
            annotations: logged_model.to_annotations(),
            ..ModelSpec::default()
        };
        let client =
            logged_model.project.as_ref().map_or_else(|| self.clone(), |it| self.in_project(it));
        client
            .apply_request::<Model>(ApplyRequest::new(
                KIND_MODEL,
                logged_model.version_name(),
                json!(spec),
            ))
            .await
    }

    /// Returns the logged models whose files are in none of `versions`, oldest first.
    pub async fn unregistered_logged_models(
        &self,
        versions: &[VersionRecord],
    ) -> Result<Vec<LoggedModelInfo>> {
        let registered_uris = BTreeSet::from_iter(versions.iter().map(model::source_uri));
        let records = self.records(KIND_LOGGED_MODEL, Vec::new()).await?.into_iter();
        Ok(records
            .flat_map(LoggedModelInfo::from_record)
            .filter(|it| !registered_uris.contains(it.uri.as_str()))
            .collect())
    }

    /// Returns the id of the newest job with this name and the last model that it logged, if that
    /// model is newer than `version`.
    pub async fn newer_logged_model(
        &self,
        name: &str,
        version: Option<&VersionRecord>,
    ) -> Option<(String, LoggedModelInfo)> {
        name.parse::<Name>().ok()?;
        let run = self.run(name).await.ok().filter(|run| run.phase == Phase::Succeeded)?;
        run.workload.as_ref().filter(|(_, status)| status.model_version.is_none())?;
        let last_model = self.models_logged_by(&run).await.ok()?.pop()?;
        version
            .is_none_or(|it| it.created_ms < last_model.created_ms)
            .then_some((run.id, last_model))
    }

    /// Resolves `TITLE@ALIAS`, or `TITLE/` followed by a version number, a stage or `latest`.
    async fn resolve_registry_path(&self, path: &str) -> Result<VersionRecord> {
        let Some((title, selector)) = path.split_once('/').or(path.rsplit_once('@')) else {
            return Err(ClientError::Invalid(format!(
                "found `models:/{path}`, expected models:/ID, models:/NAME/VERSION or models:/NAME@ALIAS"
            )));
        };

        // Fall back to the title, because the versions that a job saves have no model group.
        let name = self
            .model_group_by_title(title)
            .await?
            .map_or(title.to_owned(), |it| it.name.to_string());
        if selector.eq_ignore_ascii_case("latest") {
            return self.model_version(&name).await;
        }
        if !path.contains('/') {
            return self.model_version(&format!("{name}@{selector}")).await;
        }
        if selector.parse::<u32>().is_ok() {
            return self.model_version(&format!("{name}:{selector}")).await;
        }

        let versions = self.models(Some(&self.model_version(&name).await?.name)).await?;
        let version = versions
            .into_iter()
            .rfind(|it| it.spec.annotations.stage.eq_ignore_ascii_case(selector));
        version.ok_or_else(|| {
            ClientError::NotFound(format!(
                "model `{name}` has no version in the stage `{selector}`"
            ))
        })
    }

    /// Returns the model produced by the job or run with this name, id or title.
    async fn resolve_run_model(
        &self,
        reference: &str,
        notify: &(dyn Fn(String) + Sync),
    ) -> Result<Option<ResolvedModel>> {
        // A model group's name must not fall back to a run of the same name, because that would
        // bypass the approval that the group's versions may need.
        if let Ok(name) = model::parse_name(reference)
            && (name.as_str() != reference || self.model_group_by_name(&name).await?.is_some())
        {
            return Ok(None);
        }

        let run = match self.run(reference).await {
            Err(ClientError::NotFound(_) | ClientError::Invalid(_) | ClientError::Denied(_)) => {
                return Ok(None);
            }
            result => result?,
        };

        if let Some((spec, status)) = &run.workload
            && let Some(number) = status.model_version
        {
            let version = self.record::<Model>(&format!("{}:{number}", spec.name())).await;
            return Ok(version.optional()?.map(|it| ResolvedModel::Version(it.into())));
        }

        let mut candidates = self.models_logged_by(&run).await?;
        if candidates.is_empty() {
            let filter = vec![Condition::new(PARENT_RUN_FIELD, Operator::Equal, run.id.as_str())];
            let mut child_runs = self.runs(&Query { filter, ..Query::default() }).await?.0;
            // Check the user, because anybody can claim this run as a parent.
            child_runs.retain(|it| it.user == run.user && it.phase == Phase::Succeeded);
            for child_run in &child_runs {
                candidates.extend(self.models_logged_by(child_run).await?);
            }
        }

        if !candidates.is_empty() && run.phase != Phase::Succeeded {
            return Err(ClientError::NotFound(format!(
                "no model `{reference}`: its run has not succeeded ({}); to use a model it logged, specify it directly: {}",
                run.phase,
                format_choices(&candidates)
            )));
        }

        match choose_model(reference, candidates, notify)? {
            Some(logged_model) => self.prefer_registered_version(logged_model).await.map(Some),
            None if run.workload.is_some() => Ok(None),
            None => Err(ClientError::NotFound(format!(
                "no model `{reference}`: that is a run that logged no model with `log_model`"
            ))),
        }
    }

    /// Returns the usable models that a run logged, oldest first.
    async fn models_logged_by(&self, run: &Run) -> Result<Vec<LoggedModelInfo>> {
        let mut logged_models: Vec<LoggedModelInfo> = Vec::new();
        for link in &run.tracking.models {
            if link.step.is_some() && logged_models.iter().all(|existing| existing.id != link.model)
            {
                let record = self.record::<LoggedModel>(&link.model).await.optional()?;
                logged_models.extend(record.and_then(|it| LoggedModelInfo::from_record(it).ok()));
            }
        }
        logged_models.sort_by_key(|it| it.created_ms);

        let history = run.tags.get(HISTORY_TAG).filter(|_| run.tracking.models.is_empty());
        let history: Vec<Value> =
            history.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
        for path in history.iter().filter_map(|it| it["artifact_path"].as_str()) {
            logged_models.retain(|existing| existing.title != path);
            logged_models.push(LoggedModelInfo::from_run_artifact(run, path));
        }
        Ok(logged_models)
    }

    /// Returns the version that has the logged model's files, if there is one, so that the
    /// version's approval decisions apply.
    async fn prefer_registered_version(
        &self,
        logged_model: LoggedModelInfo,
    ) -> Result<ResolvedModel> {
        let filter = vec![Condition::new("uri", Operator::Equal, logged_model.uri.as_str())];
        let is_copy = |version: &VersionRecord| {
            version.spec.files.is_none()
                && version.desired_state != DesiredState::Deleted
                && !matches!(model::state(version), ModelState::Failed(_))
        };

        let version =
            self.records::<VersionRecord>(KIND_MODEL, filter).await?.into_iter().rfind(is_copy);
        Ok(version.map_or_else(
            || ResolvedModel::Logged(logged_model.into()),
            |it| ResolvedModel::Version(it.into()),
        ))
    }
}

fn is_logged_model_id(reference: &str) -> bool {
    reference.strip_prefix("m-").is_some_and(run::is_external_run_id)
}

/// Picks a model among `candidates`. If a run logged the same name repeatedly, the last model wins,
/// as in MLflow.
fn choose_model(
    reference: &str,
    mut candidates: Vec<LoggedModelInfo>,
    notify: &dyn Fn(String),
) -> Result<Option<LoggedModelInfo>> {
    if !candidates
        .iter()
        .all(|it| (&it.run, &it.title) == (&candidates[0].run, &candidates[0].title))
    {
        return Err(ClientError::Conflict(format!(
            "`{reference}` has logged {} models, so specify one: {}",
            candidates.len(),
            format_choices(&candidates)
        )));
    }

    if let [_, .., last_model] = &candidates[..] {
        notify(format!(
            "`{reference}` has logged {} models; using the last, `{}`",
            candidates.len(),
            last_model.id
        ));
    }
    Ok(candidates.pop())
}

fn format_choices(candidates: &[LoggedModelInfo]) -> String {
    let newest = candidates.iter().rev().take(MAX_CHOICES);
    let labels = newest.map(|it| format!("{} (`{}`)", it.id, it.title.escape_debug()));
    Vec::from_iter(labels.chain((candidates.len() > MAX_CHOICES).then(|| "…".to_owned())))
        .join(", ")
}
