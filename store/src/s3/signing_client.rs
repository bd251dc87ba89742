//! The HTTP client for an S3 bucket. It signs requests, follows region redirects and refreshes
//! expired credentials.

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

use super::RETRY_TIMEOUT;
use super::credentials::S3CredentialProvider;
use super::settings::{S3Settings, aws_endpoint};
use crate::error::xml_element_text;
use crate::transport::{body_chunks, unknown_http_error};

/// Maximum attempts per request, counting region changes, credential refreshes and interrupted part
/// uploads.
const MAX_ATTEMPTS: usize = 6;
/// Error codes that suggest that the credentials have been rotated.
const STALE_CREDENTIAL_CODES: [&str; 5] = [
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// The connection to a bucket.
pub(super) struct SigningClient {
    provider: S3CredentialProvider,
    /// The configured endpoint, which is the prefix of all request URLs.
    server: String,
    bucket: String,
    /// The bucket's last known region.
    region: Mutex<String>,
    client: HttpClient,
    /// Whether the bucket name goes in the host name.
    is_virtual_hosted: bool,
    is_coordinator: bool,
}

/// Makes `object_store` use the given client instead of building its own.
#[derive(Debug)]
pub(super) struct FixedConnector(pub(super) HttpClient);

/// The first page of a listing.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListObjectsPage {
    #[serde(default)]
    contents: Vec<ListObjectsEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListObjectsEntry {
    key: String,
}

impl HttpConnector for FixedConnector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

impl fmt::Debug for SigningClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({}/{})", self.server, self.bucket)
    }
}

#[async_trait::async_trait]
impl HttpService for SigningClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_part_upload = request.method() == Method::PUT
            && request.uri().query().is_some_and(|query| query.contains("partNumber="));
        let mut attempts = 0;
        let mut has_refreshed = false;

        loop {
            attempts += 1;
            let (credentials, region, started_at) =
                (self.provider.get().await?, lock(&self.region).clone(), Instant::now());
            let result = self.sign_and_send(request.clone(), &credentials, &region).await;
            if attempts == MAX_ATTEMPTS {
                return result;
            }

            // `object_store` does not retry after `RETRY_TIMEOUT`, so retry a slow part here.
            // Otherwise the whole multipart upload would fail and have to start over.
            let should_retry_part = is_part_upload && started_at.elapsed() > RETRY_TIMEOUT;
            let (head, body) = match result {
                Err(error) if should_retry_part && error.kind() != HttpErrorKind::Timeout => {
                    continue;
                }
                Ok(response) if should_retry_part && response.status().is_server_error() => {
                    continue;
                }
                // These statuses can mean a wrong region or stale credentials.
                Ok(response) if matches!(response.status().as_u16(), 301 | 307 | 400 | 403) => {
                    response.into_parts()
                }
                result => return result,
            };

            let body = body.bytes().await?;
            let text = String::from_utf8_lossy(&body);
            if self.is_coordinator && head.status == StatusCode::FORBIDDEN {
                return Err(unknown_http_error(super::coordinator::access_denied_error(&text)));
            }

            let mut response = HttpResponse::from_parts(head, body.clone().into());
            let status = response.status();
            let code = xml_element_text(&text, "Code");
            let mut bucket_region =
                region_header(&response).or(xml_element_text(&text, "Region").map(str::to_owned));
            // The response names neither a region nor an error, so ask the bucket for its region.
            if bucket_region.is_none() && code.is_none() && status != StatusCode::FORBIDDEN {
                let head_response =
                    self.bucket_request(Method::HEAD, "", &credentials, &region).await;
                bucket_region = head_response.as_ref().and_then(region_header);
            }
            if let Some(bucket_region) =
                bucket_region.filter(|bucket_region| *bucket_region != region)
            {
                *lock(&self.region) = bucket_region;
                continue;
            }

            if status == StatusCode::FORBIDDEN
                && code.is_none_or(|code| code == "AccessDenied")
                && self.is_absent(&request, &credentials, &region).await == Some(true)
            {
                *response.status_mut() = StatusCode::NOT_FOUND;
                return Ok(response);
            }

            // Without an error code, as in a response to HEAD, stale credentials cannot be ruled
            // out.
            let may_be_stale = code.is_none_or(|code| STALE_CREDENTIAL_CODES.contains(&code));
            if may_be_stale
                && !has_refreshed
                && self.provider.refresh_rejected(&credentials).await?
            {
                has_refreshed = true;
                continue;
            }
            return Ok(response);
        }
    }
}

impl SigningClient {
    pub(super) fn wrap(
        provider: S3CredentialProvider,
        server: &str,
        bucket: &str,
        settings: &S3Settings,
        client: HttpClient,
        is_coordinator: bool,
    ) -> HttpClient {
        HttpClient::new(Self {
            provider,
            server: server.to_owned(),
            bucket: bucket.to_owned(),
            region: Mutex::new(settings.region.clone()),
            client,
            is_virtual_hosted: settings.is_virtual_hosted,
            is_coordinator,
        })
    }

