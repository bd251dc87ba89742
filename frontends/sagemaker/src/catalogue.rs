//! The catalogue of pretrained models: catalogue.toml, and the administrator's file. All fronts show the same.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use api::document::{self, nearest, unknown};
use axum::{Json, Router};
use coordinator_core::rights::is_built_in;
use serde::{Deserialize, Serialize};

use crate::instances;

/// Where a coordinator answers with its catalogue.
pub const PATH: &str = "/catalogue.json";
/// How the command line names an entry as a model.
pub const SCHEME: &str = "catalogue://";
/// The task of the language models that can be fine-tuned.
pub(crate) const GENERATION: &str = "text-generation";
/// The library that fine-tunes the others.
pub(crate) const CLASSIFIER: &str = "pretrained-classifier";
const TUNABLE: [&str; 3] = [GENERATION, "text-classification", "image-classification"];

static BUILT_IN: LazyLock<BuiltIn> =
    LazyLock::new(|| toml::from_str(include_str!("catalogue.toml")).expect("a test reads it"));

#[derive(Deserialize)]
struct BuiltIn {
    entry: Vec<Entry>,
    /// By task.
    example: BTreeMap<String, Example>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Added {
    #[serde(default)]
    entry: Vec<Entry>,
}

/// One model. docs/reference/catalogue.md describes the fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct Entry {
    pub id: String,
    /// `ORG/NAME` on the hub.
    pub model: String,
    pub task: String,
    pub licence: String,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub example: Example,
    /// False if it has no use before it is fine-tuned.
    #[serde(default = "yes")]
    pub deploy: bool,
    #[serde(default)]
    pub fine_tune: bool,
    #[serde(default)]
    pub gated: bool,
    #[serde(default)]
    pub tested: bool,
    #[serde(default = "common")]
    pub instance_type: String,
}

/// A request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Example {
    /// Its content type.
    pub content_type: String,
    /// As for `curl`, one that begins with `@` names a file.
    pub body: String,
}

fn yes() -> bool {
    true
}

fn common() -> String {
    instances::COMMON.into()
}

/// Why a model without [`Entry::deploy`] is refused.
pub fn untrained(model: &str) -> String {
    format!("`{model}` knows no classes yet, so its answers would be random: fine-tune it first")
}

/// An id without its framework and task, as a name for a job or an endpoint.
pub fn short_name(id: &str) -> String {
    id.splitn(3, '-').last().unwrap_or_default().to_lowercase()
}

impl Entry {
    fn mistake(&self) -> Option<String> {
        let Self { id, model, task, .. } = self;
        let tasks = Vec::from_iter(BUILT_IN.example.keys().map(String::as_str));
        let is_part = |it: &str| !it.is_empty() && it.chars().all(|it| it.is_ascii_alphanumeric());
        Some(if !id.split('-').all(is_part) || id.len() > 63 {
            "expected an id of at most 63 letters, digits and single hyphens".into()
        } else if !tasks.contains(&task.as_str()) {
            unknown("task", task, &tasks)
        } else if !is_built_in(&format!("s3://cohort/built-in/hub/{task}/{model}/model.tar.gz")) {
            format!("found the model {model:?}, expected ORG/NAME, as on the hub")
        } else if self.fine_tune && !TUNABLE.contains(&task.as_str()) {
            format!("fine_tune is not available for {task}, only for {}", TUNABLE.join(", "))
        } else if !instances::names().any(|it| it == self.instance_type) {
            format!(
                "found the instance_type {:?}, expected such as ml.g5.xlarge",
                self.instance_type
            )
        } else if !self.deploy && !self.fine_tune {
            "it can be neither deployed nor fine-tuned: set deploy or fine_tune to true".into()
        } else {
            return None;
        })
    }

    /// What users should know before they choose it, in a few words each.
    pub fn marks(&self) -> Vec<&'static str> {
        let all = [
            (self.fine_tune && self.deploy, "can be fine-tuned"),
            (!self.deploy, "must be fine-tuned"),
            (self.gated, "gated"),
            (!self.tested, "untested"),
        ];
        all.into_iter().filter_map(|(holds, mark)| holds.then_some(mark)).collect()
    }

    /// The commands that deploy it and send its example. `quoted`: a word for the shell.
    pub fn commands(&self, quoted: impl Fn(&str) -> String) -> String {
        let (id, Example { content_type, body }) = (&self.id, &self.example);
        let model = if self.deploy { format!("{SCHEME}{id}") } else { self.tuned_name() };
        let (header, body) = (quoted(&format!("Content-Type: {content_type}")), quoted(body));
        format!("cluster deploy {model}\ncurl -H {header} --data-binary {body} URL")
    }

    fn tuned_name(&self) -> String {
        format!("my-{}", short_name(&self.id))
    }

    /// A job file that fine-tunes it, if that is possible.
    pub fn job(&self) -> Option<String> {
        let (name, model) = (self.tuned_name(), &self.model);
        let classifier = format!("pretrained_model = \"{model}\"\nepochs = 3");
        let lora = format!(
            "lora_rank = 16\nlearning_rate = 0.0005\n\n[model]\nfrom = \"hf://{model}\"\n\n\
             [batch]\nglobal = 8\n\n[stop]\nmax_epochs = 3"
        );
        let rows = "Rows with `messages`, `prompt` and `completion`, or `text`";
        let (algorithm, data, uri, rest) = match self.task.as_str() {
            _ if !self.fine_tune => return None,
            GENERATION => ("transformer", rows, "train.jsonl", lora),
            "text-classification" => (CLASSIFIER, "Rows of class and text", "data.csv", classifier),
            _ => (CLASSIFIER, "A folder of images for each class", "images", classifier),
        };
        Some(format!(
            "name = \"{name}\"\nalgorithm = \"{algorithm}\"\n\n[channels]\n# {data}.\n\
             train = {{ uri = \"{uri}\" }}\n\n[hyperparameters]\n{rest}"
        ))
    }
}

