//! The specification of a model optimisation, and the command built from it.

mod error;

use std::collections::BTreeMap;

use api::ids::Name;
use api::protocol::events::ModelFact;
use api::resources::TaskResources;
use api::spec::buckets::{Form, Output, SAVED_OUTPUT, Selection, When};
use api::spec::command::{CommandSpec, GivenModel, NETWORK_MODULE};
use api::spec::limit::Limit;
use api::units::Span;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::OptimizationSpecError;
use crate::kinds::model::{Files, Source};
use crate::text::clip;

/// The only built-in algorithm whose models can be optimised.
const IMAGES: &str = "image-classification";
/// The channel that holds the verification data.
const DATA: &str = "data";
/// The minimum and maximum number of requests used to verify a model.
const ROWS: (u32, u32) = (20, 100_000);
/// Maximum number of elements in a random input.
const NUMBERS_MAX: u64 = 1 << 26;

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
    /// Whether CSV data has a header row. `None` assumes one if there are names above numbers.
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
    pub demands: Demands,
    /// The command's resources. `None` uses those of one replica of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<TaskResources>,
    /// Time limits. The command is stopped when it reaches any of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<Limit, Span>,
}

/// A SageMaker compilation job, which reads and writes model archives instead of registry versions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compilation {
    /// The original `CreateCompilationJob` request.
    pub request: Value,
    /// The input archive, described as a model container.
    pub source: Source,
    /// The shapes of the random inputs used for verification when there is no data.
    pub shapes: Vec<Vec<u64>>,
    /// How the data URI selects objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection: Option<Selection>,
    /// The URI of the output archive.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
}

/// The criteria that an optimised model must meet. In a stored record, all fields are set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Demands {
    /// Maximum number of requests taken from the data.
    pub rows: Option<u32>,
    /// How much a number in a response may differ, as a fraction of its range.
    pub tolerance: Option<f64>,
    /// The fraction of responses that must match.
    pub agreement: Option<f64>,
    /// How much accuracy may be lost, or by which share the error of a regression may grow.
    pub accuracy_loss: Option<f64>,
    /// The minimum speedup for a single request.
    pub speedup: Option<f64>,
}

impl Demands {
    /// Fills unset criteria with their defaults.
    pub(super) fn filled(self, is_int8: bool) -> Self {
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
        let all = [
            ("rows", self.rows.map(f64::from), (ROWS.0.into(), ROWS.1.into())),
            ("tolerance", self.tolerance, (0.0, 1.0)),
            ("agreement", self.agreement, (0.0, 1.0)),
            ("accuracy-loss", self.accuracy_loss, (0.0, 1.0)),
            ("speedup", self.speedup, (0.0, 1e6)),
        ];
        all.into_iter().filter_map(|(name, value, range)| Some((name, value?, range)))
    }
}

impl OptimizationSpec {
    /// Validates everything that does not depend on the model or the data.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn check(&self) -> Result<(), OptimizationSpecError> {
        for (name, found, (least, most)) in self.demands.options() {
            if !(least..=most).contains(&found) {
                return Err(OptimizationSpecError::OptionOutOfRange {
                    name,
                    value: found,
                    min: least,
                    max: most,
                });
            }
        }

        let shapes = self.compilation.as_ref().map_or(&[][..], |it| &it.shapes);
        let numbers =
            |shape: &Vec<u64>| shape.iter().fold(1_u64, |all, it| all.saturating_mul(*it));
        if let Some(shape) = shapes.iter().find(|it| !(1..=NUMBERS_MAX).contains(&numbers(it))) {
            let shape = clip(&format!("{shape:?}"));
            return Err(OptimizationSpecError::InvalidShape { shape });
        }

        let types = [&self.content_type, &self.accept].into_iter().flatten();
        let is_plain = |text: &String| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        let problems = [
            (self.data.is_empty() && shapes.is_empty(), OptimizationSpecError::MissingData),
            (self.data.is_empty() && self.int8, OptimizationSpecError::Int8WithoutData),
            (self.data.is_empty() && self.label.is_some(), OptimizationSpecError::LabelWithoutData),
            (
                self.label.is_none() && self.demands.accuracy_loss.is_some(),
                OptimizationSpecError::AccuracyLossWithoutLabel,
            ),
            (!types.into_iter().all(is_plain), OptimizationSpecError::NonAsciiContentType),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(is_there, _)| *is_there) {
            return Err(problem);
        }

