//! Resolves `$ref`, `allOf`, `anyOf` and `oneOf` into cases. A value is valid if it meets the other keywords of all nodes
//! of one case.

use std::collections::HashSet;

use crate::error::{Error, Result};
use crate::language::Languages;
use crate::schema::{
    ALL, ARRAY, BOOLEAN, INTEGER, Id, NULL, NUMBER, Node, OBJECT, ONLY_NULL, STRING, Types,
};

/// Levels of these keywords for one value.
const NESTING_MAX: usize = 32;
/// Levels of objects in which a property is sought that tells two alternatives apart.
const TELLING_DEPTH: usize = 3;

/// Nodes that all apply to one value.
#[derive(Clone, Default)]
pub(crate) struct Case<'a> {
    pub(crate) nodes: Vec<&'a Node>,
}

impl<'a> Case<'a> {
    pub(crate) fn types(&self) -> Types {
        self.nodes.iter().fold(ALL, |types, node| types & !node.excluded)
    }

    /// The values that all lists have, if there is a list.
    pub(crate) fn values(&self) -> Option<Vec<&'a String>> {
        let lists: Vec<_> = self.nodes.iter().filter_map(|node| node.values.as_ref()).collect();
        let is_in_all = |value: &&String| lists.iter().all(|list| list.contains(*value));
        Some(lists.first()?.iter().filter(is_in_all).collect())
    }

    pub(crate) fn required(&self) -> impl Iterator<Item = &'a str> {
        self.nodes.iter().flat_map(|node| &node.required).map(String::as_str)
    }

    pub(crate) fn property(&self, name: &str) -> Vec<Id> {
        self.all(|node| node.properties.get(name).copied().or(node.additional))
    }

    pub(crate) fn all<T>(&self, keyword: impl Fn(&'a Node) -> Option<T>) -> Vec<T> {
        self.nodes.iter().copied().filter_map(keyword).collect()
    }

    pub(crate) fn place(&self) -> &'a str {
        self.nodes.last().map_or("#", |node| &node.place)
    }

    /// The work of going through it once.
    pub(crate) fn size(&self) -> usize {
        let values = |node: &Node| node.values.as_ref().map_or(0, HashSet::len);
        let names = |node: &Node| (node.properties.len() + node.required.len()) * self.nodes.len();
        self.nodes.iter().map(|node| 1 + values(node) + names(node)).sum()
    }
}

/// The type of a canonical text.
pub(crate) fn type_of(value: &str) -> Types {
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

/// A schema, and the expressions that are made of it.
pub(crate) struct Cases<'a> {
    pub(crate) nodes: &'a [Node],
    pub(crate) languages: &'a mut Languages,
}

impl<'a> Cases<'a> {
    /// The cases of a value to which all of `ids` apply. `oneOf` counts as `anyOf`: see [`Self::check_one_of`].
    pub(crate) fn of(&mut self, ids: &[Id]) -> Result<Vec<Case<'a>>> {
        ids.iter().try_fold(vec![Case::default()], |cases, id| self.with(cases, *id, 0))
    }

    fn with(&mut self, mut cases: Vec<Case<'a>>, id: Id, depth: usize) -> Result<Vec<Case<'a>>> {
        let node = &self.nodes[id];
        if depth > NESTING_MAX {
            let what = format!(
                "`$ref`, `allOf`, `anyOf` and `oneOf` go in a circle, or more than {NESTING_MAX} levels deep"
            );
            return Err(Error::at(&node.place, what));
        }
        self.languages.spend(cases.iter().map(|case| 4 + case.nodes.len()).sum())?;
        let nulls = match node.is_nullable {
            true => self.with(cases.clone(), ONLY_NULL, 0)?,
            false => Vec::new(),
        };
        cases.iter_mut().for_each(|case| case.nodes.push(node));
        for part in &node.all_of {
            cases = self.with(cases, *part, depth + 1)?;
        }
        for alternatives in [&node.any_of, &node.one_of].into_iter().filter(|it| !it.is_empty()) {
            let before = std::mem::take(&mut cases);
            for alternative in alternatives {
                cases.extend(self.with(before.clone(), *alternative, depth + 1)?);
            }
        }
        cases.extend(nulls);
        Ok(cases)
    }

    /// Refuses a `oneOf` unless no value can meet two of its alternatives.
    pub(crate) fn check_one_of(&mut self) -> Result<()> {
        for node in self.nodes {
            let own = vec![Case { nodes: vec![node] }];
            let all = node.one_of.iter().map(|id| self.with(own.clone(), *id, 0));
            let all = all.collect::<Result<Vec<_>>>()?;
            for (second, cases) in all.iter().enumerate() {
                for (first, others) in all[..second].iter().enumerate() {
                    if !self.are_apart(others, cases, TELLING_DEPTH)? {
                        let what = format!(
                            "a value may meet both alternatives {first} and {second} of `oneOf`: use `anyOf`, or \
                             give each a required property with its own `const`"
                        );
                        return Err(Error::at(&node.place, what));
                    }
                }
            }
        }
        Ok(())
    }

    /// True only if no value meets a case of both.
    fn are_apart(&mut self, ones: &[Case<'a>], others: &[Case<'a>], depth: usize) -> Result<bool> {
        for (one, other) in ones.iter().flat_map(|one| others.iter().map(move |it| (one, it))) {
            let both = Case { nodes: [&one.nodes[..], &other.nodes].concat() };
            self.languages.spend(both.size())?;
            let listed =
                both.values().map(|all| all.iter().fold(0, |types, it| types | type_of(it)));
            let mut is_apart = match both.types() & listed.unwrap_or(ALL) {
                0 => continue,
                OBJECT if depth > 0 => false,
                _ => return Ok(false),
            };
            for name in both.required() {
                if !is_apart {
                    let (ones, others) =
                        (self.of(&one.property(name))?, self.of(&other.property(name))?);
                    is_apart = self.are_apart(&ones, &others, depth - 1)?;
                }
            }
            if !is_apart {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
