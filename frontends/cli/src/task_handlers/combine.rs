//! Copies several models' files into one combined model, for `cluster combine` and the matching
//! pipeline step.

use std::path::Path;

use api::protocol::events::ModelArtifact;
use api::spec::model::ContainerChain;
use api::weight_index::INDEX_FILE;
use coordinator_core::kinds::model;
use store::model_files::StoredWeights;
use store::{FileTree, Store, StoreError, keys};

/// Copies each container's model into the new model's folder. `staging` is an empty local folder.
pub async fn combine_models(
    store: &Store,
    staging: &Path,
    model::CombineInput { name, key, mut chain }: model::CombineInput,
) -> Result<ModelArtifact, StoreError> {
    for (index, container) in chain.containers.iter_mut().enumerate() {
        let folder = staging.join(index.to_string());
        let host_error = |error: std::io::Error| StoreError::Host {
            path: folder.display().to_string(),
            problem: error.to_string(),
        };
        std::fs::create_dir_all(&folder).map_err(host_error)?;
        container.artifact = copy_model(
            store,
            container.artifact.clone(),
            ContainerChain::container_key(&key, index),
            &folder,
        )
        .await?;
        std::fs::remove_dir_all(&folder).map_err(host_error)?;
    }

    Ok(store::join_models(&name, key, chain))
}

/// Copies a model's files to the store folder `key`. `staging` is an empty local folder.
async fn copy_model(
    store: &Store,
    model_info: ModelArtifact,
    key: String,
    staging: &Path,
) -> Result<ModelArtifact, StoreError> {
    if model_info.program.is_some() {
        FileTree::load_model(store, &model_info.key).await?.restore(store, staging, false).await?;
        store::import_model(store, staging, key.clone()).await?;
    } else {
        let weights = StoredWeights::open(store, &model_info.key).await?;
        let mut names = Vec::from_iter(weights.files.iter().map(|(name, _)| name.as_str()));
        names.extend(weights.index.is_some().then_some(INDEX_FILE));
        names.push(keys::MODEL_DESCRIPTOR);

        for name in names {
            let file = store.open_object(&format!("{}/{name}", model_info.key)).await?;
            store
                .put_stream(&format!("{key}/{name}"), Some(file.bytes), file.read(0..file.bytes))
                .await?;
        }
    }

    Ok(ModelArtifact { key, ..model_info })
}
