//! Sends the requests for a bucket: signs them, follows the bucket to its region, and replaces keys
//! that have expired. A transfer may take any time as long as it makes progress.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpResponseBody, HttpService, ReqwestConnector,
};
use percent_encoding::percent_decode_str;
use reqwest::{Method, StatusCode};
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, timeout};

use super::credentials::Keys;
use super::{RETRY_TIMEOUT, aws_server};
use crate::error::element;

/// Time to connect, also while other transfers fill the link.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request fails if nothing is sent or received for so long.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(90);
/// The progress of an upload is noticed in steps of this size.
const STEP_BYTES: usize = 64 << 10;
/// Buffers on the way hide the progress of so many bytes. They get a second for each step.
const BUFFERED_BYTES_MAX: usize = 16 << 20;
/// How often one request is sent: to another region, with other keys, or as a part that broke off.
const SENDS_MAX: usize = 6;
/// Error codes for keys that others may have replaced.
const STALE_CODES: [&str; 5] = [
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// The connection to a bucket.
pub(super) struct Link {
    keys: Keys,
    /// The server as it is configured. The addresses of all requests begin with it.
    server: String,
    bucket: String,
    /// Where the bucket is, as far as it is known.
    region: Mutex<String>,
    client: HttpClient,
    /// The library's client cannot tell a slow upload from one that hangs.
    uploader: OnceCell<reqwest::Client>,
    is_to_coordinator: bool,
}

/// Gives a link to the library in place of its own client.
#[derive(Debug)]
pub(super) struct Connected(pub(super) HttpClient);

/// The beginning of a listing.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    #[serde(default)]
    contents: Vec<Listed>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    key: String,
}

impl HttpConnector for Connected {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({}/{})", self.server, self.bucket)
    }
}

#[async_trait::async_trait]
impl HttpService for Link {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_part = request.method() == Method::PUT
            && request.uri().query().is_some_and(|query| query.contains("partNumber="));
        let (mut sends, mut has_new_keys) = (0, false);
        loop {
            sends += 1;
            let (keys, region, begun) =
                (self.keys.get().await?, lock(&self.region).clone(), Instant::now());
            let sent = self.send(request.clone(), &keys, &region).await;
            if sends == SENDS_MAX {
                return sent;
            }
            // After this time the library would give up, and all parts would be sent again.
            let is_repeated = is_part && begun.elapsed() > RETRY_TIMEOUT;
            let (head, body) = match sent {
                Err(error) if is_repeated && error.kind() != HttpErrorKind::Timeout => continue,
                Ok(answer) if is_repeated && answer.status().is_server_error() => continue,
                Ok(answer) if matches!(answer.status().as_u16(), 301 | 307 | 400 | 403) => {
                    answer.into_parts()
                }
                sent => return sent,
            };
            let body = body.bytes().await?;
            let text = String::from_utf8_lossy(&body);
            if self.is_to_coordinator && head.status == StatusCode::FORBIDDEN {
                return Err(unknown(super::coordinator::denied(&text)));
            }
            let mut answer = HttpResponse::from_parts(head, body.clone().into());
            let (status, code) = (answer.status(), element(&text, "Code"));
            let mut moved = region_in(&answer).or(element(&text, "Region").map(str::to_owned));
            if moved.is_none() && code.is_none() && status != StatusCode::FORBIDDEN {
                let asked = self.ask(Method::HEAD, "", &keys, &region).await;
                moved = asked.as_ref().and_then(region_in);
            }
            if let Some(moved) = moved.filter(|moved| *moved != region) {
                *lock(&self.region) = moved;
                continue;
            }
            if status == StatusCode::FORBIDDEN
                && code.is_none_or(|code| code == "AccessDenied")
                && self.is_absent(&request, &keys, &region).await == Some(true)
            {
                *answer.status_mut() = StatusCode::NOT_FOUND;
                return Ok(answer);
            }
            // The answer to HEAD has no code.
            let may_be_stale = code.is_none_or(|code| STALE_CODES.contains(&code));
            if may_be_stale && !has_new_keys && self.keys.replace(&keys).await? {
                has_new_keys = true;
                continue;
            }
            return Ok(answer);
        }
    }
}

