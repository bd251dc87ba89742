//! A store wrapper that injects a realistic failure or a process crash at a chosen call. It also
//! counts the bytes read, and can hold back writes.

use std::fmt;
use std::io::{Error as IoError, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, Result, UploadPart,
};
use store::Store;
use tokio::sync::Semaphore;

/// How a call fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum InjectedFailure {
    /// The call succeeds.
    None,
    /// The call takes effect, but its response is lost.
    TimeOut,
    /// 503: try again later.
    SlowDown,
    /// A read returns only half of its bytes. Writes are unaffected.
    Truncated,
    /// The credentials have expired.
    Expired,
    /// The disk fills up, leaving half of the data in a staging file.
    DiskFull,
    /// The process aborts before the call, halfway through it, or just before its response.
    Crash(CrashPoint),
    /// Creating an object replaces an existing one.
    CreateReplaces,
    /// Creating an object first checks whether it exists, and writes later.
    CreateIsNotAtomic,
    /// The store does not support put-if-absent.
    CreateUnsupported,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CrashPoint {
    Before,
    Halfway,
    After,
}

/// Which calls fail, and how.
#[derive(Clone, Debug)]
pub struct FailurePlan {
    pub failure: InjectedFailure,
    /// The zero-based index of the first call that fails.
    pub failing_call: usize,
    /// Whether all later calls fail too.
    pub is_persistent: bool,
    /// If set, each write waits for a permit and consumes it.
    pub permits: Option<Arc<Semaphore>>,
    calls: Arc<AtomicUsize>,
    bytes_read: Arc<AtomicU64>,
}

impl FailurePlan {
    pub fn new(failure: InjectedFailure, failing_call: usize, is_persistent: bool) -> Self {
        let calls = Arc::default();
        let bytes_read = Arc::default();
        Self { failure, failing_call, is_persistent, permits: None, calls, bytes_read }
    }

    /// Wraps `inner` in a store that follows this plan.
    pub fn wrap_store(&self, inner: Arc<dyn ObjectStore>) -> Store {
        let failing_store = FailingStore { inner, plan: self.clone() };
        Store::with_inner(Arc::new(failing_store), "a store for tests")
    }

    /// Returns the number of calls made so far.
    pub fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }

    /// Returns the number of bytes read, and resets the count.
    pub fn take_bytes_read(&self) -> u64 {
        self.bytes_read.swap(0, Ordering::SeqCst)
    }

    /// Counts a call, and returns the failure to inject into it, if any.
    fn next_failure(&self) -> Option<InjectedFailure> {
        let call = self.calls.fetch_add(1, Ordering::SeqCst);
        (call == self.failing_call || self.is_persistent && call > self.failing_call)
            .then_some(self.failure)
    }

    /// Runs `operation`, or fails as planned. `partial_write` runs if the failure happens halfway.
    async fn intercept<T>(
        &self,
        operation: impl Future<Output = Result<T>>,
        partial_write: impl Future<Output = ()>,
    ) -> Result<T> {
        run_with_failure(self.next_failure(), operation, partial_write).await
    }
}

async fn run_with_failure<T>(
    failure: Option<InjectedFailure>,
    operation: impl Future<Output = Result<T>>,
    partial_write: impl Future<Output = ()>,
) -> Result<T> {
    match failure {
        Some(InjectedFailure::TimeOut) => {
            let _ = operation.await;
            Err(io_error(ErrorKind::TimedOut))
        }
        Some(InjectedFailure::SlowDown) => Err(s3_error("503 Service Unavailable", "SlowDown")),
        Some(InjectedFailure::Expired) => Err(s3_error("400 Bad Request", "ExpiredToken")),
        Some(InjectedFailure::DiskFull) => {
            partial_write.await;
            Err(io_error(ErrorKind::StorageFull))
        }
        Some(InjectedFailure::Crash(moment)) => {
            match moment {
                CrashPoint::Before => {}
                CrashPoint::Halfway => partial_write.await,
                CrashPoint::After => drop(operation.await),
            }
            std::process::abort()
        }
        _ => operation.await,
    }
}

fn io_error(kind: ErrorKind) -> Error {
    Error::Generic { store: "failing", source: Box::new(IoError::from(kind)) }
}

