//! Data channels (a job's named inputs): selecting their objects in buckets, and caching them on
//! this host.

pub(crate) mod augmented_manifest;
pub(crate) mod bucket;
pub(crate) mod cache;
mod concurrency;
pub(crate) mod digest;
pub(crate) mod download;
pub(crate) mod files;
pub(crate) mod local_names;
pub(crate) mod select;
