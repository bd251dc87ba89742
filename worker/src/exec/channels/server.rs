//! `cluster channel-server`: the process that fetches one task's streamed channels.
//!
//! The worker starts it next to the task (`tasks/task/channel_server.rs`). For each channel,
//! `cluster exec` connects and sends the secret, the FUSE device if there is one, and a
//! [`StreamRequest`]. In Pipe mode, the connection then carries the pipes (`pipe.rs`).
//!
//! The server's standard error goes to the task's log. A line on standard output means that the
//! server is waiting for the store.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::display::format_bytes;
use api::exec::ChannelServerAddress;
use nix::sys::prctl::{set_dumpable, set_pdeathsig};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::unistd::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::{ChannelReader, DetachedListing, Store};
use tokio::runtime::Handle;

use super::file_system::{FileOwner, serve_mount};
use super::order::FileOrder;
use super::pipe::serve_pipes;
use crate::descriptors;

/// More threads would take CPU time from the program.
const MAX_NETWORK_THREADS: usize = 4;
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// How long either side waits for the other to start or to send the secret.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// The server's response to a request or to a pipe.
pub(super) type ServerResponse = Result<(), String>;

/// Asks the server to stream a channel.
#[derive(Serialize, Deserialize)]
pub(super) struct StreamRequest {
    pub(super) name: String,
    pub(super) listing: DetachedListing,
    pub(super) store: StoreSection,
    pub(super) owner: FileOwner,
    /// Set in Pipe mode.
    pub(super) pipe_order: Option<FileOrder>,
}

impl StreamRequest {
    /// Sends the request, and returns the connection once the server has accepted it.
    pub(super) fn send(
        &self,
        server: &ChannelServerAddress,
        device: Option<File>,
    ) -> io::Result<UnixStream> {
        let address = SocketAddr::from_abstract_name(&server.socket_name)?;
        let started_at = Instant::now();
        let mut connection = loop {
            match UnixStream::connect_addr(&address) {
                Err(_) if started_at.elapsed() < HANDSHAKE_TIMEOUT => {
                    thread::sleep(CONNECT_INTERVAL)
                }
                result => break result?,
            }
        };

        connection.write_all(server.secret.as_bytes())?;
        descriptors::send(&connection, device.as_ref().map(File::as_raw_fd).as_slice())?;
        write_message(&connection, self)?;
        read_message::<ServerResponse>(&connection)?.map_err(io::Error::other)?;
        Ok(connection)
    }
}

/// Sends a line of JSON. Neither side holds the whole text, which is large for a long listing.
pub(super) fn write_message(connection: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let mut writer = BufWriter::new(connection);
    serde_json::to_writer(&mut writer, message)?;
    writeln!(writer)?;
    writer.flush()
}

/// Reads a line of JSON. The two sides take turns, so nothing follows the line.
pub(super) fn read_message<T: DeserializeOwned>(connection: &UnixStream) -> io::Result<T> {
    let mut reader = BufReader::new(connection);
    if reader.fill_buf()?.is_empty() {
        return Err(io::Error::other("the streaming connection was closed"));
    }

    // Every message is an object, so the parser stops before the newline.
    let message = T::deserialize(&mut serde_json::Deserializer::from_reader(&mut reader))?;
    reader.skip_until(b'\n')?;
    Ok(message)
}

/// Runs the server until the worker kills it. Its address arrives on standard input.
///
/// # Errors
/// Fails if the server cannot listen at that address.
pub fn serve_channels() -> io::Result<()> {
    set_pdeathsig(Signal::SIGKILL)?;
    // This process holds the store's credentials, and may run as the program's user.
    set_dumpable(false)?;
    // The program may still read data while its host shuts down.
    SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]).thread_block()?;
    // A failed thread must not leave a dead mount behind unnoticed.
    std::panic::set_hook(Box::new(|panic| {
        let _ = writeln!(io::stderr(), "{panic}");
        std::process::exit(1);
    }));
    Store::wait_out_outages(|| println!("waiting for the store"));

    let address: ChannelServerAddress = serde_json::from_reader(io::stdin())?;
    let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&address.socket_name)?)?;
    let threads = thread::available_parallelism()?.get().min(MAX_NETWORK_THREADS);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(threads).enable_all().build()?;

    for connection in listener.incoming() {
        let connection = connection?;
        if is_authorized(&connection, &address.secret).unwrap_or(false) {
            let result = start_stream(&connection, runtime.handle());
            let response: ServerResponse = result.map_err(|error| error.to_string());
            // This fails only if the task has been killed.
            let _ = write_message(&connection, &response);
        }
    }
    Ok(())
}

fn is_authorized(mut connection: &UnixStream, secret: &str) -> io::Result<bool> {
    // Other users must not even be able to make the server wait.
    if getsockopt(connection, PeerCredentials)?.uid() != geteuid().as_raw() {
        return Ok(false);
    }

    let mut presented = vec![0; secret.len()];
    connection.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    connection.read_exact(&mut presented)?;
    connection.set_read_timeout(None)?;
    // Comparing hashes reveals nothing through its timing.
    Ok(Sha256::digest(presented) == Sha256::digest(secret))
}

/// Reads a request, and starts the threads that serve its mount and its pipes.
fn start_stream(connection: &UnixStream, runtime: &Handle) -> io::Result<()> {
    let (_, mut devices) = descriptors::receive(connection, &mut [0])?;
    let StreamRequest { name, listing, store, owner, pipe_order } = read_message(connection)?;
    let reader = listing.connect(&store).and_then(ChannelReader::new).map_err(io::Error::other)?;
    runtime.spawn(print_progress(name.clone(), Arc::clone(&reader)));

    if let Some(order) = pipe_order {
        let connection = connection.try_clone()?;
        let reader = Arc::clone(&reader);
        let runtime = runtime.clone();
        // An error closes the connection, and the pipe writer then aborts the program.
        thread::spawn(move || {
            if let Err(error) = serve_pipes(&connection, &reader, order, &runtime) {
                let _ = write_message(&connection, &ServerResponse::Err(error.to_string()));
            }
        });
    }

    if let Some(device) = devices.pop() {
        let runtime = runtime.clone();
        thread::spawn(move || {
            if let Err(error) = serve_mount(device, owner, &name, reader, runtime) {
                eprintln!("channel {name}: its mount has failed: {error}");
                // The worker now kills the program, which might take missing files for deleted ones.
                std::process::exit(1);
            }
        });
    }
    Ok(())
}

/// Logs how much has been read. The lines become rarer as the job goes on.
async fn print_progress(channel_name: String, reader: Arc<ChannelReader>) {
    let started_at = Instant::now();
    let mut printed_bytes = 0;
    loop {
        tokio::time::sleep(MIN_PROGRESS_INTERVAL.max(started_at.elapsed() / 4)).await;
        if reader.bytes_read() > printed_bytes {
            printed_bytes = reader.bytes_read();
            eprintln!("channel {channel_name}: {} read", format_bytes(printed_bytes));
        }
    }
}
