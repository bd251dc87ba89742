//! Expands a JSON schema's `$ref`, `allOf`, `anyOf` and `oneOf` into a list of alternative *cases*.
//! A case is a list of schema nodes. A value is valid if it matches any case, which means
//! satisfying every node in that case, ignoring the four keywords that were expanded.

use std::collections::HashSet;

use crate::error::{Error, Result};
use crate::language::ExprBuilder;
use crate::schema::{
    ALL_TYPES, ARRAY, BOOLEAN, INTEGER, NULL, NULL_SCHEMA_NODE, NUMBER, NodeId, OBJECT, STRING,
    SchemaNode, TypeSet,
};

/// Limit on the nesting of `$ref`, `allOf`, `anyOf` and `oneOf` for a single value.
const MAX_NESTING_DEPTH: usize = 32;
/// How many object levels to search for a property that distinguishes two alternatives.
const MAX_DISCRIMINATOR_DEPTH: usize = 3;

/// Nodes that all apply to one value.
#[derive(Clone, Default)]
pub(crate) struct SchemaCase<'a> {
    pub(crate) nodes: Vec<&'a SchemaNode>,
}

impl<'a> SchemaCase<'a> {
    pub(crate) fn allowed_types(&self) -> TypeSet {
        self.nodes.iter().fold(ALL_TYPES, |types, node| types & !node.excluded_types)
    }

    /// Intersects the nodes' `enum` and `const` values. Returns `None` if no node has any.
    pub(crate) fn allowed_values(&self) -> Option<Vec<&'a String>> {
        let lists: Vec<_> =
            self.nodes.iter().filter_map(|node| node.enum_values.as_ref()).collect();
        let is_in_all = |value: &&String| lists.iter().all(|list| list.contains(*value));
        Some(lists.first()?.iter().filter(is_in_all).collect())
    }

    pub(crate) fn required_properties(&self) -> impl Iterator<Item = &'a str> {
        self.nodes.iter().flat_map(|node| &node.required).map(String::as_str)
    }

    pub(crate) fn property_schemas(&self, name: &str) -> Vec<NodeId> {
        self.collect_keyword(|node| {
            node.properties.get(name).copied().or(node.additional_properties)
        })
    }

    pub(crate) fn collect_keyword<T>(
        &self,
        keyword: impl Fn(&'a SchemaNode) -> Option<T>,
    ) -> Vec<T> {
        self.nodes.iter().copied().filter_map(keyword).collect()
    }

    pub(crate) fn location(&self) -> &'a str {
        self.nodes.last().map_or("#", |node| &node.location)
    }

    /// Estimates the work of one pass over the case.
    pub(crate) fn traversal_cost(&self) -> usize {
        let value_count = |node: &SchemaNode| node.enum_values.as_ref().map_or(0, HashSet::len);
        let property_cost =
            |node: &SchemaNode| (node.properties.len() + node.required.len()) * self.nodes.len();
        self.nodes.iter().map(|node| 1 + value_count(node) + property_cost(node)).sum()
    }
}

/// Returns the type of a value given as canonical JSON.
pub(crate) fn canonical_json_type(value: &str) -> TypeSet {
    match value.as_bytes().first() {
        Some(b'n') => NULL,
        Some(b't' | b'f') => BOOLEAN,
        Some(b'"') => STRING,
        Some(b'[') => ARRAY,
        Some(b'{') => OBJECT,
        _ if value.contains(['.', 'e']) => NUMBER & !INTEGER,
        _ => INTEGER,
    }
}

/// Expands a schema's nodes into cases, charging the work to the expression builder's budget.
pub(crate) struct CaseResolver<'a> {
    pub(crate) nodes: &'a [SchemaNode],
    pub(crate) builder: &'a mut ExprBuilder,
}

