//! Parses a JSON Schema into nodes. Every keyword other than an annotation is either enforced or
//! rejected, never silently ignored.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use crate::error::{Error, Result, truncate_for_message};
use crate::formats;
use crate::json::Json;
use crate::language::UNBOUNDED;
use crate::numbers::{MultipleOf, NumericBound};
use crate::pattern::Pattern;

const MAX_NODES: usize = 20_000;
const MAX_PATTERN_BYTES: usize = 4_096;
/// Size limit for all patterns combined. A Unicode property counts as 100 bytes, because it expands
/// to hundreds of ranges.
const MAX_TOTAL_PATTERN_BYTES: usize = 256 << 10;

/// Keywords that do not affect validation. OpenAPI extensions, which start with `x-`, are treated
/// the same way.
#[rustfmt::skip]
const ANNOTATIONS: [&str; 18] = [
    "$anchor", "$comment", "$defs", "$schema", "default",
    "definitions", "deprecated", "description", "discriminator", "enumNames", "example", "examples", "externalDocs",
    "id", "markdownDescription", "readOnly", "title", "writeOnly",
];

/// A bit set of JSON types.
pub(crate) type TypeSet = u8;
pub(crate) const NULL: TypeSet = 1;
pub(crate) const BOOLEAN: TypeSet = 2;
pub(crate) const INTEGER: TypeSet = 4;
/// Integers and fractional numbers. The bit with value 8 stands for the fractional ones.
pub(crate) const NUMBER: TypeSet = INTEGER | 8;
pub(crate) const STRING: TypeSet = 16;
pub(crate) const ARRAY: TypeSet = 32;
pub(crate) const OBJECT: TypeSet = 64;
pub(crate) const ALL_TYPES: TypeSet = 127;

/// The index of a node. The whole schema is [`ROOT`].
pub(crate) type NodeId = usize;
pub(crate) const ROOT: NodeId = 1;
/// A node that allows only null.
pub(crate) const NULL_SCHEMA_NODE: NodeId = 0;

/// The keywords of one schema.
#[derive(Default)]
pub(crate) struct SchemaNode {
    pub(crate) location: String,
    pub(crate) excluded_types: TypeSet,
    /// The types that this node's type-specific keywords apply to.
    pub(crate) constrained_types: TypeSet,
    pub(crate) is_nullable: bool,
    /// The values allowed by `enum` and `const`, as canonical JSON.
    pub(crate) enum_values: Option<HashSet<String>>,
    /// The `allOf` subschemas and the `$ref` target.
    pub(crate) all_of: Vec<NodeId>,
    pub(crate) any_of: Vec<NodeId>,
    pub(crate) one_of: Vec<NodeId>,
    pub(crate) bounds: Vec<NumericBound>,
    pub(crate) multiple_of: Option<MultipleOf>,
    pub(crate) length: CountRange,
    pub(crate) patterns: Vec<Pattern>,
    pub(crate) prefix_items: Vec<NodeId>,
    pub(crate) items: Option<NodeId>,
    pub(crate) item_count: CountRange,
    /// The keys of `properties`, in declaration order.
    pub(crate) property_order: Option<Vec<String>>,
    pub(crate) properties: HashMap<String, NodeId>,
    pub(crate) required: Vec<String>,
    pub(crate) additional_properties: Option<NodeId>,
    pub(crate) key_schema: Option<NodeId>,
}

#[derive(Clone, Copy)]
pub(crate) struct CountRange {
    pub(crate) min: u32,
    pub(crate) max: u32,
}

impl Default for CountRange {
    fn default() -> Self {
        Self { min: 0, max: UNBOUNDED }
    }
}

impl CountRange {
    pub(crate) fn intersect(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.min(other.max) }
    }
}

/// Returns the regex for a `format` name.
pub(crate) type FormatLookup = fn(&str) -> Option<String>;

