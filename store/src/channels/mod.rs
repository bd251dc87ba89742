//! Data channels in buckets, and their copies on this host.

pub(crate) mod bucket;
pub(crate) mod copies;
pub(crate) mod digest;
pub(crate) mod download;
pub(crate) mod files;
pub(crate) mod gather;
pub(crate) mod local_names;
mod pace;
pub(crate) mod select;
