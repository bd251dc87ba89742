//! Parses SageMaker search expressions and evaluates them against JSON documents.

use serde::Deserialize;
use serde_json::Value;

use super::property::{Property, ValueType};
use crate::error::{ApiError, Result};
use crate::values::{get_str, parse_lossless_number, parse_time};

/// The total filter limit, including subexpressions. AWS allows 20 per list.
const MAX_FILTERS: usize = 400;

#[derive(Debug)]
pub(super) enum Expression {
    All(Vec<Expression>),
    Any(Vec<Expression>),
    /// Matches if a single list element satisfies all the filters.
    Nested(Property, Vec<Filter>),
    Filter(Filter),
}

#[derive(Debug)]
pub(super) struct Filter {
    pub(super) property: Property,
    pub(super) operator: Operator,
    /// The value to compare with, or several values for `In`.
    pub(super) values: Vec<Operand>,
}

#[derive(Debug)]
pub(super) struct Operand {
    pub(super) text: String,
    /// The numeric value, if any. Timestamps are in seconds.
    pub(super) number: Option<f64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(super) enum Operator {
    Equals,
    NotEquals,
    GreaterThan,
    GreaterThanOrEqualTo,
    LessThan,
    LessThanOrEqualTo,
    Contains,
    Exists,
    NotExists,
    In,
}

impl Expression {
    /// Parses an expression over documents whose service model shape is `root_shape`.
    pub(super) fn new(root_shape: &'static str, expression: &Value) -> Result<Self> {
        Self::parse(root_shape, expression, &mut 0)
    }

    fn parse(
        root_shape: &'static str,
        expression: &Value,
        filter_count: &mut usize,
    ) -> Result<Self> {
        let list_field =
            |object: &Value, field: &str| object[field].as_array().cloned().unwrap_or_default();
        let mut parse_filter = |parse_filter: &Value| {
            *filter_count += 1;
            if *filter_count > MAX_FILTERS {
                let message =
                    format!("A search expression can have at most {MAX_FILTERS} filters.");
                return Err(ApiError::validation(message));
            }
            Filter::new(root_shape, parse_filter)
        };

        let mut parts = Vec::new();
        for filter_json in list_field(expression, "Filters") {
            parts.push(Self::Filter(parse_filter(&filter_json)?));
        }

        for nested_filter in list_field(expression, "NestedFilters") {
            let name = get_str(&nested_filter, "NestedPropertyName");
            let list = Property::new(root_shape, name)?;
            let mut filters = Vec::new();
            for filter_json in list_field(&nested_filter, "Filters") {
                let mut filter = parse_filter(&filter_json)?;
                if !filter.property.steps.starts_with(&list.steps) {
                    let message = format!(
                        "`{}` is not a property of `{name}`",
                        get_str(&filter_json, "Name")
                    );
                    return Err(ApiError::validation(message));
                }
                filter.property.steps.drain(..list.steps.len());
                filters.push(filter);
            }
            parts.push(Self::Nested(list, filters));
        }

        for subexpression in list_field(expression, "SubExpressions") {
            parts.push(Self::parse(root_shape, &subexpression, filter_count)?);
        }

        let is_any = expression["Operator"] == "Or" && parts.len() > 1;
        Ok(if is_any { Self::Any(parts) } else { Self::All(parts) })
    }

    /// Returns whether a document matches. Expensive fields need store reads or extra queries, so
    /// they may not be loaded yet. If `has_expensive_fields` is false, filters on them are assumed
    /// to match.
    pub(super) fn matches(&self, document: &Value, has_expensive_fields: bool) -> bool {
        match self {
            Self::All(parts) => {
                parts.iter().all(|part| part.matches(document, has_expensive_fields))
            }
            Self::Any(parts) => {
                parts.iter().any(|part| part.matches(document, has_expensive_fields))
            }
            _ if !has_expensive_fields && self.is_expensive() => true,
            Self::Nested(list, filters) => {
                let is_match =
                    |element: &Value| filters.iter().all(|filter| filter.matches(element));
                list.elements(document).into_iter().any(is_match)
            }
            Self::Filter(filter) => filter.matches(document),
        }
    }

    /// Returns whether the expression uses fields that need store reads or extra queries.
    pub(super) fn is_expensive(&self) -> bool {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().any(Self::is_expensive),
            Self::Nested(list, filters) => {
                list.is_expensive() || filters.iter().any(|filter| filter.property.is_expensive())
            }
            Self::Filter(filter) => filter.property.is_expensive(),
        }
    }

