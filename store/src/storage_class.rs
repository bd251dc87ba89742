//! Moves objects in an S3 store to another storage class. Each object is copied onto itself, so its
//! key and content are unchanged.

use api::config::StoreSection;
use object_store::Error;
use object_store::client::{HttpRequest, HttpRequestBody};

use crate::channels::bucket::{BucketReader, url_encode};
use crate::error::{ErrorContext, StoreError, xml_element_text};
use crate::s3::{self, BucketConnection};
use crate::store::with_retries;

/// AWS bills a smaller object in the cheaper classes as if it had this size.
const MIN_BILLED_BYTES: u64 = 128 << 10;
/// The largest object that a single request can copy.
const MAX_COPY_BYTES: u64 = 5 << 30;

/// Moves the objects under `folder` to `class`. Returns how many were skipped for being too large.
pub async fn move_to_storage_class(
    config: &StoreSection,
    folder: &str,
    class: &str,
) -> Result<usize, StoreError> {
    let Some(path) = config.uri.strip_prefix("s3://") else {
        let problem = "only S3 has storage classes".into();
        return Err(StoreError::Uri { uri: config.uri.clone(), problem });
    };
    let (bucket, root) = path.split_once('/').unwrap_or((path, ""));
    let prefix = format!("{}/{folder}/", root.trim_matches('/'));
    let objects = BucketReader::open(config, bucket)?.list(prefix.trim_start_matches('/')).await?;

    let connection = s3::connect_s3(config, bucket)?;
    for object in
        objects.iter().filter(|it| (MIN_BILLED_BYTES..=MAX_COPY_BYTES).contains(&it.bytes))
    {
        let key = object.key.as_str();
        let to_store_error = |source| {
            let context = ErrorContext { location: &connection.location, operation: "move", key };
            context.convert_error(Error::Generic { store: "S3", source })
        };
        with_retries(|| async {
            copy_in_place(&connection, bucket, key, class).await.map_err(to_store_error)
        })
        .await?;
    }

    Ok(objects.iter().filter(|object| object.bytes > MAX_COPY_BYTES).count())
}

async fn copy_in_place(
    connection: &BucketConnection,
    bucket: &str,
    key: &str,
    class: &str,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let key = url_encode(key);
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.method_mut() = "PUT".parse()?;
    *request.uri_mut() = format!("{}/{key}", connection.url).parse()?;
    request.headers_mut().insert("content-length", "0".parse()?);
    request.headers_mut().insert("x-amz-copy-source", format!("/{bucket}/{key}").parse()?);
    request.headers_mut().insert("x-amz-storage-class", class.parse()?);

    let response = connection.client.execute(request).await?;
    let status = response.status();
    let body = response.into_body().bytes().await?;
    let text = String::from_utf8_lossy(&body);

    // A copy that fails after it has started still has status 200.
    match status.is_success() && xml_element_text(&text, "Code").is_none() {
        true => Ok(()),
        false => Err(format!("Server returned non-2xx status code: {status}: {text}").into()),
    }
}
