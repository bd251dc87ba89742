//! Uploads the user's code folder to the store, so that a command can run it on other hosts.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::command::SourceId;
use ignore::gitignore::Gitignore;
use ignore::{DirEntry, Walk, WalkBuilder};
use indicatif::{ProgressBar, ProgressStyle};
use store::secrets::may_be_secret;
use store::{FileTree, Store, largest_folders, save_source};
use worker::{IGNORE_FILE, add_binary_to_code, source_files};

use crate::args::GlobalArgs;
use crate::context::{CLIENT_FILE, ClusterAccess, DEFAULT_DIR, LOGIN_FILE};
use crate::error::{CliError, Result};
use crate::output;

/// An upload above this size prints its largest folders.
const LARGE_UPLOAD_BYTES: u64 = 64 << 20;

/// Uploads `folder` to the cluster's store. `image` and `binary` are included even if an ignore
/// file excludes them.
pub(super) async fn upload_folder(
    global: &GlobalArgs,
    folder: &Path,
    image: Option<&Path>,
    binary: Option<&Path>,
    access: &ClusterAccess,
    store_config: &StoreSection,
) -> Result<SourceId> {
    let mut tree = list_files_to_upload(folder, access)?;
    for entry in
        image.into_iter().flat_map(|image| WalkBuilder::new(image).standard_filters(false).build())
    {
        tree.add_path(folder, entry.map_err(walk_error)?.path())?;
    }

    // A binary that is not ignored is sent with the folder.
    let is_listed = |binary: &Path| tree.files().any(|(name, _)| folder.join(name) == binary);
    if let Some(binary) = binary.filter(|binary| !is_listed(binary)) {
        let store = open_project_store(access, store_config).await?;
        add_binary_to_code(&store, binary, &mut tree).await?;
    }
    upload_tree(global, folder, tree, access, store_config).await
}

async fn open_project_store(access: &ClusterAccess, store_config: &StoreSection) -> Result<Store> {
    let prefix = access.connect().await?.store_prefix().await?;
    Ok(Store::open(store_config, &store_config.uri)?.for_project(&prefix))
}

/// Uploads the files of `folder` that `tree` lists.
pub(super) async fn upload_tree(
    global: &GlobalArgs,
    folder: &Path,
    tree: FileTree,
    access: &ClusterAccess,
    store_config: &StoreSection,
) -> Result<SourceId> {
    let store = open_project_store(access, store_config).await?;

    let progress_bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("  sending {bytes} of {total_bytes} ({eta})") {
        progress_bar.set_style(style);
    }
    let on_start = |files: &[(&str, u64)]| {
        let bytes = files.iter().map(|(_, bytes)| bytes).sum();
        progress_bar.set_length(bytes);
        if bytes > LARGE_UPLOAD_BYTES && !global.json {
            let format_folder = |(folder, bytes): &(String, u64)| {
                format!("{folder} ({})", output::format_bytes(*bytes))
            };
            let largest_names: Vec<String> =
                largest_folders(files).iter().map(format_folder).collect();
            let bytes = output::format_bytes(bytes);
            let largest_names = largest_names.join(", ");
            eprintln!(
                "sending {bytes} to the cluster: {largest_names}; list what is not needed in {IGNORE_FILE} (for a build, in .dockerignore)"
            );
        }
    };

    let id =
        save_source(&store, folder, tree, on_start, &mut |bytes| progress_bar.inc(bytes)).await;
    progress_bar.finish_and_clear();
    Ok(id?)
}

/// Lists the files in `folder` to upload, leaving out this cluster's keys and other secrets.
pub(super) fn list_files_to_upload(folder: &Path, access: &ClusterAccess) -> Result<FileTree> {
    list_files(folder, &cluster_key_folders(access))
}

/// Returns the folders that hold this cluster's token and TLS key.
pub(super) fn cluster_key_folders(access: &ClusterAccess) -> [PathBuf; 2] {
    let key_folders =
        [&access.token_file, &access.tls.key].map(|path| path.parent().unwrap_or(path));
    key_folders.map(|path| path.canonicalize().unwrap_or_default())
}

/// Returns `false` for a cluster's state folder, which is never uploaded.
pub(super) fn should_upload(entry: &DirEntry) -> bool {
    let is_cluster_state =
        |path: &Path| path.join(CLIENT_FILE).is_file() && path.join("store").is_dir();
    entry.file_name() != DEFAULT_DIR && !is_cluster_state(entry.path())
}

/// Lists all files except those that `.gitignore` and `.clusterignore` exclude. Also leaves out
/// likely keys: owner-only files in one of `key_folders`, or in a folder that `cluster certs` or
/// `cluster login` wrote. Other likely secrets are left out unless a `!` line in `.clusterignore`
/// matches them.
fn list_files(folder: &Path, key_folders: &[PathBuf]) -> Result<FileTree> {
    let walk = source_files(folder, should_upload);
    let (tree, secrets) = list_walked_files(folder, walk, key_folders)?;
    if !secrets.is_empty() {
        eprintln!(
            "note: files that may hold secrets are not sent to the cluster: {}; pass a secret with \
             --secret, or send a file with a line `!NAME` in {IGNORE_FILE}",
            format_names(secrets)
        );
    }
    Ok(tree)
}

