//! The specification of a labeling job, and the commands built from it.

mod error;

use std::collections::BTreeSet;

use api::ids::Name;
use api::resources::TaskResources;
use api::spec::buckets::{
    ObjectSelection, OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT, SelectionRule,
    is_object_uri,
};
use api::spec::command::CommandSpec;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::LabelingSpecError;
use crate::text::quoted;

/// Maximum number of classes. The editor shows all of them at once.
const MAX_CLASSES: usize = 200;
/// Longest name of a class or of the attribute.
const MAX_NAME_BYTES: usize = 256;
/// Maximum size of the instructions, which must fit in one environment variable together with the
/// classes.
const MAX_INSTRUCTIONS_BYTES: usize = 8 << 10;
/// Maximum number of labelers per item, as in SageMaker.
const MAX_LABELERS: u32 = 9;
/// How many times the editor is restarted after a crash.
const MAX_EDITOR_RESTARTS: u32 = 2;
/// The default accuracy required of a model's labels.
pub const DEFAULT_ACCURACY: f64 = 0.95;

/// The task that labelers perform on each item.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LabelingTask {
    /// Choose one class for a text.
    TextClasses,
    /// Mark spans in a text.
    TextSpans,
    /// Choose one class for an image.
    #[default]
    ImageClasses,
    /// Draw boxes on an image.
    ImageBoxes,
    /// Choose one class for a video.
    VideoClasses,
}

/// The specification of a labeling job.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LabelingSpec {
    /// The task that labelers perform.
    pub task: LabelingTask,
    /// The URI of the input manifest or folder.
    #[serde(serialize_with = "api::spec::address::read")]
    pub data: String,
    /// The URI of the output folder. Results go to a subfolder named after the job.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
    /// The class names. A label is an index into this list.
    pub classes: Vec<String>,
    /// The key of the label in each line of the output.
    pub attribute: String,
    /// Plain text that people see above each item.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub instructions: String,
    /// Number of people who label each item.
    #[serde(rename = "people")]
    pub labelers_per_item: u32,
    /// The accuracy at which a model may label items. `None` disables active learning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<f64>,
    /// The job ends once people have labelled this many items.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub human_max: Option<u64>,
    /// The job ends once this percentage of the items is labelled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub percent_max: Option<u64>,
    /// The resources for the editor.
    pub resources: TaskResources,
    /// The `CreateLabelingJob` request that created the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl LabelingSpec {
    /// Validates everything that does not depend on the data.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn validate(&self) -> Result<(), LabelingSpecError> {
        let Self { task, classes, attribute, labelers_per_item, .. } = self;
        let is_valid_uri = |uri: &str| uri.starts_with("file:///") || is_object_uri(uri);
        if let Some(uri) = [&self.data, &self.output].into_iter().find(|uri| !is_valid_uri(uri)) {
            return Err(LabelingSpecError::InvalidUri { uri: quoted(uri) });
        }

        let has_regions = matches!(task, LabelingTask::TextSpans | LabelingTask::ImageBoxes);
        let length = self.instructions.len();
        for (label, actual, min, max) in [
            ("classes", classes.len(), if has_regions { 1 } else { 2 }, MAX_CLASSES),
            ("annotators per item", *labelers_per_item as usize, 1, MAX_LABELERS as usize),
            ("bytes of instructions", length, 0, MAX_INSTRUCTIONS_BYTES),
        ] {
            if !(min..=max).contains(&actual) {
                return Err(LabelingSpecError::CountOutOfRange {
                    quantity: label,
                    count: actual,
                    min,
                    max,
                });
            }
        }

        let is_invalid_name = |name: &&String| {
            name.trim().is_empty() || name.len() > MAX_NAME_BYTES || name.contains(char::is_control)
        };
        if let Some(name) = classes.iter().chain([attribute]).find(is_invalid_name) {
            let name = quoted(name);
            return Err(LabelingSpecError::InvalidName { name });
        }

        let mut seen_classes = BTreeSet::new();
        if let Some(name) = classes.iter().find(|name| !seen_classes.insert(name.trim())) {
            return Err(LabelingSpecError::DuplicateClass { name: quoted(name) });
        }

        if attribute == "source" || attribute.ends_with("-ref") || attribute.ends_with("-metadata")
        {
            let name = quoted(attribute);
            return Err(LabelingSpecError::ReservedAttribute { name });
        }

        if let Some(accuracy) = self.accuracy {
            if !matches!(task, LabelingTask::TextClasses | LabelingTask::ImageClasses) {
                return Err(LabelingSpecError::ActiveLearningUnsupported);
            } else if !(0.5..1.0).contains(&accuracy) {
                return Err(LabelingSpecError::AccuracyOutOfRange { accuracy });
            }
        }

        Ok(self.resources.validate()?)
    }

    /// Returns the URI of the results folder for the job with this name.
    pub fn results_uri(&self, name: &Name) -> String {
        format!("{}/{}", self.output.trim_end_matches('/'), self.title(name))
    }

    /// Returns the URI of the output manifest.
    pub fn manifest_uri(&self, name: &Name) -> String {
        format!("{}/manifests/output/output.manifest", self.results_uri(name))
    }

    /// Returns the job name as the user wrote it. SageMaker names may contain capitals.
    pub fn title<'a>(&'a self, name: &'a Name) -> &'a str {
        let requested_name = self.request.as_ref().and_then(|it| it["LabelingJobName"].as_str());
        requested_name.filter(|it| it.eq_ignore_ascii_case(name.as_str())).unwrap_or(name.as_str())
    }

    /// Builds the editor command, or the data check that precedes it. The check has no Python
    /// packages to install, so it reports data errors quickly.
    pub(super) fn build_command(&self, name: &Name, is_editor: bool) -> CommandSpec {
        let job = json!({
            "name": self.title(name), "kind": self.task, "classes": self.classes, "attribute": self.attribute,
            "people": self.labelers_per_item, "instructions": self.instructions, "accuracy": self.accuracy,
            "data": self.data, "human_max": self.human_max, "percent_max": self.percent_max,
        });

        let output_spec = |(folder, when): (&str, PublishTime)| OutputSpec {
            folder: format!("{SAVED_OUTPUT}/{folder}"),
            uri: format!("{}/{folder}", self.results_uri(name)),
            form: OutputFormat::Objects,
            when,
        };
        // Manifests are published at the end, so that nobody trains on an incomplete one.
        let outputs =
            [("manifests", PublishTime::AtEnd), ("annotations", PublishTime::Continuously)];

        let module = match (is_editor, self.accuracy) {
            (false, _) => "labeling.check",
            (true, None) => "labeling.editor",
            (true, Some(_)) => "labeling.learning",
        };
        let manifest_with_files = ObjectSelection { rule: SelectionRule::Augmented, buckets: None };
        CommandSpec {
            app: is_editor,
            retries: if is_editor { MAX_EDITOR_RESTARTS } else { 0 },
            resources: if is_editor { self.resources.clone() } else { TaskResources::default() },
            channels: [("items".to_owned(), self.data.clone())].into(),
            selections: [("items".to_owned(), manifest_with_files)].into(),
            outputs: outputs.map(output_spec).into(),
            environment: [("COHORT_LABELING".to_owned(), job.to_string())].into(),
            ..CommandSpec::from_module(name.clone(), module, [""; 0])
        }
    }
}
