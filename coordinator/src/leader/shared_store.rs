//! The leader's work for a store that outlives the cluster, and that other clusters may use too.

pub(crate) mod adoption;
pub(crate) mod descriptions;
pub(crate) mod heartbeat;
pub(crate) mod mount;
pub(crate) mod ownership;
pub(crate) mod progress;
pub(crate) mod search;