        Ok(self.resources.iter().try_for_each(TaskResources::validate)?)
    }

    /// Builds the command that runs `python/cohort/optimize` with the same setup as a replica of
    /// the model.
    pub(super) fn command(&self, name: &Name, files: &Files) -> CommandSpec {
        let archive = self.compilation.as_ref();
        let texts = [
            ("to", Some("$CLUSTER_MODEL_DIR".to_owned())),
            ("archive", archive.map(|_| "$CLUSTER_OUTPUT_DIR".to_owned())),
            ("data", (!self.data.is_empty()).then(|| "$CLUSTER_DATA_DATA".to_owned())),
            ("shapes", archive.map(|it| json!(it.shapes).to_string())),
            ("label", self.label.clone()),
            ("header", self.header.map(|has| if has { "yes" } else { "no" }.to_owned())),
            ("content-type", self.content_type.clone()),
            ("accept", self.accept.clone()),
        ];
        let texts =
            texts.into_iter().filter_map(|(name, text)| Some(format!("--{name}={}", text?)));

        let demands = self.demands.filled(self.int8).options();
        let demands = demands.map(|(name, value, _)| format!("--{name}={value}"));
        let is_built_in = files.fact.program.is_none();
        let flags = [("--int8", self.int8), ("--built-in", is_built_in)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(it, _)| it.to_owned());

        let own =
            CommandSpec::of_module(name.clone(), "optimize", texts.chain(demands).chain(flags));
        let served = files.fact.program.as_deref().unwrap_or(&own).clone();

        let output = archive.map(|it| Output {
            folder: SAVED_OUTPUT.to_owned(),
            uri: it.output.clone(),
            form: Form::Archive,
            when: When::AtEnd,
        });
        let data = (!self.data.is_empty()).then(|| (DATA.to_owned(), self.data.clone()));
        let selection = archive.and_then(|it| Some((DATA.to_owned(), it.selection.clone()?)));
        let id = Some(self.model.clone()).filter(|id| !id.is_empty());

        CommandSpec {
            name: own.name,
            argv: own.argv,
            channels: data.into_iter().collect(),
            selections: selection.into_iter().collect(),
            outputs: output.into_iter().collect(),
            limits: self.limits.clone(),
            resources: self.resources.clone().unwrap_or(served.resources.clone()),
            model: Some(Box::new(GivenModel { id, fact: files.fact.clone() })),
            ..served
        }
    }
}

/// Returns why a model cannot be optimised, if that is known without reading its files.
pub(super) fn obstacle(Files { algorithm, fact }: &Files) -> Option<String> {
    let Some(program) = &fact.program else {
        let text =
            format!("it is a model of `{algorithm}`, expected one of `{IMAGES}` or of a program");
        return (algorithm != IMAGES).then_some(text);
    };

    let all = [
        (fact.chain.is_some(), "it has several containers: optimise each of their models"),
        (fact.many.is_some(), "it stands for many models: optimise each of them"),
        (program.module().is_some(), "it is optimised already"),
        (
            program.image.is_some() || !program.argv.is_empty(),
            "a server of its own answers for it, expected Python functions such as model_fn",
        ),
    ];
    all.into_iter().find(|(is_there, _)| *is_there).map(|(_, text)| text.to_owned())
}

/// Pairs the files that the command saved with the program that serves them.
pub(super) fn result(command: &CommandSpec, saved: ModelFact) -> Files {
    let own = || CommandSpec::of_module(command.name.clone(), NETWORK_MODULE, [""; 0]);
    let former = command.model.as_ref().and_then(|given| given.fact.program.clone());
    let program = Some(former.unwrap_or_else(|| Box::new(own())));
    Files { algorithm: String::new(), fact: ModelFact { program, ..saved } }
}
