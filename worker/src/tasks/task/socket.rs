//! The socket through which a user's program talks to its worker. The first line of a connection says what it is for:
//!
//! - `{"hello":"rank"}`: the program acts as a rank, receiving orders and sending reports (`orders.rs`,
//!   `report_validator.rs`).
//! - `{"hello":"checkpoints"}`: the program saves and loads checkpoints (`staged.rs`).
//! - `{"hello":"progress"}`: the program saved a checkpoint somewhere that the worker cannot see.
//! - `{"hello":"saving"}`: the last save of a stopping program is making progress.
//! - `{"hello":"sizes","sizes":[1,2,4]}`: the program can continue only with these process counts.
//! - `{"hello":"notices"}`: while the connection is open, it gets `{"order":"stop"}` in place of SIGTERM.
//!
//! Anything else is answered with `{"order":"refused","reason":…}`.

use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::link::ProgramLink;
use crate::host::procfs::read_env_var;
use crate::paths::fd_path;
use crate::tasks::program::STARTED_BY_LAUNCHER;
use crate::tenant::acting::FileIdentity;

/// The maximum length of a connection's first line.
const MAX_HELLO_BYTES: usize = 2_048;
/// Limits the `notices` connections. Each child of a launcher has one.
const MAX_NOTICE_LISTENERS: usize = 256;
/// How long a connection may take to send its first line.
const HELLO_TIMEOUT: Duration = Duration::from_secs(60);
/// Limits the connections that have not sent their first line yet. Further connections wait.
const MAX_PENDING_HANDSHAKES: usize = 64;
/// The delay after a failed `accept`, caused for example by too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Variables that only the children of torchrun and mpirun have. They reveal a launcher even if a
/// script started it.
const LAUNCHER_VARIABLES: [&str; 3] =
    ["TORCHELASTIC_ERROR_FILE", "OMPI_COMM_WORLD_RANK", "MPI_LOCALRANKID"];

#[derive(Deserialize)]
#[serde(tag = "hello", rename_all = "lowercase")]
enum Hello {
    Rank,
    Checkpoints,
    Progress,
    Saving,
    Sizes { sizes: Vec<u32> },
    Notices,
}

/// Receives the rank's connection. Can be used only once.
type RankSlot = Arc<Mutex<Option<oneshot::Sender<UnixStream>>>>;

/// Creates the socket with the program's permissions. A failure is not fatal, because most programs
/// never use it.
pub(super) async fn open_listener(
    link: &ProgramLink,
    file_identity: &FileIdentity,
) -> Option<UnixListener> {
    let path = link.offer.socket_path.clone();
    let listener =
        file_identity.run(async move { bind(&path) }).await.and_then(UnixListener::from_std);
    listener.inspect_err(|error| warn!(task = %link.id, %error, "cannot create its socket")).ok()
}

fn bind(path: &Path) -> io::Result<StdUnixListener> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    // A killed worker may have left a stale socket.
    let _ = fs::remove_file(path);

    // Bind through the directory's descriptor, because socket paths are limited to 108 bytes.
    let folder = File::open(folder)?;
    let listener = StdUnixListener::bind(fd_path(&folder).join(name))?;
    listener.set_nonblocking(true).map(|()| listener)
}

/// Accepts connections until the future is dropped. The rank's connection is sent to `rank_sender`.
pub(super) async fn accept_connections(
    listener: UnixListener,
    link: Arc<ProgramLink>,
    rank_sender: oneshot::Sender<UnixStream>,
) {
    let rank_slot = Arc::new(Mutex::new(Some(rank_sender)));
    let mut handshakes = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if handshakes.len() < MAX_PENDING_HANDSHAKES => match accepted {
                Ok((stream, _)) => drop(handshakes.spawn(handle_handshake(stream, link.clone(), rank_slot.clone()))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            Some(_) = handshakes.join_next() => {}
        }
    }
}

async fn handle_handshake(mut stream: UnixStream, link: Arc<ProgramLink>, rank_slot: RankSlot) {
    let hello = timeout(HELLO_TIMEOUT, read_hello(&mut stream)).await.ok().flatten();
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0);
    let is_launcher_child =
        |pid| LAUNCHER_VARIABLES.iter().any(|name| read_env_var(pid, name).is_some());

    let reason = match (hello, link.offer.rejection_reason) {
        (None, _) => r#"expected a first line such as {"hello":"rank"}"#,
        (Some(Hello::Progress), _) => return link.report_progress(),
        (Some(Hello::Saving), _) => return link.report_saving(),
        (Some(Hello::Sizes { sizes }), _) => return link.report_fitting_sizes(sizes),
        (Some(Hello::Notices), _) if link.stop_notice.receiver_count() < MAX_NOTICE_LISTENERS => {
            tokio::spawn(forward_stop_notice(stream, link.stop_notice.subscribe()));
            return;
        }
        (Some(Hello::Notices), _) => "too many processes are listening for notices",
        (Some(Hello::Checkpoints), _) => {
            if let Some(staged) = link.staged_checkpoints.get() {
                staged.serve(stream);
            }
            return;
        }
        (Some(Hello::Rank), Some(rejection)) => rejection,
        (Some(Hello::Rank), None) if pid.is_some_and(is_launcher_child) => STARTED_BY_LAUNCHER,
        (Some(Hello::Rank), None) => {
            let sender = lock(&rank_slot).take();
            if let Some(sender) = sender {
                // Take stack traces from the connecting process, even if a shell started it.
                pid.into_iter().for_each(|pid| link.live_state.set_pid(pid.unsigned_abs()));
                return drop(sender.send(stream));
            }
            "a process of a command can become a rank only once"
        }
    };

    let line = format!("{}\n", json!({ "order": "refused", "reason": reason }));
    // The line fits in the socket buffer, so this fails only if the program closed the socket.
    let _ = stream.write_all(line.as_bytes()).await;
}

/// Holds `notice` until the program closes the connection, or its task ends.
async fn forward_stop_notice(
    mut stream: UnixStream,
    mut notice: watch::Receiver<bool>,
) -> io::Result<()> {
    stream.write_all(b"{\"order\":\"listening\"}\n").await?;
    loop {
        let must_stop = *notice.borrow_and_update();
        if must_stop {
            stream.write_all(b"{\"order\":\"stop\"}\n").await?;
        }

        tokio::select! {
            changed = notice.changed() => changed.map_err(io::Error::other)?,
            _ = stream.read_u8() => return Ok(()),
        }
    }
}

/// Reads the first line and nothing more, because the following bytes may carry file descriptors.
async fn read_hello(stream: &mut UnixStream) -> Option<Hello> {
    let mut line = Vec::new();
    while line.len() < MAX_HELLO_BYTES {
        match stream.read_u8().await.ok()? {
            b'\n' => return serde_json::from_slice(&line).ok(),
            byte => line.push(byte),
        }
    }
    None
}
