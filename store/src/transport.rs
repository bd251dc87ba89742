//! The HTTP transport for storage servers. A transfer has no time limit as long as it makes
//! progress.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientOptions};
use reqwest::Method;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

use crate::error::root_cause;

/// The connection timeout, long enough for a link that other transfers saturate.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request fails if nothing is sent or received for this long.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Upload progress is tracked in steps of this size.
const PROGRESS_STEP_BYTES: usize = 64 << 10;
/// Network buffers can hold up to this many bytes, whose progress this process cannot see. The
/// stall timeout therefore grows by one second for each `PROGRESS_STEP_BYTES` that may be buffered.
const MAX_BUFFERED_BYTES: usize = 16 << 20;

/// PEM certificates of the CAs to trust in addition to the system's.
#[derive(Clone, Debug, Default)]
pub(crate) struct CaBundle(pub(crate) Bytes);

/// The connections to a server.
#[derive(Debug)]
pub(crate) struct HttpTransport {
    client: HttpClient,
    /// A separate client for uploads, because `object_store`'s cannot distinguish a slow upload
    /// from a stalled one.
    uploader: OnceCell<reqwest::Client>,
    ca_bundle: CaBundle,
}

/// Returns the `object_store` client options for a server.
pub(crate) fn client_options(server: &str) -> ClientOptions {
    ClientOptions::new()
        .with_allow_http(server.starts_with("http://"))
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout_disabled()
        .with_read_timeout(IDLE_TIMEOUT)
}

impl HttpConnector for CaBundle {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let certificates = Certificate::from_pem_bundle(&self.0)?.into_iter();
        let options = certificates.fold(options.clone(), ClientOptions::with_root_certificate);
        let client = ReqwestConnector::default().connect(&options)?;
        let uploader = OnceCell::new();
        let ca_bundle = self.clone();
        Ok(HttpClient::new(HttpTransport { client, uploader, ca_bundle }))
    }
}

#[async_trait::async_trait]
impl HttpService for HttpTransport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = if request.method() == Method::PUT {
            let chunks = body_chunks(&request).await?;
            self.upload(request, chunks).await
        } else {
            self.client.execute(request).await
        };

        // Make certificate errors non-retryable. Otherwise, `object_store` would retry for 45
        // seconds and get the same certificate.
        response.map_err(|error| match root_cause(&error).contains("invalid peer certificate") {
            true => unknown_http_error(error),
            false => error,
        })
    }
}

/// Returns a request's body without copying it.
pub(crate) async fn body_chunks(request: &HttpRequest) -> Result<Vec<Bytes>, HttpError> {
    HttpResponseBody::new(request.body().clone()).bytes_stream().try_collect().await
}

impl HttpTransport {
    /// Creates a transport that sends everything through a preconfigured client.
    pub(crate) fn from_client(reqwest_client: reqwest::Client) -> HttpClient {
        let client = HttpClient::new(reqwest_client.clone());
        let uploader = OnceCell::new_with(Some(reqwest_client));
        HttpClient::new(Self { client, uploader, ca_bundle: CaBundle::default() })
    }

    async fn upload(
        &self,
        request: HttpRequest,
        chunks: Vec<Bytes>,
    ) -> Result<HttpResponse, HttpError> {
        let build = || async {
            let builder = reqwest::Client::builder().http1_only().user_agent("cohort");
            let certificates = reqwest::Certificate::from_pem_bundle(&self.ca_bundle.0)?;
            let builder = builder.tls_certs_merge(certificates);
            builder.connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(IDLE_TIMEOUT).build()
        };
        let client = self.uploader.get_or_try_init(build).await.map_err(unknown_http_error)?;

        let buffered_bytes = request.body().content_length().min(MAX_BUFFERED_BYTES);
        let stall_timeout =
            IDLE_TIMEOUT + Duration::from_secs((buffered_bytes / PROGRESS_STEP_BYTES) as u64);
        let steps = chunks.into_iter().flat_map(|chunk| {
            let starts = (0..chunk.len()).step_by(PROGRESS_STEP_BYTES);
            starts
                .map(move |start| chunk.slice(start..chunk.len().min(start + PROGRESS_STEP_BYTES)))
        });

        let (progress_sender, mut progress_receiver) = watch::channel(());
        // Keep the sender alive after the body ends, so that waiting for the response can also time
        // out.
        let progress_sender = Arc::new(progress_sender);
        let body_progress = progress_sender.clone();
        let steps = stream::iter(steps).map(move |step| {
            body_progress.send_replace(());
            Ok::<_, HttpError>(step)
        });

        let request_builder =
            client.put(request.uri().to_string()).headers(request.headers().clone());
        let exchange = async {
            let raw_response =
                request_builder.body(reqwest::Body::wrap_stream(steps)).send().await?;
            let status = raw_response.status();
            let headers = raw_response.headers().clone();
            let mut response = HttpResponse::new(raw_response.bytes().await?.into());
            (*response.status_mut(), *response.headers_mut()) = (status, headers);
            Ok::<_, reqwest::Error>(response)
        };

        let stall_detector =
            async { while timeout(stall_timeout, progress_receiver.changed()).await.is_ok() {} };
        tokio::select! {
            response = exchange => response.map_err(classify_error),
            () = stall_detector => {
                let problem = format!("the upload made no progress for {} s", stall_timeout.as_secs());
                Err(HttpError::new_boxed(HttpErrorKind::Timeout, problem.into()))
            }
        }
    }
}

/// Converts a `reqwest` error. The kind determines whether `object_store` retries.
fn classify_error(error: reqwest::Error) -> HttpError {
    let kind = match (error.is_connect(), error.is_timeout()) {
        (true, _) => HttpErrorKind::Connect,
        (false, true) => HttpErrorKind::Timeout,
        (false, false) => HttpErrorKind::Request,
    };
    HttpError::new(kind, error.without_url())
}

/// Wraps an error so that `object_store` does not retry a request that may have taken effect.
pub(crate) fn unknown_http_error(
    error: impl std::error::Error + Send + Sync + 'static,
) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}
