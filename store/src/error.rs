//! Errors of an object store.
//!
//! A message never contains the text of a server's answer, which may hold key ids and signatures;
//! only its status and error code.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::path::PathBuf;

use api::spec::buckets::Service;
use bytes::Bytes;
use object_store::client::{HttpError, HttpErrorKind};
use tokio::task::JoinHandle;

use crate::encryption::sealing::SealError;

/// Which store an error is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// A folder of this host.
    Folder(PathBuf),
    /// A bucket of a server.
    Bucket {
        /// Its name.
        bucket: String,
        /// The server's address.
        endpoint: String,
    },
    /// The store or a bucket, as a coordinator offers it to a key.
    Cluster,
    /// A store that the caller passed in.
    Other(String),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => write!(f, "folder `{}`", path.display()),
            Self::Bucket { bucket, endpoint } => write!(f, "bucket `{bucket}` at `{endpoint}`"),
            Self::Cluster => f.write_str("the cluster's files"),
            Self::Other(name) => f.write_str(name),
        }
    }
}

impl Place {
    /// The library has refused the credentials before any request. Its message has no secrets.
    pub(crate) fn wrong_credentials(&self, error: &object_store::Error) -> StoreError {
        StoreError::Settings(format!("{self}: {error}; {}", self.access().1))
    }

    /// What gives access to the store, and where to correct it.
    fn access(&self) -> (&'static str, &'static str) {
        match self {
            Self::Bucket { bucket, .. } if Service::of(bucket) == Some(Service::Google) => (
                "credentials",
                "check credentials_file under [store.gcs] in cluster.toml or GOOGLE_APPLICATION_CREDENTIALS, \
                 or run `gcloud auth application-default login`; the account must be allowed to read and write there",
            ),
            Self::Bucket { bucket, .. } if Service::of(bucket) == Some(Service::Azure) => (
                "credentials",
                "check access_key or sas_token under [store.azure] in cluster.toml, AZURE_STORAGE_KEY or \
                 AZURE_STORAGE_CONNECTION_STRING; an identity needs the role Storage Blob Data Contributor",
            ),
            Self::Bucket { .. } => (
                "credentials",
                "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN) in the \
                 environment, the profile in ~/.aws (AWS_PROFILE), or access_key_id and \
                 secret_access_key under [store.s3] in cluster.toml, and that they may read and write there",
            ),
            Self::Cluster => ("access", "`cluster whoami` shows your roles"),
            _ => (
                "access",
                "change the owner or mode of the folder, or `uri` under [store] in cluster.toml",
            ),
        }
    }
}

