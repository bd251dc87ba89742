//! Copies a built-in algorithm's model to the store, and registers uploaded models.

use std::path::Path;

use api::Name;
use api::config::StoreSection;
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{Model, ModelFiles};
use store::keys::MODEL_DESCRIPTOR;
use store::{Store, import_weights, model_files};

use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// Copies a converted model to the store.
pub(in crate::commands) async fn upload_converted_model(
    client: &ClusterClient,
    store_config: &StoreSection,
    name: &Name,
    folder: &Path,
) -> Result<ModelFiles> {
    upload_model(client, store_config, name, folder, None).await
}

/// Like [`upload_converted_model`]. `known_hash` is the SHA-256 and size of a single weight file,
/// and saves reading it once more.
pub(in crate::commands) async fn upload_model(
    client: &ClusterClient,
    store_config: &StoreSection,
    name: &Name,
    folder: &Path,
    known_hash: Option<(String, u64)>,
) -> Result<ModelFiles> {
    let weights = model_files::weights_path(folder);
    let missing_error = "the converted model is missing";
    let json = std::fs::read(folder.join(MODEL_DESCRIPTOR)).or_internal(missing_error)?;
    let algorithm = serve::read_descriptor(&json)?.algorithm;

    let bytes = match model_files::read_index(folder)? {
        Some(index) => index.file_bytes(),
        None => weights.metadata().or_internal(missing_error)?.len(),
    };

    let permissions = client.whoami().await?;
    let store = Store::open(store_config, &store_config.uri)?
        .for_project(&permissions.store_prefix)
        .for_cluster(&permissions.cluster_tag);
    if let Some(store_dir) = store.folder() {
        model_files::check_free_space(store_dir, bytes, "the model")?;
    }

    let bar = output::progress_bar("copying to the store");
    bar.set_length(bytes);
    let on_progress = |sent_bytes: u64| bar.inc(sent_bytes);
    let model_info =
        import_weights(&store, name, None, json.into(), &weights, known_hash, &on_progress).await;
    bar.finish_and_clear();
    Ok(ModelFiles { algorithm, artifact: model_info? })
}

/// Registers a model version for files that were uploaded from `folder`.
pub(in crate::commands) async fn register_upload(
    client: &ClusterClient,
    store_config: &StoreSection,
    name: Name,
    ModelFiles { algorithm, artifact: model_info }: ModelFiles,
    folder: &Path,
) -> Result<RecordOf<Model>> {
    let record = client.register(name, &algorithm, model_info.clone()).await?;
    let store = Store::open(store_config, &store_config.uri)?;
    store::complete_import(&store, &model_info, folder).await.map_err(|error| {
        CliError::from(error)
            .with_hint(format!("`{}` may be incomplete: rerun this command", record.id))
    })?;
    Ok(record)
}
