//! Models that were not trained here.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead};
use std::path::Path;

use api::Name;
use api::protocol::events::ModelFact;
use api::spec::command::CommandSpec;
use api::spec::model::Chain;
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::upload::copy_file_to_store;
use crate::{Entry, Store, StoreError, Tree, keys};

/// The SHA-256 of the rest of a file, in hex, and its length.
pub fn sha256_of(file: &File) -> io::Result<(String, u64)> {
    let (mut hasher, mut bytes) = (Sha256::new(), 0);
    let mut file = io::BufReader::with_capacity(1 << 20, file);
    while let chunk @ [_, ..] = file.fill_buf()? {
        hasher.update(chunk);
        let length = chunk.len();
        file.consume(length);
        bytes += length as u64;
    }
    Ok((api::hex(hasher.finalize()), bytes))
}

/// The host that seems to have written the files.
const WRITER: &str = "import";

/// Copies a folder to the store as the files of the model with this key.
///
/// # Errors
/// Those of the store, and if a file cannot be read or changes meanwhile.
pub async fn import_model(
    store: &Store,
    folder: &Path,
    key: String,
) -> Result<ModelFact, StoreError> {
    let mut tree = Tree::of_folder(folder)?;
    tree.identify(folder, "").await?;
    let sha256 = tree.digest();
    for entry in tree.entries.values_mut() {
        if let Entry::File(file) = entry {
            file.key = format!("{key}/content{}", file.key);
        }
    }
    if let Some(path) = tree.upload(store, folder, |_| false, &mut |_| ()).await?.first() {
        return Err(StoreError::Host {
            path: folder.join(path).display().to_string(),
            problem: "it has changed while it was copied".to_owned(),
        });
    }
    tree.write(store, &format!("{key}/files-{WRITER}.json")).await?;
    Ok(ModelFact { key, sha256, bytes: tree.bytes(), ..ModelFact::default() })
}

/// Copies a model of an algorithm to the store, as if a job called `name` had trained it: its descriptor,
/// and its weights from a file. Without a `key`, the same model gets the same one. `sent` is told the bytes of each part.
///
/// # Errors
/// Those of the store, and if the file cannot be read.
pub async fn import_weights(
    store: &Store,
    name: &Name,
    key: Option<String>,
    descriptor: Bytes,
    weights: &Path,
    sent: &(dyn Fn(u64) + Sync),
) -> Result<ModelFact, StoreError> {
    let path = weights.to_owned();
    let hashing = tokio::task::spawn_blocking(move || sha256_of(&File::open(path)?));
    let hashed = hashing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    let (sha256, bytes) = hashed.map_err(|error| StoreError::host(weights, &error))?;
    let identity = [name.as_str().as_bytes(), &descriptor, sha256.as_bytes()].concat();
    let hash = blake3::hash(&identity).to_hex();
    let key = key.unwrap_or_else(|| {
        keys::imported_content(&store.project_prefix, &store.cluster_tag, &hash)
    });
    let weights_key = format!("{key}/{}", keys::MODEL_WEIGHTS);
    store.check_key_once().await?;
    copy_file_to_store(store, &weights_key, weights, sent).await?;
    // The weights are there before the descriptor.
    let descriptor_key = format!("{key}/{}", keys::MODEL_DESCRIPTOR);
    crate::store::retry(store.patience, || store.put(&descriptor_key, descriptor.clone())).await?;
    Ok(ModelFact { key, sha256, bytes, ..ModelFact::default() })
}

/// Copies a model again if it lacks files: the deletion of an earlier import of the same bytes may have overlapped with this one.
/// Call it after the registration, which ends such deletions. `folder` has the files, or the descriptor and the weights.
///
/// # Errors
/// Those of the store, and if a file cannot be read.
pub async fn complete_import(
    store: &Store,
    fact: &ModelFact,
    folder: &Path,
) -> Result<(), StoreError> {
    let key = &fact.key;
    let found = BTreeSet::from_iter(store.list(key).await?.into_iter().map(|it| it.key));
    if fact.program.is_none() {
        for name in [keys::MODEL_WEIGHTS, keys::MODEL_DESCRIPTOR] {
            let object = format!("{key}/{name}");
            if !found.contains(&object) {
                copy_file_to_store(store, &object, &folder.join(name), &|_| ()).await?;
            }
        }
        return Ok(());
    }
    let list = format!("{key}/files-{WRITER}.json");
    if !found.contains(&list)
        || !Tree::read(store, &list).await?.files().all(|(_, file)| found.contains(&file.key))
    {
        import_model(store, folder, key.clone()).await?;
    }
    Ok(())
}

/// The model that consists of these containers, whose files are below `key` already.
pub fn join_models(name: &Name, key: String, chain: Chain) -> ModelFact {
    let facts = || chain.containers.iter().map(|member| &member.fact);
    let hashes: String = facts().map(|fact| fact.sha256.as_str()).collect();
    let (sha256, bytes) = (api::hex(Sha256::digest(hashes)), facts().map(|fact| fact.bytes).sum());
    let mut program = CommandSpec { sagemaker: true, ..CommandSpec::new(name.clone(), Vec::new()) };
    let gpus = facts().filter_map(|fact| Some(fact.program.as_ref()?.resources.gpus));
    program.resources.gpus = gpus.max().unwrap_or(0);
    let (program, chain) = (Some(Box::new(program)), Some(Box::new(chain)));
    ModelFact { key, sha256, bytes, program, chain, ..ModelFact::default() }
}
