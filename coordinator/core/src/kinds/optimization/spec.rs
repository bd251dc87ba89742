//! What an optimisation does, and the command that does it.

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

use crate::kinds::model::{Files, Source};
use crate::text::clip;

/// The only built-in algorithm whose models can be optimised.
const IMAGES: &str = "image-classification";
/// The channel with the data.
const DATA: &str = "data";
/// Fewest and most requests with which a model is verified.
const ROWS: (u32, u32) = (20, 100_000);
/// Most numbers in a random input.
const NUMBERS_MAX: u64 = 1 << 26;

/// What an optimisation does.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OptimizationSpec {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. The record has the version that this meant when it was created.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub model: String,
    /// The group that gets the result as its next version; absent: that of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Name>,
    /// In the place of these two, for a compilation job of SageMaker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compilation: Option<Compilation>,
    /// The address of the requests with which it is verified.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(serialize_with = "api::spec::address::read")]
    pub data: String,
    /// The column, key or array with the labels.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// Whether CSV begins with names; absent: if there are names above numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub header: Option<bool>,
    /// The type of the requests; absent: by the names of the files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// The type that the answers should have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept: Option<String>,
    /// Whether it computes in int8.
    pub int8: bool,
    /// What the result must achieve.
    pub demands: Demands,
    /// What its command needs; absent: what a replica of the model needs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<TaskResources>,
    /// It is stopped when it reaches one of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<Limit, Span>,
}

/// A model that is in no group: it comes from an archive, and goes to one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Compilation {
    /// The request `CreateCompilationJob`.
    pub request: Value,
    /// The archive, as the container of a model.
    pub source: Source,
    /// Without data, it is verified with random inputs of these shapes.
    pub shapes: Vec<Vec<u64>>,
    /// How the address of the data selects objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub selection: Option<Selection>,
    /// The address of the result.
    #[serde(serialize_with = "api::spec::address::written")]
    pub output: String,
}

/// What an optimised model must achieve. A record has all of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Demands {
    /// Most requests that are taken from the data.
    pub rows: Option<u32>,
    /// How much a number of an answer may differ, as a share of its range.
    pub tolerance: Option<f64>,
    /// The share of the answers that must be the same.
    pub agreement: Option<f64>,
    /// How much accuracy may be lost, or by which share the error of a regression may grow.
    pub accuracy_loss: Option<f64>,
    /// How many times as fast a single request must be.
    pub speedup: Option<f64>,
}

impl Demands {
    /// With the defaults for what is absent.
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

    /// Each with the name of its option and its range.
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
    /// Refuses what cannot work, whatever the model and the data are.
    ///
    /// # Errors
    /// Says what was found and expected.
    pub fn check(&self) -> Result<(), String> {
        for (name, found, (least, most)) in self.demands.options() {
            if !(least..=most).contains(&found) {
                return Err(format!("`{name}` is {found}, expected {least} to {most}"));
            }
        }
        let shapes = self.compilation.as_ref().map_or(&[][..], |it| &it.shapes);
        let numbers =
            |shape: &Vec<u64>| shape.iter().fold(1_u64, |all, it| all.saturating_mul(*it));
        if let Some(shape) = shapes.iter().find(|it| !(1..=NUMBERS_MAX).contains(&numbers(it))) {
            let shape = clip(&format!("{shape:?}"));
            return Err(format!("found the shape {shape}, expected 1 to {NUMBERS_MAX} numbers"));
        }
        let types = [&self.content_type, &self.accept].into_iter().flatten();
        let is_plain = |text: &String| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        let problems = [
            (self.data.is_empty() && shapes.is_empty(), "expected data to verify it with"),
            (self.data.is_empty() && self.int8, "int8 needs data to verify it with"),
            (self.data.is_empty() && self.label.is_some(), "a label needs data"),
            (
                self.label.is_none() && self.demands.accuracy_loss.is_some(),
                "`accuracy-loss` needs a `label`",
            ),
            (!types.into_iter().all(is_plain), "a content type must consist of ASCII characters"),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(is_there, _)| *is_there) {
            return Err(problem.to_owned());
        }
        self.resources.iter().try_for_each(TaskResources::validate).map_err(|e| e.to_string())
    }

    /// The command that does the work (`python/cohort/optimize`), with all that a replica of the model has.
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

/// Why a model cannot be optimised, if that is known without its files.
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

/// The files that a command has saved, with the program that serves them.
pub(super) fn result(command: &CommandSpec, saved: ModelFact) -> Files {
    let own = || CommandSpec::of_module(command.name.clone(), NETWORK_MODULE, [""; 0]);
    let former = command.model.as_ref().and_then(|given| given.fact.program.clone());
    let program = Some(former.unwrap_or_else(|| Box::new(own())));
    Files { algorithm: String::new(), fact: ModelFact { program, ..saved } }
}
