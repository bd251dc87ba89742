//! Form inputs, including those generated from an algorithm's schema.

use std::collections::BTreeMap;

use api::JobSpec;
use api::schema::{AlgorithmSchema, Engine, Hyperparameter, HyperparameterKind};
use maud::{Html, html};

use crate::context::FormFields;
use crate::page::{PageError, Result};
use crate::parts;

pub(super) const HYPERPARAMETER_PREFIX: &str = "hyperparameters.";
pub(super) const URI_PLACEHOLDER: &str = "/data/train.csv or s3://bucket/key";
/// Hyperparameters that stay visible even though they have a default.
const PROMINENT_HYPERPARAMETERS: [&str; 3] = ["label", "target", "validation_fraction"];

/// A text field or drop-down in a form.
#[derive(Clone, Debug, Default)]
pub(super) struct FormInput {
    /// The field name. For a job setting, this is the `--set` key.
    pub(super) key: String,
    pub(super) title: String,
    pub(super) help: String,
    /// The value used when the field is empty.
    pub(super) default: String,
    /// The text shown in an empty field, instead of the default.
    pub(super) placeholder: String,
    /// The job's current value.
    pub(super) value: String,
    /// The allowed values. Empty allows any value.
    pub(super) options: Vec<String>,
    pub(super) is_required: bool,
    /// Whether the value must be quoted in TOML.
    pub(super) is_string: bool,
    /// Whether the field is in the collapsed section.
    pub(super) is_advanced: bool,
}

impl FormInput {
    pub(super) fn new(key: &str, title: &str, help: &str) -> Self {
        Self { key: key.into(), title: title.into(), help: help.into(), ..Self::default() }
    }

    pub(super) fn with_default(self, default: impl ToString) -> Self {
        Self { default: default.to_string(), value: default.to_string(), ..self }
    }

    pub(super) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(super) fn with_options(self, options: impl IntoIterator<Item = impl ToString>) -> Self {
        Self { options: options.into_iter().map(|it| it.to_string()).collect(), ..self }
    }

    pub(super) fn render(&self, form: &FormFields) -> Html {
        let submitted_value = form.get(&self.key);
        let placeholder =
            if self.placeholder.is_empty() { &self.default } else { &self.placeholder };
        let non_default_options = || self.options.iter().filter(|it| **it != self.default);

        html! {
            label {
                span { (self.title) @if self.is_required { span.muted { " (required)" } } }
                @if self.options.is_empty() {
                    input name=(self.key) value=[submitted_value] placeholder=(placeholder) required[self.is_required] spellcheck="false";
                } @else {
                    select name=(self.key) required[self.is_required] {
                        option value="" { (placeholder) }
                        @for option in non_default_options() { option value=(option) selected[submitted_value == Some(option.as_str())] { (option) } }
                        @if let Some(unlisted_value) = submitted_value.filter(|it| *it != self.default && !non_default_options().any(|option| option == *it)) {
                            option value=(unlisted_value) selected { (unlisted_value) }
                        }
                    }
                }
                @if !self.help.is_empty() { small { (parts::render_message(&self.help)) } }
            }
        }
    }

    /// Returns the submitted value, if it differs from the current one.
    pub(super) fn changed_value<'a>(&'a self, form: &'a FormFields) -> Option<&'a str> {
        let submitted_value = form.get(&self.key).map(str::trim).filter(|it| !it.is_empty());
        // Browsers strip line breaks from single-line fields.
        let displayed_value = self.value.replace(['\r', '\n'], "");
        Some(submitted_value.unwrap_or(&self.default)).filter(|it| *it != displayed_value.trim())
    }

    /// Returns the change as a `--set` argument. `is_toml` is true for training jobs, whose
    /// overrides are parsed as TOML, and false for user commands, which take plain strings.
    pub(super) fn to_override(&self, form: &FormFields, is_toml: bool) -> Result<Option<String>> {
        let (key, Some(text)) = (&self.key, self.changed_value(form)) else { return Ok(None) };
        match text {
            "" if is_toml && !key.starts_with(HYPERPARAMETER_PREFIX) => {
                Err(PageError::invalid(format!(
                    "`{key}` is empty, but a rerun cannot remove it: enter a value, or submit a new job"
                )))
            }
            _ if is_toml && self.is_string => {
                Ok(Some(format!("{key}={}", toml::Value::from(text))))
            }
            _ => Ok(Some(format!("{key}={text}"))),
        }
    }
}

/// Renders inputs in a grid, with the advanced ones collapsed under `summary`.
pub(super) fn render_grid(inputs: &[FormInput], form: &FormFields, summary: &str) -> Html {
    let (advanced_inputs, basic_inputs): (Vec<_>, Vec<_>) =
        inputs.iter().partition(|it| it.is_advanced);
    html! {
        @if !basic_inputs.is_empty() { .fields { @for input in &basic_inputs { (input.render(form)) } } }
        @if !advanced_inputs.is_empty() {
            details open[advanced_inputs.iter().any(|it| form.get(&it.key).is_some())] {
                summary { (summary) " (" (advanced_inputs.len()) ")" }
                .fields { @for input in &advanced_inputs { (input.render(form)) } }
            }
        }
    }
}

/// Returns the values of a form that the user has not edited.
pub(super) fn initial_values<'a>(inputs: impl IntoIterator<Item = &'a FormInput>) -> FormFields {
    let non_default_inputs =
        inputs.into_iter().filter(|it| it.value != it.default && !it.value.is_empty());
    FormFields(non_default_inputs.map(|it| (it.key.clone(), it.value.clone())).collect())
}

