//! The object store, a folder or a bucket: its keys, its encryption, the folders of users in it,
//! and the copies of data channels. It knows nothing of tensors.

#![forbid(unsafe_code)]

pub mod ahead;
pub mod archive;
mod blocking;
pub mod buckets;
mod channels;
mod cloud;
mod command;
mod direct;
mod elsewhere;
mod encryption;
mod error;
pub mod keys;
pub mod local;
mod nonce;
pub mod objects;
mod own_bucket;
mod packages;
mod probe;
mod publish;
pub mod reach;
mod s3;
mod storage_class;
mod store;
mod streams;
mod transport;
mod trees;
pub mod unnamed;
pub mod upload;

pub use api::spec::buckets::{SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT};
pub use blocking::off_runtime;
pub use buckets::Buckets;
pub use channels::bucket::{Bucket, Listed, Listing, Object};
pub use channels::copies::keep_open;
pub use channels::digest::{digest_channel, digest_content};
pub use channels::download::Progress;
pub use channels::files::{Inputs, Outputs};
pub use channels::gather::gather;
pub use channels::select::{check_selection, decrypted, fetch_selection};
pub use cloud::{add_cloud_secrets, cloud_secret_variables};
pub use encryption::bucket_files;
pub use encryption::credentials::Credential;
pub use encryption::identity::Identity;
pub use encryption::renewal::Renewal;
pub use encryption::sealing::is_encrypted;
pub use encryption::secrets::{derive_secret, open_secret, seal_secret, sign, verify};
pub use encryption::signing::{self, SigningKeys};
pub use encryption::store_key::StoreKey;
pub use encryption::tickets::{Ticket, app_link, app_secret};
pub use error::{Place, StoreError};
pub use nonce::nonce;
pub use packages::{read_packages, save_packages};
pub use publish::publish;
pub use s3::coordinator::{STORE_BUCKET, through_coordinator};
pub use s3::issued;
pub use s3::relay::Relay;
pub use storage_class::move_to_class;
pub use store::{ObjectInfo, Store, retry, with_retries};
pub use streams::Opened;
pub use trees::import::{import_model, import_weights, join_models, sha256_of};
pub use trees::saved::EXIT_MESSAGE;
pub use trees::source::{delete_old_sources, largest, restore_source, save_source};
pub use trees::tree::{Entry, Locate, StoredFile, Tree};
pub use upload::{copy_file_to_store, copy_to_store};
