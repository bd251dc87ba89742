//! Data channels (a job's named inputs): selecting their objects in buckets, and downloading or
//! streaming them to this host.

pub(crate) mod augmented_manifest;
mod block_cache;
pub(crate) mod bucket;
pub(crate) mod cache;
pub(crate) mod changes;
mod concurrency;
pub(crate) mod digest;
pub(crate) mod download;
mod enclosing_table;
pub(crate) mod file_list;
pub(crate) mod files;
pub(crate) mod listing;
pub(crate) mod local_names;
pub(crate) mod progress;
pub(crate) mod reader;
pub(crate) mod request;
pub(crate) mod scratch;
pub(crate) mod select;
mod string_list;
