//! Finds the model that a text means in a cluster, and says what kind of model it is.
//!
//! What MLflow's `log_model` has saved is a model like any other. Endpoints and transforms need files that cannot change, so
//! at its first such use it is copied to a version. That has the name of its id: under the name of its job, it would hide
//! what the job logs the next time.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::Apply;
use api::protocol::query::{Condition, Operator, Query};
use api::records::{Desired, KIND_MODEL, Phase};
use api::tracking::KIND_LOGGED_MODEL;
use api::{ModelId, Name};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::logged_model::{self, LoggedModel, Upload};
use coordinator_core::kinds::model::{self, About, Files, Model, ModelSpec, ModelStatus, State};
use coordinator_core::kinds::model_group::name_for;
use coordinator_core::kinds::run::{self, Run};
use serde_json::{Value, json};

use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

/// The tag in which MLflow 2 lists the models among the artifacts of a run.
const HISTORY_TAG: &str = "mlflow.log-model.history";
const PARENT_FIELD: &str = "tags.mlflow.parentRunId";
/// The models that a message offers.
const CHOICES_MAX: usize = 10;

type Version = RecordOf<Model>;

/// A model of the cluster.
#[derive(Debug)]
pub enum Named {
    /// It is in the registry.
    Version(Box<Version>),
    /// No version has its files yet.
    Logged(Box<Logged>),
}

/// What `log_model` has saved.
#[derive(Clone, Debug, Default)]
pub struct Logged {
    /// How users name it: its id, or `runs:/RUN/PATH` for MLflow 2.
    pub id: String,
    /// What its program calls it.
    pub title: String,
    /// The address of its files.
    pub uri: String,
    /// The id of its run; empty: it has none.
    pub run: String,
    /// Who has logged it.
    pub owner: String,
    project: Option<String>,
    created_ms: u64,
    metrics: BTreeMap<String, f64>,
}