/// Why an operation on the store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The URI names no store.
    #[error("store uri `{uri}` cannot be used: {problem}")]
    Uri {
        /// What was given.
        uri: String,
        /// What is wrong with it.
        problem: String,
    },
    /// The settings contradict each other or the server.
    #[error("{0}")]
    Settings(String),
    /// An address in a bucket cannot be used as a user wants it.
    #[error("{0}")]
    Address(String),
    /// What a task of the leader is to use belongs to another project, or to none.
    #[error("{0}")]
    Foreign(String),
    /// A key with characters that stores do not accept.
    #[error("`{key}` is not a valid key: {problem}")]
    Key {
        /// The key.
        key: String,
        /// What is wrong with it.
        problem: String,
    },
    /// There is no such object.
    #[error("`{key}` is not in {place}")]
    NotFound {
        /// Its key.
        key: String,
        /// Where.
        place: Place,
    },
    /// An object or folder that cannot be used as a data channel.
    #[error("`{key}` in {place} cannot be read as data: {problem}")]
    NoData {
        /// The key.
        key: String,
        /// Where.
        place: Place,
        /// Why not, and what to do.
        problem: String,
    },
    /// An object was replaced or removed while it was being read.
    #[error("`{key}` in {place} changed while it was read: try again when nobody writes there")]
    Changed {
        /// Its key.
        key: String,
        /// Where.
        place: Place,
    },
    /// There is no such bucket.
    #[error("{0} does not exist: create the bucket, or correct the uri")]
    NoBucket(Place),
    /// The credentials are missing, wrong, expired, or not allowed to do this.
    #[error("{} refused for {place} ({code}): {}", place.access().0, place.access().1)]
    Denied {
        /// Where.
        place: Place,
        /// The server's error code, or what is known.
        code: String,
    },
    /// The store cannot be reached or is overloaded; trying again may help.
    #[error("failed to {operation} `{key}`: {place} is unavailable: {problem}")]
    Unavailable {
        /// What was attempted.
        operation: &'static str,
        /// On which key.
        key: String,
        /// Where.
        place: Place,
        /// What happened.
        problem: String,
        /// Whether the request may have taken effect anyway.
        may_have_happened: bool,
    },
    /// No space is left.
    #[error("failed to write `{key}`: {place} is full: free some space, or lower checkpoint.keep")]
    Full {
        /// The key.
        key: String,
        /// Where.
        place: Place,
    },
    /// The store rejected the request.
    #[error("failed to {operation} `{key}`: {place} answered {problem}")]
    Refused {
        /// What was attempted.
        operation: &'static str,
        /// On which key.
        key: String,
        /// Where.
        place: Place,
        /// Its answer.
        problem: String,
    },
    /// An object is larger than the limit.
    #[error("`{key}` has {bytes} bytes, expected at most {max}")]
    TooLarge {
        /// Its key.
        key: String,
        /// Its size.
        bytes: u64,
        /// The limit.
        max: u64,
    },
    /// An object's content is not what was written.
    #[error("`{key}` is damaged: {problem}")]
    Corrupt {
        /// Its key.
        key: String,
        /// What was found and what was expected.
        problem: String,
    },
    /// The configured key does not match the store: it is missing, it is another one, or the store is
    /// not encrypted.
    #[error(
        "`{key}` in {place} cannot be used: {problem}; check key_file or key_command under \
         [store.encryption] in cluster.toml, which must give the same key on every host"
    )]
    Encryption {
        /// The object.
        key: String,
        /// Where.
        place: Place,
        /// What is wrong.
        problem: String,
    },
    /// The store lacks a guarantee that checkpoints need.
    #[error("{place} cannot hold checkpoints: {problem}; use another store")]
    Unsafe {
        /// Which store.
        place: Place,
        /// What it did wrong.
        problem: String,
    },
    /// An operation on this host, not on the store, failed.
    #[error("`{path}`: {problem}")]
    Host {
        /// A path of this host.
        path: String,
        /// What happened.
        problem: String,
    },
}

impl StoreError {
    /// Whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Full { .. })
    }

    /// Whether the store does not answer, is overloaded, or is not mounted.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// Whether the request certainly changed nothing in the store.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Unavailable { may_have_happened: true, .. } | Self::Unsafe { .. })
    }

    /// Whether the object or its bucket does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. } | Self::NoBucket(_))
    }

    /// Whether the configured encryption key is not the store's. Only another configuration helps.
    pub fn is_key_mistake(&self) -> bool {
        matches!(self, Self::Encryption { .. })
    }

    /// An object is damaged.
    pub fn corrupt(key: &str, problem: impl Into<String>) -> Self {
        Self::Corrupt { key: key.to_owned(), problem: problem.into() }
    }

    /// A file of this host that cannot be read or written.
    pub fn host(path: &std::path::Path, error: &io::Error) -> Self {
        Self::Host { path: path.display().to_string(), problem: error.to_string() }
    }
}

/// The operation that an error belongs to.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    pub place: &'a Place,
    pub operation: &'static str,
    pub key: &'a str,
}

/// Error codes for a bucket that does not exist.
const NO_BUCKET_CODES: [&str; 2] = ["ContainerNotFound", "NoSuchBucket"];
/// Error codes of S3 servers that want the bucket in the host name.
const PATH_STYLE_CODES: [&str; 2] = ["PathStyleRequestNotAllowed", "SecondLevelDomainForbidden"];
/// How servers in Go, and nginx, refuse plain HTTP at a port with TLS.
const TLS_ANSWERS: [&str; 2] = ["request to an HTTPS server", "request was sent to HTTPS port"];
/// Error codes for wrong credentials.
const CREDENTIAL_CODES: [&str; 13] = [
    "AccessDenied",
    "AuthenticationFailed",
    "AuthenticationRequired",
    "AuthorizationFailure",
    "AuthorizationPermissionMismatch",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidSecurity",
    "InvalidToken",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
    "UnauthorizedAccess",
];
/// Error codes of S3 servers for a bucket in another region.
const REGION_CODES: [&str; 4] = [
    "AuthorizationHeaderMalformed",
    "IllegalLocationConstraintException",
    "PermanentRedirect",
    "TemporaryRedirect",
];

