//! Imports models that were trained outside the cluster.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead};
use std::path::{Path, PathBuf};

use api::Name;
use api::protocol::events::ModelArtifact;
use api::spec::command::CommandSpec;
use api::spec::model::ContainerChain;
use api::weight_index::INDEX_FILE;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{join, join_all};
use sha2::{Digest, Sha256};

use crate::model_files::{check_sha256, index_sha256, read_index, weights_name};
use crate::upload::{copy_file_checked, copy_file_to_store, copy_to_store};
use crate::{FileTree, Store, StoreError, TreeEntry, keys};

/// Returns the hex SHA-256 and the length of a file, from its current position.
pub fn sha256_of(file: &File) -> io::Result<(String, u64)> {
    let mut hasher = Sha256::new();
    let mut bytes = 0;
    let mut file = io::BufReader::with_capacity(1 << 20, file);
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let length = chunk.len();
        file.consume(length);
        bytes += length as u64;
    }
    Ok((api::hex(hasher.finalize()), bytes))
}

/// The placeholder host name under which imported files are recorded.
const IMPORT_HOST_NAME: &str = "import";
/// One core hashes more slowly than a fast disk or network copies.
const SHARDS_IN_FLIGHT: usize = 4;

/// Copies a folder to the store as the files of the model with this key.
///
/// # Errors
/// Fails on a store error, or if a file cannot be read or changes during the copy.
pub async fn import_model(
    store: &Store,
    folder: &Path,
    key: String,
) -> Result<ModelArtifact, StoreError> {
    let mut tree = FileTree::scan_folder(folder)?;
    tree.compute_keys(folder, "").await?;
    let sha256 = tree.digest();
    for entry in tree.entries.values_mut() {
        if let TreeEntry::File(file) = entry {
            file.key = format!("{key}/content{}", file.key);
        }
    }

    if let Some(path) = tree.upload(store, folder, |_| false, &mut |_| ()).await?.first() {
        return Err(StoreError::Host {
            path: folder.join(path).display().to_string(),
            problem: "it has changed while it was being copied".to_owned(),
        });
    }

    tree.write(store, &format!("{key}/files-{IMPORT_HOST_NAME}.json")).await?;
    let failed_check = tree.read_failed_check(store).await?;
    let bytes = tree.total_bytes();
    Ok(ModelArtifact { key, sha256, bytes, failed_check, ..ModelArtifact::default() })
}

