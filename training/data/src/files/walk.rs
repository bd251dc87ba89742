//! Lists files recursively, in the same order on every machine. Every entry is either returned or
//! recorded as skipped.

use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::limits::{MAX_FILES, MAX_FOLDER_DEPTH};
use crate::files::source::DataSource;
use crate::findings::ChannelFindings;

/// Lists the files under `source` in name order, following symlinks.
pub(crate) fn walk_files(
    source: &DataSource<'_>,
    findings: &mut ChannelFindings,
) -> Result<Vec<PathBuf>, DataError> {
    let mut files = Vec::new();
    collect_files(source, source.path, 0, findings, &mut files)?;
    Ok(files)
}

fn collect_files(
    source: &DataSource<'_>,
    folder: &Path,
    depth: usize,
    findings: &mut ChannelFindings,
    files: &mut Vec<PathBuf>,
) -> Result<(), DataError> {
    let folder_source = source.with_path(folder);
    if depth > MAX_FOLDER_DEPTH {
        return Err(
            folder_source.malformed(format!("is nested more than {MAX_FOLDER_DEPTH} folders deep"))
        );
    }

    for path in folder_source.entries()? {
        if files.len() == MAX_FILES {
            return Err(source.malformed(format!("contains more than {MAX_FILES} files")));
        }
        if is_hidden(&path) {
            findings.record_skipped_file("hidden", source.relative_name(&path));
            continue;
        }

        let Ok(metadata) = std::fs::metadata(&path) else {
            findings.record_unusable_file("a broken link", source.relative_name(&path));
            continue;
        };
        if metadata.is_file() {
            files.push(path);
        } else if metadata.is_dir() && !is_symlink_cycle(&path, folder) {
            collect_files(source, &path, depth + 1, findings, files)?;
        } else {
            findings.record_skipped_file("not a file", source.relative_name(&path));
        }
    }
    Ok(())
}

/// Returns whether `path` is clutter from a file manager, version control or a notebook, such as
/// `.DS_Store`, `.git` or `__MACOSX`.
pub(crate) fn is_hidden(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b".") || name == "__MACOSX"
}

/// Returns whether `path` is a symlink to one of its own ancestors, which would make the walk
/// endless.
fn is_symlink_cycle(path: &Path, parent: &Path) -> bool {
    let is_link = std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_symlink());
    is_link
        && match (path.canonicalize(), parent.canonicalize()) {
            (Ok(target), Ok(parent)) => parent.starts_with(target),
            _ => true,
        }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_sorted_by_name_and_all_others_are_reported() {
        let folder = tempfile::tempdir().expect("a folder");
        let root = folder.path().join("data");
        for path in ["b/z.rs", "b/a.rs", "a.rs", "b.rs", "c.txt", ".git/x.rs", "b-c/y.rs"] {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().expect("in the folder")).expect("creates");
            std::fs::write(path, "x").expect("writes");
        }

        let link = std::os::unix::fs::symlink::<&Path, PathBuf>;
        link(&root, root.join("b/loop")).expect("links");
        link(Path::new("c.txt"), root.join("d.txt")).expect("links");
        link(Path::new("nowhere"), root.join("e.txt")).expect("links");
        std::fs::create_dir(folder.path().join("other")).expect("creates");
        std::fs::write(folder.path().join("other/1.txt"), "x").expect("writes");
        link(&folder.path().join("other"), root.join("f")).expect("links");

        let source = DataSource::channel("train", &root);
        let mut findings = ChannelFindings::new(&source);
        let files = walk_files(&source, &mut findings).expect("walks");
        let names: Vec<String> = files.iter().map(|path| source.relative_name(path)).collect();
        // Folders and files are sorted together.
        assert_eq!(
            names,
            ["a.rs", "b/a.rs", "b/z.rs", "b-c/y.rs", "b.rs", "c.txt", "d.txt", "f/1.txt"]
        );

        let error = findings.check_skipped(&source, 8, false).expect_err("a broken link");
        assert!(error.to_string().contains("`e.txt`: a broken link"), "{error}");

        let report = findings.into_text_report(1, 1);
        let skipped_names: Vec<&str> =
            report.left_out.iter().flat_map(|l| &l.names).map(|n| &**n).collect();
        assert_eq!(skipped_names, [".git", "b/loop", "`e.txt`: a broken link"]);
    }
}
