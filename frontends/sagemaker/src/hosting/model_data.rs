//! Reads the model data that a container names: checks that it has the ETag that the request
//! expects, and copies it as an archive, a folder or a single file.

use std::fs;
use std::path::Path;

use coordinator_core::permissions::is_built_in;
use serde_json::Value;

use super::{data_uri, download_and_unpack, parse_containers};
use crate::buckets::{BucketBackend, local_etag, split_uri};
use crate::context::ApiOptions;
use crate::error::{ApiError, Result};
use crate::values::get_str;

/// Copies a container's data from `uri` into the folder `destination`.
pub(super) async fn download(
    options: &ApiOptions,
    container: &Value,
    uri: &str,
    destination: &Path,
) -> Result<()> {
    let Some(file_name) = uncompressed_file_name(container, uri) else {
        return download_and_unpack(options, uri, destination).await;
    };

    let download_dir = tempfile::tempdir_in(&options.staging_dir)?;
    let local_path = options.buckets.materialize(uri, download_dir.path()).await?;
    let local_path = local_path
        .ok_or_else(|| ApiError::validation(format!("Could not find model data at {uri}.")))?;

    let result = match local_path.is_dir() {
        true => store::archive::copy_folder(&local_path, destination),
        false => fs::copy(&local_path, destination.join(file_name)).map(drop),
    };
    result.map_err(|error| ApiError::validation(format!("cannot copy {uri}: {error}")))
}

/// Returns the name that the data gets in the model's folder, if it is one uncompressed object.
fn uncompressed_file_name<'a>(container: &Value, uri: &'a str) -> Option<&'a str> {
    let source = &container["ModelDataSource"]["S3DataSource"];
    let is_uncompressed_object = source["S3Uri"] == uri
        && source["S3DataType"] == "S3Object"
        && source["CompressionType"] == "None";
    if !is_uncompressed_object || is_built_in(uri) {
        return None;
    }

    // `split_uri` rejects keys with the segments `.` and `..`.
    let (_, key) = split_uri(uri)?;
    key.rsplit('/').next()
}

/// Fails if an object of a `CreateModel` request is not the version that the request names.
pub(crate) async fn check_etags(buckets: &BucketBackend, request: &Value) -> Result<()> {
    for container in parse_containers(request)? {
        let source = &container["ModelDataSource"]["S3DataSource"];
        let pinned_objects = [
            ("ModelDataETag", container, data_uri(container)),
            ("ETag", source, get_str(source, "S3Uri")),
            ("ManifestEtag", source, get_str(source, "ManifestS3Uri")),
        ];

        for (field, section, uri) in pinned_objects {
            // `HeadObject` returns an ETag in quotes, which callers may or may not remove.
            let expected = get_str(section, field).trim_matches('"');
            if !expected.is_empty() && names_object(uri) && !is_built_in(uri) {
                check_etag(buckets, field, uri, expected).await?;
            }
        }
    }
    Ok(())
}

/// Returns whether `uri` can have an ETag, which a prefix cannot.
fn names_object(uri: &str) -> bool {
    !uri.is_empty() && !uri.ends_with('/')
}

async fn check_etag(buckets: &BucketBackend, field: &str, uri: &str, expected: &str) -> Result<()> {
    let message = match find_etag(buckets, uri).await? {
        Some(actual) if actual == expected => return Ok(()),
        Some(actual) => format!(
            "The object {uri} has the ETag {actual}, but {field} is {expected:.100}: restore the \
             object, or create a model with the new ETag."
        ),
        None => format!(
            "{field} is {expected:.100}, but there is no object at `{uri}`: upload it, or remove \
             {field}."
        ),
    };
    Err(ApiError::validation(message))
}

/// Returns an object's ETag without quotes, or `None` if there is no object at `uri`.
async fn find_etag(buckets: &BucketBackend, uri: &str) -> Result<Option<String>> {
    if let BucketBackend::Folder(buckets_root) = buckets {
        let buckets_root = buckets_root.clone();
        let uri = uri.to_owned();
        let etag = tokio::task::spawn_blocking(move || local_etag(&buckets_root, &uri)).await;
        return etag.map_err(|error| ApiError::unavailable(&error));
    }

    let Some((_, key)) = split_uri(uri) else { return Ok(None) };
    let objects = buckets.list_objects(uri).await?;
    let object = objects.into_iter().find(|object| object.key == key);
    Ok(object.map(|object| object.etag.trim_matches('"').to_owned()))
}
