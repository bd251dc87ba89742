//! The cluster's object store, backed by a folder or a bucket. This crate covers the key layout,
//! encryption, user files and local caching of job inputs. It has no knowledge of tensors.
pub mod access_scope;
pub mod archive;
mod blocking;
pub mod broker;
pub mod buckets;
pub mod capture_owner;
mod channels;
mod cloud;
mod command;
pub mod confined;
mod default_bucket;
mod descriptor;
mod direct_io;
mod encryption;
mod error;
mod git;
pub mod keys;
pub mod local;
pub mod model_files;
mod nonce;
pub mod objects;
mod offloaded;
pub mod ownership;
mod packages;
pub mod prefetch;
pub mod prepared;
mod probe;
mod publish;
pub mod repository;
mod s3;
mod storage_class;
mod store;
mod streams;
mod transport;
mod trees;
pub mod unlisted_buckets;
pub mod upload;

pub use api::spec::buckets::{SAVED_CHECKPOINTS, SAVED_MODEL, SAVED_OUTPUT};
pub use blocking::{run_off_runtime, run_off_runtime_confined};
pub use buckets::BucketBackend;
pub use channels::bucket::{BucketObject, BucketReader, FolderEntry, FolderListing};
pub use channels::cache::{MOUNTS_FOLDER, keep_open_until_exit};
pub use channels::digest::{digest_channel, digest_content};
pub use channels::download::DownloadProgress;
pub use channels::file_list::ChannelFile;
pub use channels::files::{TransformInputs, TransformOutputs};
pub use channels::listing::{ChannelListing, DetachedListing};
pub use channels::reader::ChannelReader;
pub use channels::request::{ChannelError, ChannelRequest, glob_hint, scratch_dir};
pub use channels::select::check_selection;
pub use cloud::{add_cloud_secrets, cloud_secret_variables};
pub use descriptor::{DescriptorError, parse_descriptor};
pub use encryption::bucket_files;
pub use encryption::credentials::Credential;
pub use encryption::identity::TrackingIdentity;
pub use encryption::rotation::KeyRotation;
pub use encryption::sealing::is_encrypted;
pub use encryption::secrets::{
    derive_secret, open_secret, seal_project_secret, seal_secret, sign, verify,
};
pub use encryption::signing::{self, SigningKeys};
pub use encryption::store_key::StoreKey;
pub use encryption::task_secrets::{build_task_secrets, decrypt_for_project};
pub use encryption::tickets::{TicketKind, app_link, app_secret};
pub use encryption::worker_key::{WorkerKey, fingerprint};
pub use error::{StoreError, StoreLocation};
pub use git::{git_changes, git_state, git_state_with};
pub use nonce::nonce;
pub use packages::{read_packages, save_packages};
pub use publish::publish;
pub use s3::coordinator::{STORE_BUCKET, coordinator_store_config};
pub use s3::relay::S3Relay;
pub use s3::resolve_s3_config;
pub use s3::sts;
pub use storage_class::move_to_storage_class;
pub use store::{ObjectInfo, Store, retry_for, with_retries};
pub use streams::ObjectReader;
pub use trees::import::{complete_import, import_model, import_weights, join_models, sha256_of};
pub use trees::saved::EXIT_MESSAGE_FILE;
pub use trees::source::{
    delete_old_sources, largest_folders, restore_source, save_source, source_read_prefixes,
    source_write_prefixes,
};
pub use trees::tree::{FileLocator, FileTree, StoredFile, TreeEntry};
pub use upload::{copy_file_to_store, copy_to_store};
