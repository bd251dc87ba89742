//! Builds a trial's run from the search's template and the trial's hyperparameter values.

use std::collections::BTreeMap;

use api::JobSpec;
use api::document::{unknown_name_message, with_suggestion};
use api::ids::Name;
use api::protocol::environment::{MAXIMIZE_VARIABLE, MINIMIZE_VARIABLE};
use api::schema::{AUTO, MetricDirection};
use api::space::{ParameterRange, ParameterValues};
use api::spec::WorkloadSpec;
use api::spec::command::{CommandSpec, FolderIsolation};
use serde_json::{Value, json};

use super::{Trial, TrialDefinition, TrialTemplate, Tuning, observe, stopping};
use crate::kinds::child::{ChildSpec, PREPARE_REQUEST, SageMakerRequest};
use crate::kinds::{ReconcilePlan, ReconcileView, RecordOf, experiment, workload};
use crate::text::quoted;

/// The tag on a trial's run that names its search.
pub const TUNING_TAG: &str = "tuning";
/// The tag that holds the trial number.
pub const TRIAL_TAG: &str = "trial";
/// The longest search name that is kept whole in its trials' names.
const MAX_STEM_BYTES: usize = 56;
/// The corresponding limit for SageMaker job names, which get eight more digits.
const MAX_REQUEST_STEM_CHARS: usize = 47;
/// An integer range with at most this many values is checked exhaustively.
const MAX_EXHAUSTIVE_VALUES: u64 = 16;

