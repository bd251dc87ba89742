//! Imports the finished model of any cluster from its address, `STORE/jobs/ID/model/gN`.
//!
//! The version is a copy, so it stays when the other cluster or its objects are deleted.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use api::protocol::events::ModelFact;
use api::protocol::stored::{RunFilter, StoredRun};
use api::spec::buckets::is_object;
use api::{ExitClass, Generation, Name};
use client::ClusterClient;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{Files, Model};
use futures::TryStreamExt;
use store::keys::{self, MODEL_DESCRIPTOR, MODEL_WEIGHTS};
use store::{Store, Tree};

use super::folder;
use crate::args::Global;
use crate::commands::import;
use crate::commands::stored::lookup;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::waiting::announce;

/// The place of a run's model in a store.
pub(super) struct StoreAddress {
    store_uri: String,
    run_id: Name,
    key: String,
}

impl StoreAddress {
    /// `None` for any other text, and for a folder that can be imported as it is.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let address = text.strip_suffix(MODEL_WEIGHTS).unwrap_or(text).trim_end_matches('/');
        let (store, rest) = address.rsplit_once("/jobs/")?;
        let (run_id, generation) = rest.split_once("/model/g")?;
        let run_id: Name = run_id.parse().ok()?;
        let key = keys::model(&run_id, Generation(generation.parse().ok()?));
        if is_object(text) {
            return Some(Self { store_uri: store.to_owned(), run_id, key });
        }

        let store =
            Path::new(store.strip_prefix("file://").unwrap_or(store)).canonicalize().ok()?;
        let path = store.join(&key);
        let is_encrypted =
            fs::read(path.join(MODEL_DESCRIPTOR)).is_ok_and(|json| store::is_encrypted(&json));
        let needs_store = is_encrypted || folder::read(&path).is_err();
        needs_store.then(|| Self { store_uri: format!("file://{}", store.display()), run_id, key })
    }

    /// Copies the model, and registers it under the name of its run.
    pub(super) async fn import(
        &self,
        global: &Global,
        client: &ClusterClient,
    ) -> Result<RecordOf<Model>> {
        let (access, section) = Access::find(global)?;
        let is_own_store = client.whoami().await?.store_uri.trim_end_matches('/') == self.store_uri;
        // After a login, `section.uri` leads to the store through a coordinator.
        let store =
            Store::open(&section, if is_own_store { &section.uri } else { &self.store_uri })?;
        let run = if is_own_store { self.description(client).await? } else { None };
        let name = run.as_ref().map_or(self.run_id.clone(), |run| run.name.clone());
        for secret in run.iter().flat_map(|run| &run.model_secrets) {
            eprintln!(
                "warning: the model is served without `{}`, because secrets are never stored",
                output::cell(secret)
            );
        }
        let recorded = run.and_then(|run| run.model).filter(|model| model.key == self.key);

        let temporary = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
        let path = temporary.path().join(name.as_str());
        fs::create_dir(&path).or_internal("cannot create a temporary folder")?;
        let tree = Tree::of_model(&store, &self.key).await?;
        let files = if tree.entries.is_empty() {
            self.download_built_in(&store, &path, recorded.as_ref()).await?;
            import::store(client, &section, &name, &path).await?
        } else {
            announce("the files of the model", tree.restore(&store, &path, false)).await?;
            let mut program = match recorded.as_ref().and_then(|model| model.program.clone()) {
                Some(program) => Some(program),
                None => folder::read(&path)?.1.map(Box::new),
            };
            // The paths of one machine mean nothing on others.
            program.iter_mut().for_each(|program| program.shell.retain(|_, _| access.is_here()));
            let fact = import::store_files(client, &section, &path).await?;
            Files { algorithm: String::new(), fact: ModelFact { program, ..fact } }
        };

        let ModelFact { step, metrics, samples, .. } = recorded.unwrap_or_default();
        let files = Files { fact: ModelFact { step, metrics, samples, ..files.fact }, ..files };
        let version = import::register_copy(client, &section, name, (files, &path)).await?;
        eprintln!("imported `{}/{}` as `{}`", self.store_uri, self.key, version.id);
        Ok(version)
    }

    /// The run that has made the model. Earlier releases described none, and a deleted run leaves only its model.
    async fn description(&self, client: &ClusterClient) -> Result<Option<StoredRun>> {
        Ok(lookup::search(client, RunFilter::Id(self.run_id.clone())).await?.runs.pop())
    }

    async fn download_built_in(
        &self,
        store: &Store,
        to: &Path,
        recorded: Option<&ModelFact>,
    ) -> Result<()> {
        for name in [MODEL_DESCRIPTOR, MODEL_WEIGHTS] {
            self.download(store, name, &to.join(name)).await?;
        }

        let Some(expected) = recorded.map(|model| &model.sha256) else { return Ok(()) };
        let hashed = File::open(to.join(MODEL_WEIGHTS)).and_then(|file| store::sha256_of(&file));
        let (found, _) = hashed.or_internal("cannot read the downloaded weights")?;
        if found != *expected {
            let text = format!(
                "`{}/{MODEL_WEIGHTS}` is damaged: its SHA-256 is {found}, expected {expected}",
                self.key
            );
            return Err(CliError::new(ExitClass::Corrupt, text));
        }
        Ok(())
    }

    async fn download(&self, store: &Store, name: &str, to: &Path) -> Result<()> {
        let object = match store.open_object(&format!("{}/{name}", self.key)).await {
            Err(error) if error.is_not_found() => {
                let text =
                    format!("no model at `{}/{}`: it lacks {name}", self.store_uri, self.key);
                return Err(CliError::new(ExitClass::NotFound, text)
                    .with_hint("`cluster store runs` shows the addresses of finished models"));
            }
            opened => opened?,
        };

        let cannot_write = format!("cannot write `{}`", to.display());
        let mut file = File::create(to).or_internal(&cannot_write)?;
        let progress_bar = output::progress_bar("downloading");
        progress_bar.set_length(object.bytes);
        let mut pieces = object.read(0..object.bytes);
        while let Some(piece) = pieces.try_next().await? {
            file.write_all(&piece).or_internal(&cannot_write)?;
            progress_bar.inc(piece.len() as u64);
        }
        progress_bar.finish_and_clear();
        Ok(())
    }
}
