//! Uploads a new notebook's initial files, which are a copy of the user's folder.

use std::path::{Path, PathBuf};

use api::config::StoreSection;
use api::spec::command::SourceId;
use store::Tree;

use crate::args::Global;
use crate::commands::source;
use crate::context::{Access, DIR_DEFAULT};
use crate::error::{CliError, Context, Result};
use crate::output;

/// A larger folder is copied only with `--files`, because a notebook downloads all its files on
/// each new host.
const BYTES_MAX: u64 = 1 << 30;
const FILES_MAX: usize = 20_000;

/// Uploads `explicit_folder`, or else the current folder, to the store. Returns the copy's id and a
/// description of it, or `None` if the notebook starts empty.
pub(super) async fn send(
    global: &Global,
    named: Option<&Path>,
    access: &Access,
    section: &StoreSection,
) -> Result<Option<(SourceId, String)>> {
    let (folder, tree) = match named {
        Some(folder) if !folder.is_dir() => {
            return Err(CliError::usage(format!(
                "--files: `{}` is not a folder",
                folder.display()
            )));
        }
        Some(folder) => {
            let folder = folder.canonicalize().or_usage("--files")?;
            let tree = source::list_for(&folder, access)?;
            (folder, tree)
        }
        None => match current(access) {
            Ok(found) => found,
            Err(error) => {
                eprintln!(
                    "warning: the notebook starts without your files: {}; `cluster notebook NEW-NAME --files FOLDER` copies any folder",
                    output::cell(error.message())
                );
                return Ok(None);
            }
        },
    };
    if tree.entries.is_empty() {
        return Ok(None);
    }

    let (files, bytes) = (output::count(tree.files().count(), "file"), output::bytes(tree.bytes()));
    let what = format!("{files} ({bytes}) from `{}`", output::cell(&folder.to_string_lossy()));
    Ok(Some((source::send_tree(global, &folder, tree, access, section).await?, what)))
}

/// Returns the current folder and its files. Fails if it does not look like a project folder.
fn current(access: &Access) -> Result<(PathBuf, Tree)> {
    let folder = std::env::current_dir().or_usage("cannot find the current folder")?;

    // The home folder holds the user's keys, and all project members can open the notebook.
    let home = std::env::var_os("HOME").and_then(|home| Path::new(&home).canonicalize().ok());
    if home.is_some_and(|home| home.starts_with(&folder)) {
        return Err(CliError::usage("this folder is your home, or contains it"));
    }

    if worker::source_files(&folder, |it| it.file_name() != DIR_DEFAULT).nth(FILES_MAX).is_some() {
        return Err(CliError::usage(format!("this folder has more than {FILES_MAX} files")));
    }

    let tree = source::list_for(&folder, access)?;
    match tree.bytes() {
        0..=BYTES_MAX => Ok((folder, tree)),
        bytes => Err(CliError::usage(format!(
            "this folder has {}, more than {}",
            output::bytes(bytes),
            output::bytes(BYTES_MAX)
        ))),
    }
}
