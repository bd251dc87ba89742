//! Validates a pipeline definition and its parameters before anything runs.

mod error;

use std::collections::{BTreeMap, BTreeSet};

use api::json_path::Step as Part;
use serde_json::{Value, json};

pub use self::error::PipelineError;
use super::definition::{Condition, Definition, Operator, Parameter, Step, StepAction, Type};
use super::expression::{
    Expression, Get, OWN_NAME, OWN_OUTPUT, Root, VARIABLES, number, references, shown,
};
use super::properties::{self, FILES};
use super::record::PipelineSpec;
use crate::text::quoted;

/// Maximum number of steps in a run. Each element of an `each` step counts.
pub const STEPS_MAX: usize = 2_000;
/// Maximum JSON size of a pipeline. A run must be able to copy it in one transaction.
const BYTES_MAX: usize = 900 << 10;

/// Validates a pipeline, adds each step's implicit dependencies, and sorts the steps topologically.
///
/// # Errors
/// Returns the first error, naming its step or parameter.
pub fn check(spec: &mut PipelineSpec) -> Result<(), PipelineError> {
    let definition = &mut spec.definition;
    let count = definition.steps.len();
    if count > STEPS_MAX {
        return Err(PipelineError::TooManySteps { count });
    }
    check_parallel(definition.parallel)?;
    declare(&mut definition.parameters, "parameter")?;
    check_names(definition.steps.iter().map(|step| step.name.as_str()), "step")?;

    let steps = definition.steps.iter().map(|step| (step.name.as_str(), step)).collect();
    let known = Known { steps, parameters: &definition.parameters, variables: &spec.variables };
    let completed = definition.steps.iter().map(|step| {
        known
            .complete(step)
            .map_err(|problem| PipelineError::InvalidStep { name: step.name.clone(), problem })
    });
    definition.steps = sorted(completed.collect::<Result<_, _>>()?)?;

    match json!(spec).to_string().len() {
        ..=BYTES_MAX => Ok(()),
        bytes => Err(PipelineError::TooLarge { bytes }),
    }
}

pub(super) fn check_parallel(limit: Option<u32>) -> Result<(), PipelineError> {
    match limit {
        Some(0) => Err(PipelineError::ZeroParallelism),
        _ => Ok(()),
    }
}

fn check_names<'a>(
    names: impl Iterator<Item = &'a str>,
    what: &'static str,
) -> Result<(), PipelineError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        let longest = if what == "step" { 64 } else { 256 };
        if !is_plain || !(1..=longest).contains(&name.len()) {
            return Err(PipelineError::InvalidName {
                role: what,
                name: quoted(name),
                max_bytes: longest,
            });
        }
        if !seen.insert(name) {
            return Err(PipelineError::DuplicateName { role: what, name: name.to_owned() });
        }
    }
    Ok(())
}

/// Validates parameter names, and coerces defaults and choices to the declared types.
fn declare(all: &mut [Parameter], what: &'static str) -> Result<(), PipelineError> {
    check_names(all.iter().map(|it| it.name.as_str()), what)?;
    for parameter in all {
        let wrong = |problem| PipelineError::InvalidValue {
            role: what,
            name: parameter.name.clone(),
            problem,
        };
        let choices = parameter.choices.iter().map(|choice| parameter.of.read(choice));
        parameter.choices = choices.collect::<Result<_, _>>().map_err(wrong)?;
        let default = parameter.default.as_ref().map(|default| parameter.read(default));
        parameter.default = default.transpose().map_err(wrong)?;
    }
    Ok(())
}

/// Returns the value of every declared parameter: the provided one (parsed if it is a string), or
/// the default.
///
/// # Errors
/// Fails if a parameter is unknown, missing, or of the wrong type.
pub fn parameters(
    declared: &[Parameter],
    given: &BTreeMap<String, Value>,
) -> Result<BTreeMap<String, Value>, PipelineError> {
    values(declared, given, "parameter")
}

