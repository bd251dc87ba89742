//! Replaces the links in a tree by what they lead to, for places that cannot store links, such as S3.

use super::tree::{Entry, Tree};

/// Links on the way to one file, as in Linux.
const LINKS_MAX: usize = 40;
/// Entries that links may add. A few links to folders can multiply them without end.
const ADDED_MAX: usize = 1_000_000;

impl Tree {
    /// The same tree with a copy of its target in place of each link. Also returns the links that are left out: those
    /// whose target is not in the tree, or contains the link itself.
    pub fn without_links(&self) -> (Self, Vec<String>) {
        let (mut plain, mut left_out) = (Self::default(), Vec::new());
        // The new path, the path in this tree, and the links that have led there.
        let mut todo: Vec<(String, &str, Vec<&str>)> =
            self.entries.keys().map(|path| (path.clone(), path.as_str(), Vec::new())).collect();
        let mut room = ADDED_MAX;
        while let Some((path, real, mut through)) = todo.pop() {
            through.push(real);
            let found = self.resolve(real).and_then(|target| self.entries.get_key_value(&target));
            let is_loop = |target: &str| through.iter().any(|link| is_in(link, target));
            let Some((target, entry)) = found.filter(|(target, _)| !is_loop(target)) else {
                left_out.push(path);
                continue;
            };
            if target != real {
                let inside = self.entries.range(format!("{target}/")..format!("{target}0"));
                let Some(left) = room.checked_sub(inside.clone().take(room + 1).count()) else {
                    left_out.push(path);
                    continue;
                };
                room = left;
                let moved = |inner: &str| format!("{path}{}", &inner[target.len()..]);
                todo.extend(inside.map(|(inner, _)| (moved(inner), &**inner, through.clone())));
            }
            plain.entries.insert(path, entry.clone());
        }
        (plain, left_out)
    }

    /// The path that remains when all links in `path` are followed. `None` if they leave the tree, or never end.
    pub fn resolve(&self, path: &str) -> Option<String> {
        let (mut done, mut links) = (Vec::new(), 0);
        let mut todo: Vec<&str> = path.rsplit('/').collect();
        while let Some(part) = todo.pop() {
            match part {
                "" | "." => continue,
                ".." => _ = done.pop()?,
                name => done.push(name),
            }
            if let Some(Entry::Link { target }) = self.entries.get(&done.join("/")) {
                links += 1;
                if target.starts_with('/') || links > LINKS_MAX {
                    return None;
                }
                done.pop();
                todo.extend(target.rsplit('/'));
            }
        }
        Some(done.join("/"))
    }
}

fn is_in(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoredFile;

    /// "a=1 b/ c>a": a file with its content, a folder, and a link.
    fn tree(text: &str) -> Tree {
        let entry = |word: &str| match (word.split_once('='), word.split_once('>')) {
            (Some((path, key)), _) => {
                let file = StoredFile { key: key.into(), bytes: 1, modified_ns: 1, mode: 0 };
                (path.to_owned(), Entry::File(file))
            }
            (_, Some((path, target))) => (path.to_owned(), Entry::Link { target: target.into() }),
            _ => (word.trim_end_matches('/').to_owned(), Entry::Folder),
        };
        Tree { entries: text.split_whitespace().map(entry).collect() }
    }

    #[test]
    fn links_become_what_they_lead_to() {
        for (given, expected, left_out) in [
            ("a=1 b>a c>./b", "a=1 b=1 c=1", ""),
            ("a=1 d/ d/x=2 d/y>../a e>d/", "a=1 d/ d/x=2 d/y=1 e/ e/x=2 e/y=1", ""),
            ("d/ d/x=2 d.z=3 e>d f>e/x", "d/ d/x=2 d.z=3 e/ e/x=2 f=2", ""),
            ("a=1 gone>b out>../a root>/a self>self top>.", "a=1", "gone out root self top"),
            ("a/ a/b>../b b/ b/a>../a", "a/ a/b/ b/ b/a/", "a/b/a b/a/b"),
        ] {
            let (plain, mut left) = tree(given).without_links();
            left.sort();
            assert_eq!((plain, left.join(" ")), (tree(expected), left_out.to_owned()), "{given}");
        }
    }
}
