//! Tests the import and download of sharded models.

use std::sync::Arc;

use api::protocol::events::ModelArtifact;
use api::weight_index::{ShardInfo, shard_name};
use object_store::memory::InMemory;
use tempfile::TempDir;

use super::*;
use crate::{complete_import, import_weights};

const KEY: &str = "models/llama";

fn sharded_folder() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut index = WeightIndex::default();
    for (position, content) in ["first", "second"].into_iter().enumerate() {
        let name = shard_name(position, 2);
        fs::write(folder.path().join(&name), content).unwrap();
        let sha256 = api::hex(Sha256::digest(content));
        index.metadata.shards.insert(name, ShardInfo { bytes: content.len() as u64, sha256 });
    }
    fs::write(folder.path().join(INDEX_FILE), index.to_json()).unwrap();
    fs::write(folder.path().join(MODEL_DESCRIPTOR), "{}").unwrap();
    folder
}

async fn import(folder: &Path) -> Result<(Store, ModelArtifact), StoreError> {
    let store = Store::with_inner(Arc::new(InMemory::new()), "memory");
    let name = "llama".parse().unwrap();
    let path = weights_path(folder);
    let model =
        import_weights(&store, &name, Some(KEY.into()), "{}".into(), &path, None, &|_| ()).await?;
    Ok((store, model))
}

async fn download_error(store: &Store, sha256: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let result = download_model(store, KEY, Some(sha256), folder.path(), &|_| ()).await;
    assert!(!folder.path().join(MODEL_DESCRIPTOR).exists());
    result.unwrap_err().to_string()
}

#[tokio::test]
async fn an_import_restores_lost_shards_and_downloads_unchanged() {
    let source = sharded_folder();
    let (store, model) = import(source.path()).await.unwrap();
    assert_eq!((model.sharded, model.bytes), (true, 11));

    store.delete(&format!("{KEY}/{}", shard_name(0, 2))).await.unwrap();
    complete_import(&store, &model, source.path()).await.unwrap();

    let copy = tempfile::tempdir().unwrap();
    download_model(&store, KEY, Some(&model.sha256), copy.path(), &|_| ()).await.unwrap();
    for entry in fs::read_dir(source.path()).unwrap().flatten() {
        let downloaded = fs::read(copy.path().join(entry.file_name())).unwrap();
        assert_eq!(downloaded, fs::read(entry.path()).unwrap());
    }
}

#[tokio::test]
async fn a_download_names_the_damaged_file() {
    let (store, model) = import(sharded_folder().path()).await.unwrap();
    let shard_key = format!("{KEY}/{}", shard_name(1, 2));
    assert!(download_error(&store, "other").await.contains("index.json` is damaged"));

    store.put(&shard_key, "SECOND".into()).await.unwrap();
    let error = download_error(&store, &model.sha256).await;
    assert!(error.contains("00002-of-00002.safetensors` is damaged: its SHA-256"), "{error}");

    store.put(&shard_key, "sec".into()).await.unwrap();
    let error = download_error(&store, &model.sha256).await;
    assert!(error.contains("has 3 bytes, but the index says 6"), "{error}");

    store.delete(&shard_key).await.unwrap();
    let error = download_error(&store, &model.sha256).await;
    assert!(error.contains("00002-of-00002.safetensors is missing"), "{error}");
}

#[tokio::test]
async fn a_changed_shard_is_not_imported() {
    let source = sharded_folder();
    fs::write(source.path().join(shard_name(0, 2)), "FIRST").unwrap();
    assert!(matches!(import(source.path()).await, Err(StoreError::Corrupt { .. })));
}

#[tokio::test]
async fn a_changed_shard_does_not_replace_the_stored_one() {
    let source = sharded_folder();
    let (store, _) = import(source.path()).await.unwrap();
    fs::write(source.path().join(shard_name(0, 2)), "FIRST").unwrap();

    let name = "llama".parse().unwrap();
    let path = weights_path(source.path());
    let result =
        import_weights(&store, &name, Some(KEY.into()), "{}".into(), &path, None, &|_| ()).await;
    assert!(matches!(result, Err(StoreError::Corrupt { .. })));
    assert_eq!(store.get(&format!("{KEY}/{}", shard_name(0, 2))).await.unwrap(), "first");
}

#[test]
fn a_symlinked_shard_counts_as_missing() {
    let folder = sharded_folder();
    assert_eq!(find_missing_file(folder.path()).unwrap(), None);

    let shard = folder.path().join(shard_name(1, 2));
    fs::remove_file(&shard).unwrap();
    std::os::unix::fs::symlink(shard_name(0, 2), &shard).unwrap();
    assert_eq!(find_missing_file(folder.path()).unwrap(), Some(shard));
}

#[test]
fn free_space_is_checked_for_a_new_relative_folder() {
    let folder = Path::new("not/created");
    assert!(check_free_space(folder, 1, "the export").is_ok());
    assert!(check_free_space(folder, 1 << 60, "the export").is_err());
}
