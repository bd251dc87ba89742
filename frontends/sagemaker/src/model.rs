//! The service model, which defines every SageMaker operation and shape (data type) with its
//! constraints. Requests are validated against it, with the same error messages as on AWS.
//!
//! `api-model.json` comes from botocore (see NOTICE). The `.*` pattern is omitted from
//! `ModelCardContent`, because it would reject indented JSON.

#[cfg(test)]
mod spelling_tests;

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use fancy_regex::Regex;
use serde::Deserialize;
use serde_json::Value;

use crate::error::{ApiError, Result};
use crate::sizes::truncate_for_display;

static SERVICE_MODEL: LazyLock<ServiceModel> = LazyLock::new(|| {
    serde_json::from_str(include_str!("api-model.json")).expect("a test reads this file")
});

/// The maximum number of violations listed in one error.
const MAX_VIOLATIONS: usize = 20;

#[derive(Debug, Deserialize)]
struct ServiceModel {
    operations: BTreeMap<String, Operation>,
    shapes: BTreeMap<String, Shape>,
}

#[derive(Debug, Deserialize)]
struct Operation {
    input: Option<ShapeRef>,
    output: Option<ShapeRef>,
}

#[derive(Debug, Deserialize)]
struct ShapeRef {
    shape: String,
}

#[derive(Debug, Deserialize)]
struct Shape {
    #[serde(rename = "type")]
    kind: ShapeKind,
    #[serde(default)]
    required: Vec<String>,
    #[serde(default)]
    members: BTreeMap<String, ShapeRef>,
    /// The element shape of a list.
    member: Option<ShapeRef>,
    /// The key shape of a map.
    key: Option<ShapeRef>,
    /// The value shape of a map.
    value: Option<ShapeRef>,
    min: Option<f64>,
    max: Option<f64>,
    pattern: Option<String>,
    /// The pattern, compiled when it is first needed.
    #[serde(skip)]
    regex: OnceLock<Option<Regex>>,
    #[serde(default, rename = "enum")]
    values: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ShapeKind {
    Structure,
    List,
    Map,
    String,
    Integer,
    Long,
    Float,
    Double,
    Boolean,
    Timestamp,
    Blob,
}

/// Returns whether the API has an operation with this name.
pub(crate) fn is_operation(name: &str) -> bool {
    SERVICE_MODEL.operations.contains_key(name)
}

/// A simplified view of a shape. Nested shapes are referenced by name.
pub(crate) enum ShapeLayout {
    /// `(member name, shape name)` pairs.
    Structure(Vec<(&'static str, &'static str)>),
    /// Holds the name of the element shape.
    List(&'static str),
    /// Holds the name of the value shape.
    Map(&'static str),
    Number,
    Time,
    Text,
}

pub(crate) fn shape_layout(shape: &str) -> ShapeLayout {
    let Some(shape) = SERVICE_MODEL.shapes.get(shape) else { return ShapeLayout::Text };
    match (shape.kind, shape.member.as_ref().or(shape.value.as_ref())) {
        (ShapeKind::Structure, _) => ShapeLayout::Structure(
            shape.members.iter().map(|(name, it)| (&**name, &*it.shape)).collect(),
        ),
        (ShapeKind::List, Some(inner)) => ShapeLayout::List(&inner.shape),
        (ShapeKind::Map, Some(inner)) => ShapeLayout::Map(&inner.shape),
        (ShapeKind::Integer | ShapeKind::Long | ShapeKind::Float | ShapeKind::Double, _) => {
            ShapeLayout::Number
        }
        (ShapeKind::Timestamp, _) => ShapeLayout::Time,
        _ => ShapeLayout::Text,
    }
}

fn input_shape(operation: &str) -> Option<&'static ShapeRef> {
    SERVICE_MODEL.operations.get(operation)?.input.as_ref()
}

/// Returns the name of an operation's request shape, if the model has the operation.
#[cfg(test)]
pub(crate) fn input_shape_name(operation: &str) -> Option<&'static str> {
    input_shape(operation).map(|input| input.shape.as_str())
}

/// Returns the name of an operation's response shape.
pub(crate) fn output_shape(operation: &str) -> &'static str {
    let output =
        SERVICE_MODEL.operations.get(operation).and_then(|operation| operation.output.as_ref());
    output.map_or("", |output| &output.shape)
}

/// Converts request values to their declared types where this is lossless. A pipeline may pass a
/// number as a hyperparameter, or a string read from a file as a count.
pub(crate) fn coerce_types(operation: &str, request: &mut Value) {
    input_shape(operation).into_iter().for_each(|input| SERVICE_MODEL.coerce_types(input, request));
}

/// Validates a request against the service model.
pub(crate) fn validate_request(operation: &str, request: &Value) -> Result<()> {
    validate_partial_request(operation, request, |_| false)
}

