//! Parses the placeholders in a pipeline file: `{parameters.NAME}`, `{steps.STEP.PROPERTY}`,
//! `{item}` and `{run.id}`.
//!
//! A step's options are parsed by the code of the matching CLI command, which knows nothing about
//! placeholders. Each placeholder is therefore first replaced with a *marker*, a string that passes
//! that command's validation. The markers in the parsed result are then replaced with expressions.

use std::path::Path;
use std::sync::LazyLock;

use coordinator_core::kinds::pipeline::{
    ANSWERED, Condition, FILES, OUTCOME, Operator, address, get, join, json_get,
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
/// Matches a marker, which is a valid name, or a valid URI if it has the `s3://` prefix.
static MARK: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(s3://address-)?placeholder(\d+)mark").expect("a valid expression")
});

/// Maps the markers in one step back to their placeholders.
#[derive(Debug, Default)]
pub(super) struct Marks {
    /// The source text and the expression of each placeholder, in marker order.
    found: Vec<(String, Value)>,
}

impl Marks {
    /// Replaces the placeholders in `text` with markers.
    pub(super) fn mark(&mut self, text: &str) -> Result<String> {
        let mut problem = MARK.find(text).map(|it| format!("`{}` is reserved", it.as_str()));
        let marked = PLACEHOLDER.replace_all(text, |found: &Captures<'_>| {
            let whole = &found[0];
            let inner = match found.get(1) {
                None => return whole[1..whole.len() - 1].to_owned(),
                Some(_) if whole.starts_with('$') => return whole.to_owned(),
                Some(inner) => inner.as_str(),
            };
            match expression(inner) {
                Ok(expression) => self.found.push((whole.to_owned(), expression)),
                Err(expected) => {
                    problem = Some(format!("cannot read `{whole}`: expected {expected}"))
                }
            }
            format!("placeholder{}mark", self.found.len())
        });

        problem.map_or(Ok(marked.into_owned()), Err)
    }

    /// Replaces a whole URI with one marker if it contains placeholders. A relative path is
    /// resolved against `folder`.
    pub(super) fn mark_address(&mut self, text: &str, folder: &Path) -> Result<String> {
        let marked = self.mark(text)?;
        if !MARK.is_match(&marked) {
            return Ok(marked);
        }

        self.found.push((text.to_owned(), address(&folder.to_string_lossy(), self.parts(&marked))));
        Ok(format!("s3://address-placeholder{}mark", self.found.len()))
    }

    /// Splits `text` into literal strings and the expressions that its markers stand for.
    fn parts(&self, text: &str) -> Vec<Value> {
        let (mut parts, mut end) = (Vec::new(), 0);
        for mark in MARK.captures_iter(text) {
            let range = mark.get_match().range();
            parts.extend((end < range.start).then(|| json!(text[end..range.start])));
            parts.extend(self.at(&mark).map(|(_, expression)| expression.clone()));
            end = range.end;
        }

        parts.extend((end < text.len()).then(|| json!(text[end..])));
        parts
    }

    fn at(&self, mark: &Captures<'_>) -> Option<&(String, Value)> {
        self.found.get(mark[2].parse::<usize>().ok()?.checked_sub(1)?)
    }

    /// Returns the marker's expression if `text` is exactly one marker.
    pub(super) fn whole(&self, text: &str) -> Option<&Value> {
        let mark = MARK.captures(text).filter(|mark| mark[0].len() == text.len())?;
        Some(&self.at(&mark)?.1)
    }

    /// Replaces the markers in an error message with the placeholders that the user wrote.
    pub(super) fn unmark(&self, text: &str) -> String {
        let written = |mark: &Captures<'_>| self.at(mark).map_or(mark[0].into(), |(source, _)| source.clone());
        MARK.replace_all(text, written).into_owned()
    }

    /// Replaces every string in `value` that contains markers with a string-valued expression.
    pub(super) fn insert(&self, value: &mut Value) -> Result<()> {
        match value {
            Value::String(text) if MARK.is_match(text) => {
                let address = self.whole(text).filter(|_| text.starts_with("s3://")).cloned();
                *value = address.unwrap_or_else(|| join(self.parts(text)));
            }
            Value::Array(all) => return all.iter_mut().try_for_each(|it| self.insert(it)),
            Value::Object(members) => {
                if let Some(key) = members.keys().find(|key| MARK.is_match(key)) {
                    return Err(format!(
                        "`{}`: a placeholder can only be in a value",
                        self.unmark(key)
                    ));
                }
                return members.values_mut().try_for_each(|it| self.insert(it));
            }
            _ => {}
        }
        Ok(())
    }

    /// Like `expand_markers`, but a string that is exactly one placeholder keeps the type of that
    /// placeholder's value.
    fn typed(&self, mut value: Value) -> Result<Value> {
        match &value {
            Value::String(text) if let Some(whole) = self.whole(text) => Ok(whole.clone()),
            Value::Array(all) => all.iter().map(|it| self.typed(it.clone())).collect(),
            _ => self.insert(&mut value).map(|()| value),
        }
    }
}

