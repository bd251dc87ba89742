//! If the store is S3, users and jobs have no keys for its server. Their requests are checked here, and sent on with the
//! cluster's keys. Each is built anew from the parts that are known, so the server cannot read more into it than was checked.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use api::config::StoreSection;
use axum::http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use futures::{StreamExt, TryStreamExt, stream};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{CopySource, Delete, DeleteObjectsOutput, DeletedObject};
use s3s::route::S3Route;
use s3s::xml::{Deserialize as _, Deserializer, Serialize as _, Serializer};
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};
use store::Relay;
use store::buckets::is_path;
use tokio::sync::Semaphore;

use super::access::{Asked, COPY_SOURCE, Visit, is_for_store};
use super::stored::{body_of, failed};

/// Largest body. Clients send large files in parts of 8 MiB.
const BODY_BYTES_MAX: u32 = 128 << 20;
/// The size of all bodies in memory.
static ROOM: Semaphore = Semaphore::const_new(512 << 20);
/// Most buckets whose connections are kept.
const RELAYS_MAX: usize = 64;
const DELETIONS_AT_ONCE: usize = 16;

const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

const OF_LISTINGS: &str = "continuation-token delimiter encoding-type fetch-owner key-marker list-type marker max-keys \
    max-uploads prefix start-after upload-id-marker uploads version-id-marker versions";
const OF_OBJECTS: &str = "max-parts part-number-marker partNumber uploadId uploads versionId";
/// How the names of the headers begin that are passed on, in either direction.
const HEADERS: &str = "accept-ranges cache-control content- etag expires if- last-modified range x-amz-checksum- \
    x-amz-copy-source- x-amz-meta x-amz-mp-parts-count x-amz-server-side-encryption x-amz-storage-class x-amz-version-id";

pub(super) struct Forward {
    section: StoreSection,
    relays: Mutex<HashMap<String, Arc<Relay>>>,
    /// Whether the server was seen to have the bucket `cohort`.
    has_cohort: AtomicBool,
}

/// The name of an operation that is sent on. `query`: the names of its parameters.
fn operation(method: &Method, has_key: bool, query: &[&str]) -> Option<&'static str> {
    let is_of = |known: &str, name: &str| known.split(' ').any(|it| it == name);
    if !has_key {
        return match (method.as_str(), query) {
            ("HEAD", []) => Some("HeadBucket"),
            ("PUT", []) => Some("CreateBucket"),
            ("DELETE", []) => Some("DeleteBucket"),
            ("POST", ["delete"]) => Some("DeleteObjects"),
            ("GET", ["location"]) => Some("GetBucketLocation"),
            ("GET", ["versioning"]) => Some("GetBucketVersioning"),
            ("GET", _) => {
                query.iter().all(|name| is_of(OF_LISTINGS, name)).then_some("ListObjects")
            }
            _ => None,
        };
    }
    let is_plain =
        query.iter().all(|name| is_of(OF_OBJECTS, name) || name.starts_with("response-"));
    match (method.as_str(), query.contains(&"uploadId")) {
        ("GET", _) if query == ["tagging"] => Some("GetObjectTagging"),
        _ if !is_plain => None,
        ("HEAD", _) => Some("HeadObject"),
        ("GET", false) => Some("GetObject"),
        ("GET", true) => Some("ListParts"),
        ("PUT", false) => Some("PutObject"),
        ("PUT", true) => Some("UploadPart"),
        ("POST", false) => query.contains(&"uploads").then_some("CreateMultipartUpload"),
        ("POST", true) => Some("CompleteMultipartUpload"),
        ("DELETE", false) => Some("DeleteObject"),
        ("DELETE", true) => Some("AbortMultipartUpload"),
        _ => None,
    }
}

/// The parameters besides those of the signature.
fn parameters(uri: &Uri) -> Vec<(String, String)> {
    let all = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned();
    let signs = |name: &str| {
        name.to_ascii_lowercase().starts_with("x-")
            || matches!(name, "AWSAccessKeyId" | "Expires" | "Signature")
    };
    all.filter(|(name, _)| !signs(name)).collect()
}

