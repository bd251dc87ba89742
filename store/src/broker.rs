//! Store access for a training rank or serving replica that runs as its project's OS user.
//!
//! Such a process can open neither the store folder nor the key files. It sends requests to its
//! *broker*, a process with the worker's permissions (`server.rs`). The broker passes back file
//! descriptors, so no content flows through it. The broker also creates all files and folders
//! itself, so their owner stays the same and nobody can plant a symlink among them.

pub(crate) mod file_writer;
mod folder;
mod server;

use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::exec::ExecPlan;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(crate) use self::folder::BrokeredStore;
pub use self::server::{BrokerServer, TaskPermissions};

/// A request from a process to its broker. Object keys refer to a folder-backed store.
#[derive(Debug, Serialize, Deserialize)]
pub enum BrokerRequest {
    /// Opens the object with this key for reading.
    Open(String),
    /// Lists the keys and sizes of the objects under this prefix.
    List(String),
    /// Deletes the object with this key.
    Delete(String),
    /// Removes the folder with this key if it has no objects.
    #[serde(rename = "Tidy")]
    RemoveEmptyFolder(String),
    /// Opens a staging file that will become the object with this key. The response is its staging
    /// ID.
    Create(String),
    /// Publishes a staging file as its object.
    Commit {
        /// The ID returned by `Create`.
        #[serde(rename = "number")]
        staging_id: u64,
        /// The content type, which is stored only for objects in buckets.
        content_type: Option<String>,
        /// If false, the request fails when the object already exists.
        may_replace: bool,
    },
    /// Deletes the staging file with this ID.
    Discard(u64),
    /// Returns the content type of the bucket object with this key.
    ContentType(String),
    /// Reads a file that the cluster configuration refers to, such as a certificate.
    #[serde(rename = "Setting")]
    ReadConfigFile(PathBuf),
    /// Returns the store's encryption keys.
    StoreKey,
    /// Returns the current credentials for this S3 bucket.
    S3Keys(String),
    /// Returns the current token for this Google Cloud or Azure bucket.
    Token(String),
    /// Starts a process for a replica. The response has its ID and a pipe that will report its exit
    /// status.
    Start {
        /// The input to `cluster exec`.
        exec: Box<ExecPlan>,
        /// Additional environment variables.
        variables: Vec<(String, String)>,
    },
}

/// The response to a [`BrokerRequest`].
#[derive(Debug, Default)]
pub struct BrokerResponse {
    /// The result, whose type depends on the request.
    pub value: Value,
    /// The file that the broker opened, if any.
    pub file: Option<File>,
}

/// Sends a request along with file descriptors and waits for the response.
pub type BrokerTransport = fn(&BrokerRequest, &[RawFd]) -> io::Result<BrokerResponse>;

struct BrokerClient {
    transport: BrokerTransport,
    /// The store's root, if the store is a local folder.
    store_folder: Option<PathBuf>,
}

static BROKER: OnceLock<BrokerClient> = OnceLock::new();

/// Routes this process's access to the store at `store_uri` through a broker.
pub fn install(transport: BrokerTransport, store_uri: &str) {
    let store_folder = store_uri.strip_prefix("file://").map(PathBuf::from);
    BROKER.get_or_init(|| BrokerClient { transport, store_folder });
}

/// Returns whether this process has a broker.
pub fn is_installed() -> bool {
    BROKER.get().is_some()
}

/// Sends a request and file descriptors to the broker, and blocks until it responds.
///
/// # Errors
/// Fails if the broker returns an error or no broker is installed.
pub fn send_request(request: &BrokerRequest, files: &[RawFd]) -> io::Result<BrokerResponse> {
    let broker = BROKER.get().ok_or_else(|| io::Error::other("this process has no broker"))?;
    (broker.transport)(request, files)
}

/// Sends a request and deserializes the response value.
pub(crate) fn request_value<T: DeserializeOwned>(request: &BrokerRequest) -> io::Result<T> {
    Ok(serde_json::from_value(send_request(request, &[])?.value)?)
}

/// Reads a file that the cluster configuration refers to. This call blocks.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_config_file(path: &Path) -> io::Result<Vec<u8>> {
    match is_installed() {
        true => request_value(&BrokerRequest::ReadConfigFile(path.to_owned())),
        false => std::fs::read(path),
    }
}

/// Returns the object key for `path`, if this process has a broker and the path is inside the store
/// folder.
pub(crate) fn brokered_key(path: &Path) -> Option<String> {
    let key = path.strip_prefix(BROKER.get()?.store_folder.as_ref()?).ok()?;
    Some(key.components().collect::<PathBuf>().to_str()?.to_owned())
}

/// Opens any file for reading, through the broker if necessary. This call blocks.
///
/// # Errors
/// Fails if the file cannot be opened or is an object that this task may not read.
pub fn open(path: &Path) -> io::Result<File> {
    // Try directly first, because the project's buckets may be visible to this process.
    File::open(path).or_else(|error| match brokered_key(path) {
        Some(key) => require_file(send_request(&BrokerRequest::Open(key), &[])?.file),
        None => Err(error),
    })
}

fn require_file(file: Option<File>) -> io::Result<File> {
    file.ok_or_else(|| io::Error::other("the broker did not pass a file"))
}

/// An object that is being written and is not yet visible. All methods block.
#[derive(Debug)]
pub(crate) struct StagedObject {
    pub(crate) file: File,
    /// `None` once the broker no longer tracks the file.
    staging_id: Option<u64>,
}

impl StagedObject {
    pub(crate) fn create(key: String) -> io::Result<Self> {
        let BrokerResponse { value, file } = send_request(&BrokerRequest::Create(key), &[])?;
        Ok(Self { file: require_file(file)?, staging_id: Some(serde_json::from_value(value)?) })
    }

    /// Publishes the object, which is durable once this returns.
    pub(crate) fn commit(
        mut self,
        content_type: Option<String>,
        may_replace: bool,
    ) -> io::Result<()> {
        let staging_id = self.staging_id.take().unwrap_or_default();
        request_value(&BrokerRequest::Commit { staging_id, content_type, may_replace })
    }
}

impl Drop for StagedObject {
    fn drop(&mut self) {
        // Errors are harmless: a leftover staging file is never listed and is cleaned up later.
        drop(
            self.staging_id
                .map(|staging_id| send_request(&BrokerRequest::Discard(staging_id), &[])),
        );
    }
}