pub(super) fn values(
    declared: &[Parameter],
    given: &BTreeMap<String, Value>,
    what: &'static str,
) -> Result<BTreeMap<String, Value>, PipelineError> {
    let names: Vec<&str> = declared.iter().map(|it| it.name.as_str()).collect();
    if let Some(name) = given.keys().find(|name| !names.contains(&name.as_str())) {
        return Err(PipelineError::UndeclaredName {
            role: what,
            name: name.clone(),
            declared: names.iter().copied().map(str::to_owned).collect(),
        });
    }

    let value = |parameter: &Parameter| {
        let Parameter { name, default, of, .. } = parameter;
        let missing =
            || PipelineError::MissingValue { role: what, name: name.clone(), expected: of.noun() };
        let value = parameter.read(given.get(name).or(default.as_ref()).ok_or_else(missing)?);
        Ok((
            name.clone(),
            value.map_err(|problem| PipelineError::InvalidValue {
                role: what,
                name: name.clone(),
                problem,
            })?,
        ))
    };
    declared.iter().map(value).collect()
}

pub(super) fn not_among(what: &str, name: &str, known: &[&str]) -> String {
    match api::document::nearest(name, known) {
        Some(near) => format!("there is no {what} {}: did you mean `{near}`?", quoted(name)),
        None if known.is_empty() => format!("there is no {what} {}, nor any other", quoted(name)),
        None => format!("there is no {what} {}, only {}", quoted(name), crate::text::list(known)),
    }
}

impl Parameter {
    fn read(&self, value: &Value) -> Result<Value, String> {
        let value = self.of.read(value)?;
        if !self.choices.is_empty() && !self.choices.contains(&value) {
            let choices = shown(&json!(self.choices));
            return Err(format!("found {}, expected one of {choices}", shown(&value)));
        }
        Ok(value)
    }
}

impl Type {
    /// Returns the type of a JSON value, or `None` if a parameter cannot hold it.
    pub fn of(value: &Value) -> Option<Self> {
        Some(match value {
            Value::String(_) => Self::String,
            Value::Number(number) if number.is_f64() => Self::Float,
            Value::Number(_) => Self::Integer,
            Value::Bool(_) => Self::Boolean,
            Value::Array(_) => Self::List,
            Value::Null | Value::Object(_) => return None,
        })
    }

    fn noun(self) -> &'static str {
        match self {
            Self::String => "a text",
            Self::Integer => "an integer",
            Self::Float => "a finite number",
            Self::Boolean => "true or false",
            Self::List => "a list, such as [1, 2] or a,b",
        }
    }

    fn read(self, value: &Value) -> Result<Value, String> {
        let read = match (self, value) {
            (Self::Float, _) => number(value).map(Value::from),
            _ if Self::of(value) == Some(self) => Some(value.clone()),
            (Self::Integer, Value::String(text)) => text.trim().parse::<i64>().ok().map(Into::into),
            (Self::Boolean, Value::String(text)) => {
                text.to_lowercase().parse::<bool>().ok().map(Into::into)
            }
            (Self::List, Value::String(text)) if text.trim_start().starts_with('[') => {
                serde_json::from_str(text).ok()
            }
            (Self::List, Value::String(text)) => Some(text.split_terminator(',').collect()),
            _ => None,
        };
        read.ok_or_else(|| format!("found {}, expected {}", shown(value), self.noun()))
    }
}

/// Validates steps against the names that their pipeline declares.
struct Known<'a> {
    steps: BTreeMap<&'a str, &'a Step>,
    parameters: &'a [Parameter],
    variables: &'a BTreeMap<String, String>,
}

