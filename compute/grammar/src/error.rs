//! Errors from compiling a grammar or from constraining a response.

use std::fmt;

use derivre::ExprRef;

/// A one-line message for the caller, with the schema location if there is one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error {
    message: String,
    /// No value satisfies this subschema, which is only fatal if the subschema is required.
    is_unsatisfiable: bool,
}

pub(crate) type Result<T> = std::result::Result<T, Error>;

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), is_unsatisfiable: false }
    }

    pub(crate) fn at(location: &str, message: impl fmt::Display) -> Self {
        Self::new(format!("at `{location}`: {message}"))
    }

    pub(crate) fn unsatisfiable(location: &str, reason: impl fmt::Display) -> Self {
        Self {
            message: format!("the schema cannot be satisfied at `{location}`: {reason}"),
            is_unsatisfiable: true,
        }
    }

    pub(crate) fn too_complex() -> Self {
        Self::new(
            "the schema is too complex: use fewer alternatives and optional properties, or simpler patterns",
        )
    }
}

/// Turns an unsatisfiable optional part into an expression that matches nothing.
pub(crate) fn allow_unsatisfiable(part: Result<ExprRef>) -> Result<ExprRef> {
    part.or_else(|error| if error.is_unsatisfiable { Ok(ExprRef::NO_MATCH) } else { Err(error) })
}

/// Shortens user input to a single short line for an error message.
pub(crate) fn truncate_for_message(text: &str) -> String {
    let mut chars = text.chars().map(|it| if it.is_control() { ' ' } else { it });
    let prefix: String = chars.by_ref().take(60).collect();
    if chars.next().is_some() { prefix + "…" } else { prefix }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
