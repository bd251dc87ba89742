//! Parses the placeholders in a pipeline file: `{parameters.NAME}`, `{steps.STEP.PROPERTY}`,
//! `{item}` and `{run.id}`.
//!
//! A step's options are parsed by the code of the matching CLI command, which knows nothing about
//! placeholders. Each placeholder is therefore first replaced with a *marker*, a string that passes
//! that command's validation. The markers in the parsed result are then replaced with expressions.

use std::path::Path;
use std::sync::LazyLock;

use coordinator_core::kinds::pipeline::{
    CALLBACK_OUTPUTS_PROPERTY, Condition, FILES_PROPERTY, OUTCOME_PROPERTY, Operator, get_expr,
    join_expr, json_get_expr, uri_expr,
};
use regex::{Captures, Regex};
use serde_json::{Value, json};

type Result<T> = std::result::Result<T, String>;

/// Matches placeholders, including misspelt ones. Also matches the shell's `${item}` and the escape
/// `{{item}}`, neither of which is expanded.
static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    let inner = r"item(?:[.\[][^{}]*)?|(?:steps?|param(?:eter)?s?|run)\.[^{}]*";
    Regex::new(&format!(r"\{{\{{(?:{inner})\}}\}}|\$?\{{({inner})\}}")).expect("a valid expression")
});
/// Matches a marker. A marker passes validation as a name, or with the `s3://` prefix as a URI.
static MARKER: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(s3://address-)?placeholder(\d+)mark").expect("a valid expression")
});

/// Maps the markers in one step back to their placeholders.
#[derive(Debug, Default)]
pub(super) struct MarkerTable {
    /// The source text and the expression of each placeholder, in marker order.
    placeholders: Vec<(String, Value)>,
}

impl MarkerTable {
    /// Replaces the placeholders in `text` with markers.
    pub(super) fn insert_markers(&mut self, text: &str) -> Result<String> {
        let mut problem = MARKER.find(text).map(|it| format!("`{}` is reserved", it.as_str()));
        let marked_text = PLACEHOLDER.replace_all(text, |captures: &Captures<'_>| {
            let matched_text = &captures[0];
            let inner = match captures.get(1) {
                // This is the escape `{{…}}`: drop one pair of braces.
                None => return matched_text[1..matched_text.len() - 1].to_owned(),
                Some(_) if matched_text.starts_with('$') => return matched_text.to_owned(),
                Some(inner) => inner.as_str(),
            };
            match parse_expression(inner) {
                Ok(expression) => self.placeholders.push((matched_text.to_owned(), expression)),
                Err(expected) => {
                    problem = Some(format!("cannot read `{matched_text}`: expected {expected}"))
                }
            }
            format!("placeholder{}mark", self.placeholders.len())
        });

        problem.map_or(Ok(marked_text.into_owned()), Err)
    }

    /// Replaces a whole URI with one marker if it contains placeholders. A relative path is
    /// resolved against `folder`.
    pub(super) fn insert_uri_marker(&mut self, text: &str, folder: &Path) -> Result<String> {
        let marked_text = self.insert_markers(text)?;
        if !MARKER.is_match(&marked_text) {
            return Ok(marked_text);
        }

        self.placeholders.push((
            text.to_owned(),
            uri_expr(&folder.to_string_lossy(), self.split_at_markers(&marked_text)),
        ));
        Ok(format!("s3://address-placeholder{}mark", self.placeholders.len()))
    }

    /// Splits `text` into literal strings and the expressions that its markers stand for.
    fn split_at_markers(&self, text: &str) -> Vec<Value> {
        let mut parts = Vec::new();
        let mut end = 0;
        for marker in MARKER.captures_iter(text) {
            let range = marker.get_match().range();
            parts.extend((end < range.start).then(|| json!(text[end..range.start])));
            parts.extend(self.placeholder_for(&marker).map(|(_, expression)| expression.clone()));
            end = range.end;
        }

        parts.extend((end < text.len()).then(|| json!(text[end..])));
        parts
    }

    fn placeholder_for(&self, marker: &Captures<'_>) -> Option<&(String, Value)> {
        self.placeholders.get(marker[2].parse::<usize>().ok()?.checked_sub(1)?)
    }

    /// Returns the marker's expression if `text` is exactly one marker.
    pub(super) fn sole_expression(&self, text: &str) -> Option<&Value> {
        let marker = MARKER.captures(text).filter(|marker| marker[0].len() == text.len())?;
        Some(&self.placeholder_for(&marker)?.1)
    }

    /// Replaces the markers in an error message with the placeholders that the user wrote.
    pub(super) fn restore_placeholders(&self, text: &str) -> String {
        let original_text = |marker: &Captures<'_>| {
            self.placeholder_for(marker).map_or(marker[0].into(), |(source, _)| source.clone())
        };
        MARKER.replace_all(text, original_text).into_owned()
    }

    /// Replaces every string in `value` that contains markers with a string-valued expression.
    pub(super) fn expand_markers(&self, value: &mut Value) -> Result<()> {
        match value {
            Value::String(text) if MARKER.is_match(text) => {
                let uri_expression =
                    self.sole_expression(text).filter(|_| text.starts_with("s3://")).cloned();
                *value = uri_expression.unwrap_or_else(|| join_expr(self.split_at_markers(text)));
            }
            Value::Array(items) => {
                return items.iter_mut().try_for_each(|it| self.expand_markers(it));
            }
            Value::Object(members) => {
                if let Some(key) = members.keys().find(|key| MARKER.is_match(key)) {
                    return Err(format!(
                        "`{}`: a placeholder can only appear in a value",
                        self.restore_placeholders(key)
                    ));
                }
                return members.values_mut().try_for_each(|it| self.expand_markers(it));
            }
            _ => {}
        }
        Ok(())
    }

    /// Like `expand_markers`, but a string that is exactly one placeholder keeps the type of that
    /// placeholder's value.
    fn expand_typed(&self, mut value: Value) -> Result<Value> {
        match &value {
            Value::String(text) if let Some(sole_value) = self.sole_expression(text) => {
                Ok(sole_value.clone())
            }
            Value::Array(items) => items.iter().map(|it| self.expand_typed(it.clone())).collect(),
            _ => self.expand_markers(&mut value).map(|()| value),
        }
    }
}