/// Returns an input for each data channel, prefilled with the job's current URIs.
pub(super) fn channel_inputs(
    schema: &AlgorithmSchema,
    current_values: &BTreeMap<String, String>,
) -> Vec<FormInput> {
    // A neural network's `model` channel is derived from `model.from`.
    let visible_channels =
        schema.channels.iter().filter(|it| it.name != "model" || schema.engine != Engine::Network);
    let inputs = visible_channels.map(|channel| FormInput {
        placeholder: URI_PLACEHOLDER.into(),
        value: current_values.get(&channel.name).cloned().unwrap_or_default(),
        is_required: channel.required,
        is_string: true,
        ..FormInput::new(
            &format!("channels.{}.uri", channel.name),
            &channel.name,
            &channel.description,
        )
    });
    inputs.collect()
}

/// Returns an input for each hyperparameter, prefilled with the job's current values.
pub(super) fn hyperparameter_inputs(
    schema: &AlgorithmSchema,
    current_values: &BTreeMap<String, String>,
) -> Vec<FormInput> {
    let input = |parameter: &Hyperparameter| {
        let default =
            if parameter.required { String::new() } else { parameter.default.to_string() };
        let value = current_values.get(&parameter.name).unwrap_or(&default).clone();
        let (options, range) = match &parameter.kind {
            HyperparameterKind::Bool => {
                (vec!["true".to_owned(), "false".to_owned()], String::new())
            }
            HyperparameterKind::Choice { options } => (options.clone(), String::new()),
            HyperparameterKind::Integer { min, max } => {
                (Vec::new(), describe_range(*min as f64, *max as f64))
            }
            HyperparameterKind::Float { min, max, .. } => (Vec::new(), describe_range(*min, *max)),
            HyperparameterKind::Text => (Vec::new(), String::new()),
        };

        let key = format!("{HYPERPARAMETER_PREFIX}{}", parameter.name);
        let help = parameter.description.clone() + &range;
        FormInput {
            is_advanced: !parameter.required
                && value == default
                && !PROMINENT_HYPERPARAMETERS.contains(&parameter.name.as_str()),
            is_required: parameter.required,
            is_string: matches!(
                parameter.kind,
                HyperparameterKind::Text | HyperparameterKind::Choice { .. }
            ),
            default,
            value,
            options,
            ..FormInput::new(&key, &parameter.name, &help)
        }
    };

    schema.hyperparameters.iter().filter(|it| !it.ignored).map(input).collect()
}

/// Describes a valid range, omitting limits too large to matter.
fn describe_range(min: f64, max: f64) -> String {
    let number =
        |it: f64| if it != 0.0 && it.abs() < 1e-4 { format!("{it:e}") } else { it.to_string() };
    match (min > -1e6, max < 1e6) {
        (true, true) => format!(" From {} to {}.", number(min), number(max)),
        (true, false) => format!(" At least {}.", number(min)),
        _ => String::new(),
    }
}

/// Returns inputs for the common job settings, prefilled from `job` for a rerun.
pub(super) fn job_setting_inputs(
    schema: &AlgorithmSchema,
    job: Option<&JobSpec>,
) -> Vec<FormInput> {
    let mut inputs = Vec::new();
    if schema.engine == Engine::Network {
        let limit_help = "Set at least one of the two limits.";
        let device = FormInput::new("resources.device", "Device", "").with_options(["cpu", "cuda"]);
        // A rerun's device is never chosen anew.
        let device = match job {
            Some(_) => device.with_default("cpu"),
            None => FormInput { placeholder: "a GPU if there is one".into(), ..device },
        };
        inputs.extend([
            FormInput::new("stop.max_epochs", "Epochs", limit_help),
            FormInput::new("stop.max_steps", "Steps", limit_help),
            FormInput::new("batch.global", "Batch", "Samples per step, across all ranks.")
                .with_default(64),
            device,
        ]);
    }
    if schema.name == "transformer" {
        let help = "A model in the cluster to start from, such as `smollm2:1`.";
        inputs.push(FormInput {
            is_string: true,
            ..FormInput::new("model.from", "Base model", help)
        });
    }
    inputs.extend([
        FormInput::new("resources.ranks", "Ranks", "Processes that train together.")
            .with_default(1),
        FormInput::new("resources.threads_per_rank", "Threads per rank", "").with_default(1),
    ]);

    let Some(job_toml) =
        job.and_then(|job| toml::Value::try_from(JobSpec { requested: None, ..job.clone() }).ok())
    else {
        return inputs;
    };
    for input in &mut inputs {
        if let Some(value) = input.key.split('.').try_fold(&job_toml, |table, key| table.get(key)) {
            input.value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        }
    }
    inputs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_become_overrides_and_strings_are_quoted() {
        let label = FormInput {
            is_string: true,
            value: "y".into(),
            ..FormInput::new("hyperparameters.label", "", "")
        };
        let rate = FormInput {
            value: "0.5".into(),
            ..FormInput::new("hyperparameters.rate", "", "").with_default(0.1)
        };
        let override_for = |input: &FormInput, form: &[u8]| {
            input.to_override(&FormFields::parse(form), true).expect("valid")
        };

        assert_eq!(override_for(&label, b"hyperparameters.label=+y"), None);
        assert_eq!(
            override_for(&label, b"hyperparameters.label=true").as_deref(),
            Some(r#"hyperparameters.label="true""#)
        );
        assert_eq!(override_for(&rate, b"").as_deref(), Some("hyperparameters.rate=0.1"));
    }
}
