//! What an answer has to look like.

use std::fmt;
use std::sync::Arc;

use derivre::raw::{ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};
use crate::language::{ANYTHING, Languages, MANY};
use crate::values;

/// Of all schemas and texts of one shape.
const BYTES_MAX: usize = 1 << 20;

/// A description of the allowed answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    /// Any JSON object.
    Object,
    /// A value that meets this JSON Schema. It is text, because the order of the properties counts.
    Schema(String),
    /// The same, but a model that skips an optional property can return to it, in objects of up to 8 properties.
    Unordered(String),
    /// Exactly this text.
    Literal(String),
    /// One after another.
    Sequence(Vec<Shape>),
    /// Any of these.
    OneOf(Vec<Shape>),
    /// Any number of times, also none.
    Repeat(Box<Shape>),
    /// Any text, also none.
    Text,
    /// Any text that ends where this one appears for the first time.
    Through(String),
    /// A little white space, or none.
    Space,
}

impl Shape {
    fn bytes(&self) -> usize {
        match self {
            Self::Object | Self::Text | Self::Space => 0,
            Self::Schema(text)
            | Self::Unordered(text)
            | Self::Literal(text)
            | Self::Through(text) => text.len(),
            Self::Sequence(parts) | Self::OneOf(parts) => parts.iter().map(Self::bytes).sum(),
            Self::Repeat(part) => part.bytes(),
        }
    }

    /// Its language, unless that is empty.
    fn inhabited(&self, make: &mut Languages) -> Result<ExprRef> {
        let language = self.language(make)?;
        if make.is_empty(language)? {
            return Err(Error::new("no answer has the form that was asked for"));
        }
        Ok(language)
    }

    fn language(&self, make: &mut Languages) -> Result<ExprRef> {
        let mut all = |parts: &[Shape]| -> Result<Vec<_>> {
            parts.iter().map(|part| part.language(make)).collect()
        };
        Ok(match self {
            Self::Object => values::of_schema(make, r#"{"type": "object"}"#, true)?,
            Self::Schema(text) => values::of_schema(make, text, true)?,
            Self::Unordered(text) => values::of_schema(make, text, false)?,
            Self::Literal(text) => make.text(text),
            Self::Sequence(parts) => all(parts).map(|parts| make.sequence(&parts))?,
            Self::OneOf(parts) => all(parts).map(|parts| make.any_of(&parts))?,
            Self::Repeat(part) => part.language(make).map(|part| make.repeat(part, 0, MANY))?,
            Self::Text => ANYTHING,
            Self::Through(end) => {
                let end = make.text(end);
                let ending = make.sequence(&[ANYTHING, end]);
                let going_on = make.sequence(&[ending, ExprRef::NON_EMPTY_BYTE_STRING]);
                let stopping = make.not(going_on);
                make.all_of(&[ending, stopping])
            }
            Self::Space => make.regex(r"[ \t\r\n]{0,8}")?,
        })
    }
}

/// A shape that has been checked and compiled. A clone is cheap.
#[derive(Clone)]
pub struct Grammar(pub(crate) Arc<Compiled>);

pub(crate) struct Compiled {
    shape: Shape,
    pub(crate) set: ExprSet,
    pub(crate) relevance: RelevanceCache,
    pub(crate) alphabet: AlphabetInfo,
    pub(crate) start: ExprRef,
}

impl Grammar {
    /// Refuses a schema that is malformed, too complex or cannot be met, and one with a keyword that would not be
    /// enforced. That can take up to a second.
    pub fn new(shape: &Shape) -> Result<Self> {
        let mut make = languages(shape.bytes())?;
        let start = shape.inhabited(&mut make)?;
        let Languages { set, relevance, .. } = make;
        let (alphabet, set, _) = AlphabetInfo::from_exprset(set, &[start]);
        Ok(Self(Arc::new(Compiled { shape: shape.clone(), set, relevance, alphabet, start })))
    }

    /// What is wrong with each of these shapes. Together they get the size and the work of one grammar, and beyond
    /// that it fails.
    pub fn faults(shapes: &[Shape]) -> Result<Vec<Option<Error>>> {
        let mut make = languages(shapes.iter().map(Shape::bytes).sum())?;
        let fault = |shape: &Shape| match shape.inhabited(&mut make) {
            Err(error) if error == Error::too_complex() => Err(error),
            other => Ok(other.err()),
        };
        shapes.iter().map(fault).collect()
    }
}

fn languages(bytes: usize) -> Result<Languages> {
    if bytes > BYTES_MAX {
        return Err(Error::new("the schema is larger than 1 MiB"));
    }
    Ok(Languages::new())
}

impl PartialEq for Grammar {
    fn eq(&self, other: &Self) -> bool {
        self.0.shape == other.0.shape
    }
}

impl fmt::Debug for Grammar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Grammar").field(&self.0.shape).finish()
    }
}
