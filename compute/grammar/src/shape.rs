//! Describes the required shape of a model's output and compiles it to a grammar for constrained
//! decoding.

use std::fmt;
use std::sync::Arc;

use derivre::raw::{ExprSet, RelevanceCache};
use derivre::{AlphabetInfo, ExprRef};

use crate::error::{Error, Result};
use crate::language::{ANY_BYTES, ExprBuilder, UNBOUNDED};
use crate::values;

/// Limit on the combined size of a shape's schemas and literals.
const MAX_SHAPE_BYTES: usize = 1 << 20;

/// A description of the outputs that a model may generate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputShape {
    /// Any JSON object.
    Object,
    /// A value that satisfies this JSON Schema. Stored as a string because property order matters.
    Schema(String),
    /// Like `Schema`, but a model that skips an optional property can still emit it later, in
    /// objects with up to 8 properties.
    UnorderedSchema(String),
    /// Exactly this text.
    Literal(String),
    /// These shapes, in order.
    Sequence(Vec<OutputShape>),
    /// Any one of these shapes.
    OneOf(Vec<OutputShape>),
    /// Zero or more repetitions.
    Repeat(Box<OutputShape>),
    /// Any text, possibly empty.
    Text,
    /// Any text up to and including the first occurrence of this delimiter.
    TextThrough(String),
    /// Up to 8 whitespace characters.
    Whitespace,
}

impl OutputShape {
    fn source_bytes(&self) -> usize {
        match self {
            Self::Object | Self::Text | Self::Whitespace => 0,
            Self::Schema(text)
            | Self::UnorderedSchema(text)
            | Self::Literal(text)
            | Self::TextThrough(text) => text.len(),
            Self::Sequence(parts) | Self::OneOf(parts) => {
                parts.iter().map(Self::source_bytes).sum()
            }
            Self::Repeat(part) => part.source_bytes(),
        }
    }

    /// Compiles the shape to a regular language, and fails if no string matches it.
    fn compile_non_empty(&self, builder: &mut ExprBuilder) -> Result<ExprRef> {
        let language = self.compile(builder)?;
        if builder.matches_nothing(language)? {
            return Err(Error::new("no response can match the requested format"));
        }
        Ok(language)
    }

    fn compile(&self, builder: &mut ExprBuilder) -> Result<ExprRef> {
        let mut compile_all = |parts: &[OutputShape]| -> Result<Vec<_>> {
            parts.iter().map(|part| part.compile(builder)).collect()
        };

        // The flag of `compile_schema` says whether properties must appear in the schema's order.
        Ok(match self {
            Self::Object => values::compile_schema(builder, r#"{"type": "object"}"#, true)?,
            Self::Schema(text) => values::compile_schema(builder, text, true)?,
            Self::UnorderedSchema(text) => values::compile_schema(builder, text, false)?,
            Self::Literal(text) => builder.literal(text),
            Self::Sequence(parts) => compile_all(parts).map(|parts| builder.sequence(&parts))?,
            Self::OneOf(parts) => compile_all(parts).map(|parts| builder.any_of(&parts))?,
            Self::Repeat(part) => {
                part.compile(builder).map(|part| builder.repeat(part, 0, UNBOUNDED))?
            }
            Self::Text => ANY_BYTES,
            Self::TextThrough(delimiter) => {
                let delimiter = builder.literal(delimiter);
                let ends_with_delimiter = builder.sequence(&[ANY_BYTES, delimiter]);
                let continues_past_delimiter =
                    builder.sequence(&[ends_with_delimiter, ExprRef::NON_EMPTY_BYTE_STRING]);
                let stops_at_delimiter = builder.not(continues_past_delimiter);
                builder.all_of(&[ends_with_delimiter, stops_at_delimiter])
            }
            Self::Whitespace => builder.parse_regex(r"[ \t\r\n]{0,8}")?,
        })
    }
}

/// A validated and compiled shape. Cheap to clone.
#[derive(Clone)]
pub struct Grammar(pub(crate) Arc<CompiledGrammar>);

pub(crate) struct CompiledGrammar {
    shape: OutputShape,
    pub(crate) expressions: ExprSet,
    /// Caches whether an expression can match any string.
    pub(crate) relevance: RelevanceCache,
    pub(crate) alphabet: AlphabetInfo,
    pub(crate) start: ExprRef,
}

impl Grammar {
    /// Compiles a shape, which can take up to a second. Rejects schemas that are malformed, too
    /// complex or unsatisfiable, or that use a keyword that cannot be enforced.
    pub fn new(shape: &OutputShape) -> Result<Self> {
        let mut builder = builder_for_size(shape.source_bytes())?;
        let start = shape.compile_non_empty(&mut builder)?;
        let ExprBuilder { expressions, relevance, .. } = builder;
        let (alphabet, expressions, _) = AlphabetInfo::from_exprset(expressions, &[start]);
        Ok(Self(Arc::new(CompiledGrammar {
            shape: shape.clone(),
            expressions,
            relevance,
            alphabet,
            start,
        })))
    }

    /// Returns each shape's validation error, if any. The shapes share the size and work limits of
    /// a single grammar; exceeding those fails the whole call.
    pub fn validate_each(shapes: &[OutputShape]) -> Result<Vec<Option<Error>>> {
        let mut builder = builder_for_size(shapes.iter().map(OutputShape::source_bytes).sum())?;
        let validate = |shape: &OutputShape| match shape.compile_non_empty(&mut builder) {
            Err(error) if error == Error::too_complex() => Err(error),
            other => Ok(other.err()),
        };
        shapes.iter().map(validate).collect()
    }
}

fn builder_for_size(bytes: usize) -> Result<ExprBuilder> {
    if bytes > MAX_SHAPE_BYTES {
        return Err(Error::new("the schema is larger than 1 MiB"));
    }
    Ok(ExprBuilder::new())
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