impl Known<'_> {
    fn step(&self, name: &str) -> Result<&Step, String> {
        let missing = || not_among("step", name, &self.steps.keys().copied().collect::<Vec<_>>());
        self.steps.get(name).copied().ok_or_else(missing)
    }

    /// Validates a step, and returns it with all dependencies listed and property files replaced by
    /// their URIs.
    fn complete(&self, step: &Step) -> Result<Step, String> {
        let (mut action, mut each) = (json!(step.action), json!(step.each));
        let mut after: BTreeSet<String> = step.after.iter().cloned().collect();
        for (value, has_item) in [(&mut action, step.each.is_some()), (&mut each, false)] {
            for _ in ["as it is written", "with the addresses of files"] {
                for get in references(value)? {
                    self.check_get(&get, has_item)?;
                    after.extend((get.root == Root::Steps).then_some(get.name));
                }
                self.insert_files(value);
            }
        }

        if let Some(branch) = &step.branch {
            if !matches!(self.step(&branch.step)?.action, StepAction::Condition(_)) {
                return Err(format!(
                    "step `{}` is no condition, so it has no branches",
                    branch.step
                ));
            }
            after.insert(branch.step.clone());
        }
        after.iter().try_for_each(|name| self.step(name).map(drop))?;

        let mut action: StepAction =
            api::json::convert(&action).map_err(|error| error.to_string())?;
        match &mut action {
            StepAction::Condition(_) if step.each.is_some() => {
                return Err("a condition cannot run for each element of a list".into());
            }
            StepAction::Condition(all) => all.iter().try_for_each(|it| self.check_types(it))?,
            StepAction::Callback { outputs, .. } => declare(outputs, "output")?,
            StepAction::Start { kind, .. } if crate::kinds::named(kind).is_none() => {
                return Err(format!("there is no kind {}", quoted(kind)));
            }
            _ => {}
        }

        if step.each.is_some() && !step.files.is_empty() {
            return Err("a step with `each` cannot have files: let a later step read them".into());
        }
        if let Some(found) = self.type_of(&each).filter(|found| *found != Type::List) {
            return Err(format!("`each` is {}, expected a list", found.noun()));
        }
        if let Some(retry) = &step.retry
            && !(retry.attempts > 0 && retry.backoff >= 0.0)
        {
            return Err("expected at least one attempt, and a backoff that is not negative".into());
        }

        let cache = step.cache.clone().filter(|_| action.can_be_cached());
        let (after, each) = (after.into_iter().collect(), step.each.as_ref().map(|_| each));
        Ok(Step { action, after, each, cache, ..step.clone() })
    }

    fn check_get(&self, Get { root, name, path }: &Get, has_item: bool) -> Result<(), String> {
        let among = |what, known: Vec<&str>| match known.contains(&name.as_str()) {
            true => Ok(()),
            false => Err(not_among(what, name, &known)),
        };
        match root {
            Root::Item if has_item => Ok(()),
            Root::Item => Err("there is no item here: only a step with `each` has one".into()),
            Root::Parameters => {
                among("parameter", self.parameters.iter().map(|it| it.name.as_str()).collect())
            }
            Root::Execution => {
                let more = self.variables.keys().map(String::as_str).chain([OWN_OUTPUT]);
                among("variable", VARIABLES.into_iter().chain(OWN_NAME).chain(more).collect())
            }
            Root::Steps => properties::check(self.step(name)?, path),
        }
    }

    /// Replaces `Steps.S.PropertyFiles.NAME` with the expression for that file's URI.
    fn insert_files(&self, value: &mut Value) {
        if let Ok(Some(Expression::Get(Get { root: Root::Steps, name, path }))) =
            Expression::of(value)
            && let [Part::Name(first), Part::Name(file)] = path.as_slice()
            && let Some(address) = self.steps.get(&*name).and_then(|step| step.files.get(file))
            && first == FILES
        {
            return value.clone_from(address);
        }

        match value {
            Value::Object(members) => members.values_mut().for_each(|it| self.insert_files(it)),
            Value::Array(elements) => elements.iter_mut().for_each(|it| self.insert_files(it)),
            _ => {}
        }
    }

    /// Returns the static type of a value or expression, or `None` if it is only known at run time.
    fn type_of(&self, value: &Value) -> Option<Type> {
        match Expression::of(value).ok()? {
            None => Type::of(value),
            Some(Expression::Join(..)) => Some(Type::String),
            Some(Expression::Get(Get { root: Root::Parameters, name, path }))
                if path.is_empty() =>
            {
                Some(self.parameters.iter().find(|it| it.name == name)?.of)
            }
            Some(Expression::Get(Get { root: Root::Steps, name, path })) => {
                properties::type_of(self.steps.get(&*name)?, &path)
            }
            Some(_) => None,
        }
    }

    fn check_types(&self, condition: &Condition) -> Result<(), String> {
        let (left, operator, right) = match condition {
            Condition::Compare(left, operator, right) => (left, *operator, right),
            Condition::Not(inner) => return self.check_types(inner),
            Condition::Or(any) => return any.iter().try_for_each(|it| self.check_types(it)),
            Condition::In(_, list) => {
                let found = self.type_of(list).filter(|found| *found != Type::List);
                let wrong =
                    |it: Type| Err(format!("found {} after `in`, expected a list", it.noun()));
                return found.map_or(Ok(()), wrong);
            }
        };

        // Picks a sample value of the operand's type. A string expression has none, because it
        // could hold anything.
        let example = |value: &Value| match self.type_of(value)? {
            _ if !value.is_object() => Some(value.clone()),
            Type::String => None,
            Type::Integer | Type::Float => Some(json!(1)),
            Type::Boolean => Some(json!(true)),
            Type::List => Some(json!([])),
        };
        let (left_example, right_example) = match (example(left), example(right)) {
            (Some(left), Some(right)) => (left, right),
            (Some(sample), None) | (None, Some(sample)) => (sample.clone(), sample),
            (None, None) => return Ok(()),
        };

        operator.holds(&left_example, &right_example).map(drop).map_err(|_| {
            let side = |value: &Value| match self.type_of(value) {
                Some(found) if value.is_object() => found.noun().split(',').take(1).collect(),
                None if value.is_object() => "a value".to_owned(),
                _ => shown(value),
            };
            let expected = if operator == Operator::Equal { "the same type" } else { "numbers" };
            format!("it compares {} with {}, expected {expected}", side(left), side(right))
        })
    }
}

