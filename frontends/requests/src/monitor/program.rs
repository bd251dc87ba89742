//! Builds the commands that run monitoring analyses. They take the same variables as SageMaker's
//! containers, so one implementation serves both the native and the SageMaker frontend.

use api::Name;
use api::spec::command::CommandSpec;
use clap::Args;
use coordinator_core::kinds::analysis::{
    ANALYZER_MODULE, BIAS_MODULE, CLARIFY_MODULE, DATA_CHANNEL, LABELS_CHANNEL,
};
use coordinator_core::kinds::monitor::{BASELINE_CHANNEL, BaselineSpec, MonitorSubject};
use serde_json::{Value, json};

use crate::error::{RequestError, Result};
use crate::options::absolute_uri;

/// The roles of the data's columns.
#[derive(Clone, Debug, Default, Args)]
pub struct ColumnArgs {
    /// The ground truth column: its name or 0-based index. Requests do not include it.
    #[arg(long, value_name = "COLUMN")]
    pub label: Option<String>,
    /// For bias: a column that defines groups, such as `sex`. Add a value to select one group
    /// (`sex=female`), or a decimal threshold above which the group starts (`age=60.5`). May be
    /// repeated.
    #[arg(long, value_name = "COLUMN[=VALUE]")]
    pub facet: Vec<String>,
    /// For bias: the label of the favourable outcome, or a decimal threshold above which it is
    /// favourable [default: 1]. For quality: the positive class in binary classification.
    #[arg(long, value_name = "VALUE")]
    pub positive: Option<String>,
    /// The response field with the predicted class: a name, a 0-based index, or a JMESPath
    /// expression [default: from the model, or else guessed and reported].
    #[arg(long, value_name = "FIELD")]
    class: Option<String>,
    /// The response field with the score, list of scores, or regression value.
    #[arg(long, value_name = "FIELD")]
    score: Option<String>,
}

/// A builder for an analysis command's variables and data channels.
pub struct AnalysisCommand(CommandSpec);

impl AnalysisCommand {
    /// Creates a command that runs `module`. `source` is the data URI; if `None`, each analysis
    /// adds the data from its time window.
    pub fn new(module: &str, name: &Name, source: Option<&str>) -> Result<Self> {
        let arguments =
            ["output_path=$CLUSTER_OUTPUT_DIR", "allow_no_data=true", "never_guess_label=true"];
        let analysis_command = Self(CommandSpec::from_module(name.clone(), module, arguments));
        analysis_command.with_channel("dataset_source", DATA_CHANNEL, source)
    }

    /// Sets a variable, if there is a value.
    pub fn with_env(mut self, name: &str, value: Option<impl ToString>) -> Self {
        self.0.environment.extend(value.map(|value| (name.to_owned(), value.to_string())));
        self
    }

    /// Sets which fields of the model's responses hold the class and the score.
    pub fn with_response_fields(self, columns: &ColumnArgs) -> Self {
        self.with_env("answer_class", columns.class.as_ref())
            .with_env("answer_score", columns.score.as_ref())
    }

    /// Sets `variable` to the local path of an input channel. The assignment is passed as a
    /// command-line argument, because `$CLUSTER_DATA_*` is expanded only in arguments.
    pub fn with_channel(
        mut self,
        variable: &str,
        channel: &str,
        uri: Option<&str>,
    ) -> Result<Self> {
        self.0.argv.push(format!("{variable}=$CLUSTER_DATA_{}", channel.to_uppercase()));
        if let Some(uri) = uri {
            self.0.channels.insert(channel.to_owned(), absolute_uri(channel, uri)?);
        }
        Ok(self)
    }

    /// Returns the finished command spec.
    pub fn into_spec(self) -> CommandSpec {
        self.0
    }
}

/// Converts numeric text to a JSON number, because a column can be given by index.
fn number_or_string(text: &str) -> Value {
    text.parse::<serde_json::Number>().map_or_else(|_| text.into(), Value::Number)
}

