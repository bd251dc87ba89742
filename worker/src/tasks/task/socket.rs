//! The socket through which a user's program talks to its worker. The first line of a connection says what it is for:
//!
//! - `{"hello":"rank"}`: the program gets the orders of a rank, and sends its reports (`orders.rs`, `screen.rs`).
//! - `{"hello":"checkpoints"}`: it saves and loads checkpoints (`staged.rs`).
//! - `{"hello":"progress"}`: it has saved a checkpoint in a place that the worker does not see.
//!
//! Anything else is answered with `{"order":"refused","reason":…}`.

use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixListener as Bound;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::lock;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::link::Link;
use crate::host::procfs::variable;
use crate::paths::descriptor;
use crate::tasks::program::LAUNCHED;
use crate::tenant::acting::Acting;

/// Longest first line.
const HELLO_BYTES_MAX: usize = 256;
/// Time for it.
const HELLO_TIMEOUT: Duration = Duration::from_secs(60);
/// Connections that have not said hello yet. Further ones wait.
const GREETINGS_MAX: usize = 64;
/// Pause after the worker could not accept a connection, for example because it has too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Only the children of torchrun and mpirun have one of these. A script may have started the launcher.
const LAUNCHER_VARIABLES: [&str; 3] =
    ["TORCHELASTIC_ERROR_FILE", "OMPI_COMM_WORLD_RANK", "MPI_LOCALRANKID"];

#[derive(Deserialize)]
#[serde(tag = "hello", rename_all = "lowercase")]
enum Hello {
    Rank,
    Checkpoints,
    Progress,
}

/// Takes the one connection of a rank.
type RankSlot = Arc<Mutex<Option<oneshot::Sender<UnixStream>>>>;

/// Creates the socket, with the rights of the program. Most programs need none, so a failure does not stop them.
pub(super) async fn open(link: &Link, acting: &Acting) -> Option<UnixListener> {
    let path = link.offer.path.clone();
    let bound = acting.run(async move { bind(&path) }).await.and_then(UnixListener::from_std);
    bound.inspect_err(|error| warn!(task = %link.id, %error, "cannot create its socket")).ok()
}

fn bind(path: &Path) -> io::Result<Bound> {
    let (folder, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    // A worker that was killed may have left one.
    let _ = fs::remove_file(path);
    // The path of a socket can have only 108 bytes.
    let folder = File::open(folder)?;
    let bound = Bound::bind(descriptor(&folder).join(name))?;
    bound.set_nonblocking(true).map(|()| bound)
}

/// Accepts connections until it is dropped. That of the rank goes to `rank`.
pub(super) async fn accept(
    listener: UnixListener,
    link: Arc<Link>,
    rank: oneshot::Sender<UnixStream>,
) {
    let (rank, mut greetings) = (Arc::new(Mutex::new(Some(rank))), JoinSet::new());
    loop {
        tokio::select! {
            accepted = listener.accept(), if greetings.len() < GREETINGS_MAX => match accepted {
                Ok((stream, _)) => drop(greetings.spawn(greet(stream, link.clone(), rank.clone()))),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
            Some(_) = greetings.join_next() => {}
        }
    }
}

async fn greet(mut stream: UnixStream, link: Arc<Link>, rank: RankSlot) {
    let hello = timeout(HELLO_TIMEOUT, read_hello(&mut stream)).await.ok().flatten();
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid()).filter(|pid| *pid > 0);
    let is_launched = |pid| LAUNCHER_VARIABLES.iter().any(|name| variable(pid, name).is_some());
    let reason = match (hello, link.offer.refusal) {
        (None, _) => r#"expected a first line such as {"hello":"rank"}"#,
        (Some(Hello::Progress), _) => return link.progressed(),
        _ if !link.offer.is_understood => "the coordinators have an earlier release; upgrade them",
        (Some(Hello::Checkpoints), _) => {
            if let Some(staged) = link.staged.get() {
                staged.serve(stream);
            }
            return;
        }
        (Some(Hello::Rank), Some(refusal)) => refusal,
        (Some(Hello::Rank), None) if pid.is_some_and(is_launched) => LAUNCHED,
        (Some(Hello::Rank), None) => {
            let slot = lock(&rank).take();
            if let Some(slot) = slot {
                // Its stacks are those of this process, also if a shell has started it.
                pid.into_iter().for_each(|pid| link.now.set_pid(pid.unsigned_abs()));
                return drop(slot.send(stream));
            }
            "a process of a command can become a rank only once"
        }
    };
    let line = format!("{}\n", json!({ "order": "refused", "reason": reason }));
    // It fits into the buffer of the socket, unless the program has closed that.
    let _ = stream.write_all(line.as_bytes()).await;
}

/// Reads nothing after the first line: the next bytes may come with file descriptors.
async fn read_hello(stream: &mut UnixStream) -> Option<Hello> {
    let mut line = Vec::new();
    while line.len() < HELLO_BYTES_MAX {
        match stream.read_u8().await.ok()? {
            b'\n' => return serde_json::from_slice(&line).ok(),
            byte => line.push(byte),
        }
    }
    None
}