fn passed(headers: &HeaderMap) -> HeaderMap {
    let is_passed =
        |name: &HeaderName| HEADERS.split(' ').any(|start| name.as_str().starts_with(start));
    headers
        .iter()
        .filter(|(name, _)| is_passed(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// The size of a body. Over TLS, AWS's clients send it in chunks, and without `Content-Length`.
fn length_of(headers: &HeaderMap) -> Option<u64> {
    let found = headers.get(header::CONTENT_LENGTH);
    found.or_else(|| headers.get("x-amz-decoded-content-length"))?.to_str().ok()?.parse().ok()
}

/// The headers of a request whose body has been read.
fn headers_of(request: &S3Request<Body>) -> S3Result<HeaderMap> {
    let mut headers = passed(&request.headers);
    let trailers = request.trailing_headers.as_ref().and_then(|trailers| trailers.take());
    headers.extend(passed(&trailers.unwrap_or_default()));
    headers.remove(header::CONTENT_LENGTH);
    if let Some(encodings) = headers.remove(header::CONTENT_ENCODING) {
        let all = encodings.to_str().unwrap_or_default().split(',').map(str::trim);
        let left = Vec::from_iter(all.filter(|encoding| *encoding != "aws-chunked")).join(",");
        let left = HeaderValue::try_from(left).ok().filter(|left| !left.is_empty());
        headers.extend(left.map(|left| (header::CONTENT_ENCODING, left)));
    }
    if let Some(source) = request.headers.get(COPY_SOURCE) {
        let source = CopySource::parse(source.to_str().unwrap_or_default()).ok();
        let source =
            source.and_then(|source| HeaderValue::try_from(source.format_to_string()).ok());
        headers.insert(
            COPY_SOURCE,
            source.ok_or_else(|| s3_error!(InvalidArgument, "expected BUCKET/KEY to copy"))?,
        );
    }
    Ok(headers)
}

impl Forward {
    pub(super) fn new(section: &StoreSection) -> Self {
        Self {
            section: section.clone(),
            relays: Mutex::default(),
            has_cohort: AtomicBool::default(),
        }
    }

    fn relay(&self, bucket: &str) -> S3Result<Arc<Relay>> {
        let mut relays = self.relays.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(relay) = relays.get(bucket) {
            return Ok(Arc::clone(relay));
        }
        if relays.len() >= RELAYS_MAX {
            relays.clear();
        }
        let relay = Arc::new(Relay::open(&self.section, bucket).map_err(failed)?);
        relays.insert(bucket.to_owned(), Arc::clone(&relay));
        Ok(relay)
    }

    /// Lets a request for the bucket `cohort` pass only if that exists, and the cluster's keys are good for it.
    async fn check_beside_store(&self, visit: &Visit, asked: Asked<'_>) -> S3Result<()> {
        let pass = visit.pass()?;
        if self.has_cohort.load(Ordering::Relaxed) || !visit.is_beside_store(pass, asked) {
            return Ok(());
        }
        let relay = self.relay(asked.bucket)?;
        let sent = relay.send(Method::HEAD, "", HeaderMap::new(), Vec::new().into()).await;
        let status = sent.map_err(failed)?.0;
        if status.is_server_error() {
            return Err(s3_error!(ServiceUnavailable));
        }
        if !status.is_success() {
            return Err(visit.refuse_beside_store(pass, asked));
        }
        tracing::warn!(
            "projects use the bucket `cohort` of the S3 server, which is outside the store and its backups"
        );
        self.has_cohort.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// `DeleteObjects` in the bucket that projects share. It deletes nothing unless the caller may delete all of them.
    async fn delete_each(&self, visit: &Visit, asked: Asked<'_>, xml: &[u8]) -> S3Result<Body> {
        let Delete { objects, quiet } = Delete::deserialize(&mut Deserializer::new(xml))
            .map_err(|_| s3_error!(MalformedXML))?;
        let (relay, mut deleted, mut deletions) =
            (self.relay(asked.bucket)?, Vec::new(), Vec::new());
        for named in objects {
            let is_plain = named.version_id.is_none()
                && named.e_tag.is_none()
                && named.size.is_none()
                && named.last_modified_time.is_none();
            if !is_plain || !is_path(named.key.strip_suffix('/').unwrap_or(&named.key)) {
                return Err(s3_error!(
                    InvalidRequest,
                    "expected keys without versions, conditions, empty parts, `.` and `..`"
                ));
            }
            visit.allow_deleting(asked, &named.key).await?;
            deletions
                .push(delete(&relay, format!("/{}", utf8_percent_encode(&named.key, IN_PATH))));
            deleted.push(DeletedObject { key: Some(named.key), ..DeletedObject::default() });
        }
        stream::iter(deletions).buffer_unordered(DELETIONS_AT_ONCE).try_collect::<()>().await?;
        let deleted = (quiet != Some(true)).then_some(deleted);
        let (output, mut xml) = (DeleteObjectsOutput { deleted, ..Default::default() }, Vec::new());
        output.serialize(&mut Serializer::new(&mut xml)).map_err(|_| s3_error!(InternalError))?;
        Ok(xml.into())
    }
}

async fn delete(relay: &Relay, rest: String) -> S3Result<()> {
    let sent = relay.send(Method::DELETE, &rest, HeaderMap::new(), Vec::new().into()).await;
    match sent.map_err(failed)?.0 {
        status if status.is_success() => Ok(()),
        status if status.is_server_error() => Err(s3_error!(ServiceUnavailable)),
        status => Err(s3_error!(AccessDenied, "the store has answered {status} for `{rest}`")),
    }
}

#[async_trait::async_trait]
impl S3Route for Forward {
    fn is_match(&self, _: &Method, uri: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        uri.path() != "/" && !is_for_store(uri.path())
    }

    /// `call` decides, and also notes a request without a signature.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy().into_owned();
        let path = path.strip_prefix('/').unwrap_or_default();
        if !is_path(path.strip_suffix('/').unwrap_or(path)) {
            return Err(s3_error!(
                InvalidRequest,
                "keys cannot have empty parts, `.` or `..` here"
            ));
        }
        let ((bucket, key), query) =
            (path.split_once('/').unwrap_or((path, "")), parameters(&request.uri));
        let names = Vec::from_iter(query.iter().map(|(name, _)| name.as_str()));
        let operation = operation(&request.method, !key.is_empty(), &names).ok_or_else(|| {
            s3_error!(NotImplemented, "the cluster does not send this request to its S3 server")
        })?;
        let asked = Asked { operation, bucket, key, uri: &request.uri, headers: &request.headers };
        let visit = Visit::of(&request.extensions)?;
        visit.check(request.credentials.as_ref(), asked).await?;
        self.check_beside_store(&visit, asked).await?;

        let length = length_of(&request.headers).unwrap_or(0);
        let length = u32::try_from(length).ok().filter(|length| *length <= BODY_BYTES_MAX);
        let length = length.ok_or_else(|| {
            s3_error!(EntityTooLarge, "send an object of more than 128 MiB in parts")
        })?;
        let _room = ROOM.acquire_many(length).await;
        let mut body = Vec::new();
        while let Some(bytes) = request.input.next().await {
            body.extend_from_slice(&bytes.map_err(|error| s3_error!(IncompleteBody, "{error}"))?);
            if body.len() > length as usize {
                return Err(s3_error!(MissingContentLength));
            }
        }
        if body.len() < length as usize {
            return Err(s3_error!(IncompleteBody, "found {} bytes, expected {length}", body.len()));
        }

        if operation == "DeleteObjects" && bucket == visit.shared_bucket() {
            let asked =
                Asked { operation, bucket, key, uri: &request.uri, headers: &request.headers };
            return self.delete_each(&visit, asked, &body).await.map(S3Response::new);
        }

        let pair = |(name, value): &(String, String)| {
            format!(
                "{}={}",
                utf8_percent_encode(name, IN_QUERY),
                utf8_percent_encode(value, IN_QUERY)
            )
        };
        let query = Vec::from_iter(query.iter().map(pair)).join("&");
        let slash = if key.is_empty() { "" } else { "/" };
        let mark = if query.is_empty() { "" } else { "?" };
        let rest = format!("{slash}{}{mark}{query}", utf8_percent_encode(key, IN_PATH));
        let (relay, headers, method) =
            (self.relay(bucket)?, headers_of(&request)?, request.method.clone());
        let (status, headers, content) =
            relay.send(method, &rest, headers, body.into()).await.map_err(failed)?;
        let mut answer = S3Response::with_headers(body_of(content), passed(&headers));
        answer.status = Some(status);
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_changes_who_may_read_is_sent_on() {
        for (method, has_key, query, expected) in [
            (Method::GET, false, &["list-type", "prefix"][..], Some("ListObjects")),
            (Method::GET, false, &["policy"], None),
            (Method::GET, false, &["location", "list-type"], None),
            (Method::PUT, false, &["policy"], None),
            (Method::POST, false, &[], None),
            (Method::PUT, true, &["acl"], None),
            (Method::PUT, true, &["tagging"], None),
            (Method::PUT, true, &["partNumber", "uploadId"], Some("UploadPart")),
            (Method::POST, true, &["restore"], None),
        ] {
            assert_eq!(operation(&method, has_key, query), expected, "{method} {query:?}");
        }
        let header = |name| (HeaderName::from_static(name), HeaderValue::from_static("a"));
        let all = ["authorization", "x-amz-acl", "x-amz-grant-read", "x-amz-meta-a"].map(header);
        assert_eq!(
            passed(&HeaderMap::from_iter(all)),
            HeaderMap::from_iter([header("x-amz-meta-a")])
        );
    }
}
