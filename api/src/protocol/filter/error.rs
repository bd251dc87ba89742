//! The errors of parsing filters.

/// The text of a filter cannot be parsed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum FilterSyntaxError {
    /// Conditions are joined with `or`.
    #[error(
        "there is no `or` (character {position}): to match several values, use `state in (failed, \
         stopped)`"
    )]
    UnsupportedOr {
        /// The character position, counted from 1.
        position: usize,
    },
    /// A token is not allowed at its position.
    #[error("found `{}` at character {position}, expected {expected}", token.escape_debug())]
    UnexpectedToken {
        /// The token, shortened.
        token: String,
        /// The character position, counted from 1.
        position: usize,
        /// A description of what may come here.
        expected: &'static str,
    },
    /// The text ends within a condition.
    #[error("unexpected end of input: expected {expected}")]
    UnexpectedEnd {
        /// A description of what may come here.
        expected: &'static str,
    },
    /// A quoted value has no closing quote.
    #[error("the quote {quote} at character {position} is not closed")]
    UnclosedQuote {
        /// The opening quote.
        quote: char,
        /// The character position, counted from 1.
        position: usize,
    },
}
