//! Pipeline expressions: values that are only known at run time. They use SageMaker's syntax and
//! can appear anywhere in JSON:
//!
//! - `{"Get": "Parameters.NAME"}`, `"Steps.STEP.PATH"`, `"Execution.NAME"` or `"Item"`
//! - `{"Std:Join": {"On": "/", "Values": […]}}` joins values into a string.
//! - `{"Std:JsonGet": {"S3Uri": URI, "Path": "a.b[0]"}}` reads a JSON file. `PropertyFile` means
//!   the same as `S3Uri`.
//! - `{"Std:Address": {"Folder": "/home/me", "Values": […]}}` is a Cohort extension that joins the
//!   values into an absolute URI. If the first value is a list, it yields one URI per element.
//!
//! A result is never searched for further expressions.

use std::cell::Cell;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use api::document::unknown_name_message;
use api::json_path::{JsonPath, PathStep as Part, follow_steps};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::PipelineRun;
use super::definition::{Condition, Operator};
use super::graph::element_name;
use super::record::StepStatus;
use crate::kinds::RecordOf;
use crate::text::quoted;

/// The variables that hold the name of the step's own record.
pub(super) const RECORD_NAME_VARIABLES: [&str; 3] =
    ["StepRecordName", "TrainingJobName", "ProcessingJobName"];
/// The variable that holds an output URI unique to this attempt of the step.
pub const STEP_OUTPUT_VARIABLE: &str = "StepOutput";
/// The variables that every run has.
pub(super) const RUN_VARIABLES: [&str; 5] =
    ["PipelineName", "PipelineExecutionId", "StartDateTime", "CurrentDateTime", "Tags"];

/// Maximum total output of the expressions in one value. This is far more than a record can hold.
const MAX_RESOLVED_BYTES: usize = 16 << 20;

/// The first segment of a `Get` path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "see the module")]
pub enum PathRoot {
    Parameters,
    Steps,
    Execution,
    Item,
}

/// A parsed `Get` expression.
#[derive(Clone, Debug, PartialEq)]
pub struct GetExpression {
    /// The first segment of the path.
    pub root: PathRoot,
    /// The parameter, step or variable; empty for an item.
    pub name: String,
    /// The remaining path into the value.
    pub path: Vec<Part>,
}

impl GetExpression {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let as_name = |part: Option<Part>| match part {
            Some(Part::Name(name)) => Some(name),
            _ => None,
        };

        let mut parts = text.parse::<JsonPath>()?.steps().to_vec().into_iter();
        let root = match as_name(parts.next()).as_deref() {
            Some("Parameters") => Some(PathRoot::Parameters),
            Some("Steps") => Some(PathRoot::Steps),
            Some("Execution") => Some(PathRoot::Execution),
            Some("Item") => Some(PathRoot::Item),
            _ => None,
        };

        let name =
            if root == Some(PathRoot::Item) { Some(String::new()) } else { as_name(parts.next()) };
        let (root, name) = root.zip(name).ok_or_else(|| {
            format!("{}: expected Parameters.NAME, Steps.NAME.… or Execution.NAME", quoted(text))
        })?;
        Ok(Self { root, name, path: parts.collect() })
    }
}

/// Builds an expression that reads a value.
pub fn get_expr(path: &str) -> Value {
    json!({ "Get": path })
}

/// Builds an expression that concatenates values into a string.
pub fn join_expr(values: Vec<Value>) -> Value {
    json!({ "Std:Join": { "On": "", "Values": values } })
}

/// Builds an expression that concatenates values into a URI. A relative path starts in `folder`.
pub fn uri_expr(folder: &str, values: Vec<Value>) -> Value {
    json!({ "Std:Address": { "Folder": folder, "Values": values } })
}

/// Builds an expression that reads a value from a JSON file.
pub fn json_get_expr(uri: Value, path: &str) -> Value {
    json!({ "Std:JsonGet": { "S3Uri": uri, "Path": path } })
}

