//! Sends the requests for a bucket: signs them, follows the bucket to its region, and replaces keys
//! that have expired.

use std::fmt;
use std::sync::Mutex;

use api::lock;
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody,
    HttpResponse, HttpService,
};
use percent_encoding::percent_decode_str;
use reqwest::{Method, StatusCode};
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use tokio::time::Instant;

use super::credentials::Keys;
use super::{RETRY_TIMEOUT, Settings, aws_server};
use crate::error::element;
use crate::transport::{pieces_of, unknown};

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
    /// Whether the server wants the bucket in its host name.
    is_virtual: bool,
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
        settings: &Settings,
        client: HttpClient,
        is_to_coordinator: bool,
    ) -> HttpClient {
        HttpClient::new(Self {
            keys,
            server: server.to_owned(),
            bucket: bucket.to_owned(),
            region: Mutex::new(settings.region.clone()),
            client,
            is_virtual: settings.is_virtual,
            is_to_coordinator,
        })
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
        let moved = self.is_virtual.then(|| in_host(&address, &self.server, &self.bucket));
        *request.uri_mut() = moved.flatten().unwrap_or(address).parse().map_err(unknown)?;
        let pieces = pieces_of(&request).await?;
        let mut digest = Context::new(&SHA256);
        pieces.iter().for_each(|piece| digest.update(piece));
        AwsAuthorizer::new(keys, "s3", region)
            .try_authorize(&mut request, Some(digest.finish().as_ref()))
            .map_err(unknown)?;
        self.client.execute(request).await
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

/// The same address with the bucket in its host name. `None` if there can be no such host: the server has only an IP
/// address, or the bucket's name is not allowed in DNS or in the server's certificate.
fn in_host(address: &str, server: &str, bucket: &str) -> Option<String> {
    let (scheme, rest) = address.split_once("://")?;
    let (host, path) = rest.split_at(rest.find('/')?);
    // The server's own path stays.
    let server = reqwest::Url::parse(server).ok().filter(|url| url.domain().is_some())?;
    let folder = server.path().trim_end_matches('/');
    let rest = path.strip_prefix(folder)?.strip_prefix('/')?.strip_prefix(bucket)?;
    let is_label = |label: &str| {
        let is_plain = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        (1..=63).contains(&label.len()) && label.bytes().all(is_plain)
    };
    let fits = if scheme == "https" { is_label(bucket) } else { bucket.split('.').all(is_label) };
    let rest = rest.strip_prefix('/').unwrap_or(rest);
    fits.then(|| format!("{scheme}://{bucket}.{host}{folder}/{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_moves_into_the_host_name_if_it_can_be_one() {
        for (server, bucket, rest, expected) in [
            ("https://s3.lan:9000", "b", "/b/k?x", Some("https://b.s3.lan:9000/b/k?x")),
            ("https://s3.lan", "b", "?list-type=2", Some("https://b.s3.lan/?list-type=2")),
            ("https://lan/s3", "b", "", Some("https://b.lan/s3/")),
            ("http://s3.lan", "a.b", "//k", Some("http://a.b.s3.lan//k")),
            ("https://s3.lan", "a.b", "/k", None),
            ("http://s3.lan", "other.lan#", "/k", None),
            ("http://127.0.0.1:9000", "b", "/k", None),
        ] {
            let found = in_host(&format!("{server}/{bucket}{rest}"), server, bucket);
            assert_eq!(found.as_deref(), expected, "{server} {bucket}");
        }
    }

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
