//! Saves the state of a rank while training continues.

pub(crate) mod incremental;
pub(crate) mod model_shards;
pub(crate) mod plan;
pub(crate) mod priority;
pub(crate) mod saver;
pub(crate) mod staging;
pub(crate) mod write;