/// Escapes `text` for a pipeline file, so that no part of it is read as a placeholder.
pub fn literal(text: &str) -> String {
    let escape = |found: &Captures<'_>| match &found[0] {
        of_shell if of_shell.starts_with('$') => of_shell.to_owned(),
        whole => format!("{{{whole}}}"),
    };
    PLACEHOLDER.replace_all(text, escape).into_owned()
}

/// Converts a TOML value to JSON, replacing its placeholders with expressions.
pub(super) fn value(toml_value: &toml::Value) -> Result<Value> {
    let mut marks = Marks::default();
    Ok(match toml_value {
        toml::Value::String(text) => {
            let marked = marks.mark(text)?;
            marks.typed(marked.into())?
        }
        toml::Value::Array(all) => all.iter().map(value).collect::<Result<_>>()?,
        toml::Value::Table(table) => {
            let member = |(name, it): (&String, _)| Ok((name.clone(), value(it)?));
            Value::Object(table.iter().map(member).collect::<Result<_>>()?)
        }
        toml::Value::Datetime(time) => time.to_string().into(),
        plain => json!(plain),
    })
}

/// Parses the text between a placeholder's braces. The error describes the expected syntax.
fn expression(inner: &str) -> std::result::Result<Value, &'static str> {
    const EXPECTED: &str = "{parameters.NAME}, {steps.STEP.PROPERTY}, {item} or {run.id}";
    // The names of metrics and tags can contain dots.
    let key = |name: &str| format!("['{name}']");
    let parts: Vec<&str> = inner.splitn(4, '.').collect();
    let rest = |from: usize| parts[from..].join(".");

    Ok(match parts.as_slice() {
        _ if inner.starts_with("item") => get(&inner.replacen("item", "Item", 1)),
        ["parameters", ..] => get(&format!("Parameters.{}", rest(1))),
        ["run", "id"] => get("Execution.PipelineExecutionId"),
        ["run", "pipeline"] => get("Execution.PipelineName"),
        ["run", "started"] => get("Execution.StartDateTime"),
        ["run", "tags", _, ..] => get(&format!("Execution.Tags{}", key(&rest(2)))),
        ["run", ..] => return Err("{run.id}, {run.pipeline}, {run.started} or {run.tags.KEY}"),
        ["steps", step, "outcome"] => get(&format!("Steps.{step}.{OUTCOME}")),
        ["steps", step, "outputs", name] => get(&format!("Steps.{step}.{ANSWERED}.{name}")),
        ["steps", step, "files", path] => {
            let (file, path) = path.split_at(path.find(['.', '[']).unwrap_or(path.len()));
            json_get(get(&format!("Steps.{step}.{FILES}.{file}")), &format!("${path}"))
        }
        ["steps", step, all @ ("metrics" | "parameters"), name] => {
            get(&format!("Steps.{step}.{all}{}", key(name)))
        }
        ["steps", _, _, ..] => get(&format!("Steps.{}", rest(1))),
        _ => return Err(EXPECTED),
    })
}

