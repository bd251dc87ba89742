//! Per-worker authentication keys. A key is random and only its hash is recorded, so it is
//! independent of the cluster token and signing keys.

use api::random::{RandomError, SECRET_BYTES, random_hex};
use api::{Name, Secret};

const PREFIX: &str = "worker-";

/// A parsed `worker-NAME.SECRET` string, which replaces the cluster token in a worker's token file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerKey {
    /// The name of the worker.
    pub worker: Name,
    /// The hash of the whole string.
    pub hash: String,
}

impl WorkerKey {
    /// Generates a key and returns it with its secret string.
    pub fn create(worker: &Name) -> Result<(Self, Secret), RandomError> {
        let text = format!("{PREFIX}{worker}.{}", random_hex::<SECRET_BYTES>()?);
        Ok((Self { worker: worker.clone(), hash: fingerprint(text.as_bytes()) }, Secret::new(text)))
    }

    /// Parses a worker key. Returns `None` for any other string.
    pub fn parse(text: &str) -> Option<Self> {
        let (worker, secret) = text.strip_prefix(PREFIX)?.split_once('.')?;
        let is_valid_secret =
            secret.len() == 2 * SECRET_BYTES && secret.bytes().all(|byte| byte.is_ascii_hexdigit());
        let worker = worker.parse().ok().filter(|_| is_valid_secret)?;
        Some(Self { worker, hash: fingerprint(text.as_bytes()) })
    }
}

/// Hashes a worker's key or DER certificate for storage in the worker's record.
pub fn fingerprint(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}
