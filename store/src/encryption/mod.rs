//! Encryption of objects and of secrets.

pub(crate) mod identity;
pub(crate) mod sealed_store;
pub(crate) mod sealing;
pub(crate) mod secrets;
pub(crate) mod store_key;
pub(crate) mod tickets;