/// All entries; cheap to clone.
#[derive(Clone, Debug)]
pub struct Catalogue(pub Arc<[Entry]>);

impl Default for Catalogue {
    fn default() -> Self {
        Self::of(BUILT_IN.entry.clone())
    }
}

impl Catalogue {
    fn of(mut entries: Vec<Entry>) -> Self {
        for entry in entries.iter_mut().filter(|it| it.example.body.is_empty()) {
            entry.example = BUILT_IN.example.get(&entry.task).cloned().unwrap_or_default();
        }
        Self(entries.into())
    }

    /// The entries of the administrator's file, and the built-in ones with other ids.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub fn load(path: Option<&Path>) -> Result<Self, CatalogueError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let origin = path.display().to_string();
        let read = document::read_text(path).and_then(|text| document::parse(&text, &origin));
        let Added { entry: mut all } = read.map_err(CatalogueError::Document)?;
        for (at, entry) in all.iter().enumerate() {
            let id = &entry.id;
            let is_twice = all[..at].iter().any(|it| it.id.eq_ignore_ascii_case(id));
            let twice = is_twice.then(|| "an earlier entry has this id: remove one".to_owned());
            if let Some(mistake) = entry.mistake().or(twice) {
                return Err(CatalogueError::InvalidEntry {
                    path: origin,
                    id: id.clone(),
                    problem: mistake,
                });
            }
        }
        let is_kept = |own: &&Entry| !all.iter().any(|it| it.id.eq_ignore_ascii_case(&own.id));
        let kept = Vec::from_iter(BUILT_IN.entry.iter().filter(is_kept).cloned());
        all.extend(kept);
        Ok(Self::of(all))
    }

    /// The entry with an id.
    ///
    /// # Errors
    /// If there is none.
    pub fn entry(&self, id: &str) -> Result<&Entry, CatalogueError> {
        self.0.iter().find(|it| it.id.eq_ignore_ascii_case(id)).ok_or_else(|| {
            let ids = Vec::from_iter(self.0.iter().map(|it| it.id.as_str()));
            let near = nearest(id, &ids).or_else(|| ids.iter().copied().find(|it| it.contains(id)));
            let advice = near.map(|it| format!("did you mean `{it}`? ")).unwrap_or_default();
            let id = id.escape_debug().to_string();
            CatalogueError::UnknownEntry { id, advice }
        })
    }

    /// The entries of a task that contain all words of a text.
    pub fn search(&self, text: &str, task: Option<&str>) -> impl Iterator<Item = &Entry> {
        let text = text.to_lowercase();
        self.0.iter().filter(move |it| {
            let Entry { id, model, licence, description, .. } = it;
            let own = format!("{id} {model} {} {licence} {description}", it.task).to_lowercase();
            task.is_none_or(|task| it.task == task)
                && text.split_whitespace().all(|word| own.contains(word))
        })
    }

    /// The tasks that have entries, sorted.
    pub fn tasks(&self) -> Vec<&str> {
        Vec::from_iter(BTreeSet::from_iter(self.0.iter().map(|it| it.task.as_str())))
    }

    /// Answers [`PATH`]. The gateway checks the callers.
    pub fn router(self) -> Router {
        Router::new().route(PATH, axum::routing::get(move || async move { Json(self.0.to_vec()) }))
    }
}

/// The model catalogue cannot be loaded, or lacks an entry.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    /// The catalogue file cannot be read or parsed.
    #[error("cluster.catalogue: {0}")]
    Document(document::DocumentError),
    /// An entry of the file is invalid or repeats an ID.
    #[error("cluster.catalogue: {path}: entry {id:?}: {problem}")]
    InvalidEntry {
        /// The file's path.
        path: String,
        /// The entry's ID.
        id: String,
        /// A description of the mistake.
        problem: String,
    },
    /// No entry has the requested ID.
    #[error("the catalogue has no entry `{id:.100}`: {advice}`cluster catalogue` lists all")]
    UnknownEntry {
        /// The requested ID, escaped.
        id: String,
        /// A suggestion of a similar ID, or an empty string.
        advice: String,
    },
}

api::error_into_message!(CatalogueError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_entries_obey_the_rules_for_added_ones() {
        for entry in Catalogue::default().0.iter() {
            assert_eq!(entry.mistake(), None, "{}", entry.id);
        }
    }
}
