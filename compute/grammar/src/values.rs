//! Compiles a schema to the language of the JSON values that satisfy it.
//!
//! Limiting the nesting depth makes that language regular. Identical parts share one expression, so
//! a recursive schema grows only by a factor of the depth limit. A *case* is one choice of `anyOf`
//! and `oneOf` branches: a set of schema nodes that must all hold.

use std::collections::{HashMap, HashSet};

use derivre::ExprRef;

use crate::cases::{CaseResolver, SchemaCase, canonical_json_type};
use crate::error::{Error, Result, allow_unsatisfiable, truncate_for_message};
use crate::json::quote_json_string;
use crate::language::{EMPTY_STRING, ExprBuilder, NO_MATCH, UNBOUNDED};
use crate::schema::{
    self, ALL_TYPES, ARRAY, BOOLEAN, CountRange, INTEGER, NULL, NUMBER, NodeId, OBJECT, ROOT,
    STRING, TypeSet,
};

/// Maximum nesting depth of objects and arrays in the output.
const MAX_DEPTH: usize = 20;
/// Maximum number of properties that may appear in any order. Each one doubles the work.
const MAX_UNORDERED_PROPERTIES: usize = 8;
/// Whitespace allowed between JSON tokens: none, a space, or a newline with indentation. Without a
/// limit, a small model would generate whitespace forever.
const WHITESPACE: &str = r"( |\n( {0,80}|\t{1,20}))?";

/// Compiles a JSON Schema. Unless `is_ordered`, a small object with an optional property accepts
/// its properties in any order.
pub(crate) fn compile_schema(
    builder: &mut ExprBuilder,
    text: &str,
    is_ordered: bool,
) -> Result<ExprRef> {
    let nodes = schema::parse(text, crate::formats::strict_pattern)?;
    let space = builder.parse_regex(WHITESPACE)?;
    let comma = builder.parse_regex(&format!(",{WHITESPACE}"))?;
    let colon = builder.parse_regex(": ?")?;

    let mut case_resolver = CaseResolver { nodes: &nodes, builder };
    case_resolver.check_one_of()?;
    ValueCompiler { case_resolver, space, comma, colon, is_ordered, cache: HashMap::new() }
        .compile_value(&[ROOT], MAX_DEPTH)
}

struct ValueCompiler<'a> {
    case_resolver: CaseResolver<'a>,
    space: ExprRef,
    comma: ExprRef,
    colon: ExprRef,
    is_ordered: bool,
    /// The results of `compile_value`, keyed by its arguments.
    cache: HashMap<(Vec<NodeId>, usize), Result<ExprRef>>,
}

impl<'a> ValueCompiler<'a> {
    fn builder(&mut self) -> &mut ExprBuilder {
        self.case_resolver.builder
    }

    /// Matches the values that satisfy all of `ids` within `remaining_depth` nesting levels. Fails
    /// if there are none.
    fn compile_value(&mut self, ids: &[NodeId], remaining_depth: usize) -> Result<ExprRef> {
        let key = (ids.to_vec(), remaining_depth);
        if let Some(cached_result) = self.cache.get(&key) {
            return cached_result.clone();
        }

        let cases = self.case_resolver.resolve(ids)?;
        let value = self.compile_union(cases, |compiler, case| {
            compiler.compile_case(&case, ALL_TYPES, remaining_depth)
        });
        self.cache.insert(key, value.clone());
        value
    }

    /// Compiles the union of `parts`. If all are unsatisfiable, returns the first one's error.
    fn compile_union<T>(
        &mut self,
        parts: Vec<T>,
        compile_part: impl Fn(&mut Self, T) -> Result<ExprRef>,
    ) -> Result<ExprRef> {
        let mut alternatives = Vec::new();
        let mut first_error = None;
        for part in parts {
            let result = compile_part(self, part);
            first_error = first_error.or(result.clone().err());
            alternatives.push(allow_unsatisfiable(result)?);
        }

        match (self.builder().any_of(&alternatives), first_error) {
            (NO_MATCH, Some(first_error)) => Err(first_error),
            (language, _) => Ok(language),
        }
    }