pub(super) enum Expression<'a> {
    Get(GetExpression),
    /// The separator, and the values to join.
    Join(&'a str, &'a [Value]),
    /// The file's URI, and the JSON path within the file.
    JsonGet(&'a Value, &'a str),
    /// The base folder for relative paths, and the values to join.
    Address(&'a str, &'a [Value]),
}

impl<'a> Expression<'a> {
    /// Parses a value as an expression. Returns `None` for plain JSON, which may still contain
    /// expressions.
    pub(super) fn parse(value: &'a Value) -> Result<Option<Self>, String> {
        let single_field = value.as_object().filter(|fields| fields.len() == 1);
        let Some((name, inner)) = single_field.and_then(|fields| fields.iter().next()) else {
            return Ok(None);
        };

        let (expression, expected) = match name.as_str() {
            "Get" => {
                (inner.as_str().map(GetExpression::parse).transpose()?.map(Self::Get), "a string")
            }
            "Std:Join" => {
                let separator = inner.get("On").map_or(Some(""), Value::as_str);
                let operands = separator.zip(inner["Values"].as_array());
                (
                    operands.map(|(separator, values)| Self::Join(separator, values)),
                    "a string `On` and a list `Values`",
                )
            }
            "Std:Address" => {
                let operands = inner["Folder"].as_str().zip(inner["Values"].as_array());
                (
                    operands.map(|(folder, values)| Self::Address(folder, values)),
                    "`Folder` and `Values`",
                )
            }
            "Std:JsonGet" => {
                let path = inner["Path"].as_str();
                path.map(str::parse::<JsonPath>).transpose()?;
                let operands = inner.get("PropertyFile").or(inner.get("S3Uri")).zip(path);
                let expression = operands.map(|(uri, path)| Self::JsonGet(uri, path));
                (expression, "`Path`, and `PropertyFile` or `S3Uri`")
            }
            _ if name.starts_with("Std:") => {
                return Err(unknown_name_message("function", name, &["Std:Join", "Std:JsonGet"]));
            }
            _ => return Ok(None),
        };

        expression
            .map(Some)
            .ok_or_else(|| format!("`{name}` has {}, expected {expected}", truncated_json(inner)))
    }
}

/// Returns whether the value itself is an expression, even a malformed one.
pub fn is_expression(value: &Value) -> bool {
    !matches!(Expression::parse(value), Ok(None))
}

/// Why a value's expressions cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum ExpressionError {
    /// An expression has an invalid path, an unknown function or the wrong operands.
    #[error("{0}")]
    Malformed(String),
}

/// Returns all `Get` expressions in a value.
///
/// # Errors
/// Fails if an expression is malformed.
pub fn references(value: &Value) -> Result<Vec<GetExpression>, ExpressionError> {
    let mut collected = Vec::new();
    let mut stack = vec![value];
    while let Some(value) = stack.pop() {
        match (Expression::parse(value).map_err(ExpressionError::Malformed)?, value) {
            (Some(Expression::Get(reference)), _) => collected.push(reference),
            (_, Value::Object(fields)) => stack.extend(fields.values().rev()),
            (_, Value::Array(elements)) => stack.extend(elements.iter().rev()),
            _ => {}
        }
    }
    Ok(collected)
}

/// The location of a value in a JSON file: the input of
/// [`READ_PROPERTY_FILE_TASK`](super::cache::READ_PROPERTY_FILE_TASK).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FileValueRef {
    /// The URI of the file.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The JSON path to the value.
    pub path: String,
}

/// Why an expression could not be resolved.
#[derive(Clone, Debug, PartialEq)]
pub enum ResolveError {
    /// This value must be read from its file first.
    NeedsFile(FileValueRef),
    /// The expression can never be resolved, for this reason.
    Invalid(String),
}

impl From<String> for ResolveError {
    fn from(text: String) -> Self {
        Self::Invalid(text)
    }
}

/// The values that all steps of a run can read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RunContext {
    /// `Parameters.NAME`.
    pub parameters: BTreeMap<String, Value>,
    /// `Execution.NAME`.
    pub variables: BTreeMap<String, Value>,
}

