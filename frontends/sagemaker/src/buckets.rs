//! The S3 API.
//!
//! If the cluster's store is a folder, this module is the server: each bucket is a subfolder and
//! each object a file.
//!
//! If the store is on an S3 server, the buckets are on that server too. Clients that have
//! credentials for the server use it directly. This module forwards the requests of all other
//! clients. It also forwards requests for the single bucket of a Google or Azure store.

mod access;
mod built_in;
mod checksums;
mod conversions;
mod forward;
mod frontend;
mod layout;
mod listing;
mod members;
mod objects;
pub(crate) mod outside;
mod request_config;
mod server;
mod settings;
mod store_bucket;
mod store_writes;
mod tags;
mod uploads;

pub(crate) use access::authorize_read;
pub(crate) use frontend::S3Frontend;
pub use store::BucketBackend;
pub(crate) use store::buckets::{object_local_path, split_uri};

/// Returns the ETag that `HeadObject` gives for an object in a local bucket, without quotes.
pub(crate) fn local_etag(buckets_root: &std::path::Path, uri: &str) -> Option<String> {
    let path = object_local_path(buckets_root, uri)?;
    let object = objects::LocalBuckets(buckets_root.to_owned()).open(&path).ok()?;
    Some(object.attributes.e_tag)
}
