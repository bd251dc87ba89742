//! Multi-container models whose containers are copies of other model versions, as created by
//! `cluster combine` and the `combine` pipeline step.

mod error;

use api::ids::Name;
use api::protocol::events::ModelArtifact;
use api::records::{DesiredState, KIND_MODEL};
use api::spec::model::{ChainContainer, ContainerChain, MAX_CONTAINERS};
use serde::{Deserialize, Serialize};

pub use self::error::CombinationError;
use super::{ImportOutput, Model, ModelFiles, ModelState, find, parse_name, state, to_flat_record};
use crate::decision::{Rejection, TaskWeight};
use crate::kinds::task::TaskType;
use crate::kinds::{ReconcilePlan, ReconcileView, RecordOf};
use crate::text::quoted;

/// The task that copies the containers' files.
pub static COMBINE_TASK: TaskType<CombineInput, ModelArtifact> =
    TaskType::new("combine models", TaskWeight::Heavy);
const TASK_NAME: &str = "combine";

/// The models that a version consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelCombination {
    /// The containers in order, each as `MODEL` or `CONTAINER=MODEL`. The stored record pins the
    /// versions that these resolved to at creation.
    pub models: Vec<String>,
    /// Whether callers invoke each container directly, instead of the containers running in
    /// sequence. See [`ContainerChain`].
    #[serde(default)]
    pub is_direct: bool,
}

/// The input of [`COMBINE_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CombineInput {
    /// The name of the new model.
    pub name: Name,
    /// The new model's folder in the store.
    pub key: String,
    /// The containers, still pointing at the original models' files.
    pub chain: ContainerChain,
}

impl ModelCombination {
    /// Returns each container's name and model reference.
    ///
    /// # Errors
    /// Fails if there are too few or too many containers, or two have the same name.
    pub fn containers(&self) -> Result<Vec<(Name, &str)>, CombinationError> {
        let count = self.models.len();
        let mut containers = Vec::<(Name, &str)>::new();
        if !(2..=MAX_CONTAINERS).contains(&count) {
            return Err(CombinationError::ModelCount { count });
        }

        for entry in &self.models {
            let (name, model) = entry.split_once('=').unwrap_or((entry, entry));
            let name = parse_name(name).map_err(|error| CombinationError::InvalidName {
                entry: quoted(entry),
                source: error,
            })?;
            if containers.iter().any(|(other, _)| *other == name) {
                return Err(CombinationError::DuplicateName { name, model: model.to_owned() });
            }
            containers.push((name, model));
        }
        Ok(containers)
    }

    /// Returns a copy in which each model reference is pinned to its current version.
    pub(super) fn pin_versions(&self, view: &ReconcileView<'_>) -> Result<Self, Rejection> {
        let pin = |(name, model)| Ok(format!("{name}={}", find(view.records(), model)?.id));
        let containers =
            self.containers().map_err(|error| Rejection::Invalid(error.to_string()))?.into_iter();
        Ok(Self { models: containers.map(pin).collect::<Result<_, Rejection>>()?, ..*self })
    }

    /// Builds the container chain. Returns `None` while one of the models is still being imported.
    fn build_chain(&self, view: &ReconcileView<'_>) -> Result<Option<ContainerChain>, String> {
        let mut chain = ContainerChain { is_direct: self.is_direct, containers: Vec::new() };
        for (name, id) in self.containers()? {
            let record = view.get::<RecordOf<Model>>(KIND_MODEL, id);
            let record = record.filter(|it| it.desired_state != DesiredState::Deleted);
            let record = record.ok_or_else(|| format!("model `{id}` was deleted"))?;
            match state(&record) {
                ModelState::Importing => return Ok(None),
                ModelState::Failed(reason) => {
                    return Err(format!("model `{id}` has no files: {reason}"));
                }
                ModelState::Ready(_) => {
                    chain.containers.push(to_container(&name, to_flat_record(&record))?)
                }
            }
        }
        Ok(Some(chain))
    }

    /// Builds the combined model's files in the store folder `key`. Returns `None` until that has
    /// finished.
    pub(super) fn import(
        &self,
        name: &Name,
        key: String,
        view: &ReconcileView<'_>,
        plan: &mut ReconcilePlan,
    ) -> Option<Result<ImportOutput, String>> {
        if let Some(result) = COMBINE_TASK.result(view, TASK_NAME) {
            return Some(result.map(|artifact| ImportOutput {
                fingerprint: artifact.sha256.clone(),
                files: ModelFiles { algorithm: String::new(), artifact },
            }));
        }

        match self.build_chain(view).transpose()? {
            Ok(chain) => plan.tasks.push(
                COMBINE_TASK.task(TASK_NAME, &CombineInput { name: name.clone(), key, chain }),
            ),
            Err(reason) => return Some(Err(reason)),
        }
        None
    }
}

/// Turns a model version into a container that still points at that version's files.
///
/// # Errors
/// Returns the reason why the version cannot be a container.
pub fn to_container(
    name: &Name,
    model: api::records::ModelRecord,
) -> Result<ChainContainer, CombinationError> {
    let id = model.id().to_string();
    let reason = match &model.fact {
        ModelArtifact { chain: Some(_), .. } => {
            "it already has several containers; specify their models instead"
        }
        ModelArtifact { program: None, .. } if model.algorithm.is_empty() => {
            "it was created in a container image, or by an older version"
        }
        _ => {
            return Ok(ChainContainer {
                name: name.to_string(),
                source_version: Some(id),
                artifact: model.fact,
            });
        }
    };
    Err(CombinationError::UnsupportedModel { id, reason })
}
