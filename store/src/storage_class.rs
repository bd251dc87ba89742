//! Moves objects of a store in S3 to another storage class. S3 copies each onto itself, so keys and bytes stay the same.

use api::config::StoreSection;
use object_store::Error;
use object_store::client::{HttpRequest, HttpRequestBody};

use crate::channels::bucket::{Bucket, encode};
use crate::error::{Attempt, StoreError, element};
use crate::s3::{self, Access};
use crate::store::with_retries;

/// AWS bills a smaller object in the cheaper classes as if it had this size.
const BYTES_MIN: u64 = 128 << 10;
/// The largest object that one request copies.
const BYTES_MAX: u64 = 5 << 30;

/// Moves the objects below a folder of the store. Returns how many stay because they are too large.
pub async fn move_to_class(
    section: &StoreSection,
    folder: &str,
    class: &str,
) -> Result<usize, StoreError> {
    let Some(rest) = section.uri.strip_prefix("s3://") else {
        let problem = "only S3 has storage classes".into();
        return Err(StoreError::Uri { uri: section.uri.clone(), problem });
    };
    let (bucket, root) = rest.split_once('/').unwrap_or((rest, ""));
    let prefix = format!("{}/{folder}/", root.trim_matches('/'));
    let objects = Bucket::open(section, bucket)?.list(prefix.trim_start_matches('/')).await?;
    let access = s3::signed(section, bucket)?;
    for object in objects.iter().filter(|it| (BYTES_MIN..=BYTES_MAX).contains(&it.bytes)) {
        let key = object.key.as_str();
        let failed = |source| {
            let attempt = Attempt { place: &access.place, operation: "move", key };
            attempt.failed(Error::Generic { store: "S3", source })
        };
        with_retries(|| async { copy(&access, bucket, key, class).await.map_err(failed) }).await?;
    }
    Ok(objects.iter().filter(|object| object.bytes > BYTES_MAX).count())
}

async fn copy(
    access: &Access,
    bucket: &str,
    key: &str,
    class: &str,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let (key, mut request) = (encode(key), HttpRequest::new(HttpRequestBody::empty()));
    *request.method_mut() = "PUT".parse()?;
    *request.uri_mut() = format!("{}/{key}", access.url).parse()?;
    request.headers_mut().insert("content-length", "0".parse()?);
    request.headers_mut().insert("x-amz-copy-source", format!("/{bucket}/{key}").parse()?);
    request.headers_mut().insert("x-amz-storage-class", class.parse()?);
    let answer = access.client.execute(request).await?;
    let status = answer.status();
    let body = answer.into_body().bytes().await?;
    let text = String::from_utf8_lossy(&body);
    // A copy that fails after it has begun has the status 200.
    match status.is_success() && element(&text, "Code").is_none() {
        true => Ok(()),
        false => Err(format!("Server returned non-2xx status code: {status}: {text}").into()),
    }
}
