//! Object store errors.
//!
//! Messages include only the status and error code of a server's response, never its body, which
//! may contain key IDs and signatures.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::path::PathBuf;

use api::display::format_bytes;
use api::spec::buckets::StorageService;
use bytes::Bytes;
use object_store::client::{HttpError, HttpErrorKind};
use tokio::task::JoinHandle;

use crate::encryption::sealing::EncryptionError;

/// Identifies the store in an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreLocation {
    /// A local folder.
    Folder(PathBuf),
    /// A remote bucket.
    Bucket {
        /// The bucket's name.
        bucket: String,
        /// The server's URL.
        endpoint: String,
    },
    /// The store or a bucket, accessed through a coordinator with an API key.
    Cluster,
    /// A custom `ObjectStore` that the caller supplied, with its display name.
    Other(String),
}

impl fmt::Display for StoreLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(path) => write!(f, "folder `{}`", path.display()),
            Self::Bucket { bucket, endpoint } => write!(f, "bucket `{bucket}` at `{endpoint}`"),
            Self::Cluster => f.write_str("the cluster's files"),
            Self::Other(name) => f.write_str(name),
        }
    }
}

impl StoreLocation {
    /// Builds the error for credentials that `object_store` rejected before any request. Its
    /// message contains no secrets.
    pub(crate) fn invalid_credentials_error(&self, error: &object_store::Error) -> StoreError {
        StoreError::Settings(format!("{self}: {error}; {}", self.access_hint().1))
    }

    /// Returns what was denied ("credentials" or "access") and a hint on how to fix it.
    fn access_hint(&self) -> (&'static str, &'static str) {
        match self {
            Self::Bucket { bucket, .. }
                if StorageService::from_uri(bucket) == Some(StorageService::Google) =>
            {
                (
                    "credentials",
                    "check credentials_file under [store.gcs] in cluster.toml or GOOGLE_APPLICATION_CREDENTIALS, \
                 or run `gcloud auth application-default login`; the account must be allowed to read and write there",
                )
            }
            Self::Bucket { bucket, .. }
                if StorageService::from_uri(bucket) == Some(StorageService::Azure) =>
            {
                (
                    "credentials",
                    "check access_key or sas_token under [store.azure] in cluster.toml, AZURE_STORAGE_KEY or \
                 AZURE_STORAGE_CONNECTION_STRING; an identity needs the role Storage Blob Data Contributor",
                )
            }
            Self::Bucket { .. } => (
                "credentials",
                "check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN) in the \
                 environment, the profile in ~/.aws (AWS_PROFILE), or access_key_id and \
                 secret_access_key under [store.s3] in cluster.toml, and that these credentials \
                 have read and write access",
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
    /// The store URI is invalid.
    #[error("store uri `{uri}` cannot be used: {problem}")]
    Uri {
        /// The invalid URI.
        uri: String,
        /// The reason it is invalid.
        problem: String,
    },
    /// The settings contradict each other or the server.
    #[error("{0}")]
    Settings(String),
    /// A bucket URI cannot be used as the user requested.
    #[error("{0}")]
    InvalidAddress(String),
    /// A task running on the leader tried to use a resource outside its project.
    #[error("{0}")]
    OutsideProject(String),
    /// A key with characters that stores do not accept.
    #[error("`{key}` is not a valid key: {problem}")]
    Key {
        /// The key.
        key: String,
        /// The reason the key is invalid.
        problem: String,
    },
    /// There is no such object.
    #[error("`{key}` is not in {location}")]
    NotFound {
        /// The object's key.
        key: String,
        /// The affected store.
        location: StoreLocation,
    },
    /// An object or folder that cannot be used as a data channel.
    #[error("`{key}` in {location} cannot be read as data: {problem}")]
    UnusableData {
        /// The key.
        key: String,
        /// The affected store.
        location: StoreLocation,
        /// The reason, and how to fix it.
        problem: String,
    },
    /// An object was replaced or removed while it was being read.
    #[error(
        "`{key}` in {location} changed while it was being read (nothing may write to it while it is in use)"
    )]
    Changed {
        /// The object's key.
        key: String,
        /// The affected store.
        location: StoreLocation,
    },
    /// There is no such bucket.
    #[error("{0} does not exist: create the bucket, or correct the uri")]
    NoBucket(StoreLocation),
    /// The credentials are missing, wrong, expired, or not allowed to do this.
    #[error("{} refused for {location} ({code}): {}", location.access_hint().0, location.access_hint().1)]
    Denied {
        /// The affected store.
        location: StoreLocation,
        /// The server's error code, or else a description of the failure.
        code: String,
    },
    /// The store cannot be reached or is overloaded; trying again may help.
    #[error("failed to {operation} `{key}`: {location} is unavailable: {problem}")]
    Unavailable {
        /// The operation that failed.
        operation: &'static str,
        /// The object's key.
        key: String,
        /// The affected store.
        location: StoreLocation,
        /// The cause.
        problem: String,
        /// Whether the request may have taken effect anyway.
        may_have_happened: bool,
    },
    /// No space is left.
    #[error(
        "failed to write `{key}`: {location} is full: free some space, or lower checkpoint.keep"
    )]
    Full {
        /// The key.
        key: String,
        /// The affected store.
        location: StoreLocation,
    },
    /// The store rejected the request.
    #[error("failed to {operation} `{key}`: {location} responded {problem}")]
    Rejected {
        /// The operation that failed.
        operation: &'static str,
        /// The object's key.
        key: String,
        /// The affected store.
        location: StoreLocation,
        /// A summary of the response.
        problem: String,
    },
    /// An object is larger than the limit.
    #[error("`{key}` has {bytes} bytes, expected at most {max}")]
    TooLarge {
        /// The object's key.
        key: String,
        /// The object's size.
        bytes: u64,
        /// The limit.
        max: u64,
    },
    /// An object's content is not what was written.
    #[error("`{key}` is damaged: {problem}")]
    Corrupt {
        /// The object's key.
        key: String,
        /// A description of the mismatch.
        problem: String,
    },
    /// The encryption key is missing or wrong, or is configured for a store that is not encrypted.
    #[error(
        "`{key}` in {location} cannot be used: {problem}; check key_file or key_command under \
         [store.encryption] in cluster.toml, which must provide the same key on every host"
    )]
    Encryption {
        /// The object.
        key: String,
        /// The affected store.
        location: StoreLocation,
        /// The cause.
        problem: String,
    },
    /// The store lacks a guarantee that checkpoints need.
    #[error("{location} cannot hold checkpoints: {problem}; use another store")]
    Unsafe {
        /// The affected store.
        location: StoreLocation,
        /// The guarantee that was violated.
        problem: String,
    },
    /// A disk on this host has no room for a write that has not started yet.
    #[error(
        "`{path}`: {purpose} needs {}, but the disk has {} free: free some space, or use another disk",
        format_bytes(*needed_bytes),
        format_bytes(*free_bytes)
    )]
    DiskTooSmall {
        /// The local path.
        path: String,
        /// The data that need the space, such as "the export".
        purpose: String,
        /// The size of the write.
        needed_bytes: u64,
        /// The free space.
        free_bytes: u64,
    },
    /// An operation on this host, not on the store, failed.
    #[error("`{path}`: {problem}")]
    Host {
        /// The local path.
        path: String,
        /// The cause.
        problem: String,
    },
}

