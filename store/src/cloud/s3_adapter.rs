//! An in-process adapter that serves S3 API requests from a Google Cloud or Azure bucket, so that
//! data readers and the cluster's S3 server only need one API. Requests without an equivalent get
//! `NotImplemented`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use api::lock;
use api::spec::buckets::StorageService;
use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use hyper::body::{Body, Frame};
use object_store::client::{
    HttpClient, HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use object_store::list::PaginatedListOptions;
use object_store::multipart::PartId;
use object_store::path::Path;
use object_store::{
    Attribute, Attributes, Error, GetOptions, GetRange, GetResult, ObjectMeta, ObjectStoreExt,
    PutMode, PutOptions, PutPayload,
};
use percent_encoding::percent_decode_str;
use quick_xml::escape::escape;
use reqwest::StatusCode;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;

use super::CloudBucket;
use crate::channels::bucket::url_encode;
use crate::default_bucket::DEFAULT_BUCKET;
use crate::error::{ErrorContext, StoreError};
use crate::s3::BucketConnection;
use crate::transport::{body_chunks, unknown_http_error};

/// Maximum entries per listing page, as in S3.
const MAX_PAGE_ENTRIES: usize = 1_000;
const LOOKUP_CONCURRENCY: usize = 32;
/// Maximum bytes copied by one request. Clients copy large objects in 8 MiB parts.
const MAX_COPY_BYTES: u64 = 128 << 20;
/// The headers that are stored with an object, in addition to its user metadata.
const ATTRIBUTE_HEADERS: [(&str, Attribute); 5] = [
    ("cache-control", Attribute::CacheControl),
    ("content-disposition", Attribute::ContentDisposition),
    ("content-encoding", Attribute::ContentEncoding),
    ("content-language", Attribute::ContentLanguage),
    ("content-type", Attribute::ContentType),
];
const METADATA_HEADER_PREFIX: &str = "x-amz-meta-";
/// The metadata key that marks an empty object as a folder. Azure sets it in accounts with a
/// hierarchical namespace. Hadoop and BlobFuse also set it in other accounts.
const FOLDER_MARKER_KEY: &str = "hdi_isfolder";
const COPY_SOURCE_HEADER: &str = "x-amz-copy-source";
/// Parameters that change the meaning of a request in a way that is not supported.
const UNSUPPORTED_PARAMETERS: [&str; 3] = ["delete", "versionId", "versions"];
/// Added to upload IDs, because Azure's are empty.
const UPLOAD_ID_PREFIX: &str = "u";

struct S3Adapter {
    cloud: CloudBucket,
    /// The prefix of all request URLs.
    url: String,
    /// The prefix of all object keys.
    root: String,
}

/// A parsed S3 request.
struct S3Request<'a> {
    key: String,
    query: BTreeMap<String, String>,
    headers: &'a HeaderMap,
    body: PutPayload,
}

enum AdapterError {
    /// An HTTP status and an S3 error code.
    Rejected(StatusCode, &'static str),
    Store(Error),
}

const NOT_IMPLEMENTED: AdapterError =
    AdapterError::Rejected(StatusCode::NOT_IMPLEMENTED, "NotImplemented");
const INVALID_ARGUMENT: AdapterError =
    AdapterError::Rejected(StatusCode::BAD_REQUEST, "InvalidArgument");
const NO_SUCH_KEY: AdapterError = AdapterError::Rejected(StatusCode::NOT_FOUND, "NoSuchKey");
const TOO_LARGE: AdapterError = AdapterError::Rejected(StatusCode::BAD_REQUEST, "EntityTooLarge");

/// The entries of a listing, by key. The value is `None` for a folder.
type ListingEntries = BTreeMap<String, Option<ObjectMeta>>;
type AdapterResult = Result<HttpResponse, AdapterError>;

/// The body of a `CompleteMultipartUpload` request.
#[derive(Deserialize)]
struct CompleteUploadRequest {
    #[serde(default, rename = "Part")]
    parts: Vec<CompletedPart>,
}

#[derive(Deserialize)]
struct CompletedPart {
    #[serde(rename = "ETag")]
    etag: String,
}

/// Streams an object as a response body. The mutex makes it `Sync`, as bodies must be.
struct StreamingBody(Mutex<BoxStream<'static, Result<Bytes, Error>>>);

impl Body for StreamingBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let next = lock(&self.0).poll_next_unpin(context);
        next.map(|next| next.map(|bytes| bytes.map(Frame::data).map_err(unknown_http_error)))
    }
}

