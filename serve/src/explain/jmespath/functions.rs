//! JMESPath's built-in functions.

use std::cmp::Ordering;

use serde_json::Value;

use super::{Node, evaluate, is_equal, order};

const NAMES: &str = "abs avg ceil contains ends_with floor join keys length map max max_by merge \
    min min_by not_null reverse sort sort_by starts_with sum to_array to_number to_string type values";

pub(super) fn exists(name: &str) -> bool {
    NAMES.split(' ').any(|known| known == name)
}

pub(super) fn call(name: &str, arguments: &[Node], value: &Value) -> Result<Value, String> {
    let result = match (name, arguments) {
        ("map", [Node::Reference(each), list])
        | ("max_by" | "min_by" | "sort_by", [list, Node::Reference(each)]) => {
            let Value::Array(items) = evaluate(list, value)? else {
                return Err(format!("{name}() needs a list"));
            };
            let keys = items.iter().map(|item| evaluate(each, item));
            let keys = keys.collect::<Result<Vec<_>, _>>()?;
            if name == "map" { Some(keys.into()) } else { rank(name, &items, &keys) }
        }
        _ => {
            let values = arguments.iter().map(|argument| evaluate(argument, value));
            apply(name, &values.collect::<Result<Vec<_>, _>>()?)
        }
    };
    result.ok_or_else(|| format!("the arguments of {name}() have the wrong type or number"))
}

/// Returns `None` if the arguments do not fit the function.
fn apply(name: &str, arguments: &[Value]) -> Option<Value> {
    use Value::{Array, Number, Object, String};

    let sum = |items: &[Value]| items.iter().map(Value::as_f64).sum::<Option<f64>>();
    Some(match (name, arguments) {
        ("abs", [number]) => number.as_f64()?.abs().into(),
        ("ceil", [number]) => number.as_f64()?.ceil().into(),
        ("floor", [number]) => number.as_f64()?.floor().into(),
        ("sum", [Array(items)]) => sum(items)?.into(),
        // The mean of no items is NaN, which becomes null.
        ("avg", [Array(items)]) => (sum(items)? / items.len() as f64).into(),
        ("max" | "min" | "sort", [Array(items)]) => rank(name, items, items)?,
        ("contains", [Array(items), wanted]) => items.iter().any(|it| is_equal(it, wanted)).into(),
        ("contains", [String(text), part]) => {
            part.as_str().is_some_and(|part| text.contains(part)).into()
        }
        ("starts_with", [String(text), String(prefix)]) => text.starts_with(prefix).into(),
        ("ends_with", [String(text), String(suffix)]) => text.ends_with(suffix).into(),
        ("join", [String(separator), Array(items)]) => {
            items.iter().map(Value::as_str).collect::<Option<Vec<_>>>()?.join(separator).into()
        }
        ("length", [String(text)]) => text.chars().count().into(),
        ("length", [Array(items)]) => items.len().into(),
        ("length", [Object(members)]) => members.len().into(),
        ("keys", [Object(members)]) => members.keys().cloned().collect(),
        ("values", [Object(members)]) => members.values().cloned().collect(),
        ("merge", objects) => {
            let objects = objects.iter().map(Value::as_object).collect::<Option<Vec<_>>>()?;
            Object(objects.into_iter().flat_map(Clone::clone).collect())
        }
        ("not_null", values) => values.iter().find(|it| !it.is_null()).cloned().unwrap_or_default(),
        ("reverse", [Array(items)]) => items.iter().rev().cloned().collect(),
        ("reverse", [String(text)]) => String(text.chars().rev().collect()),
        ("to_array", [same @ Array(_)])
        | ("to_number", [same @ Number(_)])
        | ("to_string", [same @ String(_)]) => same.clone(),
        ("to_array", [other]) => Array(vec![other.clone()]),
        ("to_number", [other]) => other.as_str().and_then(|it| it.parse::<f64>().ok()).into(),
        ("to_string", [other]) => other.to_string().into(),
        ("type", [value]) => match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Number(_) => "number",
            String(_) => "string",
            Array(_) => "array",
            Object(_) => "object",
        }
        .into(),
        _ => return None,
    })
}

/// Implements `sort`, `min`, `max` and their `_by` variants. The keys must be all numbers or all
/// strings.
fn rank(name: &str, items: &[Value], keys: &[Value]) -> Option<Value> {
    if keys.iter().any(|key| order(key, &keys[0]).is_none()) {
        return None;
    }

    let mut positions: Vec<usize> = (0..items.len()).collect();
    positions.sort_by(|a, b| {
        let ordering = order(&keys[*a], &keys[*b]).unwrap_or(Ordering::Equal);
        if name.starts_with("max") { ordering.reverse() } else { ordering }
    });

    let mut sorted = positions.into_iter().map(|position| items[position].clone());
    Some(if name.starts_with("sort") {
        sorted.collect()
    } else {
        sorted.next().unwrap_or_default()
    })
}
