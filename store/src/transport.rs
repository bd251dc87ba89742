//! Sends requests to the server of a store. A transfer may take any time as long as it makes progress.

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

/// Time to connect, also while other transfers fill the link.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request fails if nothing is sent or received for so long.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The progress of an upload is noticed in steps of this size.
const STEP_BYTES: usize = 64 << 10;
/// Buffers on the way hide the progress of so many bytes. They get a second for each step.
const BUFFERED_BYTES_MAX: usize = 16 << 20;

/// The certificate authorities that are trusted besides those of the system, as PEM.
#[derive(Clone, Debug, Default)]
pub(crate) struct Authorities(pub(crate) Bytes);

/// The connections to a server.
#[derive(Debug)]
pub(crate) struct Transport {
    client: HttpClient,
    /// The library's client cannot tell a slow upload from one that hangs.
    uploader: OnceCell<reqwest::Client>,
    authorities: Authorities,
}

/// The library's settings for a server.
pub(crate) fn options(server: &str) -> ClientOptions {
    ClientOptions::new()
        .with_allow_http(server.starts_with("http://"))
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout_disabled()
        .with_read_timeout(SILENCE_MAX)
}

impl HttpConnector for Authorities {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let trusted = Certificate::from_pem_bundle(&self.0)?.into_iter();
        let options = trusted.fold(options.clone(), ClientOptions::with_root_certificate);
        let client = ReqwestConnector::default().connect(&options)?;
        let (uploader, authorities) = (OnceCell::new(), self.clone());
        Ok(HttpClient::new(Transport { client, uploader, authorities }))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answer = if request.method() == Method::PUT {
            let pieces = pieces_of(&request).await?;
            self.upload(request, pieces).await
        } else {
            self.client.execute(request).await
        };
        // The library would try again for 45 seconds, and get the same certificate.
        answer.map_err(|error| match root_cause(&error).contains("invalid peer certificate") {
            true => unknown(error),
            false => error,
        })
    }
}

/// The body of a request, without copying it.
pub(crate) async fn pieces_of(request: &HttpRequest) -> Result<Vec<Bytes>, HttpError> {
    HttpResponseBody::new(request.body().clone()).bytes_stream().try_collect().await
}

impl Transport {
    /// Sends everything with a client that is set up already.
    pub(crate) fn through(own: reqwest::Client) -> HttpClient {
        let (client, uploader) = (HttpClient::new(own.clone()), OnceCell::new_with(Some(own)));
        HttpClient::new(Self { client, uploader, authorities: Authorities::default() })
    }

    async fn upload(
        &self,
        request: HttpRequest,
        pieces: Vec<Bytes>,
    ) -> Result<HttpResponse, HttpError> {
        let build = || async {
            let builder = reqwest::Client::builder().http1_only().user_agent("cohort");
            let trusted = reqwest::Certificate::from_pem_bundle(&self.authorities.0)?;
            let builder = builder.tls_certs_merge(trusted);
            builder.connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(SILENCE_MAX).build()
        };
        let client = self.uploader.get_or_try_init(build).await.map_err(unknown)?;
        let buffered = request.body().content_length().min(BUFFERED_BYTES_MAX);
        let patience = SILENCE_MAX + Duration::from_secs((buffered / STEP_BYTES) as u64);
        let steps = pieces.into_iter().flat_map(|piece| {
            let starts = (0..piece.len()).step_by(STEP_BYTES);
            starts.map(move |start| piece.slice(start..piece.len().min(start + STEP_BYTES)))
        });
        let (progress, mut watched) = watch::channel(());
        // It outlives the body, so that the wait for the answer is timed, too.
        let progress = Arc::new(progress);
        let told = progress.clone();
        let steps = stream::iter(steps).map(move |step| {
            told.send_replace(());
            Ok::<_, HttpError>(step)
        });
        let sent = client.put(request.uri().to_string()).headers(request.headers().clone());
        let exchange = async {
            let found = sent.body(reqwest::Body::wrap_stream(steps)).send().await?;
            let (status, headers) = (found.status(), found.headers().clone());
            let mut answer = HttpResponse::new(found.bytes().await?.into());
            (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
            Ok::<_, reqwest::Error>(answer)
        };
        let stalled = async { while timeout(patience, watched.changed()).await.is_ok() {} };
        tokio::select! {
            answer = exchange => answer.map_err(failed),
            () = stalled => {
                let problem = format!("the upload made no progress for {} s", patience.as_secs());
                Err(HttpError::new_boxed(HttpErrorKind::Timeout, problem.into()))
            }
        }
    }
}

/// The kind tells the library whether to repeat the request.
fn failed(error: reqwest::Error) -> HttpError {
    let kind = match (error.is_connect(), error.is_timeout()) {
        (true, _) => HttpErrorKind::Connect,
        (false, true) => HttpErrorKind::Timeout,
        (false, false) => HttpErrorKind::Request,
    };
    HttpError::new(kind, error.without_url())
}

/// An error after which the library does not repeat a request that may have had an effect.
pub(crate) fn unknown(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}