impl From<Error> for AdapterError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl CloudBucket {
    /// Wraps this bucket in an S3 API client.
    pub(super) fn into_s3(self) -> BucketConnection {
        let root: String = self.root.parts().map(|part| format!("{}/", part.as_ref())).collect();
        let url = format!("{}/{}", self.url, url_encode(&root)).trim_end_matches('/').to_owned();
        let server = self.url.clone();
        let location = self.location.clone();
        let client = HttpClient::new(S3Adapter { cloud: self, url: url.clone(), root });
        BucketConnection { client, server, url, location }
    }
}

impl fmt::Debug for S3Adapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AsS3({})", self.url)
    }
}

#[async_trait::async_trait]
impl HttpService for S3Adapter {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request_uri = request.uri().to_string();
        let url = reqwest::Url::parse(&request_uri).map_err(unknown_http_error)?;
        let path = request_uri.split('?').next().and_then(|path| path.strip_prefix(&self.url));
        let Some(path) = path else {
            return Ok(error_response(StatusCode::BAD_REQUEST, "InvalidURI"));
        };
        let key = percent_decode_str(path.strip_prefix('/').unwrap_or(path)).decode_utf8_lossy();

        let s3_request = S3Request {
            key: key.into_owned(),
            query: url.query_pairs().into_owned().collect(),
            headers: request.headers(),
            body: body_chunks(&request).await?.into_iter().collect(),
        };

        let error = match self.handle_request(request.method().as_str(), &s3_request).await {
            Ok(response) => return Ok(response),
            Err(AdapterError::Rejected(status, code)) => return Ok(error_response(status, code)),
            Err(AdapterError::Store(Error::NotModified { .. })) => {
                return Ok(status_response(StatusCode::NOT_MODIFIED, String::new()));
            }
            Err(AdapterError::Store(Error::AlreadyExists { .. } | Error::Precondition { .. })) => {
                return Ok(error_response(StatusCode::PRECONDITION_FAILED, "PreconditionFailed"));
            }
            Err(AdapterError::Store(error)) => error,
        };

        let context = ErrorContext {
            location: &self.cloud.location,
            operation: "reach",
            key: &s3_request.key,
        };
        match context.convert_error(error) {
            StoreError::NotFound { .. } => Ok(error_response(StatusCode::NOT_FOUND, "NoSuchKey")),
            StoreError::NoBucket(_) => Ok(error_response(StatusCode::NOT_FOUND, "NoSuchBucket")),
            StoreError::Denied { code, .. } => Ok(error_response(StatusCode::FORBIDDEN, &code)),
            StoreError::Corrupt { .. } => {
                Ok(error_response(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange"))
            }
            error => Err(unknown_http_error(error)),
        }
    }
}

impl S3Request<'_> {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn attributes(&self) -> Attributes {
        let attribute = |name: &str| match name.strip_prefix(METADATA_HEADER_PREFIX) {
            Some(name) => Some(Attribute::Metadata(name.to_owned().into())),
            None => ATTRIBUTE_HEADERS.into_iter().find(|it| it.0 == name).map(|it| it.1),
        };
        let to_attribute = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((attribute(name.as_str())?, value.to_str().ok()?.to_owned()))
        };
        self.headers.iter().filter_map(to_attribute).collect()
    }

    /// Builds read options from the range and conditional headers whose names start with
    /// `header_prefix`.
    fn get_options(&self, header_prefix: &str) -> GetOptions {
        let header = |name: &str| self.header(&format!("{header_prefix}{name}")).map(str::to_owned);
        let time_header = |name: &str| {
            Some(DateTime::parse_from_rfc2822(&header(name)?).ok()?.with_timezone(&Utc))
        };

        GetOptions {
            if_match: header("if-match"),
            if_none_match: header("if-none-match"),
            if_modified_since: time_header("if-modified-since"),
            if_unmodified_since: time_header("if-unmodified-since"),
            range: header("range").and_then(|text| parse_range(&text)),
            ..GetOptions::default()
        }
    }
}

