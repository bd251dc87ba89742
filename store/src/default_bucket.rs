//! The default location for user files.

/// The built-in bucket of every store that is not on S3.
pub const DEFAULT_BUCKET: &str = "cohort";

/// Returns the default URI for a `folder` of user files. On S3, the folder is inside the store,
/// because the bucket name `cohort` may belong to someone else.
pub fn default_uri(store_uri: &str, folder: &str) -> String {
    match store_uri.starts_with("s3://") {
        true => format!("{}/files/{folder}", store_uri.trim_end_matches('/')),
        false => format!("s3://{DEFAULT_BUCKET}/{folder}"),
    }
}

/// Returns the store key for `uri`, or `None` if it is outside the store or in its user files
/// folder.
pub fn internal_key<'a>(store_uri: &str, uri: &'a str) -> Option<&'a str> {
    let key = uri.strip_prefix(store_uri.trim_end_matches('/'))?.strip_prefix('/')?;
    (!key.starts_with("files/")).then_some(key)
}