impl StoreError {
    /// Returns whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Full { .. })
    }

    /// Returns whether the store is unreachable, overloaded or not mounted.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable { .. })
    }

    /// Returns whether the request definitely left the store unchanged.
    pub fn has_no_side_effects(&self) -> bool {
        !matches!(self, Self::Unavailable { may_have_happened: true, .. } | Self::Unsafe { .. })
    }

    /// Returns whether the object or its bucket does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. } | Self::NoBucket(_))
    }

    /// Returns whether the configured encryption key does not match the store, which only a
    /// configuration change can fix.
    pub fn is_encryption_key_error(&self) -> bool {
        matches!(self, Self::Encryption { .. })
    }

    /// Creates the error for a corrupt object.
    pub fn corrupt(key: &str, problem: impl Into<String>) -> Self {
        Self::Corrupt { key: key.to_owned(), problem: problem.into() }
    }

    /// Creates the error for a local file that cannot be read or written.
    pub fn from_local_io(path: &std::path::Path, error: &io::Error) -> Self {
        Self::Host { path: path.display().to_string(), problem: error.to_string() }
    }
}

/// Describes a store operation, for building its errors.
#[derive(Clone, Copy)]
pub struct ErrorContext<'a> {
    pub location: &'a StoreLocation,
    pub operation: &'static str,
    pub key: &'a str,
}

/// Error codes for a bucket that does not exist.
const NO_BUCKET_CODES: [&str; 2] = ["ContainerNotFound", "NoSuchBucket"];
/// Error codes from S3 servers that require virtual-hosted addressing.
const PATH_STYLE_CODES: [&str; 2] = ["PathStyleRequestNotAllowed", "SecondLevelDomainForbidden"];
/// The messages with which Go servers and nginx reject plain HTTP on a TLS port.
const TLS_REQUIRED_MESSAGES: [&str; 2] =
    ["request to an HTTPS server", "request was sent to HTTPS port"];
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

