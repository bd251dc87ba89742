//! Handles a program's requests for snapshots, the checkpoints in the workers' memory.

use std::fs::File;
use std::io;
use std::net::SocketAddr;

use api::{Generation, Step};
use serde::Deserialize;
use serde_json::{Value, json};

use super::mapping::SharedMemoryMapping;
use crate::snapshots::{CommandSnapshots, ShardId, SnapshotId};

/// A request without a buffer uses the connection's previous one, which stays mapped.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum SnapshotRequest {
    /// Copies a shard from the buffer, and returns its ID.
    Keep { step: Step, writer: u64, index: u32, shard_count: u32, block_count: usize },
    /// Responds when the neighbor has a copy of the shard.
    Replicate { shard: ShardId },
    /// Returns the shards that each worker holds.
    List {},
    /// Responds with this worker's address when it has an intact copy of the shard.
    Fetch { shard: ShardId, holders: Vec<SocketAddr> },
    /// Fills the buffer with blocks.
    Read { shard: ShardId, holder: SocketAddr, blocks: Vec<usize> },
}

impl SnapshotRequest {
    pub(super) async fn handle(
        self,
        snapshots: &CommandSnapshots,
        generation: Generation,
        buffer: Option<File>,
        mapping: &mut Option<SharedMemoryMapping>,
    ) -> io::Result<Value> {
        if let Some(buffer) = buffer {
            let is_writable = matches!(self, Self::Read { .. });
            *mapping = Some(SharedMemoryMapping::from_memfd(&buffer, is_writable)?);
        }

        let missing_buffer = || io::Error::other("the request has no buffer");
        match self {
            Self::Keep { step, writer, index, shard_count, block_count } => {
                let snapshot = SnapshotId { generation, step, writer, shard_count };
                let shard = ShardId { snapshot, index };
                let source = mapping.as_ref().ok_or_else(missing_buffer)?;
                snapshots.keep(shard, source.as_ref(), block_count)?;
                Ok(json!({ "shard": shard }))
            }
            Self::Replicate { shard } => {
                let neighbor = snapshots.replicate(shard).await?;
                Ok(json!({ "neighbor": neighbor }))
            }
            Self::List {} => {
                let holders = Vec::from_iter(snapshots.list().await);
                Ok(json!({ "holders": holders }))
            }
            Self::Fetch { shard, holders } => {
                snapshots.fetch(shard, &holders).await?;
                Ok(json!({ "holder": snapshots.address }))
            }
            Self::Read { shard, holder, blocks } => {
                let target = mapping.as_mut().ok_or_else(missing_buffer)?;
                snapshots.read(shard, holder, blocks, target.as_mut_slice()).await?;
                Ok(json!({}))
            }
        }
    }
}
