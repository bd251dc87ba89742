//! Downloads the model that a program serves into the host cache, once per host.

mod conversion;
mod progress;

use std::path::{Path, PathBuf};

use api::config::StoreSection;
use serde::{Deserialize, Serialize};
use store::model_files::download_model;
use store::{FileTree, Store};

use self::progress::ensure_with_progress;
use super::cache::{EntryRecipe, HostCache};
use super::{ExecError, file_error};
use crate::tenant::jail::{Jail, chown_recursive};

/// The model's files, inside its cache entry.
const FILES_FOLDER: &str = "files";

/// A model in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredModel {
    /// The host's model cache.
    pub(crate) cache: HostCache,
    /// The model's folder in the store.
    pub(crate) key: String,
    /// A hash of the model's files.
    pub(crate) sha256: String,
    /// Whether a built-in algorithm produced the model. Such a model consists of just a descriptor
    /// and its weights, with no `FileTree` listing.
    #[serde(default)]
    pub(crate) is_built_in: bool,
    /// Set if the program needs the model in Hugging Face's format. The program's user can write to
    /// this cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) conversion_cache: Option<HostCache>,
}

impl StoredModel {
    /// Returns the folder with the model's files, which stays cached while this process or the
    /// program that replaces it runs. If `jail` is set, its user owns the files.
    pub(super) fn fetch(
        &self,
        store: &StoreSection,
        jail: Option<&Jail>,
    ) -> Result<PathBuf, ExecError> {
        // The entry's name needs both the key and the hash. The hash alone is ambiguous, because it
        // covers neither symlinks nor most files of a multi-host model. The key alone is ambiguous,
        // because several clusters can share the cache.
        let name = format!("{}-{}", self.key, self.sha256).replace('/', "-");

        let download = |folder: &Path| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(file_error(folder))?.block_on(async {
                let store = Store::open(store, &store.uri)?;
                if self.is_built_in {
                    self.download_built_in(&store, &folder.join(FILES_FOLDER)).await?;
                    return Ok::<_, ExecError>(());
                }

                let tree = FileTree::load_model(&store, &self.key).await?;
                Ok(tree.restore(&store, &folder.join(FILES_FOLDER), false).await?)
            })?;

            let chown_result =
                jail.map(|jail| chown_recursive(&folder.join(FILES_FOLDER), &jail.user));
            chown_result.unwrap_or(Ok(())).map_err(file_error(folder))
        };

        // Only a replica that waits for a conversion expects progress messages.
        let recipe = EntryRecipe::new(&download);
        let entry = if self.conversion_cache.is_some() {
            ensure_with_progress(&self.cache, &name, &recipe, "downloading the model")?
        } else {
            self.cache.ensure_and_pin(&name, &recipe)?
        };
        Ok(entry.join(FILES_FOLDER))
    }

    async fn download_built_in(&self, store: &Store, folder: &Path) -> Result<(), ExecError> {
        std::fs::create_dir_all(folder).map_err(file_error(folder))?;

        // Conversions are cached by this hash, so they cannot do without one.
        let must_verify = self.conversion_cache.is_some() || !self.sha256.is_empty();
        let expected_sha256 = must_verify.then_some(self.sha256.as_str());
        Ok(download_model(store, &self.key, expected_sha256, folder, &|_| ()).await?)
    }
}
