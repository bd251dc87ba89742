//! Errors about a job's data, written for the person who submitted the job.

use std::path::PathBuf;

/// Data that cannot be read or does not fit.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// A path of a channel does not exist or cannot be read.
    #[error("channel `{channel}`: cannot read `{}`: {source}", path.display())]
    Unreadable {
        /// Which channel.
        channel: String,
        /// Which path.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A file's content is not what it should be.
    #[error("channel `{channel}`: `{}`: {message}", path.display())]
    Malformed {
        /// Which channel.
        channel: String,
        /// Which file.
        path: PathBuf,
        /// What was found, what was expected, where.
        message: String,
        /// Whether it is a table of something else than images: it has no column for the label, or its rows are not square.
        has_other_rows: bool,
    },
    /// The data and the hyperparameters do not fit each other.
    #[error("{0}")]
    Mismatch(String),
}

/// What is wrong with the content of a file, without its name.
#[derive(Debug)]
pub struct Flaw {
    pub(crate) message: String,
    pub(crate) has_other_rows: bool,
}

impl<T: Into<String>> From<T> for Flaw {
    fn from(message: T) -> Self {
        Self { message: message.into(), has_other_rows: false }
    }
}

impl Flaw {
    pub(crate) fn in_line(self, line: u64) -> Self {
        Self { message: format!("line {line}: {}", self.message), ..self }
    }
}
