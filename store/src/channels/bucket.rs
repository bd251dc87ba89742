//! A read-only S3 client for data channels (a job's named inputs), whose objects may have any key.
//!
//! `object_store` rejects some keys (`a//b`, a leading slash, control characters), conflates others
//! (`train/` and `train`), and cannot list a bucket that contains any of them. This module
//! therefore sends its own requests.

use std::fmt;
use std::ops::Range;

use api::config::StoreSection;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use object_store::Error;
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use super::file_list::ObjectList;
use crate::cloud;
use crate::encryption::sealing::is_encrypted;
use crate::error::{ErrorContext, StoreError, StoreLocation};
use crate::s3::{BucketConnection, RETRY_TIMEOUT};
use crate::store::{MAX_LISTED_OBJECTS, retry_for};

/// The characters that S3 requires to be percent-encoded in a URL.
const URL_ENCODE_SET: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// The listing of a channel with this many objects takes about 180 MB in each rank.
const MAX_CHANNEL_OBJECTS: usize = 4_000_000;

/// How to list a bucket.
#[derive(Clone, Copy)]
pub(super) struct ListOptions<'a> {
    /// The listing may stop once it has this many objects.
    pub(super) min_objects: usize,
    /// A server's listing fails if it has more objects.
    pub(super) max_objects: usize,
    /// Called from time to time with the number of objects found so far.
    pub(super) on_progress: &'a (dyn Fn(usize) + Sync),
}

impl ListOptions<'_> {
    /// For a complete listing that stays in its compact form.
    pub(super) fn compact() -> Self {
        Self { min_objects: usize::MAX, max_objects: MAX_CHANNEL_OBJECTS, on_progress: &|_| () }
    }

    /// For a complete listing that is expanded into a `Vec`, which takes several times the memory.
    pub(super) fn expanded() -> Self {
        Self { max_objects: MAX_LISTED_OBJECTS, ..Self::compact() }
    }
}

/// A bucket to read data from.
#[derive(Clone)]
pub struct BucketReader {
    pub(super) name: String,
    connection: BucketConnection,
}

/// An object in a bucket listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BucketObject {
    /// The object's key.
    pub key: String,
    /// The object's size.
    pub bytes: u64,
    /// The ETag, which changes with the content.
    pub etag: String,
}

/// A direct child of a folder: an object or a subfolder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FolderEntry {
    /// The name within the folder, without slashes.
    pub name: String,
    /// The size, or `None` for a folder.
    pub bytes: Option<u64>,
    /// The modification time, in milliseconds since the Unix epoch.
    pub modified_ms: Option<u64>,
}

/// A page of a folder's direct children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FolderListing {
    /// Sorted by name.
    pub entries: Vec<FolderEntry>,
    /// The token for the next page, or `None` on the last page.
    pub next_token: Option<String>,
}

/// The body of a `ListObjectsV2` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListObjectsPage {
    #[serde(default)]
    contents: Vec<ListObjectsEntry>,
    #[serde(default)]
    common_prefixes: Vec<CommonPrefix>,
    next_continuation_token: Option<String>,
    /// `url` if the server has encoded the keys.
    encoding_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListObjectsEntry {
    key: String,
    size: u64,
    #[serde(default, rename = "ETag")]
    etag: String,
    #[serde(default)]
    last_modified: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CommonPrefix {
    prefix: String,
}

impl fmt::Debug for BucketReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({})", self.connection.location)
    }
}

impl BucketReader {
    /// Opens a bucket. Sends no request.
    pub fn open(config: &StoreSection, name: &str) -> Result<Self, StoreError> {
        Ok(Self { name: name.to_owned(), connection: cloud::connect_bucket(config, name)? })
    }

    /// Returns the bucket's location, for error messages.
    pub fn location(&self) -> &StoreLocation {
        &self.connection.location
    }

    /// Returns the bucket's URL.
    pub(crate) fn url(&self) -> &str {
        &self.connection.url
    }

    /// Lists every object whose key starts with `prefix`, sorted by key.
    pub async fn list(&self, prefix: &str) -> Result<Vec<BucketObject>, StoreError> {
        let objects = self.list_with(prefix, ListOptions::expanded()).await?;
        Ok(objects.iter().collect())
    }

