//! Replaces the symlinks in a file tree with their targets, for destinations such as S3 that cannot
//! store links.

use super::tree::{FileTree, TreeEntry};

/// Maximum symlinks followed for one path, as in Linux.
const MAX_SYMLINK_DEPTH: usize = 40;
/// Maximum entries added by expanding links. A few links to folders can otherwise multiply entries
/// without bound.
const MAX_ADDED_ENTRIES: usize = 1_000_000;

impl FileTree {
    /// Returns the tree with each symlink replaced by a copy of its target, and the links that were
    /// skipped because their target is outside the tree or contains the link itself.
    pub fn dereference_links(&self) -> (Self, Vec<String>) {
        let mut flat_tree = Self::default();
        let mut skipped_links = Vec::new();
        // Each item is the new path, the path in this tree, and the links followed to get there.
        let mut pending: Vec<(String, &str, Vec<&str>)> =
            self.entries.keys().map(|path| (path.clone(), path.as_str(), Vec::new())).collect();
        let mut entry_budget = MAX_ADDED_ENTRIES;

        while let Some((path, source_path, mut link_chain)) = pending.pop() {
            link_chain.push(source_path);
            let target_entry =
                self.resolve(source_path).and_then(|target| self.entries.get_key_value(&target));
            let is_loop = |target: &str| link_chain.iter().any(|link| is_inside(link, target));
            let Some((target, entry)) = target_entry.filter(|(target, _)| !is_loop(target)) else {
                skipped_links.push(path);
                continue;
            };

            if target != source_path {
                // `0` follows `/` in ASCII, so this range holds exactly the paths under `target/`.
                let children = self.entries.range(format!("{target}/")..format!("{target}0"));
                let Some(remaining_budget) =
                    entry_budget.checked_sub(children.clone().take(entry_budget + 1).count())
                else {
                    skipped_links.push(path);
                    continue;
                };
                entry_budget = remaining_budget;
                let rebase = |child: &str| format!("{path}{}", &child[target.len()..]);
                pending.extend(
                    children.map(|(child, _)| (rebase(child), &**child, link_chain.clone())),
                );
            }
            flat_tree.entries.insert(path, entry.clone());
        }

        (flat_tree, skipped_links)
    }

    /// Resolves all symlinks in `path`. Returns `None` if they leave the tree or form a cycle.
    pub fn resolve(&self, path: &str) -> Option<String> {
        let mut resolved_parts = Vec::new();
        let mut links_followed = 0;
        let mut pending: Vec<&str> = path.rsplit('/').collect();
        while let Some(part) = pending.pop() {
            match part {
                "" | "." => continue,
                ".." => _ = resolved_parts.pop()?,
                name => resolved_parts.push(name),
            }

            if let Some(TreeEntry::Link { target }) = self.entries.get(&resolved_parts.join("/")) {
                links_followed += 1;
                if target.starts_with('/') || links_followed > MAX_SYMLINK_DEPTH {
                    return None;
                }
                resolved_parts.pop();
                pending.extend(target.rsplit('/'));
            }
        }
        Some(resolved_parts.join("/"))
    }
}

fn is_inside(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoredFile;

    /// Parses a tree, where "a=1" is a file and its content, "b/" a folder, and "c>a" a symlink.
    fn parse_tree(text: &str) -> FileTree {
        let entry = |word: &str| match (word.split_once('='), word.split_once('>')) {
            (Some((path, key)), _) => {
                let file = StoredFile { key: key.into(), bytes: 1, modified_ns: 1, mode: 0 };
                (path.to_owned(), TreeEntry::File(file))
            }
            (_, Some((path, target))) => {
                (path.to_owned(), TreeEntry::Link { target: target.into() })
            }
            _ => (word.trim_end_matches('/').to_owned(), TreeEntry::Folder),
        };
        FileTree { entries: text.split_whitespace().map(entry).collect() }
    }

    #[test]
    fn links_are_replaced_by_their_targets() {
        for (input, expected, skipped_links) in [
            ("a=1 b>a c>./b", "a=1 b=1 c=1", ""),
            ("a=1 d/ d/x=2 d/y>../a e>d/", "a=1 d/ d/x=2 d/y=1 e/ e/x=2 e/y=1", ""),
            ("d/ d/x=2 d.z=3 e>d f>e/x", "d/ d/x=2 d.z=3 e/ e/x=2 f=2", ""),
            ("a=1 gone>b out>../a root>/a self>self top>.", "a=1", "gone out root self top"),
            ("a/ a/b>../b b/ b/a>../a", "a/ a/b/ b/ b/a/", "a/b/a b/a/b"),
        ] {
            let (flat_tree, mut actual_skipped) = parse_tree(input).dereference_links();
            actual_skipped.sort();
            assert_eq!(
                (flat_tree, actual_skipped.join(" ")),
                (parse_tree(expected), skipped_links.to_owned()),
                "{input}"
            );
        }
    }
}
