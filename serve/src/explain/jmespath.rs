//! Evaluates [JMESPath](https://jmespath.org/specification.html) expressions, with which SageMaker
//! selects the records to explain and finds features and scores in JSON.

mod functions;
mod parser;

use std::cmp::Ordering;

use serde_json::Value;

/// SageMaker's limit. It also bounds the parser's recursion, and how much a result can grow.
const MAX_CHARS: usize = 64;

/// A parsed expression.
#[derive(Clone, Debug)]
pub(crate) struct Expression(Node);

#[derive(Clone, Debug)]
enum Node {
    Current,
    Literal(Value),
    Field(String),
    Index(i64),
    /// The start, stop and step.
    Slice([Option<i64>; 3]),
    /// The values of an object, as a list.
    Values,
    Flatten,
    Filter(Box<Node>),
    /// Applies the second node to the result of the first.
    Pipe(Box<Node>, Box<Node>),
    /// Applies the second node to each item of the first, and drops nulls.
    Project(Box<Node>, Box<Node>),
    List(Vec<Node>),
    Object(Vec<(String, Node)>),
    Not(Box<Node>),
    And(Box<Node>, Box<Node>),
    Or(Box<Node>, Box<Node>),
    Compare(&'static str, Box<Node>, Box<Node>),
    Call(String, Vec<Node>),
    /// An argument that the function evaluates itself, written `&expression`.
    Reference(Box<Node>),
}

impl Expression {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if text.chars().count() > MAX_CHARS {
            return Err(format!("it has more than {MAX_CHARS} characters"));
        }
        parser::parse(text).map(Self)
    }

    pub(crate) fn search(&self, value: &Value) -> Result<Value, String> {
        evaluate(&self.0, value)
    }

    /// Returns whether this is the constant `false`.
    pub(crate) fn is_false(&self) -> bool {
        matches!(self.0, Node::Literal(Value::Bool(false)))
    }
}

fn evaluate(node: &Node, value: &Value) -> Result<Value, String> {
    Ok(match (node, value) {
        (Node::Current, _) => value.clone(),
        (Node::Literal(literal), _) => literal.clone(),
        (Node::Field(name), _) => value[name].clone(),
        (Node::Pipe(first, second), _) => evaluate(second, &evaluate(first, value)?)?,
        (Node::Project(list, each), _) => project(&evaluate(list, value)?, each)?,
        (Node::Not(operand), _) => (!is_truthy(&evaluate(operand, value)?)).into(),
        (Node::And(left, right) | Node::Or(left, right), _) => {
            let left = evaluate(left, value)?;
            let is_decided = is_truthy(&left) == matches!(node, Node::Or(..));
            if is_decided { left } else { evaluate(right, value)? }
        }
        (Node::Compare(operator, left, right), _) => {
            compare(operator, &evaluate(left, value)?, &evaluate(right, value)?)
        }
        (Node::Call(name, arguments), _) => functions::call(name, arguments, value)?,
        (Node::Reference(_), _) => {
            return Err("`&` is only for an argument such as max_by's".into());
        }

        (_, Value::Null) => Value::Null,
        (Node::List(nodes), _) => {
            nodes.iter().map(|node| evaluate(node, value)).collect::<Result<_, _>>()?
        }
        (Node::Object(members), _) => {
            let mut object = serde_json::Map::new();
            for (name, node) in members {
                object.insert(name.clone(), evaluate(node, value)?);
            }
            object.into()
        }
        (Node::Values, Value::Object(object)) => object.values().cloned().collect(),
        (Node::Index(index), Value::Array(items)) => {
            let position = if *index < 0 { index + items.len() as i64 } else { *index };
            let item = usize::try_from(position).ok().and_then(|position| items.get(position));
            item.cloned().unwrap_or_default()
        }
        (Node::Slice(bounds), Value::Array(items)) => slice(items, *bounds),
        (Node::Flatten, Value::Array(items)) => {
            let parts = items.iter().map(|item| match item {
                Value::Array(inner) => inner.as_slice(),
                other => std::slice::from_ref(other),
            });
            parts.flatten().cloned().collect()
        }
        (Node::Filter(condition), Value::Array(items)) => {
            let mut matches = Vec::new();
            for item in items {
                if is_truthy(&evaluate(condition, item)?) {
                    matches.push(item.clone());
                }
            }
            matches.into()
        }
        _ => Value::Null,
    })
}

