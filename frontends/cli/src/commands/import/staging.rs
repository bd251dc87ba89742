//! A temporary folder in which a model's files are prepared before they are uploaded to the store.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use api::config::StoreSection;
use store::model_files::check_free_space;
use store::{Store, StoreError};

use crate::staging::StagingFolder;

/// A locked temporary folder, which is removed on drop.
pub(in crate::commands) struct StagingDir(StagingFolder);

impl StagingDir {
    /// Creates an empty folder in `parent_dir`. Also removes the folders left by interrupted
    /// commands, which can hold many gigabytes.
    pub(super) fn new(parent_dir: &Path) -> io::Result<Self> {
        let folder = StagingFolder::create(parent_dir, "importing")?;
        fs::create_dir(folder.output_path())?;
        Ok(Self(folder))
    }

    pub(in crate::commands) fn path(&self) -> &Path {
        self.0.output_path()
    }
}

/// Checks that a model of `bytes` fits in `staging_dir`, and that its copy fits in the store.
pub(in crate::commands) fn check_staging_space(
    staging_dir: &Path,
    store_config: Option<&StoreSection>,
    bytes: u64,
) -> Result<(), StoreError> {
    let store = store_config.map(|config| Store::open(config, &config.uri)).transpose()?;
    if let Some(store_dir) = store.as_ref().and_then(Store::folder) {
        let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
        if device(store_dir) == device(staging_dir) {
            let purpose = "the model with its temporary copy";
            return check_free_space(store_dir, bytes.saturating_mul(2), purpose);
        }
        check_free_space(store_dir, bytes, "the model")?;
    }

    // The error names the folder that the user knows, not the temporary one.
    check_free_space(StagingFolder::parent_of(staging_dir), bytes, "the converted model")
}
