//! The errors of container image references.

use super::{MAX_REPOSITORY_BYTES, MAX_TAG_BYTES};

/// A part of a container image reference is malformed.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum ImageReferenceError {
    /// The registry is not a host with an optional port.
    #[error("found the registry `{host:.80}`, expected HOST or HOST:PORT")]
    Registry {
        /// The rejected registry.
        host: String,
    },
    /// The repository name is malformed or too long.
    #[error(
        "found the image name `{name:.80}`, expected at most {MAX_REPOSITORY_BYTES} characters: \
         words of a-z and 0-9, joined by `.`, `_`, `-` or `/`"
    )]
    Repository {
        /// The rejected name.
        name: String,
    },
    /// The tag is malformed or too long.
    #[error(
        "found the tag `{tag:.80}`, expected 1 to {MAX_TAG_BYTES} letters, digits, `_`, `.` and \
         `-`"
    )]
    Tag {
        /// The rejected tag.
        tag: String,
    },
    /// The digest is not a SHA-256 digest.
    #[error("found the digest `{digest:.80}`, expected `sha256:` and 64 hexadecimal digits")]
    Digest {
        /// The rejected digest.
        digest: String,
    },
}

crate::error_into_message!(ImageReferenceError);
