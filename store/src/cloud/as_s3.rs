//! Answers requests of S3's API from a bucket of Google or Azure, within this process. So the readers of data and the
//! cluster's S3 server need to know only one API. A request that has no equivalent gets `NotImplemented`.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use api::lock;
use api::spec::buckets::Service;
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

use super::Cloud;
use crate::channels::bucket::encode;
use crate::error::{Attempt, StoreError};
use crate::own_bucket::OWN;
use crate::s3::Access;
use crate::transport::{pieces_of, unknown};

/// Most entries in a page of a listing, as in S3.
const PAGE_MAX: usize = 1_000;
const LOOK_UPS_AT_ONCE: usize = 32;
/// Most bytes that one request copies. Clients copy large objects in parts of 8 MiB.
const COPY_BYTES_MAX: u64 = 128 << 20;
/// The headers that an object keeps, besides its metadata.
const ATTRIBUTES: [(&str, Attribute); 5] = [
    ("cache-control", Attribute::CacheControl),
    ("content-disposition", Attribute::ContentDisposition),
    ("content-encoding", Attribute::ContentEncoding),
    ("content-language", Attribute::ContentLanguage),
    ("content-type", Attribute::ContentType),
];
const METADATA: &str = "x-amz-meta-";
/// Azure shows a folder as an empty object with this metadata, if the account has a hierarchical namespace. Hadoop and
/// BlobFuse write such objects in other accounts, too.
const FOLDER_MARK: &str = "hdi_isfolder";
const COPY_SOURCE: &str = "x-amz-copy-source";
/// Parameters that change the meaning of a request in a way that is not supported.
const UNSUPPORTED: [&str; 3] = ["delete", "versionId", "versions"];
/// Ids of uploads begin with this, because Azure's are empty.
const UPLOAD: &str = "u";

struct AsS3 {
    cloud: Cloud,
    /// The addresses of all requests begin with it.
    url: String,
    /// The keys of all objects begin with it.
    root: String,
}

/// The parts of a request.
struct Asked<'a> {
    key: String,
    query: BTreeMap<String, String>,
    headers: &'a HeaderMap,
    body: PutPayload,
}