/// Builds the error that `object_store` returns for an S3 error response.
fn s3_error(status: &str, code: &str) -> Error {
    let message = format!(
        "Server returned non-2xx status code: {status}: <Error><Code>{code}</Code></Error>"
    );
    Error::Generic { store: "failing", source: message.into() }
}

#[derive(Debug)]
struct FailingStore {
    inner: Arc<dyn ObjectStore>,
    plan: FailurePlan,
}

impl FailingStore {
    /// Writes half of an object under another name, as an interrupted write does.
    async fn write_partial(&self, location: &Path, payload: &PutPayload) {
        let bytes: Vec<u8> = payload.iter().flatten().copied().collect();
        let first_half = bytes[..bytes.len() / 2].to_vec();
        let _ = self.inner.put(&Path::from(format!("{location}.half")), first_half.into()).await;
    }
}

impl fmt::Display for FailingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a store that fails")
    }
}

#[async_trait]
impl ObjectStore for FailingStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        mut options: PutOptions,
    ) -> Result<PutResult> {
        if let Some(permits) = &self.plan.permits {
            permits.acquire().await.expect("never closed").forget();
        }

        let should_overwrite = match self.plan.failure {
            _ if options.mode != PutMode::Create => false,
            InjectedFailure::CreateReplaces => true,
            InjectedFailure::CreateIsNotAtomic => {
                let exists = self.inner.head(location).await.is_ok();
                tokio::task::yield_now().await;
                !exists
            }
            InjectedFailure::CreateUnsupported => {
                let operation = "create".into();
                let implementer = "the test".into();
                return Err(Error::NotImplemented { operation, implementer });
            }
            _ => false,
        };
        if should_overwrite {
            options.mode = PutMode::Overwrite;
        }

        let put_future = self.inner.put_opts(location, payload.clone(), options);
        self.plan.intercept(put_future, self.write_partial(location, &payload)).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let operation = self.inner.put_multipart_opts(location, options);
        let inner = self.plan.intercept(operation, async {}).await?;
        Ok(Box::new(FailingUpload { inner, plan: self.plan.clone() }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let failure = self.plan.next_failure();
        let is_head = options.head;
        let response =
            run_with_failure(failure, self.inner.get_opts(location, options), async {}).await?;
        if is_head {
            return Ok(response);
        }

        self.plan.bytes_read.fetch_add(response.range.end - response.range.start, Ordering::SeqCst);
        if failure != Some(InjectedFailure::Truncated) {
            return Ok(response);
        }

        let meta = response.meta.clone();
        let range = response.range.clone();
        let attributes = response.attributes.clone();
        let extensions = response.extensions.clone();
        let bytes = response.bytes().await?;
        let first_half = bytes.slice(..bytes.len() / 2);
        let payload = GetResultPayload::Stream(futures::stream::iter([Ok(first_half)]).boxed());
        Ok(GetResult { payload, meta, range, attributes, extensions })
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let inner = self.inner.clone();
        let plan = self.plan.clone();
        let delete = move |location: Path| {
            let inner = inner.clone();
            let plan = plan.clone();
            async move { plan.intercept(inner.delete(&location), async {}).await.map(|()| location) }
        };
        locations.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let inner = self.inner.clone();
        let plan = self.plan.clone();
        let prefix = prefix.cloned();
        // In these tests, a whole listing counts as one call.
        let list_future = async move {
            let listing = inner.list(prefix.as_ref()).try_collect::<Vec<_>>();
            let objects = plan.intercept(listing, async {}).await?;
            Ok::<_, Error>(futures::stream::iter(objects.into_iter().map(Ok)))
        };
        futures::stream::once(list_future).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.plan.intercept(self.inner.list_with_delimiter(prefix), async {}).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.plan.intercept(self.inner.copy_opts(from, to, options), async {}).await
    }
}

#[derive(Debug)]
struct FailingUpload {
    inner: Box<dyn MultipartUpload>,
    plan: FailurePlan,
}

#[async_trait]
impl MultipartUpload for FailingUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let plan = self.plan.clone();
        let part = self.inner.put_part(data);
        Box::pin(async move { plan.intercept(part, async {}).await })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        let plan = self.plan.clone();
        plan.intercept(self.inner.complete(), async {}).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.inner.abort().await
    }
}