pub(super) fn format_names(mut names: Vec<String>) -> String {
    names.sort();
    Vec::from_iter(names.iter().map(|name| format!("`{}`", output::sanitize(name)))).join(", ")
}

/// Like `list_files`, but with the ignore rules of `walk`. Also returns the names of the likely
/// secrets that it has left out.
pub(super) fn list_walked_files(
    folder: &Path,
    walk: Walk,
    key_folders: &[PathBuf],
) -> Result<(FileTree, Vec<String>)> {
    let mut tree = FileTree::default();
    let (user_rules, _) = Gitignore::new(folder.join(IGNORE_FILE));
    let mut secret_names = Vec::new();
    for entry in walk {
        let entry = entry.map_err(walk_error)?;
        let path = entry.path();
        let is_cluster_key = || {
            // Previous tokens are kept in a subfolder of the key folder, so skip that level to find
            // the key folder.
            let mut parents = path.ancestors().skip(1);
            let parent =
                parents.find(|it| *it != api::config::previous_tokens_dir(&it.with_extension("")));
            let canonical_parent = parent.and_then(|parent| parent.canonicalize().ok());
            let is_private = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o077 == 0);
            is_private
                && canonical_parent
                    .is_some_and(|parent| key_folders.contains(&parent) || is_key_folder(&parent))
        };

        if entry.depth() == 0 || is_cluster_key() {
            continue;
        }

        let relative_path = path.strip_prefix(folder).unwrap_or(path);
        if may_be_secret(folder, path) && !user_rules.matched(relative_path, false).is_whitelist() {
            secret_names.push(relative_path.to_string_lossy().into_owned());
        } else {
            tree.add_path(folder, path)?;
        }
    }
    Ok((tree, secret_names))
}

fn is_key_folder(folder: &Path) -> bool {
    let has_file = |name: &str| folder.join(name).is_file();
    has_file(LOGIN_FILE) || has_file("ca.pem") && (has_file("token") || has_file("ca.key"))
}

fn walk_error(error: ignore::Error) -> CliError {
    CliError::usage(format!("cannot send this folder: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn ignored_files_and_keys_are_not_uploaded() {
        let folder = tempfile::tempdir().expect("a folder");
        let files = [
            (".gitignore", "data/*\n*.log\n"),
            (IGNORE_FILE, "!data/words\nlarge\n"),
            (".hidden", ""),
            ("train.py", ""),
            ("out.log", ""),
            ("large/1", ""),
            ("data/words", ""),
            ("data/images", ""),
            ("sub/.gitignore", "secret"),
            ("sub/secret", ""),
            ("sub/model.bin", "\0\u{1}"),
            (".git/config", ""),
            ("tls/token", ""),
            ("tls/ca.pem", "-----BEGIN CERTIFICATE-----"),
            ("keys/token", ""),
            ("keys/token.former/token", ""),
            ("ada/login.json", ""),
            ("ada/token", ""),
            ("venv/pyvenv.cfg", ""),
            ("venv/bin/python", ""),
        ];
        for (name, text) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().expect("one")).expect("created");
            fs::write(&path, text).expect("written");
            let mode = if name.ends_with("/token") { 0o600 } else { 0o644 };
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set");
        }

        let key_folders = [folder.path().join("keys").canonicalize().expect("there")];
        let tree = list_files(folder.path(), &key_folders).expect("listed");
        let uploaded_paths: Vec<&String> = tree.files().map(|(path, _)| path).collect();

        let expected = [
            IGNORE_FILE,
            ".gitignore",
            ".hidden",
            "ada/login.json",
            "data/words",
            "sub/.gitignore",
            "sub/model.bin",
            "tls/ca.pem",
            "train.py",
        ];
        assert_eq!(uploaded_paths, expected);
    }

    #[test]
    fn likely_secrets_are_uploaded_only_on_request() {
        let folder = tempfile::tempdir().expect("a folder");
        let uploaded = [
            (IGNORE_FILE, "!.env.example\n!conf/\n"),
            (".env.example", ""),
            ("ca.pem", "-----BEGIN CERTIFICATE-----"),
            ("keys.py", ""),
            ("secretary/1.jpg", "\0"),
            ("token_counts.csv", ""),
        ];
        let secrets = [
            (".aws/credentials", ""),
            (".env", ""),
            (".env.local", ""),
            (".netrc", ""),
            ("client.p12", "\0"),
            ("conf/prod.env", ""),
            ("hf-token", ""),
            ("id_rsa", "-----BEGIN OPENSSH PRIVATE KEY-----"),
            ("private.yaml", ""),
        ];
        for (name, text) in uploaded.into_iter().chain(secrets) {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().expect("one")).expect("created");
            fs::write(&path, text).expect("written");
            let mode = if name == "private.yaml" { 0o600 } else { 0o644 };
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("set");
        }
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).expect("set");

        let tree = list_files(folder.path(), &[]).expect("listed");
        let paths: Vec<&str> = tree.files().map(|(path, _)| path.as_str()).collect();
        assert_eq!(paths, uploaded.map(|(name, _)| name));
    }
}
