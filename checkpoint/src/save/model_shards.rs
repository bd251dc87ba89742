//! Uploads the files of a sharded model.
//!
//! An upload runs in the background, and asks the rank for one chunk after another. A retry just
//! asks for the first chunk again. The rank therefore never blocks on the store, and keeps
//! answering its peers during an outage.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::weight_index::{INDEX_FILE, ShardInfo, WeightIndex};
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use sha2::{Digest, Sha256};
use store::upload::write_stream;
use store::{Store, StoreError, keys, retry_for};
use tokio::sync::oneshot;

use crate::save::saver::{CheckpointSaver, SaveError};

/// Lets the rank gather a chunk while the previous one is hashed.
const CHUNKS_IN_FLIGHT: usize = 2;

/// An upload's request for a part of its file.
pub struct ChunkRequest {
    /// The chunk's position in the file, counted in chunks.
    pub index: usize,
    reply: oneshot::Sender<Bytes>,
}

impl ChunkRequest {
    /// Passes the chunk to the upload.
    pub fn respond(self, chunk: Vec<u8>) {
        // The receiver is gone if this attempt has failed. The next one asks again.
        let _ = self.reply.send(chunk.into());
    }
}

/// A message from an upload.
pub enum UploadEvent {
    /// The upload waits for a chunk.
    NeedsChunk(ChunkRequest),
    /// The file is in the store.
    Stored(ShardInfo),
}

type EventResult = Result<UploadEvent, StoreError>;

/// The running upload of one file. If it is dropped before the last chunk, no file appears.
pub struct ModelShardUpload {
    events: Receiver<EventResult>,
}

impl ModelShardUpload {
    /// Returns the next event, or `None` if there is none within `timeout`.
    pub fn next_event(&self, timeout: Duration) -> Result<Option<UploadEvent>, SaveError> {
        match self.events.recv_timeout(timeout) {
            Ok(event) => Ok(Some(event?)),
            Err(RecvTimeoutError::Timeout) => Ok(None),
            Err(RecvTimeoutError::Disconnected) => {
                Err(SaveError::Background("the upload of a model shard has crashed".into()))
            }
        }
    }
}

impl CheckpointSaver {
    /// Starts uploading a file of the model, whose `chunk_count` chunks add up to `bytes`.
    pub fn upload_model_shard(
        &self,
        file_name: &str,
        bytes: u64,
        chunk_count: usize,
    ) -> ModelShardUpload {
        let (store, runtime) = self.store_and_runtime();
        let (sender, events) = mpsc::channel();
        let task = Arc::new(UploadTask {
            store: store.clone(),
            key: format!("{}/{file_name}", self.model_folder()),
            bytes,
            chunk_count,
            events: sender,
            hasher: Mutex::default(),
        });

        runtime.spawn(async move {
            let result = task.clone().run().await;
            // The receiver is gone if the rank has left its group.
            let _ = task.events.send(result.map(UploadEvent::Stored));
        });
        ModelShardUpload { events }
    }

    /// Completes a model whose shards are all stored, and returns its digest. `model.json` is
    /// written last, so that no reader sees half a model.
    pub fn commit_sharded_model(
        &self,
        index: &WeightIndex,
        descriptor_json: &[u8],
    ) -> Result<String, SaveError> {
        let (store, runtime) = self.store_and_runtime();
        let folder = self.model_folder();

        for (file_name, shard) in &index.metadata.shards {
            let key = format!("{folder}/{file_name}");
            let bytes = runtime.block_on(retry_for(store.retry_window, || store.size(&key)))?;
            if bytes != shard.bytes {
                let problem = format!("it has {bytes} bytes, expected {}", shard.bytes);
                return Err(StoreError::corrupt(&key, problem).into());
            }
            api::progress::record_chunk();
        }

        // Readers would prefer a single file that was left here before the cluster was restored.
        let single_file = format!("{folder}/{}", keys::MODEL_WEIGHTS);
        if runtime.block_on(retry_for(store.retry_window, || store.size(&single_file))).is_ok() {
            return Err(SaveError::ModelExists(folder));
        }

        let index_json = index.to_json();
        self.put_model_file(INDEX_FILE, &index_json)?;
        self.put_model_file(keys::MODEL_DESCRIPTOR, descriptor_json)?;
        Ok(api::hex(Sha256::digest(&index_json)))
    }

    /// Writes a small file to the model's folder.
    pub fn put_model_file(&self, file_name: &str, content: &[u8]) -> Result<(), SaveError> {
        let (store, runtime) = self.store_and_runtime();
        let key = format!("{}/{file_name}", self.model_folder());
        let put = || store.put(&key, Bytes::copy_from_slice(content));
        Ok(runtime.block_on(retry_for(store.retry_window, put))?)
    }
}

/// The background half of a [`ModelShardUpload`].
struct UploadTask {
    store: Store,
    key: String,
    bytes: u64,
    chunk_count: usize,
    events: Sender<EventResult>,
    /// The hash of the current attempt's chunks.
    hasher: Mutex<Sha256>,
}

impl UploadTask {
    async fn run(self: Arc<Self>) -> Result<ShardInfo, StoreError> {
        self.store.check_encryption_key_once().await?;
        write_stream(&self.store, &self.key, self.bytes, || self.clone().start_attempt()).await?;

        let sha256 = api::hex(api::lock(&self.hasher).clone().finalize());
        Ok(ShardInfo { bytes: self.bytes, sha256 })
    }

    fn start_attempt(self: Arc<Self>) -> impl Stream<Item = Result<Bytes, StoreError>> + Send {
        *api::lock(&self.hasher) = Sha256::new();
        let task = self.clone();
        let hash = move |chunk: Bytes| {
            api::lock(&task.hasher).update(&chunk);
            api::progress::record_chunk();
            chunk
        };

        let indices = stream::iter(0..self.chunk_count);
        let requests = indices.map(move |index| self.clone().request_chunk(index));
        requests.buffered(CHUNKS_IN_FLIGHT).map_ok(hash)
    }

    async fn request_chunk(self: Arc<Self>, index: usize) -> Result<Bytes, StoreError> {
        let (reply, response) = oneshot::channel();
        // If the receiver is gone, the request is dropped, which fails the wait below.
        drop(self.events.send(Ok(UploadEvent::NeedsChunk(ChunkRequest { index, reply }))));
        response.await.map_err(|_| StoreError::Key {
            key: self.key.clone(),
            problem: "its upload was cancelled".into(),
        })
    }
}