/// Escapes `text` for a pipeline file, so that no part of it is read as a placeholder.
pub fn escape_placeholders(text: &str) -> String {
    let escape = |captures: &Captures<'_>| match &captures[0] {
        shell_variable if shell_variable.starts_with('$') => shell_variable.to_owned(),
        matched_text => format!("{{{matched_text}}}"),
    };
    PLACEHOLDER.replace_all(text, escape).into_owned()
}

/// Converts a TOML value to JSON, replacing its placeholders with expressions.
pub(super) fn to_json_expression(toml_value: &toml::Value) -> Result<Value> {
    let mut markers = MarkerTable::default();
    Ok(match toml_value {
        toml::Value::String(text) => {
            let marked_text = markers.insert_markers(text)?;
            markers.expand_typed(marked_text.into())?
        }
        toml::Value::Array(items) => items.iter().map(to_json_expression).collect::<Result<_>>()?,
        toml::Value::Table(table) => {
            let convert_entry =
                |(name, it): (&String, _)| Ok((name.clone(), to_json_expression(it)?));
            Value::Object(table.iter().map(convert_entry).collect::<Result<_>>()?)
        }
        toml::Value::Datetime(time) => time.to_string().into(),
        scalar => json!(scalar),
    })
}

/// Parses the text between a placeholder's braces. The error describes the expected syntax.
fn parse_expression(inner: &str) -> std::result::Result<Value, &'static str> {
    const EXPECTED: &str = "{parameters.NAME}, {steps.STEP.PROPERTY}, {item} or {run.id}";
    // Use bracket syntax for the names of metrics and tags, because they can contain dots.
    let quoted_key = |name: &str| format!("['{name}']");
    let parts: Vec<&str> = inner.splitn(4, '.').collect();
    let join_from = |from: usize| parts[from..].join(".");

    Ok(match parts.as_slice() {
        _ if inner.starts_with("item") => get_expr(&inner.replacen("item", "Item", 1)),
        ["parameters", ..] => get_expr(&format!("Parameters.{}", join_from(1))),
        ["run", "id"] => get_expr("Execution.PipelineExecutionId"),
        ["run", "pipeline"] => get_expr("Execution.PipelineName"),
        ["run", "started"] => get_expr("Execution.StartDateTime"),
        ["run", "tags", _, ..] => get_expr(&format!("Execution.Tags{}", quoted_key(&join_from(2)))),
        ["run", ..] => return Err("{run.id}, {run.pipeline}, {run.started} or {run.tags.KEY}"),
        ["steps", step, "outcome"] => get_expr(&format!("Steps.{step}.{OUTCOME_PROPERTY}")),
        ["steps", step, "outputs", name] => {
            get_expr(&format!("Steps.{step}.{CALLBACK_OUTPUTS_PROPERTY}.{name}"))
        }
        ["steps", step, "files", path] => {
            let (file, path) = path.split_at(path.find(['.', '[']).unwrap_or(path.len()));
            json_get_expr(
                get_expr(&format!("Steps.{step}.{FILES_PROPERTY}.{file}")),
                &format!("${path}"),
            )
        }
        ["steps", step, section @ ("metrics" | "parameters"), name] => {
            get_expr(&format!("Steps.{step}.{section}{}", quoted_key(name)))
        }
        ["steps", _, _, ..] => get_expr(&format!("Steps.{}", join_from(1))),
        _ => return Err(EXPECTED),
    })
}

