//! The store for a rank or replica that runs as the user of its project.
//!
//! Such a process can open neither the folder of the store nor the files with keys. It asks its *broker*, a process with
//! the rights of the worker (`desk.rs`). The broker passes open files, so no content goes through it. It creates all files
//! and folders itself: they keep their owner, and nobody can put a link among them.

mod desk;
mod folder;
pub(crate) mod written;

use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::exec::ExecPlan;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use self::desk::{Desk, Rights};
pub(crate) use self::folder::Folder;

/// What a process asks of its broker. Keys are those of a store that is a folder.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Opens the object with this key for reading.
    Open(String),
    /// The keys and sizes of the objects below this key.
    List(String),
    /// Deletes the object with this key.
    Delete(String),
    /// Removes the folder with this key if it has no objects.
    Tidy(String),
    /// Opens a new file, which will become the object with this key. The answer is its number.
    Create(String),
    /// Makes such a file the object.
    Commit {
        /// That of the file.
        number: u64,
        /// Kept for an object in a bucket.
        content_type: Option<String>,
        /// Otherwise it fails if the object exists.
        may_replace: bool,
    },
    /// Deletes the file with this number.
    Discard(u64),
    /// The content type of the object with this key in a bucket.
    ContentType(String),
    /// The content of a file that the settings name, such as a certificate.
    Setting(PathBuf),
    /// The keys of an encrypted store.
    StoreKey,
    /// The present keys for this bucket of S3.
    S3Keys(String),
    /// The present token for this bucket of Google or Azure.
    Token(String),
    /// Starts a program of a replica. The answer is its id, and a pipe that will say how it has ended.
    Start {
        /// What `cluster exec` reads.
        exec: Box<ExecPlan>,
        /// Its further variables.
        variables: Vec<(String, String)>,
    },
}

/// The answer to a [`Request`].
#[derive(Debug, Default)]
pub struct Reply {
    /// Depends on the request.
    pub value: Value,
    /// What the broker has opened.
    pub file: Option<File>,
}

/// Sends a request with open files, and waits for the answer.
pub type Transport = fn(&Request, &[RawFd]) -> io::Result<Reply>;

struct Broker {
    transport: Transport,
    /// That of the store, if it is one.
    folder: Option<PathBuf>,
}

static BROKER: OnceLock<Broker> = OnceLock::new();

/// From now on, this process uses the store at `store_uri` through a broker.
pub fn install(transport: Transport, store_uri: &str) {
    let folder = store_uri.strip_prefix("file://").map(PathBuf::from);
    BROKER.get_or_init(|| Broker { transport, folder });
}

/// Whether this process has a broker.
pub fn is_installed() -> bool {
    BROKER.get().is_some()
}

/// Asks the broker, and passes it some open files. It blocks.
///
/// # Errors
/// Those of the broker, and if there is none.
pub fn ask(request: &Request, files: &[RawFd]) -> io::Result<Reply> {
    let broker = BROKER.get().ok_or_else(|| io::Error::other("this process has no broker"))?;
    (broker.transport)(request, files)
}

/// The same for an answer without a file.
pub(crate) fn value<T: DeserializeOwned>(request: &Request) -> io::Result<T> {
    Ok(serde_json::from_value(ask(request, &[])?.value)?)
}

/// Reads a file that the settings name. It blocks.
///
/// # Errors
/// If it cannot be read.
pub fn read_setting(path: &Path) -> io::Result<Vec<u8>> {
    match is_installed() {
        true => value(&Request::Setting(path.to_owned())),
        false => std::fs::read(path),
    }
}

/// The key of a path in the folder of the store, if this process must ask its broker for it.
pub(crate) fn key_of(path: &Path) -> Option<String> {
    let key = path.strip_prefix(BROKER.get()?.folder.as_ref()?).ok()?;
    Some(key.components().collect::<PathBuf>().to_str()?.to_owned())
}

/// Opens any file for reading, if necessary through the broker. It blocks.
///
/// # Errors
/// Also if it is an object that this task may not read.
pub fn open(path: &Path) -> io::Result<File> {
    // The process may see the buckets of its project.
    File::open(path).or_else(|error| match key_of(path) {
        Some(key) => file_of(ask(&Request::Open(key), &[])?.file),
        None => Err(error),
    })
}

fn file_of(file: Option<File>) -> io::Result<File> {
    file.ok_or_else(|| io::Error::other("the broker has passed no file"))
}

/// An object that nobody sees yet. Its methods block.
#[derive(Debug)]
pub(crate) struct Draft {
    pub(crate) file: File,
    /// Absent when the broker has forgotten it.
    number: Option<u64>,
}

impl Draft {
    pub(crate) fn create(key: String) -> io::Result<Self> {
        let Reply { value, file } = ask(&Request::Create(key), &[])?;
        Ok(Self { file: file_of(file)?, number: Some(serde_json::from_value(value)?) })
    }

    /// The object is durable when this returns.
    pub(crate) fn commit(
        mut self,
        content_type: Option<String>,
        may_replace: bool,
    ) -> io::Result<()> {
        let number = self.number.take().unwrap_or_default();
        value(&Request::Commit { number, content_type, may_replace })
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // A file that stays is never listed, and is removed later.
        drop(self.number.map(|number| ask(&Request::Discard(number), &[])));
    }
}
