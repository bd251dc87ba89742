//! Why there is no grammar, or why an answer cannot go on.

use std::fmt;

use derivre::ExprRef;

/// One line for the caller, with the place in the schema if there is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: String,
    /// No value meets this part. That is only an error if the whole needs the part.
    is_unmet: bool,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unmet: false }
    }

    pub(crate) fn at(place: &str, what: impl fmt::Display) -> Self {
        Self::new(format!("at `{place}`: {what}"))
    }

    pub(crate) fn unmet(place: &str, why: impl fmt::Display) -> Self {
        Self { message: format!("the schema cannot be met at `{place}`: {why}"), is_unmet: true }
    }

    pub(crate) fn too_complex() -> Self {
        Self::new(
            "the schema is too complex: use fewer alternatives and optional properties, or simpler patterns",
        )
    }
}

/// For a part that the answer can do without.
pub(crate) fn optional(part: Result<ExprRef>) -> Result<ExprRef> {
    part.or_else(|error| if error.is_unmet { Ok(ExprRef::NO_MATCH) } else { Err(error) })
}

/// A user's text for a message: short, and on one line.
pub(crate) fn clip(text: &str) -> String {
    let mut rest = text.chars().map(|it| if it.is_control() { ' ' } else { it });
    let start: String = rest.by_ref().take(60).collect();
    if rest.next().is_some() { start + "…" } else { start }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
