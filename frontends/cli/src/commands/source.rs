//! Uploads the user's code folder to the store, so that a command can run it on other hosts.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::command::SourceId;
use ignore::{DirEntry, Walk, WalkBuilder};
use indicatif::{ProgressBar, ProgressStyle};
use store::{Store, Tree, largest, save_source};
use worker::{IGNORE_FILE, source_files};

use crate::args::Global;
use crate::context::{Access, CLIENT_FILE, DIR_DEFAULT, LOGIN_FILE};
use crate::error::{CliError, Result};
use crate::output;

/// An upload above this size prints its largest folders.
const ANNOUNCED_BYTES: u64 = 64 << 20;

/// Uploads `folder` to the cluster's store. `image` is included even if an ignore file excludes it.
pub(super) async fn send(
    global: &Global,
    folder: &Path,
    image: Option<&Path>,
    access: &Access,
    section: &StoreSection,
) -> Result<SourceId> {
    let mut tree = list_for(folder, access)?;
    for entry in
        image.into_iter().flat_map(|image| WalkBuilder::new(image).standard_filters(false).build())
    {
        tree.add(folder, entry.map_err(unreadable)?.path())?;
    }
    send_tree(global, folder, tree, access, section).await
}

/// Uploads the files of `folder` that `tree` lists.
pub(super) async fn send_tree(
    global: &Global,
    folder: &Path,
    tree: Tree,
    access: &Access,
    section: &StoreSection,
) -> Result<SourceId> {
    let prefix = access.connect().await?.store_prefix().await?;
    let store = Store::open(section, &section.uri)?.for_project(&prefix);

    let bar = ProgressBar::new(0);
    if let Ok(style) = ProgressStyle::with_template("  sending {bytes} of {total_bytes} ({eta})") {
        bar.set_style(style);
    }
    let begin = |files: &[(&str, u64)]| {
        let bytes = files.iter().map(|(_, bytes)| bytes).sum();
        bar.set_length(bytes);
        if bytes > ANNOUNCED_BYTES && !global.json {
            let name =
                |(folder, bytes): &(String, u64)| format!("{folder} ({})", output::bytes(*bytes));
            let largest: Vec<String> = largest(files).iter().map(name).collect();
            let (bytes, largest) = (output::bytes(bytes), largest.join(", "));
            eprintln!(
                "sending {bytes} to the cluster: {largest}; list what is not needed in {IGNORE_FILE} (for a build, in .dockerignore)"
            );
        }
    };

    let id = save_source(&store, folder, tree, begin, &mut |bytes| bar.inc(bytes)).await;
    bar.finish_and_clear();
    Ok(id?)
}

/// Lists the files in `folder` to upload, leaving out this cluster's keys.
pub(super) fn list_for(folder: &Path, access: &Access) -> Result<Tree> {
    list(folder, &secrets(access))
}

/// Returns the folders that hold this cluster's token and TLS key.
pub(super) fn secrets(access: &Access) -> [PathBuf; 2] {
    let secrets = [&access.token_file, &access.tls.key].map(|path| path.parent().unwrap_or(path));
    secrets.map(|path| path.canonicalize().unwrap_or_default())
}

/// Returns `false` for a cluster's state folder, which is never uploaded.
pub(super) fn is_wanted(entry: &DirEntry) -> bool {
    let is_cluster = |path: &Path| path.join(CLIENT_FILE).is_file() && path.join("store").is_dir();
    entry.file_name() != DIR_DEFAULT && !is_cluster(entry.path())
}

/// Lists all files except those that `.gitignore` and `.clusterignore` exclude. Owner-only files
/// are also left out if they are in one of `key_folders`, or in a folder that `certs` or `login`
/// wrote.
fn list(folder: &Path, secrets: &[PathBuf]) -> Result<Tree> {
    list_walk(folder, source_files(folder, is_wanted), secrets)
}

/// Like `list_files`, but with the ignore rules of `walk`.
pub(super) fn list_walk(folder: &Path, walk: Walk, secrets: &[PathBuf]) -> Result<Tree> {
    let mut tree = Tree::default();
    for entry in walk {
        let entry = entry.map_err(unreadable)?;
        let path = entry.path();
        let is_secret = || {
            // Previous tokens are kept in a subfolder of the key folder.
            let mut parents = path.ancestors().skip(1);
            let parent =
                parents.find(|it| *it != api::config::former_tokens(&it.with_extension("")));
            let found = parent.and_then(|parent| parent.canonicalize().ok());
            let is_private = path.metadata().is_ok_and(|found| found.mode() & 0o077 == 0);
            is_private && found.is_some_and(|parent| secrets.contains(&parent) || has_keys(&parent))
        };

        if entry.depth() > 0 && !is_secret() {
            tree.add(folder, path)?;
        }
    }
    Ok(tree)
}

fn has_keys(folder: &Path) -> bool {
    let has = |name: &str| folder.join(name).is_file();
    has(LOGIN_FILE) || has("ca.pem") && (has("token") || has("ca.key"))
}

fn unreadable(error: ignore::Error) -> CliError {
    CliError::usage(format!("cannot send this folder: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn ignored_files_stay_here() {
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
            ("tls/ca.pem", ""),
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

        let secrets = [folder.path().join("keys").canonicalize().expect("there")];
        let tree = list(folder.path(), &secrets).expect("listed");
        let sent: Vec<&String> = tree.files().map(|(path, _)| path).collect();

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
        assert_eq!(sent, expected);
    }
}