impl Link {
    pub(super) fn client(
        keys: Keys,
        server: &str,
        bucket: &str,
        region: &str,
        to_coordinator: Option<reqwest::Client>,
    ) -> object_store::Result<HttpClient> {
        let options = ClientOptions::new()
            .with_allow_http(server.starts_with("http://"))
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_timeout_disabled()
            .with_read_timeout(SILENCE_MAX);
        Ok(HttpClient::new(Self {
            keys,
            server: server.to_owned(),
            bucket: bucket.to_owned(),
            region: Mutex::new(region.to_owned()),
            client: match to_coordinator.clone() {
                Some(own) => HttpClient::new(own),
                None => ReqwestConnector::default().connect(&options)?,
            },
            is_to_coordinator: to_coordinator.is_some(),
            uploader: OnceCell::new_with(to_coordinator),
        }))
    }

    /// Whether the object that a request reads does not exist. S3 answers 403 instead of 404 to
    /// callers who may list only a prefix.
    async fn is_absent(
        &self,
        request: &HttpRequest,
        keys: &AwsCredential,
        region: &str,
    ) -> Option<bool> {
        let address = request.uri().to_string();
        let key = address.strip_prefix(&format!("{}/{}/", self.server, self.bucket))?;
        if !request.method().is_safe() || key.contains('?') {
            return None;
        }
        let query = format!("?list-type=2&max-keys=1&prefix={key}");
        let answer = self.ask(Method::GET, &query, keys, region).await;
        let body = answer.filter(|it| it.status().is_success())?.into_body().bytes().await.ok()?;
        let listing: Listing = quick_xml::de::from_reader(&*body).ok()?;
        let key = percent_decode_str(key).decode_utf8_lossy();
        Some(listing.contents.iter().all(|listed| listed.key.trim() != key.trim()))
    }

    /// A request about the bucket itself.
    async fn ask(
        &self,
        method: Method,
        query: &str,
        keys: &AwsCredential,
        region: &str,
    ) -> Option<HttpResponse> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method;
        *request.uri_mut() = format!("{}/{}{query}", self.server, self.bucket).parse().ok()?;
        self.send(request, keys, region).await.ok()
    }

    async fn send(
        &self,
        mut request: HttpRequest,
        keys: &AwsCredential,
        region: &str,
    ) -> Result<HttpResponse, HttpError> {
        let address = in_region(&request.uri().to_string(), &self.server, region);
        *request.uri_mut() = address.parse().map_err(unknown)?;
        let body = HttpResponseBody::new(request.body().clone());
        let pieces: Vec<Bytes> = body.bytes_stream().try_collect().await?;
        let mut digest = Context::new(&SHA256);
        pieces.iter().for_each(|piece| digest.update(piece));
        AwsAuthorizer::new(keys, "s3", region)
            .try_authorize(&mut request, Some(digest.finish().as_ref()))
            .map_err(unknown)?;
        match request.method() == Method::PUT {
            true => self.upload(request, pieces).await,
            false => self.client.execute(request).await,
        }
    }

    async fn upload(
        &self,
        request: HttpRequest,
        pieces: Vec<Bytes>,
    ) -> Result<HttpResponse, HttpError> {
        let build = || async {
            let builder = reqwest::Client::builder().http1_only().user_agent("cohort");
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

/// The region that an answer names.
fn region_in(answer: &HttpResponse) -> Option<String> {
    let region = answer.headers().get("x-amz-bucket-region")?.to_str().ok()?;
    crate::error::is_word(region).then(|| region.to_owned())
}

/// An address in a region. AWS has a host for each; other servers only want it in the signature.
fn in_region(address: &str, server: &str, region: &str) -> String {
    let named = server.strip_prefix("https://s3.").and_then(|rest| rest.split('.').next());
    let is_aws =
        server == "https://s3.amazonaws.com" || named.is_some_and(|it| server == aws_server(it));
    match address.strip_prefix(server).filter(|_| is_aws) {
        Some(rest) => format!("{}{rest}", aws_server(region)),
        None => address.to_owned(),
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

fn unknown(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_of_aws_depend_on_the_region() {
        let moved = |server: &str| in_region(&format!("{server}/b/k?x"), server, "eu-west-3");
        for aws in ["https://s3.us-east-1.amazonaws.com", "https://s3.amazonaws.com"] {
            assert_eq!(moved(aws), "https://s3.eu-west-3.amazonaws.com/b/k?x");
        }
        for other in
            ["https://s3.us-east-1.example.org", "https://s3.dualstack.us-east-1.amazonaws.com"]
        {
            assert_eq!(moved(other), format!("{other}/b/k?x"));
        }
    }
}