/// Imports a built-in algorithm's descriptor and weights, as if a job called `name` had trained
/// them. Without a `key`, one is derived from the name and content. `on_progress` receives the size
/// of each uploaded part. `weights_path` is the single weight file, or the index of the shards.
/// `known_hash` is [`sha256_of`] the single weight file, if the caller has already read it.
///
/// # Errors
/// Fails on a store error, or if the weights cannot be read.
pub async fn import_weights(
    store: &Store,
    name: &Name,
    key: Option<String>,
    descriptor: Bytes,
    weights_path: &Path,
    known_hash: Option<(String, u64)>,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<ModelArtifact, StoreError> {
    let folder = weights_path.parent().unwrap_or(weights_path);
    let index = if weights_path.ends_with(INDEX_FILE) { read_index(folder)? } else { None };
    let (sha256, bytes) = match (&index, known_hash) {
        (Some(index), _) => (index_sha256(index), index.file_bytes()),
        (None, Some(hash)) => hash,
        (None, None) => hash_file(weights_path).await?,
    };

    let identity = [name.as_str().as_bytes(), &descriptor, sha256.as_bytes()].concat();
    let hash = blake3::hash(&identity).to_hex();
    let key = key.unwrap_or_else(|| {
        keys::imported_content(&store.project_prefix, &store.cluster_tag, &hash)
    });

    let sharded = index.is_some();
    let weights_key = format!("{key}/{}", weights_name(sharded));
    store.check_encryption_key_once().await?;
    if let Some(index) = index {
        let shards = Vec::from_iter(&index.metadata.shards);
        for batch in shards.chunks(SHARDS_IN_FLIGHT) {
            let mut copies = Vec::new();
            for &(file_name, shard) in batch {
                let (shard_key, path) = (format!("{key}/{file_name}"), folder.join(file_name));
                copies.push(copy_shard(store, shard_key, path, shard.sha256.clone(), on_progress));
            }
            for result in join_all(copies).await {
                result?;
            }
        }
        copy_to_store(store, &weights_key, index.to_json().into()).await?;
    } else {
        copy_file_to_store(store, &weights_key, weights_path, on_progress).await?;
    }

    // Write the descriptor last, so that a model with a descriptor always has its weights.
    let descriptor_key = format!("{key}/{}", keys::MODEL_DESCRIPTOR);
    crate::store::retry_for(store.retry_window, || store.put(&descriptor_key, descriptor.clone()))
        .await?;
    Ok(ModelArtifact { key, sha256, bytes, sharded, ..ModelArtifact::default() })
}

/// Copies a shard while it is being hashed. The object appears only if the hash is as expected.
async fn copy_shard(
    store: &Store,
    key: String,
    path: PathBuf,
    sha256: String,
    on_progress: &(dyn Fn(u64) + Sync),
) -> Result<(), StoreError> {
    let check = check_file(path.clone(), sha256).shared();
    let copy = copy_file_checked(store, &key, &path, on_progress, || check.clone());
    // The copy would start the check only after its last part.
    let (check_result, copy_result) = join(check.clone(), copy).await;
    check_result.and(copy_result)
}

async fn check_file(path: PathBuf, sha256: String) -> Result<(), StoreError> {
    let (actual, _) = hash_file(&path).await?;
    check_sha256(&path.to_string_lossy(), &actual, Some(&sha256))
}

/// Returns a file's SHA-256 and size, without blocking the runtime.
async fn hash_file(path: &Path) -> Result<(String, u64), StoreError> {
    let owned_path = path.to_owned();
    let hash_task = tokio::task::spawn_blocking(move || sha256_of(&File::open(owned_path)?));
    let hash_result = hash_task.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    hash_result.map_err(|error| StoreError::from_local_io(path, &error))
}

/// Uploads a model again if files are missing. Imports of the same content share a folder, so
/// deleting an earlier import can remove files that this import has just written.
///
/// Call this after registering the model, which stops such deletions. `folder` holds the model's
/// files, or its descriptor and weights.
///
/// # Errors
/// Fails on a store error, or if a file cannot be read.
pub async fn complete_import(
    store: &Store,
    model: &ModelArtifact,
    folder: &Path,
) -> Result<(), StoreError> {
    let key = &model.key;
    let existing_keys = BTreeSet::from_iter(store.list(key).await?.into_iter().map(|it| it.key));

    // A model without a program belongs to a built-in algorithm, and has no file tree.
    if model.program.is_none() {
        let shards = read_index(folder)?.unwrap_or_default().metadata.shards;
        let mut names = Vec::from_iter(shards.keys().map(String::as_str));
        names.extend([weights_name(model.sharded), keys::MODEL_DESCRIPTOR]);
        for name in names {
            let object = format!("{key}/{name}");
            if !existing_keys.contains(&object) {
                copy_file_to_store(store, &object, &folder.join(name), &|_| ()).await?;
            }
        }
        return Ok(());
    }

    let tree_key = format!("{key}/files-{IMPORT_HOST_NAME}.json");
    if !existing_keys.contains(&tree_key)
        || !FileTree::read(store, &tree_key)
            .await?
            .files()
            .all(|(_, file)| existing_keys.contains(&file.key))
    {
        import_model(store, folder, key.clone()).await?;
    }
    Ok(())
}

/// Builds a multi-container model from `chain`, whose files are already under `key`.
pub fn join_models(name: &Name, key: String, chain: ContainerChain) -> ModelArtifact {
    let models = || chain.containers.iter().map(|container| &container.artifact);
    let hashes: String = models().map(|model| model.sha256.as_str()).collect();
    let sha256 = api::hex(Sha256::digest(hashes));
    let bytes = models().map(|model| model.bytes).sum();

    let mut program = CommandSpec { sagemaker: true, ..CommandSpec::new(name.clone(), Vec::new()) };
    let gpus = models().filter_map(|model| Some(model.program.as_ref()?.resources.gpus));
    program.resources.gpus = gpus.max().unwrap_or(0);

    let program = Some(Box::new(program));
    let chain = Some(Box::new(chain));
    ModelArtifact { key, sha256, bytes, program, chain, ..ModelArtifact::default() }
}
