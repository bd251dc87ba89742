//! The service model: every operation and shape of SageMaker's API with its constraints. Requests are checked against it,
//! with the messages of the real service.
//!
//! `api-model.json` comes from botocore (see NOTICE). `ModelCardContent` lacks its pattern `.*`, which would refuse indented JSON.

#[cfg(test)]
mod spelling_tests;

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use fancy_regex::Regex;
use serde::Deserialize;
use serde_json::Value;

use crate::error::{ApiError, Result};
use crate::sizes::shown;

static MODEL: LazyLock<ServiceModel> = LazyLock::new(|| {
    serde_json::from_str(include_str!("api-model.json")).expect("a test reads this file")
});

/// Violations that one error lists.
const VIOLATIONS_MAX: usize = 20;

#[derive(Debug, Deserialize)]
struct ServiceModel {
    operations: BTreeMap<String, Operation>,
    shapes: BTreeMap<String, Shape>,
}

#[derive(Debug, Deserialize)]
struct Operation {
    input: Option<Reference>,
    output: Option<Reference>,
}

#[derive(Debug, Deserialize)]
struct Reference {
    shape: String,
}

#[derive(Debug, Deserialize)]
struct Shape {
    #[serde(rename = "type")]
    kind: Kind,
    #[serde(default)]
    required: Vec<String>,
    #[serde(default)]
    members: BTreeMap<String, Reference>,
    /// Of a list.
    member: Option<Reference>,
    /// Of a map.
    key: Option<Reference>,
    value: Option<Reference>,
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
enum Kind {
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

/// Whether the API has an operation of this name.
pub(crate) fn is_operation(name: &str) -> bool {
    MODEL.operations.contains_key(name)
}

/// What the values of a shape are. The texts are names of shapes.
pub(crate) enum Form {
    /// Each member with its shape.
    Structure(Vec<(&'static str, &'static str)>),
    List(&'static str),
    Map(&'static str),
    Number,
    Time,
    Text,
}

pub(crate) fn form(shape: &str) -> Form {
    let Some(shape) = MODEL.shapes.get(shape) else { return Form::Text };
    match (shape.kind, shape.member.as_ref().or(shape.value.as_ref())) {
        (Kind::Structure, _) => {
            Form::Structure(shape.members.iter().map(|(name, it)| (&**name, &*it.shape)).collect())
        }
        (Kind::List, Some(inner)) => Form::List(&inner.shape),
        (Kind::Map, Some(inner)) => Form::Map(&inner.shape),
        (Kind::Integer | Kind::Long | Kind::Float | Kind::Double, _) => Form::Number,
        (Kind::Timestamp, _) => Form::Time,
        _ => Form::Text,
    }
}

fn input(operation: &str) -> Option<&'static Reference> {
    MODEL.operations.get(operation)?.input.as_ref()
}

/// The shape of the answer to an operation.
pub(crate) fn output(operation: &str) -> &'static str {
    let output = MODEL.operations.get(operation).and_then(|operation| operation.output.as_ref());
    output.map_or("", |output| &output.shape)
}

/// Gives the values in a request the types of their members, where that loses nothing. In a pipeline, a number can be a
/// hyperparameter, and a text from a file can be a count.
pub(crate) fn convert(operation: &str, request: &mut Value) {
    input(operation).into_iter().for_each(|input| MODEL.convert(input, request));
}

/// Checks a request.
pub(crate) fn check(operation: &str, request: &Value) -> Result<()> {
    check_except(operation, request, |_| false)
}

/// The same without the values that are not known yet.
pub(crate) fn check_except(
    operation: &str,
    request: &Value,
    is_open: fn(&Value) -> bool,
) -> Result<()> {
    let Some(input) = input(operation) else { return Ok(()) };
    let mut violations = Vec::new();
    MODEL.check(input, request, "", is_open, &mut violations)?;
    if violations.is_empty() {
        return Ok(());
    }
    let (count, noun) = (violations.len(), if violations.len() == 1 { "error" } else { "errors" });
    violations.truncate(VIOLATIONS_MAX);
    let text = violations.join("; ");
    Err(ApiError::validation(format!("{count} validation {noun} detected: {text}")))
}

impl ServiceModel {
    fn convert(&self, reference: &Reference, value: &mut Value) {
        let Some(shape) = self.shapes.get(&reference.shape) else { return };
        match (shape.kind, &mut *value) {
            (Kind::String, Value::Number(_) | Value::Bool(_)) => *value = value.to_string().into(),
            (
                Kind::Integer | Kind::Long | Kind::Float | Kind::Double | Kind::Boolean,
                Value::String(text),
            ) => {
                if let Ok(read) = text.to_lowercase().parse() {
                    *value = read;
                }
            }
            (_, Value::Array(all)) => {
                for (one, reference) in all.iter_mut().zip(shape.member.iter().cycle()) {
                    self.convert(reference, one);
                }
            }
            (Kind::Structure | Kind::Map, Value::Object(members)) => {
                members.retain(|_, member| !member.is_null());
                for (name, member) in members {
                    if let Some(reference) = shape.members.get(name).or(shape.value.as_ref()) {
                        self.convert(reference, member);
                    }
                }
            }
            _ => {}
        }
    }

