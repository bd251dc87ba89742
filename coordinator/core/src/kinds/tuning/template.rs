//! Builds a trial's run from the search's template and the trial's hyperparameter values.

use std::collections::BTreeMap;

use api::JobSpec;
use api::document::{unknown, with_suggestion};
use api::ids::Name;
use api::protocol::environment::{MAXIMIZE_VARIABLE, MINIMIZE_VARIABLE};
use api::schema::{AUTO, Direction};
use api::space::{Point, Range};
use api::spec::Spec;
use api::spec::command::{Apart, CommandSpec};
use serde_json::{Value, json};

use super::{Definition, Template, Trial, Tuning, observe, stopping};
use crate::kinds::child::{Child, PREPARE, Request};
use crate::kinds::{Plan, RecordOf, View, experiment, workload};
use crate::text::quoted;

/// The tag on a trial's run that names its search.
pub const TUNING_TAG: &str = "tuning";
/// The tag that holds the trial number.
pub const TRIAL_TAG: &str = "trial";
/// The longest search name that is kept whole in its trials' names.
const STEM_BYTES_MAX: usize = 56;
/// The corresponding limit for SageMaker job names, which get eight more digits.
const REQUEST_STEM_CHARS_MAX: usize = 47;
/// An integer range with at most this many values is checked exhaustively.
const EXAMPLES_MAX: u64 = 16;

