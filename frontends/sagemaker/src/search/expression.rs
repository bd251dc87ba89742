//! Search expressions.

use serde::Deserialize;
use serde_json::Value;

use super::property::{Property, Type};
use crate::error::{ApiError, Result};
use crate::values::{number, parse_time, text};

/// Filters in an expression with all its parts. AWS allows 20 in each list.
const FILTERS_MAX: usize = 400;

#[derive(Debug)]
pub(super) enum Expression {
    All(Vec<Expression>),
    Any(Vec<Expression>),
    /// One element of the list satisfies all filters.
    Nested(Property, Vec<Filter>),
    Filter(Filter),
}

#[derive(Debug)]
pub(super) struct Filter {
    pub(super) property: Property,
    pub(super) operator: Operator,
    /// The value; for `In`, all of them.
    pub(super) values: Vec<Operand>,
}

#[derive(Debug)]
pub(super) struct Operand {
    pub(super) text: String,
    /// Times are seconds.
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
    /// `root`: the shape of the documents.
    pub(super) fn new(root: &'static str, expression: &Value) -> Result<Self> {
        Self::read(root, expression, &mut 0)
    }

    fn read(root: &'static str, expression: &Value, count: &mut usize) -> Result<Self> {
        let each = |of: &Value, member: &str| of[member].as_array().cloned().unwrap_or_default();
        let mut filter = |filter: &Value| {
            *count += 1;
            if *count > FILTERS_MAX {
                let text = format!("A search expression has at most {FILTERS_MAX} filters.");
                return Err(ApiError::validation(text));
            }
            Filter::new(root, filter)
        };
        let mut parts = Vec::new();
        for one in each(expression, "Filters") {
            parts.push(Self::Filter(filter(&one)?));
        }
        for nested in each(expression, "NestedFilters") {
            let name = text(&nested, "NestedPropertyName");
            let (list, mut filters) = (Property::new(root, name)?, Vec::new());
            for one in each(&nested, "Filters") {
                let mut filter = filter(&one)?;
                if !filter.property.steps.starts_with(&list.steps) {
                    let text = format!("`{}` is not a property of `{name}`", text(&one, "Name"));
                    return Err(ApiError::validation(text));
                }
                filter.property.steps.drain(..list.steps.len());
                filters.push(filter);
            }
            parts.push(Self::Nested(list, filters));
        }
        for inner in each(expression, "SubExpressions") {
            parts.push(Self::read(root, &inner, count)?);
        }
        let is_any = expression["Operator"] == "Or" && parts.len() > 1;
        Ok(if is_any { Self::Any(parts) } else { Self::All(parts) })
    }

    /// Whether a document matches. One that is not complete does if it may match when it is.
    pub(super) fn matches(&self, document: &Value, is_complete: bool) -> bool {
        match self {
            Self::All(parts) => parts.iter().all(|part| part.matches(document, is_complete)),
            Self::Any(parts) => parts.iter().any(|part| part.matches(document, is_complete)),
            _ if !is_complete && self.is_costly() => true,
            Self::Nested(list, filters) => {
                let fits = |element: &Value| filters.iter().all(|filter| filter.matches(element));
                list.elements(document).into_iter().any(fits)
            }
            Self::Filter(filter) => filter.matches(document),
        }
    }

    /// Whether it needs complete documents.
    pub(super) fn is_costly(&self) -> bool {
        match self {
            Self::All(parts) | Self::Any(parts) => parts.iter().any(Self::is_costly),
            Self::Nested(list, filters) => {
                list.is_costly() || filters.iter().any(|filter| filter.property.is_costly())
            }
            Self::Filter(filter) => filter.property.is_costly(),
        }
    }

    /// The filters that every match satisfies, and that need their property to exist.
    pub(super) fn required(&self) -> Vec<&Filter> {
        match self {
            Self::All(parts) => parts.iter().flat_map(Self::required).collect(),
            Self::Filter(filter) if !filter.is_negated() => vec![filter],
            _ => Vec::new(),
        }
    }