impl Attempt<'_> {
    /// Converts an error of the `object_store` library.
    pub(crate) fn failed(self, error: object_store::Error) -> StoreError {
        use object_store::Error as E;
        let text = error.to_string();
        let is_one_of =
            |codes: &[&str]| element(&text, "Code").is_some_and(|it| codes.contains(&it));
        match &error {
            _ if is_one_of(&NO_BUCKET_CODES) => StoreError::NoBucket(self.place.clone()),
            _ if is_one_of(&PATH_STYLE_CODES) => StoreError::Settings(format!(
                "{} must be named in the host: set `addressing_style = \"virtual\"` under \
                 [store.s3] in cluster.toml",
                self.place
            )),
            _ if TLS_ANSWERS.iter().any(|it| text.contains(it)) => StoreError::Settings(format!(
                "{} uses TLS: begin its `endpoint` with https://",
                self.place
            )),
            E::NotFound { .. }
                if self.operation == "create" && matches!(self.place, Place::Bucket { .. }) =>
            {
                StoreError::Settings(format!(
                    "{} was not found: create the bucket, or correct the uri or the `endpoint`",
                    self.place
                ))
            }
            E::NotFound { .. } => {
                StoreError::NotFound { key: self.key.to_owned(), place: self.place.clone() }
            }
            E::PermissionDenied { .. } => self.denied(&text, "403"),
            E::Unauthenticated { .. } => self.denied(&text, "401"),
            E::InvalidPath { source } => {
                StoreError::Key { key: self.key.to_owned(), problem: source.to_string() }
            }
            E::NotImplemented { .. } | E::NotSupported { .. } => {
                self.refused("that it does not support this operation".into())
            }
            E::AlreadyExists { .. } => self.refused("that the object exists".into()),
            E::Precondition { .. } | E::NotModified { .. } => {
                self.refused("that a precondition failed".into())
            }
            E::JoinError { source } => self.unavailable(source.to_string(), true),
            _ => self.generic(&error, &text),
        }
    }

    fn generic(self, error: &object_store::Error, text: &str) -> StoreError {
        if let Some(own) = find::<StoreError>(error) {
            return own.clone();
        }
        match find::<SealError>(error) {
            Some(error @ (SealError::Plain | SealError::OtherKey { .. })) => {
                return self.encryption(error.to_string());
            }
            Some(error @ SealError::Damaged) => {
                return StoreError::corrupt(self.key, error.to_string());
            }
            Some(SealError::Short) => return self.short(),
            Some(error @ SealError::Replaced) => return self.unavailable(error.to_string(), false),
            Some(error) => return self.refused(error.to_string()),
            None => {}
        }
        if text.contains("Requested range was invalid") || text.contains("Out of range of file") {
            return self.short();
        }
        if let Some(io) = find::<io::Error>(error)
            && !matches!(self.place, Place::Bucket { .. })
        {
            return self.io(io);
        }
        let code = element(text, "Code");
        let is_region = code.is_some_and(|code| REGION_CODES.contains(&code))
            || text.contains("redirect without LOCATION")
            || status_of(text) == Some(301);
        if is_region {
            return StoreError::Settings(format!(
                "{} is in another region than the one configured: set `region` under [store.s3] \
                 in cluster.toml, or AWS_REGION",
                self.place
            ));
        }
        if code.is_some_and(|code| CREDENTIAL_CODES.contains(&code)) {
            return self.denied(text, "");
        }
        if text.contains("169.254.") {
            // The address of the instance metadata, which is asked only without other credentials.
            let code = "none given, and no instance role answers".into();
            return StoreError::Denied { place: self.place.clone(), code };
        }
        match status_of(text) {
            Some(416) => self.short(),
            Some(status @ (400..=407 | 409..=428 | 430..=499 | 501)) => {
                self.refused(answer(status, code))
            }
            // 5xx, 429, 408, or an error inside a successful answer.
            Some(status) => self.unavailable(answer(status, code), true),
            None if root_cause(error).contains("UnknownIssuer") => StoreError::Settings(format!(
                "the certificate of {} is from an unknown authority: name the authority's PEM file with \
                 `ca_bundle` under [store.s3] or AWS_CA_BUNDLE, or for any service with SSL_CERT_FILE",
                self.place
            )),
            None => {
                let kind = find::<HttpError>(error).map(HttpError::kind);
                self.unavailable(root_cause(error), kind != Some(HttpErrorKind::Connect))
            }
        }
    }

    /// Converts an error of the operating system.
    pub(crate) fn io(self, error: &io::Error) -> StoreError {
        use io::ErrorKind as K;
        match error.kind() {
            K::PermissionDenied | K::ReadOnlyFilesystem => {
                StoreError::Denied { place: self.place.clone(), code: error.to_string() }
            }
            K::StorageFull | K::QuotaExceeded => {
                StoreError::Full { key: self.key.to_owned(), place: self.place.clone() }
            }
            K::NotADirectory
            | K::IsADirectory
            | K::InvalidInput
            | K::InvalidFilename
            | K::FileTooLarge
            | K::AlreadyExists => self.refused(error.to_string()),
            _ => self.unavailable(error.to_string(), true),
        }
    }

    fn denied(self, text: &str, otherwise: &str) -> StoreError {
        let code = element(text, "Code").unwrap_or(otherwise).to_owned();
        StoreError::Denied { place: self.place.clone(), code }
    }

    fn short(self) -> StoreError {
        StoreError::corrupt(self.key, "it is shorter than it was when it was written")
    }

    /// The content of an answer, unless bytes are missing because the connection was cut off.
    pub(crate) fn complete(self, content: Bytes, expected: u64) -> Result<Bytes, StoreError> {
        if content.len() as u64 == expected {
            return Ok(content);
        }
        let problem = format!("{} of {expected} bytes arrived", content.len());
        Err(self.unavailable(problem, false))
    }

    /// The result of a task, unless it panicked or was cancelled.
    pub async fn joined<T>(self, task: JoinHandle<T>) -> Result<T, StoreError> {
        task.await.map_err(|error| self.unavailable(error.to_string(), true))
    }

    pub(crate) fn refused(self, problem: String) -> StoreError {
        let (operation, key, place) = (self.operation, self.key.to_owned(), self.place.clone());
        StoreError::Refused { operation, key, place, problem }
    }

    pub(crate) fn encryption(self, problem: String) -> StoreError {
        StoreError::Encryption { key: self.key.to_owned(), place: self.place.clone(), problem }
    }

    pub(crate) fn unavailable(self, problem: String, may_have_happened: bool) -> StoreError {
        let (operation, key, place) = (self.operation, self.key.to_owned(), self.place.clone());
        StoreError::Unavailable { operation, key, place, problem, may_have_happened }
    }
}