/// Validates a request, skipping values that are not known yet, such as pipeline expressions.
pub(crate) fn validate_partial_request(
    operation: &str,
    request: &Value,
    is_unresolved: fn(&Value) -> bool,
) -> Result<()> {
    let Some(input) = input_shape(operation) else { return Ok(()) };
    let mut violations = Vec::new();
    SERVICE_MODEL.validate_value(input, request, "", is_unresolved, &mut violations)?;
    if violations.is_empty() {
        return Ok(());
    }

    let count = violations.len();
    let noun = if violations.len() == 1 { "error" } else { "errors" };
    violations.truncate(MAX_VIOLATIONS);
    let details = violations.join("; ");
    Err(ApiError::validation(format!("{count} validation {noun} detected: {details}")))
}

impl ServiceModel {
    fn coerce_types(&self, shape_ref: &ShapeRef, value: &mut Value) {
        let Some(shape) = self.shapes.get(&shape_ref.shape) else { return };
        match (shape.kind, &mut *value) {
            (ShapeKind::String, Value::Number(_) | Value::Bool(_)) => {
                *value = value.to_string().into()
            }
            (
                ShapeKind::Integer
                | ShapeKind::Long
                | ShapeKind::Float
                | ShapeKind::Double
                | ShapeKind::Boolean,
                Value::String(text),
            ) => {
                if let Ok(parsed_value) = text.to_lowercase().parse() {
                    *value = parsed_value;
                }
            }
            (_, Value::Array(items)) => {
                for (item, shape_ref) in items.iter_mut().zip(shape.member.iter().cycle()) {
                    self.coerce_types(shape_ref, item);
                }
            }
            (ShapeKind::Structure | ShapeKind::Map, Value::Object(members)) => {
                members.retain(|_, member| !member.is_null());
                for (name, member) in members {
                    if let Some(shape_ref) = shape.members.get(name).or(shape.value.as_ref()) {
                        self.coerce_types(shape_ref, member);
                    }
                }
            }
            _ => {}
        }
    }

    fn validate_value(
        &self,
        shape_ref: &ShapeRef,
        value: &Value,
        path: &str,
        is_unresolved: fn(&Value) -> bool,
        violations: &mut Vec<String>,
    ) -> Result<()> {
        let shape = self.shapes.get(&shape_ref.shape).filter(|_| !is_unresolved(value));
        let Some(shape) = shape else { return Ok(()) };

        let kind = shape.kind;
        let has_expected_type = match kind {
            ShapeKind::Structure | ShapeKind::Map => value.is_object(),
            ShapeKind::List => value.is_array(),
            ShapeKind::String | ShapeKind::Blob => value.is_string(),
            ShapeKind::Integer | ShapeKind::Long => value.is_i64() || value.is_u64(),
            ShapeKind::Float | ShapeKind::Double => value.is_number(),
            ShapeKind::Boolean => value.is_boolean(),
            ShapeKind::Timestamp => value.is_number() || value.is_string(),
        };
        if !has_expected_type {
            let message = format!(
                "{} can not be converted to {}",
                json_type_name(value),
                expected_type_name(kind)
            );
            return Err(ApiError::new("SerializationException", message));
        }

        let mut report_violation = |constraint: String| {
            let value_preview = value
                .as_str()
                .map_or_else(|| truncate_for_display(&value.to_string()), truncate_for_display);
            violations.push(format!(
                "Value '{value_preview}' at '{path}' failed to satisfy constraint: Member must {constraint}"
            ));
        };
        // `check_size` returns true if the value exceeds its maximum. Such a value may be huge, so
        // do not inspect its contents.
        if shape.check_size(value, &mut report_violation) {
            return Ok(());
        }
        if let Some(text) = value.as_str() {
            shape.check_string(text, &mut report_violation);
        }

        let member_path = |name: &str| {
            // AWS lowercases the first letter of member names in its messages.
            let mut letters = name.chars();
            let first = letters.next().map(|letter| letter.to_ascii_lowercase());
            let name: String = first.into_iter().chain(letters).collect();
            if path.is_empty() { name } else { format!("{path}.{name}") }
        };
        if let (ShapeKind::Structure, Some(members)) = (kind, value.as_object()) {
            for required in &shape.required {
                if members.get(required).is_none_or(Value::is_null) {
                    violations.push(format!(
                        "Value null at '{}' failed to satisfy constraint: Member must not be null",
                        member_path(required)
                    ));
                }
            }
            for (name, member) in members.iter().filter(|(_, member)| !member.is_null()) {
                if let Some(shape_ref) = shape.members.get(name) {
                    self.validate_value(
                        shape_ref,
                        member,
                        &member_path(name),
                        is_unresolved,
                        violations,
                    )?;
                }
            }
        }

        if let (Some(shape_ref), Some(members)) = (&shape.member, value.as_array()) {
            for (member, number) in members.iter().zip(1..) {
                self.validate_value(
                    shape_ref,
                    member,
                    &format!("{path}.{number}.member"),
                    is_unresolved,
                    violations,
                )?;
            }
        }

        if let (Some(key), Some(value_shape), Some(members)) =
            (&shape.key, &shape.value, value.as_object())
        {
            for (name, member) in members {
                self.validate_value(
                    key,
                    &Value::from(name.as_str()),
                    path,
                    is_unresolved,
                    violations,
                )?;
                self.validate_value(
                    value_shape,
                    member,
                    &format!("{path}.{}.member", truncate_for_display(name)),
                    is_unresolved,
                    violations,
                )?;
            }
        }
        Ok(())
    }
}