/// Parses a schema and returns the nodes reachable from its root.
pub(crate) fn parse(text: &str, lookup_format: FormatLookup) -> Result<Vec<SchemaNode>> {
    let root = serde_json::from_str(text);
    let root =
        root.map_err(|error| Error::new(format!("the schema is not valid JSON: {error}")))?;

    let mut parser = SchemaParser {
        root: &root,
        ids: HashMap::new(),
        subschemas: Vec::new(),
        pattern_bytes: 0,
        lookup_format,
    };
    parser.intern(&root, "#".into());

    // The first node is `NULL_SCHEMA_NODE`. Parsing a node appends its subschemas to the work list.
    let mut nodes = vec![SchemaNode { excluded_types: ALL_TYPES & !NULL, ..SchemaNode::default() }];
    while let Some((json, location)) = parser.subschemas.get(nodes.len() - ROOT).cloned() {
        if parser.subschemas.len() > MAX_NODES {
            return Err(Error::new(format!("the schema has more than {MAX_NODES} subschemas")));
        }
        nodes.push(
            parser.parse_node(json, &location).map_err(|reason| Error::at(&location, reason))?,
        );
    }
    Ok(nodes)
}

struct SchemaParser<'a> {
    root: &'a Json,
    ids: HashMap<*const Json, NodeId>,
    /// Each subschema found so far, with its location.
    subschemas: Vec<(&'a Json, String)>,
    pattern_bytes: usize,
    lookup_format: FormatLookup,
}

type ParseResult<T> = std::result::Result<T, String>;

impl<'a> SchemaParser<'a> {
    /// Returns the node ID of a subschema, and queues the subschema for parsing if it is new.
    fn intern(&mut self, json: &'a Json, location: String) -> NodeId {
        *self.ids.entry(json).or_insert_with(|| {
            self.subschemas.push((json, location));
            ROOT + self.subschemas.len() - 1
        })
    }

    fn parse_node(&mut self, json: &'a Json, location: &str) -> ParseResult<SchemaNode> {
        let mut node = SchemaNode { location: location.to_owned(), ..SchemaNode::default() };
        match json {
            Json::Scalar(Value::Bool(true)) => {}
            Json::Scalar(Value::Bool(false)) => node.excluded_types = ALL_TYPES,
            Json::Object(entries) => {
                for (key, value) in entries {
                    let constrained_types = self.apply_keyword(&mut node, json, key, value);
                    node.constrained_types |= constrained_types
                        .map_err(|reason| format!("`{}` {reason}", truncate_for_message(key)))?;
                }
            }
            _ => return Err("a schema must be an object, true or false".into()),
        }
        Ok(node)
    }

