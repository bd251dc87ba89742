//! Responds to other workers' requests for shards.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::{Name, lock};
use store::run_off_runtime;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tracing::debug;

use super::cache::{Shard, ShardId};
use super::command::CommandSnapshots;
use super::wire::{Connection, Greeting, Request, STALL_TIMEOUT, Transport, within};

/// Further connections wait.
const MAX_CONNECTIONS: usize = 128;
/// The delay after a failed `accept`, caused for example by too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

type FindCommand = dyn Fn(&Name) -> Option<Arc<CommandSnapshots>> + Send + Sync;

/// Accepts connections until the future is dropped.
pub(super) async fn serve(
    listener: TcpListener,
    transport: Transport,
    find_command: impl Fn(&Name) -> Option<Arc<CommandSnapshots>> + Send + Sync + 'static,
) {
    let find_command: Arc<FindCommand> = Arc::new(find_command);
    let mut connections = JoinSet::<io::Result<()>>::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                let Ok((socket, _)) = accepted else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let transport = transport.clone();
                let find_command = Arc::clone(&find_command);
                // Copying gigabytes on the runtime's threads would delay the worker's heartbeats.
                connections.spawn(run_off_runtime(move || {
                    serve_connection(socket, transport, find_command)
                }));
            }
            Some(result) = connections.join_next() => {
                if let Ok(Err(error)) = result {
                    debug!(%error, "a request for a snapshot failed");
                }
            }
        }
    }
}

async fn serve_connection(
    socket: TcpStream,
    transport: Transport,
    find_command: Arc<FindCommand>,
) -> io::Result<()> {
    let mut connection = within(STALL_TIMEOUT, transport.accept(socket)).await?;
    let result = respond(&mut connection, &*find_command).await;
    if let Err(error) = &result {
        connection.send_error(error).await?;
    }
    result
}

async fn respond(connection: &mut Connection, find_command: &FindCommand) -> io::Result<()> {
    let greeting: Greeting = connection.receive().await?;
    let command = find_command(&greeting.command)
        .ok_or_else(|| io::Error::other("the command has not run there"))?;
    connection.authenticate_client(&greeting, &command.credentials).await?;

    match connection.receive::<Request>().await? {
        Request::List => {
            let shards = lock(&command.cache).list();
            connection.send(shards).await
        }
        Request::Put { shard, checksums } => {
            receive_shard(connection, &command, shard, checksums).await
        }
        Request::Get { shard, blocks } => {
            let shard = lock(&command.cache).get(shard)?;
            let indices = blocks.unwrap_or_else(|| (0..shard.checksums.len()).collect());
            send_blocks(connection, &shard, &indices).await
        }
    }
}

/// Does not verify the blocks, because most shards are never read, and every reader verifies them.
async fn receive_shard(
    connection: &mut Connection,
    command: &CommandSnapshots,
    id: ShardId,
    checksums: Vec<u32>,
) -> io::Result<()> {
    let buffer = {
        let mut cache = lock(&command.cache);
        let is_wanted = cache.get(id).is_err() && !cache.is_outdated(id.snapshot);
        is_wanted.then(|| cache.reserve(id, checksums.len())).transpose()?
    };
    connection.send(buffer.is_some()).await?;
    let Some(mut buffer) = buffer else { return Ok(()) };

    connection.receive_bytes(&mut buffer.bytes).await?;
    lock(&command.cache).insert(id, Shard { buffer, checksums });
    connection.send(()).await
}

async fn send_blocks(
    connection: &mut Connection,
    shard: &Shard,
    indices: &[usize],
) -> io::Result<()> {
    let blocks = indices.iter().map(|index| shard.block(*index)).collect::<io::Result<Vec<_>>>()?;
    let checksums: Vec<u32> = blocks.iter().map(|(_, checksum)| *checksum).collect();

    connection.send(checksums).await?;
    for (block, _) in blocks {
        connection.send_bytes(block).await?;
    }
    Ok(())
}
