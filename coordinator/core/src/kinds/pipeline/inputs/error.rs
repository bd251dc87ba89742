//! The errors of collecting a step's inputs for the pipeline cache.

use super::{MAX_MENTIONS, UNVERIFIABLE_MANIFEST};

/// The pipeline cache cannot determine a step's inputs.
#[derive(Debug, thiserror::Error)]
pub enum UncacheableError {
    /// A model or group name in the request cannot be resolved.
    #[error("{reason}")]
    UnresolvedModel {
        /// The reason that the leader recorded.
        reason: String,
    },
    /// The step reads the files that a manifest lists.
    #[error("{UNVERIFIABLE_MANIFEST}")]
    ManifestFiles,
    /// The ID of the source folder is malformed.
    #[error(transparent)]
    InvalidSource(serde_json::Error),
    /// The step's commands have different source folders.
    #[error("its commands run in different folders")]
    SeveralSources,
    /// The step asks for the latest packages or image.
    #[error("it requests the latest packages or image")]
    UnpinnedEnvironment,
    /// A registry URI does not identify a fixed version.
    #[error("the cache cannot tell which version {uri} refers to")]
    UnpinnedVersion {
        /// The registry URI.
        uri: String,
    },
    /// The step names more URIs and paths than the cache tracks.
    #[error("it refers to more than {MAX_MENTIONS} URIs and paths")]
    TooManyInputs,
    /// The step reads an input whose changes cannot be detected.
    #[error(
        "the cache cannot see {input}; with `cache = \"12h\"`, it reuses a result for that long"
    )]
    UntrackedInput {
        /// A description of the input.
        input: String,
    },
}

api::error_into_message!(UncacheableError);
