//! The place that every store has for the files of users.

/// The bucket that every store has, unless it is in S3.
pub(crate) const OWN: &str = "cohort";

/// Where a `folder` of users' files is if they name no place. In S3, the bucket `cohort` may be a stranger's.
pub fn default_uri(store_uri: &str, folder: &str) -> String {
    match store_uri.starts_with("s3://") {
        true => format!("{}/files/{folder}", store_uri.trim_end_matches('/')),
        false => format!("s3://{OWN}/{folder}"),
    }
}
