//! Imports a finished model of any cluster from its store URI, `STORE/jobs/ID/model/gN`. N is the
//! generation: the launch of the job that wrote the model.
//!
//! The imported version is a copy, so it survives the deletion of the other cluster or its objects.

use std::fs;
use std::path::Path;

use api::protocol::events::ModelArtifact;
use api::protocol::stored::{RunFilter, StoredRun};
use api::spec::buckets::is_object_uri;
use api::weight_index::INDEX_FILE;
use api::{ExitClass, Generation, Name};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{Model, ModelFiles};
use store::keys::{self, MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::model_files::{StoredWeights, download_model};
use store::{FileTree, Store, StoreError};

use super::folder;
use crate::args::GlobalArgs;
use crate::commands::import;
use crate::commands::stored::lookup;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::waiting::announce_if_slow;

/// The location of a run's model in a store.
pub(super) struct StoredModelUri {
    store_uri: String,
    run_id: Name,
    key: String,
}

impl StoredModelUri {
    /// Parses a store URI. Returns `None` for any other string, and for a folder that can be
    /// imported directly.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let folder_uri =
            [MODEL_WEIGHTS, INDEX_FILE].iter().find_map(|name| text.strip_suffix(name));
        let uri = folder_uri.unwrap_or(text).trim_end_matches('/');
        let (store, rest) = uri.rsplit_once("/jobs/")?;
        let (run_id, generation) = rest.split_once("/model/g")?;
        let run_id: Name = run_id.parse().ok()?;
        let key = keys::model(&run_id, Generation(generation.parse().ok()?));
        if is_object_uri(text) {
            return Some(Self { store_uri: store.to_owned(), run_id, key });
        }

        let store =
            Path::new(store.strip_prefix("file://").unwrap_or(store)).canonicalize().ok()?;
        let path = store.join(&key);
        let is_encrypted =
            fs::read(path.join(MODEL_DESCRIPTOR)).is_ok_and(|json| store::is_encrypted(&json));
        let needs_store = is_encrypted || folder::detect_model(&path).is_err();
        needs_store.then(|| Self { store_uri: format!("file://{}", store.display()), run_id, key })
    }

    /// Copies the model, and registers it under the name of its run.
    pub(super) async fn import(
        &self,
        global: &GlobalArgs,
        client: &ClusterClient,
    ) -> Result<RecordOf<Model>> {
        let (access, store_config) = ClusterAccess::find(global)?;
        let is_own_store = client.whoami().await?.store_uri.trim_end_matches('/') == self.store_uri;
        // After `cluster login`, `store_config.uri` reaches the store through a coordinator.
        let store = Store::open(
            &store_config,
            if is_own_store { &store_config.uri } else { &self.store_uri },
        )?;

        let run = if is_own_store { self.find_source_run(client).await? } else { None };
        let name = run.as_ref().map_or(self.run_id.clone(), |run| run.name.clone());
        for secret in run.iter().flat_map(|run| &run.model_secrets) {
            eprintln!(
                "warning: the model is served without `{}`, because secrets are never stored",
                output::sanitize(secret)
            );
        }
        let recorded_model = run.and_then(|run| run.model).filter(|model| model.key == self.key);

        let temp_dir = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
        let path = temp_dir.path().join(name.as_str());
        fs::create_dir(&path).or_internal("cannot create a temporary folder")?;
        let tree = FileTree::load_model(&store, &self.key).await?;
        // A built-in model has no file tree, only a descriptor and weights.
        let files = if tree.entries.is_empty() {
            self.download_built_in(&store, &path, recorded_model.as_ref()).await?;
            import::upload_converted_model(client, &store_config, &name, &path).await?
        } else {
            announce_if_slow("the files of the model", tree.restore(&store, &path, false)).await?;
            let mut program = match recorded_model.as_ref().and_then(|model| model.program.clone())
            {
                Some(program) => Some(program),
                None => folder::detect_model(&path)?.1.map(Box::new),
            };
            // Drop the shell environment for a remote cluster, where its paths do not exist.
            program.iter_mut().for_each(|program| program.shell.retain(|_, _| access.is_local()));
            let model_info = import::upload_files(client, &store_config, &path).await?;
            ModelFiles {
                algorithm: String::new(),
                artifact: ModelArtifact { program, ..model_info },
            }
        };

        let ModelArtifact { step, metrics, samples, .. } = recorded_model.unwrap_or_default();
        let files = ModelFiles {
            artifact: ModelArtifact { step, metrics, samples, ..files.artifact },
            ..files
        };
        let version = import::register_upload(client, &store_config, name, files, &path).await?;
        eprintln!("imported `{}/{}` as `{}`", self.store_uri, self.key, version.id);
        Ok(version)
    }

    /// Returns the run that trained the model. Returns `None` if the run was deleted, or comes from
    /// a release that did not store run descriptions.
    async fn find_source_run(&self, client: &ClusterClient) -> Result<Option<StoredRun>> {
        Ok(lookup::search_runs(client, RunFilter::Id(self.run_id.clone())).await?.runs.pop())
    }

    async fn download_built_in(
        &self,
        store: &Store,
        destination: &Path,
        recorded_model: Option<&ModelArtifact>,
    ) -> Result<()> {
        let progress_bar = output::progress_bar("downloading");
        // The download reports any error.
        if let Ok(weights) = StoredWeights::open(store, &self.key).await {
            progress_bar.set_length(weights.bytes());
        }

        let sha256 = recorded_model.map(|model| model.sha256.as_str());
        let on_progress = |bytes| progress_bar.inc(bytes);
        let result = download_model(store, &self.key, sha256, destination, &on_progress).await;
        progress_bar.finish_and_clear();

        result.map_err(|error| match error {
            StoreError::NotFound { key, .. } => {
                let name = key.rsplit('/').next().unwrap_or_default();
                let message =
                    format!("no model at `{}/{}`: it is missing {name}", self.store_uri, self.key);
                CliError::new(ExitClass::NotFound, message)
                    .with_hint("`cluster store runs` shows the URIs of finished models")
            }
            StoreError::Corrupt { .. } => CliError::new(ExitClass::Corrupt, error.to_string()),
            error => error.into(),
        })
    }
}
