//! Leader tasks for an object store that outlives the cluster and may be shared with other
//! clusters.

pub(crate) mod adoption;
pub(crate) mod adoption_claims;
mod checkpoint_pages;
pub(crate) mod descriptions;
pub(crate) mod heartbeat;
pub(crate) mod mount;
pub(crate) mod ownership;
pub(crate) mod progress;
pub(crate) mod search;
