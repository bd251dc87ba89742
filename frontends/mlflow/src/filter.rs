//! MLflow's filter language and `order_by`, with the semantics of MLflow's SQL store.

mod order;
mod parse;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub(crate) use self::order::{PageCollector, SortKey, SortOrder, paginate};

/// The searchable fields of one resource type, such as runs or experiments.
#[derive(Debug)]
pub(crate) struct SearchSchema {
    pub(crate) attributes: &'static [(&'static str, FieldType)],
    /// Alternative attribute names, each paired with its canonical name.
    pub(crate) aliases: &'static [(&'static str, &'static str)],
    /// The entities that the resource has in addition to attributes.
    pub(crate) entities: &'static [FieldEntity],
    /// Whether parameters and tags can be compared with lists.
    pub(crate) allows_lists: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldType {
    Text,
    /// A string that also supports `IN` and `NOT IN`.
    Id,
    Number,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FieldEntity {
    Attribute,
    Metric,
    Parameter,
    Tag,
    Dataset,
}

/// A field reference, such as `metrics.loss`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SearchField {
    pub(crate) entity: FieldEntity,
    pub(crate) key: String,
}

impl SearchField {
    pub(crate) fn attribute(key: &str) -> Self {
        Self { entity: FieldEntity::Attribute, key: key.to_owned() }
    }

    /// Returns the entity and key, for pattern matching.
    pub(crate) fn parts(&self) -> (FieldEntity, &str) {
        (self.entity, &self.key)
    }
}

/// An item's value for a field.
#[derive(Clone, Debug)]
pub(crate) enum FieldValue<'a> {
    Number(f64),
    Text(Cow<'a, str>),
    /// Multiple values. A clause matches if any of them matches.
    AnyOf(Vec<&'a str>),
    Absent,
}

impl<'a> From<Option<&'a String>> for FieldValue<'a> {
    fn from(text: Option<&'a String>) -> Self {
        text.map_or(Self::Absent, |text| Self::Text(text.into()))
    }
}

/// An item that can be filtered and sorted.
pub(crate) trait Searchable {
    fn value(&self, field: &SearchField) -> FieldValue<'_>;
}

/// A single comparison. A filter matches if all its clauses match.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FilterClause {
    pub(crate) field: SearchField,
    pub(crate) predicate: Predicate,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Predicate {
    Number(Comparator, f64),
    /// `=` and `IN`.
    In(BTreeSet<String>),
    /// `!=` and `NOT IN`.
    NotIn(BTreeSet<String>),
    Like(String),
    /// `ILIKE`; the pattern is in lower case.
    LikeIgnoreCase(String),
    IsNull,
    IsNotNull,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl FilterClause {
    pub(crate) fn matches(&self, item: &impl Searchable) -> bool {
        match (&self.predicate, item.value(&self.field)) {
            (predicate, FieldValue::Absent) => *predicate == Predicate::IsNull,
            (predicate, FieldValue::Text(text)) => predicate.accepts(&text),
            (predicate, FieldValue::AnyOf(values)) => {
                values.iter().any(|text| predicate.accepts(text))
            }
            (Predicate::Number(comparator, bound), FieldValue::Number(number)) => match number
                .partial_cmp(bound)
            {
                None => *comparator == Comparator::NotEqual,
                Some(Ordering::Less) => {
                    matches!(
                        comparator,
                        Comparator::Less | Comparator::LessOrEqual | Comparator::NotEqual
                    )
                }
                Some(Ordering::Equal) => {
                    matches!(
                        comparator,
                        Comparator::Equal | Comparator::LessOrEqual | Comparator::GreaterOrEqual
                    )
                }
                Some(Ordering::Greater) => {
                    matches!(
                        comparator,
                        Comparator::Greater | Comparator::GreaterOrEqual | Comparator::NotEqual
                    )
                }
            },
            (predicate, FieldValue::Number(_)) => *predicate == Predicate::IsNotNull,
        }
    }
}

impl Predicate {
    pub(crate) fn accepts(&self, text: &str) -> bool {
        match self {
            Self::In(values) => values.contains(text),
            Self::NotIn(values) => !values.contains(text),
            Self::Like(pattern) => matches_like(text, pattern),
            Self::LikeIgnoreCase(pattern) => matches_like(&lower_case(text), pattern),
            Self::IsNotNull => true,
            Self::IsNull | Self::Number(..) => false,
        }
    }
}

/// Lowercases each character to exactly one character. Full Unicode lowercasing can produce
/// several, which a single `_` in a `LIKE` pattern would no longer match.
fn lower_case(text: &str) -> String {
    text.chars().filter_map(|character| character.to_lowercase().next()).collect()
}

/// Implements SQL's `LIKE`: `%` matches any string and `_` matches one character. There is no
/// escape character.
fn matches_like(text: &str, pattern: &str) -> bool {
    let mut text = text.chars();
    let mut pattern = pattern.chars();

    // The positions at the most recent `%`. After a mismatch, that `%` consumes one more character,
    // and matching resumes. It is never necessary to backtrack to an earlier `%`.
    let mut backtrack = None;
    loop {
        let pattern_char = pattern.next();
        if pattern_char == Some('%') {
            backtrack = Some((text.clone(), pattern.clone()));
            continue;
        }

        match (pattern_char, text.next()) {
            (None, None) => return true,
            (Some(_), None) => return false,
            (Some(pattern_char), Some(text_char))
                if pattern_char == '_' || pattern_char == text_char => {}
            _ => {
                let Some((saved_text, saved_pattern)) = &mut backtrack else { return false };
                saved_text.next();
                text = saved_text.clone();
                pattern = saved_pattern.clone();
            }
        }
    }
}
