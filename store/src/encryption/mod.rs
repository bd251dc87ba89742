//! Encryption of objects and of secrets.

pub mod bucket_files;
pub(crate) mod credentials;
pub(crate) mod encrypted_store;
pub(crate) mod identity;
pub(crate) mod keyring;
pub(crate) mod rotation;
pub(crate) mod sealing;
pub(crate) mod secrets;
pub mod signing;
pub(crate) mod store_key;
pub(crate) mod task_secrets;
pub(crate) mod tickets;
pub(crate) mod worker_key;
