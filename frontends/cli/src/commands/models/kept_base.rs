//! Registers the folder that a job starts from as a model. The job then needs only the store, and
//! can continue after the folder has changed or its disk is lost.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use api::job::{BASE_CHANNEL, Channel, ModelSection};
use api::{ExitClass, JobSpec, ModelId, Name};
use client::models::ResolvedModel;
use coordinator_core::kinds::model;
use sha2::{Digest, Sha256};
use store::keys::MODEL_DESCRIPTOR;
use store::{StoreKey, model_files};

use crate::args::GlobalArgs;
use crate::commands::import::upload::{register_upload, upload_model};
use crate::commands::record_lookup::resolve_model;
use crate::context::{ClusterAccess, connect, store_and_project};
use crate::error::{CliError, ErrorContext, Result};

/// If `job` starts from a folder, makes it start from a copy in the cluster's store instead. Jobs
/// whose folders have the same content share one copy.
pub(in crate::commands) async fn keep_base_model(
    global: &GlobalArgs,
    job: &mut JobSpec,
) -> Result<()> {
    let Some(folder) = base_folder(job) else { return Ok(()) };
    // The store of a local run is on the same machine as the folder.
    if global.is_local {
        return Ok(());
    }
    // A pipeline or a search can be read without a running cluster.
    let cluster = ClusterAccess::find(global).ok().filter(|(access, _)| !access.is_stopped(global));
    let Some((_, store_config)) = cluster else { return Ok(()) };
    // Imported models are not encrypted, so the user must ask for that copy.
    if StoreKey::load(&store_config.encryption)?.is_some() {
        let folder = folder.display();
        let message = format!(
            "the job needs a copy of its base model `{folder}` in the store, but that copy would \
             not be encrypted, unlike the store"
        );
        return Err(CliError::usage(message).with_hint(format!(
            "to accept that, run `cluster import {folder} --name NAME`, and set model.from to NAME"
        )));
    }

    let client = connect(global).await?;
    let hashed_folder = folder.clone();
    let hashing = tokio::task::spawn_blocking(move || hash_weights(&hashed_folder));
    let (sha256, bytes) = hashing.await.or_internal("cannot hash the base model")??;
    let name = name_from_content(&folder, &sha256)?;

    let version = match resolve_model(&client, name.as_str()).await {
        // Anybody in the project can register other weights under this name.
        Ok(ResolvedModel::Version(version))
            if model::to_flat_record(&version).fact.sha256 == sha256 =>
        {
            *version
        }
        Err(error) if error.class() == ExitClass::Unavailable => return Err(error),
        _ => {
            eprintln!("keeping the base model `{}` in the store as `{name}`", folder.display());
            let hash = Some((sha256, bytes));
            let files = upload_model(&client, &store_config, &name, &folder, hash).await?;
            register_upload(&client, &store_config, name, files, &folder).await?
        }
    };

    let record = model::to_flat_record(&version);
    let (store_uri, _) = store_and_project(global).await;
    let (uri, _) = requests::job::load_base_model(&record, &store_config, &store_uri).await?;
    job.model = Some(ModelSection { from: record.id().to_string() });
    job.channels.insert(BASE_CHANNEL.into(), Channel::new(uri));
    Ok(())
}

/// Returns whether a resolved job starts from a registered model.
pub(in crate::commands) fn has_registered_base(job: &JobSpec) -> bool {
    let id = job.model.as_ref().and_then(|base| base.from.parse::<ModelId>().ok());
    id.is_some_and(|id| id.version.is_some())
}

fn base_folder(job: &JobSpec) -> Option<PathBuf> {
    if job.model.is_none() || has_registered_base(job) {
        return None;
    }
    job.channels.get(BASE_CHANNEL)?.uri.strip_prefix("file://").map(PathBuf::from)
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read the base model's `{}`", path.display())
}

/// Returns the SHA-256 and the size with which the folder's weights would be registered.
fn hash_weights(folder: &Path) -> Result<(String, u64)> {
    // The index of a sharded model contains the hash of every shard.
    if let Some(index) = model_files::read_index(folder)? {
        return Ok((model_files::index_sha256(&index), index.file_bytes()));
    }

    let path = model_files::weights_path(folder);
    File::open(&path).and_then(|file| store::sha256_of(&file)).or_usage(cannot_read(&path))
}

/// Returns a model name that depends only on the descriptor and the weights.
fn name_from_content(folder: &Path, weights_hash: &str) -> Result<Name> {
    let descriptor_path = folder.join(MODEL_DESCRIPTOR);
    let descriptor = fs::read(&descriptor_path).or_usage(cannot_read(&descriptor_path))?;

    let hash = api::hex(Sha256::digest([&descriptor[..], weights_hash.as_bytes()].concat()));
    format!("base-{}", &hash[..16]).parse::<Name>().or_internal("cannot name the base model")
}

#[cfg(test)]
mod tests {
    use store::keys::MODEL_WEIGHTS;

    use super::*;

    fn name_of(descriptor: &str, weights: &str) -> Name {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join(MODEL_DESCRIPTOR), descriptor).expect("written");
        fs::write(folder.path().join(MODEL_WEIGHTS), weights).expect("written");
        let (sha256, _) = hash_weights(folder.path()).expect("hashed");
        name_from_content(folder.path(), &sha256).expect("a name")
    }

    #[test]
    fn only_folders_with_the_same_content_share_a_copy() {
        assert_eq!(name_of("{}", "1"), name_of("{}", "1"));
        assert_ne!(name_of("{}", "1"), name_of("{}", "2"));
        assert_ne!(name_of("{}", "1"), name_of("[]", "1"));
    }
}
