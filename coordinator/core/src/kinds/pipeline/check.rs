//! Validates a pipeline definition and its parameters before anything runs.
//!
//! An `each` step runs once per element of a list. A *property file* is a JSON file that a step
//! writes and later steps read values from.

mod error;

use std::collections::{BTreeMap, BTreeSet};

use api::json_path::PathStep as Part;
use serde_json::{Value, json};

pub use self::error::PipelineError;
use super::definition::{
    Condition, Operator, ParameterType, PipelineDefinition, PipelineParameter, PipelineStep,
    StepAction,
};
use super::expression::{
    Expression, GetExpression, PathRoot, RECORD_NAME_VARIABLES, RUN_VARIABLES,
    STEP_OUTPUT_VARIABLE, as_number, references, truncated_json,
};
use super::properties::{self, FILES_PROPERTY};
use super::record::PipelineSpec;
use crate::text::quoted;

/// Maximum number of steps in a run. Each element of an `each` step counts.
pub const MAX_STEPS: usize = 2_000;
/// Maximum JSON size of a pipeline. A run must be able to copy it in one transaction.
const MAX_PIPELINE_BYTES: usize = 900 << 10;

/// Validates a pipeline, adds each step's implicit dependencies, and sorts the steps topologically.
///
/// # Errors
/// Returns the first error, naming its step or parameter.
pub fn check(spec: &mut PipelineSpec) -> Result<(), PipelineError> {
    let definition = &mut spec.definition;
    let count = definition.steps.len();
    if count > MAX_STEPS {
        return Err(PipelineError::TooManySteps { count });
    }
    check_parallel(definition.parallel)?;
    normalize_parameters(&mut definition.parameters, "parameter")?;
    check_names(definition.steps.iter().map(|step| step.name.as_str()), "step")?;

    let steps = definition.steps.iter().map(|step| (step.name.as_str(), step)).collect();
    let validator =
        StepValidator { steps, parameters: &definition.parameters, variables: &spec.variables };
    let validated_steps = definition.steps.iter().map(|step| {
        validator
            .validate_step(step)
            .map_err(|problem| PipelineError::InvalidStep { name: step.name.clone(), problem })
    });
    definition.steps = sort_topologically(validated_steps.collect::<Result<_, _>>()?)?;

    match json!(spec).to_string().len() {
        ..=MAX_PIPELINE_BYTES => Ok(()),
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
    role: &'static str,
) -> Result<(), PipelineError> {
    let mut seen = BTreeSet::new();
    for name in names {
        let has_valid_chars =
            name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        let max_length = if role == "step" { 64 } else { 256 };
        if !has_valid_chars || !(1..=max_length).contains(&name.len()) {
            return Err(PipelineError::InvalidName {
                role,
                name: quoted(name),
                max_bytes: max_length,
            });
        }
        if !seen.insert(name) {
            return Err(PipelineError::DuplicateName { role, name: name.to_owned() });
        }
    }
    Ok(())
}

/// Validates parameter names, and coerces defaults and choices to the declared types.
fn normalize_parameters(
    parameters: &mut [PipelineParameter],
    role: &'static str,
) -> Result<(), PipelineError> {
    check_names(parameters.iter().map(|it| it.name.as_str()), role)?;
    for parameter in parameters {
        let invalid_value_error =
            |problem| PipelineError::InvalidValue { role, name: parameter.name.clone(), problem };
        let choices = parameter.choices.iter().map(|choice| parameter.value_type.coerce(choice));
        parameter.choices = choices.collect::<Result<_, _>>().map_err(invalid_value_error)?;
        let default = parameter.default.as_ref().map(|default| parameter.coerce(default));
        parameter.default = default.transpose().map_err(invalid_value_error)?;
    }
    Ok(())
}

/// Returns the value of every declared parameter: the provided one (parsed if it is a string), or
/// the default.
///
/// # Errors
/// Fails if a parameter is unknown, missing, or of the wrong type.
pub fn resolve_parameters(
    declared: &[PipelineParameter],
    provided: &BTreeMap<String, Value>,
) -> Result<BTreeMap<String, Value>, PipelineError> {
    resolve_values(declared, provided, "parameter")
}

pub(super) fn resolve_values(
    declared: &[PipelineParameter],
    provided: &BTreeMap<String, Value>,
    role: &'static str,
) -> Result<BTreeMap<String, Value>, PipelineError> {
    let names: Vec<&str> = declared.iter().map(|it| it.name.as_str()).collect();
    if let Some(name) = provided.keys().find(|name| !names.contains(&name.as_str())) {
        return Err(PipelineError::UndeclaredName {
            role,
            name: name.clone(),
            declared: names.iter().copied().map(str::to_owned).collect(),
        });
    }

    let resolve_entry = |parameter: &PipelineParameter| {
        let PipelineParameter { name, default, value_type, .. } = parameter;
        let missing = || PipelineError::MissingValue {
            role,
            name: name.clone(),
            expected: value_type.description(),
        };
        let value = parameter.coerce(provided.get(name).or(default.as_ref()).ok_or_else(missing)?);
        Ok((
            name.clone(),
            value.map_err(|problem| PipelineError::InvalidValue {
                role,
                name: name.clone(),
                problem,
            })?,
        ))
    };
    declared.iter().map(resolve_entry).collect()
}

pub(super) fn unknown_name_error(role: &str, name: &str, known_names: &[&str]) -> String {
    match api::document::closest_name(name, known_names) {
        Some(suggestion) => {
            format!("there is no {role} {}: did you mean `{suggestion}`?", quoted(name))
        }
        None if known_names.is_empty() => {
            format!("there is no {role} {}: none are defined", quoted(name))
        }
        None => format!(
            "there is no {role} {}, only {}",
            quoted(name),
            crate::text::format_name_list(known_names)
        ),
    }
}

impl PipelineParameter {
    fn coerce(&self, value: &Value) -> Result<Value, String> {
        let value = self.value_type.coerce(value)?;
        if !self.choices.is_empty() && !self.choices.contains(&value) {
            let choices = truncated_json(&json!(self.choices));
            return Err(format!("found {}, expected one of {choices}", truncated_json(&value)));
        }
        Ok(value)
    }
}

impl ParameterType {
    /// Returns the type of a JSON value, or `None` if a parameter cannot hold it.
    pub fn of_value(value: &Value) -> Option<Self> {
        Some(match value {
            Value::String(_) => Self::String,
            Value::Number(number) if number.is_f64() => Self::Float,
            Value::Number(_) => Self::Integer,
            Value::Bool(_) => Self::Boolean,
            Value::Array(_) => Self::List,
            Value::Null | Value::Object(_) => return None,
        })
    }

    fn description(self) -> &'static str {
        match self {
            Self::String => "a string",
            Self::Integer => "an integer",
            Self::Float => "a finite number",
            Self::Boolean => "true or false",
            Self::List => "a list, such as [1, 2] or a,b",
        }
    }

    fn coerce(self, value: &Value) -> Result<Value, String> {
        let coerced = match (self, value) {
            (Self::Float, _) => as_number(value).map(Value::from),
            _ if Self::of_value(value) == Some(self) => Some(value.clone()),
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
        coerced.ok_or_else(|| {
            format!("found {}, expected {}", truncated_json(value), self.description())
        })
    }
}

/// Validates steps against the names that their pipeline declares.
struct StepValidator<'a> {
    steps: BTreeMap<&'a str, &'a PipelineStep>,
    parameters: &'a [PipelineParameter],
    variables: &'a BTreeMap<String, String>,
}

