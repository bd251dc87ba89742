//! All files below a folder, in an order that is the same on every machine. Every entry is returned
//! or listed in the findings.

use std::path::{Path, PathBuf};

use crate::error::DataError;
use crate::files::limits::{FILES_MAX, FOLDER_DEPTH_MAX};
use crate::files::source::Source;
use crate::findings::Findings;

/// The files below the folder, folders and files in order of names. Links are followed.
pub(crate) fn walk(
    source: &Source<'_>,
    findings: &mut Findings,
) -> Result<Vec<PathBuf>, DataError> {
    let mut files = Vec::new();
    below(source, source.path, 0, findings, &mut files)?;
    Ok(files)
}

fn below(
    source: &Source<'_>,
    folder: &Path,
    depth: usize,
    findings: &mut Findings,
    files: &mut Vec<PathBuf>,
) -> Result<(), DataError> {
    let here = source.at(folder);
    if depth > FOLDER_DEPTH_MAX {
        return Err(here.malformed(format!("lies more than {FOLDER_DEPTH_MAX} folders deep")));
    }
    for path in here.entries()? {
        if files.len() == FILES_MAX {
            return Err(source.malformed(format!("holds more than {FILES_MAX} files")));
        }
        if is_hidden(&path) {
            findings.not_data("hidden", source.name_of(&path));
            continue;
        }
        let Ok(kind) = std::fs::metadata(&path) else {
            findings.unusable_file("a broken link", source.name_of(&path));
            continue;
        };
        if kind.is_file() {
            files.push(path);
        } else if kind.is_dir() && !contains_itself(&path, folder) {
            below(source, &path, depth + 1, findings, files)?;
        } else {
            findings.not_data("not a file", source.name_of(&path));
        }
    }
    Ok(())
}

/// Whether file managers, version control or notebooks left it behind, such as `.DS_Store`, `.git`
/// or `__MACOSX`.
pub(crate) fn is_hidden(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default();
    name.as_encoded_bytes().starts_with(b".") || name == "__MACOSX"
}

/// Whether a folder is a link to one that it lies in: following it would never end.
fn contains_itself(path: &Path, parent: &Path) -> bool {
    let is_link = std::fs::symlink_metadata(path).is_ok_and(|kind| kind.is_symlink());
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

        let source = Source::channel("train", &root);
        let mut findings = Findings::new(&source);
        let files = walk(&source, &mut findings).expect("walks");
        let names: Vec<String> = files.iter().map(|path| source.name_of(path)).collect();
        // Folders and files are sorted together.
        assert_eq!(
            names,
            ["a.rs", "b/a.rs", "b/z.rs", "b-c/y.rs", "b.rs", "c.txt", "d.txt", "f/1.txt"]
        );
        let error = findings.check(&source, 8, false).expect_err("a broken link");
        assert!(error.to_string().contains("`e.txt`: a broken link"), "{error}");
        let report = findings.of_text(1, 1);
        let passed: Vec<&str> =
            report.left_out.iter().flat_map(|l| &l.names).map(|n| &**n).collect();
        assert_eq!(passed, [".git", "b/loop", "`e.txt`: a broken link"]);
    }
}