fn project(list: &Value, each: &Node) -> Result<Value, String> {
    let Value::Array(items) = list else { return Ok(Value::Null) };
    let results = items.iter().map(|item| evaluate(each, item));
    results.filter(|result| !matches!(result, Ok(Value::Null))).collect()
}

/// Slices a list as Python does.
fn slice(items: &[Value], [start, stop, step]: [Option<i64>; 3]) -> Value {
    let length = items.len() as i64;
    let step = step.unwrap_or(1);
    let (first, last) = if step > 0 { (0, length) } else { (-1, length - 1) };
    let resolve = |bound: i64| (if bound < 0 { bound + length } else { bound }).clamp(first, last);
    let stride = step.unsigned_abs() as usize;
    let item = |position: i64| items[position as usize].clone();

    if step > 0 {
        let range = start.map_or(first, resolve)..stop.map_or(last, resolve);
        range.step_by(stride).map(item).collect()
    } else {
        let range = stop.map_or(first, resolve) + 1..=start.map_or(last, resolve);
        range.rev().step_by(stride).map(item).collect()
    }
}

fn is_truthy(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(_) => true,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
    }
}

/// Unlike `==` on JSON values, this treats 1 and 1.0 as equal.
fn is_equal(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(left), Value::Number(right)) => left.as_f64() == right.as_f64(),
        (Value::Array(left), Value::Array(right)) => {
            left.len() == right.len() && left.iter().zip(right).all(|(a, b)| is_equal(a, b))
        }
        (Value::Object(left), Value::Object(right)) => {
            let has_member = |(name, a)| right.get::<String>(name).is_some_and(|b| is_equal(a, b));
            left.len() == right.len() && left.iter().all(has_member)
        }
        _ => left == right,
    }
}

/// Orders two numbers or two strings.
fn order(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

fn compare(operator: &str, left: &Value, right: &Value) -> Value {
    let ordering = order(left, right);
    match operator {
        "==" => is_equal(left, right).into(),
        "!=" => (!is_equal(left, right)).into(),
        "<" => ordering.map(Ordering::is_lt).into(),
        "<=" => ordering.map(Ordering::is_le).into(),
        ">" => ordering.map(Ordering::is_gt).into(),
        _ => ordering.map(Ordering::is_ge).into(),
    }
}

#[cfg(test)]
mod tests {
    use learners::SeededRng;
    use serde_json::json;

    use super::*;

    fn search(text: &str, value: &Value) -> Result<Value, String> {
        Expression::parse(text)?.search(value)
    }

    #[test]
    fn evaluates_the_examples_of_sagemakers_guide() {
        let classes = json!({ "probabilities": [0.4, 0.1, 0.4], "labels": ["cat", "dog", "fish"] });
        for (text, record, expected) in [
            ("`true`", json!(null), json!(true)),
            ("[1]>`0.5`", json!([1, 0.6]), json!(true)),
            ("probability>`0.5`", json!({ "probability": 0.4 }), json!(false)),
            ("!contains(probabilities[:-1], max(probabilities))", classes.clone(), json!(false)),
            ("labels[?@ != 'dog'] | [::-1]", classes, json!(["fish", "cat"])),
            ("[0] == `1` && !missing", json!([1.0]), json!(true)),
            ("max_by(@, &p).c", json!([{ "p": 1, "c": "a" }, { "p": 2, "c": "b" }]), json!("b")),
            ("rows[*].scores[]", json!({ "rows": [{ "scores": [1, 2] }, {}] }), json!([1, 2])),
        ] {
            assert_eq!(search(text, &record), Ok(expected), "{text}");
        }

        for invalid in ["", "a >", "[1] > 0.5", "`true", "[::0]", "a b", "largest(a)"] {
            assert!(Expression::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn random_expressions_never_panic_and_parentheses_change_nothing() {
        let words: Vec<&str> =
            "a b . [ ] [] [? * : -1 0 2 @ ! && || | < == `1` 'é' ( ) , { } & max( sort_by( é"
                .split(' ')
                .collect();
        let record = json!({ "a": [3, [1, 2], { "b": "x" }], "b": { "a": [2.5, 1] } });
        let mut rng = SeededRng::new(1, "expressions", &[]);
        let mut valid_count = 0;

        for _ in 0..50_000 {
            let length = 1 + rng.below(7);
            let text: String =
                (0..length).map(|_| words[rng.below(words.len() as u64) as usize]).collect();
            if let Ok(result) = search(&text, &record) {
                valid_count += 1;
                assert_eq!(search(&format!("({text})"), &record), Ok(result), "{text}");
            }
        }
        assert!(valid_count > 1000, "{valid_count}");
    }
}