impl StepValidator<'_> {
    fn step(&self, name: &str) -> Result<&PipelineStep, String> {
        let missing =
            || unknown_name_error("step", name, &self.steps.keys().copied().collect::<Vec<_>>());
        self.steps.get(name).copied().ok_or_else(missing)
    }

    /// Validates a step, and returns it with all dependencies listed and property files replaced by
    /// their URIs.
    fn validate_step(&self, step: &PipelineStep) -> Result<PipelineStep, String> {
        let mut action = json!(step.action);
        let mut each = json!(step.each);
        let mut after: BTreeSet<String> = step.after.iter().cloned().collect();
        for (value, may_use_item) in [(&mut action, step.each.is_some()), (&mut each, false)] {
            // Check twice: as written, and again with property files replaced by their URIs.
            for _ in 0..2 {
                for reference in references(value).map_err(|error| error.to_string())? {
                    self.check_reference(&reference, may_use_item)?;
                    after.extend((reference.root == PathRoot::Steps).then_some(reference.name));
                }
                self.expand_property_files(value);
            }
        }

        if let Some(branch) = &step.branch {
            if !matches!(self.step(&branch.step)?.action, StepAction::Condition(_)) {
                return Err(format!(
                    "step `{}` is not a condition, so it has no branches",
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
            StepAction::Condition(conditions) => {
                conditions.iter().try_for_each(|it| self.check_types(it))?
            }
            StepAction::Callback { outputs, .. } => normalize_parameters(outputs, "output")?,
            StepAction::Start { kind, .. } if crate::kinds::by_name(kind).is_none() => {
                return Err(format!("there is no kind {}", quoted(kind)));
            }
            _ => {}
        }

        if step.each.is_some() && !step.files.is_empty() {
            return Err("a step with `each` cannot have files: let a later step read them".into());
        }
        if let Some(actual_type) =
            self.type_of(&each).filter(|actual_type| *actual_type != ParameterType::List)
        {
            return Err(format!("`each` is {}, expected a list", actual_type.description()));
        }
        if let Some(retry) = &step.retry
            && !(retry.attempts > 0 && retry.backoff >= 0.0)
        {
            return Err("expected at least one attempt, and a backoff that is not negative".into());
        }

        let cache = step.cache.clone().filter(|_| action.can_be_cached());
        let after = after.into_iter().collect();
        let each = step.each.as_ref().map(|_| each);
        Ok(PipelineStep { action, after, each, cache, ..step.clone() })
    }

    fn check_reference(
        &self,
        GetExpression { root, name, path }: &GetExpression,
        may_use_item: bool,
    ) -> Result<(), String> {
        let check_known = |role, known_names: Vec<&str>| match known_names.contains(&name.as_str())
        {
            true => Ok(()),
            false => Err(unknown_name_error(role, name, &known_names)),
        };
        match root {
            PathRoot::Item if may_use_item => Ok(()),
            PathRoot::Item => Err("there is no item here: only a step with `each` has one".into()),
            PathRoot::Parameters => check_known(
                "parameter",
                self.parameters.iter().map(|it| it.name.as_str()).collect(),
            ),
            PathRoot::Execution => {
                let extra_variables =
                    self.variables.keys().map(String::as_str).chain([STEP_OUTPUT_VARIABLE]);
                check_known(
                    "variable",
                    RUN_VARIABLES
                        .into_iter()
                        .chain(RECORD_NAME_VARIABLES)
                        .chain(extra_variables)
                        .collect(),
                )
            }
            PathRoot::Steps => properties::check_path(self.step(name)?, path),
        }
    }

    /// Replaces `Steps.S.PropertyFiles.NAME` with the expression for that file's URI.
    fn expand_property_files(&self, value: &mut Value) {
        if let Ok(Some(Expression::Get(GetExpression { root: PathRoot::Steps, name, path }))) =
            Expression::parse(value)
            && let [Part::Name(first), Part::Name(file)] = path.as_slice()
            && let Some(uri) = self.steps.get(&*name).and_then(|step| step.files.get(file))
            && first == FILES_PROPERTY
        {
            return value.clone_from(uri);
        }

        match value {
            Value::Object(fields) => {
                fields.values_mut().for_each(|it| self.expand_property_files(it))
            }
            Value::Array(elements) => {
                elements.iter_mut().for_each(|it| self.expand_property_files(it))
            }
            _ => {}
        }
    }

    /// Returns the static type of a value or expression, or `None` if it is only known at run time.
    fn type_of(&self, value: &Value) -> Option<ParameterType> {
        match Expression::parse(value).ok()? {
            None => ParameterType::of_value(value),
            Some(Expression::Join(..)) => Some(ParameterType::String),
            Some(Expression::Get(GetExpression { root: PathRoot::Parameters, name, path }))
                if path.is_empty() =>
            {
                Some(self.parameters.iter().find(|it| it.name == name)?.value_type)
            }
            Some(Expression::Get(GetExpression { root: PathRoot::Steps, name, path })) => {
                properties::type_of(self.steps.get(&*name)?, &path)
            }
            Some(_) => None,
        }
    }

    fn check_types(&self, condition: &Condition) -> Result<(), String> {
        let (left, operator, right) = match condition {
            Condition::Compare(left, operator, right) => (left, *operator, right),
            Condition::Not(inner) => return self.check_types(inner),
            Condition::Or(alternatives) => {
                return alternatives.iter().try_for_each(|it| self.check_types(it));
            }
            Condition::In(_, list) => {
                let actual_type =
                    self.type_of(list).filter(|actual_type| *actual_type != ParameterType::List);
                let not_a_list_error = |it: ParameterType| {
                    Err(format!("found {} after `in`, expected a list", it.description()))
                };
                return actual_type.map_or(Ok(()), not_a_list_error);
            }
        };

        // Picks a sample value of the operand's type, to try the comparison on. A string expression
        // gets no sample, because its string might hold a number or a boolean.
        let sample_value = |value: &Value| match self.type_of(value)? {
            // Expressions are JSON objects, so anything else is a literal.
            _ if !value.is_object() => Some(value.clone()),
            ParameterType::String => None,
            ParameterType::Integer | ParameterType::Float => Some(json!(1)),
            ParameterType::Boolean => Some(json!(true)),
            ParameterType::List => Some(json!([])),
        };
        let (left_sample, right_sample) = match (sample_value(left), sample_value(right)) {
            (Some(left), Some(right)) => (left, right),
            (Some(sample), None) | (None, Some(sample)) => (sample.clone(), sample),
            (None, None) => return Ok(()),
        };

        operator.compare(&left_sample, &right_sample).map(drop).map_err(|_| {
            let describe_operand = |value: &Value| match self.type_of(value) {
                Some(actual_type) if value.is_object() => {
                    // Drop the examples that follow the comma.
                    actual_type.description().split(',').take(1).collect()
                }
                None if value.is_object() => "a value".to_owned(),
                _ => truncated_json(value),
            };
            let expected = if operator == Operator::Equal { "the same type" } else { "numbers" };
            format!(
                "it compares {} with {}, expected {expected}",
                describe_operand(left),
                describe_operand(right)
            )
        })
    }
}

/// Sorts steps so that each follows its dependencies, otherwise keeping their order. Fails on a
/// cycle.
fn sort_topologically(steps: Vec<PipelineStep>) -> Result<Vec<PipelineStep>, PipelineError> {
    let index_by_name: BTreeMap<&str, usize> =
        steps.iter().enumerate().map(|(index, step)| (step.name.as_str(), index)).collect();
    let dependencies_of =
        |index: usize| steps[index].after.iter().map(|name| index_by_name[name.as_str()]);
    let mut unmet_dependencies: Vec<usize> = steps.iter().map(|step| step.after.len()).collect();
    let mut dependents = vec![Vec::new(); steps.len()];
    (0..steps.len()).for_each(|index| {
        dependencies_of(index).for_each(|dependency| dependents[dependency].push(index))
    });

    let mut ready: BTreeSet<usize> =
        (0..steps.len()).filter(|index| unmet_dependencies[*index] == 0).collect();
    let mut order = Vec::new();
    while let Some(index) = ready.pop_first() {
        order.push(steps[index].clone());
        for dependent in &dependents[index] {
            unmet_dependencies[*dependent] -= 1;
            ready.extend((unmet_dependencies[*dependent] == 0).then_some(*dependent));
        }
    }

    // Every remaining step depends on another remaining step, so following them leads to a cycle.
    let mut path = Vec::new();
    let mut next = unmet_dependencies.iter().position(|unmet_count| *unmet_count > 0);
    while let Some(index) = next {
        if let Some(cycle_start) = path.iter().position(|seen| *seen == index) {
            let names = path[cycle_start..].iter().skip(1).take(20).chain([&index]);
            let names: Vec<_> = names.map(|index| format!("`{}`", steps[*index].name)).collect();
            return Err(PipelineError::Cycle {
                step: steps[index].name.clone(),
                dependencies: names,
            });
        }
        path.push(index);
        next = dependencies_of(index).find(|dependency| unmet_dependencies[*dependency] > 0);
    }
    Ok(order)
}

impl<A> PipelineDefinition<A> {
    /// Returns the direct and indirect dependencies of `steps`.
    pub fn transitive_dependencies<'a>(&'a self, steps: &[String]) -> BTreeSet<&'a str> {
        let mut dependencies = BTreeSet::new();
        // The steps are in dependency order, so one backward pass is enough.
        for step in self.steps.iter().rev() {
            if steps.contains(&step.name) || dependencies.contains(step.name.as_str()) {
                dependencies.extend(step.after.iter().map(String::as_str));
            }
        }
        dependencies
    }
}