enum Failure {
    /// The status and the code of S3's error.
    Refused(StatusCode, &'static str),
    Store(Error),
}

const NOT_IMPLEMENTED: Failure = Failure::Refused(StatusCode::NOT_IMPLEMENTED, "NotImplemented");
const INVALID: Failure = Failure::Refused(StatusCode::BAD_REQUEST, "InvalidArgument");
const NO_KEY: Failure = Failure::Refused(StatusCode::NOT_FOUND, "NoSuchKey");
const TOO_LARGE: Failure = Failure::Refused(StatusCode::BAD_REQUEST, "EntityTooLarge");

/// The objects and folders (`None`) of a listing, by their keys.
type Entries = BTreeMap<String, Option<ObjectMeta>>;
type Answer = Result<HttpResponse, Failure>;

/// The request that completes an upload.
#[derive(Deserialize)]
struct Parts {
    #[serde(default, rename = "Part")]
    parts: Vec<Part>,
}

#[derive(Deserialize)]
struct Part {
    #[serde(rename = "ETag")]
    etag: String,
}

/// The content of an object as the body of an answer, which must be `Sync`.
struct Streamed(Mutex<BoxStream<'static, Result<Bytes, Error>>>);

impl Body for Streamed {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let next = lock(&self.0).poll_next_unpin(context);
        next.map(|next| next.map(|bytes| bytes.map(Frame::data).map_err(unknown)))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl Cloud {
    /// The same bucket, for requests of S3's API.
    pub(super) fn into_s3(self) -> Access {
        let root: String = self.root.parts().map(|part| format!("{}/", part.as_ref())).collect();
        let url = format!("{}/{}", self.url, encode(&root)).trim_end_matches('/').to_owned();
        let (server, place) = (self.url.clone(), self.place.clone());
        let client = HttpClient::new(AsS3 { cloud: self, url: url.clone(), root });
        Access { client, server, url, place }
    }
}

impl fmt::Debug for AsS3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AsS3({})", self.url)
    }
}

#[async_trait::async_trait]
impl HttpService for AsS3 {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let address = request.uri().to_string();
        let url = reqwest::Url::parse(&address).map_err(unknown)?;
        let path = address.split('?').next().and_then(|path| path.strip_prefix(&self.url));
        let Some(path) = path else { return Ok(refusal(StatusCode::BAD_REQUEST, "InvalidURI")) };
        let key = percent_decode_str(path.strip_prefix('/').unwrap_or(path)).decode_utf8_lossy();
        let asked = Asked {
            key: key.into_owned(),
            query: url.query_pairs().into_owned().collect(),
            headers: request.headers(),
            body: pieces_of(&request).await?.into_iter().collect(),
        };
        let error = match self.answer(request.method().as_str(), &asked).await {
            Ok(answer) => return Ok(answer),
            Err(Failure::Refused(status, code)) => return Ok(refusal(status, code)),
            Err(Failure::Store(Error::NotModified { .. })) => {
                return Ok(with_status(StatusCode::NOT_MODIFIED, String::new()));
            }
            Err(Failure::Store(Error::AlreadyExists { .. } | Error::Precondition { .. })) => {
                return Ok(refusal(StatusCode::PRECONDITION_FAILED, "PreconditionFailed"));
            }
            Err(Failure::Store(error)) => error,
        };
        let attempt = Attempt { place: &self.cloud.place, operation: "reach", key: &asked.key };
        match attempt.failed(error) {
            StoreError::NotFound { .. } => Ok(refusal(StatusCode::NOT_FOUND, "NoSuchKey")),
            StoreError::NoBucket(_) => Ok(refusal(StatusCode::NOT_FOUND, "NoSuchBucket")),
            StoreError::Denied { code, .. } => Ok(refusal(StatusCode::FORBIDDEN, &code)),
            StoreError::Corrupt { .. } => {
                Ok(refusal(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange"))
            }
            error => Err(unknown(error)),
        }
    }
}

impl Asked<'_> {
    fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    fn attributes(&self) -> Attributes {
        let attribute = |name: &str| match name.strip_prefix(METADATA) {
            Some(name) => Some(Attribute::Metadata(name.to_owned().into())),
            None => ATTRIBUTES.into_iter().find(|it| it.0 == name).map(|it| it.1),
        };
        let pair = |(name, value): (&HeaderName, &HeaderValue)| {
            Some((attribute(name.as_str())?, value.to_str().ok()?.to_owned()))
        };
        self.headers.iter().filter_map(pair).collect()
    }

