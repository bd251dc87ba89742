//! The key of a worker that has its own identity. It is random, and the records have only its hash, so it does not depend on
//! the token or on a signing key.

use api::random::{RandomError, SECRET_BYTES, random_hex};
use api::{Name, Secret};

const PREFIX: &str = "worker-";

/// What the text `worker-NAME.SECRET` says. It takes the place of the token in the worker's file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerKey {
    /// The name of the worker.
    pub worker: Name,
    /// The hash of the whole text.
    pub hash: String,
}

impl WorkerKey {
    /// A new key, and its text.
    pub fn create(worker: &Name) -> Result<(Self, Secret), RandomError> {
        let text = format!("{PREFIX}{worker}.{}", random_hex::<SECRET_BYTES>()?);
        Ok((Self { worker: worker.clone(), hash: fingerprint(text.as_bytes()) }, Secret::new(text)))
    }

    /// `None`: it is not the key of a worker.
    pub fn parse(text: &str) -> Option<Self> {
        let (worker, secret) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let is_whole =
            secret.len() == 2 * SECRET_BYTES && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        let worker = worker.parse().ok().filter(|_| is_whole)?;
        Some(Self { worker, hash: fingerprint(text.as_bytes()) })
    }
}

/// What the record of a worker has of its key, and of its certificate in DER.
pub fn fingerprint(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}
