//! Reads buckets with data channels, in which objects may have any key.
//!
//! `object_store` does not support some keys (`a//b`, a leading slash, control characters), confuses
//! others (`train/` with `train`), and cannot list a bucket that contains one of them. So this module
//! makes its own requests. It never writes.

use std::fmt;
use std::ops::Range;

use api::config::StoreSection;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use object_store::Error;
use object_store::client::{HttpRequest, HttpRequestBody, HttpResponse};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;

use crate::cloud;
use crate::encryption::sealing::is_encrypted;
use crate::error::{Attempt, Place, StoreError};
use crate::s3::{Access, RETRY_TIMEOUT};
use crate::store::{LIST_MAX, retry};

/// What S3 requires to be encoded in an address: everything but these and the slash.
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// A bucket to read data from.
pub struct Bucket {
    access: Access,
}

/// An object as a listing shows it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    /// Its key.
    pub key: String,
    /// Its size.
    pub bytes: u64,
    /// Its entity tag, which changes with the content.
    pub etag: String,
}

/// An object or a folder directly in a folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listed {
    /// Its name in that folder, without a slash.
    pub name: String,
    /// Its size; absent: it is a folder.
    pub bytes: Option<u64>,
    /// When it was written, in milliseconds since the Unix epoch.
    pub modified_ms: Option<u64>,
}

/// A page of what is in one folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// Sorted by name.
    pub entries: Vec<Listed>,
    /// Asks for the next page; absent: this is the last one.
    pub next: Option<String>,
}

/// A page of a listing.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    #[serde(default)]
    contents: Vec<Entry>,
    #[serde(default)]
    common_prefixes: Vec<Folder>,
    next_continuation_token: Option<String>,
    /// `url` if the server has encoded the keys.
    encoding_type: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    size: u64,
    #[serde(default, rename = "ETag")]
    etag: String,
    #[serde(default)]
    last_modified: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Folder {
    prefix: String,
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({})", self.access.place)
    }
}

impl Bucket {
    /// Opens a bucket. Sends no request.
    pub fn open(section: &StoreSection, name: &str) -> Result<Self, StoreError> {
        Ok(Self { access: cloud::access(section, name)? })
    }

    /// The bucket's name for messages.
    pub fn place(&self) -> &Place {
        &self.access.place
    }

    /// The bucket's address.
    pub(crate) fn url(&self) -> &str {
        &self.access.url
    }

    /// Every object whose key begins with `prefix`, sorted by key.
    pub async fn list(&self, prefix: &str) -> Result<Vec<Object>, StoreError> {
        self.list_some(prefix, usize::MAX).await
    }

