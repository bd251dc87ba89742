//! Resolves the relative paths of cluster.toml: first in the current folder, then next to the file.

use std::path::{Path, PathBuf};

use super::{ClusterConfig, ClusterSection};

impl ClusterConfig {
    /// Rewrites each relative path that is missing in the current folder, but exists next to `config_file`.
    pub(super) fn resolve_paths(&mut self, config_file: &Path) {
        let Ok(config_file) = std::path::absolute(config_file) else { return };
        let Some(folder) = config_file.parent() else { return };
        if std::env::current_dir().is_ok_and(|current| current == folder) {
            return;
        }

        // The default data folder (`.cohort`) next to the config file may belong to another
        // cluster. Use it only if the token was also found next to the config file.
        let found_token_next_to_config = fall_back_to_folder(&mut self.cluster.token_file, folder);
        if found_token_next_to_config || self.cluster.dir != ClusterSection::default().dir {
            fall_back_to_folder(&mut self.cluster.dir, folder);
        }

        let files = [
            &mut self.tls.ca,
            &mut self.tls.certificate,
            &mut self.tls.key,
            &mut self.store.encryption.key_file,
            &mut self.store.s3.ca_bundle,
            &mut self.store.gcs.credentials_file,
            &mut self.openid.ca,
        ];
        let optional_paths = self.cluster.catalogue.iter_mut().chain(&mut self.worker.packages);
        for path in files.into_iter().chain(optional_paths) {
            fall_back_to_folder(path, folder);
        }

        // A program name without a slash is searched on PATH.
        if let Some(program) = self.store.encryption.key_command.first_mut()
            && program.contains('/')
        {
            let mut path = PathBuf::from(&*program);
            fall_back_to_folder(&mut path, folder);
            *program = path.to_string_lossy().into_owned();
        }

        // The file that announces a host's shutdown appears only later, so its location cannot be
        // decided now. The worker watches both locations.
        let notices = &mut self.worker.notices;
        if is_set_and_relative(&notices.file) {
            notices.file_next_to_config = Some(folder.join(&notices.file));
        }
    }
}

/// Returns whether a path is relative and not empty. An empty path means that the setting is off.
fn is_set_and_relative(path: &Path) -> bool {
    path.is_relative() && !path.as_os_str().is_empty()
}

/// Points `path` into `folder` if it exists only there. Returns whether it did.
fn fall_back_to_folder(path: &mut PathBuf, folder: &Path) -> bool {
    let candidate = folder.join(&*path);
    let exists_only_there = is_set_and_relative(path) && !path.exists() && candidate.exists();
    if exists_only_there {
        *path = candidate;
    }
    exists_only_there
}
