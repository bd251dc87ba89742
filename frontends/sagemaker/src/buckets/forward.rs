//! Proxies requests to the S3 server that backs the store. Users and jobs have no credentials for
//! that server, so each request is authorized here and forwarded with the cluster's credentials.
//! The request is rebuilt from known parts only, so the server cannot act on anything that was not
//! checked.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use api::config::StoreSection;
use api::spec::buckets::is_outside_s3;
use axum::http::{Extensions, HeaderMap, HeaderValue, Method, Uri, header};
use coordinator_core::permissions::AccessRequest;
use futures::{StreamExt, TryStreamExt, stream};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use s3s::dto::{CopySource, Delete, DeleteObjectsOutput, DeletedObject};
use s3s::route::S3Route;
use s3s::xml::{Deserialize as _, Deserializer, Serialize as _, Serializer};
use s3s::{Body, S3Request, S3Response, S3Result, s3_error};
use store::S3Relay;
use store::buckets::is_valid_path;
use tokio::sync::Semaphore;

use super::access::{
    BucketAccessRequest, COPY_SOURCE_HEADER, S3RequestContext, is_for_store, is_valid_s3_path,
    to_s3_error,
};
use super::checksums;
use super::conversions::{store_to_s3_error, to_s3_body};
use super::members::OWNER_HEADERS;
use super::settings::{Review, ServerChange, Setting, tags_of_new_bucket};
use crate::context::AWS_ACCOUNT_ID;

/// Clients upload large files in 8 MiB parts, well below this limit.
const MAX_BODY_BYTES: u32 = 128 << 20;
/// Limits the total bytes of request bodies held in memory.
static BODY_MEMORY_BUDGET: Semaphore = Semaphore::const_new(512 << 20);
/// How many buckets' connections are cached.
const MAX_CACHED_RELAYS: usize = 64;
const DELETE_CONCURRENCY: usize = 16;

const QUERY_ESCAPES: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES.remove(b'/');

const LISTING_PARAMETERS: &str = "continuation-token delimiter encoding-type fetch-owner key-marker list-type marker max-keys \
    max-uploads prefix start-after upload-id-marker uploads version-id-marker versions";
const OBJECT_PARAMETERS: &str =
    "max-parts part-number-marker partNumber uploadId uploads versionId";
/// Name prefixes of the headers that are forwarded, in both directions.
const FORWARDED_HEADER_PREFIXES: &str = "accept-ranges cache-control content- etag expires if- last-modified range x-amz-checksum- \
    x-amz-copy-source- x-amz-meta x-amz-mp-parts-count x-amz-server-side-encryption x-amz-storage-class x-amz-version-id \
    x-amz-bucket-object-lock-enabled x-amz-expected-bucket-owner x-amz-if-match- x-amz-mfa x-amz-mp-object-size \
    x-amz-object-lock- x-amz-object-ownership x-amz-sdk-checksum-algorithm x-amz-source-expected-bucket-owner \
    x-amz-transition-default-minimum-object-size x-amz-write-offset-bytes";

pub(super) struct S3Proxy {
    store_config: StoreSection,
    /// A connection to the S3 server for each bucket.
    relays: Mutex<HashMap<String, Arc<S3Relay>>>,
    /// Whether the server was seen to have the bucket `cohort`.
    has_cohort_bucket: AtomicBool,
}

