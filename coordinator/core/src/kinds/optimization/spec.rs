//! The specification of a model optimisation, and the command built from it.

mod error;

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::events::ModelArtifact;
use api::resources::TaskResources;
use api::spec::buckets::{ObjectSelection, OutputFormat, OutputSpec, PublishTime, SAVED_OUTPUT};
use api::spec::command::{CommandSpec, InputModel, NETWORK_MODULE};
use api::spec::limit::TimeLimit;
use api::units::TimeSpan;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::OptimizationSpecError;
use crate::kinds::model::{ModelFiles, SageMakerSource};
use crate::text::truncate_for_record;

/// The only built-in algorithm whose models can be optimised.
const IMAGE_CLASSIFICATION: &str = "image-classification";
/// The channel (named data input) that holds the verification data.
const DATA_CHANNEL: &str = "data";
/// The minimum and maximum number of requests used to verify a model.
const ROW_RANGE: (u32, u32) = (20, 100_000);
/// Maximum number of elements in a random input.
const MAX_INPUT_ELEMENTS: u64 = 1 << 26;

/// The specification of a model optimisation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OptimizationSpec {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. The stored record pins the version that this
    /// resolved to at creation.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub model: String,
    /// The group that gets the result as its next version. `None` means the model's own group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Name>,
    /// Replaces `model` and `group` for a SageMaker compilation job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compilation: Option<Compilation>,
    /// The URI of the requests used for verification.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub data: String,
    /// The column, key or array with the labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// Whether CSV data has a header row. With `None`, the first row is a header if it has names in
    /// columns that otherwise hold numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The content type of the requests. `None` infers it from the file names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The content type to request for responses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept: Option<String>,
    /// Whether to quantize to int8.
    pub int8: bool,
    /// The criteria that the result must meet.
    #[serde(rename = "demands")]
    pub criteria: AcceptanceCriteria,
    /// The command's resources. `None` uses those of one replica of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<TaskResources>,
    /// Time limits. The command is stopped when it reaches any of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<TimeLimit, TimeSpan>,
}

/// A SageMaker compilation job, which reads and writes model archives instead of registry versions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compilation {
    /// The original `CreateCompilationJob` request.
    pub request: Value,
    /// The input archive, described as a model container.
    pub source: SageMakerSource,
    /// The shapes of the random inputs used for verification when there is no data.
    pub shapes: Vec<Vec<u64>>,
    /// How the data URI selects objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection: Option<ObjectSelection>,
    /// The URI of the output archive.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
}

/// The criteria that an optimised model must meet. In a stored record, all fields are set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AcceptanceCriteria {
    /// Maximum number of requests taken from the data.
    pub rows: Option<u32>,
    /// How much a number in a response may differ, as a fraction of its range.
    pub tolerance: Option<f64>,
    /// The fraction of responses that must match.
    pub agreement: Option<f64>,
    /// The maximum loss of accuracy. For regression, the maximum relative increase of the error.
    pub accuracy_loss: Option<f64>,
    /// The minimum speedup for a single request.
    pub speedup: Option<f64>,
}

impl AcceptanceCriteria {
    /// Fills unset criteria with their defaults.
    pub(super) fn with_defaults(self, is_int8: bool) -> Self {
        let (tolerance, agreement, loss) =
            if is_int8 { (0.1, 0.98, 0.01) } else { (1e-3, 1.0, 0.0) };
        Self {
            rows: self.rows.or(Some(1_000)),
            tolerance: self.tolerance.or(Some(tolerance)),
            agreement: self.agreement.or(Some(agreement)),
            accuracy_loss: self.accuracy_loss.or(Some(loss)),
            speedup: self.speedup.or(Some(1.1)),
        }
    }

    /// Returns `(option name, value, allowed range)` for each criterion that is set.
    fn options(self) -> impl Iterator<Item = (&'static str, f64, (f64, f64))> {
        let criteria = [
            ("rows", self.rows.map(f64::from), (ROW_RANGE.0.into(), ROW_RANGE.1.into())),
            ("tolerance", self.tolerance, (0.0, 1.0)),
            ("agreement", self.agreement, (0.0, 1.0)),
            ("accuracy-loss", self.accuracy_loss, (0.0, 1.0)),
            ("speedup", self.speedup, (0.0, 1e6)),
        ];
        criteria.into_iter().filter_map(|(name, value, range)| Some((name, value?, range)))
    }
}

impl OptimizationSpec {
    /// Validates everything that does not depend on the model or the data.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn validate(&self) -> Result<(), OptimizationSpecError> {
        for (name, value, (min, max)) in self.criteria.options() {
            if !(min..=max).contains(&value) {
                return Err(OptimizationSpecError::OptionOutOfRange { name, value, min, max });
            }
        }

        let shapes = self.compilation.as_ref().map_or(&[][..], |it| &it.shapes);
        let element_count =
            |shape: &Vec<u64>| shape.iter().fold(1_u64, |product, it| product.saturating_mul(*it));
        if let Some(shape) =
            shapes.iter().find(|it| !(1..=MAX_INPUT_ELEMENTS).contains(&element_count(it)))
        {
            let shape = truncate_for_record(&format!("{shape:?}"));
            return Err(OptimizationSpecError::InvalidShape { shape });
        }

