//! Gives a rerun the code of its original.
//!
//! A folder that was sent along is in the store. A command that ran in its own folder runs there again, unless its code has
//! changed: then it runs in the copy that its worker has made, with links to everything else in the folder.

use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::Path;

use api::ExitClass;
use api::config::StoreSection;
use api::provenance::Git;
use api::records::JobStatus;
use api::spec::command::{CommandSpec, SourceId};
use api::spec::prefix;
use client::ClusterClient;
use store::{Entry, Store, StoreError, Tree, save_source};

use crate::error::{Error, Result};

/// So many changed files are named.
const NAMED_MAX: usize = 3;

/// The source of a rerun.
#[derive(Debug, Default)]
pub struct Restored {
    /// What the user should know.
    pub warnings: Vec<String>,
    /// Whether it runs in a copy with links to the user's folder.
    pub has_links: bool,
}

/// Changes the source of a command if that is necessary. `original`: an id. `git`: that of the original, which becomes that
/// of the rerun. `is_here`: whether the workers run on this machine.
pub async fn restore(
    client: &ClusterClient,
    spec: &mut CommandSpec,
    original: &str,
    status: &JobStatus,
    git: &mut Option<Box<Git>>,
    is_here: bool,
    section: &StoreSection,
) -> Result<Restored> {
    let gone = |what: &str| {
        let text = format!("cannot repeat `{original}`: {what}");
        Error::new(ExitClass::NotFound, text).with_hint("submit it again from its source")
    };
    let read = async |id: &SourceId, what: &str| {
        let store = Store::open(section, &section.uri)?;
        match Tree::of_source(&store, id).await {
            Err(StoreError::NotFound { .. }) => {
                Err(gone(&format!("the store no longer has {what}")))
            }
            tree => Ok((store, tree?)),
        }
    };
    let own = client.store_prefix().await?;
    if let Some(id) = &mut spec.checkpoints {
        let (store, tree) = read(id, "the checkpoints with which it began").await?;
        make_own(store, id, &tree, &own).await?;
    }
    if let Some(id) = &mut spec.source {
        let (store, copy) = read(id, "the copy of its folder").await?;
        make_own(store, id, &copy, &own).await?;
        // The original may be a rerun itself.
        let is_linked = |folder: &&Path| {
            copy.entries.iter().any(|(name, entry)| {
                matches!(entry, Entry::Link { target } if Path::new(target) == folder.join(name))
            })
        };
        let Some(folder) = spec.folder.as_deref().filter(is_linked) else {
            return Ok(Restored::default());
        };
        let warnings = Vec::from_iter(check_others(&copy, folder, original, git).await);
        return Ok(Restored { warnings, has_links: true });
    }
    // In its folder it finds the commit of today.
    let mut former = git.take();
    let Some(folder) = spec.folder.clone() else { return Ok(Restored::default()) };
    let place = folder.display();
    let Some(id) = &status.provenance.code else {
        return match folder.is_dir() || !is_here {
            true => {
                let text = format!(
                    "`{original}` has no copy of its code, so `{place}` is used as it is now"
                );
                Ok(Restored { warnings: vec![text], has_links: false })
            }
            false => Err(gone(&format!("its folder `{place}` is gone, and there is no copy"))),
        };
    };
    let (store, code) = read(id, "the copy of its code").await?;
    let changed = changed(&code, &folder).await?;
    let others = check_others(&code, &folder, original, &mut former).await;
    if changed.is_empty() {
        return Ok(Restored { warnings: Vec::from_iter(others), has_links: false });
    }
    for word in &mut spec.argv {
        // An absolute path would lead to the changed file.
        let inside = Path::new(word).strip_prefix(&folder).ok().and_then(Path::to_str);
        if let Some(name) = inside.filter(|name| code.entries.contains_key(*name)) {
            *word = format!("./{name}");
        }
    }
    spec.source = Some(with_links(&store.for_project(&own), code, &folder).await?);
    *git = former;
    let (names, has_links) = (some_of(&changed), folder.is_dir());
    let text = match has_links {
        true => {
            format!("the code in `{place}` has changed ({names}), so the copy of `{original}` runs")
        }
        false => format!(
            "there is no folder `{place}`, so the copy of its code runs without its other files"
        ),
    };
    Ok(Restored { warnings: [text].into_iter().chain(others).collect(), has_links })
}

