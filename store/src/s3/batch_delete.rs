//! An S3 store that deletes up to 1,000 objects per request, falling back to single deletes if the
//! server cannot.

use std::fmt;

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, RetryConfig,
};

/// The limit of `DeleteObjects`.
const MAX_KEYS_PER_BATCH: usize = 1_000;
/// Kept low, because `object_store` also retries requests that the server does not implement.
const MAX_BATCH_RETRIES: usize = 2;

/// Wraps an S3 bucket to batch its deletions.
#[derive(Clone, Debug)]
pub(super) struct BatchDeleteStore {
    /// Deletes with one request per object, which every server supports.
    inner: AmazonS3,
    batch_client: AmazonS3,
}

impl BatchDeleteStore {
    /// Builds the store. Without `allow_batches`, it never sends `DeleteObjects`.
    pub(super) fn build(builder: AmazonS3Builder, allow_batches: bool) -> Result<Self> {
        let retry = RetryConfig { max_retries: MAX_BATCH_RETRIES, ..super::retry_config() };
        let inner = builder.clone().with_disable_bulk_delete(true).build()?;
        let batch_client = match allow_batches {
            true => builder.with_retry(retry).build()?,
            false => inner.clone(),
        };
        Ok(Self { inner, batch_client })
    }

    /// Deletes `paths` and yields the results in the same order.
    async fn delete_batch(self, paths: Vec<Path>) -> BoxStream<'static, Result<Path>> {
        // A server may trim whitespace around the keys in a batch's XML, and would then delete the
        // wrong object. Delete such keys one by one.
        let has_outer_whitespace = paths.iter().any(|path| path.as_ref().trim() != path.as_ref());
        let path_stream = || stream::iter(paths.clone()).map(Ok).boxed();

        if paths.len() > 1 && !has_outer_whitespace {
            match self.batch_client.delete_stream(path_stream()).try_collect::<Vec<Path>>().await {
                Ok(_) => return path_stream(),
                // Single requests will either succeed or produce a clearer error.
                Err(_) => tracing::debug!("cannot delete objects in a batch: deleting each one"),
            }
        }

        self.inner.delete_stream(path_stream())
    }
}

impl fmt::Display for BatchDeleteStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.inner)
    }
}

#[async_trait]
impl ObjectStore for BatchDeleteStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.inner.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let batches = locations.try_chunks(MAX_KEYS_PER_BATCH).map_err(|error| error.1);
        let delete = move |paths: Vec<Path>| {
            let deletion = bucket.clone().delete_batch(paths);
            async move { Ok::<_, object_store::Error>(deletion.await) }
        };
        batches.and_then(delete).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.inner.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use api::lock;
    use object_store::ClientOptions;
    use object_store::client::{
        HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
    };
    use reqwest::{Method, StatusCode};

    use super::*;
    use crate::{Store, StoreKey};

    /// A mock S3 server that records the request methods.
    #[derive(Clone, Debug)]
    struct MockServer {
        /// The response to `DeleteObjects`.
        batch_response: (StatusCode, &'static str),
        request_methods: Arc<Mutex<Vec<Method>>>,
    }

    #[async_trait]
    impl HttpService for MockServer {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            lock(&self.request_methods).push(request.method().clone());
            let is_batch = request.method() == Method::POST;
            let (status, text) =
                if is_batch { self.batch_response } else { (StatusCode::NO_CONTENT, "") };
            let mut response = HttpResponse::new(bytes::Bytes::from(text).into());
            *response.status_mut() = status;
            Ok(response)
        }
    }

    impl HttpConnector for MockServer {
        fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
            Ok(HttpClient::new(self.clone()))
        }
    }

    #[tokio::test]
    async fn objects_are_deleted_in_batches_or_else_one_by_one() {
        let success_body =
            "<DeleteResult><Deleted><Key>jobs/a/logs/0</Key></Deleted></DeleteResult>";
        let failure_body = "<DeleteResult><Error><Key>jobs/a/logs/1</Key><Code>AccessDenied</Code>\
                      <Message>no</Message></Error></DeleteResult>";
        let supported = (StatusCode::OK, success_body);
        let unsupported = (StatusCode::METHOD_NOT_ALLOWED, "");

        // `expected` is the number of batch requests and of single requests.
        for (batch_response, count, key_suffix, is_encrypted, expected) in [
            (supported, 2_500, "", false, [3, 0]),
            // An encrypted store deletes both the plain and the encrypted name of each log.
            (supported, 1_000, "", true, [2, 0]),
            (supported, 1, "", false, [0, 1]),
            (supported, 0, "", false, [0, 0]),
            (supported, 3, " ", false, [0, 3]),
            (unsupported, 3, "", false, [1, 3]),
            ((StatusCode::OK, failure_body), 3, "", false, [1, 3]),
        ] {
            let server = MockServer { batch_response, request_methods: Arc::default() };
            let builder = AmazonS3Builder::new()
                .with_bucket_name("b")
                .with_endpoint("http://127.0.0.1:1")
                .with_access_key_id("test")
                .with_secret_access_key("test")
                .with_http_connector(server.clone());
            let bucket = BatchDeleteStore::build(builder, true).expect("a bucket");
            let mut store = Store::with_inner(Arc::new(bucket), "b");
            if is_encrypted {
                store = store.with_encryption(&StoreKey::from_bytes([1; 32]));
            }

            let keys = (0..count).map(|number| format!("jobs/a/logs/{number}{key_suffix}"));
            store.delete_all(keys.collect()).await.expect("deleted");

            let request_methods = lock(&server.request_methods);
            let request_counts = [Method::POST, Method::DELETE]
                .map(|method| request_methods.iter().filter(|it| **it == method).count());
            assert_eq!(request_counts, expected, "{count} objects, {batch_response:?}");
        }
    }
}
