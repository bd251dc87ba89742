//! The fields of a form, and those that follow from the schema of an algorithm.

use std::collections::BTreeMap;

use api::JobSpec;
use api::schema::{AlgorithmSchema, Engine, Hyperparameter, Kind};
use maud::{Markup, html};

use crate::page::{Problem, Result};
use crate::parts;
use crate::visit::Fields;

pub(super) const HYPERPARAMETERS: &str = "hyperparameters.";
pub(super) const ADDRESS_HINT: &str = "/data/train.csv or s3://bucket/key";
/// The hyperparameters that are shown although they have a default.
const PROMINENT: [&str; 3] = ["label", "target", "validation_fraction"];

/// One field.
#[derive(Clone, Debug, Default)]
pub(super) struct Input {
    /// Its name in the form. That of a job's setting is the key of `--set`.
    pub(super) key: String,
    pub(super) title: String,
    pub(super) about: String,
    /// What an empty field means.
    pub(super) default: String,
    /// What an empty field shows, if not its default.
    pub(super) hint: String,
    /// What the job has without a change.
    pub(super) value: String,
    /// The only values; empty: any.
    pub(super) options: Vec<String>,
    pub(super) is_required: bool,
    /// Whether TOML needs quotes around it.
    pub(super) is_text: bool,
    /// Whether it is folded away.
    pub(super) is_rare: bool,
}

impl Input {
    pub(super) fn new(key: &str, title: &str, about: &str) -> Self {
        Self { key: key.into(), title: title.into(), about: about.into(), ..Self::default() }
    }

    pub(super) fn or(self, default: impl ToString) -> Self {
        Self { default: default.to_string(), value: default.to_string(), ..self }
    }

    pub(super) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(super) fn among(self, options: impl IntoIterator<Item = impl ToString>) -> Self {
        Self { options: options.into_iter().map(|it| it.to_string()).collect(), ..self }
    }

    pub(super) fn draw(&self, form: &Fields) -> Markup {
        let typed = form.get(&self.key);
        let hint = if self.hint.is_empty() { &self.default } else { &self.hint };
        let others = || self.options.iter().filter(|it| **it != self.default);
        html! {
            label {
                span { (self.title) @if self.is_required { span.muted { " (required)" } } }
                @if self.options.is_empty() {
                    input name=(self.key) value=[typed] placeholder=(hint) required[self.is_required] spellcheck="false";
                } @else {
                    select name=(self.key) required[self.is_required] {
                        option value="" { (hint) }
                        @for option in others() { option value=(option) selected[typed == Some(option.as_str())] { (option) } }
                        @if let Some(other) = typed.filter(|it| *it != self.default && !others().any(|known| known == *it)) {
                            option value=(other) selected { (other) }
                        }
                    }
                }
                @if !self.about.is_empty() { small { (parts::sentence(&self.about)) } }
            }
        }
    }

    /// Its value in a form, if that is a change.
    pub(super) fn changed<'a>(&'a self, form: &'a Fields) -> Option<&'a str> {
        let typed = form.get(&self.key).map(str::trim).filter(|it| !it.is_empty());
        // A field of one line drops the line breaks of its value.
        let shown = self.value.replace(['\r', '\n'], "");
        Some(typed.unwrap_or(&self.default)).filter(|it| *it != shown.trim())
    }

    /// The same as a value of `--set`. `is_toml`: it changes a job, not a command.
    pub(super) fn setting(&self, form: &Fields, is_toml: bool) -> Result<Option<String>> {
        let (key, Some(text)) = (&self.key, self.changed(form)) else { return Ok(None) };
        match text {
            "" if is_toml && !key.starts_with(HYPERPARAMETERS) => Err(Problem::invalid(format!(
                "`{key}` is empty, but a rerun cannot remove it: give a value, or submit a new job"
            ))),
            _ if is_toml && self.is_text => Ok(Some(format!("{key}={}", toml::Value::from(text)))),
            _ => Ok(Some(format!("{key}={text}"))),
        }
    }
}

/// Fields side by side, with the rare ones folded under `summary`.
pub(super) fn grid(inputs: &[Input], form: &Fields, summary: &str) -> Markup {
    let (rare, usual): (Vec<_>, Vec<_>) = inputs.iter().partition(|it| it.is_rare);
    html! {
        @if !usual.is_empty() { .fields { @for input in &usual { (input.draw(form)) } } }
        @if !rare.is_empty() {
            details open[rare.iter().any(|it| form.get(&it.key).is_some())] {
                summary { (summary) " (" (rare.len()) ")" }
                .fields { @for input in &rare { (input.draw(form)) } }
            }
        }
    }
}

