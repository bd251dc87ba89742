//! Fuzzes a worker's snapshot server, with and without a valid handshake.

#![no_main]

#[path = "../../worker/src/snapshots/cache.rs"]
mod cache;
#[path = "../../worker/src/snapshots/command.rs"]
mod command;
#[path = "../../worker/src/snapshots/wire.rs"]
mod wire;

/// Mocks a host whose free memory is unknown, so that only the budget limits a shard.
mod host {
    pub mod cgroup {
        pub fn available_memory(_root: &std::path::Path) -> Option<u64> {
            None
        }
    }

    pub mod resources {
        pub fn parse_kilobytes(_text: &str, _key: &str) -> Option<api::units::ByteSize> {
            None
        }
    }
}

use std::io;
use std::sync::Arc;

use api::units::ByteSize;
use api::{Generation, Name, Secret, Step, lock};
use futures::future::join;
use tokio::runtime::Builder;

use self::cache::{BLOCK_BYTES, MemoryBudget, Shard, ShardId, SnapshotId};
use self::command::CommandSnapshots;
use self::wire::{Connection, Credentials, Greeting, Request, Transport};

cohort_fuzz::items!(
    "worker/src/snapshots/server.rs",
    "type FindCommand",
    "async fn respond",
    "async fn receive_shard",
    "async fn send_blocks"
);

const MEMORY_BYTES: usize = 4 * BLOCK_BYTES;
const SAVED_SHARD: ShardId = ShardId {
    snapshot: SnapshotId { generation: Generation(1), step: Step(4), writer: 7, shard_count: 2 },
    index: 0,
};

cohort_fuzz::fuzz!(fuzz_input);

fn fuzz_input(bytes: &[u8]) {
    // With a paused clock, a stalled connection times out at once.
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(check_server(bytes));
}

/// Sends the input as it is, and with each line as a message.
async fn check_server(bytes: &[u8]) {
    let command = command_with_one_shard();
    let saved_shard = lock(&command.cache).get(SAVED_SHARD).unwrap();
    let mut messages = Vec::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        messages.extend((line.len() as u32).to_be_bytes());
        messages.extend_from_slice(line);
    }

    for input in [bytes, messages.as_slice()] {
        assert!(exchange(&command, None, input).await.is_err());
        assert_eq!(lock(&command.cache).list(), [SAVED_SHARD]);
    }

    // An input is too short to hold a block.
    messages.extend_from_slice(&vec![0; BLOCK_BYTES]);
    let result = exchange(&command, Some(&command.credentials), &messages).await;

    let cache = lock(&command.cache);
    assert!(Arc::ptr_eq(&saved_shard, &cache.get(SAVED_SHARD).unwrap()));
    assert!(result.is_ok() || cache.list() == [SAVED_SHARD]);
    for id in cache.list() {
        assert!(id.index < id.snapshot.shard_count);
        assert_eq!(cache.get(id).unwrap().checksums.len(), 1, "only one block was sent");
    }
}

fn command_with_one_shard() -> Arc<CommandSnapshots> {
    let address = "127.0.0.1:0".parse().unwrap();
    let credentials =
        Credentials { command: "gpt".parse().unwrap(), epoch: 1, secret: Secret::new("secret") };
    let budget = MemoryBudget::new(ByteSize(MEMORY_BYTES as u64));

    let command = CommandSnapshots::new(address, credentials, Transport::default(), budget);
    command.keep(SAVED_SHARD, &vec![1; BLOCK_BYTES], 1).unwrap();
    Arc::new(command)
}

/// Sends `input` through an in-memory connection, and returns the server's result.
async fn exchange(
    command: &Arc<CommandSnapshots>,
    credentials: Option<&Credentials>,
    input: &[u8],
) -> io::Result<()> {
    let (client_stream, server_stream) = tokio::io::duplex(MEMORY_BYTES);
    let mut client = Connection::new(Box::new(client_stream));
    let mut server = Connection::new(Box::new(server_stream));

    let command = Arc::clone(command);
    let find_command =
        move |name: &Name| (*name == command.credentials.command).then(|| Arc::clone(&command));
    let send = async {
        if let Some(credentials) = credentials {
            client.authenticate_server(credentials).await.unwrap();
        }
        client.send_bytes(input).await.unwrap();
    };

    let (result, ()) = join(respond(&mut server, &find_command), send).await;
    result
}
