//! Configuration of the feature store.

use std::path::PathBuf;

use store::Store;
use store::objects::ObjectClient;

use crate::online::ValkeyAddress;

/// The locations in which a coordinator stores features.
#[derive(Clone, Debug)]
pub struct FeatureStoreConfig {
    /// Holds the journals and checkpoints.
    pub store: Store,
    /// Holds the offline store.
    pub objects: ObjectClient,
    /// A local folder for the embedded online store.
    pub folder: PathBuf,
    /// A Valkey server to use instead of the embedded online store.
    pub valkey: Option<ValkeyAddress>,
    /// Whether the cluster has other coordinators that could become the leader.
    pub has_peers: bool,
}
