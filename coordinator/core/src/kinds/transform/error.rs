//! The errors of batch transform specifications.

use api::resources::ResourcesError;
use api::units::ByteSize;

use super::MAX_PAYLOAD_BYTES;
use crate::text::format_count;

/// The specification of a batch transform is invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TransformSpecError {
    /// A count exceeds its limit.
    #[error("found {found} {quantity}, expected at most {max}")]
    CountTooLarge {
        /// The name of what is counted.
        quantity: &'static str,
        /// The rejected count.
        found: u32,
        /// The upper limit.
        max: u32,
    },
    /// The concurrent requests together exceed the payload limit.
    #[error(
        "found {} of {payload} at once, expected at most {} in all",
        format_count(*concurrency as usize, "request"),
        ByteSize(MAX_PAYLOAD_BYTES)
    )]
    PayloadTooLarge {
        /// The number of concurrent requests.
        concurrency: u32,
        /// The size of each request.
        payload: ByteSize,
    },
    /// Data capture is requested outside buckets or with a manifest.
    #[error(
        "data capture needs its destination, the input and the output in buckets, and does not support a manifest"
    )]
    CaptureUnsupported,
    /// The output has the same address as the data.
    #[error("the output would replace the data: choose another URI")]
    OutputReplacesData,
    /// The minimum number of instances exceeds the maximum.
    #[error("the instance range is empty")]
    EmptyInstanceRange,
    /// The request timeout is zero.
    #[error("the timeout is 0")]
    ZeroTimeout,
    /// Filters or joins are applied to binary records.
    #[error("filters and joins need CSV or JSON")]
    FiltersOnBinaryData,
    /// A join keeps the format of its input, but the output's extension promises another.
    #[error(
        "`--join` keeps the format of the data, but the output's name promises another: give both the same format, .csv or .jsonl"
    )]
    JoinChangesFormat,
    /// A content type is not printable ASCII.
    #[error("a content type must consist of ASCII characters")]
    NonAsciiContentType,
    /// The requested resources are invalid.
    #[error(transparent)]
    Resources(#[from] ResourcesError),
}

api::error_into_message!(TransformSpecError);
