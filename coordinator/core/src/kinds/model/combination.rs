//! Multi-container models whose containers are copies of other model versions, as created by
//! `cluster combine` and the `combine` pipeline step.

mod error;

use api::ids::Name;
use api::protocol::events::ModelFact;
use api::records::{Desired, KIND_MODEL};
use api::spec::model::{CONTAINERS_MAX, Chain, Member};
use serde::{Deserialize, Serialize};

pub use self::error::CombinationError;
use super::{Files, Imported, Model, State, find, flat, name_in, state};
use crate::decision::{Refusal, Weight};
use crate::kinds::task::TaskType;
use crate::kinds::{Plan, RecordOf, View};
use crate::text::quoted;

/// The task that copies the containers' files.
pub static COMBINE: TaskType<Combine, ModelFact> = TaskType::new("combine models", Weight::Heavy);
const TASK: &str = "combine";

/// The models that a version consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Combination {
    /// The containers in order, each as `MODEL` or `CONTAINER=MODEL`. The stored record pins the
    /// versions that these resolved to at creation.
    pub models: Vec<String>,
    /// See [`Chain`].
    #[serde(default)]
    pub is_direct: bool,
}

/// The input of [`COMBINE_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Combine {
    /// The name of the new model.
    pub name: Name,
    /// The new model's folder in the store.
    pub key: String,
    /// The containers, still pointing at the original models' files.
    pub chain: Chain,
}

impl Combination {
    /// Returns each container's name and model reference.
    ///
    /// # Errors
    /// Fails if there are too few or too many containers, or two have the same name.
    pub fn containers(&self) -> Result<Vec<(Name, &str)>, CombinationError> {
        let (count, mut all) = (self.models.len(), Vec::<(Name, &str)>::new());
        if !(2..=CONTAINERS_MAX).contains(&count) {
            return Err(CombinationError::ModelCount { count });
        }

        for text in &self.models {
            let (name, model) = text.split_once('=').unwrap_or((text, text));
            let name = name_in(name).map_err(|error| CombinationError::InvalidName {
                entry: quoted(text),
                source: error,
            })?;
            if all.iter().any(|(other, _)| *other == name) {
                return Err(CombinationError::DuplicateName { name, model: model.to_owned() });
            }
            all.push((name, model));
        }
        Ok(all)
    }

    /// Returns a copy in which each model reference is pinned to its current version.
    pub(super) fn resolved(&self, view: &View<'_>) -> Result<Self, Refusal> {
        let exact = |(name, model)| Ok(format!("{name}={}", find(view.records(), model)?.id));
        let all =
            self.containers().map_err(|error| Refusal::Invalid(error.to_string()))?.into_iter();
        Ok(Self { models: all.map(exact).collect::<Result<_, Refusal>>()?, ..*self })
    }

    /// Builds the container chain. Returns `None` while one of the models is still being imported.
    fn chain(&self, view: &View<'_>) -> Result<Option<Chain>, String> {
        let mut chain = Chain { is_direct: self.is_direct, containers: Vec::new() };
        for (name, id) in self.containers()? {
            let found = view.get::<RecordOf<Model>>(KIND_MODEL, id);
            let found = found.filter(|it| it.desired != Desired::Deleted);
            let found = found.ok_or_else(|| format!("model `{id}` was deleted"))?;
            match state(&found) {
                State::Importing => return Ok(None),
                State::Failed(why) => return Err(format!("model `{id}` has no files: {why}")),
                State::Ready(_) => chain.containers.push(member(&name, flat(&found))?),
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
        view: &View<'_>,
        plan: &mut Plan,
    ) -> Option<Result<Imported, String>> {
        if let Some(result) = COMBINE.result(view, TASK) {
            return Some(result.map(|fact| Imported {
                fingerprint: fact.sha256.clone(),
                files: Files { algorithm: String::new(), fact },
            }));
        }

        match self.chain(view).transpose()? {
            Ok(chain) => {
                plan.tasks.push(COMBINE.task(TASK, &Combine { name: name.clone(), key, chain }))
            }
            Err(why) => return Some(Err(why)),
        }
        None
    }
}

/// Turns a model version into a container that still points at that version's files.
///
/// # Errors
/// Returns the reason why the version cannot be a container.
pub fn member(name: &Name, model: api::records::ModelRecord) -> Result<Member, CombinationError> {
    let id = model.id().to_string();
    let why = match &model.fact {
        ModelFact { chain: Some(_), .. } => "it has several itself; name their models",
        ModelFact { program: None, .. } if model.algorithm.is_empty() => {
            "it was made in a container image, or by an older version"
        }
        _ => return Ok(Member { name: name.to_string(), from: Some(id), fact: model.fact }),
    };
    Err(CombinationError::UnsupportedModel { id, reason: why })
}
