//! MLflow's filter language and `order_by`, with the meaning that its SQL store gives them.

mod order;
mod parse;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

pub(crate) use self::order::{Key, Order, Pager, page};

/// What can be searched for in one kind of thing.
#[derive(Debug)]
pub(crate) struct Language {
    pub(crate) attributes: &'static [(&'static str, Type)],
    /// Other names of attributes, each with the usual one.
    pub(crate) aliases: &'static [(&'static str, &'static str)],
    /// What it has besides attributes.
    pub(crate) entities: &'static [Entity],
    /// Whether parameters and tags can be compared with lists.
    pub(crate) lists: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Type {
    Text,
    /// A text that can also be compared with a list.
    Id,
    Number,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Entity {
    Attribute,
    Metric,
    Parameter,
    Tag,
    Dataset,
}

/// For example `metrics.loss`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Field {
    pub(crate) entity: Entity,
    pub(crate) key: String,
}

impl Field {
    pub(crate) fn attribute(key: &str) -> Self {
        Self { entity: Entity::Attribute, key: key.to_owned() }
    }

    /// Its parts, for patterns.
    pub(crate) fn parts(&self) -> (Entity, &str) {
        (self.entity, &self.key)
    }
}

/// What a thing has in a field.
#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    Number(f64),
    Text(Cow<'a, str>),
    /// A clause holds if it holds for one of them.
    Several(Vec<&'a str>),
    Absent,
}

impl<'a> From<Option<&'a String>> for Value<'a> {
    fn from(text: Option<&'a String>) -> Self {
        text.map_or(Self::Absent, |text| Self::Text(text.into()))
    }
}

/// A thing that can be filtered and sorted.
pub(crate) trait Searched {
    fn value(&self, field: &Field) -> Value<'_>;
}

/// One comparison. A filter holds if all its clauses do.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Clause {
    pub(crate) field: Field,
    pub(crate) test: Test,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Test {
    Number(Sign, f64),
    /// `=` and `IN`.
    Among(BTreeSet<String>),
    /// `!=` and `NOT IN`.
    NotAmong(BTreeSet<String>),
    Like(String),
    /// `ILIKE`; the pattern is in lower case.
    LikeInAnyCase(String),
    Absent,
    Present,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sign {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl Clause {
    pub(crate) fn holds(&self, thing: &impl Searched) -> bool {
        match (&self.test, thing.value(&self.field)) {
            (test, Value::Absent) => *test == Test::Absent,
            (test, Value::Text(text)) => test.accepts(&text),
            (test, Value::Several(texts)) => texts.iter().any(|text| test.accepts(text)),
            (Test::Number(sign, bound), Value::Number(number)) => match number.partial_cmp(bound) {
                None => *sign == Sign::NotEqual,
                Some(Ordering::Less) => {
                    matches!(sign, Sign::Less | Sign::LessOrEqual | Sign::NotEqual)
                }
                Some(Ordering::Equal) => {
                    matches!(sign, Sign::Equal | Sign::LessOrEqual | Sign::GreaterOrEqual)
                }
                Some(Ordering::Greater) => {
                    matches!(sign, Sign::Greater | Sign::GreaterOrEqual | Sign::NotEqual)
                }
            },
            (test, Value::Number(_)) => *test == Test::Present,
        }
    }
}

impl Test {
    pub(crate) fn accepts(&self, text: &str) -> bool {
        match self {
            Self::Among(texts) => texts.contains(text),
            Self::NotAmong(texts) => !texts.contains(text),
            Self::Like(pattern) => is_like(text, pattern),
            Self::LikeInAnyCase(pattern) => is_like(&lower_case(text), pattern),
            Self::Present => true,
            Self::Absent | Self::Number(..) => false,
        }
    }
}

/// Letter by letter, so that `_` still stands for one of them.
fn lower_case(text: &str) -> String {
    text.chars().filter_map(|letter| letter.to_lowercase().next()).collect()
}

/// SQL's `LIKE`: `%` stands for any text and `_` for one character. Nothing escapes them.
fn is_like(text: &str, pattern: &str) -> bool {
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    // After a mismatch, the last `%` takes one more character. Earlier ones never have to.
    let mut retry = None;
    loop {
        let wanted = pattern.next();
        if wanted == Some('%') {
            retry = Some((text.clone(), pattern.clone()));
            continue;
        }
        match (wanted, text.next()) {
            (None, None) => return true,
            (Some(_), None) => return false,
            (Some(wanted), Some(found)) if wanted == '_' || wanted == found => {}
            _ => {
                let Some((rest, after)) = &mut retry else { return false };
                rest.next();
                (text, pattern) = (rest.clone(), after.clone());
            }
        }
    }
}
