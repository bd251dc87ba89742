//! Copies several models' files into one combined model, for `cluster combine` and the matching
//! pipeline step.

use std::path::Path;

use api::protocol::events::ModelFact;
use api::spec::model::Chain;
use coordinator_core::kinds::model;
use store::{Store, StoreError, Tree, keys};

/// Copies each container's model into the new model's folder. `staging` is an empty local folder.
pub async fn join(
    store: &Store,
    staging: &Path,
    model::Combine { name, key, mut chain }: model::Combine,
) -> Result<ModelFact, StoreError> {
    for (index, member) in chain.containers.iter_mut().enumerate() {
        let folder = staging.join(index.to_string());
        let failed = |error: std::io::Error| StoreError::Host {
            path: folder.display().to_string(),
            problem: error.to_string(),
        };
        std::fs::create_dir_all(&folder).map_err(failed)?;
        member.fact = copy(store, member.fact.clone(), Chain::key(&key, index), &folder).await?;
        std::fs::remove_dir_all(&folder).map_err(failed)?;
    }

    Ok(store::join_models(&name, key, chain))
}

/// Copies a model's files to the store folder `key`. `staging` is an empty local folder.
async fn copy(
    store: &Store,
    fact: ModelFact,
    key: String,
    staging: &Path,
) -> Result<ModelFact, StoreError> {
    if fact.program.is_some() {
        Tree::of_model(store, &fact.key).await?.restore(store, staging, false).await?;
        store::import_model(store, staging, key.clone()).await?;
    } else {
        for name in [keys::MODEL_WEIGHTS, keys::MODEL_DESCRIPTOR] {
            let file = store.open_object(&format!("{}/{name}", fact.key)).await?;
            store
                .put_stream(&format!("{key}/{name}"), Some(file.bytes), file.read(0..file.bytes))
                .await?;
        }
    }

    Ok(ModelFact { key, ..fact })
}
