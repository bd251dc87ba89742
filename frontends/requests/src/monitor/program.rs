//! The commands that compute. Their arguments are the variables of SageMaker's containers, so one program serves both fronts.

use api::Name;
use api::spec::command::CommandSpec;
use clap::Args;
use coordinator_core::kinds::analysis::{ANALYZER, BIAS, CLARIFY, DATA, LABELS};
use coordinator_core::kinds::monitor::{BASELINE, Baseline, Subject};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::options::address;

/// What the columns of the data mean.
#[derive(Clone, Debug, Default, Args)]
pub struct Columns {
    /// The column with the true answers: its name, or its number from 0. Requests do not have it.
    #[arg(long, value_name = "COLUMN")]
    pub label: Option<String>,
    /// For bias: a column that tells groups apart, such as `sex`; with the value of the group, such as `sex=female`; or with
    /// a fraction above which it begins, such as `age=60.5`. May be repeated.
    #[arg(long, value_name = "COLUMN[=VALUE]")]
    pub facet: Vec<String>,
    /// For bias: the label that is the good outcome, or a fraction above which it is good [default: 1]. For quality: the
    /// positive one of two classes.
    #[arg(long, value_name = "VALUE")]
    pub positive: Option<String>,
    /// Where an answer has its class: a name, a position from 0, or a JMESPath expression [default: as the model says, or
    /// else a guess, which is reported].
    #[arg(long, value_name = "FIELD")]
    class: Option<String>,
    /// Where it has its score, its list of scores, or the value of a regression.
    #[arg(long, value_name = "FIELD")]
    score: Option<String>,
}

/// A program with its variables and channels.
pub struct Program(CommandSpec);

impl Program {
    /// `source`: the address of the data; absent: an analysis adds those of its window.
    pub fn new(module: &str, name: &Name, source: Option<&str>) -> Result<Self> {
        let arguments =
            ["output_path=$CLUSTER_OUTPUT_DIR", "allow_no_data=true", "never_guess_label=true"];
        let program = Self(CommandSpec::of_module(name.clone(), module, arguments));
        program.reads("dataset_source", DATA, source)
    }

    /// Sets a variable, if there is a value.
    pub fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        self.0.environment.extend(value.map(|value| (name.to_owned(), value.to_string())));
        self
    }

    /// Says where the answers of the model have their class and their score.
    pub fn finds_answers(self, columns: &Columns) -> Self {
        self.with("answer_class", columns.class.as_ref())
            .with("answer_score", columns.score.as_ref())
    }

    /// Gives a variable the path of a channel. Only arguments can name it.
    pub fn reads(mut self, variable: &str, channel: &str, uri: Option<&str>) -> Result<Self> {
        self.0.argv.push(format!("{variable}=$CLUSTER_DATA_{}", channel.to_uppercase()));
        if let Some(uri) = uri {
            self.0.channels.insert(channel.to_owned(), address(channel, uri)?);
        }
        Ok(self)
    }

    /// What runs it.
    pub fn command(self) -> CommandSpec {
        self.0
    }
}

/// A number as a number, because a column can be named by its place.
fn plain(text: &str) -> Value {
    text.parse::<serde_json::Number>().map_or_else(|_| text.into(), Value::Number)
}

impl Columns {
    /// Clarify's `analysis_config.json`.
    pub fn config(&self, methods: &[&str]) -> Result<Value> {
        if !self.facet.is_empty() && self.label.is_none() {
            return Err(Error::usage("bias needs the column with the true answers: add --label"));
        }
        let method = |name: &&str| match *name {
            "shap" => ((*name).to_owned(), json!({ "agg_method": "mean_abs" })),
            _ => ((*name).to_owned(), json!({ "methods": "all" })),
        };
        let methods: serde_json::Map<_, _> = methods.iter().map(method).collect();
        let mut config = json!({ "methods": methods });
        if let Some(label) = &self.label {
            config["label"] = plain(label);
        }
        if !self.facet.is_empty() {
            let facet = |text: &String| match text.split_once('=') {
                Some((name, of)) => {
                    json!({ "name_or_index": plain(name), "value_or_threshold": [plain(of)] })
                }
                None => json!({ "name_or_index": plain(text) }),
            };
            config["facet"] = self.facet.iter().map(facet).collect();
            config["label_values_or_threshold"] =
                json!([plain(self.positive.as_deref().unwrap_or("1"))]);
        }
        Ok(config)
    }
}

/// What computes the baseline of a monitor from `data`, and what checks a window against it. `problem`: as SageMaker names it.
pub(super) fn of_monitor(
    subject: Subject,
    name: &Name,
    data: &str,
    columns: &Columns,
    problem: Option<&str>,
) -> Result<(Baseline, Program)> {
    let refuse = |text: &str| Err(Error::usage(format!("--watch {}: {text}", subject.name())));
    match subject {
        Subject::Bias if columns.facet.is_empty() => return refuse("name the groups with --facet"),
        Subject::Quality if columns.label.is_none() => {
            return refuse("name the column with the true answers with --label");
        }
        _ if subject != Subject::Bias && !columns.facet.is_empty() => {
            return refuse("--facet is only for --watch bias");
        }
        _ if subject != Subject::Quality && problem.is_some() => {
            return refuse("--problem is only for --watch quality");
        }
        Subject::Data | Subject::Attributions if columns.positive.is_some() => {
            return refuse("--positive is only for --watch quality and --watch bias");
        }
        _ => {}
    }
    let start = |source| match subject {
        Subject::Data => Program::new(ANALYZER, name, source),
        Subject::Quality => Ok(Program::new(ANALYZER, name, source)?
            .with("analysis_type", Some("MODEL_QUALITY"))
            .with("problem_type", problem)
            .with("positive_class", columns.positive.as_ref())),
        Subject::Bias => Ok(Program::new(BIAS, name, source)?
            .with("analysis_config", Some(columns.config(&["post_training_bias"])?))),
        Subject::Attributions => Ok(Program::new(CLARIFY, name, source)?
            .with("analysis_config", Some(columns.config(&["shap"])?))
            .with("max_rows", Some(1_000))),
    };
    let start = |source| start(source).map(|program| program.finds_answers(columns));
    let is_of_analyzer = matches!(subject, Subject::Data | Subject::Quality);
    let label = columns.label.as_ref().filter(|_| is_of_analyzer);
    let command = start(Some(data))?.with("ground_truth_attribute", label).command();
    let mut check = start(None)?.reads("baseline_constraints", BASELINE, None)?;
    if subject == Subject::Data {
        check = check.reads("baseline_statistics", BASELINE, None)?;
    }
    if needs_labels(subject) {
        check = check.reads("ground_truth_source", LABELS, None)?;
    }
    Ok((Baseline { command, asks_model: subject != Subject::Data }, check))
}

/// Whether a monitor compares answers with the truth.
pub(super) fn needs_labels(subject: Subject) -> bool {
    matches!(subject, Subject::Quality | Subject::Bias)
}