/// Returns a hash that differs between searches, even if they share a name.
pub(super) fn hash(id: &str, created_ms: u64, number: u32) -> u32 {
    let hash = blake3::hash(format!("{id} {created_ms} {number}").as_bytes());
    let [a, b, c, d, ..] = *hash.as_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// Returns the name of a trial's run. Each trial has its own, so that a model name never moves to a
/// worse trial.
pub(super) fn name(record: &RecordOf<Tuning>, definition: usize, number: u32) -> String {
    let (id, hash) = (&record.id, |number| hash(&record.id, record.created_ms, number));
    match record.spec.definitions.get(definition).map(|it| &it.template) {
        Some(Template::Request(request)) => {
            let stem = request.arguments["TrainingJobName"].as_str().unwrap_or(id);
            format!("{stem:.REQUEST_STEM_CHARS_MAX$}-{number:03}-{:08x}", hash(number))
        }
        _ if id.len() > STEM_BYTES_MAX => {
            format!("{id:.REQUEST_STEM_CHARS_MAX$}-{:08x}-t{number:03}", hash(0))
        }
        _ => format!("{id}-t{number:03}"),
    }
}

/// Submits the first trial that is ready, and prepares the others. Returns whether one was ready.
pub(super) fn submit(record: &mut RecordOf<Tuning>, view: &View<'_>, plan: &mut Plan) -> bool {
    let (spec, status, mut has_one) = (&record.spec, &mut record.status, false);
    for at in 0..status.trials.len() {
        let trial = &mut status.trials[at];
        let is_waiting = trial.submitted_ms.is_none() && trial.ended_ms.is_none();
        let Some(definition) = spec.definitions.get(trial.definition).filter(|_| is_waiting) else {
            continue;
        };

        let ready = match &definition.template {
            Template::Workload(template) => Some(workload_of(template, trial)),
            Template::Request(template) => {
                let task =
                    PREPARE.task(format!("prepare {}", trial.number), &request_of(template, trial));
                let result = PREPARE.result(view, &task.name);
                plan.tasks.push(task);
                result
            }
        };

        let Some(ready) = ready.filter(|_| !has_one) else { continue };
        has_one = true;
        match view.refusal.clone().map_or(ready, Err) {
            Ok(mut child) => {
                if let (Child::Workload(run), Some(marks)) =
                    (&mut child, stopping::marks(spec, &definition.objective))
                {
                    run.set_marks(marks);
                }
                if let Child::Workload(run) = &mut child {
                    name_objective(run, spec.direction, &definition.objective);
                }

                let tags = [(TUNING_TAG, record.id.clone()), (TRIAL_TAG, trial.number.to_string())];
                let tags = tags.map(|(key, value)| (key.to_owned(), value));
                plan.actions.push(child.tagged(tags.into()).into());
                trial.submitted_ms = Some(view.now.0);
            }
            Err(why) => observe::fail(spec, status, at, &format!("refused: {why}"), view.now.0),
        }
    }
    has_one
}

/// Tells the worker how to rank a trial, so that the user's folder gets the best trial's files.
fn name_objective(run: &mut Spec, direction: Direction, objective: &str) {
    if let Spec::Command(command) = run
        && command.apart == Some(Apart::Trial)
    {
        let is_maximized = direction == Direction::Maximize;
        let variable = if is_maximized { MAXIMIZE_VARIABLE } else { MINIMIZE_VARIABLE };
        command.environment.insert(variable.to_owned(), objective.to_owned());
    }
}

fn workload_of(template: &Spec, trial: &Trial) -> Result<Child, String> {
    let spec = match template {
        Spec::Job(job) => job_with(job, &trial.parameters)?.into(),
        Spec::Command(command) => command_with(command, &trial.parameters).into(),
        Spec::Replicas(_) => return Err("a trial is a job or a command".into()),
    };
    let name = trial.name.parse::<Name>().map_err(|error| error.to_string())?;
    Ok(Child::Workload(spec).named(name))
}

fn request_of(template: &Request, trial: &Trial) -> Request {
    let mut request = template.clone();
    if let Some(arguments) = request.arguments.as_object_mut() {
        let mut all = fixed_of(template);
        all.extend(trial.parameters.clone());
        arguments.insert("HyperParameters".into(), json!(all));
        arguments.insert("TrainingJobName".into(), json!(trial.name));
    }
    request
}

fn fixed_of(request: &Request) -> Point {
    serde_json::from_value(request.arguments["HyperParameters"].clone()).unwrap_or_default()
}

/// Returns the parameter values that the template itself sets.
pub(super) fn fixed(definition: &Definition) -> Point {
    match &definition.template {
        Template::Request(request) => fixed_of(request),
        Template::Workload(spec) => match &**spec {
            Spec::Job(job) => job
                .hyperparameters
                .iter()
                .map(|(name, it)| (name.clone(), it.to_string()))
                .collect(),
            Spec::Command(command) => workload::parameters(command),
            Spec::Replicas(_) => BTreeMap::new(),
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
pub fn job_with(template: &JobSpec, point: &Point) -> Result<JobSpec, TrialJobError> {
    let mut job = json!(template);
    for (name, text) in point {
        let path = if is_job_key(name) { name.clone() } else { format!("hyperparameters.{name}") };
        let mut slot = &mut job;
        for key in path.split('.') {
            let missing = || TrialJobError::UnknownKey { path: quoted(&path) };
            slot = slot.as_object_mut().ok_or_else(missing)?.entry(key).or_insert(Value::Null);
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

fn command_with(template: &CommandSpec, point: &Point) -> CommandSpec {
    let mut command = template.clone();
    let own = command.hyperparameters.iter_mut().flat_map(BTreeMap::values_mut);
    for text in command.argv.iter_mut().chain(command.environment.values_mut()).chain(own) {
        *text = fill(text, |name| point.get(name).map(String::as_str));
    }
    command
}

/// Replaces each `{name}` that has a value. `${name}` is left for the shell.
fn fill<'a>(text: &str, mut value_of: impl FnMut(&str) -> Option<&'a str>) -> String {
    let (mut filled, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('{') {
        filled.push_str(before);
        let end = after.find(['{', '}']).filter(|end| after[*end..].starts_with('}'));
        let end = end.filter(|_| !before.ends_with('$'));
        let (value, end) = end.and_then(|end| Some((value_of(&after[..end])?, end + 1))).unzip();
        filled.push_str(value.unwrap_or("{"));
        rest = &after[end.unwrap_or(0)..];
    }
    filled + rest
}

/// Returns the values from a range that are used to validate a template.
pub fn examples(range: &Range) -> Vec<String> {
    match (range, range.count()) {
        (Range::Categories(values), _) => values.clone(),
        (_, Some(count @ ..=EXAMPLES_MAX)) => (0..count).map(|index| range.nth(index)).collect(),
        (_, Some(count)) => [0, 1, count - 1].map(|index| range.nth(index)).into(),
        (_, None) => [0.0, 0.37, 1.0].map(|position| range.value(position)).into(),
    }
}

/// Checks that each searched parameter can be applied to the template.
pub(super) fn check(definition: &Definition) -> Result<(), String> {
    let ranges = definition.space.ranges();
    let spec = match &definition.template {
        Template::Request(it) if it.operation == "CreateTrainingJob" => return Ok(()),
        Template::Request(it) => return Err(format!("{} is no trial", quoted(&it.operation))),
        Template::Workload(spec) => &**spec,
    };

    if let Some(title) = spec.clone().take_experiment() {
        experiment::check_title(&title).map_err(|refusal| refusal.to_string())?;
    }
    match spec {
        Spec::Job(job) => ranges.iter().try_for_each(|(name, range)| {
            examples(range).into_iter().try_for_each(|value| {
                let key = format!("parameter {} = {}", quoted(name), quoted(&value));
                let changed = job_with(job, &[(name.clone(), value)].into());
                changed.map(drop).map_err(|problem| format!("{key}: {problem}"))
            })
        }),
        Spec::Command(command) => {
            check_command(command, &Vec::from_iter(ranges.keys().map(String::as_str)))
        }
        Spec::Replicas(_) => Err("a trial is a job or a command".into()),
    }
}

fn check_command(command: &CommandSpec, names: &[&str]) -> Result<(), String> {
    let mut unused = names.to_vec();
    let own = command.hyperparameters.iter().flat_map(BTreeMap::values);
    for text in command.argv.iter().chain(command.environment.values()).chain(own) {
        // Only a whole value is checked for unknown names. Other braces may belong to the program.
        let value = text.split_once('=').filter(|(key, _)| !key.contains(' '));
        let value = value.map_or(text.as_str(), |(_, value)| value);
        let whole = value.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
        let is_name = |name: &&str| {
            name.starts_with(char::is_alphabetic)
                && name.chars().all(|it| it.is_alphanumeric() || "_-.".contains(it))
        };
        if let Some(name) = whole.filter(is_name).filter(|name| !names.contains(name)) {
            return Err(format!("{}: {}", quoted(text), unknown("parameter", name, names)));
        }

        fill(text, |name| {
            unused.retain(|other| *other != name);
            None
        });
    }

    match unused.first() {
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
    fn only_the_names_of_parameters_are_replaced() {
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
            assert_eq!(fill(text, value_of), expected);
        }
    }
}
