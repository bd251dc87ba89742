//! Passes messages between the readers of one file, through the store.
//!
//! Waiting needs no timeout: if a process fails, the leader stops or restarts all of them.

use std::cell::Cell;
use std::ops::Range;
use std::time::Instant;

use axum::body::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use table_reader::ScanPeers;

use super::assignment::FileSpan;
use super::storage::poll_interval;
use super::stored_file::StoredFile;

/// One reader's connection to the others. Its methods block.
pub(super) struct FilePeers<'a> {
    file: &'a StoredFile,
    share_bounds: Vec<u64>,
    own_index: usize,
    completed_gathers: Cell<u32>,
}

impl<'a> FilePeers<'a> {
    pub(super) fn new(file: &'a StoredFile, span: &FileSpan) -> Self {
        Self {
            file,
            share_bounds: span.share_bounds(),
            own_index: (file.context.shard.rank.0 - span.readers().start()) as usize,
            completed_gathers: Cell::new(0),
        }
    }

    pub(super) fn own_bytes(&self) -> Range<u64> {
        self.share_bounds[self.own_index]..self.share_bounds[self.own_index + 1]
    }

    pub(super) fn is_first(&self) -> bool {
        self.own_index == 0
    }

    pub(super) fn is_last(&self) -> bool {
        self.own_index + 2 == self.share_bounds.len()
    }

    /// Sends the one message that the next reader expects.
    pub(super) fn send_to_next(&self, message: &impl Serialize) -> Result<(), String> {
        let content = serde_json::to_vec(message).map_err(|error| error.to_string())?;
        self.publish(&self.message_name("handover", self.own_index + 1), content)
    }

    /// Waits for the previous reader's message. Meanwhile, loads `prefetch_bytes` into the cache.
    pub(super) fn receive_from_previous<T: DeserializeOwned>(
        &self,
        prefetch_bytes: Range<u64>,
    ) -> Result<T, String> {
        let name = self.message_name("handover", self.own_index);
        let content = self.wait_for(&name, prefetch_bytes)?;
        self.file.run_request(self.file.context.storage.delete_message(&name))?;
        serde_json::from_slice(&content)
            .map_err(|error| format!("another instance sent an invalid message: {error}"))
    }

    fn message_name(&self, topic: &str, reader: usize) -> String {
        format!("{}/{topic}/{reader}", self.file.index)
    }

    fn publish(&self, name: &str, content: Vec<u8>) -> Result<(), String> {
        // The peers must not mistake a failed read for a property of the file.
        self.file.check_store()?;
        self.file.run_request(self.file.context.storage.put_message(name, content.into()))
    }

    fn wait_for(&self, name: &str, prefetch_bytes: Range<u64>) -> Result<Bytes, String> {
        let file = self.file;
        let mut blocks =
            prefetch_bytes.start / file.block_bytes..prefetch_bytes.end / file.block_bytes;
        let started_at = Instant::now();
        loop {
            if let Some(content) = file.run_request(file.context.storage.find_message(name))? {
                return Ok(content);
            }

            let next_poll_at = Instant::now() + poll_interval(started_at);
            while let Some(remaining) = next_poll_at.checked_duration_since(Instant::now()) {
                match blocks.next() {
                    Some(number) => drop(file.block(number)?),
                    None => std::thread::sleep(remaining),
                }
            }
        }
    }
}

impl ScanPeers for FilePeers<'_> {
    fn share_bounds(&self) -> &[u64] {
        &self.share_bounds
    }

    fn own_index(&self) -> usize {
        self.own_index
    }

    fn all_gather(&self, message: Vec<u8>) -> Result<Vec<Vec<u8>>, String> {
        let round = self.completed_gathers.get();
        self.completed_gathers.set(round + 1);
        let topic = format!("scan{round}");
        self.publish(&self.message_name(&topic, self.own_index), message)?;

        let receive = |reader| self.wait_for(&self.message_name(&topic, reader), 0..0);
        (0..self.share_bounds.len() - 1).map(|reader| receive(reader).map(Vec::from)).collect()
    }
}