/// Parses `A >= B`, `A in [B, C]` or `A`, or several of these joined by either `and` or `or`. All
/// the returned conditions must hold.
pub(super) fn conditions(text: &str) -> Result<Vec<Condition>> {
    static WORD: LazyLock<Regex> = LazyLock::new(|| {
        let word = r#"\[(?:"[^"]*"|'[^']*'|[^\]])*\]|"[^"]*"|'[^']*'|[<>=!]+|[^\s<>=!]+"#;
        Regex::new(word).expect("a valid expression")
    });

    let mut marks = Marks::default();
    let marked = marks.mark(text)?;
    let words: Vec<&str> = WORD.find_iter(&marked).map(|word| word.as_str()).collect();

    let wrong = |expected: &str| format!("cannot read the condition `{text}`: expected {expected}");
    let operand = |word: &str| {
        let parsed = format!("it = {word}").parse::<toml::Table>().ok();
        match parsed.and_then(|mut table| table.remove("it")) {
            Some(value) => marks.typed(json!(value)),
            None if MARK.is_match(word) && !word.starts_with('[') => marks.typed(word.into()),
            None => Err(wrong(&format!("quotes around the text in `{}`", marks.unmark(word)))),
        }
    };

    let not = |condition| Condition::Not(Box::new(condition));
    let one = |words: &[&str]| {
        let compare = |left, operator, right| -> Result<_> {
            Ok(Condition::Compare(operand(left)?, operator, operand(right)?))
        };
        Ok(match *words {
            [value] => compare(value, Operator::Equal, "true")?,
            ["not", value] => compare(value, Operator::Equal, "false")?,
            [left, "in", right] => Condition::In(operand(left)?, operand(right)?),
            [left, "not", "in", right] => not(Condition::In(operand(left)?, operand(right)?)),
            [left, "!=", right] => not(compare(left, Operator::Equal, right)?),
            [left, sign, right] if let Ok(operator) = serde_json::from_value(sign.into()) => {
                compare(left, operator, right)?
            }
            _ => return Err(wrong("two values with ==, !=, <, <=, >, >=, `in` or `not in`")),
        })
    };

    let all = |between: &str| words.split(|word| *word == between).map(one).collect::<Result<_>>();
    match (words.contains(&"or"), words.contains(&"and")) {
        (true, true) => Err(wrong("either `and` or `or`; all conditions of a list must hold")),
        (true, false) => Ok(vec![Condition::Or(all("or")?)]),
        (false, _) => all("and"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_are_replaced() {
        let read = |text: &str| value(&text.into());
        let plain = "{lr} ${item} {items} {\"a\": {}} {steps}";
        assert_eq!(read(plain), Ok(json!(plain)));
        assert_eq!(read("{{item}}"), Ok(json!("{item}")));
        assert_eq!(read("{item.name}"), Ok(get("Item.name")));
        let metric = get("Steps.a.metrics['val.loss']");
        assert_eq!(read("-{steps.a.metrics.val.loss}"), Ok(join(vec![json!("-"), metric])));

        for wrong in ["{step.a.output}", "{params.x}", "{steps.a}", "{run.name}"] {
            assert!(read(wrong).is_err_and(|problem| problem.contains(wrong)), "{wrong}");
        }
    }

    #[test]
    fn conditions_are_read() {
        let read = |text| conditions(text).map(|all| json!(all));
        let x = get("Parameters.x");
        assert_eq!(read("{parameters.x}>=-0.5"), Ok(json!([{ "compare": [x, ">=", -0.5] }])));
        let expected =
            json!([{ "or": [{ "in": [x, ["a or b", 1]] }, { "compare": [x, "==", true] }] }]);
        assert_eq!(read("{parameters.x} in ['a or b', 1] or {parameters.x}"), Ok(expected));

        for wrong in ["", "1 = 1", "1 == one", "1 < 2 < 3", "1 < 2 and", "true and true or true"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn no_text_makes_the_parsers_panic() {
        let pieces =
            ["{", "}", "item", "steps.", "a", ".", "files", "[", "]", "'", "$", " in ", "=", "ä"];
        for mut number in (0..3_000_u64).map(|it| it.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20) {
            let mut text = String::new();
            while number > 0 {
                text += pieces[(number % pieces.len() as u64) as usize];
                number /= pieces.len() as u64;
            }

            let has_braces = text.contains('{');
            assert!(value(&text.clone().into()) == Ok(json!(text)) || has_braces, "{text}");
            assert_eq!(value(&literal(&text).into()), Ok(json!(text)));
            let _ = conditions(&text);
        }
    }
}