    /// Records a keyword in `node`. Returns the types it constrains, or 0 if it is not
    /// type-specific.
    fn apply_keyword(
        &mut self,
        node: &mut SchemaNode,
        schema: &'a Json,
        key: &str,
        value: &'a Json,
    ) -> ParseResult<TypeSet> {
        let location = format!("{}/{key}", node.location);
        let is_true = |key| schema.get(key).is_some_and(|it| *it.as_scalar() == true);
        let items_is_list = || matches!(schema.get("items"), Some(Json::Array(_)));

        match key {
            "type" => node.excluded_types |= ALL_TYPES & !parse_types(value)?,
            "nullable" => node.is_nullable = is_true(key),
            "enum" => restrict_to_values(node, expect_list(value)?)?,
            "const" => restrict_to_values(node, std::slice::from_ref(value))?,
            "$ref" => node.all_of.push(self.resolve_reference(expect_string(value)?)?),
            "allOf" => node.all_of.extend(self.intern_alternatives(value, &location)?),
            "anyOf" => node.any_of = self.intern_alternatives(value, &location)?,
            "oneOf" => node.one_of = self.intern_alternatives(value, &location)?,
            // The zod library emits `"not": {}` for a value that cannot exist.
            "not" if matches!(value, Json::Object(it) if it.is_empty()) => {
                node.excluded_types = ALL_TYPES
            }
            // In draft 4, these are boolean flags next to the bound.
            "exclusiveMinimum" | "exclusiveMaximum" if value.as_scalar().is_boolean() => {}
            "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" => {
                let value = value.as_scalar().as_number().ok_or("must be a number")?.clone();
                // Matches both `minimum` and `exclusiveMinimum`.
                let is_lower = key.ends_with("inimum");
                let flag = if is_lower { "exclusiveMinimum" } else { "exclusiveMaximum" };
                let is_exclusive = key == flag || is_true(flag);
                node.bounds.push(NumericBound { value, is_lower, is_exclusive });
            }
            "multipleOf" => {
                let multiple_of = value.as_scalar().as_number().and_then(MultipleOf::new);
                node.multiple_of =
                    Some(multiple_of.ok_or(format!("must be {}", MultipleOf::EXPECTED_VALUE))?);
            }
            "minLength" => node.length.min = parse_count(value)?,
            "maxLength" => node.length.max = parse_count(value)?,
            "pattern" => {
                let text = expect_string(value)?;
                self.pattern_bytes += text.len() + 100 * text.to_lowercase().matches(r"\p").count();
                if self.pattern_bytes > MAX_TOTAL_PATTERN_BYTES {
                    return Err("makes the schema's patterns too large in total".into());
                }
                node.patterns.push(parse_pattern(text)?);
            }
            "format" => {
                return apply_format(
                    node,
                    expect_string(value)?,
                    schema.get("pattern").is_some(),
                    self.lookup_format,
                );
            }
            "minItems" => node.item_count.min = parse_count(value)?,
            "maxItems" => node.item_count.max = parse_count(value)?,
            "prefixItems" if !items_is_list() => {
                node.prefix_items = self.intern_list(value, &location)?
            }
            "items" if items_is_list() => node.prefix_items = self.intern_list(value, &location)?,
            "items" => node.items = Some(self.intern(value, location)),
            "additionalItems" if items_is_list() => node.items = Some(self.intern(value, location)),
            "properties" => {
                let Json::Object(entries) = value else { return Err("must be an object".into()) };
                node.property_order = Some(entries.iter().map(|(name, _)| name.clone()).collect());
                for (name, value) in entries {
                    let id =
                        self.intern(value, format!("{location}/{}", truncate_for_message(name)));
                    node.properties.insert(name.clone(), id);
                }
            }
            "required" => {
                let names =
                    expect_list(value)?.iter().map(|name| expect_string(name).map(str::to_owned));
                node.required =
                    names.collect::<ParseResult<_>>().or(Err("must be a list of names"))?;
            }
            "additionalProperties" => {
                node.additional_properties = Some(self.intern(value, location))
            }
            "propertyNames" => node.key_schema = Some(self.intern(value, location)),
            // zod emits a `pattern` that already enforces the encoding.
            "contentEncoding" if schema.get("pattern").is_some() => {}
            // The next four cases impose no constraint.
            "contentMediaType" if *value.as_scalar() == "application/octet-stream" => {}
            "additionalItems" => {}
            "uniqueItems" if *value.as_scalar() == false => {}
            "minProperties" if *value.as_scalar() == 0 => {}
            // In a subschema, `$id` would change the meaning of `#`.
            "$id" if std::ptr::eq(schema, self.root) => {}
            _ if ANNOTATIONS.contains(&key) || key.starts_with("x-") => {}
            _ => {
                return Err("is not supported: remove it and validate the response yourself".into());
            }
        }

        Ok(match key {
            "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" | "multipleOf" => {
                NUMBER
            }
            "minLength" | "maxLength" | "pattern" => STRING,
            "minItems" | "maxItems" | "prefixItems" | "items" => ARRAY,
            "properties" | "required" | "additionalProperties" | "propertyNames" => OBJECT,
            _ => 0,
        })
    }

    fn intern_list(&mut self, value: &'a Json, location: &str) -> ParseResult<Vec<NodeId>> {
        let schemas = expect_list(value)?.iter().enumerate();
        Ok(schemas.map(|(index, json)| self.intern(json, format!("{location}/{index}"))).collect())
    }

    fn intern_alternatives(&mut self, value: &'a Json, location: &str) -> ParseResult<Vec<NodeId>> {
        Some(self.intern_list(value, location)?)
            .filter(|ids| !ids.is_empty())
            .ok_or("is empty".into())
    }