    /// The values of which every match has one in these members.
    pub(super) fn choices(&self, members: &[&'static str]) -> Option<Vec<&str>> {
        let is_choice = |filter: &&Filter| {
            filter.property.is(members)
                && matches!(filter.operator, Operator::Equals | Operator::In)
        };
        let filter = self.required().into_iter().find(is_choice)?;
        Some(filter.values.iter().map(|value| value.text.as_str()).collect())
    }
}

impl Filter {
    fn new(root: &'static str, filter: &Value) -> Result<Self> {
        let name = text(filter, "Name");
        let property = Property::new(root, name)?;
        let operator = Operator::deserialize(&filter["Operator"]).unwrap_or(Operator::Equals);
        let wrong = |text: &str| ApiError::validation(format!("`{name}` {operator:?}: {text}"));
        let texts = match (operator, filter["Value"].as_str()) {
            (Operator::Exists | Operator::NotExists, _) => Vec::new(),
            (_, None) => return Err(wrong("the filter needs a Value")),
            (Operator::In, Some(list)) => list.split(',').map(str::trim).collect(),
            (_, Some(text)) => vec![text],
        };
        let is_order = matches!(
            operator,
            Operator::GreaterThan
                | Operator::GreaterThanOrEqualTo
                | Operator::LessThan
                | Operator::LessThanOrEqualTo
        );
        let operand = |text: &str| {
            let found = |expected: &str| wrong(&format!("found `{text:.80}`, expected {expected}"));
            let any_number = || {
                let number = text.parse::<f64>().ok().filter(|number| !number.is_nan());
                number.ok_or_else(|| found("a number"))
            };
            let number = match property.kind {
                Type::Text | Type::Name if is_order => {
                    return Err(wrong("not supported for texts"));
                }
                Type::Number | Type::Time if operator == Operator::Contains => {
                    return Err(wrong("only supported for texts"));
                }
                Type::Text | Type::Name => None,
                Type::Time => Some(
                    parse_time(text).ok_or_else(|| found("a time such as 2026-01-31T12:00:00"))?,
                ),
                Type::Mixed if !is_order => number(text),
                Type::Mixed | Type::Number => Some(any_number()?),
            };
            let text = if property.kind == Type::Name { text.to_lowercase() } else { text.into() };
            Ok(Operand { text, number })
        };
        let values = texts.into_iter().map(operand).collect::<Result<_, _>>()?;
        Ok(Self { property, operator, values })
    }

    fn is_negated(&self) -> bool {
        matches!(self.operator, Operator::NotEquals | Operator::NotExists)
    }

    fn matches(&self, document: &Value) -> bool {
        let fits = |found: &Value| {
            let found = Operand::of(found, self.property.kind);
            self.values.is_empty() || self.values.iter().any(|wanted| self.compare(&found, wanted))
        };
        self.property.values(document).into_iter().any(fits) != self.is_negated()
    }

    /// As if the operator were not negated.
    fn compare(&self, found: &Operand, wanted: &Operand) -> bool {
        match (self.operator, found.number.zip(wanted.number)) {
            (Operator::Contains, _) => found.text.contains(&wanted.text),
            (Operator::Equals | Operator::NotEquals | Operator::In, None) => {
                found.text == wanted.text
            }
            (_, None) => false,
            (Operator::GreaterThan, Some((found, wanted))) => found > wanted,
            (Operator::GreaterThanOrEqualTo, Some((found, wanted))) => found >= wanted,
            (Operator::LessThan, Some((found, wanted))) => found < wanted,
            (Operator::LessThanOrEqualTo, Some((found, wanted))) => found <= wanted,
            (_, Some((found, wanted))) => found == wanted,
        }
    }
}

impl Operand {
    /// A value of a document.
    pub(super) fn of(value: &Value, kind: Type) -> Self {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        match kind {
            Type::Text => Self { text, number: None },
            Type::Name => Self { text: text.to_lowercase(), number: None },
            _ => Self { number: value.as_f64().or_else(|| number(&text)), text },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filter(words: &str) -> Value {
        let words: Vec<&str> = words.splitn(3, ' ').collect();
        json!({ "Name": words[0], "Operator": words[1], "Value": words.get(2) })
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
        for (words, expected) in cases {
            assert_eq!(matches(&json!({ "Filters": [filter(words)] })), Ok(expected), "{words}");
        }
    }

    #[test]
    fn nested_filters_are_about_one_element() {
        let filters =
            json!(["Parents.ExperimentName Equals e", "Parents.TrialName Equals t"].map(filter));
        let nested = json!([{ "NestedPropertyName": "Parents", "Filters": filters }]);
        assert_eq!(matches(&json!({ "Filters": filters })), Ok(true));
        assert_eq!(matches(&json!({ "NestedFilters": nested })), Ok(false));
        let both = |operator| {
            let inner = [json!({ "Filters": filters })];
            json!({ "NestedFilters": nested, "SubExpressions": inner, "Operator": operator })
        };
        assert_eq!([matches(&both("Or")), matches(&both("And"))], [Ok(true), Ok(false)]);
    }

    #[test]
    fn a_wrong_filter_is_an_error() {
        let cases = [
            ("Paramters.a Exists", "did you mean `Parameters`?"),
            ("DisplayName.x Exists", "expected nothing more"),
            ("DisplayName LessThan 3", "not supported for texts"),
            ("Metrics.loss Equals low", "found `low`, expected a number"),
            ("CreationTime LessThan yesterday", "expected a time"),
            ("DisplayName Equals", "needs a Value"),
        ];
        for (words, expected) in cases {
            let found = matches(&json!({ "Filters": [filter(words)] })).expect_err(words);
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn no_name_of_a_property_panics_or_loops() {
        let words = [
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
            let name = [1, 10, 100, 1_000].map(|place| words[number / place % 10]).join(".");
            let found = Property::new("TrialComponent", name.trim_end_matches('.'));
            assert!(
                found.is_ok() || found.is_err_and(|it| it.message.starts_with("Unknown")),
                "{name}"
            );
        }
    }
}
