//! The `[serve]` section of cluster.toml.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::units::{ByteSize, TimeSpan};

/// Settings for model servers: `cluster serve` and endpoint replicas.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ServeSection {
    /// Address of `cluster serve`.
    pub listen: SocketAddr,
    /// Maximum number of requests in a batch. 0 means 32, or 256 for a language model on a GPU.
    pub batch_max: u32,
    /// Maximum time that a request waits for its batch to fill.
    pub batch_wait: TimeSpan,
    /// Maximum number of waiting requests. Further ones get a 503 response.
    pub queue_max: u32,
    /// Maximum size of a request body.
    pub body_max: ByteSize,
    /// Maximum total size of the request bodies in memory. Further requests get a 503 response.
    pub queue_bytes: ByteSize,
    /// Maximum time that a request to a language model stays queued before it gets a 503 response.
    pub queue_wait: TimeSpan,
    /// Size of a language model's KV cache. With 0, the size is 1 GiB, or a share of the memory on
    /// a GPU. That automatic size is raised if a sequence needs more.
    pub cache_size: ByteSize,
    /// Time that running requests have to finish when the server stops.
    pub drain_timeout: TimeSpan,
    /// Number of compute threads. 0 means one per CPU core.
    pub threads: u32,
}

impl ServeSection {
    /// The default batch size.
    pub const BATCH: u32 = 32;
    /// The default for a language model on a GPU. There, a step takes about as long for one
    /// sequence as for a hundred.
    pub const GPU_GENERATION_BATCH: u32 = 256;

    /// Returns `batch_max`, or `default` if it is not set.
    pub fn batch_limit(&self, default: u32) -> usize {
        (if self.batch_max == 0 { default } else { self.batch_max }) as usize
    }

    /// Returns how many requests may be running or waiting, whatever the model.
    pub fn request_limit(&self) -> usize {
        self.queue_max as usize + self.batch_limit(Self::GPU_GENERATION_BATCH)
    }
}

impl Default for ServeSection {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 8080)),
            batch_max: 0,
            batch_wait: TimeSpan::millis(2),
            queue_max: 256,
            body_max: ByteSize(8 << 20),
            queue_bytes: ByteSize(256 << 20),
            queue_wait: TimeSpan::seconds(60),
            cache_size: ByteSize(0),
            drain_timeout: TimeSpan::seconds(10),
            threads: 0,
        }
    }
}