    fn compile_case(
        &mut self,
        case: &SchemaCase<'a>,
        allowed_types: TypeSet,
        remaining_depth: usize,
    ) -> Result<ExprRef> {
        self.builder().charge_work(case.traversal_cost())?;
        let types = case.allowed_types() & allowed_types;
        if types == 0 {
            return Err(Error::unsatisfiable(case.location(), "no type of value is allowed"));
        }

        let constrained_types =
            case.nodes.iter().fold(0, |type_set, node| type_set | node.constrained_types);
        let Some(mut values) = case.allowed_values() else {
            // Infer a missing `type` from the keywords: a schema with `properties` is meant to be
            // an object.
            return self.compile_types(
                case,
                if types == ALL_TYPES && constrained_types != 0 {
                    constrained_types
                } else {
                    types
                },
                remaining_depth,
            );
        };

        // Keep only the `enum` and `const` values that also satisfy the other keywords.
        self.builder().charge_work(values.iter().map(|value| value.len()).sum::<usize>() / 4)?;
        values.retain(|value| canonical_json_type(value) & types != 0);
        let mut allowed_values = Vec::new();
        let constraint_language = allow_unsatisfiable(self.compile_types(
            case,
            types & constrained_types,
            remaining_depth,
        ))?;
        for value in values {
            if canonical_json_type(value) & constrained_types == 0
                || self.builder().matches(constraint_language, value)?
            {
                allowed_values.push(value.clone());
            }
        }

        match self.builder().any_literal(allowed_values) {
            NO_MATCH => Err(Error::unsatisfiable(
                case.location(),
                "no value of `enum` or `const` is allowed",
            )),
            allowed_values => Ok(allowed_values),
        }
    }

    fn compile_types(
        &mut self,
        case: &SchemaCase<'a>,
        types: TypeSet,
        remaining_depth: usize,
    ) -> Result<ExprRef> {
        // `NUMBER` includes the `INTEGER` bit, so the `INTEGER` arm compiles all numbers.
        let all_types = [OBJECT, ARRAY, STRING, INTEGER, BOOLEAN, NULL];
        let selected_types =
            all_types.into_iter().filter(|json_type| types & json_type != 0).collect();
        self.compile_union(selected_types, |compiler, json_type| match json_type {
            OBJECT | ARRAY if remaining_depth == 0 => Err(Error::unsatisfiable(
                case.location(),
                format!("it needs more than {MAX_DEPTH} levels"),
            )),
            OBJECT => compiler.compile_object(case, remaining_depth - 1),
            ARRAY => compiler.compile_array(case, remaining_depth - 1),
            STRING => compiler.compile_string(case),
            INTEGER => compiler.compile_number(case, types & NUMBER == INTEGER),
            BOOLEAN => compiler.builder().parse_regex("true|false"),
            _ => Ok(compiler.builder().literal("null")),
        })
    }

    fn require_non_empty(
        &mut self,
        language: ExprRef,
        case: &SchemaCase<'a>,
        reason: &str,
    ) -> Result<ExprRef> {
        match self
            .builder()
            .matches_nothing(language)
            .map_err(|error| Error::at(case.location(), error))?
        {
            true => Err(Error::unsatisfiable(case.location(), reason)),
            false => Ok(language),
        }
    }

    fn compile_number(&mut self, case: &SchemaCase<'a>, is_integer: bool) -> Result<ExprRef> {
        let bounds: Vec<_> = case.nodes.iter().flat_map(|node| node.bounds.clone()).collect();
        let numbers = self.builder().number_language(
            is_integer,
            &bounds,
            &case.collect_keyword(|node| node.multiple_of),
        )?;
        self.require_non_empty(numbers, case, "no allowed number is within the bounds")
    }

