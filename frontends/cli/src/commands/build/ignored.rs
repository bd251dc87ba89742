//! `.dockerignore`. Unlike in `.gitignore`, every pattern begins at the top, and `!` also works in an ignored folder.

use std::path::{Path, PathBuf};

use regex::Regex;
use store::Tree;

use crate::error::{Context, Result};

/// The patterns, and whether each is an exception.
#[derive(Clone)]
pub(super) struct Ignored(Vec<(Regex, bool)>);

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
            let pattern = Regex::new(&expression(line.trim_start_matches('!').trim()));
            Ok((pattern.or_usage(format!("{about}: `{line}`"))?, line.starts_with('!')))
        });
        Ok(Self(rules.collect::<Result<_>>()?))
    }

    fn has(&self, path: &str) -> bool {
        self.0.iter().rfind(|(pattern, _)| pattern.is_match(path)).is_some_and(|rule| !rule.1)
    }

    /// Whether nothing at or below this path is needed.
    pub(super) fn has_all(&self, root: &Path, path: &Path) -> bool {
        let path = path.strip_prefix(root).unwrap_or(path).to_string_lossy();
        self.0.iter().rev().take_while(|rule| !rule.1).any(|(pattern, _)| pattern.is_match(&path))
    }

    /// Keeps the folders above an exception.
    pub(super) fn remove_from(&self, tree: &mut Tree) {
        let kept = tree.entries.keys().filter(|path| !self.has(path));
        let needed = kept.flat_map(|path| Path::new(path).ancestors()).map(Path::to_owned);
        let needed = std::collections::BTreeSet::from_iter(needed);
        tree.entries.retain(|path, _| needed.contains(Path::new(path)));
    }
}

/// It matches what the pattern names, and all that is below.
fn expression(pattern: &str) -> String {
    let parts = pattern.split('/').filter(|part| !matches!(*part, "" | "."));
    let (pattern, mut all) = (Vec::from_iter(parts).join("/"), "(?s)^".to_owned());
    let (mut letters, mut is_class) = (pattern.chars().peekable(), false);
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => all += &regex::escape(&String::from_iter(letters.next())),
            '[' | ']' if is_class == (letter == ']') => {
                is_class = !is_class;
                all.push(letter);
            }
            '^' | '-' if is_class => all.push(letter),
            '*' if !is_class && letters.next_if_eq(&'*').is_some() => {
                all += if letters.next_if_eq(&'/').is_some() { "(.*/)?" } else { ".*" };
            }
            '*' if !is_class => all += "[^/]*",
            '?' if !is_class => all += "[^/]",
            _ => all += &regex::escape(&letter.to_string()),
        }
    }
    all + "(/|$)"
}
