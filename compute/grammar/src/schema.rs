//! Reads a JSON Schema into nodes. A keyword is enforced, or is an annotation, or is refused: none is ignored.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use crate::error::{Error, Result, clip};
use crate::formats;
use crate::json::Json;
use crate::language::MANY;
use crate::numbers::{Bound, Step};
use crate::pattern::Pattern;

const NODES_MAX: usize = 20_000;
const PATTERN_BYTES_MAX: usize = 4_096;
/// Of all patterns. A Unicode property counts as 100, because it has hundreds of ranges.
const ALL_PATTERNS_BYTES_MAX: usize = 256 << 10;

/// They do not change which values are valid. Neither do the extensions of OpenAPI, which start with `x-`.
#[rustfmt::skip]
const ANNOTATIONS: [&str; 18] = [
    "$anchor", "$comment", "$defs", "$schema", "default",
    "definitions", "deprecated", "description", "discriminator", "enumNames", "example", "examples", "externalDocs",
    "id", "markdownDescription", "readOnly", "title", "writeOnly",
];

/// A set of JSON's types, as bits.
pub(crate) type Types = u8;
pub(crate) const NULL: Types = 1;
pub(crate) const BOOLEAN: Types = 2;
pub(crate) const INTEGER: Types = 4;
pub(crate) const NUMBER: Types = INTEGER | 8;
pub(crate) const STRING: Types = 16;
pub(crate) const ARRAY: Types = 32;
pub(crate) const OBJECT: Types = 64;
pub(crate) const ALL: Types = 127;

/// The index of a node. The whole schema is [`ROOT`].
pub(crate) type Id = usize;
pub(crate) const ROOT: Id = 1;
/// A node that allows only null.
pub(crate) const ONLY_NULL: Id = 0;

/// The keywords of one schema.
#[derive(Default)]
pub(crate) struct Node {
    pub(crate) place: String,
    pub(crate) excluded: Types,
    /// The types for which it has keywords.
    pub(crate) described: Types,
    pub(crate) is_nullable: bool,
    /// `enum` and `const`, as canonical texts.
    pub(crate) values: Option<HashSet<String>>,
    /// Also the target of `$ref`.
    pub(crate) all_of: Vec<Id>,
    pub(crate) any_of: Vec<Id>,
    pub(crate) one_of: Vec<Id>,
    pub(crate) bounds: Vec<Bound>,
    pub(crate) step: Option<Step>,
    pub(crate) length: Counts,
    pub(crate) patterns: Vec<Pattern>,
    pub(crate) prefix: Vec<Id>,
    pub(crate) items: Option<Id>,
    pub(crate) count: Counts,
    /// The keys of `properties`, in their order.
    pub(crate) names: Option<Vec<String>>,
    pub(crate) properties: HashMap<String, Id>,
    pub(crate) required: Vec<String>,
    pub(crate) additional: Option<Id>,
    pub(crate) keys: Option<Id>,
}

#[derive(Clone, Copy)]
pub(crate) struct Counts {
    pub(crate) min: u32,
    pub(crate) max: u32,
}

impl Default for Counts {
    fn default() -> Self {
        Self { min: 0, max: MANY }
    }
}

impl Counts {
    pub(crate) fn and(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.min(other.max) }
    }
}

/// Gives the pattern of a `format`.
pub(crate) type Formats = fn(&str) -> Option<String>;

/// The nodes that can be reached from the root.
pub(crate) fn read(text: &str, formats: Formats) -> Result<Vec<Node>> {
    let root = serde_json::from_str(text);
    let root = root.map_err(|error| Error::new(format!("the schema is no valid JSON: {error}")))?;
    let mut reader =
        Reader { root: &root, ids: HashMap::new(), found: Vec::new(), pattern_bytes: 0, formats };
    reader.id(&root, "#".into());
    let mut nodes = vec![Node { excluded: ALL & !NULL, ..Node::default() }];
    while let Some((json, place)) = reader.found.get(nodes.len() - ROOT).cloned() {
        if reader.found.len() > NODES_MAX {
            return Err(Error::new(format!("the schema has more than {NODES_MAX} subschemas")));
        }
        nodes.push(reader.node(json, &place).map_err(|what| Error::at(&place, what))?);
    }
    Ok(nodes)
}

struct Reader<'a> {
    root: &'a Json,
    ids: HashMap<*const Json, Id>,
    found: Vec<(&'a Json, String)>,
    pattern_bytes: usize,
    formats: Formats,
}

type Parsed<T> = std::result::Result<T, String>;

impl<'a> Reader<'a> {
    fn id(&mut self, json: &'a Json, place: String) -> Id {
        *self.ids.entry(json).or_insert_with(|| {
            self.found.push((json, place));
            ROOT + self.found.len() - 1
        })
    }