impl ErrorContext<'_> {
    /// Converts an `object_store` error.
    pub(crate) fn convert_error(self, error: object_store::Error) -> StoreError {
        use object_store::Error as E;
        let message = error.to_string();
        let has_code_in = |codes: &[&str]| {
            xml_element_text(&message, "Code").is_some_and(|it| codes.contains(&it))
        };

        match &error {
            _ if has_code_in(&NO_BUCKET_CODES) => StoreError::NoBucket(self.location.clone()),
            _ if has_code_in(&PATH_STYLE_CODES) => StoreError::Settings(format!(
                "{} requires virtual-hosted-style addressing: set `addressing_style = \
                 \"virtual\"` under [store.s3] in cluster.toml",
                self.location
            )),
            _ if TLS_REQUIRED_MESSAGES.iter().any(|it| message.contains(it)) => {
                StoreError::Settings(format!(
                    "{} uses TLS: begin its `endpoint` with https://",
                    self.location
                ))
            }
            E::NotFound { .. }
                if self.operation == "create"
                    && matches!(self.location, StoreLocation::Bucket { .. }) =>
            {
                StoreError::Settings(format!(
                    "{} was not found: create the bucket, or correct the uri or the `endpoint`",
                    self.location
                ))
            }
            E::NotFound { .. } => {
                StoreError::NotFound { key: self.key.to_owned(), location: self.location.clone() }
            }
            E::PermissionDenied { .. } => self.denied_error(&message, "403"),
            E::Unauthenticated { .. } => self.denied_error(&message, "401"),
            E::InvalidPath { source } => {
                StoreError::Key { key: self.key.to_owned(), problem: source.to_string() }
            }
            E::NotImplemented { .. } | E::NotSupported { .. } => {
                self.rejected_error("that it does not support this operation".into())
            }
            E::AlreadyExists { .. } => self.rejected_error("that the object exists".into()),
            E::Precondition { .. } | E::NotModified { .. } => {
                self.rejected_error("that a precondition failed".into())
            }
            E::JoinError { source } => self.unavailable_error(source.to_string(), true),
            _ => self.convert_generic_error(&error, &message),
        }
    }

    fn convert_generic_error(self, error: &object_store::Error, message: &str) -> StoreError {
        if let Some(store_error) = find_cause::<StoreError>(error) {
            return store_error.clone();
        }

        match find_cause::<EncryptionError>(error) {
            Some(error @ (EncryptionError::NotEncrypted | EncryptionError::WrongKey { .. })) => {
                return self.encryption_error(error.to_string());
            }
            Some(error @ EncryptionError::Corrupt) => {
                return StoreError::corrupt(self.key, error.to_string());
            }
            Some(EncryptionError::Truncated) => return self.truncated_error(),
            Some(error @ EncryptionError::Replaced) => {
                return self.unavailable_error(error.to_string(), false);
            }
            Some(error) => return self.rejected_error(error.to_string()),
            None => {}
        }

        if message.contains("Requested range was invalid")
            || message.contains("Out of range of file")
        {
            return self.truncated_error();
        }
        if let Some(io_error) = find_cause::<io::Error>(error)
            && !matches!(self.location, StoreLocation::Bucket { .. })
        {
            return self.convert_io_error(io_error);
        }

        let code = xml_element_text(message, "Code");
        let is_wrong_region = code.is_some_and(|code| REGION_CODES.contains(&code))
            || message.contains("redirect without LOCATION")
            || parse_status(message) == Some(301);
        if is_wrong_region {
            return StoreError::Settings(format!(
                "{} is not in the configured region: set `region` under [store.s3] in \
                 cluster.toml, or AWS_REGION",
                self.location
            ));
        }

        if code.is_some_and(|code| CREDENTIAL_CODES.contains(&code)) {
            return self.denied_error(message, "");
        }
        if message.contains("169.254.") {
            // This is the instance metadata address, which is queried only if there are no other
            // credentials.
            let code = "none given, and no instance role is available".into();
            return StoreError::Denied { location: self.location.clone(), code };
        }

        match parse_status(message) {
            Some(416) => self.truncated_error(),
            Some(status @ (400..=407 | 409..=428 | 430..=499 | 501)) => {
                self.rejected_error(format_status(status, code))
            }
            // 5xx, 429, 408, or an error inside a successful response.
            Some(status) => self.unavailable_error(format_status(status, code), true),
            None if root_cause(error).contains("UnknownIssuer") => StoreError::Settings(format!(
                "the certificate of {} is from an unknown authority: specify the CA's PEM file \
                 with `ca_bundle` under [store.s3] or AWS_CA_BUNDLE, or for any service with \
                 SSL_CERT_FILE",
                self.location
            )),
            None => {
                let kind = find_cause::<HttpError>(error).map(HttpError::kind);
                self.unavailable_error(root_cause(error), kind != Some(HttpErrorKind::Connect))
            }
        }
    }

    /// Converts an operating system error.
    pub(crate) fn convert_io_error(self, error: &io::Error) -> StoreError {
        use io::ErrorKind as K;
        match error.kind() {
            K::PermissionDenied | K::ReadOnlyFilesystem => {
                StoreError::Denied { location: self.location.clone(), code: error.to_string() }
            }
            K::StorageFull | K::QuotaExceeded => {
                StoreError::Full { key: self.key.to_owned(), location: self.location.clone() }
            }
            K::NotADirectory
            | K::IsADirectory
            | K::InvalidInput
            | K::InvalidFilename
            | K::FileTooLarge
            | K::AlreadyExists => self.rejected_error(error.to_string()),
            _ => self.unavailable_error(error.to_string(), true),
        }
    }

    fn denied_error(self, message: &str, default_code: &str) -> StoreError {
        let code = xml_element_text(message, "Code").unwrap_or(default_code).to_owned();
        StoreError::Denied { location: self.location.clone(), code }
    }

    fn truncated_error(self) -> StoreError {
        StoreError::corrupt(self.key, "it is shorter than it was when it was written")
    }

    /// Returns a response body, or an error if a dropped connection truncated it.
    pub(crate) fn check_complete(
        self,
        content: Bytes,
        expected_bytes: u64,
    ) -> Result<Bytes, StoreError> {
        if content.len() as u64 == expected_bytes {
            return Ok(content);
        }
        let problem = format!("{} of {expected_bytes} bytes were received", content.len());
        Err(self.unavailable_error(problem, false))
    }

    /// Awaits a task, converting a panic or cancellation into an error.
    pub async fn join_task<T>(self, task: JoinHandle<T>) -> Result<T, StoreError> {
        task.await.map_err(|error| self.unavailable_error(error.to_string(), true))
    }

    pub(crate) fn rejected_error(self, problem: String) -> StoreError {
        let operation = self.operation;
        let key = self.key.to_owned();
        let location = self.location.clone();
        StoreError::Rejected { operation, key, location, problem }
    }

    pub(crate) fn encryption_error(self, problem: String) -> StoreError {
        StoreError::Encryption {
            key: self.key.to_owned(),
            location: self.location.clone(),
            problem,
        }
    }

    /// Builds a retryable error. `may_have_happened` says whether the request may still have taken
    /// effect.
    pub(crate) fn unavailable_error(self, problem: String, may_have_happened: bool) -> StoreError {
        let operation = self.operation;
        let key = self.key.to_owned();
        let location = self.location.clone();
        StoreError::Unavailable { operation, key, location, problem, may_have_happened }
    }
}