/// A form in which nothing is changed.
pub(super) fn unchanged<'a>(inputs: impl IntoIterator<Item = &'a Input>) -> Fields {
    let set = inputs.into_iter().filter(|it| it.value != it.default && !it.value.is_empty());
    Fields(set.map(|it| (it.key.clone(), it.value.clone())).collect())
}

/// `given`: the addresses that the job has.
pub(super) fn channels(schema: &AlgorithmSchema, given: &BTreeMap<String, String>) -> Vec<Input> {
    // That of a network follows from `model.from`.
    let known =
        schema.channels.iter().filter(|it| it.name != "model" || schema.engine != Engine::Network);
    let all = known.map(|it| Input {
        hint: ADDRESS_HINT.into(),
        value: given.get(&it.name).cloned().unwrap_or_default(),
        is_required: it.required,
        is_text: true,
        ..Input::new(&format!("channels.{}.uri", it.name), &it.name, &it.description)
    });
    all.collect()
}

/// `given`: the values that the job has.
pub(super) fn hyperparameters(
    schema: &AlgorithmSchema,
    given: &BTreeMap<String, String>,
) -> Vec<Input> {
    let input = |it: &Hyperparameter| {
        let default = if it.required { String::new() } else { it.default.to_string() };
        let value = given.get(&it.name).unwrap_or(&default).clone();
        let (options, range) = match &it.kind {
            Kind::Bool => (vec!["true".to_owned(), "false".to_owned()], String::new()),
            Kind::Choice { options } => (options.clone(), String::new()),
            Kind::Integer { min, max } => (Vec::new(), range(*min as f64, *max as f64)),
            Kind::Float { min, max, .. } => (Vec::new(), range(*min, *max)),
            Kind::Text => (Vec::new(), String::new()),
        };
        let (key, about) =
            (format!("{HYPERPARAMETERS}{}", it.name), it.description.clone() + &range);
        Input {
            is_rare: !it.required && value == default && !PROMINENT.contains(&it.name.as_str()),
            is_required: it.required,
            is_text: matches!(it.kind, Kind::Text | Kind::Choice { .. }),
            default,
            value,
            options,
            ..Input::new(&key, &it.name, &about)
        }
    };
    schema.hyperparameters.iter().filter(|it| !it.ignored).map(input).collect()
}

/// Limits that nobody reaches are left out.
fn range(min: f64, max: f64) -> String {
    let number =
        |it: f64| if it != 0.0 && it.abs() < 1e-4 { format!("{it:e}") } else { it.to_string() };
    match (min > -1e6, max < 1e6) {
        (true, true) => format!(" From {} to {}.", number(min), number(max)),
        (true, false) => format!(" At least {}.", number(min)),
        _ => String::new(),
    }
}

/// The usual settings of a job file. `job`: the one that is repeated.
pub(super) fn settings(schema: &AlgorithmSchema, job: Option<&JobSpec>) -> Vec<Input> {
    let mut all = Vec::new();
    if schema.engine == Engine::Network {
        let ends = "Training needs this or the other limit.";
        all.extend([
            Input::new("stop.max_epochs", "Epochs", ends),
            Input::new("stop.max_steps", "Steps", ends),
            Input::new("batch.global", "Batch", "Samples of a step, over all ranks.").or(64),
            Input::new("resources.device", "Device", "").or("cpu").among(["cpu", "cuda"]),
        ]);
    }
    if schema.name == "transformer" {
        let about = "A model of the cluster to start from, such as `smollm2:1`.";
        all.push(Input { is_text: true, ..Input::new("model.from", "Base model", about) });
    }
    all.extend([
        Input::new("resources.ranks", "Ranks", "Processes that train together.").or(1),
        Input::new("resources.threads_per_rank", "Threads of each rank", "").or(1),
    ]);
    let Some(file) =
        job.and_then(|job| toml::Value::try_from(JobSpec { requested: None, ..job.clone() }).ok())
    else {
        return all;
    };
    for input in &mut all {
        if let Some(value) = input.key.split('.').try_fold(&file, |table, key| table.get(key)) {
            input.value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changes_become_settings_and_texts_stay_texts() {
        let label = Input {
            is_text: true,
            value: "y".into(),
            ..Input::new("hyperparameters.label", "", "")
        };
        let rate =
            Input { value: "0.5".into(), ..Input::new("hyperparameters.rate", "", "").or(0.1) };
        let of =
            |input: &Input, form: &[u8]| input.setting(&Fields::parse(form), true).expect("valid");
        assert_eq!(of(&label, b"hyperparameters.label=+y"), None);
        assert_eq!(
            of(&label, b"hyperparameters.label=true").as_deref(),
            Some(r#"hyperparameters.label="true""#)
        );
        assert_eq!(of(&rate, b"").as_deref(), Some("hyperparameters.rate=0.1"));
    }
}