impl ColumnArgs {
    /// Builds SageMaker Clarify's `analysis_config.json`.
    pub fn clarify_config(&self, methods: &[&str]) -> Result<Value> {
        if !self.facet.is_empty() && self.label.is_none() {
            return Err(RequestError::usage("bias needs the ground truth column: add --label"));
        }

        let method = |name: &&str| match *name {
            "shap" => ((*name).to_owned(), json!({ "agg_method": "mean_abs" })),
            _ => ((*name).to_owned(), json!({ "methods": "all" })),
        };
        let methods: serde_json::Map<_, _> = methods.iter().map(method).collect();
        let mut config = json!({ "methods": methods });
        if let Some(label) = &self.label {
            config["label"] = number_or_string(label);
        }

        if !self.facet.is_empty() {
            let facet = |text: &String| match text.split_once('=') {
                Some((name, value)) => {
                    json!({ "name_or_index": number_or_string(name), "value_or_threshold": [number_or_string(value)] })
                }
                None => json!({ "name_or_index": number_or_string(text) }),
            };
            config["facet"] = self.facet.iter().map(facet).collect();
            config["label_values_or_threshold"] =
                json!([number_or_string(self.positive.as_deref().unwrap_or("1"))]);
        }
        Ok(config)
    }
}

/// Returns the command that computes a monitor's baseline from `data`, and the command that checks
/// a time window against it. `problem` is SageMaker's name for the problem type.
pub(super) fn build_monitor_commands(
    subject: MonitorSubject,
    name: &Name,
    data: &str,
    columns: &ColumnArgs,
    problem: Option<&str>,
) -> Result<(BaselineSpec, AnalysisCommand)> {
    let reject =
        |text: &str| Err(RequestError::usage(format!("--watch {}: {text}", subject.name())));
    match subject {
        MonitorSubject::Bias if columns.facet.is_empty() => {
            return reject("specify the groups with --facet");
        }
        MonitorSubject::Quality if columns.label.is_none() => {
            return reject("specify the ground truth column with --label");
        }
        _ if subject != MonitorSubject::Bias && !columns.facet.is_empty() => {
            return reject("--facet is only for --watch bias");
        }
        _ if subject != MonitorSubject::Quality && problem.is_some() => {
            return reject("--problem is only for --watch quality");
        }
        MonitorSubject::Data | MonitorSubject::Attributions if columns.positive.is_some() => {
            return reject("--positive is only for --watch quality and --watch bias");
        }
        _ => {}
    }

    let base_command = |source| match subject {
        MonitorSubject::Data => AnalysisCommand::new(ANALYZER_MODULE, name, source),
        MonitorSubject::Quality => Ok(AnalysisCommand::new(ANALYZER_MODULE, name, source)?
            .with_env("analysis_type", Some("MODEL_QUALITY"))
            .with_env("problem_type", problem)
            .with_env("positive_class", columns.positive.as_ref())),
        MonitorSubject::Bias => Ok(AnalysisCommand::new(BIAS_MODULE, name, source)?
            .with_env("analysis_config", Some(columns.clarify_config(&["post_training_bias"])?))),
        MonitorSubject::Attributions => Ok(AnalysisCommand::new(CLARIFY_MODULE, name, source)?
            .with_env("analysis_config", Some(columns.clarify_config(&["shap"])?))
            .with_env("max_rows", Some(1_000))),
    };
    let new_command = |source| {
        base_command(source).map(|analysis_command| analysis_command.with_response_fields(columns))
    };

    let uses_analyzer = matches!(subject, MonitorSubject::Data | MonitorSubject::Quality);
    let label = columns.label.as_ref().filter(|_| uses_analyzer);
    let command = new_command(Some(data))?.with_env("ground_truth_attribute", label).into_spec();

    let mut check_command =
        new_command(None)?.with_channel("baseline_constraints", BASELINE_CHANNEL, None)?;
    if subject == MonitorSubject::Data {
        check_command =
            check_command.with_channel("baseline_statistics", BASELINE_CHANNEL, None)?;
    }
    if needs_labels(subject) {
        check_command = check_command.with_channel("ground_truth_source", LABELS_CHANNEL, None)?;
    }
    Ok((BaselineSpec { command, queries_model: subject != MonitorSubject::Data }, check_command))
}

/// Returns whether a monitor compares predictions with ground truth.
pub(super) fn needs_labels(subject: MonitorSubject) -> bool {
    matches!(subject, MonitorSubject::Quality | MonitorSubject::Bias)
}