impl S3Adapter {
    async fn handle_request(&self, method: &str, request: &S3Request<'_>) -> AdapterResult {
        let has_parameter = |name: &str| request.query.contains_key(name);
        let has_customer_key =
            request.header("x-amz-server-side-encryption-customer-key").is_some();
        if has_customer_key || UNSUPPORTED_PARAMETERS.into_iter().any(has_parameter) {
            return Err(NOT_IMPLEMENTED);
        }

        if request.key.is_empty() {
            return match method {
                "HEAD" | "PUT" => Ok(status_response(StatusCode::OK, String::new())),
                "GET" if has_parameter("location") => Ok(xml_response("LocationConstraint", "")),
                "GET" if has_parameter("versioning") => {
                    Ok(xml_response("VersioningConfiguration", ""))
                }
                "GET" if !has_parameter("uploads") => self.list_objects(request).await,
                _ => Err(NOT_IMPLEMENTED),
            };
        }

        let is_read = matches!(method, "GET" | "HEAD");
        let path = self.object_path(&request.key).ok_or(if is_read {
            NO_SUCH_KEY
        } else {
            INVALID_ARGUMENT
        })?;
        let store = &self.cloud.store;
        let is_conditional =
            ["if-match", "if-none-match"].iter().any(|it| request.header(it).is_some());
        let upload_id = request.parameter("uploadId");
        let upload_id =
            upload_id.map(|id| id.strip_prefix(UPLOAD_ID_PREFIX).unwrap_or(id).to_owned());

        match (method, upload_id) {
            ("GET", None) if has_parameter("tagging") => {
                Ok(xml_response("Tagging", "<TagSet></TagSet>"))
            }
            ("GET" | "HEAD", None) if !has_parameter("partNumber") => {
                self.get_object(&path, request, method == "HEAD").await
            }
            ("PUT", None) if request.header(COPY_SOURCE_HEADER).is_none() => {
                self.put_object(&path, request).await
            }
            _ if is_conditional => Err(NOT_IMPLEMENTED),
            ("PUT", None) => self.copy_object(&path, request).await,
            ("PUT", Some(id)) => self.upload_part(&path, id, request).await,
            ("POST", None) if has_parameter("uploads") => {
                let id = match self.cloud.service {
                    // `object_store` cannot set attributes on Azure multipart uploads.
                    StorageService::Azure => store.create_multipart(&path).await?,
                    _ => store.create_multipart_opts(&path, request.attributes().into()).await?,
                };
                let id = xml_element("UploadId", &format!("{UPLOAD_ID_PREFIX}{id}"));
                Ok(xml_response(
                    "InitiateMultipartUploadResult",
                    &(xml_element("Key", &request.key) + &id),
                ))
            }
            ("POST", Some(id)) => self.complete_upload(&path, id, request).await,
            ("DELETE", upload_id) => {
                let result = match upload_id {
                    Some(id) => store.abort_multipart(&path, &id).await,
                    None => store.delete(&path).await,
                };
                match result {
                    Ok(()) | Err(Error::NotFound { .. }) => {
                        Ok(status_response(StatusCode::NO_CONTENT, String::new()))
                    }
                    Err(error) => Err(error.into()),
                }
            }
            _ => Err(NOT_IMPLEMENTED),
        }
    }

    /// Converts a key to a path. Returns `None` if `object_store` would alter the key, as with
    /// `a/`.
    fn object_path(&self, key: &str) -> Option<Path> {
        let full_key = format!("{}{key}", self.root);
        Path::parse(&full_key).ok().filter(|path| path.as_ref() == full_key.as_str())
    }

