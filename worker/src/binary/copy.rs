//! Keeps the binary that a command was submitted with.
//!
//! The stored code has the copy in [`BINARY_COPY_DIR`]. It runs on hosts that lack the original.
//!
//! All ranks of a `cohort-burn` program must have the same build, so its copy also runs if the
//! original differs. In the user's folder, such a program has another copy at `.../BUILD_ID/NAME`,
//! which [`BINARY_COPY_VARIABLE`] names.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use api::spec::command::{BINARY_COPY_DIR, BINARY_COPY_VARIABLE, CommandSpec};
use regex::bytes::Regex;
use store::{FileTree, Store, StoreError, StoredFile, save_source};

use super::header::is_binary;

/// Matches the prefix of `cohort-burn`'s log lines. The brackets keep it from matching itself.
const BURN_MARKER_PATTERN: &str = "cohort[-]burn: ";
const SEARCH_CHUNK_BYTES: u64 = 1 << 20;

/// Returns whether a binary trains with the `cohort-burn` crate, even if it has no symbols.
pub fn is_burn_program(binary: &Path) -> bool {
    let Ok(marker) = Regex::new(BURN_MARKER_PATTERN) else { return false };
    let Ok(file) = File::open(binary) else { return false };

    let mut chunk: Vec<u8> = Vec::new();
    while (&file).take(SEARCH_CHUNK_BYTES).read_to_end(&mut chunk).is_ok_and(|bytes| bytes > 0) {
        if marker.is_match(&chunk) {
            return true;
        }

        // The marker may span two chunks.
        let overlap_start = chunk.len().saturating_sub(BURN_MARKER_PATTERN.len());
        chunk.drain(..overlap_start);
    }
    false
}

/// Identifies a build by its size and modification time, which all copies preserve.
pub fn binary_build_id(binary: &Path) -> Option<String> {
    let file = StoredFile::from_metadata(&binary.metadata().ok()?);
    Some(format!("{}-{}", file.bytes, file.modified_ns))
}

/// Uploads a binary, and lists it in `code`, which is to be saved in the same store.
///
/// # Errors
/// Fails on a store error, or if the binary cannot be read.
pub async fn add_binary_to_code(
    store: &Store,
    binary: &Path,
    code: &mut FileTree,
) -> Result<(), StoreError> {
    let folder = binary.parent().unwrap_or(binary);
    let mut tree = FileTree::default();
    tree.add_path(folder, binary)?;
    let id = save_source(store, folder, tree, |_| (), &mut |_| ()).await?;

    for (name, entry) in FileTree::load_source(store, &id).await?.entries {
        code.entries.insert(format!("{BINARY_COPY_DIR}/{name}"), entry);
    }
    Ok(())
}

/// Returns the program to execute in the current folder: `program` itself, or the command's copy.
pub(crate) fn select_program(program: String) -> String {
    let Some((_, name)) = program.rsplit_once('/') else { return program };
    let original = Path::new(&program);

    let stored_copy = Path::new(BINARY_COPY_DIR).join(name);
    if stored_copy.is_file() {
        if binary_build_id(original) == binary_build_id(&stored_copy) {
            return program;
        }
        if original.exists() {
            if !is_burn_program(&stored_copy) {
                return program;
            }
            eprintln!("cluster: this host has another build of {program}; the submitted one runs");
        }
        return stored_copy.display().to_string();
    }

    let local_copy = PathBuf::from(std::env::var_os(BINARY_COPY_VARIABLE).unwrap_or_default());
    if !local_copy.ends_with(name) || is_same_build(original, &local_copy) {
        return program;
    }
    if !local_copy.is_file() {
        eprintln!(
            "cluster: warning: {program} has changed since `cluster run`, and its copy is not available here"
        );
        return program;
    }

    eprintln!(
        "cluster: {program} has changed, so its copy runs; `cluster run --resume` continues with a new build"
    );
    local_copy.display().to_string()
}

/// Compares by the copy's path, so the copy does not have to be readable.
fn is_same_build(binary: &Path, local_copy: &Path) -> bool {
    binary_build_id(binary).zip(local_copy.parent()).is_some_and(|(id, dir)| dir.ends_with(id))
}

/// The binary of a command that runs in the user's folder.
#[derive(Debug)]
pub(crate) struct LocalBinary {
    original: PathBuf,
    copy: PathBuf,
    /// The worker must not read a file outside this folder on the user's behalf.
    allowed_folder: PathBuf,
}

impl LocalBinary {
    pub(crate) fn from_spec(spec: &CommandSpec, folder: &Path, has_roles: bool) -> Option<Self> {
        Some(Self {
            original: folder.join(spec.argv.first()?),
            copy: PathBuf::from(spec.shell.get(BINARY_COPY_VARIABLE)?),
            allowed_folder: if has_roles { folder.to_owned() } else { PathBuf::from("/") },
        })
    }

    /// Returns a file with the build that was submitted.
    pub(crate) fn find_submitted_build(&self) -> Option<PathBuf> {
        let allowed_folder = self.allowed_folder.canonicalize().ok()?;
        let mut paths = [&self.copy, &self.original].into_iter().flat_map(|it| it.canonicalize());
        paths.find(|path| {
            path.starts_with(&allowed_folder) && is_same_build(path, &self.copy) && is_binary(path)
        })
    }

    pub(crate) fn is_rebuilt(&self) -> bool {
        !is_same_build(&self.original, &self.copy)
    }
}
