//! Applies `.dockerignore` to a build context. Unlike in `.gitignore`, every pattern is anchored at
//! the root, and `!` also works inside an ignored folder.

use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use store::FileTree;

use crate::error::{ErrorContext, Result};

/// The patterns in file order, each with a flag that is `true` for a `!` exception.
#[derive(Clone)]
pub(super) struct IgnoreRules(Vec<(Gitignore, bool)>);

impl IgnoreRules {
    pub(super) fn load(folder: &Path, dockerfile: &Path) -> Result<Self> {
        let dockerfile_specific = PathBuf::from(format!("{}.dockerignore", dockerfile.display()));
        let candidates =
            [dockerfile_specific, folder.join(".dockerignore"), folder.join(".containerignore")];
        let Some(file) = candidates.iter().find(|file| file.exists()) else {
            return Ok(Self(Vec::new()));
        };

        let error_context = format!("cannot read `{}`", file.display());
        let text = std::fs::read_to_string(file).or_usage(error_context.clone())?;
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|it| !it.starts_with('#'));
        let rules = lines.map(str::trim).filter(|line| !line.is_empty()).map(|line| {
            let pattern = compile_pattern(line.trim_start_matches('!').trim());
            Ok((pattern.or_usage(format!("{error_context}: `{line}`"))?, line.starts_with('!')))
        });
        Ok(Self(rules.collect::<Result<_>>()?))
    }

    pub(super) fn is_ignored(&self, path: &str) -> bool {
        let last_match = self.0.iter().rfind(|(glob, _)| matches(glob, Path::new(path)));
        last_match.is_some_and(|(_, is_exception)| !is_exception)
    }

    /// Returns whether `path` and everything below it are certain to be ignored.
    pub(super) fn ignores_subtree(&self, root: &Path, path: &Path) -> bool {
        let path = path.strip_prefix(root).unwrap_or(path);
        // Consider only the patterns after the last exception, since an exception could re-include
        // something below `path`.
        self.0
            .iter()
            .rev()
            .take_while(|(_, is_exception)| !is_exception)
            .any(|(glob, _)| matches(glob, path))
    }

    /// Removes the ignored entries from `tree`, but keeps the parent folders of exceptions.
    pub(super) fn remove_from(&self, tree: &mut FileTree) {
        let included_paths = tree.entries.keys().filter(|path| !self.is_ignored(path));
        let retained_paths =
            included_paths.flat_map(|path| Path::new(path).ancestors()).map(Path::to_owned);
        let retained_paths = std::collections::BTreeSet::from_iter(retained_paths);
        tree.entries.retain(|path, _| retained_paths.contains(Path::new(path)));
    }
}

fn compile_pattern(line: &str) -> std::result::Result<Gitignore, ignore::Error> {
    let parts = line.split('/').filter(|part| !matches!(*part, "" | "."));
    // Translate to Git's syntax, where `**.log` would match only in one folder and braces would
    // list alternatives.
    let parts = parts.map(|it| if it == "**" { it.into() } else { it.replace("**", "**/*") });
    let line = Vec::from_iter(parts).join("/").replace('{', "[{]").replace('}', "[}]");
    GitignoreBuilder::new(".").add_line(None, &format!("/{line}"))?.build()
}

fn matches(pattern: &Gitignore, path: &Path) -> bool {
    pattern.matched_path_or_any_parents(path, false).is_ignore()
}