    fn node(&mut self, json: &'a Json, place: &str) -> Parsed<Node> {
        let mut node = Node { place: place.to_owned(), ..Node::default() };
        match json {
            Json::Scalar(Value::Bool(true)) => {}
            Json::Scalar(Value::Bool(false)) => node.excluded = ALL,
            Json::Object(entries) => {
                for (key, value) in entries {
                    let described = self.keyword(&mut node, json, key, value);
                    node.described |=
                        described.map_err(|what| format!("`{}` {what}", clip(key)))?;
                }
            }
            _ => return Err("a schema must be an object, true or false".into()),
        }
        Ok(node)
    }

    /// Returns the types to which the keyword applies, if not to all.
    fn keyword(
        &mut self,
        node: &mut Node,
        schema: &'a Json,
        key: &str,
        value: &'a Json,
    ) -> Parsed<Types> {
        let place = format!("{}/{key}", node.place);
        let is_true = |key| schema.get(key).is_some_and(|it| *it.scalar() == true);
        let has_tuple = || matches!(schema.get("items"), Some(Json::Array(_)));
        match key {
            "type" => node.excluded |= ALL & !types(value)?,
            "nullable" => node.is_nullable = is_true(key),
            "enum" => restrict(node, list(value)?)?,
            "const" => restrict(node, std::slice::from_ref(value))?,
            "$ref" => node.all_of.push(self.target(text(value)?)?),
            "allOf" => node.all_of.extend(self.alternatives(value, &place)?),
            "anyOf" => node.any_of = self.alternatives(value, &place)?,
            "oneOf" => node.one_of = self.alternatives(value, &place)?,
            // zod writes this for a value that cannot exist.
            "not" if matches!(value, Json::Object(it) if it.is_empty()) => node.excluded = ALL,
            // Draft 4 has these as flags beside the bound.
            "exclusiveMinimum" | "exclusiveMaximum" if value.scalar().is_boolean() => {}
            "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" => {
                let value = value.scalar().as_number().ok_or("must be a number")?.clone();
                let is_lower = key.ends_with("inimum");
                let flag = if is_lower { "exclusiveMinimum" } else { "exclusiveMaximum" };
                let is_exclusive = key == flag || is_true(flag);
                node.bounds.push(Bound { value, is_lower, is_exclusive });
            }
            "multipleOf" => {
                let step = value.scalar().as_number().and_then(Step::new);
                node.step = Some(step.ok_or(format!("must be {}", Step::EXPECTED))?);
            }
            "minLength" => node.length.min = count(value)?,
            "maxLength" => node.length.max = count(value)?,
            "pattern" => {
                let text = text(value)?;
                self.pattern_bytes += text.len() + 100 * text.to_lowercase().matches(r"\p").count();
                if self.pattern_bytes > ALL_PATTERNS_BYTES_MAX {
                    return Err("makes the patterns of the schema too large in all".into());
                }
                node.patterns.push(pattern(text)?);
            }
            "format" => {
                return format(node, text(value)?, schema.get("pattern").is_some(), self.formats);
            }
            "minItems" => node.count.min = count(value)?,
            "maxItems" => node.count.max = count(value)?,
            "prefixItems" if !has_tuple() => node.prefix = self.ids(value, &place)?,
            "items" if has_tuple() => node.prefix = self.ids(value, &place)?,
            "items" => node.items = Some(self.id(value, place)),
            "additionalItems" if has_tuple() => node.items = Some(self.id(value, place)),
            "properties" => {
                let Json::Object(entries) = value else { return Err("must be an object".into()) };
                node.names = Some(entries.iter().map(|(name, _)| name.clone()).collect());
                for (name, value) in entries {
                    let id = self.id(value, format!("{place}/{}", clip(name)));
                    node.properties.insert(name.clone(), id);
                }
            }
            "required" => {
                let names = list(value)?.iter().map(|name| text(name).map(str::to_owned));
                node.required = names.collect::<Parsed<_>>().or(Err("must be a list of names"))?;
            }
            "additionalProperties" => node.additional = Some(self.id(value, place)),
            "propertyNames" => node.keys = Some(self.id(value, place)),
            // zod defines the encoding by the pattern beside it.
            "contentEncoding" if schema.get("pattern").is_some() => {}
            // These ask for nothing.
            "contentMediaType" if *value.scalar() == "application/octet-stream" => {}
            "additionalItems" => {}
            "uniqueItems" if *value.scalar() == false => {}
            "minProperties" if *value.scalar() == 0 => {}
            // Further down, it would change what `#` means.
            "$id" if std::ptr::eq(schema, self.root) => {}
            _ if ANNOTATIONS.contains(&key) || key.starts_with("x-") => {}
            _ => return Err("is not supported: leave it out, and check the answer for it".into()),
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

    fn ids(&mut self, value: &'a Json, place: &str) -> Parsed<Vec<Id>> {
        let schemas = list(value)?.iter().enumerate();
        Ok(schemas.map(|(index, json)| self.id(json, format!("{place}/{index}"))).collect())
    }

    fn alternatives(&mut self, value: &'a Json, place: &str) -> Parsed<Vec<Id>> {
        Some(self.ids(value, place)?).filter(|ids| !ids.is_empty()).ok_or("is empty".into())
    }

    fn target(&mut self, reference: &str) -> Parsed<Id> {
        let shown = clip(reference);
        let pointer = reference.strip_prefix('#').filter(|it| it.is_empty() || it.starts_with('/'));
        let pointer =
            pointer.ok_or(format!("is `{shown}`, expected a pointer such as `#/$defs/Name`"))?;
        let mut json = self.root;
        for step in percent_decoded(pointer).split('/').skip(1) {
            let has_id = json.get("$id").is_some_and(|it| it.scalar().is_string());
            if has_id && !std::ptr::eq(json, self.root) {
                return Err("leads through a schema with `$id`, which is not supported".into());
            }
            let next = json.get(&step.replace("~1", "/").replace("~0", "~"));
            json = next.ok_or_else(|| format!("names `{shown}`, which does not exist"))?;
        }
        Ok(self.id(json, shown))
    }
}

fn percent_decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => bytes.extend([byte].into_iter().chain(part.bytes().skip(2))),
            None => bytes.extend([b'%'].into_iter().chain(part.bytes())),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn list(value: &Json) -> Parsed<&[Json]> {
    if let Json::Array(items) = value { Ok(items) } else { Err("must be a list".into()) }
}

fn text(value: &Json) -> Parsed<&str> {
    value.scalar().as_str().ok_or("must be a string".into())
}

/// No answer is long enough to tell larger counts apart.
fn count(value: &Json) -> Parsed<u32> {
    let count = value.scalar().as_u64().ok_or("must be a whole number that is not negative")?;
    Ok(count.try_into().unwrap_or(MANY))
}

fn types(value: &Json) -> Parsed<Types> {
    let one = |name: &Json| match text(name)? {
        "null" => Ok(NULL),
        "boolean" => Ok(BOOLEAN),
        "integer" => Ok(INTEGER),
        "number" => Ok(NUMBER),
        "string" => Ok(STRING),
        "array" => Ok(ARRAY),
        "object" => Ok(OBJECT),
        other => Err(format!(
            "is `{}`, expected string, number, integer, boolean, object, array or null",
            clip(other)
        )),
    };
    let names = list(value).unwrap_or(std::slice::from_ref(value));
    names.iter().try_fold(0, |all, name| Ok(all | one(name)?))
}

fn restrict(node: &mut Node, values: &[Json]) -> Parsed<()> {
    let texts: Option<HashSet<_>> = values.iter().map(Json::canonical).collect();
    let mut texts = texts.ok_or("has a number that is too large")?;
    texts.retain(|text| node.values.as_ref().is_none_or(|others| others.contains(text)));
    node.values = Some(texts);
    Ok(())
}

fn pattern(text: &str) -> Parsed<Pattern> {
    if text.len() > PATTERN_BYTES_MAX {
        return Err(format!("is longer than {PATTERN_BYTES_MAX} bytes"));
    }
    Pattern::read(text).map_err(|why| format!("cannot be used: {why}"))
}

fn format(node: &mut Node, name: &str, has_pattern: bool, known: Formats) -> Parsed<Types> {
    let (least, most) = match (name, known(name)) {
        (_, Some(text)) => {
            node.patterns.push(pattern(&text)?);
            return Ok(STRING);
        }
        ("int32", _) => (i32::MIN.into(), i32::MAX.into()),
        ("int64", _) => (i64::MIN, i64::MAX),
        ("float" | "double" | "binary" | "password" | "path", _) => return Ok(0),
        // zod has many formats of its own, and defines each by the pattern beside it.
        _ if has_pattern => return Ok(STRING),
        _ => {
            let (name, known) = (clip(name), formats::NAMES);
            return Err(format!("is `{name}`: add a `pattern` for it, or use one of {known}"));
        }
    };
    for (value, is_lower) in [(least, true), (most, false)] {
        node.bounds.push(Bound { value: value.into(), is_lower, is_exclusive: false });
    }
    Ok(NUMBER)
}
