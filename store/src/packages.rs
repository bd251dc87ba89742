//! Stores the lists of Python packages that runs used. Each list is in requirements.txt format and
//! is named after its hash, so runs with the same packages share one object.

use std::collections::BTreeSet;

use api::provenance::{PackageListRef, PackageLists, PackageVersions};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// Maximum size of a list, enough for tens of thousands of packages.
const MAX_LIST_BYTES: u64 = 1 << 20;

fn list_key(digest: &str) -> String {
    format!("packages/{digest}.txt")
}

fn content_digest(text: &[u8]) -> String {
    blake3::hash(text).to_hex()[..32].to_owned()
}

/// Stores a package list, unless it already exists.
///
/// # Errors
/// Fails if the store cannot be written.
pub async fn save_packages(
    store: &Store,
    packages: &PackageVersions,
) -> Result<PackageListRef, StoreError> {
    let text: String =
        packages.iter().map(|(name, version)| format!("{name}=={version}\n")).collect();
    let digest = content_digest(text.as_bytes());
    let key = list_key(&digest);
    let text = Bytes::from(text);

    if store.size(&key).await.is_err() {
        with_retries(|| store.put(&key, text.clone())).await?;
    }
    Ok(PackageListRef { digest, count: packages.len() })
}

/// Reads the lists with these digests, skipping any that cannot be read.
pub fn read_packages<'a, 'b>(
    store: &'a Store,
    digests: impl IntoIterator<Item = &'b str>,
) -> BoxFuture<'a, PackageLists> {
    let digests: BTreeSet<String> = digests.into_iter().map(str::to_owned).collect();
    let lists = join_all(digests.into_iter().map(|digest| read_list(store, digest)));
    Box::pin(async { lists.await.into_iter().flatten().collect() })
}

async fn read_list(store: &Store, digest: String) -> Option<(String, PackageVersions)> {
    let text = store.get_bounded(&list_key(&digest), MAX_LIST_BYTES).await.ok()?;
    // Verify the digest, because workers of any project can write these lists.
    let text = Some(text).filter(|text| content_digest(text) == digest)?;
    let lines = str::from_utf8(&text).ok()?.lines().filter_map(|line| line.split_once("=="));
    Some((digest, lines.map(|(name, version)| (name.to_owned(), version.to_owned())).collect()))
}
