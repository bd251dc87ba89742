//! Constrained decoding: computes which tokens keep a response valid under a JSON schema.
//!
//! A [`OutputShape`] is compiled into a single regular expression for derivre, the engine behind
//! llguidance. A [`Matcher`] runs it over the token trie. Every response that the matcher allows to
//! finish is valid, and every prefix that it allows can be completed. Not every valid response can
//! be generated: properties follow the schema's order, and whitespace, digits and nesting are
//! limited. [`satisfies_schema`] validates a finished response, however it is formatted.

#![forbid(unsafe_code)]

mod automaton;
mod cases;
mod check;
mod error;
mod formats;
mod json;
mod language;
mod matcher;
mod numbers;
mod pattern;
mod schema;
mod shape;
mod strings;
#[cfg(test)]
mod tests;
mod values;

pub use self::check::satisfies_schema;
pub use self::error::Error;
pub use self::matcher::{Matcher, Vocabulary};
pub use self::shape::{Grammar, OutputShape};