    fn check(
        &self,
        reference: &Reference,
        value: &Value,
        path: &str,
        is_open: fn(&Value) -> bool,
        violations: &mut Vec<String>,
    ) -> Result<()> {
        let shape = self.shapes.get(&reference.shape).filter(|_| !is_open(value));
        let Some(shape) = shape else { return Ok(()) };
        let kind = shape.kind;
        let is_right = match kind {
            Kind::Structure | Kind::Map => value.is_object(),
            Kind::List => value.is_array(),
            Kind::String | Kind::Blob => value.is_string(),
            Kind::Integer | Kind::Long => value.is_i64() || value.is_u64(),
            Kind::Float | Kind::Double => value.is_number(),
            Kind::Boolean => value.is_boolean(),
            Kind::Timestamp => value.is_number() || value.is_string(),
        };
        if !is_right {
            let text = format!("{} can not be converted to {}", name(value), expected(kind));
            return Err(ApiError::new("SerializationException", text));
        }
        let mut violate = |constraint: String| {
            let shown = value.as_str().map_or_else(|| shown(&value.to_string()), shown);
            violations.push(format!(
                "Value '{shown}' at '{path}' failed to satisfy constraint: Member must {constraint}"
            ));
        };
        // What is too long may be much too long, so its content is not looked at.
        if shape.check_size(value, &mut violate) {
            return Ok(());
        }
        if let Some(text) = value.as_str() {
            shape.check_text(text, &mut violate);
        }
        let within = |name: &str| {
            // The service writes the names of members with a small letter.
            let mut letters = name.chars();
            let first = letters.next().map(|letter| letter.to_ascii_lowercase());
            let name: String = first.into_iter().chain(letters).collect();
            if path.is_empty() { name } else { format!("{path}.{name}") }
        };
        if let (Kind::Structure, Some(members)) = (kind, value.as_object()) {
            for required in &shape.required {
                if members.get(required).is_none_or(Value::is_null) {
                    violations.push(format!(
                        "Value null at '{}' failed to satisfy constraint: Member must not be null",
                        within(required)
                    ));
                }
            }
            for (name, member) in members.iter().filter(|(_, member)| !member.is_null()) {
                if let Some(reference) = shape.members.get(name) {
                    self.check(reference, member, &within(name), is_open, violations)?;
                }
            }
        }
        if let (Some(reference), Some(members)) = (&shape.member, value.as_array()) {
            for (member, number) in members.iter().zip(1..) {
                self.check(
                    reference,
                    member,
                    &format!("{path}.{number}.member"),
                    is_open,
                    violations,
                )?;
            }
        }
        if let (Some(key), Some(of_value), Some(members)) =
            (&shape.key, &shape.value, value.as_object())
        {
            for (name, member) in members {
                self.check(key, &Value::from(name.as_str()), path, is_open, violations)?;
                self.check(
                    of_value,
                    member,
                    &format!("{path}.{}.member", shown(name)),
                    is_open,
                    violations,
                )?;
            }
        }
        Ok(())
    }
}

impl Shape {
    /// The length of texts, lists and maps, and the value of numbers. Returns whether it is too large.
    fn check_size(&self, value: &Value, violate: &mut impl FnMut(String)) -> bool {
        let (size, what) = match value {
            Value::Number(number) => (number.as_f64(), "value"),
            Value::String(text) if self.kind == Kind::String => {
                (Some(text.chars().count() as f64), "length")
            }
            Value::Array(members) => (Some(members.len() as f64), "length"),
            Value::Object(members) => (Some(members.len() as f64), "length"),
            _ => return false,
        };
        let size = size.unwrap_or_default();
        if let Some(max) = self.max.filter(|max| size > *max) {
            violate(format!("have {what} less than or equal to {max}"));
        }
        if let Some(min) = self.min.filter(|min| size < *min) {
            violate(format!("have {what} greater than or equal to {min}"));
        }
        self.max.is_some_and(|max| size > max)
    }