/// Says where the files of a rerun go that runs in a copy with links.
pub fn where_files_go(id: &str) -> String {
    format!(
        "`{id}` overwrites existing files of your folder through links. New files in its working folder only go to \
         `runs/{id}/source` in the worker's folder, such as `.cohort/worker-w1`, and are deleted later: copy them from there, \
         or write to CLUSTER_OUTPUT_DIR"
    )
}

fn some_of(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}

/// Names the changed files that git tracks and the copy lacks. The commit only stays clean if there is known to be none.
async fn check_others(
    code: &Tree,
    folder: &Path,
    original: &str,
    git: &mut Option<Box<Git>>,
) -> Option<String> {
    let git = git.as_mut()?;
    let Some(mut names) = store::git_changes(folder, git.commit.as_ref()?).await else {
        git.has_changes = git.has_changes.filter(|has_changes| *has_changes);
        return None;
    };
    names.retain(|name| !matches!(code.entries.get(name), Some(Entry::File(_))));
    names.first()?;
    git.has_changes = Some(true);
    let names = some_of(&names);
    Some(format!(
        "files without a copy differ from the commit of `{original}` ({names}), and are used as they are now"
    ))
}

/// The files of the copy that the folder no longer has with the same content.
async fn changed(code: &Tree, folder: &Path) -> Result<Vec<String>> {
    let mut now = Tree::default();
    for (name, _) in code.files() {
        // What cannot be read counts as changed.
        let _ = now.add(folder, &folder.join(name));
    }
    now.identify(folder, "").await?;
    let changed = code.files().filter(|(name, file)| {
        !matches!(now.entries.get(*name), Some(Entry::File(found)) if found.hash() == file.hash())
    });
    Ok(changed.map(|(name, _)| name.clone()).collect())
}

/// Copies a folder of another project, because it is deleted with that project. `own`: the prefix of the rerun's.
async fn make_own(store: Store, id: &mut SourceId, tree: &Tree, own: &str) -> Result<()> {
    if own.is_empty() || ["", own].contains(&prefix::split(&id.digest).0) {
        return Ok(());
    }
    let (store, temporary) = (store.for_project(own), temporary_folder()?);
    let copy = temporary.path().join("source");
    tree.restore(&store, &copy, false).await?;
    *id = save_source(&store, &copy, Tree::of_folder(&copy)?, |_| (), &mut |_| ()).await?;
    Ok(())
}

fn temporary_folder() -> Result<tempfile::TempDir> {
    tempfile::tempdir().map_err(|error| Error::internal("cannot create a temporary folder", error))
}

/// Stores the copy once more, with links to the data and the other files of the folder.
async fn with_links(store: &Store, mut code: Tree, folder: &Path) -> Result<SourceId> {
    let above = code.entries.keys().flat_map(|name| Path::new(name).ancestors().skip(1));
    let folders: BTreeSet<String> = above.map(|path| path.to_string_lossy().into()).collect();
    code.entries
        .extend(folders.iter().filter(|it| !it.is_empty()).map(|it| (it.clone(), Entry::Folder)));
    let temporary = temporary_folder()?;
    let copy = temporary.path().join("source");
    code.restore(store, &copy, false).await?;
    for inside in &folders {
        for entry in folder.join(inside).read_dir().into_iter().flatten().flatten() {
            let link = copy.join(inside).join(entry.file_name());
            if !link.exists() && entry.file_name() != "__pycache__" {
                symlink(entry.path(), &link)
                    .map_err(|error| Error::internal("cannot create a link", error))?;
            }
        }
    }
    Ok(save_source(store, &copy, Tree::of_folder(&copy)?, |_| (), &mut |_| ()).await?)
}
