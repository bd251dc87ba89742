//! The catalogue of pretrained models: the built-in `catalogue.toml` plus the administrator's file.
//! All frontends share it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, LazyLock};

use api::document::{self, closest_name, unknown_name_message};
use axum::{Json, Router};
use coordinator_core::permissions::is_built_in;
use serde::{Deserialize, Serialize};

use crate::instances;

/// The URL path at which a coordinator serves its catalogue.
pub const PATH: &str = "/catalogue.json";
/// The URI scheme with which the CLI refers to a catalogue model.
pub const SCHEME: &str = "catalogue://";
/// The task of the language models that can be fine-tuned.
pub(crate) const TEXT_GENERATION_TASK: &str = "text-generation";
/// The algorithm that fine-tunes text and image classifiers.
pub(crate) const CLASSIFIER_ALGORITHM: &str = "pretrained-classifier";
const FINE_TUNABLE_TASKS: [&str; 3] =
    [TEXT_GENERATION_TASK, "text-classification", "image-classification"];

static BUILT_IN: LazyLock<BuiltInCatalogue> =
    LazyLock::new(|| toml::from_str(include_str!("catalogue.toml")).expect("a test reads it"));

#[derive(Deserialize)]
struct BuiltInCatalogue {
    entry: Vec<CatalogueEntry>,
    /// The default example request for each task.
    example: BTreeMap<String, ExampleRequest>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CustomCatalogue {
    #[serde(default)]
    entry: Vec<CatalogueEntry>,
}

/// A pretrained model. docs/reference/catalogue.md describes the fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs)]
pub struct CatalogueEntry {
    pub id: String,
    /// `ORG/NAME` on the Hugging Face Hub.
    pub model: String,
    pub task: String,
    pub licence: String,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub example: ExampleRequest,
    /// False if the model must be fine-tuned before it is useful.
    #[serde(default = "default_deploy")]
    pub deploy: bool,
    #[serde(default)]
    pub fine_tune: bool,
    #[serde(default)]
    pub gated: bool,
    #[serde(default)]
    pub tested: bool,
    #[serde(default = "default_instance_type")]
    pub instance_type: String,
    /// Whether the SDK's endpoints use TGI's format although the id would select DJL's. Not sent to
    /// clients, since those of earlier releases reject unknown fields.
    #[serde(default, skip_serializing)]
    pub tgi_format: bool,
}

/// An example inference request.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExampleRequest {
    /// The request's content type.
    pub content_type: String,
    /// The request body. As with `curl`, a leading `@` names a file.
    pub body: String,
}

fn default_deploy() -> bool {
    true
}

fn default_instance_type() -> String {
    instances::UNIVERSAL_INSTANCE_TYPE.into()
}

/// Returns the error message for deploying a model whose [`CatalogueEntry::deploy`] is false.
pub fn untrained_model_message(model: &str) -> String {
    format!(
        "`{model}` has no trained classes yet, so its predictions would be random: fine-tune it first"
    )
}

/// Shortens an id of the form `framework-task-name` to `name`, for use as a job or endpoint name.
pub fn short_name(id: &str) -> String {
    id.splitn(3, '-').last().unwrap_or_default().to_lowercase()
}

impl CatalogueEntry {
    fn validation_error(&self) -> Option<String> {
        let Self { id, model, task, .. } = self;
        let tasks = Vec::from_iter(BUILT_IN.example.keys().map(String::as_str));
        let is_valid_segment =
            |it: &str| !it.is_empty() && it.chars().all(|it| it.is_ascii_alphanumeric());

        Some(if !id.split('-').all(is_valid_segment) || id.len() > 63 {
            "expected an id of at most 63 letters, digits and single hyphens".into()
        } else if !tasks.contains(&task.as_str()) {
            unknown_name_message("task", task, &tasks)
        } else if !is_built_in(&format!("s3://cohort/built-in/hub/{task}/{model}/model.tar.gz")) {
            format!("found the model {model:?}, expected ORG/NAME, as on the hub")
        } else if self.fine_tune && !FINE_TUNABLE_TASKS.contains(&task.as_str()) {
            format!(
                "fine_tune is not available for {task}, only for {}",
                FINE_TUNABLE_TASKS.join(", ")
            )
        } else if !instances::type_names().any(|it| it == self.instance_type) {
            format!(
                "found instance_type {:?}, expected a type such as ml.g5.xlarge",
                self.instance_type
            )
        } else if !self.deploy && !self.fine_tune {
            "it can be neither deployed nor fine-tuned: set deploy or fine_tune to true".into()
        } else {
            return None;
        })
    }

