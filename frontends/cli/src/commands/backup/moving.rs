//! Relocates the projects' files when a backup is restored to a different kind of store.

use std::collections::BTreeSet;

use api::config::StoreSection;
use coordinator_core::moved::{Move, files_key};
use store::Store;
use store::objects::Objects;

use super::folder::{Folder, KEYS, Manifest, copy_all, open_raw};
use crate::error::{Context, Result};

/// Project files have different keys in a file system store and in an S3 bucket. Copies those that
/// are not in `existing_keys` to their new keys, and returns the old keys of all of them.
pub(super) async fn copy_files(
    section: &StoreSection,
    moved: &Move,
    folder: &Folder,
    manifest: &Manifest,
    present: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let (former, new) = (files_key(&moved.from), files_key(&moved.to));
    if former == new {
        return Ok(Vec::new());
    }
    warn_of_buckets(moved, manifest);

    let start = format!("{former}/");
    let all =
        Vec::from_iter(manifest.objects.keys().filter(|key| key.starts_with(&start)).cloned());
    let names = all.iter().map(|key| key[start.len()..].to_owned());
    let missing = Vec::from_iter(names.filter(|name| !present.contains(&format!("{new}/{name}"))));
    if missing.is_empty() {
        return Ok(all);
    }

    let from = folder.objects(section, former)?;
    let to = open_raw(section, &format!("{}/{new}", moved.to))?;
    if moved.from.starts_with("file://") && manifest.objects.contains_key(KEYS) {
        decrypt(section, folder, &to, missing).await?;
        return Ok(all);
    }

    for (name, found) in copy_all(&from, Some(&to), missing).await? {
        let key = format!("{start}{name}");
        folder.compare(&format!("store/{key}"), found.as_ref(), &manifest.objects[&key])?;
    }
    Ok(all)
}

/// A file system store encrypts project files, but an S3 server holds them as plaintext. Decrypts
/// each file by passing it through a temporary store.
async fn decrypt(
    section: &StoreSection,
    folder: &Folder,
    to: &Store,
    names: Vec<String>,
) -> Result<()> {
    let temporary = tempfile::tempdir().or_usage("cannot create a temporary folder")?;
    let uri = format!("file://{}", temporary.path().display());
    let (backup, between) = (folder.objects(section, "")?, open_raw(section, &uri)?);
    copy_all(&backup, Some(&between), vec![KEYS.to_owned()]).await?;

    let files = files_key(&uri);
    let objects = Objects::of(&StoreSection { uri, ..section.clone() });
    for name in names {
        let key = format!("{files}/{name}");
        copy_all(&backup, Some(&between), vec![key.clone()]).await?;
        let (bytes, content) = objects.open(&store::buckets::default_uri("", &name)).await?;
        to.put_stream(&name, Some(bytes), content).await?;
        between.delete(&key).await?;
    }
    Ok(())
}

/// Warns about buckets other than `cohort`, which are part of a file system store but not of an S3
/// store.
fn warn_of_buckets(moved: &Move, manifest: &Manifest) {
    let of_key = |key: &String| Some(key.strip_prefix("buckets/")?.split_once('/')?.0.to_owned());
    let mut buckets = BTreeSet::from_iter(manifest.objects.keys().filter_map(of_key));
    buckets.retain(|name| name != "cohort" && !name.starts_with('.'));

    for name in buckets.iter().filter(|_| moved.from.starts_with("file://")) {
        eprintln!(
            "warning: the bucket `{name}` was a folder of the former store, and s3://{name} now means one on the S3 server: \
             create it there before you start the cluster, and copy its objects from a cluster that is restored to a folder"
        );
    }
}
