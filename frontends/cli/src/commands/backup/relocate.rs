//! Relocates the projects' files when a backup is restored to a different kind of store.

use std::collections::BTreeSet;

use api::config::StoreSection;
use coordinator_core::store_move::{StoreMove, files_key};
use store::Store;
use store::objects::ObjectClient;

use super::folder::{BackupFolder, BackupManifest, ENCRYPTION_KEYS_FILE, copy_all, open_raw_store};
use crate::error::{ErrorContext, Result};

/// Copies the project files to their keys in the new store, since these differ between a file
/// system store and an S3 bucket. Skips files whose new key is in `existing_keys`. Returns the old
/// keys of all project files, so that the restore does not copy them again.
pub(super) async fn copy_project_files(
    store_config: &StoreSection,
    relocation: &StoreMove,
    backup_folder: &BackupFolder,
    manifest: &BackupManifest,
    existing_keys: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let old_folder = files_key(&relocation.from);
    let new_folder = files_key(&relocation.to);
    if old_folder == new_folder {
        return Ok(Vec::new());
    }
    warn_about_buckets(relocation, manifest);

    let old_prefix = format!("{old_folder}/");
    let old_keys =
        Vec::from_iter(manifest.objects.keys().filter(|key| key.starts_with(&old_prefix)).cloned());
    let names = old_keys.iter().map(|key| key[old_prefix.len()..].to_owned());
    let missing_names = Vec::from_iter(
        names.filter(|name| !existing_keys.contains(&format!("{new_folder}/{name}"))),
    );
    if missing_names.is_empty() {
        return Ok(old_keys);
    }

    let source = backup_folder.open_objects(store_config, old_folder)?;
    let destination = open_raw_store(store_config, &format!("{}/{new_folder}", relocation.to))?;
    if relocation.from.starts_with("file://") && manifest.objects.contains_key(ENCRYPTION_KEYS_FILE)
    {
        copy_decrypted(store_config, backup_folder, &destination, missing_names).await?;
        return Ok(old_keys);
    }

    for (name, checksum) in copy_all(&source, Some(&destination), missing_names).await? {
        let key = format!("{old_prefix}{name}");
        backup_folder.verify_checksum(
            &format!("store/{key}"),
            checksum.as_ref(),
            &manifest.objects[&key],
        )?;
    }
    Ok(old_keys)
}

/// Decrypts and copies project files, because a file system store encrypts them but an S3 server
/// holds them as plaintext. Each file is decrypted by passing it through a temporary file system
/// store.
async fn copy_decrypted(
    store_config: &StoreSection,
    backup_folder: &BackupFolder,
    destination: &Store,
    names: Vec<String>,
) -> Result<()> {
    let temp_dir = tempfile::tempdir().or_usage("cannot create a temporary folder")?;
    let uri = format!("file://{}", temp_dir.path().display());
    let backup = backup_folder.open_objects(store_config, "")?;
    let staging_store = open_raw_store(store_config, &uri)?;
    copy_all(&backup, Some(&staging_store), vec![ENCRYPTION_KEYS_FILE.to_owned()]).await?;

    let files_folder = files_key(&uri);
    let decrypting_client =
        ObjectClient::from_config(&StoreSection { uri, ..store_config.clone() });
    for name in names {
        let key = format!("{files_folder}/{name}");
        copy_all(&backup, Some(&staging_store), vec![key.clone()]).await?;
        let (bytes, content) =
            decrypting_client.open(&store::buckets::default_uri("", &name)).await?;
        destination.put_stream(&name, Some(bytes), content).await?;
        staging_store.delete(&key).await?;
    }
    Ok(())
}

/// Warns about every bucket except the cluster's own, `cohort`. A file system store contains these
/// buckets as folders, but an S3 store does not, so they must be copied separately.
fn warn_about_buckets(relocation: &StoreMove, manifest: &BackupManifest) {
    let bucket_name =
        |key: &String| Some(key.strip_prefix("buckets/")?.split_once('/')?.0.to_owned());
    let mut buckets = BTreeSet::from_iter(manifest.objects.keys().filter_map(bucket_name));
    buckets.retain(|name| name != "cohort" && !name.starts_with('.'));

    for name in buckets.iter().filter(|_| relocation.from.starts_with("file://")) {
        eprintln!(
            "warning: the bucket `{name}` was a folder of the previous store, and s3://{name} now \
             refers to a bucket on the S3 server: create it there before you start the cluster, \
             and copy its objects from a cluster restored to a folder"
        );
    }
}