    /// What it wants to read. `start`: how the names of these headers begin.
    fn options(&self, start: &str) -> GetOptions {
        let header = |name: &str| self.header(&format!("{start}{name}")).map(str::to_owned);
        let time = |name: &str| {
            Some(DateTime::parse_from_rfc2822(&header(name)?).ok()?.with_timezone(&Utc))
        };
        GetOptions {
            if_match: header("if-match"),
            if_none_match: header("if-none-match"),
            if_modified_since: time("if-modified-since"),
            if_unmodified_since: time("if-unmodified-since"),
            range: header("range").and_then(|text| range(&text)),
            ..GetOptions::default()
        }
    }
}

impl AsS3 {
    async fn answer(&self, method: &str, asked: &Asked<'_>) -> Answer {
        let has = |name: &str| asked.query.contains_key(name);
        let has_own_key = asked.header("x-amz-server-side-encryption-customer-key").is_some();
        if has_own_key || UNSUPPORTED.into_iter().any(has) {
            return Err(NOT_IMPLEMENTED);
        }
        if asked.key.is_empty() {
            return match method {
                "HEAD" | "PUT" => Ok(with_status(StatusCode::OK, String::new())),
                "GET" if has("location") => Ok(xml("LocationConstraint", "")),
                "GET" if has("versioning") => Ok(xml("VersioningConfiguration", "")),
                "GET" if !has("uploads") => self.list(asked).await,
                _ => Err(NOT_IMPLEMENTED),
            };
        }
        let is_read = matches!(method, "GET" | "HEAD");
        let path = self.path(&asked.key).ok_or(if is_read { NO_KEY } else { INVALID })?;
        let store = &self.cloud.store;
        let is_conditional =
            ["if-match", "if-none-match"].iter().any(|it| asked.header(it).is_some());
        let upload = asked.parameter("uploadId");
        let upload = upload.map(|id| id.strip_prefix(UPLOAD).unwrap_or(id).to_owned());
        match (method, upload) {
            ("GET", None) if has("tagging") => Ok(xml("Tagging", "<TagSet></TagSet>")),
            ("GET" | "HEAD", None) if !has("partNumber") => {
                self.read(&path, asked, method == "HEAD").await
            }
            ("PUT", None) if asked.header(COPY_SOURCE).is_none() => self.write(&path, asked).await,
            _ if is_conditional => Err(NOT_IMPLEMENTED),
            ("PUT", None) => self.copy(&path, asked).await,
            ("PUT", Some(id)) => self.write_part(&path, id, asked).await,
            ("POST", None) if has("uploads") => {
                let id = match self.cloud.service {
                    // The library cannot give attributes to such an upload.
                    Service::Azure => store.create_multipart(&path).await?,
                    _ => store.create_multipart_opts(&path, asked.attributes().into()).await?,
                };
                let id = tag("UploadId", &format!("{UPLOAD}{id}"));
                Ok(xml("InitiateMultipartUploadResult", &(tag("Key", &asked.key) + &id)))
            }
            ("POST", Some(id)) => self.complete(&path, id, asked).await,
            ("DELETE", upload) => {
                let deleted = match upload {
                    Some(id) => store.abort_multipart(&path, &id).await,
                    None => store.delete(&path).await,
                };
                match deleted {
                    Ok(()) | Err(Error::NotFound { .. }) => {
                        Ok(with_status(StatusCode::NO_CONTENT, String::new()))
                    }
                    Err(error) => Err(error.into()),
                }
            }
            _ => Err(NOT_IMPLEMENTED),
        }
    }

    /// `None` for a key that the library would change, such as `a/`.
    fn path(&self, key: &str) -> Option<Path> {
        let whole = format!("{}{key}", self.root);
        Path::parse(&whole).ok().filter(|path| path.as_ref() == whole.as_str())
    }

