//! Validates a complete JSON value against a schema. A decoding grammar restricts how a value is
//! written, whereas this validator accepts any formatting.

use serde_json::Value;

use crate::formats;
use crate::json::{Json, quote_json_string};
use crate::language::{ExprBuilder, UNBOUNDED};
use crate::schema::{
    self, ARRAY, BOOLEAN, CountRange, INTEGER, NULL, NUMBER, NodeId, OBJECT, ROOT, STRING,
    SchemaNode, TypeSet,
};

/// Limit on the combined nesting of values and references.
const MAX_DEPTH: usize = 256;

/// Returns whether the JSON string `value` satisfies `schema`. Also returns `false` if the check
/// takes more work than compiling a grammar is allowed to.
pub fn satisfies_schema(schema: &str, value: &str) -> bool {
    let nodes = schema::parse(schema, formats::lenient_pattern);
    let value = serde_json::from_str(value);
    let (Ok(nodes), Ok(value)) = (nodes, value) else { return false };
    SchemaValidator { nodes: &nodes, builder: ExprBuilder::new() }
        .satisfies(ROOT, &value, MAX_DEPTH)
}

struct SchemaValidator<'a> {
    nodes: &'a [SchemaNode],
    builder: ExprBuilder,
}

impl SchemaValidator<'_> {
    fn satisfies(&mut self, id: NodeId, value: &Json, remaining_depth: usize) -> bool {
        let nodes = self.nodes;
        let value_type = type_of(value);
        let node = &nodes[id];
        if remaining_depth == 0 || self.builder.charge_work(1).is_err() {
            return false;
        }
        if node.is_nullable && value_type == NULL {
            return true;
        }

        let is_allowed_value = node.enum_values.as_ref().is_none_or(|allowed_values| {
            value.to_canonical_string().is_some_and(|json| allowed_values.contains(&json))
        });
        if node.excluded_types & value_type != 0
            || !is_allowed_value
            || !self.satisfies_type_keywords(node, value, remaining_depth - 1)
        {
            return false;
        }

        let mut count_satisfied = |ids: &[NodeId]| {
            ids.iter().filter(|id| self.satisfies(**id, value, remaining_depth - 1)).count()
        };
        count_satisfied(&node.all_of) == node.all_of.len()
            && (node.any_of.is_empty() || count_satisfied(&node.any_of) > 0)
            && (node.one_of.is_empty() || count_satisfied(&node.one_of) == 1)
    }

    /// Checks the keywords that are specific to the value's type.
    fn satisfies_type_keywords(
        &mut self,
        node: &SchemaNode,
        value: &Json,
        remaining_depth: usize,
    ) -> bool {
        let is_within =
            |CountRange { min, max }, count: usize| (min as usize..=max as usize).contains(&count);

        match value {
            Json::Scalar(Value::Number(number)) => {
                node.bounds.iter().all(|bound| bound.allows(number))
                    && node.multiple_of.is_none_or(|step| step.divides(number))
            }
            Json::Scalar(Value::String(text)) => {
                is_within(node.length, text.chars().count()) && self.matches_patterns(node, text)
            }
            Json::Scalar(_) => true,
            Json::Array(items) => {
                is_within(node.item_count, items.len())
                    && items.iter().enumerate().all(|(index, item)| {
                        let id = node.prefix_items.get(index).copied().or(node.items);
                        id.is_none_or(|id| self.satisfies(id, item, remaining_depth))
                    })
            }
            Json::Object(entries) => {
                node.required.iter().all(|name| value.get(name).is_some())
                    && entries.iter().all(|(name, member)| {
                        let id = node.properties.get(name).copied().or(node.additional_properties);
                        let key = Json::Scalar(name.as_str().into());
                        id.is_none_or(|id| self.satisfies(id, member, remaining_depth))
                            && node
                                .key_schema
                                .is_none_or(|id| self.satisfies(id, &key, remaining_depth))
                    })
            }
        }
    }

    fn matches_patterns(&mut self, node: &SchemaNode, text: &str) -> bool {
        if node.patterns.is_empty() {
            return true;
        }
        let strings = self.builder.string_language(0, UNBOUNDED, &Vec::from_iter(&node.patterns));
        strings.and_then(|strings| self.builder.matches(strings, &quote_json_string(text)))
            == Ok(true)
    }
}

fn type_of(value: &Json) -> TypeSet {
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
