//! S3. If the store of the cluster is a folder, each bucket is a folder in it, each object a file, and this API is the server.
//! If the store is S3, the buckets are those of that server. Clients with the cluster's keys for it use it directly,
//! and all other requests are sent on. So are those for the one bucket of a store at Google or Azure.

mod access;
mod built_in;
mod checksums;
mod forward;
mod front;
mod layout;
mod listing;
mod objects;
pub(crate) mod outside;
mod received;
mod server;
mod stored;
mod uploads;

pub(crate) use access::allow_reading;
pub(crate) use front::S3Front;
pub use store::Buckets;
pub(crate) use store::buckets::{path_of, split};