fn format_status(status: u16, code: Option<&str>) -> String {
    match code {
        Some(code) => format!("status {status} ({code})"),
        None => format!("status {status}"),
    }
}

/// Extracts an element such as `Code` from an S3 error document, if its text is a single word.
pub(crate) fn xml_element_text<'a>(message: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = message.split_once(&format!("<{name}>"))?;
    rest.split_once('<').map(|(word, _)| word).filter(|word| is_identifier(word))
}

/// Returns whether `value` looks like an error code or a region name.
pub(crate) fn is_identifier(value: &str) -> bool {
    (1..=64).contains(&value.len()) && value.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

/// Parses the HTTP status from an error message, because `object_store` has no field for it. The
/// tests against real servers catch changes in the wording.
fn parse_status(message: &str) -> Option<u16> {
    if message.contains("Server returned error response:") {
        // The server reported an error inside a successful response. Treat it as an outage.
        return Some(503);
    }
    let (_, rest) = message.split_once("status code: ")?;
    rest.get(..3)?.parse().ok()
}

type DynError = dyn StdError + 'static;

fn find_cause<T: StdError + 'static>(error: &DynError) -> Option<&T> {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(cause) = error.downcast_ref() {
            return Some(cause);
        }
        next = error.source();
    }
    None
}

pub(crate) fn root_cause(error: &DynError) -> String {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }

    let root = root.to_string();
    // Leave out a server's error document.
    let end = root.find('<').unwrap_or(root.len()).min(300);
    root.get(..end).unwrap_or("an error that cannot be shown").trim().to_owned()
}
