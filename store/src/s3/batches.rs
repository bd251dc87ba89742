//! A bucket of S3 that deletes up to 1,000 objects with one request, if its server can do that.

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
const KEYS_MAX: usize = 1_000;
/// Few, because the library also repeats a request that the server does not implement.
const BATCH_RETRIES_MAX: usize = 2;

/// The bucket.
#[derive(Clone, Debug)]
pub(super) struct Batches {
    /// It sends one request for each object, which every server supports.
    single: AmazonS3,
    batched: AmazonS3,
}

impl Batches {
    /// With `is_possible` false, it never sends `DeleteObjects`.
    pub(super) fn build(builder: AmazonS3Builder, is_possible: bool) -> Result<Self> {
        let retry = RetryConfig { max_retries: BATCH_RETRIES_MAX, ..super::retries() };
        let single = builder.clone().with_disable_bulk_delete(true).build()?;
        let batched = match is_possible {
            true => builder.with_retry(retry).build()?,
            false => single.clone(),
        };
        Ok(Self { single, batched })
    }

    /// The results are in the order of the paths.
    async fn delete_batch(self, paths: Vec<Path>) -> BoxStream<'static, Result<Path>> {
        // A server may trim the keys in XML, and would then delete another object.
        let has_spaces = paths.iter().any(|path| path.as_ref().trim() != path.as_ref());
        let all = || stream::iter(paths.clone()).map(Ok).boxed();
        if paths.len() > 1 && !has_spaces {
            match self.batched.delete_stream(all()).try_collect::<Vec<Path>>().await {
                Ok(_) => return all(),
                // Single requests either work, or have a better reason.
                Err(_) => tracing::debug!("cannot delete objects in a batch: deleting each one"),
            }
        }
        self.single.delete_stream(all())
    }
}

impl fmt::Display for Batches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.single)
    }
}

#[async_trait]
impl ObjectStore for Batches {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.single.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.single.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.single.get_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let batches = locations.try_chunks(KEYS_MAX).map_err(|error| error.1);
        let delete = move |paths: Vec<Path>| {
            let deleting = bucket.clone().delete_batch(paths);
            async move { Ok::<_, object_store::Error>(deleting.await) }
        };
        batches.and_then(delete).try_flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.single.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.single.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.single.copy_opts(from, to, options).await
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

    /// Answers in place of a server, and notes the methods of the requests.
    #[derive(Clone, Debug)]
    struct Server {
        /// The answer to `DeleteObjects`.
        answer: (StatusCode, &'static str),
        seen: Arc<Mutex<Vec<Method>>>,
    }

    #[async_trait]
    impl HttpService for Server {
        async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
            lock(&self.seen).push(request.method().clone());
            let is_batch = request.method() == Method::POST;
            let (status, text) = if is_batch { self.answer } else { (StatusCode::NO_CONTENT, "") };
            let mut answer = HttpResponse::new(bytes::Bytes::from(text).into());
            *answer.status_mut() = status;
            Ok(answer)
        }
    }

    impl HttpConnector for Server {
        fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
            Ok(HttpClient::new(self.clone()))
        }
    }

    #[tokio::test]
    async fn objects_are_deleted_in_batches_or_else_one_by_one() {
        let deleted = "<DeleteResult><Deleted><Key>jobs/a/logs/0</Key></Deleted></DeleteResult>";
        let failed = "<DeleteResult><Error><Key>jobs/a/logs/1</Key><Code>AccessDenied</Code>\
                      <Message>no</Message></Error></DeleteResult>";
        let (works, lacks) = ((StatusCode::OK, deleted), (StatusCode::METHOD_NOT_ALLOWED, ""));
        // With the numbers of batches and of single requests.
        for (answer, count, end, is_encrypted, expected) in [
            (works, 2_500, "", false, [3, 0]),
            (works, 1_000, "", true, [2, 0]),
            (works, 1, "", false, [0, 1]),
            (works, 0, "", false, [0, 0]),
            (works, 3, " ", false, [0, 3]),
            (lacks, 3, "", false, [1, 3]),
            ((StatusCode::OK, failed), 3, "", false, [1, 3]),
        ] {
            let server = Server { answer, seen: Arc::default() };
            let builder = AmazonS3Builder::new()
                .with_bucket_name("b")
                .with_endpoint("http://127.0.0.1:1")
                .with_access_key_id("test")
                .with_secret_access_key("test")
                .with_http_connector(server.clone());
            let bucket = Batches::build(builder, true).expect("a bucket");
            let mut store = Store::with_inner(Arc::new(bucket), "b");
            if is_encrypted {
                store = store.encrypted(&StoreKey::from_bytes([1; 32]));
            }
            let keys = (0..count).map(|number| format!("jobs/a/logs/{number}{end}"));
            store.delete_all(keys.collect()).await.expect("deleted");
            let seen = lock(&server.seen);
            let found = [Method::POST, Method::DELETE]
                .map(|method| seen.iter().filter(|it| **it == method).count());
            assert_eq!(found, expected, "{count} objects, {answer:?}");
        }
    }
}