    /// Returns the filters that every match must satisfy and that require their property to exist.
    pub(super) fn required_filters(&self) -> Vec<&Filter> {
        match self {
            Self::All(parts) => parts.iter().flat_map(Self::required_filters).collect(),
            Self::Filter(filter) if !filter.is_negated() => vec![filter],
            _ => Vec::new(),
        }
    }

    /// Returns the values to which the expression restricts the property at `path`, if any.
    pub(super) fn allowed_values(&self, path: &[&'static str]) -> Option<Vec<&str>> {
        let restricts_property = |filter: &&Filter| {
            filter.property.has_path(path)
                && matches!(filter.operator, Operator::Equals | Operator::In)
        };
        let filter = self.required_filters().into_iter().find(restricts_property)?;
        Some(filter.values.iter().map(|value| value.text.as_str()).collect())
    }
}

impl Filter {
    fn new(root_shape: &'static str, filter: &Value) -> Result<Self> {
        let name = get_str(filter, "Name");
        let property = Property::new(root_shape, name)?;
        let operator = Operator::deserialize(&filter["Operator"]).unwrap_or(Operator::Equals);
        let invalid_filter =
            |text: &str| ApiError::validation(format!("`{name}` {operator:?}: {text}"));
        let raw_values = match (operator, filter["Value"].as_str()) {
            (Operator::Exists | Operator::NotExists, _) => Vec::new(),
            (_, None) => return Err(invalid_filter("the filter needs a Value")),
            (Operator::In, Some(list)) => list.split(',').map(str::trim).collect(),
            (_, Some(text)) => vec![text],
        };

        let is_ordering = matches!(
            operator,
            Operator::GreaterThan
                | Operator::GreaterThanOrEqualTo
                | Operator::LessThan
                | Operator::LessThanOrEqualTo
        );
        let parse_operand = |text: &str| {
            let type_error = |expected: &str| {
                invalid_filter(&format!("found `{text:.80}`, expected {expected}"))
            };
            let parse_number = || {
                let number = text.parse::<f64>().ok().filter(|number| !number.is_nan());
                number.ok_or_else(|| type_error("a number"))
            };
            let number = match property.kind {
                ValueType::Text | ValueType::Name if is_ordering => {
                    return Err(invalid_filter("not supported for strings"));
                }
                ValueType::Number | ValueType::Time if operator == Operator::Contains => {
                    return Err(invalid_filter("only supported for strings"));
                }
                ValueType::Text | ValueType::Name => None,
                ValueType::Time => Some(
                    parse_time(text)
                        .ok_or_else(|| type_error("a time such as 2026-01-31T12:00:00"))?,
                ),
                ValueType::Mixed if !is_ordering => parse_lossless_number(text),
                ValueType::Mixed | ValueType::Number => Some(parse_number()?),
            };
            let text =
                if property.kind == ValueType::Name { text.to_lowercase() } else { text.into() };
            Ok(Operand { text, number })
        };

        let values = raw_values.into_iter().map(parse_operand).collect::<Result<_, _>>()?;
        Ok(Self { property, operator, values })
    }

    fn is_negated(&self) -> bool {
        matches!(self.operator, Operator::NotEquals | Operator::NotExists)
    }

    fn matches(&self, document: &Value) -> bool {
        let is_match = |actual: &Value| {
            let actual = Operand::from_value(actual, self.property.kind);
            self.values.is_empty()
                || self.values.iter().any(|expected| self.compare(&actual, expected))
        };
        self.property.scalar_values(document).into_iter().any(is_match) != self.is_negated()
    }

