//! Finds the settings of an embedded cluster that starts without --config.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::ClusterConfig;

use super::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};

const SETTINGS_FILE: &str = "cluster.toml";
const CHOICE_HINT: &str = "pass `--config cluster.toml` to use the file, or `--config /dev/null` for the default settings";

/// Returns the cluster.toml of the current folder, if it changes any setting. `cluster_dir` is the
/// folder of the cluster that will start, if it is known.
pub fn find_settings_file(cluster_dir: Option<&Path>) -> Result<Option<PathBuf>> {
    let previous = cluster_dir.and_then(|dir| ClusterAccess::read(dir).ok());
    let uid = nix::unistd::geteuid().as_raw();
    let file = check_settings_file(Path::new(SETTINGS_FILE), uid, previous.as_ref())?;
    if let (None, Some(dir), Some(previous)) = (&file, cluster_dir, &previous) {
        check_default_store(dir, previous)?;
    }
    Ok(file)
}

/// Refuses the default settings for a cluster whose last start took its store from a file.
fn check_default_store(cluster_dir: &Path, previous: &ClusterAccess) -> Result<()> {
    let Some(file) = &previous.config else { return Ok(()) };
    let has_own_store = match ClusterConfig::load(file) {
        Ok(config) => !config.store.uri.is_empty(),
        // Without the file, only a store that is elsewhere shows that it was configured.
        Err(_) => {
            let mut defaults = ClusterConfig::default();
            defaults.cluster.dir = cluster_dir.to_owned();
            defaults.store_uri() != previous.store_uri
        }
    };
    if !has_own_store {
        return Ok(());
    }

    let file = file.display();
    let message = format!(
        "this cluster last ran with `{file}` and the store `{}`, but would now use the default store",
        previous.store_uri
    );
    Err(CliError::usage(message).with_hint(format!(
        "pass `--config {file}`, or `--config /dev/null` if you have moved the store to the \
         cluster's folder"
    )))
}

/// Decides whether the user `uid` starts a cluster with `path`. `previous` is from its last start.
fn check_settings_file(
    path: &Path,
    uid: u32,
    previous: Option<&ClusterAccess>,
) -> Result<Option<PathBuf>> {
    let Ok(link_metadata) = path.symlink_metadata() else { return Ok(None) };
    let unreadable = || format!("cannot read `{}`", path.display());
    let text = std::fs::read_to_string(path).or_usage(unreadable())?;
    // A cluster cannot be read once its file is gone, so do not tie it to a file without effect.
    if toml::from_str::<ClusterConfig>(&text).is_ok_and(|it| it == ClusterConfig::default()) {
        return Ok(None);
    }

    // The file chooses where data goes, and can name a program to run.
    let owners = [link_metadata.uid(), path.metadata().or_usage(unreadable())?.uid()];
    if owners.iter().any(|owner| ![uid, 0].contains(owner)) {
        let message = format!("`{}` belongs to another user, expected you or root", path.display());
        return Err(CliError::usage(message).with_hint(CHOICE_HINT));
    }

    let store_uri = ClusterConfig::load(path)?.store.uri;
    let absolute_path = std::path::absolute(path).or_usage(unreadable())?;
    if let Some(previous) = previous
        && previous.config.as_ref().and_then(|it| it.canonicalize().ok())
            != path.canonicalize().ok()
        && !store_uri.is_empty()
        && store_uri != previous.store_uri
    {
        let message = format!(
            "`{}` sets store.uri to `{store_uri}`, but this cluster last ran without that file, \
             with the store `{}`",
            path.display(),
            previous.store_uri
        );
        return Err(CliError::usage(message).with_hint(CHOICE_HINT));
    }
    Ok(Some(absolute_path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_used_unless_it_would_replace_the_store_of_an_existing_cluster() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join(SETTINGS_FILE);
        let uid = nix::unistd::geteuid().as_raw();
        let check = |previous: Option<&ClusterAccess>| {
            check_settings_file(&path, uid, previous).map_err(|error| error.message().to_owned())
        };
        assert_eq!(check(None), Ok(None));

        std::fs::write(&path, "[cluster]\noffline = false\n").expect("written");
        assert_eq!(check(None), Ok(None));

        std::fs::write(&path, "[store]\nurl = 's3://ours/store'\n").expect("written");
        assert!(check(None).is_err_and(|message| message.contains("url")));

        std::fs::write(&path, "[store]\nuri = 's3://ours/store'\n").expect("written");
        assert_eq!(check(None), Ok(Some(path.clone())));
        assert_eq!(check_settings_file(&path, uid + 1, None).is_ok(), uid == 0);

        let mut previous =
            ClusterAccess { store_uri: "file:///old".into(), ..ClusterAccess::default() };
        assert!(check(Some(&previous)).is_err_and(|message| message.contains("file:///old")));
        previous.config = Some(path.clone());
        assert_eq!(check(Some(&previous)), Ok(Some(path.clone())));
    }

    #[test]
    fn a_cluster_with_a_configured_store_does_not_fall_back_to_the_default_one() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join(SETTINGS_FILE);
        let is_accepted = |store_uri: &str| {
            let config = Some(path.clone());
            let previous =
                ClusterAccess { store_uri: store_uri.into(), config, ..ClusterAccess::default() };
            check_default_store(folder.path(), &previous).is_ok()
        };
        assert!(!is_accepted("s3://ours/store"));
        assert!(is_accepted(&format!("file://{}/store", folder.path().display())));

        std::fs::write(&path, "[store]\nuri = 's3://ours/store'\n").expect("written");
        assert!(!is_accepted("s3://ours/store"));
    }
}