    /// Checks with a listing whether the object that `request` reads is missing. S3 returns 403
    /// instead of 404 to callers who may list only a prefix.
    async fn is_absent(
        &self,
        request: &HttpRequest,
        credentials: &AwsCredential,
        region: &str,
    ) -> Option<bool> {
        let url = request.uri().to_string();
        let key = url.strip_prefix(&format!("{}/{}/", self.server, self.bucket))?;
        if !request.method().is_safe() || key.contains('?') {
            return None;
        }

        let query = format!("?list-type=2&max-keys=1&prefix={key}");
        let response = self.bucket_request(Method::GET, &query, credentials, region).await;
        let body =
            response.filter(|it| it.status().is_success())?.into_body().bytes().await.ok()?;
        let listing: ListObjectsPage = quick_xml::de::from_reader(&*body).ok()?;
        let key = percent_decode_str(key).decode_utf8_lossy();
        Some(listing.contents.iter().all(|entry| entry.key.trim() != key.trim()))
    }

    /// Sends a request for the bucket itself.
    async fn bucket_request(
        &self,
        method: Method,
        query: &str,
        credentials: &AwsCredential,
        region: &str,
    ) -> Option<HttpResponse> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method;
        *request.uri_mut() = format!("{}/{}{query}", self.server, self.bucket).parse().ok()?;
        self.sign_and_send(request, credentials, region).await.ok()
    }

    async fn sign_and_send(
        &self,
        mut request: HttpRequest,
        credentials: &AwsCredential,
        region: &str,
    ) -> Result<HttpResponse, HttpError> {
        let url = regional_url(&request.uri().to_string(), &self.server, region);
        let virtual_url =
            self.is_virtual_hosted.then(|| virtual_hosted_url(&url, &self.server, &self.bucket));
        *request.uri_mut() =
            virtual_url.flatten().unwrap_or(url).parse().map_err(unknown_http_error)?;

        let chunks = body_chunks(&request).await?;
        let mut digest = Context::new(&SHA256);
        chunks.iter().for_each(|chunk| digest.update(chunk));
        AwsAuthorizer::new(credentials, "s3", region)
            .try_authorize(&mut request, Some(digest.finish().as_ref()))
            .map_err(unknown_http_error)?;
        self.client.execute(request).await
    }
}

/// Returns the bucket region from a response's headers.
fn region_header(response: &HttpResponse) -> Option<String> {
    let region = response.headers().get("x-amz-bucket-region")?.to_str().ok()?;
    crate::error::is_identifier(region).then(|| region.to_owned())
}

/// Rewrites a URL for `region`. AWS has a host per region, while other servers only need the region
/// in the signature.
fn regional_url(url: &str, server: &str, region: &str) -> String {
    let server_region = server.strip_prefix("https://s3.").and_then(|rest| rest.split('.').next());
    let is_aws = server == "https://s3.amazonaws.com"
        || server_region.is_some_and(|it| server == aws_endpoint(it));
    match url.strip_prefix(server).filter(|_| is_aws) {
        Some(rest) => format!("{}{rest}", aws_endpoint(region)),
        None => url.to_owned(),
    }
}

/// Moves the bucket from a URL's path into its host name. Returns `None` if the server is an IP
/// address, or the bucket name is not valid in DNS or not covered by the server's certificate.
fn virtual_hosted_url(url: &str, server: &str, bucket: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let (host, path) = rest.split_at(rest.find('/')?);
    // Preserve the endpoint's base path.
    let server =
        reqwest::Url::parse(server).ok().filter(|parsed_url| parsed_url.domain().is_some())?;
    let base_path = server.path().trim_end_matches('/');
    let rest = path.strip_prefix(base_path)?.strip_prefix('/')?.strip_prefix(bucket)?;

    let is_dns_label = |label: &str| {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        (1..=63).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    let is_valid_host =
        if scheme == "https" { is_dns_label(bucket) } else { bucket.split('.').all(is_dns_label) };
    let rest = rest.strip_prefix('/').unwrap_or(rest);
    is_valid_host.then(|| format!("{scheme}://{bucket}.{host}{base_path}/{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_hosted_urls_require_a_valid_host_name() {
        for (server, bucket, rest, expected) in [
            ("https://s3.lan:9000", "b", "/b/k?x", Some("https://b.s3.lan:9000/b/k?x")),
            ("https://s3.lan", "b", "?list-type=2", Some("https://b.s3.lan/?list-type=2")),
            ("https://lan/s3", "b", "", Some("https://b.lan/s3/")),
            ("http://s3.lan", "a.b", "//k", Some("http://a.b.s3.lan//k")),
            ("https://s3.lan", "a.b", "/k", None),
            ("http://s3.lan", "other.lan#", "/k", None),
            ("http://127.0.0.1:9000", "b", "/k", None),
        ] {
            let url = virtual_hosted_url(&format!("{server}/{bucket}{rest}"), server, bucket);
            assert_eq!(url.as_deref(), expected, "{server} {bucket}");
        }
    }

    #[test]
    fn only_aws_hosts_are_rewritten_for_the_region() {
        let rewrite = |server: &str| regional_url(&format!("{server}/b/k?x"), server, "eu-west-3");
        for aws in ["https://s3.us-east-1.amazonaws.com", "https://s3.amazonaws.com"] {
            assert_eq!(rewrite(aws), "https://s3.eu-west-3.amazonaws.com/b/k?x");
        }
        for other_server in
            ["https://s3.us-east-1.example.org", "https://s3.dualstack.us-east-1.amazonaws.com"]
        {
            assert_eq!(rewrite(other_server), format!("{other_server}/b/k?x"));
        }
    }
}