impl RunContext {
    /// Builds the context from a run and its pipeline's `variables`.
    pub fn for_run(
        run: &RecordOf<PipelineRun>,
        variables: &BTreeMap<String, String>,
        now_ms: u64,
    ) -> Self {
        let format_time = |ms: u64| {
            let time = jiff::Timestamp::from_millisecond(ms as i64).unwrap_or_default();
            json!(format!("{time:.3}"))
        };

        let values = [
            json!(run.spec.pipeline),
            json!(run.id),
            format_time(run.created_ms),
            format_time(now_ms),
            json!(run.tags),
        ];

        let custom_variables =
            variables.iter().map(|(name, it)| (name.clone(), json!(it.replace("{id}", &run.id))));
        let variables = RUN_VARIABLES
            .map(str::to_owned)
            .into_iter()
            .zip(values)
            .chain(custom_variables)
            .collect();
        Self { parameters: run.spec.parameters.clone(), variables }
    }

    /// Returns a scope with no step results or files.
    pub fn scope(&self) -> StepScope<'_> {
        static NO_STEPS: BTreeMap<String, StepStatus> = BTreeMap::new();
        StepScope {
            context: self,
            steps: &NO_STEPS,
            item: None,
            name: "",
            output: "",
            read_file_value: &|_| None,
        }
    }
}

/// The values that one step's expressions can read.
pub struct StepScope<'a> {
    /// The run's parameters and variables.
    pub context: &'a RunContext,
    /// The statuses of earlier steps.
    pub steps: &'a BTreeMap<String, StepStatus>,
    /// The current list element, for an `each` step (a step that runs once per element).
    pub item: Option<&'a Value>,
    /// The name of the step's record.
    pub name: &'a str,
    /// The step's output URI.
    pub output: &'a str,
    /// Returns a value from a file, or `None` if it has not been read yet.
    pub read_file_value: &'a dyn Fn(&FileValueRef) -> Option<Result<Value, String>>,
}

