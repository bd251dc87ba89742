//! Says whether a finished value meets a schema. A grammar allows one spelling of a value, and this allows all.

use serde_json::Value;

use crate::formats;
use crate::json::{Json, quoted};
use crate::language::{Languages, MANY};
use crate::schema::{
    self, ARRAY, BOOLEAN, Counts, INTEGER, Id, NULL, NUMBER, Node, OBJECT, ROOT, STRING, Types,
};

/// Levels of values and of references.
const DEPTH_MAX: usize = 256;

/// Whether the JSON text `value` meets `schema`. False also if that cannot be decided with the work of one grammar.
pub fn meets(schema: &str, value: &str) -> bool {
    let (nodes, value) = (schema::read(schema, formats::wide_pattern), serde_json::from_str(value));
    let (Ok(nodes), Ok(value)) = (nodes, value) else { return false };
    Check { nodes: &nodes, languages: Languages::new() }.meets(ROOT, &value, DEPTH_MAX)
}

struct Check<'a> {
    nodes: &'a [Node],
    languages: Languages,
}

impl Check<'_> {
    fn meets(&mut self, id: Id, value: &Json, depth: usize) -> bool {
        let (nodes, kind) = (self.nodes, type_of(value));
        let node = &nodes[id];
        if depth == 0 || self.languages.spend(1).is_err() {
            return false;
        }
        if node.is_nullable && kind == NULL {
            return true;
        }
        let is_listed = node
            .values
            .as_ref()
            .is_none_or(|all| value.canonical().is_some_and(|it| all.contains(&it)));
        if node.excluded & kind != 0 || !is_listed || !self.meets_own(node, value, depth - 1) {
            return false;
        }
        let mut count =
            |ids: &[Id]| ids.iter().filter(|id| self.meets(**id, value, depth - 1)).count();
        count(&node.all_of) == node.all_of.len()
            && (node.any_of.is_empty() || count(&node.any_of) > 0)
            && (node.one_of.is_empty() || count(&node.one_of) == 1)
    }

    /// The keywords for the value's type.
    fn meets_own(&mut self, node: &Node, value: &Json, depth: usize) -> bool {
        let within =
            |Counts { min, max }, count: usize| (min as usize..=max as usize).contains(&count);
        match value {
            Json::Scalar(Value::Number(number)) => {
                node.bounds.iter().all(|bound| bound.allows(number))
                    && node.step.is_none_or(|step| step.divides(number))
            }
            Json::Scalar(Value::String(text)) => {
                within(node.length, text.chars().count()) && self.matches(node, text)
            }
            Json::Scalar(_) => true,
            Json::Array(items) => {
                within(node.count, items.len())
                    && items.iter().enumerate().all(|(index, item)| {
                        let id = node.prefix.get(index).copied().or(node.items);
                        id.is_none_or(|id| self.meets(id, item, depth))
                    })
            }
            Json::Object(entries) => {
                node.required.iter().all(|name| value.get(name).is_some())
                    && entries.iter().all(|(name, member)| {
                        let id = node.properties.get(name).copied().or(node.additional);
                        let key = Json::Scalar(name.as_str().into());
                        id.is_none_or(|id| self.meets(id, member, depth))
                            && node.keys.is_none_or(|id| self.meets(id, &key, depth))
                    })
            }
        }
    }

    fn matches(&mut self, node: &Node, text: &str) -> bool {
        if node.patterns.is_empty() {
            return true;
        }
        let strings = self.languages.strings(0, MANY, &Vec::from_iter(&node.patterns));
        strings.and_then(|strings| self.languages.contains(strings, &quoted(text))) == Ok(true)
    }
}

fn type_of(value: &Json) -> Types {
    match value {
        Json::Object(_) => OBJECT,
        Json::Array(_) => ARRAY,
        Json::Scalar(Value::String(_)) => STRING,
        Json::Scalar(Value::Bool(_)) => BOOLEAN,
        Json::Scalar(number) if number.as_f64().is_some_and(|it| it.fract() == 0.0) => INTEGER,
        Json::Scalar(Value::Number(_)) => NUMBER & !INTEGER,
        Json::Scalar(_) => NULL,
    }
}