    /// Compares two operands, ignoring any negation in the operator.
    fn compare(&self, actual: &Operand, expected: &Operand) -> bool {
        match (self.operator, actual.number.zip(expected.number)) {
            (Operator::Contains, _) => actual.text.contains(&expected.text),
            (Operator::Equals | Operator::NotEquals | Operator::In, None) => {
                actual.text == expected.text
            }
            (_, None) => false,
            (Operator::GreaterThan, Some((actual, expected))) => actual > expected,
            (Operator::GreaterThanOrEqualTo, Some((actual, expected))) => actual >= expected,
            (Operator::LessThan, Some((actual, expected))) => actual < expected,
            (Operator::LessThanOrEqualTo, Some((actual, expected))) => actual <= expected,
            (_, Some((actual, expected))) => actual == expected,
        }
    }
}

impl Operand {
    /// Converts a document value for comparison.
    pub(super) fn from_value(value: &Value, kind: ValueType) -> Self {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match kind {
            ValueType::Text => Self { text, number: None },
            ValueType::Name => Self { text: text.to_lowercase(), number: None },
            _ => Self { number: value.as_f64().or_else(|| parse_lossless_number(&text)), text },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filter(filter_text: &str) -> Value {
        let parts: Vec<&str> = filter_text.splitn(3, ' ').collect();
        json!({ "Name": parts[0], "Operator": parts[1], "Value": parts.get(2) })
    }

    fn matches(expression: &Value) -> Result<bool, String> {
        let document = json!({
            "TrialComponentName": "Exp-One",
            "CreationTime": 1_769_860_800.5,
            "Parameters": { "a.b": { "NumberValue": 0.001 }, "mode": { "StringValue": "fast" } },
            "Metrics": [{ "MetricName": "val.loss", "Last": 2.0, "Min": 1.0 }],
            "Tags": [{ "Key": "team", "Value": "10" }],
            "Parents": [
                { "ExperimentName": "e", "TrialName": "s" },
                { "ExperimentName": "f", "TrialName": "t" },
            ],
        });
        let expression = Expression::new("TrialComponent", expression).map_err(|it| it.message)?;
        Ok(expression.matches(&document, true))
    }

    #[test]
    fn operators_compare_by_the_type_of_the_property() {
        let cases = [
            ("TrialComponentName Equals exp-one", true),
            ("TrialComponent.TrialComponentName Contains P-o", true),
            ("TrialComponentName In a, exp-one", true),
            ("CreationTime GreaterThan 2026-01-31T12:00:00", true),
            ("CreationTime LessThan 2026-01-31T13:00:00+01:00", false),
            ("Parameters.a.b Equals 1e-3", true),
            ("Parameters.a.b.NumberValue LessThanOrEqualTo .001", true),
            ("Parameters.mode GreaterThan 0", false),
            ("Parameters.mode NotEquals fast", false),
            ("Parameters.absent NotEquals 1", true),
            ("Parameters.absent Exists", false),
            ("Metrics.val.loss GreaterThanOrEqualTo 2", true),
            ("Metrics.val.loss.Min GreaterThan 1", false),
            ("Metrics.other NotExists", true),
            ("Tags.team Equals 10.0", false),
            ("Tags.Key Equals team", true),
            ("Tags Contains tea", true),
            ("Parents.TrialName Equals t", true),
        ];
        for (filter_text, expected) in cases {
            assert_eq!(
                matches(&json!({ "Filters": [filter(filter_text)] })),
                Ok(expected),
                "{filter_text}"
            );
        }
    }

    #[test]
    fn nested_filters_must_match_the_same_element() {
        let filters =
            json!(["Parents.ExperimentName Equals e", "Parents.TrialName Equals t"].map(filter));
        let nested_filter = json!([{ "NestedPropertyName": "Parents", "Filters": filters }]);
        assert_eq!(matches(&json!({ "Filters": filters })), Ok(true));
        assert_eq!(matches(&json!({ "NestedFilters": nested_filter })), Ok(false));

        let combine = |operator| {
            let subexpression = [json!({ "Filters": filters })];
            json!({ "NestedFilters": nested_filter, "SubExpressions": subexpression, "Operator": operator })
        };
        assert_eq!([matches(&combine("Or")), matches(&combine("And"))], [Ok(true), Ok(false)]);
    }

    #[test]
    fn rejects_invalid_filters() {
        let cases = [
            ("Paramters.a Exists", "did you mean `Parameters`?"),
            ("DisplayName.x Exists", "expected the property path to end here"),
            ("DisplayName LessThan 3", "not supported for strings"),
            ("Metrics.loss Equals low", "found `low`, expected a number"),
            ("CreationTime LessThan yesterday", "expected a time"),
            ("DisplayName Equals", "needs a Value"),
        ];
        for (filter_text, expected) in cases {
            let message =
                matches(&json!({ "Filters": [filter(filter_text)] })).expect_err(filter_text);
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn property_parsing_never_panics_or_loops() {
        let segments = [
            "",
            "Tags",
            "Metrics",
            "Parameters",
            "Min",
            "Key",
            "Value",
            "SourceDetail",
            "TrainingJob",
            "é",
        ];
        for number in 0..10_000 {
            let name = [1, 10, 100, 1_000].map(|place| segments[number / place % 10]).join(".");
            let result = Property::new("TrialComponent", name.trim_end_matches('.'));
            assert!(
                result.is_ok() || result.is_err_and(|it| it.message.starts_with("Unknown")),
                "{name}"
            );
        }
    }
}