    fn compile_string(&mut self, case: &SchemaCase<'a>) -> Result<ExprRef> {
        let length = case
            .nodes
            .iter()
            .fold(CountRange::default(), |range, node| range.intersect(node.length));
        let patterns: Vec<_> = case.nodes.iter().flat_map(|node| &node.patterns).collect();
        let strings = self.builder().string_language(length.min, length.max, &patterns)?;
        self.require_non_empty(strings, case, "no string satisfies the length, pattern and format")
    }

    /// Matches `contents` between brackets, and also empty brackets if `may_be_empty`.
    fn wrap_in_brackets(
        &mut self,
        [open, close]: [&str; 2],
        contents: ExprRef,
        may_be_empty: bool,
    ) -> ExprRef {
        let space = self.space;
        let builder = self.builder();
        let open = builder.literal(open);
        let close = builder.literal(close);
        let with_contents = builder.sequence(&[contents, space, close]);
        let suffix = builder.any_of(&[with_contents, if may_be_empty { close } else { NO_MATCH }]);
        builder.sequence(&[open, space, suffix])
    }

    fn compile_array(&mut self, case: &SchemaCase<'a>, remaining_depth: usize) -> Result<ExprRef> {
        let CountRange { min, max } = case
            .nodes
            .iter()
            .fold(CountRange::default(), |range, node| range.intersect(node.item_count));
        if min > max {
            return Err(Error::unsatisfiable(
                case.location(),
                format!("`minItems` is {min} and `maxItems` {max}"),
            ));
        }

        let compile_item = |compiler: &mut Self, index: u32| {
            let ids = case.collect_keyword(|node| {
                node.prefix_items.get(index as usize).copied().or(node.items)
            });
            compiler.builder().charge_work(case.nodes.len())?;
            let item = compiler.compile_value(&ids, remaining_depth);
            if index < min { item } else { allow_unsatisfiable(item) }
        };

        // The first item always counts as part of the prefix, because no comma precedes it.
        let prefix_len =
            case.nodes.iter().map(|node| node.prefix_items.len() as u32).fold(1, u32::max).min(max);
        let comma = self.comma;
        let extra_item = if prefix_len < max { compile_item(self, prefix_len)? } else { NO_MATCH };
        let extra_item = self.builder().sequence(&[comma, extra_item]);
        let max_extra_items = if max == UNBOUNDED { UNBOUNDED } else { max - prefix_len };
        let mut suffix =
            self.builder().repeat(extra_item, min.saturating_sub(prefix_len), max_extra_items);

        for index in (1..prefix_len).rev() {
            let item = compile_item(self, index)?;
            let continuation = self.builder().sequence(&[comma, item, suffix]);
            suffix = self
                .builder()
                .any_of(&[continuation, if index < min { NO_MATCH } else { EMPTY_STRING }]);
        }

        let first_item = if max > 0 { compile_item(self, 0)? } else { NO_MATCH };
        let contents = self.builder().sequence(&[first_item, suffix]);
        Ok(self.wrap_in_brackets(["[", "]"], contents, min == 0))
    }