impl<'a> CaseResolver<'a> {
    /// Returns the cases for a value that must satisfy all of `ids`. Treats `oneOf` as `anyOf`. The
    /// two are equivalent, because [`Self::check_one_of`] rejects overlapping alternatives.
    pub(crate) fn resolve(&mut self, ids: &[NodeId]) -> Result<Vec<SchemaCase<'a>>> {
        ids.iter().try_fold(vec![SchemaCase::default()], |cases, id| self.apply_node(cases, *id, 0))
    }

    fn apply_node(
        &mut self,
        mut cases: Vec<SchemaCase<'a>>,
        id: NodeId,
        depth: usize,
    ) -> Result<Vec<SchemaCase<'a>>> {
        let node = &self.nodes[id];
        if depth > MAX_NESTING_DEPTH {
            let message = format!(
                "`$ref`, `allOf`, `anyOf` and `oneOf` form a cycle, or are nested more than {MAX_NESTING_DEPTH} levels deep"
            );
            return Err(Error::at(&node.location, message));
        }

        // Each case costs a fixed overhead of 4 work units, plus one per node.
        self.builder.charge_work(cases.iter().map(|case| 4 + case.nodes.len()).sum())?;
        let null_cases = match node.is_nullable {
            true => self.apply_node(cases.clone(), NULL_SCHEMA_NODE, 0)?,
            false => Vec::new(),
        };

        cases.iter_mut().for_each(|case| case.nodes.push(node));
        for part in &node.all_of {
            cases = self.apply_node(cases, *part, depth + 1)?;
        }

        for alternatives in [&node.any_of, &node.one_of].into_iter().filter(|it| !it.is_empty()) {
            let base_cases = std::mem::take(&mut cases);
            for alternative in alternatives {
                cases.extend(self.apply_node(base_cases.clone(), *alternative, depth + 1)?);
            }
        }

        cases.extend(null_cases);
        Ok(cases)
    }

    /// Rejects any `oneOf` whose alternatives are not provably disjoint.
    pub(crate) fn check_one_of(&mut self) -> Result<()> {
        for node in self.nodes {
            let parent_case = vec![SchemaCase { nodes: vec![node] }];
            let alternatives =
                node.one_of.iter().map(|id| self.apply_node(parent_case.clone(), *id, 0));
            let alternatives = alternatives.collect::<Result<Vec<_>>>()?;

            for (second, cases) in alternatives.iter().enumerate() {
                for (first, earlier_cases) in alternatives[..second].iter().enumerate() {
                    if !self.are_disjoint(earlier_cases, cases, MAX_DISCRIMINATOR_DEPTH)? {
                        let message = format!(
                            "a value may match both alternatives {first} and {second} of `oneOf`: \
                             use `anyOf`, or give each a required property with its own `const`"
                        );
                        return Err(Error::at(&node.location, message));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns `true` only if no value can satisfy a case from both lists.
    fn are_disjoint(
        &mut self,
        left_cases: &[SchemaCase<'a>],
        right_cases: &[SchemaCase<'a>],
        remaining_depth: usize,
    ) -> Result<bool> {
        for (left, right) in
            left_cases.iter().flat_map(|left| right_cases.iter().map(move |right| (left, right)))
        {
            let intersection = SchemaCase { nodes: [&left.nodes[..], &right.nodes].concat() };
            self.builder.charge_work(intersection.traversal_cost())?;

            let enum_types = intersection.allowed_values().map(|values| {
                values.iter().fold(0, |types, value| types | canonical_json_type(value))
            });
            // Cases with no type in common are disjoint. If they share only objects, a required
            // property may still tell them apart.
            let mut is_disjoint =
                match intersection.allowed_types() & enum_types.unwrap_or(ALL_TYPES) {
                    0 => continue,
                    OBJECT if remaining_depth > 0 => false,
                    _ => return Ok(false),
                };

            for name in intersection.required_properties() {
                if !is_disjoint {
                    let left_cases = self.resolve(&left.property_schemas(name))?;
                    let right_cases = self.resolve(&right.property_schemas(name))?;
                    is_disjoint =
                        self.are_disjoint(&left_cases, &right_cases, remaining_depth - 1)?;
                }
            }
            if !is_disjoint {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
