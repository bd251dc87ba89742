//! The lists of Python packages with which commands have run. Runs with the same packages share one object, which has the
//! form of a requirements.txt and is named after its hash.

use std::collections::BTreeSet;

use api::provenance::{PackageList, PackageLists, Packages};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};

use crate::error::StoreError;
use crate::store::{Store, with_retries};

/// Largest list: some ten thousand packages.
const LIST_BYTES_MAX: u64 = 1 << 20;

fn key(digest: &str) -> String {
    format!("packages/{digest}.txt")
}

fn digest_of(text: &[u8]) -> String {
    blake3::hash(text).to_hex()[..32].to_owned()
}

/// Writes a list, unless the store has it.
///
/// # Errors
/// Those of the store.
pub async fn save_packages(store: &Store, packages: &Packages) -> Result<PackageList, StoreError> {
    let text: String =
        packages.iter().map(|(name, version)| format!("{name}=={version}\n")).collect();
    let digest = digest_of(text.as_bytes());
    let (key, text) = (key(&digest), Bytes::from(text));
    if store.size(&key).await.is_err() {
        with_retries(|| store.put(&key, text.clone())).await?;
    }
    Ok(PackageList { digest, count: packages.len() })
}

/// The lists with these digests. One that cannot be read is left out.
pub fn read_packages<'a, 'b>(
    store: &'a Store,
    digests: impl IntoIterator<Item = &'b str>,
) -> BoxFuture<'a, PackageLists> {
    let digests: BTreeSet<String> = digests.into_iter().map(str::to_owned).collect();
    let lists = join_all(digests.into_iter().map(|digest| read(store, digest)));
    Box::pin(async { lists.await.into_iter().flatten().collect() })
}

async fn read(store: &Store, digest: String) -> Option<(String, Packages)> {
    let text = store.get_bounded(&key(&digest), LIST_BYTES_MAX).await.ok()?;
    // The workers of all projects can write these lists.
    let text = Some(text).filter(|text| digest_of(text) == digest)?;
    let lines = str::from_utf8(&text).ok()?.lines().filter_map(|line| line.split_once("=="));
    Some((digest, lines.map(|(name, version)| (name.to_owned(), version.to_owned())).collect()))
}
