//! The model that a program serves. Each host fetches it once.

use std::fs;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use serde::{Deserialize, Serialize};
use store::{Store, Tree, keys};

use super::cache::{HostCache, Recipe};
use super::{ExecError, file_error};
use crate::tenant::jail::{Jail, give};

/// The files of the model, in its folder in the cache.
const FILES: &str = "files";

/// A model in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredModel {
    /// The host's models.
    pub(crate) cache: HostCache,
    /// Its folder in the store.
    pub(crate) key: String,
    /// A hash of its files.
    pub(crate) sha256: String,
    /// Whether it is a model of a built-in algorithm, which has two files and no tree.
    #[serde(default)]
    pub(crate) is_built_in: bool,
}

impl StoredModel {
    /// The folder with its files, for as long as this process and the program that replaces it run. They belong to
    /// the user of `jail`, if there is one.
    pub(super) fn fetch(
        &self,
        store: &StoreSection,
        jail: Option<&Jail>,
    ) -> Result<PathBuf, ExecError> {
        // The hash leaves out links, and with several hosts most of their files. Clusters can share the cache.
        let name = format!("{}-{}", self.key, self.sha256).replace('/', "-");
        let download = |folder: &Path| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.map_err(file_error(folder))?.block_on(async {
                let store = Store::open(store, &store.uri)?;
                if self.is_built_in {
                    fs::create_dir_all(folder.join(FILES)).map_err(file_error(folder))?;
                    for name in [keys::MODEL_DESCRIPTOR, keys::MODEL_WEIGHTS] {
                        let content = store.get(&format!("{}/{name}", self.key)).await?;
                        fs::write(folder.join(FILES).join(name), content)
                            .map_err(file_error(folder))?;
                    }
                    return Ok::<_, ExecError>(());
                }
                let tree = Tree::of_model(&store, &self.key).await?;
                Ok(tree.restore(&store, &folder.join(FILES), false).await?)
            })?;
            let given = jail.map(|jail| give(&folder.join(FILES), &jail.user));
            given.unwrap_or(Ok(())).map_err(file_error(folder))
        };
        Ok(self.cache.hold(&name, &Recipe::new(&download))?.join(FILES))
    }
}
