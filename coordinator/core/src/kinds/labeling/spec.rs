//! What a labeling job asks of people, and the commands that do it.

use std::collections::BTreeSet;

use api::ids::Name;
use api::resources::TaskResources;
use api::spec::buckets::{Form, Output, Rule, SAVED_OUTPUT, Selection, When, is_object};
use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::text::quoted;

/// Most classes. The editor shows all of them at once.
const CLASSES_MAX: usize = 200;
/// Longest name of a class or of the attribute.
const NAME_BYTES_MAX: usize = 256;
/// Longest instructions. They and the classes must fit into one environment variable.
const INSTRUCTIONS_BYTES_MAX: usize = 8 << 10;
/// Most people for one item, as in SageMaker.
const PEOPLE_MAX: u32 = 9;
/// How often the editor starts again after a crash.
const CRASHES_MAX: u32 = 2;
/// The accuracy that the labels of a model must have, unless the user names one.
pub const ACCURACY: f64 = 0.95;

/// What people do with an item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TaskType {
    /// They choose one class for a text.
    TextClasses,
    /// They mark parts of a text.
    TextSpans,
    /// They choose one class for an image.
    #[default]
    ImageClasses,
    /// They draw boxes on an image.
    ImageBoxes,
    /// They choose one class for a video.
    VideoClasses,
}

/// A labeling job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LabelingSpec {
    /// What people do.
    pub task: TaskType,
    /// The address of a manifest or a folder.
    #[serde(serialize_with = "api::spec::address::read")]
    pub data: String,
    /// The address of the folder in which a folder with the job's name gets the results.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
    /// The names of the classes. A label has the index of one.
    pub classes: Vec<String>,
    /// The key of the label in each line of the output.
    pub attribute: String,
    /// Plain text that people see above each item.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub instructions: String,
    /// Number of people who label each item.
    pub people: u32,
    /// The accuracy at which a model may label items; absent: no active learning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<f64>,
    /// It ends when people have labelled so many items.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub human_max: Option<u64>,
    /// It ends when this percentage of the items is labelled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percent_max: Option<u64>,
    /// What the editor needs.
    pub resources: TaskResources,
    /// The request `CreateLabelingJob` that has created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl LabelingSpec {
    /// Refuses what cannot work, whatever the data are.
    ///
    /// # Errors
    /// Says what was found and expected.
    pub fn check(&self) -> Result<(), String> {
        let Self { task, classes, attribute, people, .. } = self;
        let is_address = |uri: &str| uri.starts_with("file:///") || is_object(uri);
        if let Some(uri) = [&self.data, &self.output].into_iter().find(|uri| !is_address(uri)) {
            return Err(format!("found {}, expected `file:///…` or `s3://…`", quoted(uri)));
        }
        let has_regions = matches!(task, TaskType::TextSpans | TaskType::ImageBoxes);
        let length = self.instructions.len();
        for (what, found, least, most) in [
            ("classes", classes.len(), if has_regions { 1 } else { 2 }, CLASSES_MAX),
            ("people for each item", *people as usize, 1, PEOPLE_MAX as usize),
            ("bytes of instructions", length, 0, INSTRUCTIONS_BYTES_MAX),
        ] {
            if !(least..=most).contains(&found) {
                return Err(format!("the number of {what} is {found}, expected {least} to {most}"));
            }
        }
        let is_unfit = |name: &&String| {
            name.trim().is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control)
        };
        if let Some(name) = classes.iter().chain([attribute]).find(is_unfit) {
            let name = quoted(name);
            return Err(format!(
                "found the name {name}, expected 1 to {NAME_BYTES_MAX} bytes in one line"
            ));
        }
        let mut seen = BTreeSet::new();
        if let Some(name) = classes.iter().find(|name| !seen.insert(name.trim())) {
            return Err(format!("found the class {} twice", quoted(name)));
        }
        if attribute == "source" || attribute.ends_with("-ref") || attribute.ends_with("-metadata")
        {
            let name = quoted(attribute);
            return Err(format!(
                "the attribute is {name}, but manifests reserve `source` and the endings `-ref` and `-metadata`"
            ));
        }
        if let Some(accuracy) = self.accuracy {
            if !matches!(task, TaskType::TextClasses | TaskType::ImageClasses) {
                return Err("active learning works only for classes of texts and images".into());
            } else if !(0.5..1.0).contains(&accuracy) {
                return Err(format!(
                    "the accuracy is {accuracy}, expected at least 0.5 and less than 1"
                ));
            }
        }
        self.resources.validate().map_err(|error| error.to_string())
    }

    /// The address of the results of the job with this name.
    pub fn folder(&self, name: &Name) -> String {
        format!("{}/{}", self.output.trim_end_matches('/'), self.title(name))
    }

    /// The address of its output manifest.
    pub fn manifest(&self, name: &Name) -> String {
        format!("{}/manifests/output/output.manifest", self.folder(name))
    }

    /// Its name as the user has written it. Those of SageMaker can have capitals.
    pub fn title<'a>(&'a self, name: &'a Name) -> &'a str {
        let given = self.request.as_ref().and_then(|it| it["LabelingJobName"].as_str());
        given.filter(|it| it.eq_ignore_ascii_case(name.as_str())).unwrap_or(name.as_str())
    }

    /// The command that runs the editor, or the one before it. That one needs no packages, so it finds mistakes in the
    /// data at once.
    pub(super) fn command(&self, name: &Name, is_editor: bool) -> CommandSpec {
        let job = json!({
            "name": self.title(name), "kind": self.task, "classes": self.classes, "attribute": self.attribute,
            "people": self.people, "instructions": self.instructions, "accuracy": self.accuracy,
            "data": self.data, "human_max": self.human_max, "percent_max": self.percent_max,
        });
        let output = |(folder, when): (&str, When)| Output {
            folder: format!("{SAVED_OUTPUT}/{folder}"),
            uri: format!("{}/{folder}", self.folder(name)),
            form: Form::Objects,
            when,
        };
        // Nobody should train on a manifest that still grows.
        let outputs = [("manifests", When::AtEnd), ("annotations", When::Continuously)];
        let module = match (is_editor, self.accuracy) {
            (false, _) => "labeling.check",
            (true, None) => "labeling.editor",
            (true, Some(_)) => "labeling.learning",
        };
        let with_files = Selection { rule: Rule::Augmented, buckets: None };
        CommandSpec {
            app: is_editor,
            retries: if is_editor { CRASHES_MAX } else { 0 },
            resources: if is_editor { self.resources.clone() } else { TaskResources::default() },
            channels: [("items".to_owned(), self.data.clone())].into(),
            selections: [("items".to_owned(), with_files)].into(),
            outputs: outputs.map(output).into(),
            environment: [("COHORT_LABELING".to_owned(), job.to_string())].into(),
            ..CommandSpec::of_module(name.clone(), module, [""; 0])
        }
    }
}
