//! Renders a training pipeline as the commented TOML that `cluster train` writes.

use api::spec::model::CHECKED_GAIN_METRIC;
use python::automl::NOT_DEPLOYED_MESSAGE;

use super::{CAPTURE_PERCENT, TrainingPipeline, TrainingStep};

impl TrainingPipeline<'_> {
    /// Renders the lines of `[parameters]` that follow `data`.
    pub fn numeric_parameters_toml(&self) -> String {
        let parameters = self.numeric_parameters().into_iter();
        parameters
            .map(|parameter| format!("{} = {}\n", parameter.name, parameter.default))
            .collect()
    }

    /// Renders all steps. `train_options` are the keys of the step `train`.
    pub fn steps_toml(&self, train_options: &[(&str, toml::Value)]) -> String {
        self.steps().map(|step| self.step_toml(step, train_options)).collect()
    }

    fn step_toml(&self, step: TrainingStep, train_options: &[(&str, toml::Value)]) -> String {
        let name = self.name;
        let header = step_header(step);
        let sheet = self.training.sheet.as_deref().map(toml::Value::from);
        let sheet_line = sheet.map(|name| format!("sheet = {name}\n")).unwrap_or_default();

        match step {
            TrainingStep::Train => {
                let options: String =
                    train_options.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
                format!(
                    "\n# Prepares the table with the flow, searches for the best models, and combines them.\n\
                     [steps.train.train]\n{options}"
                )
            }
            TrainingStep::Register => format!(
                "\n[steps.register.register]\nmodel = \"{{steps.train.model}}\"\ngroup = \"{name}\"\n"
            ),
            TrainingStep::CheckQuality => format!(
                "\n# `gain` is the share of the baseline's error that the model removes on the test: 1 is perfect, and 0 no better.\n\
                 # `{CHECKED_GAIN_METRIC}` is the same, but counts only if the model passes its check against chance.\n\
                 # To demand more, raise `min_gain`, or compare another metric, such as `test:auc`.\n\
                 {header}condition = \"{{steps.train.metrics.{CHECKED_GAIN_METRIC}}} >= {{parameters.min_gain}}\"\n"
            ),
            TrainingStep::Reject => format!("\n{header}fail = \"{NOT_DEPLOYED_MESSAGE}\"\n"),
            TrainingStep::Deploy => format!(
                "\n{header}[steps.deploy.deploy]\nmodel = \"{{steps.register.model}}\"\nname = \"{name}\"\n\
                 capture = {CAPTURE_PERCENT}\n\
                 # The condition lets a failed model through only if you lower `min_gain`.\n\
                 allow-failed-check = true\n"
            ),
            TrainingStep::Monitor => format!(
                "\n# Compares the requests with the table. With on-violation = \"{name}\", a drift starts this pipeline again.\n\
                 {header}[steps.monitor.monitor]\nendpoint = \"{name}\"\n\
                 baseline = \"{{parameters.data}}\"\nevery = \"1h\"\n{sheet_line}"
            ),
        }
    }
}

/// Opens a step's table, with the keys that say when the step runs.
fn step_header(step: TrainingStep) -> String {
    let mut header = format!("[steps.{}]\n", step.name());

    if let Some(predecessor) = step.predecessor() {
        header += &format!("after = \"{}\"\n", predecessor.name());
    }
    if let Some(branch) = step.branch() {
        let key = if branch.outcome { "if" } else { "unless" };
        header += &format!("{key} = \"{}\"\n", branch.step);
    }

    header
}
