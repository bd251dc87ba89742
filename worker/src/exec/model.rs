//! Downloads the model that a program serves into the host cache, once per host.

use std::fs;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use serde::{Deserialize, Serialize};
use store::{FileTree, Store, keys};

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
    /// and a weights file, with no `FileTree` listing.
    #[serde(default)]
    pub(crate) is_built_in: bool,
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
                    fs::create_dir_all(folder.join(FILES_FOLDER)).map_err(file_error(folder))?;
                    for name in [keys::MODEL_DESCRIPTOR, keys::MODEL_WEIGHTS] {
                        let content = store.get(&format!("{}/{name}", self.key)).await?;
                        fs::write(folder.join(FILES_FOLDER).join(name), content)
                            .map_err(file_error(folder))?;
                    }
                    return Ok::<_, ExecError>(());
                }

                let tree = FileTree::load_model(&store, &self.key).await?;
                Ok(tree.restore(&store, &folder.join(FILES_FOLDER), false).await?)
            })?;

            let chown_result =
                jail.map(|jail| chown_recursive(&folder.join(FILES_FOLDER), &jail.user));
            chown_result.unwrap_or(Ok(())).map_err(file_error(folder))
        };

        Ok(self.cache.ensure_and_pin(&name, &EntryRecipe::new(&download))?.join(FILES_FOLDER))
    }
}
