//! Notices that objects have changed, without reading them.

use sha2::{Digest, Sha256};
use store::Object;

use crate::buckets::Buckets;
use crate::error::Result;

/// A text that changes with the objects at these addresses. `None` if there is nothing at one of them.
pub(crate) async fn of(buckets: &Buckets, uris: &[&str]) -> Result<Option<String>> {
    let mut hash = Sha256::new();
    for uri in uris {
        let objects = buckets.objects(uri).await?;
        if objects.is_empty() {
            return Ok(None);
        }
        for Object { key, bytes, etag } in objects {
            hash.update(format!("{key}\0{bytes}\0{etag}\0"));
        }
    }
    Ok(Some(api::hex(&hash.finalize()[..16])))
}