    async fn read(&self, path: &Path, asked: &Asked<'_>, is_head: bool) -> Answer {
        let mut options = asked.options("").with_head(is_head);
        options.range = match options.range.take().filter(|_| !is_head) {
            // Azure does not count from the end.
            Some(GetRange::Suffix(bytes)) => Some(GetRange::Offset(
                self.cloud.store.head(path).await?.size.saturating_sub(bytes),
            )),
            range => range,
        };
        let is_part = options.range.is_some();
        let found = self.cloud.store.get_opts(path, options).await?;
        if is_marked_folder(&found) {
            return Err(NO_KEY);
        }
        let (meta, range) = (&found.meta, &found.range);
        let bytes = if is_part { range.end - range.start } else { meta.size };
        let time = meta.last_modified.format("%a, %d %b %Y %H:%M:%S GMT").to_string();
        let mut headers = vec![
            ("accept-ranges".to_owned(), "bytes".to_owned()),
            ("content-length".to_owned(), bytes.to_string()),
            ("etag".to_owned(), quoted(meta.e_tag.as_deref())),
            ("last-modified".to_owned(), time),
        ];
        if is_part {
            let part =
                format!("bytes {}-{}/{}", range.start, range.end.saturating_sub(1), meta.size);
            headers.push(("content-range".to_owned(), part));
        }
        for (attribute, value) in &found.attributes {
            let name = match attribute {
                Attribute::Metadata(name) => Some(format!("{METADATA}{name}")),
                _ => ATTRIBUTES.into_iter().find(|it| it.1 == *attribute).map(|it| it.0.to_owned()),
            };
            headers.extend(name.map(|name| (name, value.to_string())));
        }
        let content = if is_head { stream::empty().boxed() } else { found.into_stream() };
        let mut answer = HttpResponse::new(HttpResponseBody::new(Streamed(Mutex::new(content))));
        if is_part {
            *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        for (name, value) in headers {
            set(&mut answer, &name, &value);
        }
        Ok(answer)
    }

    async fn write(&self, path: &Path, asked: &Asked<'_>) -> Answer {
        let mode = match (asked.header("if-match"), asked.header("if-none-match")) {
            (None, None) => PutMode::Overwrite,
            (None, Some("*")) => PutMode::Create,
            _ => return Err(NOT_IMPLEMENTED),
        };
        let options = PutOptions { mode, attributes: asked.attributes(), ..PutOptions::default() };
        let written = self.cloud.store.put_opts(path, asked.body.clone(), options).await?;
        Ok(with_etag(written.e_tag.as_deref()))
    }

    /// The object that a request copies. Only the cluster's own bucket is written in this way.
    fn source(&self, asked: &Asked<'_>) -> Result<Path, Failure> {
        let source = asked.header(COPY_SOURCE).filter(|it| !it.contains('?'));
        let source = percent_decode_str(source.ok_or(NOT_IMPLEMENTED)?).decode_utf8_lossy();
        match source.trim_start_matches('/').split_once('/') {
            Some((OWN, key)) => self.path(key).ok_or(NO_KEY),
            _ => Err(NOT_IMPLEMENTED),
        }
    }

    /// The content passes through this process, because Azure's own copy may end after its answer.
    async fn copy(&self, path: &Path, asked: &Asked<'_>) -> Answer {
        let (store, options) = (&self.cloud.store, asked.options("x-amz-copy-source-"));
        let found = store.get_opts(&self.source(asked)?, options).await?;
        if found.meta.size > COPY_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let attributes = match asked.header("x-amz-metadata-directive") {
            Some("REPLACE") => asked.attributes(),
            _ => found.attributes.clone(),
        };
        let written = store.put_opts(path, found.bytes().await?.into(), attributes.into()).await?;
        Ok(xml("CopyObjectResult", &tag("ETag", &quoted(written.e_tag.as_deref()))))
    }

    async fn write_part(&self, path: &Path, id: String, asked: &Asked<'_>) -> Answer {
        let number = asked.parameter("partNumber").and_then(|it| it.parse::<usize>().ok());
        let index = number.and_then(|number| number.checked_sub(1)).ok_or(INVALID)?;
        let store = &self.cloud.store;
        if asked.header(COPY_SOURCE).is_none() {
            let part = store.put_part(path, &id, index, asked.body.clone()).await?;
            return Ok(with_etag(Some(part.content_id.as_str())));
        }
        let found =
            store.get_opts(&self.source(asked)?, asked.options("x-amz-copy-source-")).await?;
        if found.range.end - found.range.start > COPY_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        let part = store.put_part(path, &id, index, found.bytes().await?.into()).await?;
        Ok(xml("CopyPartResult", &tag("ETag", &quoted(Some(part.content_id.as_str())))))
    }

    async fn complete(&self, path: &Path, id: String, asked: &Asked<'_>) -> Answer {
        let body = Bytes::from(asked.body.clone());
        let Parts { parts } = quick_xml::de::from_reader(&*body).map_err(|_| INVALID)?;
        let part = |Part { etag }: Part| PartId {
            content_id: match self.cloud.service {
                Service::Azure => etag.trim_matches('"').to_owned(),
                _ => quoted(Some(etag.as_str())),
            },
        };
        let parts: Vec<PartId> = parts.into_iter().map(part).collect();
        if parts.is_empty() {
            return Err(INVALID);
        }
        let written = self.cloud.store.complete_multipart(path, &id, parts).await?;
        let etag = tag("ETag", &quoted(written.e_tag.as_deref()));
        Ok(xml("CompleteMultipartUploadResult", &(tag("Key", &asked.key) + &etag)))
    }

    /// Both versions of a listing.
    async fn list(&self, asked: &Asked<'_>) -> Answer {
        let parameter = |name: &str| asked.parameter(name).filter(|value| !value.is_empty());
        let prefix = parameter("prefix").unwrap_or_default();
        let after = parameter("start-after").or(parameter("marker")).unwrap_or_default();
        let has_folders = match parameter("delimiter") {
            None => false,
            Some("/") => true,
            Some(_) => return Err(NOT_IMPLEMENTED),
        };
        let most = parameter("max-keys").and_then(|it| it.parse::<usize>().ok());
        let most = most.unwrap_or(PAGE_MAX).clamp(1, PAGE_MAX);
        let mut token = parameter("continuation-token").map(str::to_owned);
        let mut entries = Entries::new();
        // Not every server can begin after a key, so the pages before it are skipped.
        loop {
            token = self.page(prefix, has_folders, most, token, &mut entries).await?;
            entries.retain(|key, _| key.as_str() > after);
            if !entries.is_empty() || token.is_none() {
                break;
            }
        }
        let is_encoded = parameter("encoding-type") == Some("url");
        let key_tag = |name: &str, key: &str| match is_encoded {
            true => tag(name, &encode(key)),
            false => tag(name, key),
        };
        let mut text = key_tag("Prefix", prefix);
        let (count, is_cut) = (entries.len(), token.is_some());
        let _ = write!(
            text,
            "<KeyCount>{count}</KeyCount><MaxKeys>{most}</MaxKeys><IsTruncated>{is_cut}</IsTruncated>"
        );
        text.extend(is_encoded.then(|| tag("EncodingType", "url")));
        text.extend(has_folders.then(|| tag("Delimiter", "/")));
        if let (Some(token), Some(last)) = (&token, entries.keys().next_back()) {
            text += &match parameter("list-type") {
                Some(_) => tag("NextContinuationToken", token),
                None => key_tag("NextMarker", last),
            };
        }
        for (key, meta) in entries.iter().filter_map(|(key, it)| Some((key, it.as_ref()?))) {
            let time = meta.last_modified.to_rfc3339_opts(SecondsFormat::Millis, true);
            let (key, etag) = (key_tag("Key", key), tag("ETag", &quoted(meta.e_tag.as_deref())));
            let bytes = meta.size;
            let _ = write!(
                text,
                "<Contents>{key}<LastModified>{time}</LastModified>{etag}<Size>{bytes}</Size></Contents>"
            );
        }
        for (key, _) in entries.iter().filter(|(_, meta)| meta.is_none()) {
            let _ = write!(text, "<CommonPrefixes>{}</CommonPrefixes>", key_tag("Prefix", key));
        }
        Ok(xml("ListBucketResult", &text))
    }

    /// Adds a page to `entries`, and returns the token of the next one.
    async fn page(
        &self,
        prefix: &str,
        has_folders: bool,
        most: usize,
        page_token: Option<String>,
        entries: &mut Entries,
    ) -> Result<Option<String>, Error> {
        let (store, whole) = (&self.cloud.store, format!("{}{prefix}", self.root));
        // For Azure, the library leaves out the object whose key is the prefix itself.
        let is_missed = self.cloud.service == Service::Azure && page_token.is_none();
        let options = PaginatedListOptions {
            delimiter: has_folders.then(|| "/".into()),
            max_keys: Some(most),
            page_token,
            ..PaginatedListOptions::default()
        };
        let start = Some(whole.as_str()).filter(|it| !it.is_empty());
        let page = store.list_paginated(start, options).await?;
        let mut objects = page.result.objects;
        if let Some(path) = self.path(prefix).filter(|_| is_missed && !prefix.is_empty()) {
            objects.extend(self.find(&path).await?);
        }
        let named: Vec<_> = objects.into_iter().map(|meta| self.named(meta)).collect();
        let named: Vec<_> = stream::iter(named).buffered(LOOK_UPS_AT_ONCE).try_collect().await?;
        let folders = page.result.common_prefixes.iter().map(|it| (format!("{it}/"), None));
        for (key, meta) in named.into_iter().chain(folders) {
            let key = key
                .strip_prefix(&self.root)
                .filter(|key| key.starts_with(prefix) && !key.is_empty());
            entries.extend(key.map(|key| (key.to_owned(), meta)));
        }
        Ok(page.page_token)
    }

    /// An object of a listing with its real key. The library drops the slash of the empty objects that stand for folders.
    async fn named(&self, meta: ObjectMeta) -> Result<(String, Option<ObjectMeta>), Error> {
        let is_folder =
            meta.size == 0 && self.find(&meta.location).await?.is_none_or(|it| it.size > 0);
        Ok((format!("{}{}", meta.location, if is_folder { "/" } else { "" }), Some(meta)))
    }

    async fn find(&self, path: &Path) -> Result<Option<ObjectMeta>, Error> {
        match self.cloud.store.get_opts(path, GetOptions::new().with_head(true)).await {
            Err(Error::NotFound { .. }) => Ok(None),
            found => found.map(|found| (!is_marked_folder(&found)).then_some(found.meta)),
        }
    }
}

fn is_marked_folder(found: &GetResult) -> bool {
    let mark = found.attributes.get(&Attribute::Metadata(FOLDER_MARK.into()));
    found.meta.size == 0 && mark.is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

/// The range in a header. As in S3, one that cannot be read means everything.
fn range(text: &str) -> Option<GetRange> {
    match text.trim().strip_prefix("bytes=")?.split_once('-')? {
        ("", bytes) => bytes.parse().ok().map(GetRange::Suffix),
        (first, "") => first.parse().ok().map(GetRange::Offset),
        (first, last) => {
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last).then(|| GetRange::Bounded(first..last.saturating_add(1)))
        }
    }
}

/// An entity tag as S3 writes it. Azure's listings have no quotes.
fn quoted(etag: Option<&str>) -> String {
    format!("\"{}\"", etag.unwrap_or_default().trim_matches('"'))
}

fn tag(name: &str, text: &str) -> String {
    format!("<{name}>{}</{name}>", escape(text))
}

fn with_status(status: StatusCode, body: String) -> HttpResponse {
    let mut answer = HttpResponse::new(body.into());
    *answer.status_mut() = status;
    answer
}

fn with_etag(etag: Option<&str>) -> HttpResponse {
    let mut answer = with_status(StatusCode::OK, String::new());
    set(&mut answer, "etag", &quoted(etag));
    answer
}

fn xml(name: &str, content: &str) -> HttpResponse {
    let mut answer = with_status(StatusCode::OK, format!("<{name}>{content}</{name}>"));
    set(&mut answer, "content-type", "application/xml");
    answer
}

fn refusal(status: StatusCode, code: &str) -> HttpResponse {
    with_status(status, format!("<Error>{}</Error>", tag("Code", code)))
}

/// Sets a header, unless HTTP cannot carry it.
fn set(answer: &mut HttpResponse, name: &str, value: &str) {
    if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
        answer.headers_mut().insert(name, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_s3_reads_them() {
        assert_eq!(range("bytes=2-2"), Some(GetRange::Bounded(2..3)));
        assert_eq!(range("bytes=2-"), Some(GetRange::Offset(2)));
        assert_eq!(range("bytes=-2"), Some(GetRange::Suffix(2)));
        for wrong in ["", "bytes=-", "bytes=3-2", "bytes=0-1,4-5", "rows=1-2", "bytes=a-b"] {
            assert_eq!(range(wrong), None, "{wrong}");
        }
    }
}