/// Returns the operation's name, or `None` if it must not be forwarded. `query` holds the parameter
/// names.
fn identify_operation(method: &Method, has_key: bool, query: &[&str]) -> Option<&'static str> {
    let is_listed = |allowlist: &str, name: &str| allowlist.split(' ').any(|it| it == name);
    if !has_key {
        return match (method.as_str(), query) {
            ("HEAD", []) => Some("HeadBucket"),
            ("PUT", []) => Some("CreateBucket"),
            ("DELETE", []) => Some("DeleteBucket"),
            ("POST", ["delete"]) => Some("DeleteObjects"),
            ("GET", ["location"]) => Some("GetBucketLocation"),
            ("GET", _) => query
                .iter()
                .all(|name| is_listed(LISTING_PARAMETERS, name))
                .then_some("ListObjects"),
            _ => None,
        };
    }

    let has_only_known_parameters = query
        .iter()
        .all(|name| is_listed(OBJECT_PARAMETERS, name) || name.starts_with("response-"));
    match (method.as_str(), query.contains(&"uploadId")) {
        ("GET", _) if query == ["tagging"] => Some("GetObjectTagging"),
        _ if !has_only_known_parameters => None,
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

/// Returns the query parameters, except those that belong to the signature.
pub(super) fn forwarded_parameters(uri: &Uri) -> Vec<(String, String)> {
    let pairs = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned();
    let is_signature_parameter = |name: &str| {
        name.to_ascii_lowercase().starts_with("x-")
            || matches!(name, "AWSAccessKeyId" | "Expires" | "Signature")
    };
    pairs.filter(|(name, _)| !is_signature_parameter(name)).collect()
}

pub(super) fn is_forwarded_header(name: &str) -> bool {
    FORWARDED_HEADER_PREFIXES.split(' ').any(|prefix| name.starts_with(prefix))
}

fn filter_headers(headers: &HeaderMap) -> HeaderMap {
    headers
        .iter()
        .filter(|(name, _)| is_forwarded_header(name.as_str()))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Returns the body size. Over TLS, AWS clients use chunked encoding and omit `Content-Length`.
fn body_length(headers: &HeaderMap) -> Option<u64> {
    let content_length = headers.get(header::CONTENT_LENGTH);
    content_length
        .or_else(|| headers.get("x-amz-decoded-content-length"))?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Builds the headers to forward. The body must already be read, so that its trailers are
/// available.
fn upstream_headers(request: &S3Request<Body>) -> S3Result<HeaderMap> {
    let mut headers = filter_headers(&request.headers);
    let trailers = request.trailing_headers.as_ref().and_then(|trailers| trailers.take());
    headers.extend(filter_headers(&trailers.unwrap_or_default()));
    headers.remove(header::CONTENT_LENGTH);

    // The server does not know the cluster's account id. `members.rs` has checked this owner.
    for name in OWNER_HEADERS {
        if headers.get(name).is_some_and(|owner| owner == AWS_ACCOUNT_ID) {
            headers.remove(name);
        }
    }

    if let Some(encodings) = headers.remove(header::CONTENT_ENCODING) {
        let names = encodings.to_str().unwrap_or_default().split(',').map(str::trim);
        let remaining =
            Vec::from_iter(names.filter(|encoding| *encoding != "aws-chunked")).join(",");
        let remaining =
            HeaderValue::try_from(remaining).ok().filter(|remaining| !remaining.is_empty());
        headers.extend(remaining.map(|remaining| (header::CONTENT_ENCODING, remaining)));
    }

    if let Some(source) = request.headers.get(COPY_SOURCE_HEADER) {
        let source = CopySource::parse(source.to_str().unwrap_or_default()).ok();
        let source =
            source.and_then(|source| HeaderValue::try_from(source.format_to_string()).ok());
        headers.insert(
            COPY_SOURCE_HEADER,
            source.ok_or_else(|| s3_error!(InvalidArgument, "expected BUCKET/KEY to copy"))?,
        );
    }
    Ok(headers)
}

impl S3Proxy {
    pub(super) fn new(store_config: &StoreSection) -> Self {
        Self {
            store_config: store_config.clone(),
            relays: Mutex::default(),
            has_cohort_bucket: AtomicBool::default(),
        }
    }

    fn relay(&self, bucket: &str) -> S3Result<Arc<S3Relay>> {
        let mut relays = self.relays.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(relay) = relays.get(bucket) {
            return Ok(Arc::clone(relay));
        }

        if relays.len() >= MAX_CACHED_RELAYS {
            relays.clear();
        }
        let relay = Arc::new(S3Relay::open(&self.store_config, bucket).map_err(store_to_s3_error)?);
        relays.insert(bucket.to_owned(), Arc::clone(&relay));
        Ok(relay)
    }

    /// Allows a request for the bucket `cohort` only if it exists and the cluster's keys can access
    /// it. This is the default bucket of a folder store, so scripts may name it by mistake.
    async fn check_cohort_bucket(
        &self,
        context: &S3RequestContext,
        access: BucketAccessRequest<'_>,
    ) -> S3Result<()> {
        let authorization = context.authorization()?;
        if self.has_cohort_bucket.load(Ordering::Relaxed)
            || !context.targets_unclaimed_cohort_bucket(authorization, access)
        {
            return Ok(());
        }

        let relay = self.relay(access.bucket)?;
        let result = relay.send(Method::HEAD, "", HeaderMap::new(), Vec::new().into()).await;
        let status = result.map_err(store_to_s3_error)?.0;
        if status.is_server_error() {
            return Err(s3_error!(ServiceUnavailable));
        }
        if !status.is_success() {
            return Err(context.reject_cohort_bucket(authorization, access));
        }

        tracing::warn!(
            "projects use the bucket `cohort` on the S3 server, which is outside the store and its backups"
        );
        self.has_cohort_bucket.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Handles `DeleteObjects` in the shared bucket. Deletes nothing unless the caller may delete
    /// every object.
    async fn delete_each(
        &self,
        context: &S3RequestContext,
        access: BucketAccessRequest<'_>,
        xml: &[u8],
    ) -> S3Result<Body> {
        let Delete { objects, quiet } = Delete::deserialize(&mut Deserializer::new(xml))
            .map_err(|_| s3_error!(MalformedXML))?;
        let relay = self.relay(access.bucket)?;
        let mut deleted = Vec::new();
        let mut deletions = Vec::new();

        for object in objects {
            let is_unconditional = object.version_id.is_none()
                && object.e_tag.is_none()
                && object.size.is_none()
                && object.last_modified_time.is_none();
            if !is_unconditional
                || !is_valid_path(object.key.strip_suffix('/').unwrap_or(&object.key))
            {
                return Err(s3_error!(
                    InvalidRequest,
                    "expected keys without versions, conditions, empty segments, `.` or `..`"
                ));
            }
            context.authorize_delete(access, &object.key).await?;
            deletions.push(delete(
                &relay,
                format!("/{}", utf8_percent_encode(&object.key, PATH_ESCAPES)),
            ));
            deleted.push(DeletedObject { key: Some(object.key), ..DeletedObject::default() });
        }

        stream::iter(deletions).buffer_unordered(DELETE_CONCURRENCY).try_collect::<()>().await?;
        let deleted = (quiet != Some(true)).then_some(deleted);
        let output = DeleteObjectsOutput { deleted, ..Default::default() };
        let mut xml = Vec::new();
        output.serialize(&mut Serializer::new(&mut xml)).map_err(|_| s3_error!(InternalError))?;
        Ok(xml.into())
    }
}

/// Handles a request for a bucket's setting, or returns `None` if it may be forwarded.
async fn intercept_setting(
    context: &S3RequestContext,
    request: &S3Request<Body>,
    (bucket, setting): (&str, &Setting),
    body: &[u8],
) -> S3Result<Option<S3Response<Body>>> {
    let method = &request.method;
    let refusal = || {
        s3_error!(
            NotImplemented,
            "the cluster does not forward this request for the `{}` setting: send it to the store's \
             server, with that server's credentials",
            setting.parameter
        )
    };
    // Google and Azure have other settings than S3.
    if is_outside_s3(&context.options().store.uri) && setting.parameter != "versioning" {
        return Err(refusal());
    }

    match setting.on_server {
        ServerChange::Stored => {
            let store = context.store()?;
            if method != Method::PUT && setting.load(&store, bucket).await?.is_none() {
                return if method == Method::GET { Ok(None) } else { Err(refusal()) };
            }
            let review = Review::new(context.options(), request, body);
            setting.serve(&store, method, bucket, &review).await.map(Some)
        }
        _ if method == Method::GET => Ok(None),
        ServerChange::Forwarded => Ok(None),
        ServerChange::ForwardedIfProtecting(protects)
            if method == Method::PUT && protects(body) =>
        {
            Ok(None)
        }
        ServerChange::ForwardedIfProtecting(_) | ServerChange::ForwardedForAdministrators => {
            let authorization = context.authorization()?;
            authorization.authorize(AccessRequest::Administer).await.map_err(to_s3_error)?;
            Ok(None)
        }
        ServerChange::Refused => Err(refusal()),
    }
}

/// Sets the tags of a new bucket, because many servers ignore those in `CreateBucket`.
async fn put_bucket_tags(relay: &S3Relay, tagging: Vec<u8>) -> S3Result<()> {
    let digest = HeaderValue::try_from(checksums::content_md5(&tagging));
    let mut headers = HeaderMap::new();
    headers.insert("content-md5", digest.map_err(|_| s3_error!(InternalError))?);

    let result = relay.send(Method::PUT, "?tagging=", headers, tagging.into()).await;
    match result.map_err(store_to_s3_error)?.0 {
        status if status.is_success() => Ok(()),
        status => Err(s3_error!(
            InvalidRequest,
            "the bucket was created, but the store has returned {status} for its tags"
        )),
    }
}

async fn delete(relay: &S3Relay, path_and_query: String) -> S3Result<()> {
    let result =
        relay.send(Method::DELETE, &path_and_query, HeaderMap::new(), Vec::new().into()).await;
    match result.map_err(store_to_s3_error)?.0 {
        status if status.is_success() => Ok(()),
        status if status.is_server_error() => Err(s3_error!(ServiceUnavailable)),
        status => {
            Err(s3_error!(AccessDenied, "the store has returned {status} for `{path_and_query}`"))
        }
    }
}

#[async_trait::async_trait]
impl S3Route for S3Proxy {
    fn is_match(&self, _: &Method, uri: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        uri.path() != "/" && !is_for_store(uri.path()) && is_valid_s3_path(uri.path())
    }

    /// Defers to `call`, which authorizes the request and also audits unsigned ones.
    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let path = percent_decode_str(request.uri.path()).decode_utf8_lossy().into_owned();
        let path = path.strip_prefix('/').unwrap_or_default();
        if !is_valid_path(path.strip_suffix('/').unwrap_or(path)) {
            return Err(s3_error!(
                InvalidRequest,
                "keys cannot have empty segments, `.` or `..` here"
            ));
        }

        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let mut query = forwarded_parameters(&request.uri);
        let setting = Setting::find(&query).filter(|_| key.is_empty());
        let operation = match setting {
            Some(setting) => {
                query = vec![(setting.parameter.to_owned(), String::new())];
                setting.operation(&request.method)?
            }
            None => {
                let names = Vec::from_iter(query.iter().map(|(name, _)| name.as_str()));
                identify_operation(&request.method, !key.is_empty(), &names).ok_or_else(|| {
                    s3_error!(
                        NotImplemented,
                        "the cluster does not forward this request to its S3 server"
                    )
                })?
            }
        };

        let access = BucketAccessRequest {
            operation,
            bucket,
            key,
            uri: &request.uri,
            headers: &request.headers,
        };
        let context = S3RequestContext::from_extensions(&request.extensions)?;
        context.check(request.credentials.as_ref(), access).await?;
        self.check_cohort_bucket(&context, access).await?;

        let length = body_length(&request.headers).unwrap_or(0);
        let length = u32::try_from(length).ok().filter(|length| *length <= MAX_BODY_BYTES);
        let length = length.ok_or_else(|| {
            s3_error!(EntityTooLarge, "use a multipart upload for objects larger than 128 MiB")
        })?;
        let _permit = BODY_MEMORY_BUDGET.acquire_many(length).await;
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

        if operation == "DeleteObjects" && bucket == context.shared_bucket() {
            let access = BucketAccessRequest {
                operation,
                bucket,
                key,
                uri: &request.uri,
                headers: &request.headers,
            };
            return self.delete_each(&context, access, &body).await.map(S3Response::new);
        }

        if let Some(setting) = setting
            && let Some(response) =
                intercept_setting(&context, &request, (bucket, setting), &body).await?
        {
            return Ok(response);
        }

        // Everybody may "create" the shared bucket, which must not change its tags.
        let creates_bucket = operation == "CreateBucket" && bucket != context.shared_bucket();
        let initial_tags = if creates_bucket { tags_of_new_bucket(&body)? } else { None };

        let encode_pair = |(name, value): &(String, String)| {
            format!(
                "{}={}",
                utf8_percent_encode(name, QUERY_ESCAPES),
                utf8_percent_encode(value, QUERY_ESCAPES)
            )
        };
        let query = Vec::from_iter(query.iter().map(encode_pair)).join("&");
        let slash = if key.is_empty() { "" } else { "/" };
        let question_mark = if query.is_empty() { "" } else { "?" };
        let path_and_query =
            format!("{slash}{}{question_mark}{query}", utf8_percent_encode(key, PATH_ESCAPES));

        let relay = self.relay(bucket)?;
        let headers = upstream_headers(&request)?;
        // The adapter for Google and Azure cannot pass checksums on.
        if is_outside_s3(&self.store_config.uri) && request.method == Method::PUT {
            checksums::verify_body(&headers, &body)?;
        }

        let method = request.method.clone();
        let (status, headers, content) = relay
            .send(method, &path_and_query, headers, body.into())
            .await
            .map_err(store_to_s3_error)?;
        if let Some(tagging) = initial_tags.filter(|_| status.is_success()) {
            put_bucket_tags(&relay, tagging).await?;
        }

        let mut response = S3Response::with_headers(to_s3_body(content), filter_headers(&headers));
        response.status = Some(status);
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    #[test]
    fn permission_changes_are_not_forwarded() {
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
            assert_eq!(identify_operation(&method, has_key, query), expected, "{method} {query:?}");
        }

        let header = |name| (HeaderName::from_static(name), HeaderValue::from_static("a"));
        let headers =
            ["authorization", "x-amz-acl", "x-amz-grant-read", "x-amz-meta-a"].map(header);
        assert_eq!(
            filter_headers(&HeaderMap::from_iter(headers)),
            HeaderMap::from_iter([header("x-amz-meta-a")])
        );
    }
}
