//! Errors about a job's data, written for the person who submitted the job.

use std::path::PathBuf;

/// Data that cannot be read or does not match the job.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    /// A path of a channel does not exist or cannot be read.
    #[error("channel `{channel}`: cannot read `{}`: {source}", path.display())]
    Unreadable {
        /// The channel's name.
        channel: String,
        /// The unreadable path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A file's content is invalid.
    #[error("channel `{channel}`: `{}`: {message}", path.display())]
    Malformed {
        /// The channel's name.
        channel: String,
        /// The malformed file.
        path: PathBuf,
        /// Describes what was found, what was expected, and where.
        message: String,
        /// Whether the file is a table that does not hold images: it has no label column, or its
        /// rows do not form square images.
        is_non_image_table: bool,
    },
    /// The data exceed the in-memory limit. The trainer then streams the channel if it can.
    #[error("channel `{channel}`: `{}`: {message}", path.display())]
    TooLarge {
        /// The channel's name.
        channel: String,
        /// The file or folder.
        path: PathBuf,
        /// Names the limit.
        message: String,
    },
    /// An [optional stream](crate::StreamedFiles::is_optional) turned out to have data for the
    /// in-memory loader. The trainer then loads the channel.
    #[error("channel `{channel}` is not streamed unless it sets `stream = true`")]
    NotStreamed {
        /// The channel's name.
        channel: String,
    },
    /// The store or the host failed while data were prepared. A restart may help.
    #[error("{0}")]
    Preparation(String),
    /// The data is incompatible with the hyperparameters.
    #[error("{0}")]
    Mismatch(String),
}

/// An error in a file's content, before the file name is attached.
#[derive(Debug)]
pub struct ContentError {
    pub(crate) message: String,
    pub(crate) is_non_image_table: bool,
}

impl<T: Into<String>> From<T> for ContentError {
    fn from(message: T) -> Self {
        Self { message: message.into(), is_non_image_table: false }
    }
}

impl ContentError {
    pub(crate) fn at_line(self, line: u64) -> Self {
        Self { message: format!("line {line}: {}", self.message), ..self }
    }
}
