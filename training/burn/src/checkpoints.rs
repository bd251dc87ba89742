//! Saves and loads a packed state: through the worker in a cluster, and otherwise in a folder.
//!
//! The worker receives the bytes in shared memory, and uploads them while training continues
//! (`worker/src/tasks/staged`). The program therefore needs no access to the store.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, IoSlice, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use api_job::display::format_bytes;
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::link;

/// The name of the only tensor of a checkpoint in the store.
const TENSOR_NAME: &str = "cohort-burn";
/// A checkpoint in a folder is the packed state, followed by its BLAKE3 hash.
const FILE_NAME: &str = "checkpoint";
const MAX_PENDING_UPLOADS: u64 = 2;

pub(crate) enum Checkpoints {
    Worker(WorkerClient),
    Folder(PathBuf),
    Disabled,
}

impl Checkpoints {
    pub(crate) fn open(folder: Option<&Path>) -> Result<Self> {
        match (link::connect("checkpoints")?, folder) {
            (Some(socket), _) => Ok(Self::Worker(WorkerClient(BufReader::new(socket)))),
            (None, Some(folder)) => {
                fs::create_dir_all(folder).map_err(|error| folder_error(folder, &error))?;
                Ok(Self::Folder(folder.to_owned()))
            }
            (None, None) => Ok(Self::Disabled),
        }
    }

    /// Returns false if there is nowhere to save, or too many uploads are pending.
    pub(crate) fn can_save(&mut self) -> Result<bool> {
        let Self::Worker(worker) = self else { return Ok(matches!(self, Self::Folder(_))) };
        let uploads = worker.wait_for_uploads(MAX_PENDING_UPLOADS)?;
        Ok(uploads["pending"].as_u64() < Some(MAX_PENDING_UPLOADS))
    }

    pub(crate) fn save(
        &mut self,
        step: u64,
        packed: &[u8],
        mut metrics: BTreeMap<String, f64>,
    ) -> Result<()> {
        match self {
            Self::Worker(worker) => {
                metrics.retain(|_, value| value.is_finite());
                let memory = worker.shared_memory(packed, packed.len() as u64)?;
                let pieces = layout(packed.len() as u64);
                let request =
                    json!({ "ask": "save", "step": step, "metrics": metrics, "pieces": pieces });
                worker.request(&request, Some(&memory)).map(drop)
            }
            Self::Folder(folder) => {
                write_file(folder, packed).map_err(|error| folder_error(folder, &error))
            }
            Self::Disabled => Ok(()),
        }
    }

    /// Waits for all uploads. Returns the error message of the last one, if it failed.
    pub(crate) fn flush(&mut self) -> Result<Option<String>> {
        let Self::Worker(worker) = self else { return Ok(None) };
        Ok(worker.wait_for_uploads(0)?["failed"].as_str().map(str::to_owned))
    }

    pub(crate) fn load(&mut self) -> Result<Option<Vec<u8>>> {
        match self {
            Self::Worker(worker) => worker.load(),
            Self::Folder(folder) => read_file(folder).map_err(|error| folder_error(folder, &error)),
            Self::Disabled => Ok(None),
        }
    }
}

fn folder_error(folder: &Path, error: &io::Error) -> Error {
    let path = folder.join(FILE_NAME);
    Error::retryable(format!("cannot use the checkpoint {}: {error}", path.display()))
}

fn write_file(folder: &Path, packed: &[u8]) -> io::Result<()> {
    let temporary_path = folder.join(".unfinished");
    let mut file = File::create(&temporary_path)?;
    file.write_all(packed)?;
    file.write_all(blake3::hash(packed).as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary_path, folder.join(FILE_NAME))
}

fn read_file(folder: &Path) -> io::Result<Option<Vec<u8>>> {
    let mut packed = match fs::read(folder.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };

    let hash = packed.split_off(packed.len().saturating_sub(blake3::OUT_LEN));
    if hash != blake3::hash(&packed).as_bytes() {
        return Err(io::Error::other("it is damaged; delete it to start again"));
    }
    Ok(Some(packed))
}

