//! Applies `.dockerignore` to a build context. Unlike in `.gitignore`, every pattern is anchored at
//! the root, and `!` also works inside an ignored folder.

use std::path::{Path, PathBuf};

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use store::Tree;

use crate::error::{Context, Result};

/// The patterns in file order, each with a flag that is `true` for a `!` exception.
#[derive(Clone)]
pub(super) struct Ignored(Vec<(Gitignore, bool)>);

impl Ignored {
    pub(super) fn of(folder: &Path, dockerfile: &Path) -> Result<Self> {
        let own = PathBuf::from(format!("{}.dockerignore", dockerfile.display()));
        let files = [own, folder.join(".dockerignore"), folder.join(".containerignore")];
        let Some(file) = files.iter().find(|file| file.exists()) else {
            return Ok(Self(Vec::new()));
        };

        let about = format!("cannot read `{}`", file.display());
        let text = std::fs::read_to_string(file).or_usage(about.clone())?;
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|it| !it.starts_with('#'));
        let rules = lines.map(str::trim).filter(|line| !line.is_empty()).map(|line| {
            let pattern = pattern(line.trim_start_matches('!').trim());
            Ok((pattern.or_usage(format!("{about}: `{line}`"))?, line.starts_with('!')))
        });
        Ok(Self(rules.collect::<Result<_>>()?))
    }

    fn has(&self, path: &str) -> bool {
        let last_match = self.0.iter().rfind(|(glob, _)| matches(glob, Path::new(path)));
        last_match.is_some_and(|(_, is_exception)| !is_exception)
    }

    /// Returns whether `path` and everything below it are certain to be ignored.
    pub(super) fn has_all(&self, root: &Path, path: &Path) -> bool {
        let path = path.strip_prefix(root).unwrap_or(path);
        self.0
            .iter()
            .rev()
            .take_while(|(_, is_exception)| !is_exception)
            .any(|(glob, _)| matches(glob, path))
    }

    /// Removes the ignored entries from `tree`, but keeps the parent folders of exceptions.
    pub(super) fn remove_from(&self, tree: &mut Tree) {
        let kept = tree.entries.keys().filter(|path| !self.has(path));
        let needed = kept.flat_map(|path| Path::new(path).ancestors()).map(Path::to_owned);
        let needed = std::collections::BTreeSet::from_iter(needed);
        tree.entries.retain(|path, _| needed.contains(Path::new(path)));
    }
}

fn pattern(line: &str) -> std::result::Result<Gitignore, ignore::Error> {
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