    /// The same, but it ends when it has `enough` objects.
    pub(crate) fn list_some<'a>(
        &'a self,
        prefix: &'a str,
        enough: usize,
    ) -> BoxFuture<'a, Result<Vec<Object>, StoreError>> {
        Box::pin(async move {
            let mut objects = Vec::new();
            let first = format!("?list-type=2&encoding-type=url&prefix={}", encode(prefix));
            let mut query = first.clone();
            loop {
                let page = retry(RETRY_TIMEOUT, || self.page(prefix, &query)).await?;
                let is_encoded = page.encoding_type.as_deref() == Some("url");
                for Entry { key, size: bytes, etag, .. } in page.contents {
                    let key = if is_encoded { self.decode(&key)? } else { key };
                    objects.push(Object { key, bytes, etag: plain_etag(&etag) });
                }
                if objects.len() > LIST_MAX {
                    return Err(
                        self.no_data(prefix, format!("more than {LIST_MAX} objects lie below it"))
                    );
                }
                match page
                    .next_continuation_token
                    .filter(|token| !token.is_empty() && objects.len() < enough)
                {
                    Some(token) => query = format!("{first}&continuation-token={}", encode(&token)),
                    None => break,
                }
            }
            // Some servers do not sort.
            objects.sort();
            Ok(objects)
        })
    }

    /// A page of what is directly in a folder. `prefix`: empty, or its key with a slash.
    pub(crate) async fn folder(
        &self,
        prefix: &str,
        token: Option<&str>,
        most: usize,
    ) -> Result<Listing, StoreError> {
        let mut query = format!(
            "?list-type=2&encoding-type=url&delimiter=%2F&max-keys={most}&prefix={}",
            encode(prefix)
        );
        query.extend(token.map(|token| format!("&continuation-token={}", encode(token))));
        let page = retry(RETRY_TIMEOUT, || self.page(prefix, &query)).await?;
        let is_encoded = page.encoding_type.as_deref() == Some("url");
        let folders = page.common_prefixes.into_iter().map(|it| (it.prefix, None, String::new()));
        let objects = page.contents.into_iter().map(|it| (it.key, Some(it.size), it.last_modified));
        let mut entries = Vec::new();
        for (key, bytes, time) in folders.chain(objects) {
            let key = if is_encoded { self.decode(&key)? } else { key };
            let name = key.strip_prefix(prefix).unwrap_or_default().trim_end_matches('/');
            let time = chrono::DateTime::parse_from_rfc3339(&time).ok();
            let modified_ms = time.and_then(|it| u64::try_from(it.timestamp_millis()).ok());
            // An empty object can stand for the folder itself.
            if !name.is_empty() {
                entries.push(Listed { name: name.to_owned(), bytes, modified_ms });
            }
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Listing { entries, next: page.next_continuation_token.filter(|it| !it.is_empty()) })
    }

    async fn page(&self, prefix: &str, query: &str) -> Result<Page, StoreError> {
        let attempt = self.attempt("list", prefix);
        let answer = self.request("GET", "", query, None).await;
        let answer = answer.map_err(|error| attempt.failed(error))?;
        let body = answer.into_body().bytes().await;
        let body = body.map_err(|error| attempt.failed(generic(error)))?;
        quick_xml::de::from_reader(&*body).map_err(|error| {
            attempt.unavailable(format!("its listing cannot be read: {error}"), false)
        })
    }

    /// The object with exactly this key, if there is one.
    pub(crate) async fn find(&self, key: &str) -> Result<Option<Object>, StoreError> {
        let answer =
            retry(RETRY_TIMEOUT, async || match self.request("HEAD", key, "", None).await {
                Err(Error::NotFound { .. }) => Ok(None),
                answer => {
                    answer.map(Some).map_err(|error| self.attempt("look up", key).failed(error))
                }
            });
        let Some(answer) = answer.await? else { return Ok(None) };
        let bytes = header(&answer, "content-length").and_then(|length| length.parse().ok());
        let bytes = bytes.ok_or_else(|| {
            self.attempt("look up", key)
                .unavailable("it does not tell the object's size".into(), false)
        })?;
        let etag = plain_etag(header(&answer, "etag").unwrap_or_default());
        Ok(Some(Object { key: key.to_owned(), bytes, etag }))
    }

    /// Reads a range of an object. An error if it is no longer the one that was listed.
    pub async fn read(&self, object: &Object, range: Range<u64>) -> Result<Bytes, StoreError> {
        let mut content = Vec::new();
        loop {
            let rest = range.start + content.len() as u64..range.end;
            let arrived = retry(RETRY_TIMEOUT, || self.read_some(object, rest.clone())).await?;
            if content.is_empty() {
                content = arrived;
            } else {
                content.extend(arrived);
            }
            if range.start + content.len() as u64 >= range.end {
                break;
            }
        }
        if range.start == 0 && is_encrypted(&content) {
            let problem = "the cluster has encrypted it: export it, and use the exported file";
            return Err(self.no_data(&object.key, problem));
        }
        Ok(content.into())
    }

    /// Reads a range, or as much of it as arrives before the connection breaks.
    async fn read_some(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>, StoreError> {
        let attempt = self.attempt("read", &object.key);
        let changed =
            || StoreError::Changed { key: object.key.clone(), place: self.access.place.clone() };
        let expected = range.end.saturating_sub(range.start);
        let part = (expected < object.bytes).then_some(&range);
        let answer = match self.request("GET", &object.key, "", part).await {
            Err(Error::NotFound { .. }) => return Err(changed()),
            answer => answer.map_err(|error| attempt.failed(error))?,
        };
        if header(&answer, "etag").is_some_and(|etag| plain_etag(etag) != object.etag) {
            return Err(changed());
        }
        if part.is_some() && answer.status().as_u16() != 206 {
            // The answer is not read, since it may be larger than the memory.
            return Err(attempt.refused("with the whole object in place of a part".into()));
        }
        let mut body = answer.into_body().bytes_stream();
        let mut content = Vec::with_capacity(expected as usize);
        while let Some(bytes) = body.next().await {
            match bytes {
                Ok(bytes) if (content.len() + bytes.len()) as u64 > expected => {
                    return Err(changed());
                }
                Ok(bytes) => content.extend_from_slice(&bytes),
                Err(error) if content.is_empty() => return Err(attempt.failed(generic(error))),
                Err(_) => break,
            }
        }
        if content.is_empty() {
            attempt.complete(Bytes::new(), expected)?;
        }
        Ok(content)
    }

    /// Sends a signed request. An answer with an error status is an error with its text.
    async fn request(
        &self,
        method: &str,
        key: &str,
        query: &str,
        range: Option<&Range<u64>>,
    ) -> Result<HttpResponse, Error> {
        let Access { client, url, .. } = &self.access;
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method.parse().map_err(generic)?;
        let slash = if key.is_empty() { "" } else { "/" };
        let address = format!("{url}{slash}{}{query}", encode(key));
        *request.uri_mut() = address.parse().map_err(generic)?;
        if let Some(Range { start, end }) = range {
            let range = format!("bytes={start}-{}", end.saturating_sub(1));
            request.headers_mut().insert("range", range.parse().map_err(generic)?);
        }
        let answer = client.execute(request).await.map_err(generic)?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let text = answer.into_body().bytes().await.map_err(generic)?;
        let text = String::from_utf8_lossy(&text);
        let source = format!("Server returned non-2xx status code: {status}: {text}").into();
        let path = key.to_owned();
        Err(match status.as_u16() {
            404 => Error::NotFound { path, source },
            403 => Error::PermissionDenied { path, source },
            401 => Error::Unauthenticated { path, source },
            _ => Error::Generic { store: "S3", source },
        })
    }

    /// Decodes a key of a listing, in which a plus is a space.
    fn decode(&self, key: &str) -> Result<String, StoreError> {
        let spaced = key.replace('+', " ");
        let decoded = percent_decode_str(&spaced).decode_utf8().map(String::from);
        let problem = "its key is not UTF-8: copy the object to another key";
        decoded.map_err(|_| self.no_data(key, problem))
    }

    /// The error for a key that cannot be used.
    pub(crate) fn no_data(&self, key: &str, problem: impl Into<String>) -> StoreError {
        let place = self.access.place.clone();
        StoreError::NoData { key: key.to_owned(), place, problem: problem.into() }
    }

    fn attempt<'a>(&'a self, operation: &'static str, key: &'a str) -> Attempt<'a> {
        Attempt { place: &self.access.place, operation, key }
    }
}

fn generic(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::Generic { store: "S3", source: Box::new(error) }
}

fn header<'a>(answer: &'a HttpResponse, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

/// Removes quotes, and the prefix that proxies add.
fn plain_etag(etag: &str) -> String {
    etag.trim_start_matches("W/").trim_matches('"').to_owned()
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ENCODED).to_string()
}
