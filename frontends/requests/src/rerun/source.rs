//! Restores the original run's code for a rerun.
//!
//! A folder that was uploaded with the command is in the store. A command that ran in place runs in
//! the same folder again, unless the code has changed. In that case it runs in the snapshot that
//! its worker took, with links to or copies of the folder's other files (`links.rs`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use api::ExitClass;
use api::config::StoreSection;
use api::display::format_bytes;
use api::provenance::GitState;
use api::records::JobStatus;
use api::spec::command::{BINARY_COPY_DIR, CommandSpec, SourceId};
use api::spec::prefix;
use client::ClusterClient;
use store::{FileTree, Store, StoreError, TreeEntry, save_source};

use super::links::UserFolder;
use crate::error::{RequestError, Result};

/// How many changed files a warning names.
const MAX_LISTED_FILES: usize = 3;
/// The limits on the files that a rerun copies from the user's folder to the store.
const MAX_COPIED_BYTES: u64 = 4 << 30;
const MAX_COPIED_FILES: usize = 100_000;

/// The outcome of restoring a rerun's source.
#[derive(Debug, Default)]
pub struct RestoreReport {
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
}

/// Points `spec` at the original's code where necessary. `git` holds the original's Git state on
/// entry and the rerun's on return.
pub async fn restore(
    client: &ClusterClient,
    spec: &mut CommandSpec,
    original_id: &str,
    status: &JobStatus,
    git: &mut Option<Box<GitState>>,
    workers_are_local: bool,
    store_config: &StoreSection,
) -> Result<RestoreReport> {
    let missing_error = |description: &str| {
        let message = format!("cannot repeat `{original_id}`: {description}");
        RequestError::new(ExitClass::NotFound, message).with_hint("submit it again from its source")
    };
    let read_tree = async |id: &SourceId, description: &str| {
        let store = Store::open(store_config, &store_config.uri)?;
        match FileTree::load_source(&store, id).await {
            Err(StoreError::NotFound { .. }) => {
                Err(missing_error(&format!("the store no longer has {description}")))
            }
            tree => Ok((store, tree?)),
        }
    };

    let project_prefix = client.store_prefix().await?;
    if let Some(id) = &mut spec.checkpoints {
        let (store, tree) = read_tree(id, "the checkpoints it started from").await?;
        copy_into_project(store, id, &tree, &project_prefix).await?;
    }

    if let Some(id) = &mut spec.source {
        let (store, snapshot) = read_tree(id, "the copy of its folder").await?;
        copy_into_project(store, id, &snapshot, &project_prefix).await?;
        // The original may itself be a rerun, whose snapshot has symlinks into the user's folder.
        let is_linked = |folder: &&Path| {
            snapshot.entries.iter().any(|(name, entry)| {
                matches!(entry, TreeEntry::Link { target } if Path::new(target) == folder.join(name))
            })
        };
        let Some(folder) = spec.folder.as_deref().filter(is_linked) else {
            return Ok(RestoreReport::default());
        };
        let warnings =
            Vec::from_iter(check_uncopied_files(&snapshot, folder, original_id, git).await);
        return Ok(RestoreReport { warnings });
    }

    // Clear the Git state, because a rerun in the user's folder records that folder's current
    // commit. The state is restored below if the rerun uses the snapshot.
    let mut original_git = git.take();
    let Some(folder) = spec.folder.clone() else { return Ok(RestoreReport::default()) };
    let folder_name = folder.display();
    let Some(id) = &status.provenance.code else {
        return match folder.is_dir() || !workers_are_local {
            true => {
                let message = format!(
                    "`{original_id}` has no copy of its code, so `{folder_name}` is used as it is now"
                );
                Ok(RestoreReport { warnings: vec![message] })
            }
            false => Err(missing_error(&format!(
                "its folder `{folder_name}` is gone, and there is no copy"
            ))),
        };
    };

    let (store, code) = read_tree(id, "the copy of its code").await?;
    let program = spec.argv.first().cloned().unwrap_or_default();
    let changed_files = find_changed_files(&code, &folder, &program).await?;
    let git_warning = check_uncopied_files(&code, &folder, original_id, &mut original_git).await;
    if changed_files.is_empty() {
        return Ok(RestoreReport { warnings: Vec::from_iter(git_warning) });
    }

    for word in &mut spec.argv {
        // An absolute path would point to the changed file instead of the snapshot.
        let relative_path = Path::new(word).strip_prefix(&folder).ok().and_then(Path::to_str);
        if let Some(name) = relative_path.filter(|name| code.entries.contains_key(*name)) {
            *word = format!("./{name}");
        }
    }
    let submitted_at = SystemTime::UNIX_EPOCH + Duration::from_millis(status.submitted_ms);
    let store = store.for_project(&project_prefix);
    spec.source = Some(save_with_links(&store, code, &folder, submitted_at).await?);
    *git = original_git;

    let names = format_file_list(&changed_files);
    let message = match folder.is_dir() {
        true => {
            format!(
                "the code in `{folder_name}` has changed ({names}), so the saved copy from `{original_id}` is used"
            )
        }
        false => format!(
            "there is no folder `{folder_name}`, so the copy of its code runs without its other files"
        ),
    };
    Ok(RestoreReport { warnings: [message].into_iter().chain(git_warning).collect() })
}