impl Logged {
    /// The error says why it cannot be used.
    fn of(record: RecordOf<LoggedModel>) -> Result<Self> {
        let RecordOf::<LoggedModel> { id, spec, owner, created_ms, .. } = &record;
        let refuse = |why: &str| Err(ClientError::NotFound(format!("no model `{id}`: {why}")));
        match spec.upload {
            _ if spec.is_discarded || record.desired == Desired::Deleted => {
                return refuse("it was deleted");
            }
            Upload::Pending => return refuse("its program has not saved all of its files"),
            Upload::Failed => return refuse("its program could not save it"),
            Upload::Ready => {}
        }
        let metrics = logged_model::latest(&spec.metrics, |it| &it.name).into_iter();
        let metrics = metrics.map(|(name, it)| (name.clone(), it.measured.value.0));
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

    /// A folder among the artifacts of a run.
    fn in_run(run: &Run, path: &str) -> Self {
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

    /// The name of the version that gets its files.
    pub fn name(&self) -> Name {
        name_for(self.id.trim_start_matches("runs:/"))
    }

    fn about(&self) -> About {
        let (uri, run, metrics) = (self.uri.clone(), self.run.clone(), self.metrics.clone());
        About { description: self.title.clone(), uri, run, metrics, ..About::default() }
    }

    /// How lists show it: as a version without a number.
    pub fn listed(&self) -> Version {
        let files = Some(Files::default());
        let spec = ModelSpec { files, about: self.about(), ..ModelSpec::default() };
        let version = Version::of(self.id.clone(), self.name(), spec, ModelStatus::default());
        Version { owner: self.owner.clone(), created_ms: self.created_ms, ..version }
    }
}

/// What a version is, in a few words: its algorithm, its containers, or where its files come from.
pub fn kind_of(version: &Version) -> String {
    let (flat, spec) = (model::flat(version), &version.spec);
    let variable = |name| flat.fact.program.as_ref()?.environment.get(name).map(String::as_str);
    // A version that was registered from another one has no address of its own.
    let is_logged = spec.about.uri.starts_with("mlflow-artifacts:")
        || variable("COHORT_IMAGE") == Some("mlflow");
    // The job of a library has this variable, and names its algorithm in a tag.
    let library = variable("COHORT_SEED").and(version.tags.get("algorithm"));
    match (&flat.fact.chain, library) {
        (Some(chain), _) => chain.to_string(),
        _ if !flat.algorithm.is_empty() => flat.algorithm.clone(),
        (_, Some(library)) => library.clone(),
        _ if is_logged => "mlflow".into(),
        _ if spec.source.is_some() => "files from S3".into(),
        _ if flat.fact.key.is_empty() => "no files".into(),
        _ if spec.job.is_some() => "files of a command".into(),
        _ => "files".into(),
    }
}

/// Whether a text is one of MLflow's addresses of models.
pub fn is_address(text: &str) -> bool {
    text.starts_with("models:/") || text.starts_with("runs:/")
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// The model that a text means: `NAME`, `NAME:VERSION` or `NAME@ALIAS`; else a logged model by its id, or what a job or
    /// run has made; or `models:/…` or `runs:/…`, as for MLflow. `note` is told what the user should know about the choice.
    pub async fn model(&self, text: &str, note: &(dyn Fn(String) + Sync)) -> Result<Named> {
        let text = match text.strip_prefix("models:/").map(|it| it.trim_end_matches('/')) {
            Some(path) if !is_logged_id(path) => {
                return Ok(Named::Version(self.in_registry(path).await?.into()));
            }
            other => other.unwrap_or(text),
        };
        if let Some(path) = text.strip_prefix("runs:/") {
            let (id, title) = path.split_once('/').unwrap_or((path, ""));
            let (run, title) = (self.run(&format!("@{id}")).await?, title.trim_end_matches('/'));
            let mut all = self.logged_by(&run).await?;
            all.retain(|it| title.is_empty() || it.title == title);
            return match choose(text, all, note)? {
                Some(logged) => self.or_its_version(logged).await,
                None => Err(ClientError::NotFound(format!(
                    "no model `{text}`: the run has logged no such model; `cluster models` lists all"
                ))),
            };
        }
        let record = match is_logged_id(text) {
            true => self.record::<LoggedModel>(text).await.optional()?,
            false => None,
        };
        let unusable = match record.map(Logged::of) {
            Some(Ok(logged)) => return self.or_its_version(logged).await,
            other => other.and_then(Result::err),
        };
        match self.version(text).await {
            Ok(version) => {
                if let Some((_, newer)) = self.logged_since(text, Some(&version)).await {
                    note(format!(
                        "`{text}` means `{}`, but the job `{text}` has logged `{}` since: name that to use it",
                        version.id, newer.id
                    ));
                }
                Ok(Named::Version(version.into()))
            }
            Err(missing @ (ClientError::NotFound(_) | ClientError::Invalid(_))) => {
                self.of_run(text, note).await?.ok_or(unusable.unwrap_or(missing))
            }
            Err(error) => Err(error),
        }
    }

    /// The version that `NAME:VERSION` or `NAME@ALIAS` means, or the newest one of `NAME`.
    pub async fn version(&self, text: &str) -> Result<Version> {
        let missing = match self.record::<Model>(text).await {
            Err(ClientError::NotFound(missing)) if text.find('@') <= Some(0) => missing,
            found => return found,
        };
        let id = text.parse::<ModelId>().map_err(|it| ClientError::Invalid(it.to_string()))?;
        let all = Vec::from_iter(self.models(Some(&id.name)).await?.into_iter().map(|it| it.id));
        Err(ClientError::NotFound(match id.version.filter(|_| !all.is_empty()) {
            Some(number) => {
                format!(
                    "model `{}` has no version {number}, there are: {}",
                    id.name,
                    all.join(", ")
                )
            }
            None => missing,
        }))
    }

    /// The version with the files of a model. That of a logged model may still be imported.
    pub async fn version_of(&self, model: Named) -> Result<Version> {
        let logged = match model {
            Named::Version(version) => return Ok(*version),
            Named::Logged(logged) => logged,
        };
        let spec = ModelSpec { is_registered: true, about: logged.about(), ..ModelSpec::default() };
        let client = logged.project.as_ref().map_or_else(|| self.clone(), |it| self.in_project(it));
        client.applied::<Model>(Apply::new(KIND_MODEL, logged.name(), json!(spec))).await
    }

    /// The logged models whose files are in none of these versions, the oldest first.
    pub async fn logged_besides(&self, versions: &[Version]) -> Result<Vec<Logged>> {
        let known = BTreeSet::from_iter(versions.iter().map(model::uri));
        let all = self.records(KIND_LOGGED_MODEL, Vec::new()).await?.into_iter();
        Ok(all.flat_map(Logged::of).filter(|it| !known.contains(it.uri.as_str())).collect())
    }

    /// The id of the newest job with this name and the last model that it has logged, if that is newer than `version`.
    pub async fn logged_since(
        &self,
        name: &str,
        version: Option<&Version>,
    ) -> Option<(String, Logged)> {
        name.parse::<Name>().ok()?;
        let run = self.run(name).await.ok().filter(|run| run.phase == Phase::Succeeded)?;
        run.workload.as_ref().filter(|(_, status)| status.model_version.is_none())?;
        let last = self.logged_by(&run).await.ok()?.pop()?;
        version.is_none_or(|it| it.created_ms < last.created_ms).then_some((run.id, last))
    }

    /// `path`: `TITLE@ALIAS`, or `TITLE/` with a number, a stage or `latest`.
    async fn in_registry(&self, path: &str) -> Result<Version> {
        let Some((title, wanted)) = path.split_once('/').or(path.rsplit_once('@')) else {
            return Err(ClientError::Invalid(format!(
                "found `models:/{path}`, expected models:/ID, models:/NAME/VERSION or models:/NAME@ALIAS"
            )));
        };
        // The versions of a job have no group.
        let name = self.group(title).await?.map_or(title.to_owned(), |it| it.name.to_string());
        if wanted.eq_ignore_ascii_case("latest") {
            return self.version(&name).await;
        }
        if !path.contains('/') {
            return self.version(&format!("{name}@{wanted}")).await;
        }
        if wanted.parse::<u32>().is_ok() {
            return self.version(&format!("{name}:{wanted}")).await;
        }
        let all = self.models(Some(&self.version(&name).await?.name)).await?;
        let found = all.into_iter().rfind(|it| it.spec.about.stage.eq_ignore_ascii_case(wanted));
        found.ok_or_else(|| {
            ClientError::NotFound(format!("model `{name}` has no version in the stage `{wanted}`"))
        })
    }

    /// What the job or run with this name, id or title has made.
    async fn of_run(&self, text: &str, note: &(dyn Fn(String) + Sync)) -> Result<Option<Named>> {
        // The name of a group only means its versions, which may need approval.
        if let Ok(name) = model::name_in(text)
            && (name.as_str() != text || self.group_of(&name).await?.is_some())
        {
            return Ok(None);
        }
        let run = match self.run(text).await {
            Err(ClientError::NotFound(_) | ClientError::Invalid(_) | ClientError::Denied(_)) => {
                return Ok(None);
            }
            found => found?,
        };
        if let Some((spec, status)) = &run.workload
            && let Some(number) = status.model_version
        {
            let version = self.record::<Model>(&format!("{}:{number}", spec.name())).await;
            return Ok(version.optional()?.map(|it| Named::Version(it.into())));
        }
        let mut all = self.logged_by(&run).await?;
        if all.is_empty() {
            let filter = vec![Condition::new(PARENT_FIELD, Operator::Equal, run.id.as_str())];
            let mut nested = self.runs(&Query { filter, ..Query::default() }).await?.0;
            // Anybody can name a parent.
            nested.retain(|it| it.user == run.user && it.phase == Phase::Succeeded);
            for nested in &nested {
                all.extend(self.logged_by(nested).await?);
            }
        }
        if !all.is_empty() && run.phase != Phase::Succeeded {
            return Err(ClientError::NotFound(format!(
                "no model `{text}`: its run has not succeeded ({}); to use what it has logged, name that: {}",
                run.phase,
                choices(&all)
            )));
        }
        match choose(text, all, note)? {
            Some(logged) => self.or_its_version(logged).await.map(Some),
            None if run.workload.is_some() => Ok(None),
            None => Err(ClientError::NotFound(format!(
                "no model `{text}`: that is a run which has logged none with `log_model`"
            ))),
        }
    }

    /// The usable models that a run has logged, the oldest first.
    async fn logged_by(&self, run: &Run) -> Result<Vec<Logged>> {
        let mut all: Vec<Logged> = Vec::new();
        for link in &run.tracking.models {
            if link.step.is_some() && all.iter().all(|known| known.id != link.model) {
                let found = self.record::<LoggedModel>(&link.model).await.optional()?;
                all.extend(found.and_then(|it| Logged::of(it).ok()));
            }
        }
        all.sort_by_key(|it| it.created_ms);
        let history = run.tags.get(HISTORY_TAG).filter(|_| run.tracking.models.is_empty());
        let history: Vec<Value> =
            history.and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
        for path in history.iter().filter_map(|it| it["artifact_path"].as_str()) {
            all.retain(|known| known.title != path);
            all.push(Logged::in_run(run, path));
        }
        Ok(all)
    }

    /// If a version has its files, it means that, so that the decisions about the version hold.
    async fn or_its_version(&self, logged: Logged) -> Result<Named> {
        let filter = vec![Condition::new("uri", Operator::Equal, logged.uri.as_str())];
        let is_copy = |it: &Version| {
            it.spec.files.is_none()
                && it.desired != Desired::Deleted
                && !matches!(model::state(it), State::Failed(_))
        };
        let found = self.records::<Version>(KIND_MODEL, filter).await?.into_iter().rfind(is_copy);
        Ok(found.map_or_else(|| Named::Logged(logged.into()), |it| Named::Version(it.into())))
    }
}

fn is_logged_id(text: &str) -> bool {
    text.strip_prefix("m-").is_some_and(run::is_id)
}

/// The model that `text` means among `all`. A run that logs one name again and again means the last one, as for MLflow.
fn choose(text: &str, mut all: Vec<Logged>, note: &dyn Fn(String)) -> Result<Option<Logged>> {
    if !all.iter().all(|it| (&it.run, &it.title) == (&all[0].run, &all[0].title)) {
        return Err(ClientError::Conflict(format!(
            "`{text}` has logged {} models, so name one: {}",
            all.len(),
            choices(&all)
        )));
    }
    if let [_, .., last] = &all[..] {
        note(format!("`{text}` has logged {} models; using the last, `{}`", all.len(), last.id));
    }
    Ok(all.pop())
}

fn choices(all: &[Logged]) -> String {
    let newest = all.iter().rev().take(CHOICES_MAX);
    let shown = newest.map(|it| format!("{} (`{}`)", it.id, it.title.escape_debug()));
    Vec::from_iter(shown.chain((all.len() > CHOICES_MAX).then(|| "…".to_owned()))).join(", ")
}