    fn compile_object(&mut self, case: &SchemaCase<'a>, remaining_depth: usize) -> Result<ExprRef> {
        let required: HashSet<_> = case.required_properties().collect();
        let declared_names = case.collect_keyword(|node| node.property_order.as_ref());
        let mut seen_names = HashSet::new();
        let names = declared_names
            .iter()
            .copied()
            .flatten()
            .map(String::as_str)
            .chain(case.required_properties());
        let names: Vec<_> = names.filter(|name| seen_names.insert(*name)).collect();

        let key_cases =
            self.case_resolver.resolve(&case.collect_keyword(|node| node.key_schema))?;
        let allowed_keys =
            allow_unsatisfiable(self.compile_union(key_cases, |compiler, case| {
                compiler.compile_case(&case, STRING, 0)
            }))?;
        let comma = self.comma;
        let colon = self.colon;

        // The object is built back to front. `remaining_members` matches one or more members from
        // the current position; `member_suffix` matches what may follow a member, up to the closing
        // brace.
        let mut remaining_members = NO_MATCH;
        let mut may_end = true;
        let member_suffix = |builder: &mut ExprBuilder, remaining_members, may_end| {
            let continuation = builder.sequence(&[comma, remaining_members]);
            builder.any_of(&[continuation, if may_end { EMPTY_STRING } else { NO_MATCH }])
        };

        // Models invent properties whenever they can. If a schema declares properties, extra ones
        // are therefore only generated if `additionalProperties` allows them explicitly.
        let additional_schemas = case.collect_keyword(|node| node.additional_properties);
        if declared_names.is_empty() || !additional_schemas.is_empty() {
            let value =
                allow_unsatisfiable(self.compile_value(&additional_schemas, remaining_depth))?;
            let builder = self.builder();
            let undeclared_keys =
                if value == NO_MATCH { NO_MATCH } else { builder.strings_except(&names)? };
            let key = builder.all_of(&[allowed_keys, undeclared_keys]);
            if !builder.matches_nothing(key)? {
                let member = builder.sequence(&[key, colon, value]);
                let extra_members = builder.sequence(&[comma, member]);
                let extra_members = builder.repeat(extra_members, 0, UNBOUNDED);
                remaining_members = builder.sequence(&[member, extra_members]);
            }
        }

        let has_key_rules = case.nodes.iter().any(|node| node.key_schema.is_some());
        // (expression for the member, whether it is required), last member first.
        let mut members = Vec::new();
        for name in names.into_iter().rev() {
            let value = match !has_key_rules
                || self.builder().matches(allowed_keys, &quote_json_string(name))?
            {
                true => self.compile_value(&case.property_schemas(name), remaining_depth),
                false => Err(Error::unsatisfiable(
                    case.location(),
                    format!("`propertyNames` forbids `{}`", truncate_for_message(name)),
                )),
            };
            let is_required = required.contains(name);
            let value = if is_required { value? } else { allow_unsatisfiable(value)? };
            let builder = self.builder();
            let name_text = builder.literal(&quote_json_string(name));
            members.push((builder.sequence(&[name_text, colon, value]), is_required));
            builder.charge_work(name.len())?;
        }

        let has_optional = members.iter().any(|(_, is_required)| !is_required);
        let is_unordered =
            !self.is_ordered && has_optional && members.len() <= MAX_UNORDERED_PROPERTIES;
        let builder = self.builder();
        if is_unordered {
            // For each bit set of members already emitted, compute what may follow.
            let required_mask = (0..members.len())
                .filter(|index| members[*index].1)
                .fold(0, |mask, index| mask | (1 << index));
            let additional_members = remaining_members;
            let mut suffixes = vec![NO_MATCH; 1 << members.len()];
            for emitted_mask in (0..suffixes.len()).rev() {
                may_end = emitted_mask & required_mask == required_mask;
                let mut alternatives = vec![if may_end { additional_members } else { NO_MATCH }];
                for index in (0..members.len()).filter(|index| emitted_mask & (1 << index) == 0) {
                    alternatives.push(
                        builder
                            .sequence(&[members[index].0, suffixes[emitted_mask | (1 << index)]]),
                    );
                }
                remaining_members = builder.any_of(&alternatives);
                suffixes[emitted_mask] = member_suffix(builder, remaining_members, may_end);
                builder.charge_work(alternatives.len())?;
            }
        } else {
            for (member, is_required) in members {
                let suffix = member_suffix(builder, remaining_members, may_end);
                let member = builder.sequence(&[member, suffix]);
                remaining_members = builder
                    .any_of(&[member, if is_required { NO_MATCH } else { remaining_members }]);
                may_end &= !is_required;
                // Check the work limit, since the cost is quadratic in the number of optional
                // members.
                builder.charge_work(0)?;
            }
        }

        Ok(self.wrap_in_brackets(["{", "}"], remaining_members, may_end))
    }
}
