//! Where a coordinator keeps features.

use std::path::PathBuf;

use store::Store;
use store::objects::Objects;

use crate::online::ValkeyAddress;

/// Where a coordinator keeps features.
#[derive(Clone, Debug)]
pub struct Options {
    /// For journals and checkpoints.
    pub store: Store,
    /// For the offline store.
    pub objects: Objects,
    /// A folder of this host, for the embedded online store.
    pub folder: PathBuf,
    /// A server that is the online store instead.
    pub valkey: Option<ValkeyAddress>,
    /// Whether another coordinator can lead.
    pub has_peers: bool,
}