        let content_types = [&self.content_type, &self.accept].into_iter().flatten();
        let is_printable_ascii =
            |text: &String| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        let problems = [
            (self.data.is_empty() && shapes.is_empty(), OptimizationSpecError::MissingData),
            (self.data.is_empty() && self.int8, OptimizationSpecError::Int8WithoutData),
            (self.data.is_empty() && self.label.is_some(), OptimizationSpecError::LabelWithoutData),
            (
                self.label.is_none() && self.criteria.accuracy_loss.is_some(),
                OptimizationSpecError::AccuracyLossWithoutLabel,
            ),
            (
                !content_types.into_iter().all(is_printable_ascii),
                OptimizationSpecError::NonAsciiContentType,
            ),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(applies, _)| *applies) {
            return Err(problem);
        }

        Ok(self.resources.iter().try_for_each(TaskResources::validate)?)
    }

    /// Builds the command that runs `python/cohort/optimize` with the same setup as a replica of
    /// the model.
    pub(super) fn build_command(&self, name: &Name, files: &ModelFiles) -> CommandSpec {
        let compilation = self.compilation.as_ref();
        let string_options = [
            ("to", Some("$CLUSTER_MODEL_DIR".to_owned())),
            ("archive", compilation.map(|_| "$CLUSTER_OUTPUT_DIR".to_owned())),
            // `CLUSTER_DATA_<CHANNEL>` is a channel's folder, and this channel is called `data`.
            ("data", (!self.data.is_empty()).then(|| "$CLUSTER_DATA_DATA".to_owned())),
            ("shapes", compilation.map(|it| json!(it.shapes).to_string())),
            ("label", self.label.clone()),
            (
                "header",
                self.header.map(|has_header| if has_header { "yes" } else { "no" }.to_owned()),
            ),
            ("content-type", self.content_type.clone()),
            ("accept", self.accept.clone()),
        ];
        let string_options = string_options
            .into_iter()
            .filter_map(|(name, text)| Some(format!("--{name}={}", text?)));

        let criteria = self.criteria.with_defaults(self.int8).options();
        let criteria = criteria.map(|(name, value, _)| format!("--{name}={value}"));
        let is_built_in = files.artifact.program.is_none();
        let flags = [("--int8", self.int8), ("--built-in", is_built_in)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(it, _)| it.to_owned());

        let optimize_command = CommandSpec::from_module(
            name.clone(),
            "optimize",
            string_options.chain(criteria).chain(flags),
        );
        let serving_command =
            files.artifact.program.as_deref().unwrap_or(&optimize_command).clone();

        let output = compilation.map(|it| OutputSpec {
            folder: SAVED_OUTPUT.to_owned(),
            uri: it.output.clone(),
            form: OutputFormat::Archive,
            when: PublishTime::AtEnd,
        });
        let data = (!self.data.is_empty()).then(|| (DATA_CHANNEL.to_owned(), self.data.clone()));
        let selection =
            compilation.and_then(|it| Some((DATA_CHANNEL.to_owned(), it.selection.clone()?)));
        let id = Some(self.model.clone()).filter(|id| !id.is_empty());

        CommandSpec {
            name: optimize_command.name,
            argv: optimize_command.argv,
            channels: data.into_iter().collect(),
            selections: selection.into_iter().collect(),
            outputs: output.into_iter().collect(),
            limits: self.limits.clone(),
            resources: self.resources.clone().unwrap_or(serving_command.resources.clone()),
            model: Some(Box::new(InputModel { id, artifact: files.artifact.clone() })),
            ..serving_command
        }
    }
}

/// Returns why a model cannot be optimised, if that is known without reading its files.
pub(super) fn unsupported_reason(
    ModelFiles { algorithm, artifact }: &ModelFiles,
) -> Option<String> {
    let Some(program) = &artifact.program else {
        let text = format!(
            "it is a model of `{algorithm}`, expected one of `{IMAGE_CLASSIFICATION}` or of a program"
        );
        return (algorithm != IMAGE_CLASSIFICATION).then_some(text);
    };

    let problems = [
        (artifact.chain.is_some(), "it has several containers: optimise each of their models"),
        (
            artifact.multi_model_uri.is_some(),
            "it is a multi-model artifact: optimise each model separately",
        ),
        (program.module().is_some(), "it is already optimised"),
        (
            program.image.is_some() || !program.argv.is_empty(),
            "it uses a custom server, expected Python functions such as model_fn",
        ),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map(|(_, text)| text.to_owned())
}

/// Pairs the files that the command saved with the program that serves them.
pub(super) fn result_files(command: &CommandSpec, saved_model: ModelArtifact) -> ModelFiles {
    let default_program =
        || CommandSpec::from_module(command.name.clone(), NETWORK_MODULE, [""; 0]);
    let original_program =
        command.model.as_ref().and_then(|input_model| input_model.artifact.program.clone());
    let program = Some(original_program.unwrap_or_else(|| Box::new(default_program())));
    let failed_check = command.model.as_ref().and_then(|it| it.artifact.failed_check_reason());
    let artifact = ModelArtifact { program, failed_check, ..saved_model };
    ModelFiles { algorithm: String::new(), artifact }
}