/// Returns a hash that differs between searches, even if they share a name.
pub(super) fn trial_hash(id: &str, created_ms: u64, number: u32) -> u32 {
    let hash = blake3::hash(format!("{id} {created_ms} {number}").as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Returns a unique name for a trial's run. Models are named after their runs, so with a shared
/// name, a worse trial's model could become the newest version.
pub(super) fn trial_run_name(
    record: &RecordOf<Tuning>,
    definition_index: usize,
    number: u32,
) -> String {
    let id = &record.id;
    let hash = |number| trial_hash(&record.id, record.created_ms, number);
    match record.spec.definitions.get(definition_index).map(|it| &it.template) {
        Some(TrialTemplate::Request(request)) => {
            let stem = request.arguments["TrainingJobName"].as_str().unwrap_or(id);
            format!("{stem:.MAX_REQUEST_STEM_CHARS$}-{number:03}-{:08x}", hash(number))
        }
        _ if id.len() > MAX_STEM_BYTES => {
            format!("{id:.MAX_REQUEST_STEM_CHARS$}-{:08x}-t{number:03}", hash(0))
        }
        _ => format!("{id}-t{number:03}"),
    }
}

/// Submits the first trial that is ready, and prepares the others. Returns whether one was ready.
pub(super) fn submit_next_trial(
    record: &mut RecordOf<Tuning>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> bool {
    let spec = &record.spec;
    let status = &mut record.status;
    let mut found_ready_trial = false;
    for trial_index in 0..status.trials.len() {
        let trial = &mut status.trials[trial_index];
        let is_waiting = trial.submitted_ms.is_none() && trial.ended_ms.is_none();
        let Some(definition) = spec.definitions.get(trial.definition).filter(|_| is_waiting) else {
            continue;
        };

        let prepared_child = match &definition.template {
            TrialTemplate::Workload(template) => Some(build_trial_workload(template, trial)),
            TrialTemplate::Request(template) => {
                let task = PREPARE_REQUEST.task(
                    format!("prepare {}", trial.number),
                    &build_trial_request(template, trial),
                );
                let result = PREPARE_REQUEST.result(view, &task.name);
                plan.tasks.push(task);
                result
            }
        };

        let Some(prepared_child) = prepared_child.filter(|_| !found_ready_trial) else { continue };
        found_ready_trial = true;
        match view.rejection.clone().map_or(prepared_child, Err) {
            Ok(mut child) => {
                if let (ChildSpec::Workload(run), Some(report_points)) =
                    (&mut child, stopping::report_schedule(spec, &definition.objective))
                {
                    run.set_milestones(report_points);
                }
                if let ChildSpec::Workload(run) = &mut child {
                    set_objective_variable(run, spec.direction, &definition.objective);
                }

                let tags = [(TUNING_TAG, record.id.clone()), (TRIAL_TAG, trial.number.to_string())];
                let tags = tags.map(|(key, value)| (key.to_owned(), value));
                plan.actions.push(child.with_tags(tags.into()).into());
                trial.submitted_ms = Some(view.now.0);
            }
            Err(reason) => observe::fail_trial(
                spec,
                status,
                trial_index,
                &format!("refused: {reason}"),
                view.now.0,
            ),
        }
    }
    found_ready_trial
}

/// Tells the worker how to rank a trial, so that the user's folder gets the best trial's files.
fn set_objective_variable(run: &mut WorkloadSpec, direction: MetricDirection, objective: &str) {
    if let WorkloadSpec::Command(command) = run
        && command.folder_isolation == Some(FolderIsolation::Trial)
    {
        let is_maximized = direction == MetricDirection::Maximize;
        let variable = if is_maximized { MAXIMIZE_VARIABLE } else { MINIMIZE_VARIABLE };
        command.environment.insert(variable.to_owned(), objective.to_owned());
    }
}

fn build_trial_workload(template: &WorkloadSpec, trial: &Trial) -> Result<ChildSpec, String> {
    let spec = match template {
        WorkloadSpec::Job(job) => job_with_parameters(job, &trial.parameters)?.into(),
        WorkloadSpec::Command(command) => {
            command_with_parameters(command, &trial.parameters).into()
        }
        WorkloadSpec::Replicas(_) => return Err("a trial is a job or a command".into()),
    };
    let name = trial.name.parse::<Name>().map_err(|error| error.to_string())?;
    Ok(ChildSpec::Workload(spec).with_name(name))
}

fn build_trial_request(template: &SageMakerRequest, trial: &Trial) -> SageMakerRequest {
    let mut request = template.clone();
    if let Some(arguments) = request.arguments.as_object_mut() {
        let mut hyperparameters = request_hyperparameters(template);
        hyperparameters.extend(trial.parameters.clone());
        arguments.insert("HyperParameters".into(), json!(hyperparameters));
        arguments.insert("TrainingJobName".into(), json!(trial.name));
    }
    request
}

fn request_hyperparameters(request: &SageMakerRequest) -> ParameterValues {
    serde_json::from_value(request.arguments["HyperParameters"].clone()).unwrap_or_default()
}

/// Returns the parameter values that the template itself sets.
pub(super) fn fixed_parameters(definition: &TrialDefinition) -> ParameterValues {
    match &definition.template {
        TrialTemplate::Request(request) => request_hyperparameters(request),
        TrialTemplate::Workload(spec) => match &**spec {
            WorkloadSpec::Job(job) => job
                .hyperparameters
                .iter()
                .map(|(name, value)| (name.clone(), value.to_string()))
                .collect(),
            WorkloadSpec::Command(command) => workload::command_parameters(command),
            WorkloadSpec::Replicas(_) => BTreeMap::new(),
        },
    }
}

/// Returns whether a parameter is a job file key, such as `batch.global`, rather than a
/// hyperparameter.
pub fn is_job_key(parameter: &str) -> bool {
    parameter.contains('.') || parameter == "seed"
}

/// Returns the template job with a trial's values applied.
///
/// # Errors
/// Fails if a key does not exist, or the resulting job is invalid.
pub fn job_with_parameters(
    template: &JobSpec,
    parameter_values: &ParameterValues,
) -> Result<JobSpec, TrialJobError> {
    let mut job = json!(template);
    for (name, text) in parameter_values {
        let path = if is_job_key(name) { name.clone() } else { format!("hyperparameters.{name}") };
        let mut slot = &mut job;
        for key in path.split('.') {
            let missing_key_error = || TrialJobError::UnknownKey { path: quoted(&path) };
            slot = slot
                .as_object_mut()
                .ok_or_else(missing_key_error)?
                .entry(key)
                .or_insert(Value::Null);
        }

        // The template includes all defaults, so the existing value shows the expected type.
        *slot = match serde_json::from_str::<Value>(text) {
            Ok(value) if slot.is_f64() && value.is_number() => json!(value.as_f64()),
            Ok(value) if slot.is_number() && value.is_f64() => {
                return Err(TrialJobError::ExpectedInteger);
            }
            Ok(value) if !slot.is_string() || slot == AUTO => value,
            _ => json!(text),
        };
    }

    let job: JobSpec = api::json::convert(&job).map_err(TrialJobError::Deserialize)?;
    job.validate()?;
    Ok(job)
}

fn command_with_parameters(
    template: &CommandSpec,
    parameter_values: &ParameterValues,
) -> CommandSpec {
    let mut command = template.clone();
    let hyperparameter_values = command.hyperparameters.iter_mut().flat_map(BTreeMap::values_mut);
    for text in
        command.argv.iter_mut().chain(command.environment.values_mut()).chain(hyperparameter_values)
    {
        *text =
            substitute_placeholders(text, |name| parameter_values.get(name).map(String::as_str));
    }
    command
}

/// Replaces each `{name}` that has a value. `${name}` is left for the shell.
fn substitute_placeholders<'a>(
    text: &str,
    mut value_of: impl FnMut(&str) -> Option<&'a str>,
) -> String {
    let mut output = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('{') {
        output.push_str(before);
        let end = after.find(['{', '}']).filter(|end| after[*end..].starts_with('}'));
        let end = end.filter(|_| !before.ends_with('$'));
        let (value, end) = end.and_then(|end| Some((value_of(&after[..end])?, end + 1))).unzip();
        output.push_str(value.unwrap_or("{"));
        rest = &after[end.unwrap_or(0)..];
    }
    output + rest
}

/// Returns the values from a range that are used to validate a template.
pub fn sample_values(range: &ParameterRange) -> Vec<String> {
    match (range, range.value_count()) {
        (ParameterRange::Categories(values), _) => values.clone(),
        (_, Some(count @ ..=MAX_EXHAUSTIVE_VALUES)) => {
            (0..count).map(|index| range.nth(index)).collect()
        }
        (_, Some(count)) => [0, 1, count - 1].map(|index| range.nth(index)).into(),
        // Both ends of a continuous range, and a point in between.
        (_, None) => [0.0, 0.37, 1.0].map(|position| range.value_at(position)).into(),
    }
}

/// Checks that each searched parameter can be applied to the template.
pub(super) fn validate_template(definition: &TrialDefinition) -> Result<(), String> {
    let ranges = definition.space.ranges();
    let spec = match &definition.template {
        TrialTemplate::Request(request) if request.operation == "CreateTrainingJob" => {
            return Ok(());
        }
        TrialTemplate::Request(request) => {
            return Err(format!("{} cannot be used as a trial", quoted(&request.operation)));
        }
        TrialTemplate::Workload(spec) => &**spec,
    };

    if let Some(title) = spec.clone().take_experiment() {
        experiment::check_title(&title).map_err(|rejection| rejection.to_string())?;
    }
    match spec {
        WorkloadSpec::Job(job) => ranges.iter().try_for_each(|(name, range)| {
            sample_values(range).into_iter().try_for_each(|value| {
                let key = format!("parameter {} = {}", quoted(name), quoted(&value));
                let trial_job = job_with_parameters(job, &[(name.clone(), value)].into());
                trial_job.map(drop).map_err(|problem| format!("{key}: {problem}"))
            })
        }),
        WorkloadSpec::Command(command) => {
            check_command(command, &Vec::from_iter(ranges.keys().map(String::as_str)))
        }
        WorkloadSpec::Replicas(_) => Err("a trial is a job or a command".into()),
    }
}

fn check_command(command: &CommandSpec, names: &[&str]) -> Result<(), String> {
    let mut unused_names = names.to_vec();
    let hyperparameter_values = command.hyperparameters.iter().flat_map(BTreeMap::values);
    for text in command.argv.iter().chain(command.environment.values()).chain(hyperparameter_values)
    {
        // Report an unknown placeholder only if it is the entire value. Braces within a longer
        // value may be meant for the program.
        let value = text.split_once('=').filter(|(key, _)| !key.contains(' '));
        let value = value.map_or(text.as_str(), |(_, value)| value);
        let placeholder = value.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        let is_name = |name: &&str| {
            name.starts_with(char::is_alphabetic)
                && name.chars().all(|it| it.is_alphanumeric() || "_-.".contains(it))
        };
        if let Some(name) = placeholder.filter(is_name).filter(|name| !names.contains(name)) {
            return Err(format!(
                "{}: {}",
                quoted(text),
                unknown_name_message("parameter", name, names)
            ));
        }

        substitute_placeholders(text, |name| {
            unused_names.retain(|other| *other != name);
            None
        });
    }

    match unused_names.first() {
        Some(name) => Err(format!(
            "parameter {} is never used: write {} in the command, or in the value of a variable",
            quoted(name),
            quoted(&format!("{{{name}}}"))
        )),
        None => Ok(()),
    }
}

/// A trial's parameters cannot be applied to the job template.
#[derive(Debug, thiserror::Error)]
pub enum TrialJobError {
    /// A parameter names a key that jobs do not have.
    #[error("a job has no key {path}")]
    UnknownKey {
        /// The dotted key, quoted.
        path: String,
    },
    /// An integer setting is given a fractional value.
    #[error("expected a whole number: write int:MIN..MAX")]
    ExpectedInteger,
    /// The resulting document is not a job.
    #[error("{}", with_suggestion(&.0.to_string()))]
    Deserialize(serde_json::Error),
    /// The resulting job fails validation.
    #[error(transparent)]
    Invalid(#[from] api::job::JobError),
}

api::error_into_message!(TrialJobError);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parameter_placeholders_are_replaced() {
        for (text, expected) in [
            ("--lr={a} {a}{b}", "--lr=1 1{a}"),
            (r#"{"lr": {a}, "x": {}}"#, r#"{"lr": 1, "x": {}}"#),
            ("${a} {{a}} {c} {a", "${a} {1} {c} {a"),
            ("}ä{", "}ä{"),
        ] {
            let value_of = |name: &str| match name {
                "a" => Some("1"),
                "b" => Some("{a}"),
                _ => None,
            };
            assert_eq!(substitute_placeholders(text, value_of), expected);
        }
    }
}