impl Shape {
    /// Checks the length of a string, list or map, or the range of a number. Returns whether the
    /// maximum is exceeded.
    fn check_size(&self, value: &Value, report_violation: &mut impl FnMut(String)) -> bool {
        let (size, measure) = match value {
            Value::Number(number) => (number.as_f64(), "value"),
            Value::String(text) if self.kind == ShapeKind::String => {
                (Some(text.chars().count() as f64), "length")
            }
            Value::Array(members) => (Some(members.len() as f64), "length"),
            Value::Object(members) => (Some(members.len() as f64), "length"),
            _ => return false,
        };

        let size = size.unwrap_or_default();
        if let Some(max) = self.max.filter(|max| size > *max) {
            report_violation(format!("have {measure} less than or equal to {max}"));
        }
        if let Some(min) = self.min.filter(|min| size < *min) {
            report_violation(format!("have {measure} greater than or equal to {min}"));
        }
        self.max.is_some_and(|max| size > max)
    }

    fn check_string(&self, text: &str, report_violation: &mut impl FnMut(String)) {
        if !self.values.is_empty() && !self.values.iter().any(|value| value == text) {
            report_violation(format!("satisfy enum value set: [{}]", self.values.join(", ")));
        }
        if let Some(pattern) = &self.pattern
            && let Some(regex) = self.regex.get_or_init(|| compile_full_match(pattern))
            && !regex.is_match(text).unwrap_or(false)
        {
            report_violation(format!("satisfy regular expression pattern: {pattern}"));
        }
    }
}

/// Compiles a Java regex that must match the entire string. Returns `None` if `fancy_regex` cannot
/// parse it, or if it is not enforced.
fn compile_full_match(pattern: &str) -> Option<Regex> {
    // Only the patterns of customer metadata repeat `$`. Earlier releases accept any text there.
    if pattern.contains("${") {
        return None;
    }

    let pattern = pattern
        .replace(r"\p{Alnum}", "[a-zA-Z0-9]")
        .replace(r"\uD800\uDC00-\uDBFF\uDFFF", r"\x{10000}-\x{10FFFF}");
    Regex::new(&format!("^(?:{pattern})$")).ok()
}

/// Returns the name that AWS error messages use for a JSON value's type.
fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "NULL_VALUE",
        Value::Bool(true) => "TRUE_VALUE",
        Value::Bool(false) => "FALSE_VALUE",
        Value::Number(_) => "NUMBER_VALUE",
        Value::String(_) => "STRING_VALUE",
        Value::Array(_) => "LIST_VALUE",
        Value::Object(_) => "STRUCTURE_VALUE",
    }
}

