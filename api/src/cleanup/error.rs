//! The errors of cleanup rules.

use crate::units::TimeSpan;

/// A project's cleanup rules are invalid.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum CleanupRuleError {
    /// A rule's time is less than a second.
    #[error("found a rule with duration {time}: expected a duration such as 90d, or `none`")]
    TimeTooShort {
        /// The rejected time.
        time: TimeSpan,
    },
    /// Only one of `move_after` and `storage_class` is set.
    #[error("--move-after and --storage-class must be used together")]
    IncompleteMove,
    /// The storage class's name is malformed.
    #[error("found the storage class {class:?}, expected one such as STANDARD_IA")]
    InvalidStorageClass {
        /// The name, shortened.
        class: String,
    },
    /// Objects in the storage class must be restored before they can be read.
    #[error("objects in {class} cannot be read immediately: choose STANDARD_IA or GLACIER_IR")]
    OfflineStorageClass {
        /// The storage class.
        class: String,
    },
    /// The store is in a bucket outside S3.
    #[error("only a store in S3 can change storage class: use a bucket lifecycle rule")]
    StoreNotS3,
    /// The store is a local folder.
    #[error("the store is a folder, which has no storage classes: they require S3")]
    StoreIsFolder,
}

crate::error_into_message!(CleanupRuleError);