    fn resolve_reference(&mut self, reference: &str) -> ParseResult<NodeId> {
        let short_reference = truncate_for_message(reference);
        let pointer = reference.strip_prefix('#').filter(|it| it.is_empty() || it.starts_with('/'));
        let pointer = pointer
            .ok_or(format!("is `{short_reference}`, expected a pointer such as `#/$defs/Name`"))?;

        let mut json = self.root;
        let pointer = percent_encoding::percent_decode_str(pointer).decode_utf8_lossy();
        for segment in pointer.split('/').skip(1) {
            let has_id = json.get("$id").is_some_and(|it| it.as_scalar().is_string());
            if has_id && !std::ptr::eq(json, self.root) {
                return Err("leads through a schema with `$id`, which is not supported".into());
            }
            let child = json.get(&segment.replace("~1", "/").replace("~0", "~"));
            json = child
                .ok_or_else(|| format!("refers to `{short_reference}`, which does not exist"))?;
        }
        Ok(self.intern(json, short_reference))
    }
}

fn expect_list(value: &Json) -> ParseResult<&[Json]> {
    if let Json::Array(items) = value { Ok(items) } else { Err("must be a list".into()) }
}

fn expect_string(value: &Json) -> ParseResult<&str> {
    value.as_scalar().as_str().ok_or("must be a string".into())
}

/// Parses a count, saturating on overflow: no response is long enough for the difference to matter.
fn parse_count(value: &Json) -> ParseResult<u32> {
    let count = value.as_scalar().as_u64().ok_or("must be a non-negative integer")?;
    Ok(count.try_into().unwrap_or(UNBOUNDED))
}

fn parse_types(value: &Json) -> ParseResult<TypeSet> {
    let parse_type = |name: &Json| match expect_string(name)? {
        "null" => Ok(NULL),
        "boolean" => Ok(BOOLEAN),
        "integer" => Ok(INTEGER),
        "number" => Ok(NUMBER),
        "string" => Ok(STRING),
        "array" => Ok(ARRAY),
        "object" => Ok(OBJECT),
        other => Err(format!(
            "is `{}`, expected string, number, integer, boolean, object, array or null",
            truncate_for_message(other)
        )),
    };

    let names = expect_list(value).unwrap_or(std::slice::from_ref(value));
    names.iter().try_fold(0, |types, name| Ok(types | parse_type(name)?))
}

fn restrict_to_values(node: &mut SchemaNode, values: &[Json]) -> ParseResult<()> {
    let canonical_values: Option<HashSet<_>> =
        values.iter().map(Json::to_canonical_string).collect();
    let mut canonical_values = canonical_values.ok_or("has a number that is too large")?;
    canonical_values.retain(|text| {
        node.enum_values.as_ref().is_none_or(|previous_values| previous_values.contains(text))
    });
    node.enum_values = Some(canonical_values);
    Ok(())
}

fn parse_pattern(text: &str) -> ParseResult<Pattern> {
    if text.len() > MAX_PATTERN_BYTES {
        return Err(format!("is longer than {MAX_PATTERN_BYTES} bytes"));
    }
    Pattern::parse(text).map_err(|reason| format!("cannot be used: {reason}"))
}

/// Records a `format` in `node`. Returns the types that it constrains, or 0 for none.
fn apply_format(
    node: &mut SchemaNode,
    name: &str,
    has_pattern: bool,
    lookup_format: FormatLookup,
) -> ParseResult<TypeSet> {
    let (min, max) = match (name, lookup_format(name)) {
        (_, Some(text)) => {
            node.patterns.push(parse_pattern(&text)?);
            return Ok(STRING);
        }
        ("int32", _) => (i32::MIN.into(), i32::MAX.into()),
        ("int64", _) => (i64::MIN, i64::MAX),
        ("float" | "double" | "binary" | "password" | "path", _) => return Ok(0),
        // zod has many custom formats, and emits a `pattern` that defines each of them.
        _ if has_pattern => return Ok(STRING),
        _ => {
            let name = truncate_for_message(name);
            let supported_formats = formats::SUPPORTED_FORMATS;
            return Err(format!(
                "is `{name}`: add a `pattern` for it, or use one of {supported_formats}"
            ));
        }
    };

    for (value, is_lower) in [(min, true), (max, false)] {
        node.bounds.push(NumericBound { value: value.into(), is_lower, is_exclusive: false });
    }
    Ok(NUMBER)
}
