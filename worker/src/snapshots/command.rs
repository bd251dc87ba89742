//! Saves, replicates, finds and reads the shards of one command. These operations copy and hash
//! whole shards, so run them on a dedicated thread.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use api::spec::command::SnapshotPeers;
use api::{Step, lock};
use futures::future::join_all;

use super::cache::{BLOCK_BYTES, MemoryBudget, Shard, ShardCache, ShardId, verify_blocks};
use super::wire::{Connection, Credentials, Request, STALL_TIMEOUT, Transport, within};

/// The longest that an unreachable worker delays a restart.
const LIST_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct CommandSnapshots {
    /// This worker's address, by which the ranks name it as the holder of a shard.
    pub(crate) address: SocketAddr,
    pub(super) credentials: Credentials,
    pub(super) cache: Mutex<ShardCache>,
    /// The step that this worker's ranks saved last, even if its shards have been freed.
    pub(super) last_saved_step: Mutex<Option<Step>>,
    transport: Transport,
    peers: Mutex<SnapshotPeers>,
}

impl CommandSnapshots {
    pub(super) fn new(
        address: SocketAddr,
        credentials: Credentials,
        transport: Transport,
        budget: MemoryBudget,
    ) -> Self {
        let cache = Mutex::new(ShardCache::new(budget));
        Self {
            address,
            credentials,
            cache,
            last_saved_step: Mutex::default(),
            transport,
            peers: Mutex::default(),
        }
    }

    pub(super) fn set_peers(&self, peers: SnapshotPeers) {
        *lock(&self.peers) = peers;
    }

    /// Copies a shard from the start of `source` into this worker's memory.
    pub(crate) fn keep(&self, id: ShardId, source: &[u8], block_count: usize) -> io::Result<()> {
        if source.len() / BLOCK_BYTES < block_count {
            return Err(io::Error::other("the buffer is too small"));
        }

        let mut buffer = lock(&self.cache).reserve(id, block_count)?;
        let mut checksums = Vec::with_capacity(block_count);
        // Hash each block while it is still in the CPU's cache.
        for (block, original) in
            buffer.bytes.chunks_mut(BLOCK_BYTES).zip(source.chunks(BLOCK_BYTES))
        {
            block.copy_from_slice(original);
            checksums.push(crc32c::crc32c(block));
        }

        lock(&self.cache).insert(id, Shard { buffer, checksums });
        *lock(&self.last_saved_step) = Some(id.snapshot.step);
        Ok(())
    }

    /// Copies a shard to the neighbor. Returns the neighbor's address, if there is one.
    pub(crate) async fn replicate(&self, id: ShardId) -> io::Result<Option<SocketAddr>> {
        let neighbor = lock(&self.peers).neighbor;
        let Some(neighbor) = neighbor else { return Ok(None) };
        let shard = lock(&self.cache).get(id)?;

        match self.send_shard(neighbor, id, &shard).await {
            Ok(()) => Ok(Some(neighbor)),
            Err(error) => Err(io::Error::other(format!("the worker at {neighbor}: {error}"))),
        }
    }

    async fn send_shard(&self, peer: SocketAddr, id: ShardId, shard: &Shard) -> io::Result<()> {
        let request = Request::Put { shard: id, checksums: shard.checksums.clone() };
        let mut connection = self.request(peer, request).await?;
        let is_wanted: bool = connection.receive().await?;
        if is_wanted {
            connection.send_bytes(&shard.buffer.bytes).await?;
            connection.receive::<()>().await?;
        }
        Ok(())
    }

    /// Lists the shards of this worker, and of each other worker that responds in time.
    pub(crate) async fn list(&self) -> BTreeMap<SocketAddr, Vec<ShardId>> {
        let holders = lock(&self.peers).holders.clone();
        let requests = holders.into_iter().map(|holder| async move {
            let shards = within(LIST_TIMEOUT, self.list_remote(holder)).await;
            shards.ok().map(|shards| (holder, shards))
        });

        let mut listing: BTreeMap<_, _> = join_all(requests).await.into_iter().flatten().collect();
        listing.insert(self.address, lock(&self.cache).list());
        listing
    }

    async fn list_remote(&self, holder: SocketAddr) -> io::Result<Vec<ShardId>> {
        let mut connection = self.request(holder, Request::List).await?;
        connection.receive().await
    }

    /// Ensures that this worker has an intact copy of a shard, taking it from one of `holders` if
    /// necessary.
    pub(crate) async fn fetch(&self, id: ShardId, holders: &[SocketAddr]) -> io::Result<()> {
        let local_copy = lock(&self.cache).get(id);
        let mut result = local_copy.and_then(|shard| shard.verify());
        for holder in holders {
            if result.is_err() && *holder != self.address {
                result = self.fetch_remote(id, *holder).await;
            }
        }

        result?;
        lock(&self.cache).touch(id.snapshot);
        Ok(())
    }

    async fn fetch_remote(&self, id: ShardId, holder: SocketAddr) -> io::Result<()> {
        let mut connection = self.request(holder, Request::Get { shard: id, blocks: None }).await?;
        let checksums: Vec<u32> = connection.receive().await?;
        let mut buffer = lock(&self.cache).reserve(id, checksums.len())?;
        connection.receive_bytes(&mut buffer.bytes).await?;

        let shard = Shard { buffer, checksums };
        shard.verify()?;
        lock(&self.cache).insert(id, shard);
        Ok(())
    }

    /// Writes some blocks of a shard one after another to the start of `target`, and verifies them.
    pub(crate) async fn read(
        &self,
        id: ShardId,
        holder: SocketAddr,
        blocks: Vec<usize>,
        target: &mut [u8],
    ) -> io::Result<()> {
        let target = target
            .get_mut(..blocks.len() * BLOCK_BYTES)
            .ok_or_else(|| io::Error::other("the buffer is too small"))?;
        let local_result = self.read_local(id, &blocks, target);
        if local_result.is_ok() || holder == self.address {
            return local_result;
        }

        let request = Request::Get { shard: id, blocks: Some(blocks) };
        let mut connection = self.request(holder, request).await?;
        let checksums: Vec<u32> = connection.receive().await?;
        connection.receive_bytes(target).await?;
        verify_blocks(target, &checksums)
    }

    fn read_local(&self, id: ShardId, blocks: &[usize], target: &mut [u8]) -> io::Result<()> {
        let shard = lock(&self.cache).get(id)?;
        for (index, target_block) in blocks.iter().zip(target.chunks_mut(BLOCK_BYTES)) {
            let (block, checksum) = shard.block(*index)?;
            verify_blocks(block, &[checksum])?;
            target_block.copy_from_slice(block);
        }
        Ok(())
    }

    async fn request(&self, peer: SocketAddr, request: Request) -> io::Result<Connection> {
        // The address may come from the program, which must not choose where its worker connects.
        if !self.is_peer(peer) {
            return Err(io::Error::other(format!("{peer} is not a worker of this command")));
        }

        let connect = self.transport.connect(peer, &self.credentials);
        let mut connection = within(STALL_TIMEOUT, connect).await?;
        connection.send(request).await?;
        Ok(connection)
    }

    fn is_peer(&self, address: SocketAddr) -> bool {
        let peers = lock(&self.peers);
        peers.neighbor == Some(address) || peers.holders.contains(&address)
    }
}
