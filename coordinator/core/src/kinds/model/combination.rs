//! A model whose containers are copies of other versions, as `cluster combine` and the step `combine` make it.

use api::ids::Name;
use api::protocol::events::ModelFact;
use api::records::{Desired, KIND_MODEL};
use api::spec::model::{CONTAINERS_MAX, Chain, Member};
use serde::{Deserialize, Serialize};

use super::{Files, Imported, Model, State, find, flat, name_in, state};
use crate::decision::{Refusal, Weight};
use crate::kinds::task::TaskType;
use crate::kinds::{Plan, RecordOf, View};
use crate::text::quoted;

/// Copies the files of the containers.
pub static COMBINE: TaskType<Combine, ModelFact> = TaskType::new("combine models", Weight::Heavy);
const TASK: &str = "combine";

/// The models that a version consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Combination {
    /// `MODEL` or `CONTAINER=MODEL`, in their order. The record has the versions that these meant when it was created.
    pub models: Vec<String>,
    /// See [`Chain`].
    #[serde(default)]
    pub is_direct: bool,
}

/// The input of [`COMBINE`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Combine {
    /// The name of the new model.
    pub name: Name,
    /// Its folder in the store.
    pub key: String,
    /// Its containers, still with the files of their originals.
    pub chain: Chain,
}

impl Combination {
    /// The name of each container, with its model.
    ///
    /// # Errors
    /// If there are too few or too many, or two have the same name.
    pub fn containers(&self) -> Result<Vec<(Name, &str)>, String> {
        let (count, mut all) = (self.models.len(), Vec::<(Name, &str)>::new());
        if !(2..=CONTAINERS_MAX).contains(&count) {
            return Err(format!(
                "found {count} models, expected at least 2 and at most {CONTAINERS_MAX}"
            ));
        }
        for text in &self.models {
            let (name, model) = text.split_once('=').unwrap_or((text, text));
            let name = name_in(name).map_err(|error| format!("{}: {error}", quoted(text)))?;
            if all.iter().any(|(other, _)| *other == name) {
                return Err(format!(
                    "two containers have the name `{name}`: give one its own name, as in second={model}"
                ));
            }
            all.push((name, model));
        }
        Ok(all)
    }

    /// The same with the versions that its names mean now.
    pub(super) fn resolved(&self, view: &View<'_>) -> Result<Self, Refusal> {
        let exact = |(name, model)| Ok(format!("{name}={}", find(view.records(), model)?.id));
        let all = self.containers().map_err(Refusal::Invalid)?.into_iter();
        Ok(Self { models: all.map(exact).collect::<Result<_, Refusal>>()?, ..*self })
    }

    /// `None`: one of the models is still being imported.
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

    /// Makes the files of `model` in the folder `key`. `None`: they are not there yet.
    pub(super) fn import(
        &self,
        (name, key): (&Name, String),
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

/// The container that a version becomes, still with the files of that version.
///
/// # Errors
/// Why it cannot be one.
pub fn member(name: &Name, model: api::records::ModelRecord) -> Result<Member, String> {
    let id = model.id().to_string();
    let why = match &model.fact {
        ModelFact { chain: Some(_), .. } => "it has several itself; name their models",
        ModelFact { program: None, .. } if model.algorithm.is_empty() => {
            "it was made in a container image, or by an older version"
        }
        _ => return Ok(Member { name: name.to_string(), from: Some(id), fact: model.fact }),
    };
    Err(format!("model `{id}` cannot be a container: {why}"))
}
