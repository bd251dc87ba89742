//! The place that every store has for the files of users.

/// The bucket that every store has, unless it is in S3.
pub const OWN: &str = "cohort";

/// Where a `folder` of users' files is if they name no place. In S3, the bucket `cohort` may be a stranger's.
pub fn default_uri(store_uri: &str, folder: &str) -> String {
    match store_uri.starts_with("s3://") {
        true => format!("{}/files/{folder}", store_uri.trim_end_matches('/')),
        false => format!("s3://{OWN}/{folder}"),
    }
}

/// The key of an address in the store, unless it is among the files of users there.
pub fn in_store<'a>(store_uri: &str, uri: &'a str) -> Option<&'a str> {
    let key = uri.strip_prefix(store_uri.trim_end_matches('/'))?.strip_prefix('/')?;
    (!key.starts_with("files/")).then_some(key)
}
