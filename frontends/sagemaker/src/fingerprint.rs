//! Detects changes to objects without reading their content.

use sha2::{Digest, Sha256};
use store::BucketObject;

use crate::buckets::BucketBackend;
use crate::error::Result;

/// Hashes the keys, sizes and ETags of the objects at `uris`. Returns `None` if any URI has no
/// objects.
pub(crate) async fn compute(buckets: &BucketBackend, uris: &[&str]) -> Result<Option<String>> {
    let mut hash = Sha256::new();
    for uri in uris {
        let objects = buckets.list_objects(uri).await?;
        if objects.is_empty() {
            return Ok(None);
        }
        for BucketObject { key, bytes, etag } in objects {
            hash.update(format!("{key}\0{bytes}\0{etag}\0"));
        }
    }
    Ok(Some(api::hex(&hash.finalize()[..16])))
}