fn expected_type_name(kind: ShapeKind) -> &'static str {
    match kind {
        ShapeKind::Structure => "a structure",
        ShapeKind::Map => "a map",
        ShapeKind::List => "a list",
        ShapeKind::String => "String",
        ShapeKind::Integer => "an Integer",
        ShapeKind::Long => "a Long",
        ShapeKind::Float | ShapeKind::Double => "a Float",
        ShapeKind::Boolean => "a Boolean",
        ShapeKind::Timestamp => "a Timestamp",
        ShapeKind::Blob => "a Blob",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn validation_message(request: Value) -> String {
        validate_request("ListTrainingJobs", &request).expect_err("refused").message
    }

    #[test]
    fn constraint_violations_use_aws_messages() {
        validate_request("ListTrainingJobs", &json!({ "MaxResults": 10, "Unknown": 1 }))
            .expect("valid");
        assert_eq!(
            validation_message(json!({ "MaxResults": 101 })),
            "1 validation error detected: Value '101' at 'maxResults' failed to satisfy constraint: \
             Member must have value less than or equal to 100"
        );

        let text = validation_message(json!({ "StatusEquals": "Done", "NameContains": "a b" }));
        assert!(text.starts_with("2 validation errors detected: "), "{text}");
        assert!(text.contains("Member must satisfy enum value set: [InProgress, "), "{text}");
        assert!(text.contains("satisfy regular expression pattern: [a-zA-Z0-9\\-]+"), "{text}");

        let type_error = validate_request("ListTrainingJobs", &json!({ "MaxResults": "x" }))
            .expect_err("refused");
        assert_eq!(type_error.kind, "SerializationException");
        let missing_field_error =
            validate_request("DescribeTrainingJob", &json!({})).expect_err("refused").message;
        assert!(
            missing_field_error.contains("Value null at 'trainingJobName'"),
            "{missing_field_error}"
        );
    }

    #[test]
    fn oversized_value_produces_one_short_error() {
        let tags = vec![json!({ "Key": "?", "Value": "?" }); 5_000];
        let request = json!({ "ModelName": "?".repeat(100_000), "Tags": tags });
        let text = validate_request("CreateModel", &request).expect_err("refused").message;
        assert!(text.starts_with("2 validation errors") && text.len() < 1000, "{text}");
        assert!(text.ends_with("length less than or equal to 50"), "{text}");
    }

    #[test]
    fn most_patterns_can_be_checked() {
        let patterns: Vec<&String> =
            SERVICE_MODEL.shapes.values().filter_map(|shape| shape.pattern.as_ref()).collect();
        let unsupported_patterns =
            patterns.iter().filter(|pattern| compile_full_match(pattern).is_none());
        let unsupported_patterns: Vec<_> = unsupported_patterns.collect();
        // Two are for customer metadata, and no supported operation uses the third.
        assert_eq!(unsupported_patterns.len(), 3, "{unsupported_patterns:#?}");
    }

    /// SageMaker features, each with the keywords that identify its operations. The first match
    /// wins.
    const FEATURES: [(&str, &[&str]); 24] = [
        ("Tuning", &["Tuning"]),
        ("Training jobs", &["TrainingJob"]),
        ("Processing jobs", &["ProcessingJob"]),
        ("Batch transform", &["TransformJob"]),
        ("Model registry", &["ModelPackage"]),
        ("Model cards", &["ModelCard"]),
        ("Monitoring", &["Monitoring", "JobDefinition"]),
        ("Endpoints", &["Endpoint"]),
        ("Models", &["Model"]),
        ("Tags", &["Tags"]),
        ("Inference components", &["InferenceComponent"]),
        ("Inference recommendations", &["InferenceRecommendations"]),
        ("Compilation", &["Compilation"]),
        ("Pipelines", &["Pipeline"]),
        ("Experiments", &["Experiment", "Trial"]),
        ("Lineage", &["Action", "Artifact", "Association", "Context", "Lineage"]),
        ("MLflow", &["Mlflow"]),
        ("Search", &["Search"]),
        ("Feature store", &["Feature"]),
        ("AutoML", &["AutoML"]),
        ("Marketplace algorithms", &["Algorithm"]),
        ("Labelling", &["Labeling", "Workteam", "HumanTask", "FlowDefinition"]),
        ("Notebooks", &["Notebook"]),
        ("HyperPod", &["Cluster"]),
    ];

    fn feature_of(operation: &str) -> &'static str {
        let matches = |words: &[&str]| words.iter().any(|word| operation.contains(word));
        let entry = FEATURES.iter().find(|(_, words)| matches(words));
        entry.unwrap_or_else(|| panic!("add a feature for {operation}")).0
    }

    /// Run with `UPDATE_GOLDEN=1` to regenerate the table.
    #[test]
    fn the_documentation_lists_all_operations() {
        const TABLE_MARKER: &str = "<!-- operations -->\n";
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/sagemaker-operations.md");
        let text = std::fs::read_to_string(path).expect("readable");
        let (intro, actual) = text.split_once(TABLE_MARKER).expect("a mark");

        let format_operations = |feature: Option<&str>, is_available: bool| {
            let names = SERVICE_MODEL.operations.keys().filter(|name| {
                crate::is_available(name) == is_available
                    && feature.is_none_or(|feature| feature == feature_of(name))
            });
            names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
        };

        let mut features = FEATURES.map(|(feature, _)| feature);
        features.sort_by_key(|feature| format_operations(Some(feature), true).is_empty());
        let rows = features.map(|feature| {
            let supported = format_operations(Some(feature), true);
            let unsupported = format_operations(Some(feature), false);
            format!("| {feature} | {supported} | {unsupported} |\n")
        });
        // tests/cluster/sagemaker/operations.py reads the last line.
        let expected = format!(
            "\n| feature | available | not available |\n|---|---|---|\n{}\nAvailable: {}.\n",
            rows.concat(),
            format_operations(None, true)
        );

        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(path, format!("{intro}{TABLE_MARKER}{expected}")).expect("written");
        } else {
            assert_eq!(actual, expected, "run this test with UPDATE_GOLDEN=1");
        }
    }
}