impl StepScope<'_> {
    /// Returns the JSON with every expression replaced by its value.
    ///
    /// # Errors
    /// See [`ResolveError`].
    pub fn resolve(&self, value: &Value) -> Result<Value, ResolveError> {
        self.resolve_with_budget(value, &Cell::new(MAX_RESOLVED_BYTES))
    }

    /// Resolves `value`, subtracting the size of each expression's output from `byte_budget`.
    fn resolve_with_budget(
        &self,
        value: &Value,
        byte_budget: &Cell<usize>,
    ) -> Result<Value, ResolveError> {
        let resolve = |value: &Value| self.resolve_with_budget(value, byte_budget);
        let resolve_all =
            |values: &[Value]| values.iter().map(resolve).collect::<Result<Vec<_>, _>>();
        let consume_budget = |bytes: usize| {
            byte_budget.get().checked_sub(bytes).map(|rest| byte_budget.set(rest)).ok_or_else(
                || {
                    let max_mib = MAX_RESOLVED_BYTES >> 20;
                    format!(
                        "its expressions produce more than {max_mib} MiB: pass large values in files"
                    )
                },
            )
        };
        let charge_to_budget =
            |value: Value| consume_budget(value.to_string().len()).map(|()| value);

        Ok(match (Expression::parse(value)?, value) {
            (Some(Expression::Get(reference)), _) => charge_to_budget(self.lookup(&reference)?)?,
            (Some(Expression::Join(separator, values)), _) => {
                let strings = Vec::from_iter(resolve_all(values)?.iter().map(to_plain_string));
                consume_budget(strings.iter().map(|text| text.len() + separator.len()).sum())?;
                strings.join(separator).into()
            }
            (Some(Expression::Address(folder, values)), _) => {
                let values = resolve_all(values)?;
                let rest: String = values.iter().skip(1).map(to_plain_string).collect();
                let to_absolute_uri = |first: &Value| match to_plain_string(first) + &rest {
                    joined if let Err(problem) = consume_budget(folder.len() + joined.len()) => {
                        Err(problem)
                    }
                    empty if empty.is_empty() => Err("a URI is empty".to_owned()),
                    uri if uri.contains("://") => Ok(json!(uri)),
                    path if path.starts_with('/') => Ok(json!(format!("file://{path}"))),
                    path => Ok(json!(format!("file://{folder}/{path}"))),
                };
                match values.first().unwrap_or(&json!("")) {
                    Value::Array(list) => {
                        list.iter().map(to_absolute_uri).collect::<Result<_, _>>()?
                    }
                    first => to_absolute_uri(first)?,
                }
            }
            (Some(Expression::JsonGet(uri, path)), _) => {
                let file =
                    FileValueRef { uri: to_plain_string(&resolve(uri)?), path: path.to_owned() };
                charge_to_budget(
                    (self.read_file_value)(&file).ok_or(ResolveError::NeedsFile(file))??,
                )?
            }
            (None, Value::Array(elements)) => resolve_all(elements)?.into(),
            (None, Value::Object(fields)) => {
                let resolve_field = |(name, it): (&String, _)| Ok((name.clone(), resolve(it)?));
                Value::Object(
                    fields.iter().map(resolve_field).collect::<Result<_, ResolveError>>()?,
                )
            }
            (None, plain) => plain.clone(),
        })
    }

    fn lookup(&self, GetExpression { root, name, path }: &GetExpression) -> Result<Value, String> {
        let value_at = |description: &str, value: Option<&Value>| {
            let value = value.ok_or_else(|| format!("{description} has no value"))?;
            follow_steps(path, value)
                .cloned()
                .map_err(|problem| format!("in {description}, {problem}"))
        };
        let step_property = |name: &str| {
            let status = self.steps.get(name).filter(|status| status.state.is_success());
            value_at(
                &format!("the result of step `{name}`"),
                status.map(|status| &status.properties),
            )
        };

        match root {
            PathRoot::Parameters => {
                value_at(&format!("parameter `{name}`"), self.context.parameters.get(name))
            }
            PathRoot::Item => value_at("its item", self.item),
            PathRoot::Execution if RECORD_NAME_VARIABLES.contains(&name.as_str()) => {
                Ok(self.name.into())
            }
            PathRoot::Execution if name == STEP_OUTPUT_VARIABLE => Ok(self.output.into()),
            PathRoot::Execution => {
                value_at(&format!("the run's `{name}`"), self.context.variables.get(name))
            }
            PathRoot::Steps => match self.steps.get(name).and_then(StepStatus::each_items) {
                Some(list) => {
                    (0..list.len()).map(|index| step_property(&element_name(name, index))).collect()
                }
                None => step_property(name),
            },
        }
    }

    /// Returns whether a condition holds, and the condition formatted with its resolved values.
    pub(super) fn evaluate(&self, condition: &Condition) -> Result<(bool, String), ResolveError> {
        Ok(match condition {
            Condition::Compare(left, operator, right) => {
                let symbol = to_plain_string(&json!(operator));
                // Two bare numbers would not tell the reader what was compared.
                let names = operand_name(left).zip(operand_name(right));
                let legend = names.map(|(left, right)| format!(" ({left} {symbol} {right})"));

                let left = self.resolve(left)?;
                let right = self.resolve(right)?;
                let description = format!(
                    "{} {symbol} {}{}",
                    truncated_json(&left),
                    truncated_json(&right),
                    legend.unwrap_or_default()
                );
                (operator.compare(&left, &right)?, description)
            }
            Condition::In(value, list) => {
                let value = self.resolve(value)?;
                let list = self.resolve(list)?;
                let type_error =
                    || format!("found {} after `in`, expected a list", truncated_json(&list));
                let elements = list.as_array().ok_or_else(type_error)?.iter();
                // A list may mix types, so prefer a match, then a mismatch, then a type error. If
                // no element is comparable, the condition fails instead of counting as false.
                let holds = (elements.map(|other| Operator::Equal.compare(&value, other)))
                    .max_by_key(|result| result.as_ref().ok().copied())
                    .unwrap_or(Ok(false))?;
                (holds, format!("{} in {}", truncated_json(&value), truncated_json(&list)))
            }
            Condition::Not(inner) => {
                let (holds, description) = self.evaluate(inner)?;
                (!holds, format!("not ({description})"))
            }
            Condition::Or(alternatives) => {
                let (outcomes, description) = self.evaluate_all(alternatives)?;
                (outcomes.contains(&true), format!("({})", description.join(" or ")))
            }
        })
    }

    pub(super) fn evaluate_all(
        &self,
        conditions: &[Condition],
    ) -> Result<(Vec<bool>, Vec<String>), ResolveError> {
        conditions.iter().map(|condition| self.evaluate(condition)).collect()
    }
}