/// Describes a packed state in shared memory.
fn layout(size: u64) -> Value {
    let slice = json!({ "offset": [0], "length": [size] });
    json!([{ "name": TENSOR_NAME, "dtype": "U8", "shape": [size], "slice": slice, "at": 0 }])
}

fn transfer_error(error: impl Into<io::Error>) -> Error {
    let error: io::Error = error.into();
    Error::retryable(format!("cannot exchange a checkpoint with the worker: {error}"))
}

pub(crate) struct WorkerClient(BufReader<UnixStream>);

impl WorkerClient {
    fn load(&mut self) -> Result<Option<Vec<u8>>> {
        let checkpoint = self.request(&json!({ "ask": "open" }), None)?;
        let Some(step) = checkpoint["step"].as_u64() else { return Ok(None) };

        // The worker lists each tensor as [name, dtype, shape].
        let tensor = &checkpoint["tensors"][0];
        let Some(size) = tensor[2][0].as_u64().filter(|_| tensor[0] == TENSOR_NAME) else {
            return Err(Error::usage(format!(
                "the checkpoint of step {step} was not saved by cohort-burn; start a new run"
            )));
        };

        let memory = self.shared_memory(io::repeat(0).take(size), size)?;
        self.request(&json!({ "ask": "read", "pieces": layout(size) }), Some(&memory))?;
        let mut packed = vec![0; size as usize];
        memory.read_exact_at(&mut packed, 0).map_err(transfer_error)?;
        Ok(Some(packed))
    }

    fn wait_for_uploads(&mut self, max_pending: u64) -> Result<Value> {
        self.request(&json!({ "ask": "wait", "pending": max_pending }), None)
    }

    /// Copies `size` bytes into new shared memory, unless that would exceed a memory limit.
    fn shared_memory(&mut self, mut contents: impl Read, size: u64) -> Result<File> {
        let room = self.request(&json!({ "ask": "room" }), None)?;
        if let Some(free) = room["bytes"].as_u64().filter(|free| *free < size) {
            return Err(Error::retryable(format!(
                "a checkpoint needs {} of memory, but only {} are free {}",
                format_bytes(size),
                format_bytes(free),
                room["place"].as_str().unwrap_or_default()
            )));
        }

        let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
        let mut memory = File::from(memfd_create(TENSOR_NAME, flags).map_err(transfer_error)?);
        io::copy(&mut contents, &mut memory).map_err(transfer_error)?;
        Ok(memory)
    }

    fn request(&mut self, request: &Value, memory: Option<&File>) -> Result<Value> {
        // A worker that closes the connection first says why, so its response takes precedence.
        let sent = self.send(format!("{request}\n").as_bytes(), memory);
        if sent.is_err() {
            let _ = self.0.get_ref().shutdown(std::net::Shutdown::Write);
        }

        let mut line = String::new();
        if self.0.read_line(&mut line).map_err(transfer_error)? == 0 {
            return Err(transfer_error(sent.err().unwrap_or(io::ErrorKind::UnexpectedEof.into())));
        }

        let response: Value = serde_json::from_str(&line).map_err(transfer_error)?;
        match response["error"].as_str().or(response["reason"].as_str()) {
            Some(message) if response["retryable"] == true => Err(Error::retryable(message)),
            Some(message) => Err(Error::usage(message)),
            None => Ok(response),
        }
    }

    fn send(&mut self, mut line: &[u8], memory: Option<&File>) -> io::Result<()> {
        let socket = self.0.get_mut();
        if let Some(memory) = memory {
            let sent_bytes = sendmsg::<()>(
                socket.as_raw_fd(),
                &[IoSlice::new(line)],
                &[ControlMessage::ScmRights(&[memory.as_raw_fd()])],
                MsgFlags::MSG_NOSIGNAL,
                None,
            )?;
            line = &line[sent_bytes..];
        }
        socket.write_all(line)
    }
}
