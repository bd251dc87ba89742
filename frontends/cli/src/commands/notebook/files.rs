//! Uploads a new notebook's initial files, which are a copy of the user's folder.

use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::command::SourceId;
use store::FileTree;

use crate::args::GlobalArgs;
use crate::commands::source;
use crate::context::{ClusterAccess, DEFAULT_DIR};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// A folder above these limits is copied only with `--files`, because a notebook downloads all its
/// files on each new host.
const MAX_BYTES: u64 = 1 << 30;
const MAX_FILES: usize = 20_000;

/// Uploads `explicit_folder`, or else the current folder, to the store. Returns the copy's id and a
/// description of it, or `None` if the notebook starts empty.
pub(super) async fn upload_initial_files(
    global: &GlobalArgs,
    explicit_folder: Option<&Path>,
    access: &ClusterAccess,
    store_config: &StoreSection,
) -> Result<Option<(SourceId, String)>> {
    let (folder, tree) = match explicit_folder {
        Some(folder) if !folder.is_dir() => {
            return Err(CliError::usage(format!(
                "--files: `{}` is not a folder",
                folder.display()
            )));
        }
        Some(folder) => {
            let folder = folder.canonicalize().or_usage("--files")?;
            let tree = source::list_files_to_upload(&folder, access)?;
            (folder, tree)
        }
        None => match list_current_folder(access) {
            Ok(listing) => listing,
            Err(error) => {
                eprintln!(
                    "warning: the notebook starts without your files: {}; `cluster notebook NEW-NAME --files FOLDER` copies any folder",
                    output::sanitize(error.message())
                );
                return Ok(None);
            }
        },
    };
    if tree.entries.is_empty() {
        return Ok(None);
    }

    let files = output::format_count(tree.files().count(), "file");
    let bytes = output::format_bytes(tree.total_bytes());
    let description =
        format!("{files} ({bytes}) from `{}`", output::sanitize(&folder.to_string_lossy()));
    Ok(Some((source::upload_tree(global, &folder, tree, access, store_config).await?, description)))
}

/// Returns the current folder and its files. Fails if it does not look like a project folder.
fn list_current_folder(access: &ClusterAccess) -> Result<(PathBuf, FileTree)> {
    let folder = std::env::current_dir().or_usage("cannot find the current folder")?;

    // The home folder holds the user's keys, and all project members can open the notebook.
    let home = std::env::var_os("HOME").and_then(|home| Path::new(&home).canonicalize().ok());
    if home.is_some_and(|home| home.starts_with(&folder)) {
        return Err(CliError::usage("this folder is your home directory, or contains it"));
    }

    if worker::source_files(&folder, |it| it.file_name() != DEFAULT_DIR).nth(MAX_FILES).is_some() {
        return Err(CliError::usage(format!("this folder has more than {MAX_FILES} files")));
    }

    let tree = source::list_files_to_upload(&folder, access)?;
    match tree.total_bytes() {
        0..=MAX_BYTES => Ok((folder, tree)),
        bytes => Err(CliError::usage(format!(
            "this folder has {}, more than {}",
            output::format_bytes(bytes),
            output::format_bytes(MAX_BYTES)
        ))),
    }
}