/// Parses `A >= B`, `A in [B, C]` or `A`, or several of these joined by either `and` or `or`. All
/// the returned conditions must hold.
pub(super) fn parse_conditions(text: &str) -> Result<Vec<Condition>> {
    static WORD: LazyLock<Regex> = LazyLock::new(|| {
        let word = r#"\[(?:"[^"]*"|'[^']*'|[^\]])*\]|"[^"]*"|'[^']*'|[<>=!]+|[^\s<>=!]+"#;
        Regex::new(word).expect("a valid expression")
    });

    let mut markers = MarkerTable::default();
    let marked_text = markers.insert_markers(text)?;
    let words: Vec<&str> = WORD.find_iter(&marked_text).map(|word| word.as_str()).collect();

    let syntax_error =
        |expected: &str| format!("cannot read the condition `{text}`: expected {expected}");
    let parse_operand = |word: &str| {
        // Parse the word as a TOML value, by assigning it to a dummy key.
        let parsed = format!("it = {word}").parse::<toml::Table>().ok();
        match parsed.and_then(|mut table| table.remove("it")) {
            Some(value) => markers.expand_typed(json!(value)),
            None if MARKER.is_match(word) && !word.starts_with('[') => {
                markers.expand_typed(word.into())
            }
            None => Err(syntax_error(&format!(
                "quotes around the string in `{}`",
                markers.restore_placeholders(word)
            ))),
        }
    };

    let negate = |condition| Condition::Not(Box::new(condition));
    let parse_condition = |words: &[&str]| {
        let compare = |left, operator, right| -> Result<_> {
            Ok(Condition::Compare(parse_operand(left)?, operator, parse_operand(right)?))
        };
        Ok(match *words {
            [value] => compare(value, Operator::Equal, "true")?,
            ["not", value] => compare(value, Operator::Equal, "false")?,
            [left, "in", right] => Condition::In(parse_operand(left)?, parse_operand(right)?),
            [left, "not", "in", right] => {
                negate(Condition::In(parse_operand(left)?, parse_operand(right)?))
            }
            [left, "!=", right] => negate(compare(left, Operator::Equal, right)?),
            [left, sign, right] if let Ok(operator) = serde_json::from_value(sign.into()) => {
                compare(left, operator, right)?
            }
            _ => {
                return Err(syntax_error("two values with ==, !=, <, <=, >, >=, `in` or `not in`"));
            }
        })
    };

    let parse_joined_by = |separator: &str| {
        words.split(|word| *word == separator).map(parse_condition).collect::<Result<_>>()
    };
    match (words.contains(&"or"), words.contains(&"and")) {
        (true, true) => {
            Err(syntax_error("either `and` or `or`; all conditions in a list must hold"))
        }
        (true, false) => Ok(vec![Condition::Or(parse_joined_by("or")?)]),
        (false, _) => parse_joined_by("and"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_are_replaced() {
        let parse = |text: &str| to_json_expression(&text.into());
        let plain_text = "{lr} ${item} {items} {\"a\": {}} {steps}";
        assert_eq!(parse(plain_text), Ok(json!(plain_text)));
        assert_eq!(parse("{{item}}"), Ok(json!("{item}")));
        assert_eq!(parse("{item.name}"), Ok(get_expr("Item.name")));
        let metric = get_expr("Steps.a.metrics['val.loss']");
        assert_eq!(parse("-{steps.a.metrics.val.loss}"), Ok(join_expr(vec![json!("-"), metric])));

        for invalid_input in ["{step.a.output}", "{params.x}", "{steps.a}", "{run.name}"] {
            assert!(
                parse(invalid_input).is_err_and(|problem| problem.contains(invalid_input)),
                "{invalid_input}"
            );
        }
    }

    #[test]
    fn conditions_are_parsed() {
        let parse = |text| parse_conditions(text).map(|items| json!(items));
        let x = get_expr("Parameters.x");
        assert_eq!(parse("{parameters.x}>=-0.5"), Ok(json!([{ "compare": [x, ">=", -0.5] }])));
        let expected =
            json!([{ "or": [{ "in": [x, ["a or b", 1]] }, { "compare": [x, "==", true] }] }]);
        assert_eq!(parse("{parameters.x} in ['a or b', 1] or {parameters.x}"), Ok(expected));

        for invalid_input in
            ["", "1 = 1", "1 == one", "1 < 2 < 3", "1 < 2 and", "true and true or true"]
        {
            assert!(parse(invalid_input).is_err(), "{invalid_input}");
        }
    }

    #[test]
    fn parsers_never_panic() {
        let pieces =
            ["{", "}", "item", "steps.", "a", ".", "files", "[", "]", "'", "$", " in ", "=", "ä"];
        // Each pseudo-random number selects a sequence of pieces with its digits.
        for mut number in (0..3_000_u64).map(|it| it.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) {
            let mut text = String::new();
            while number > 0 {
                text += pieces[(number % pieces.len() as u64) as usize];
                number /= pieces.len() as u64;
            }

            let has_braces = text.contains('{');
            assert!(
                to_json_expression(&text.clone().into()) == Ok(json!(text)) || has_braces,
                "{text}"
            );
            assert_eq!(to_json_expression(&escape_placeholders(&text).into()), Ok(json!(text)));
            let _ = parse_conditions(&text);
        }
    }
}