    /// Lists objects like `list`, in compact form.
    pub(super) fn list_with<'a>(
        &'a self,
        prefix: &'a str,
        options: ListOptions<'a>,
    ) -> BoxFuture<'a, Result<ObjectList, StoreError>> {
        let ListOptions { min_objects, max_objects, on_progress } = options;
        Box::pin(async move {
            let mut objects = ObjectList::default();
            let base_query =
                format!("?list-type=2&encoding-type=url&prefix={}", url_encode(prefix));
            let mut query = base_query.clone();
            loop {
                let page = retry_for(RETRY_TIMEOUT, || self.fetch_page(prefix, &query)).await?;
                let is_encoded = page.encoding_type.as_deref() == Some("url");
                for ListObjectsEntry { key, size: bytes, etag, .. } in page.contents {
                    let key = if is_encoded { self.decode_key(&key)? } else { key };
                    objects.push(&BucketObject { key, bytes, etag: normalize_etag(&etag) });
                }

                on_progress(objects.len());
                if objects.len() > max_objects {
                    return Err(self.unusable_key_error(
                        prefix,
                        format!("more than {max_objects} objects are under this prefix: use a longer prefix, or \
                             combine them into larger files"),
                    ));
                }

                match page
                    .next_continuation_token
                    .filter(|token| !token.is_empty() && objects.len() < min_objects)
                {
                    Some(token) => {
                        query = format!("{base_query}&continuation-token={}", url_encode(&token))
                    }
                    None => break,
                }
            }

            // Some servers do not sort.
            Ok(objects.into_sorted())
        })
    }

    /// Lists one page of a folder's direct children. `prefix` is empty or ends in a slash.
    pub(crate) async fn list_folder(
        &self,
        prefix: &str,
        token: Option<&str>,
        max_keys: usize,
    ) -> Result<FolderListing, StoreError> {
        let mut query = format!(
            "?list-type=2&encoding-type=url&delimiter=%2F&max-keys={max_keys}&prefix={}",
            url_encode(prefix)
        );
        query.extend(token.map(|token| format!("&continuation-token={}", url_encode(token))));
        let page = retry_for(RETRY_TIMEOUT, || self.fetch_page(prefix, &query)).await?;

        let is_encoded = page.encoding_type.as_deref() == Some("url");
        let folders = page.common_prefixes.into_iter().map(|it| (it.prefix, None, String::new()));
        let objects = page.contents.into_iter().map(|it| (it.key, Some(it.size), it.last_modified));

        let mut entries = Vec::new();
        for (key, bytes, last_modified) in folders.chain(objects) {
            let key = if is_encoded { self.decode_key(&key)? } else { key };
            let name = key.strip_prefix(prefix).unwrap_or_default().trim_end_matches('/');
            let last_modified = chrono::DateTime::parse_from_rfc3339(&last_modified).ok();
            let modified_ms =
                last_modified.and_then(|it| u64::try_from(it.timestamp_millis()).ok());
            // Skip the empty object that marks the folder itself.
            if !name.is_empty() {
                entries.push(FolderEntry { name: name.to_owned(), bytes, modified_ms });
            }
        }

        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(FolderListing {
            entries,
            next_token: page.next_continuation_token.filter(|it| !it.is_empty()),
        })
    }

    async fn fetch_page(&self, prefix: &str, query: &str) -> Result<ListObjectsPage, StoreError> {
        let context = self.error_context("list", prefix);
        let response = self.send_request("GET", "", query, None).await;
        let response = response.map_err(|error| context.convert_error(error))?;
        let body = response.into_body().bytes().await;
        let body = body.map_err(|error| context.convert_error(generic_error(error)))?;
        quick_xml::de::from_reader(&*body).map_err(|error| {
            context.unavailable_error(format!("its listing cannot be read: {error}"), false)
        })
    }

    /// Looks up the object with exactly this key.
    pub(crate) async fn head_object(&self, key: &str) -> Result<Option<BucketObject>, StoreError> {
        let response = retry_for(RETRY_TIMEOUT, async || {
            match self.send_request("HEAD", key, "", None).await {
                Err(Error::NotFound { .. }) => Ok(None),
                response => response
                    .map(Some)
                    .map_err(|error| self.error_context("look up", key).convert_error(error)),
            }
        });
        let Some(response) = response.await? else { return Ok(None) };

        let bytes = header(&response, "content-length").and_then(|length| length.parse().ok());
        let bytes = bytes.ok_or_else(|| {
            self.error_context("look up", key)
                .unavailable_error("it does not report the object size".into(), false)
        })?;
        let etag = normalize_etag(header(&response, "etag").unwrap_or_default());
        Ok(Some(BucketObject { key: key.to_owned(), bytes, etag }))
    }

    /// Reads a byte range of an object. Fails if the object has changed since it was listed.
    pub async fn read(
        &self,
        object: &BucketObject,
        range: Range<u64>,
    ) -> Result<Bytes, StoreError> {
        let mut content = Vec::new();
        loop {
            let remaining_range = range.start + content.len() as u64..range.end;
            let chunk =
                retry_for(RETRY_TIMEOUT, || self.read_partial(object, remaining_range.clone()))
                    .await?;
            if content.is_empty() {
                content = chunk;
            } else {
                content.extend(chunk);
            }
            if range.start + content.len() as u64 >= range.end {
                break;
            }
        }

        if range.start == 0 && is_encrypted(&content) {
            let problem = "the cluster has encrypted it: export it, and use the exported file";
            return Err(self.unusable_key_error(&object.key, problem));
        }
        Ok(content.into())
    }

    /// Reads a range, or as much of it as arrives before the connection breaks.
    async fn read_partial(
        &self,
        object: &BucketObject,
        range: Range<u64>,
    ) -> Result<Vec<u8>, StoreError> {
        let context = self.error_context("read", &object.key);
        let changed_error = || StoreError::Changed {
            key: object.key.clone(),
            location: self.connection.location.clone(),
        };

        let expected_bytes = range.end.saturating_sub(range.start);
        let partial_range = (expected_bytes < object.bytes).then_some(&range);
        let response = match self.send_request("GET", &object.key, "", partial_range).await {
            Err(Error::NotFound { .. } | Error::Precondition { .. }) => return Err(changed_error()),
            response => response.map_err(|error| context.convert_error(error))?,
        };

        if header(&response, "etag").is_some_and(|etag| normalize_etag(etag) != object.etag) {
            return Err(changed_error());
        }
        if partial_range.is_some() && response.status().as_u16() != 206 {
            // The server ignored the range and is sending the whole object. Do not read it, because
            // it may not fit in memory.
            return Err(context
                .rejected_error("with the whole object instead of the requested range".into()));
        }

        let mut body = response.into_body().bytes_stream();
        let mut content = Vec::with_capacity(expected_bytes as usize);
        while let Some(bytes) = body.next().await {
            match bytes {
                Ok(bytes) if (content.len() + bytes.len()) as u64 > expected_bytes => {
                    return Err(changed_error());
                }
                Ok(bytes) => content.extend_from_slice(&bytes),
                Err(error) if content.is_empty() => {
                    return Err(context.convert_error(generic_error(error)));
                }
                Err(_) => break,
            }
        }

        // An empty read is an error unless the range is empty. Otherwise `read` would loop forever.
        if content.is_empty() {
            context.check_complete(Bytes::new(), expected_bytes)?;
        }
        Ok(content)
    }

    /// Sends a signed request. A non-2xx response becomes an error that includes the body.
    async fn send_request(
        &self,
        method: &str,
        key: &str,
        query: &str,
        range: Option<&Range<u64>>,
    ) -> Result<HttpResponse, Error> {
        let BucketConnection { client, url, .. } = &self.connection;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.parse().map_err(generic_error)?;
        let slash = if key.is_empty() { "" } else { "/" };
        let request_url = format!("{url}{slash}{}{query}", url_encode(key));
        *request.uri_mut() = request_url.parse().map_err(generic_error)?;
        if let Some(Range { start, end }) = range {
            let range = format!("bytes={start}-{}", end.saturating_sub(1));
            request.headers_mut().insert("range", range.parse().map_err(generic_error)?);
        }

        let response = client.execute(request).await.map_err(generic_error)?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }

        let body = response.into_body().bytes().await.map_err(generic_error)?;
        let body = String::from_utf8_lossy(&body);
        let source = format!("Server returned non-2xx status code: {status}: {body}").into();
        let path = key.to_owned();
        Err(match status.as_u16() {
            404 => Error::NotFound { path, source },
            // The object has become too short for the range.
            416 => Error::Precondition { path, source },
            403 => Error::PermissionDenied { path, source },
            401 => Error::Unauthenticated { path, source },
            _ => Error::Generic { store: "S3", source },
        })
    }

    /// Decodes a URL-encoded key from a listing, where `+` means a space.
    fn decode_key(&self, key: &str) -> Result<String, StoreError> {
        let with_spaces = key.replace('+', " ");
        let decoded = percent_decode_str(&with_spaces).decode_utf8().map(String::from);
        let problem = "its key is not UTF-8: copy the object to another key";
        decoded.map_err(|_| self.unusable_key_error(key, problem))
    }

    /// Builds the error for a key that cannot be used as data.
    pub(crate) fn unusable_key_error(&self, key: &str, problem: impl Into<String>) -> StoreError {
        let location = self.connection.location.clone();
        StoreError::UnusableData { key: key.to_owned(), location, problem: problem.into() }
    }

    fn error_context<'a>(&'a self, operation: &'static str, key: &'a str) -> ErrorContext<'a> {
        ErrorContext { location: &self.connection.location, operation, key }
    }
}

fn generic_error(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "S3", source: Box::new(error) }
}

fn header<'a>(response: &'a HttpResponse, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// Removes an ETag's quotes, and the `W/` prefix that proxies add.
fn normalize_etag(etag: &str) -> String {
    etag.trim_start_matches("W/").trim_matches('"').to_owned()
}

pub(crate) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, URL_ENCODE_SET).to_string()
}