fn format_file_list(names: &[String]) -> String {
    match names.split_at_checked(MAX_LISTED_FILES) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

/// Returns a warning if Git-tracked files have changed and the snapshot has no copy of them. Also
/// updates `git`, which keeps reporting a clean tree only if Git confirms that there are no such
/// files.
async fn check_uncopied_files(
    code: &FileTree,
    folder: &Path,
    original_id: &str,
    git: &mut Option<Box<GitState>>,
) -> Option<String> {
    let git = git.as_mut()?;
    let Some(mut names) = store::git_changes(folder, git.commit.as_ref()?).await else {
        git.has_changes = git.has_changes.filter(|has_changes| *has_changes);
        return None;
    };

    names.retain(|name| !matches!(code.entries.get(name), Some(TreeEntry::File(_))));
    // Return `None` if no such file remains.
    names.first()?;

    git.has_changes = Some(true);
    let names = format_file_list(&names);
    Some(format!(
        "files without a saved copy differ from the commit of `{original_id}` ({names}), and are used as they are now"
    ))
}

/// Returns the snapshot's files that are missing from the folder or differ there. The copy of a
/// binary is compared with `program`.
async fn find_changed_files(code: &FileTree, folder: &Path, program: &str) -> Result<Vec<String>> {
    let program = folder.join(program);
    let program = program.strip_prefix(folder).unwrap_or(&program).display().to_string();
    let saved_files = Vec::from_iter(code.files().map(|(name, file)| {
        let is_binary_copy = Path::new(name).starts_with(BINARY_COPY_DIR);
        (if is_binary_copy { &program } else { name }, file)
    }));

    let mut current_tree = FileTree::default();
    for (name, _) in &saved_files {
        // An unreadable file counts as changed.
        let _ = current_tree.add_path(folder, &folder.join(name));
    }
    current_tree.compute_keys(folder, "").await?;

    let changed_files = saved_files.into_iter().filter(|(name, file)| {
        !matches!(current_tree.entries.get(*name), Some(TreeEntry::File(current_file)) if current_file.hash() == file.hash())
    });
    Ok(changed_files.map(|(name, _)| name.clone()).collect())
}

/// Copies a stored folder from another project into the rerun's project. Otherwise, deleting the
/// other project would delete the rerun's files.
async fn copy_into_project(
    store: Store,
    id: &mut SourceId,
    tree: &FileTree,
    project_prefix: &str,
) -> Result<()> {
    if project_prefix.is_empty() || ["", project_prefix].contains(&prefix::split(&id.digest).0) {
        return Ok(());
    }

    let store = store.for_project(project_prefix);
    let temp_dir = temporary_folder()?;
    let copy_dir = temp_dir.path().join("source");
    tree.restore(&store, &copy_dir, false).await?;
    *id = save_source(&store, &copy_dir, FileTree::scan_folder(&copy_dir)?, |_| (), &mut |_| ())
        .await?;
    Ok(())
}

fn temporary_folder() -> Result<tempfile::TempDir> {
    tempfile::tempdir()
        .map_err(|error| RequestError::internal("cannot create a temporary folder", error))
}

/// Stores the snapshot again, adding symlinks to the data and other files in `folder`, and copies
/// of those that changed after `cutoff`.
async fn save_with_links(
    store: &Store,
    mut code: FileTree,
    folder: &Path,
    cutoff: SystemTime,
) -> Result<SourceId> {
    let ancestors = code.entries.keys().flat_map(|name| Path::new(name).ancestors().skip(1));
    let folders: BTreeSet<String> = ancestors.map(|path| path.to_string_lossy().into()).collect();
    code.entries.extend(
        folders.iter().filter(|it| !it.is_empty()).map(|it| (it.clone(), TreeEntry::Folder)),
    );

    let temp_dir = temporary_folder()?;
    let copy_dir = temp_dir.path().join("source");
    code.restore(store, &copy_dir, false).await?;

    let store_folder = store.folder().and_then(|path| path.canonicalize().ok());
    let user_folder = UserFolder { root: folder, cutoff, store_folder };
    let newer_files = user_folder
        .link_older_files(&copy_dir)
        .map_err(|error| RequestError::internal("cannot create a link", error))?;
    check_copy_size(&newer_files, user_folder.total_bytes(&newer_files))?;
    user_folder
        .copy_files(&newer_files, &copy_dir)
        .map_err(|error| RequestError::internal("cannot copy the folder's newer files", error))?;

    let tree = FileTree::scan_folder(&copy_dir)?;
    Ok(save_source(store, &copy_dir, tree, |_| (), &mut |_| ()).await?)
}

fn check_copy_size(newer_files: &[PathBuf], bytes: u64) -> Result<()> {
    if bytes <= MAX_COPIED_BYTES && newer_files.len() <= MAX_COPIED_FILES {
        return Ok(());
    }
    let names = Vec::from_iter(newer_files.iter().map(|path| path.display().to_string()));
    let message = format!(
        "the rerun needs its own copy of the files that changed since the original run ({}), but \
         they have {}; expected at most {} in {MAX_COPIED_FILES} files",
        format_file_list(&names),
        format_bytes(bytes),
        format_bytes(MAX_COPIED_BYTES)
    );
    Err(RequestError::usage(message)
        .with_hint("move them out of the folder; a run can read large inputs through --data"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_large_a_copy_is_refused_with_its_files() {
        let files = [PathBuf::from("out/weights.pt")];
        assert!(check_copy_size(&files, MAX_COPIED_BYTES).is_ok());
        let error = check_copy_size(&files, MAX_COPIED_BYTES + 1).expect_err("too large");
        assert!(error.message.contains("out/weights.pt"), "{error:?}");
        assert!(error.hint.is_some_and(|hint| hint.contains("--data")));
    }
}