    /// Returns short labels for what users should know before choosing this model.
    pub fn badges(&self) -> Vec<&'static str> {
        let conditions = [
            (self.fine_tune && self.deploy, "can be fine-tuned"),
            (!self.deploy, "must be fine-tuned"),
            (self.gated, "gated"),
            (!self.tested, "untested"),
        ];
        conditions.into_iter().filter_map(|(applies, badge)| applies.then_some(badge)).collect()
    }

    /// Returns a notice for those who use the model, if it is untested.
    pub fn untested_notice(&self) -> Option<String> {
        (!self.tested).then(|| {
            format!(
                "`{}` is untested: its responses in Cohort have not been compared with those of \
                 its own library",
                self.id
            )
        })
    }

    /// Returns the shell commands that deploy the model and send its example request.
    pub fn example_commands(&self, shell_quote: impl Fn(&str) -> String) -> String {
        let id = &self.id;
        let ExampleRequest { content_type, body } = &self.example;
        let model =
            if self.deploy { format!("{SCHEME}{id}") } else { self.fine_tuned_model_name() };
        let header = shell_quote(&format!("Content-Type: {content_type}"));
        let body = shell_quote(body);
        format!("cluster deploy {model}\ncurl -H {header} --data-binary {body} URL")
    }

    fn fine_tuned_model_name(&self) -> String {
        format!("my-{}", short_name(&self.id))
    }

    /// Returns a job file that fine-tunes the model, if it supports fine-tuning.
    pub fn fine_tune_job_file(&self) -> Option<String> {
        let name = self.fine_tuned_model_name();
        let model = &self.model;
        let classifier_settings = format!("pretrained_model = \"{model}\"\nepochs = 3");
        let lora_settings = format!(
            "lora_rank = 16\nlearning_rate = 0.0005\n\n[model]\nfrom = \"hf://{model}\"\n\n\
             [batch]\nglobal = 8\n\n[stop]\nmax_epochs = 3"
        );
        let text_data_hint = "Rows with `messages`, `prompt` and `completion`, or `text`";

        let (algorithm, data_hint, uri, settings) = match self.task.as_str() {
            _ if !self.fine_tune => return None,
            TEXT_GENERATION_TASK => ("transformer", text_data_hint, "train.jsonl", lora_settings),
            "text-classification" => {
                (CLASSIFIER_ALGORITHM, "Rows of class and text", "data.csv", classifier_settings)
            }
            _ => (
                CLASSIFIER_ALGORITHM,
                "A folder of images for each class",
                "images",
                classifier_settings,
            ),
        };

        Some(format!(
            "name = \"{name}\"\nalgorithm = \"{algorithm}\"\n\n[channels]\n# {data_hint}.\n\
             train = {{ uri = \"{uri}\" }}\n\n[hyperparameters]\n{settings}"
        ))
    }
}

/// All entries; cheap to clone.
#[derive(Clone, Debug)]
pub struct Catalogue(pub Arc<[CatalogueEntry]>);

impl Default for Catalogue {
    fn default() -> Self {
        Self::from_entries(BUILT_IN.entry.clone())
    }
}

impl Catalogue {
    fn from_entries(mut entries: Vec<CatalogueEntry>) -> Self {
        for entry in entries.iter_mut().filter(|it| it.example.body.is_empty()) {
            entry.example = BUILT_IN.example.get(&entry.task).cloned().unwrap_or_default();
        }
        Self(entries.into())
    }

    /// Loads the administrator's entries, and adds the built-in entries that they do not override.
    ///
    /// # Errors
    /// Fails if the file is unreadable or has an invalid entry.
    pub fn load(path: Option<&Path>) -> Result<Self, CatalogueError> {
        let Some(path) = path else { return Ok(Self::default()) };
        let origin = path.display().to_string();
        let parse_result =
            document::read_text(path).and_then(|text| document::parse(&text, &origin));
        let CustomCatalogue { entry: mut entries } =
            parse_result.map_err(CatalogueError::Document)?;

        for (index, entry) in entries.iter().enumerate() {
            let id = &entry.id;
            let is_duplicate = entries[..index].iter().any(|it| it.id.eq_ignore_ascii_case(id));
            let duplicate_error =
                is_duplicate.then(|| "an earlier entry has this id: remove one".to_owned());
            if let Some(error) = entry.validation_error().or(duplicate_error) {
                return Err(CatalogueError::InvalidEntry {
                    path: origin,
                    id: id.clone(),
                    problem: error,
                });
            }
        }

        let is_not_overridden = |built_in: &&CatalogueEntry| {
            !entries.iter().any(|it| it.id.eq_ignore_ascii_case(&built_in.id))
        };
        let built_in_entries =
            Vec::from_iter(BUILT_IN.entry.iter().filter(is_not_overridden).cloned());
        entries.extend(built_in_entries);
        Ok(Self::from_entries(entries))
    }

    /// Finds an entry by id, ignoring case.
    ///
    /// # Errors
    /// Fails if there is no such entry.
    pub fn entry(&self, id: &str) -> Result<&CatalogueEntry, CatalogueError> {
        self.0.iter().find(|it| it.id.eq_ignore_ascii_case(id)).ok_or_else(|| {
            let ids = Vec::from_iter(self.0.iter().map(|it| it.id.as_str()));
            let closest_id =
                closest_name(id, &ids).or_else(|| ids.iter().copied().find(|it| it.contains(id)));
            let advice = closest_id.map(|it| format!("did you mean `{it}`? ")).unwrap_or_default();
            let id = id.escape_debug().to_string();
            CatalogueError::UnknownEntry { id, advice }
        })
    }

    /// Returns the entries that contain every word of `text`, optionally limited to one task.
    pub fn search(&self, text: &str, task: Option<&str>) -> impl Iterator<Item = &CatalogueEntry> {
        let text = text.to_lowercase();
        self.0.iter().filter(move |candidate| {
            let CatalogueEntry { id, model, licence, description, .. } = candidate;
            let haystack =
                format!("{id} {model} {} {licence} {description}", candidate.task).to_lowercase();
            task.is_none_or(|task| candidate.task == task)
                && text.split_whitespace().all(|word| haystack.contains(word))
        })
    }

    /// Returns the tasks that have entries, sorted.
    pub fn tasks(&self) -> Vec<&str> {
        Vec::from_iter(BTreeSet::from_iter(self.0.iter().map(|it| it.task.as_str())))
    }

    /// Builds the router that serves [`PATH`]. The gateway authenticates the callers.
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
    fn built_in_entries_pass_validation() {
        for entry in Catalogue::default().0.iter() {
            assert_eq!(entry.validation_error(), None, "{}", entry.id);
        }
    }
}
