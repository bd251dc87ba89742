//! Says which tokens keep an answer within a JSON schema.
//!
//! A [`Shape`] becomes one regular expression of derivre, the engine of llguidance. A [`Matcher`] walks the tree of all
//! tokens with it. Every answer that it lets end is valid, and every answer that it has begun can be completed. It does not
//! allow every valid text: properties keep the schema's order, and white space, digits and nesting are limited.
//! [`meets`] says whether a finished text is valid, however it is spelt.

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

pub use self::check::meets;
pub use self::error::Error;
pub use self::matcher::{Matcher, Vocabulary};
pub use self::shape::{Grammar, Shape};