fn answer(status: u16, code: Option<&str>) -> String {
    match code {
        Some(code) => format!("status {status} ({code})"),
        None => format!("status {status}"),
    }
}

/// An element of an S3 error document, such as `Code`, if it is one word.
pub(crate) fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    rest.split_once('<').map(|(word, _)| word).filter(|word| is_word(word))
}

/// Whether a text can be an error code or a region.
pub(crate) fn is_word(text: &str) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// The HTTP status. The library has no field for it, so it is parsed from the text; the tests with
/// servers notice when that changes.
fn status_of(text: &str) -> Option<u16> {
    if text.contains("Server returned error response:") {
        return Some(503);
    }
    let (_, rest) = text.split_once("status code: ")?;
    rest.get(..3)?.parse().ok()
}

type Cause = dyn StdError + 'static;

fn find<T: StdError + 'static>(error: &Cause) -> Option<&T> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        next = error.source();
    }
    None
}

pub(crate) fn root_cause(error: &Cause) -> String {
    let mut root = error;
    while let Some(deeper) = root.source() {
        root = deeper;
    }
    let root = root.to_string();
    // Leave out a server's error document.
    let end = root.find('<').unwrap_or(root.len()).min(300);
    root.get(..end).unwrap_or("an error that cannot be shown").trim().to_owned()
}