    fn check_text(&self, text: &str, violate: &mut impl FnMut(String)) {
        if !self.values.is_empty() && !self.values.iter().any(|value| value == text) {
            violate(format!("satisfy enum value set: [{}]", self.values.join(", ")));
        }
        if let Some(pattern) = &self.pattern
            && let Some(regex) = self.regex.get_or_init(|| whole(pattern))
            && !regex.is_match(text).unwrap_or(false)
        {
            violate(format!("satisfy regular expression pattern: {pattern}"));
        }
    }
}

/// Reads a pattern of Java, which must match the whole text. `None`: the library cannot read it.
fn whole(pattern: &str) -> Option<Regex> {
    let pattern = pattern
        .replace(r"\p{Alnum}", "[a-zA-Z0-9]")
        .replace(r"\uD800\uDC00-\uDBFF\uDFFF", r"\x{10000}-\x{10FFFF}");
    Regex::new(&format!("^(?:{pattern})$")).ok()
}

/// What the service calls a value.
fn name(value: &Value) -> &'static str {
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

fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Structure => "a structure",
        Kind::Map => "a map",
        Kind::List => "a list",
        Kind::String => "String",
        Kind::Integer => "an Integer",
        Kind::Long => "a Long",
        Kind::Float | Kind::Double => "a Float",
        Kind::Boolean => "a Boolean",
        Kind::Timestamp => "a Timestamp",
        Kind::Blob => "a Blob",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message(request: Value) -> String {
        check("ListTrainingJobs", &request).expect_err("refused").message
    }

    #[test]
    fn constraints_are_checked_with_the_words_of_the_service() {
        check("ListTrainingJobs", &json!({ "MaxResults": 10, "Unknown": 1 })).expect("valid");
        assert_eq!(
            message(json!({ "MaxResults": 101 })),
            "1 validation error detected: Value '101' at 'maxResults' failed to satisfy constraint: \
             Member must have value less than or equal to 100"
        );
        let text = message(json!({ "StatusEquals": "Done", "NameContains": "a b" }));
        assert!(text.starts_with("2 validation errors detected: "), "{text}");
        assert!(text.contains("Member must satisfy enum value set: [InProgress, "), "{text}");
        assert!(text.contains("satisfy regular expression pattern: [a-zA-Z0-9\\-]+"), "{text}");
        let wrong = check("ListTrainingJobs", &json!({ "MaxResults": "x" })).expect_err("refused");
        assert_eq!(wrong.kind, "SerializationException");
        let missing = check("DescribeTrainingJob", &json!({})).expect_err("refused").message;
        assert!(missing.contains("Value null at 'trainingJobName'"), "{missing}");
    }

    #[test]
    fn what_is_too_long_is_one_short_error() {
        let tags = vec![json!({ "Key": "?", "Value": "?" }); 5_000];
        let request = json!({ "ModelName": "?".repeat(100_000), "Tags": tags });
        let text = check("CreateModel", &request).expect_err("refused").message;
        assert!(text.starts_with("2 validation errors") && text.len() < 1000, "{text}");
        assert!(text.ends_with("length less than or equal to 50"), "{text}");
    }

    #[test]
    fn most_patterns_can_be_checked() {
        let patterns: Vec<&String> =
            MODEL.shapes.values().filter_map(|shape| shape.pattern.as_ref()).collect();
        let unread = patterns.iter().filter(|pattern| whole(pattern).is_none());
        let unread: Vec<_> = unread.collect();
        // No available operation has these three.
        assert_eq!(unread.len(), 3, "{unread:#?}");
    }

    /// The features of SageMaker, each with words from the names of its operations. The first match counts.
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
        let found = FEATURES.iter().find(|(_, words)| matches(words));
        found.unwrap_or_else(|| panic!("add a feature for {operation}")).0
    }

    /// Run it with `UPDATE_GOLDEN=1` to write the table again.
    #[test]
    fn the_documentation_lists_all_operations() {
        const MARK: &str = "<!-- operations -->\n";
        let path =
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/sagemaker-operations.md");
        let text = std::fs::read_to_string(path).expect("readable");
        let (intro, found) = text.split_once(MARK).expect("a mark");
        let list = |feature: Option<&str>, is_available: bool| {
            let names = MODEL.operations.keys().filter(|name| {
                crate::is_available(name) == is_available
                    && feature.is_none_or(|feature| feature == feature_of(name))
            });
            names.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
        };
        let mut features = FEATURES.map(|(feature, _)| feature);
        features.sort_by_key(|feature| list(Some(feature), true).is_empty());
        let rows = features.map(|feature| {
            let (here, missing) = (list(Some(feature), true), list(Some(feature), false));
            format!("| {feature} | {here} | {missing} |\n")
        });
        // tests/cluster/sagemaker/operations.py reads the last line.
        let expected = format!(
            "\n| feature | available | not available |\n|---|---|---|\n{}\nAvailable: {}.\n",
            rows.concat(),
            list(None, true)
        );
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(path, format!("{intro}{MARK}{expected}")).expect("written");
        } else {
            assert_eq!(found, expected, "run this test with UPDATE_GOLDEN=1");
        }
    }
}