/// Sorts steps so that each follows its dependencies, otherwise keeping their order. Fails on a
/// cycle.
fn sorted(steps: Vec<Step>) -> Result<Vec<Step>, PipelineError> {
    let place: BTreeMap<&str, usize> =
        steps.iter().enumerate().map(|(at, step)| (step.name.as_str(), at)).collect();
    let before = |at: usize| steps[at].after.iter().map(|name| place[name.as_str()]);
    let mut waits: Vec<usize> = steps.iter().map(|step| step.after.len()).collect();
    let mut followers = vec![Vec::new(); steps.len()];
    (0..steps.len()).for_each(|at| before(at).for_each(|first| followers[first].push(at)));

    let mut ready: BTreeSet<usize> = (0..steps.len()).filter(|at| waits[*at] == 0).collect();
    let mut order = Vec::new();
    while let Some(at) = ready.pop_first() {
        order.push(steps[at].clone());
        for follower in &followers[at] {
            waits[*follower] -= 1;
            ready.extend((waits[*follower] == 0).then_some(*follower));
        }
    }

    // Every remaining step depends on another remaining step, so following them leads to a cycle.
    let (mut way, mut next) = (Vec::new(), waits.iter().position(|waits| *waits > 0));
    while let Some(at) = next {
        if let Some(first) = way.iter().position(|seen| *seen == at) {
            let names = way[first..].iter().skip(1).take(20).chain([&at]);
            let names: Vec<_> = names.map(|at| format!("`{}`", steps[*at].name)).collect();
            return Err(PipelineError::Cycle { step: steps[at].name.clone(), dependencies: names });
        }
        way.push(at);
        next = before(at).find(|first| waits[*first] > 0);
    }
    Ok(order)
}

impl<A> Definition<A> {
    /// Returns the direct and indirect dependencies of `steps`.
    pub fn before<'a>(&'a self, steps: &[String]) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        for step in self.steps.iter().rev() {
            if steps.contains(&step.name) || found.contains(step.name.as_str()) {
                found.extend(step.after.iter().map(String::as_str));
            }
        }
        found
    }
}
