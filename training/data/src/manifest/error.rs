//! The errors of reading augmented manifests.

use super::REFERENCE_SUFFIX;

/// A line of an augmented manifest cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    /// The line is not a JSON object.
    #[error("is not JSON: {source}; expected one object on each line")]
    InvalidJson {
        /// The parser's error.
        source: serde_json::Error,
    },
    /// The source attribute has no text.
    #[error("has no text under the key `{name}`{attributes}")]
    MissingText {
        /// The attribute's name.
        name: String,
        /// A note that lists the line's attributes.
        attributes: String,
    },
    /// The source attribute has no URI.
    #[error("has no address under the key `{name}`{attributes}")]
    MissingUri {
        /// The attribute's name.
        name: String,
        /// A note that lists the line's attributes.
        attributes: String,
    },
    /// The referenced file does not exist.
    #[error("there is no file {uri:.300}")]
    MissingFile {
        /// The file's URI.
        uri: String,
    },
    /// The referenced file was not downloaded with the channel.
    #[error(
        "the file of `{name}` was not fetched: the key must end in {REFERENCE_SUFFIX}, and the \
         channel must be a single uncompressed file whose name ends in .manifest"
    )]
    FileNotFetched {
        /// The attribute's name.
        name: String,
    },
    /// The referenced file cannot be read.
    #[error("{uri} {cause}")]
    UnreadableFile {
        /// The file's URI.
        uri: String,
        /// A description of the failure.
        cause: String,
    },
    /// The referenced file is not text.
    #[error("{uri} is not text")]
    NotText {
        /// The file's URI.
        uri: String,
    },
    /// Several attributes could be the label.
    #[error(
        "has several labels{attributes}: specify one in the content type, as in \
         application/jsonlines;attributes=source-ref,LABEL or attributes=source,LABEL"
    )]
    AmbiguousLabel {
        /// A note that lists the line's attributes.
        attributes: String,
    },
    /// The labeling job failed for this line.
    #[error("its labeling has failed ({reason})")]
    LabelingFailed {
        /// The recorded reason, shortened.
        reason: String,
    },
    /// The label attribute is absent or null.
    #[error("has no label `{name}`{attributes}")]
    MissingLabel {
        /// The attribute's name.
        name: String,
        /// A note that lists the line's attributes.
        attributes: String,
    },
    /// One label stands for two classes.
    #[error(
        "has the label {:.60} for the class {:.60}, but an earlier line uses it for {:.60}: \
         number the classes consistently",
        label,
        class,
        earlier_class
    )]
    InconsistentClass {
        /// The label as JSON.
        label: String,
        /// This line's class as JSON.
        class: String,
        /// The earlier line's class as JSON.
        earlier_class: String,
    },
}

api_job::error_into_message!(ManifestError);
