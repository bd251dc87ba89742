//! The errors of issuing temporary S3 credentials.

use api::offline::OfflineError;

use super::MAX_POLICY_BYTES;
use crate::error::StoreError;

/// Temporary S3 credentials cannot be obtained from STS.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The session policy exceeds the server's size limit.
    #[error(
        "the storage locations of this task need a policy of {bytes} bytes, but the server \
         accepts at most {MAX_POLICY_BYTES}: give its project fewer buckets"
    )]
    PolicyTooLarge {
        /// The policy's length.
        bytes: usize,
    },
    /// The store's S3 settings are invalid.
    #[error(transparent)]
    Settings(#[from] StoreError),
    /// The cluster is offline and may not contact AWS.
    #[error(transparent)]
    Offline(#[from] OfflineError),
    /// The HTTP client cannot be built, or the request cannot be signed.
    #[error(transparent)]
    Client(#[from] object_store::Error),
    /// A request failed before a response was read.
    #[error("cannot reach `{server}` to get credentials: {cause}")]
    Unreachable {
        /// The STS endpoint.
        server: String,
        /// The root cause of the failure.
        cause: String,
    },
    /// The STS endpoint is not a valid URI.
    #[error("cannot use `{address}`")]
    InvalidEndpoint {
        /// The rejected URI.
        address: String,
    },
    /// The response contains no credentials.
    #[error(
        "`{server}` issued no keys ({code}): check `role` under [store.s3], and that the \
         coordinators may assume it"
    )]
    Refused {
        /// The STS endpoint.
        server: String,
        /// The error code, or else the HTTP status.
        code: String,
    },
}