    async fn get_object(
        &self,
        path: &Path,
        request: &S3Request<'_>,
        is_head: bool,
    ) -> AdapterResult {
        let mut options = request.get_options("").with_head(is_head);
        options.range = match options.range.take().filter(|_| !is_head) {
            // Azure does not support suffix ranges.
            Some(GetRange::Suffix(bytes)) => Some(GetRange::Offset(
                self.cloud.store.head(path).await?.size.saturating_sub(bytes),
            )),
            range => range,
        };

        let is_partial = options.range.is_some();
        let object = self.cloud.store.get_opts(path, options).await?;
        if is_folder_marker(&object) {
            return Err(NO_SUCH_KEY);
        }

        let meta = &object.meta;
        let range = &object.range;
        let bytes = if is_partial { range.end - range.start } else { meta.size };
        let last_modified = meta.last_modified.format("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let mut headers = vec![
            ("accept-ranges".to_owned(), "bytes".to_owned()),
            ("content-length".to_owned(), bytes.to_string()),
            ("etag".to_owned(), quote_etag(meta.e_tag.as_deref())),
            ("last-modified".to_owned(), last_modified),
        ];
        if is_partial {
            let content_range =
                format!("bytes {}-{}/{}", range.start, range.end.saturating_sub(1), meta.size);
            headers.push(("content-range".to_owned(), content_range));
        }

        for (attribute, value) in &object.attributes {
            let name = match attribute {
                Attribute::Metadata(name) => Some(format!("{METADATA_HEADER_PREFIX}{name}")),
                _ => ATTRIBUTE_HEADERS
                    .into_iter()
                    .find(|it| it.1 == *attribute)
                    .map(|it| it.0.to_owned()),
            };
            headers.extend(name.map(|name| (name, value.to_string())));
        }

        let content = if is_head { stream::empty().boxed() } else { object.into_stream() };
        let mut response =
            HttpResponse::new(HttpResponseBody::new(StreamingBody(Mutex::new(content))));
        if is_partial {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        for (name, value) in headers {
            set_header(&mut response, &name, &value);
        }
        Ok(response)
    }

    async fn put_object(&self, path: &Path, request: &S3Request<'_>) -> AdapterResult {
        let mode = match (request.header("if-match"), request.header("if-none-match")) {
            (None, None) => PutMode::Overwrite,
            (None, Some("*")) => PutMode::Create,
            _ => return Err(NOT_IMPLEMENTED),
        };
        let options =
            PutOptions { mode, attributes: request.attributes(), ..PutOptions::default() };
        let put_result = self.cloud.store.put_opts(path, request.body.clone(), options).await?;
        Ok(etag_response(put_result.e_tag.as_deref()))
    }

    /// Returns the source of a copy request. Only copies within the cluster's own bucket are
    /// supported.
    fn copy_source(&self, request: &S3Request<'_>) -> Result<Path, AdapterError> {
        let source = request.header(COPY_SOURCE_HEADER).filter(|it| !it.contains('?'));
        let source = percent_decode_str(source.ok_or(NOT_IMPLEMENTED)?).decode_utf8_lossy();
        match source.trim_start_matches('/').split_once('/') {
            Some((DEFAULT_BUCKET, key)) => self.object_path(key).ok_or(NO_SUCH_KEY),
            _ => Err(NOT_IMPLEMENTED),
        }
    }

    /// Copies an object through this process, because Azure's server-side copy may still be running
    /// when it responds.
    async fn copy_object(&self, path: &Path, request: &S3Request<'_>) -> AdapterResult {
        let store = &self.cloud.store;
        let options = request.get_options("x-amz-copy-source-");
        let object = store.get_opts(&self.copy_source(request)?, options).await?;
        if object.meta.size > MAX_COPY_BYTES {
            return Err(TOO_LARGE);
        }

        let attributes = match request.header("x-amz-metadata-directive") {
            Some("REPLACE") => request.attributes(),
            _ => object.attributes.clone(),
        };
        let put_result =
            store.put_opts(path, object.bytes().await?.into(), attributes.into()).await?;
        Ok(xml_response(
            "CopyObjectResult",
            &xml_element("ETag", &quote_etag(put_result.e_tag.as_deref())),
        ))
    }

    async fn upload_part(&self, path: &Path, id: String, request: &S3Request<'_>) -> AdapterResult {
        let number = request.parameter("partNumber").and_then(|it| it.parse::<usize>().ok());
        let index = number.and_then(|number| number.checked_sub(1)).ok_or(INVALID_ARGUMENT)?;
        let store = &self.cloud.store;
        if request.header(COPY_SOURCE_HEADER).is_none() {
            let part = store.put_part(path, &id, index, request.body.clone()).await?;
            return Ok(etag_response(Some(part.content_id.as_str())));
        }

        let object = store
            .get_opts(&self.copy_source(request)?, request.get_options("x-amz-copy-source-"))
            .await?;
        if object.range.end - object.range.start > MAX_COPY_BYTES {
            return Err(TOO_LARGE);
        }
        let part = store.put_part(path, &id, index, object.bytes().await?.into()).await?;
        Ok(xml_response(
            "CopyPartResult",
            &xml_element("ETag", &quote_etag(Some(part.content_id.as_str()))),
        ))
    }

    async fn complete_upload(
        &self,
        path: &Path,
        id: String,
        request: &S3Request<'_>,
    ) -> AdapterResult {
        let body = Bytes::from(request.body.clone());
        let CompleteUploadRequest { parts } =
            quick_xml::de::from_reader(&*body).map_err(|_| INVALID_ARGUMENT)?;
        let to_part_id = |CompletedPart { etag }: CompletedPart| PartId {
            content_id: match self.cloud.service {
                StorageService::Azure => etag.trim_matches('"').to_owned(),
                _ => quote_etag(Some(etag.as_str())),
            },
        };
        let parts: Vec<PartId> = parts.into_iter().map(to_part_id).collect();
        if parts.is_empty() {
            return Err(INVALID_ARGUMENT);
        }

        let put_result = self.cloud.store.complete_multipart(path, &id, parts).await?;
        let etag = xml_element("ETag", &quote_etag(put_result.e_tag.as_deref()));
        Ok(xml_response(
            "CompleteMultipartUploadResult",
            &(xml_element("Key", &request.key) + &etag),
        ))
    }

    /// Handles both `ListObjects` and `ListObjectsV2`.
    async fn list_objects(&self, request: &S3Request<'_>) -> AdapterResult {
        let parameter = |name: &str| request.parameter(name).filter(|value| !value.is_empty());
        let prefix = parameter("prefix").unwrap_or_default();
        let start_after = parameter("start-after").or(parameter("marker")).unwrap_or_default();
        let use_delimiter = match parameter("delimiter") {
            None => false,
            Some("/") => true,
            Some(_) => return Err(NOT_IMPLEMENTED),
        };
        let max_keys = parameter("max-keys").and_then(|it| it.parse::<usize>().ok());
        let max_keys = max_keys.unwrap_or(MAX_PAGE_ENTRIES).clamp(1, MAX_PAGE_ENTRIES);

        let mut token = parameter("continuation-token").map(str::to_owned);
        let mut entries = ListingEntries::new();
        // Not every server supports starting after a key, so earlier pages are skipped here.
        loop {
            token = self.fetch_page(prefix, use_delimiter, max_keys, token, &mut entries).await?;
            entries.retain(|key, _| key.as_str() > start_after);
            if !entries.is_empty() || token.is_none() {
                break;
            }
        }

        let is_encoded = parameter("encoding-type") == Some("url");
        let key_element = |name: &str, key: &str| match is_encoded {
            true => xml_element(name, &url_encode(key)),
            false => xml_element(name, key),
        };
        let mut body = key_element("Prefix", prefix);
        let count = entries.len();
        let is_truncated = token.is_some();
        let _ = write!(
            body,
            "<KeyCount>{count}</KeyCount><MaxKeys>{max_keys}</MaxKeys><IsTruncated>{is_truncated}</IsTruncated>"
        );
        body.extend(is_encoded.then(|| xml_element("EncodingType", "url")));
        body.extend(use_delimiter.then(|| xml_element("Delimiter", "/")));
        if let (Some(token), Some(last_key)) = (&token, entries.keys().next_back()) {
            body += &match parameter("list-type") {
                Some(_) => xml_element("NextContinuationToken", token),
                None => key_element("NextMarker", last_key),
            };
        }

        for (key, meta) in entries.iter().filter_map(|(key, meta)| Some((key, meta.as_ref()?))) {
            let last_modified = meta.last_modified.to_rfc3339_opts(SecondsFormat::Millis, true);
            let key = key_element("Key", key);
            let etag = xml_element("ETag", &quote_etag(meta.e_tag.as_deref()));
            let bytes = meta.size;
            let _ = write!(
                body,
                "<Contents>{key}<LastModified>{last_modified}</LastModified>{etag}<Size>{bytes}</Size></Contents>"
            );
        }
        for (key, _) in entries.iter().filter(|(_, meta)| meta.is_none()) {
            let _ = write!(body, "<CommonPrefixes>{}</CommonPrefixes>", key_element("Prefix", key));
        }

        Ok(xml_response("ListBucketResult", &body))
    }

    /// Adds a page to `entries`, and returns the token of the next one.
    async fn fetch_page(
        &self,
        prefix: &str,
        use_delimiter: bool,
        max_keys: usize,
        page_token: Option<String>,
        entries: &mut ListingEntries,
    ) -> Result<Option<String>, Error> {
        let store = &self.cloud.store;
        let full_prefix = format!("{}{prefix}", self.root);
        // On Azure, `object_store` omits the object whose key equals the prefix.
        let needs_prefix_lookup =
            self.cloud.service == StorageService::Azure && page_token.is_none();
        let options = PaginatedListOptions {
            delimiter: use_delimiter.then(|| "/".into()),
            max_keys: Some(max_keys),
            page_token,
            ..PaginatedListOptions::default()
        };

        let list_prefix = Some(full_prefix.as_str()).filter(|it| !it.is_empty());
        let page = store.list_paginated(list_prefix, options).await?;
        let mut objects = page.result.objects;
        if let Some(path) =
            self.object_path(prefix).filter(|_| needs_prefix_lookup && !prefix.is_empty())
        {
            objects.extend(self.head_object(&path).await?);
        }

        let lookups: Vec<_> = objects.into_iter().map(|meta| self.restore_key(meta)).collect();
        let keyed_objects: Vec<_> =
            stream::iter(lookups).buffered(LOOKUP_CONCURRENCY).try_collect().await?;
        let folders = page.result.common_prefixes.iter().map(|it| (format!("{it}/"), None));
        for (key, meta) in keyed_objects.into_iter().chain(folders) {
            let key = key
                .strip_prefix(&self.root)
                .filter(|key| key.starts_with(prefix) && !key.is_empty());
            entries.extend(key.map(|key| (key.to_owned(), meta)));
        }
        Ok(page.page_token)
    }

    /// Pairs a listed object with its real key, restoring the trailing slash that `object_store`
    /// drops from folder markers.
    async fn restore_key(&self, meta: ObjectMeta) -> Result<(String, Option<ObjectMeta>), Error> {
        // An empty entry is a folder marker unless an empty object really exists at the key without
        // the slash.
        let is_folder =
            meta.size == 0 && self.head_object(&meta.location).await?.is_none_or(|it| it.size > 0);
        Ok((format!("{}{}", meta.location, if is_folder { "/" } else { "" }), Some(meta)))
    }

    async fn head_object(&self, path: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.cloud.store.get_opts(path, GetOptions::new().with_head(true)).await {
            Err(Error::NotFound { .. }) => Ok(None),
            object => object.map(|object| (!is_folder_marker(&object)).then_some(object.meta)),
        }
    }
}

fn is_folder_marker(object: &GetResult) -> bool {
    let marker = object.attributes.get(&Attribute::Metadata(FOLDER_MARKER_KEY.into()));
    object.meta.size == 0 && marker.is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

/// Parses a `Range` header. As in S3, an invalid range means the whole object.
fn parse_range(text: &str) -> Option<GetRange> {
    match text.trim().strip_prefix("bytes=")?.split_once('-')? {
        ("", bytes) => bytes.parse().ok().map(GetRange::Suffix),
        (first, "") => first.parse().ok().map(GetRange::Offset),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
            (first <= last).then(|| GetRange::Bounded(first..last.saturating_add(1)))
        }
    }
}

/// Quotes an ETag as S3 does. Azure listings omit the quotes.
fn quote_etag(etag: Option<&str>) -> String {
    format!("\"{}\"", etag.unwrap_or_default().trim_matches('"'))
}

fn xml_element(name: &str, text: &str) -> String {
    format!("<{name}>{}</{name}>", escape(text))
}

fn status_response(status: StatusCode, body: String) -> HttpResponse {
    let mut response = HttpResponse::new(body.into());
    *response.status_mut() = status;
    response
}

fn etag_response(etag: Option<&str>) -> HttpResponse {
    let mut response = status_response(StatusCode::OK, String::new());
    set_header(&mut response, "etag", &quote_etag(etag));
    response
}

fn xml_response(name: &str, content: &str) -> HttpResponse {
    let mut response = status_response(StatusCode::OK, format!("<{name}>{content}</{name}>"));
    set_header(&mut response, "content-type", "application/xml");
    response
}

fn error_response(status: StatusCode, code: &str) -> HttpResponse {
    status_response(status, format!("<Error>{}</Error>", xml_element("Code", code)))
}

/// Sets a header, unless its name or value is invalid in HTTP.
fn set_header(response: &mut HttpResponse, name: &str, value: &str) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
        response.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_headers_are_parsed_like_s3() {
        assert_eq!(parse_range("bytes=2-2"), Some(GetRange::Bounded(2..3)));
        assert_eq!(parse_range("bytes=2-"), Some(GetRange::Offset(2)));
        assert_eq!(parse_range("bytes=-2"), Some(GetRange::Suffix(2)));
        for invalid_range in ["", "bytes=-", "bytes=3-2", "bytes=0-1,4-5", "rows=1-2", "bytes=a-b"]
        {
            assert_eq!(parse_range(invalid_range), None, "{invalid_range}");
        }
    }
}