/// Returns the name of the parameter or metric that an operand reads, such as `min_gain`.
fn operand_name(operand: &Value) -> Option<String> {
    let Ok(Some(Expression::Get(reference))) = Expression::parse(operand) else { return None };
    match (reference.root, reference.path.last()) {
        (PathRoot::Parameters, None) => Some(reference.name),
        (PathRoot::Steps, Some(Part::Name(name))) => Some(name.clone()),
        _ => None,
    }
}

impl Operator {
    /// Applies the operator. Incomparable values are an error, so that no branch is taken by
    /// mistake.
    pub(super) fn compare(self, left: &Value, right: &Value) -> Result<bool, String> {
        let as_integer = |value: &Value| value.as_i64().or_else(|| value.as_str()?.parse().ok());
        let as_bool = |value: &Value| to_plain_string(value).to_lowercase().parse::<bool>().ok();
        let is_equality = self == Self::Equal;

        let order = match (left, right) {
            (Value::String(left), Value::String(right)) if is_equality => Some(left.cmp(right)),
            (Value::Bool(_), _) | (_, Value::Bool(_)) if is_equality => {
                as_bool(left).zip(as_bool(right)).map(|(left, right)| left.cmp(&right))
            }
            (Value::Array(_), Value::Array(_)) if is_equality => return Ok(left == right),
            _ => match as_integer(left).zip(as_integer(right)) {
                Some((left, right)) => Some(left.cmp(&right)),
                None => as_number(left).zip(as_number(right)).and_then(|(a, b)| a.partial_cmp(&b)),
            },
        };
        let order: Ordering = order.ok_or_else(|| {
            let expected = if is_equality { "values of the same type" } else { "numbers" };
            format!(
                "cannot compare {} with {}: expected {expected}",
                truncated_json(left),
                truncated_json(right)
            )
        })?;

        Ok(match self {
            Self::Equal => order.is_eq(),
            Self::Greater => order.is_gt(),
            Self::GreaterOrEqual => order.is_ge(),
            Self::Less => order.is_lt(),
            Self::LessOrEqual => order.is_le(),
        })
    }
}

/// Reads a finite number from a JSON number or numeric string.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    let number = value.as_f64().or_else(|| value.as_str()?.trim().parse().ok());
    number.filter(|number| number.is_finite())
}

/// Returns a string unchanged, and any other value as JSON.
pub fn to_plain_string(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Formats a value as truncated JSON for a message.
pub(super) fn truncated_json(value: &Value) -> String {
    let json = value.to_string();
    let prefix = &json[..json.floor_char_boundary(80)];
    format!("{prefix}{}", if prefix.len() < json.len() { "…" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expression_output_size_is_limited() {
        let long_string = "a".repeat(1 << 18);
        let repeated = |value: Value| vec![value; 50_000];
        let context = RunContext {
            parameters: [("long".into(), json!(long_string))].into(),
            ..RunContext::default()
        };

        for value in [
            json!({ "Std:Join": { "On": long_string, "Values": repeated(json!(1)) } }),
            json!(repeated(get_expr("Parameters.long"))),
            uri_expr("/", vec![json!(repeated(json!(1))), json!(long_string)]),
            // Each level doubles the backslashes.
            (0..30).fold(json!("\\".repeat(1 << 20)), |inner, _| join_expr(vec![json!([inner])])),
        ] {
            let Err(ResolveError::Invalid(problem)) = context.scope().resolve(&value) else {
                panic!()
            };
            assert!(problem.contains("more than 16 MiB"), "{problem}");
        }
    }
}
