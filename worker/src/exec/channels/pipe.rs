//! SageMaker's Pipe mode: writes a channel's files to the named pipe `NAME_0`, then again to
//! `NAME_1`, and so on.
//!
//! The *pipe writer* creates the pipes with the program's permissions. It copies local files
//! itself. For a streamed channel, it passes each open pipe to the channel's server, which
//! therefore never opens a path that the program controls.

#![allow(unsafe_code, reason = "the server's socket is inherited as a number")]

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use store::ChannelReader;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use super::background;
use super::order::FileOrder;
use super::read_ahead::{BlockIndex, MAX_BYTES_AHEAD};
use super::server::{ServerResponse, read_message, write_message};
use crate::descriptors;
use crate::paths::fd_path;

/// The largest pipe buffer that Linux allows an ordinary user by default.
const PIPE_BUFFER_BYTES: i32 = 1 << 20;
/// How long an aborted program may take to exit.
const ABORT_GRACE_PERIOD: Duration = Duration::from_secs(9);

/// Where the data for a channel's pipes come from.
pub(in crate::exec) enum PipeSource {
    /// Local files, sorted by path.
    Files(Vec<PathBuf>, FileOrder),
    Server(UnixStream),
}

impl PipeSource {
    /// Takes ownership of a server's socket. Must be called only once per socket.
    pub(in crate::exec) fn from_socket(socket: RawFd) -> Self {
        // SAFETY: `ChannelFetcher::stream` gave up this descriptor, and nothing else uses it.
        Self::Server(unsafe { UnixStream::from_raw_fd(socket) })
    }

    fn write_epoch(&self, epoch: u64, mut pipe: &File) -> io::Result<()> {
        match self {
            Self::Files(paths, order) => {
                let mut positions = order.positions(paths.len(), epoch).into_iter();
                allow_early_close(positions.try_for_each(|position| {
                    let path = &paths[position];
                    let copied =
                        File::open(path).and_then(|mut file| io::copy(&mut file, &mut pipe));
                    copied.map(drop).map_err(|error| {
                        io::Error::new(error.kind(), format!("`{}`: {error}", path.display()))
                    })
                }))
            }
            Self::Server(socket) => {
                descriptors::send(socket, &[pipe.as_raw_fd()])?;
                read_message::<ServerResponse>(socket)?.map_err(io::Error::other)
            }
        }
    }
}

/// Starts the pipe writer. The pipes are named after `channel_path`.
///
/// If the data cannot be read, the writer puts the reason into `failure_file` and aborts the
/// program, which would otherwise treat partial data as complete.
pub(in crate::exec) fn start_pipe_writer(
    source: PipeSource,
    channel_path: &Path,
    failure_file: &Path,
) -> io::Result<()> {
    let program = Pid::this();
    let name = channel_path.file_name().unwrap_or_default();
    // Mounts that are still to be made for the program may hide the folder's path.
    let folder = File::open(channel_path.parent().unwrap_or(channel_path))?;
    let channel_path = &fd_path(&folder).join(name);
    create_pipe(channel_path, 0)?;

    background::spawn(move || {
        // The current pipe stays open after an error, so that the program sees no end of file.
        let mut open_pipe = None;
        let Err(error) = write_epochs(&source, channel_path, &mut open_pipe);
        if open_pipe.is_none() && error.kind() == ErrorKind::NotFound {
            // The program has deleted the pipes or their folder.
            return;
        }

        let name = name.display();
        let reason = format!("the data of channel {name} cannot be read: {error}");
        let _ = fs::write(failure_file, &reason);
        let _ = writeln!(io::stderr(), "cluster: {reason}");
        let _ = kill(program, Signal::SIGABRT);
        std::thread::sleep(ABORT_GRACE_PERIOD);
        let _ = kill(program, Signal::SIGKILL);
    })
}

fn write_epochs(
    source: &PipeSource,
    channel_path: &Path,
    open_pipe: &mut Option<File>,
) -> io::Result<!> {
    let mut epoch = 0;
    loop {
        // The next pipe must exist by the time the program reaches the end of this one.
        create_pipe(channel_path, epoch + 1)?;
        let path = pipe_path(channel_path, epoch);
        let pipe = &*open_pipe.insert(File::options().write(true).open(&path)?);
        // A smaller buffer is only slower.
        let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(PIPE_BUFFER_BYTES));

        source.write_epoch(epoch, pipe)?;
        *open_pipe = None;
        // The program may have deleted the pipe itself.
        let _ = fs::remove_file(path);
        epoch += 1;
    }
}

fn pipe_path(channel_path: &Path, epoch: u64) -> PathBuf {
    let mut path = channel_path.as_os_str().to_owned();
    path.push(format!("_{epoch}"));
    path.into()
}

fn create_pipe(channel_path: &Path, epoch: u64) -> io::Result<()> {
    Ok(mkfifo(&pipe_path(channel_path, epoch), Mode::S_IRUSR | Mode::S_IWUSR)?)
}

/// Accepts that a program ends an epoch early by closing its pipe.
fn allow_early_close(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

/// The server's side: fills each pipe that arrives on `socket`, until the socket is closed.
pub(super) fn serve_pipes(
    socket: &UnixStream,
    reader: &Arc<ChannelReader>,
    order: FileOrder,
    runtime: &Handle,
) -> io::Result<()> {
    let listing = reader.listing();
    let index = BlockIndex::new(listing.file_sizes());

    for epoch in 0.. {
        let (_, mut received_files) = descriptors::receive(socket, &mut [0])?;
        let Some(pipe) = received_files.pop() else { break };
        if !pipe.metadata()?.file_type().is_fifo() {
            return Err(io::Error::other("a named pipe was replaced by another kind of file"));
        }

        let positions = order.positions(listing.file_count(), epoch);
        let blocks = positions.into_iter().flat_map(|file| index.blocks_of(file));
        let result = runtime.block_on(write_blocks(reader, &index, blocks, pipe));

        let response: ServerResponse = allow_early_close(result).map_err(|error| error.to_string());
        write_message(socket, &response)?;
    }
    Ok(())
}

/// Writes blocks to a pipe in order, while fetching the next ones.
async fn write_blocks(
    reader: &Arc<ChannelReader>,
    index: &BlockIndex,
    mut blocks: impl Iterator<Item = u64>,
    mut pipe: File,
) -> io::Result<()> {
    let mut reads = VecDeque::new();
    let mut bytes_ahead = 0;
    loop {
        while bytes_ahead < MAX_BYTES_AHEAD
            && let Some(block) = blocks.next()
        {
            let (file, range) = index.locate(block);
            reads.push_back((block, AbortOnDropHandle::new(reader.start_read(file, range))));
            bytes_ahead += index.charged_bytes(block);
        }

        let Some((block, read)) = reads.pop_front() else { return Ok(()) };
        pipe.write_all(&read.await?.map_err(io::Error::other)?)?;
        bytes_ahead -= index.charged_bytes(block);
    }
}
