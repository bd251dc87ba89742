//! Writes what a caller sends to the store. Workers read it with the cluster's rights, so nothing is
//! believed: a hash in a key is computed again, a tree may name only content beside it, and a model's files never change.

use api::spec::prefix;
use axum::body::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use gate::Pass;
use store::buckets::is_path;
use store::objects::Content;
use store::{Entry, Store, StoreError, Tree};

use super::layout::{holders, is_hash};

/// The list of about 300,000 files.
const TREE_BYTES_MAX: usize = 64 << 20;

fn wrong(key: &str, problem: &str) -> StoreError {
    StoreError::Address(format!("`{key}` cannot be stored: {problem}"))
}

/// The folder that says which content without a prefix a project has sent in a week.
pub(super) fn sent(week: &str, pass: &Pass) -> String {
    format!("source/{week}/sent/{}", pass.rights().project())
}

/// Writes an object at a key that callers may write. `bytes`: its size, if that is known.
pub(super) async fn receive(
    store: &Store,
    pass: &Pass,
    key: &str,
    bytes: Option<u64>,
    mut content: Content,
) -> Result<(), StoreError> {
    let (folder, name) = key.rsplit_once('/').unwrap_or_default();
    let (above, kind) = folder.rsplit_once('/').unwrap_or_default();
    let (week, mut tree) = (above.strip_prefix("source/"), None);
    let (own, named) = prefix::split(name.trim_end_matches(".json"));
    if matches!(kind, "content" | "folders") {
        content = verified(key, named, content);
    }
    if kind == "folders" || name.starts_with("files-") {
        let json = whole(key, content).await?;
        let parsed: Tree =
            serde_json::from_slice(&json).map_err(|it| wrong(key, &it.to_string()))?;
        let beside = match week {
            Some(_) if own.is_empty() => format!("{above}/content/"),
            Some(_) => format!("{above}/{own}/content/"),
            None => format!("{folder}/content/"),
        };
        check(&parsed, &beside)
            .map_err(|path| wrong(key, &format!("it cannot list `{path:.80}` in this way")))?;
        (tree, content) = (Some(parsed), stream::iter([Ok(json)]).boxed());
    }
    let Some(week) = week else {
        if !is_held(pass, key)? {
            return store.put_stream(key, bytes, content).await;
        }
        // The same model can be imported twice.
        let is_same = match tree {
            Some(tree) => Tree::read(store, key).await?.content_digest() == tree.content_digest(),
            None => {
                let stored = store.open_object(key).await?;
                hash(content).await? == hash(stored.read(0..stored.bytes)).await?
            }
        };
        return is_same.then_some(()).ok_or_else(|| wrong(key, "a model has another file there"));
    };
    match store.size(key).await {
        Err(error) if error.is_not_found() => store.put_stream(key, bytes, content).await?,
        Err(error) => return Err(error),
        // The caller has still to show that it has the content.
        Ok(_) => content.try_for_each(|_| std::future::ready(Ok(()))).await?,
    }
    match kind {
        "content" if !week.contains('/') => {
            store.put(&format!("{}/{name}", sent(week, pass)), Bytes::new()).await
        }
        _ => Ok(()),
    }
}

fn is_held(pass: &Pass, key: &str) -> Result<bool, StoreError> {
    let records = pass.records();
    let is_held = !holders(&records, key).is_empty();
    records
        .sound()
        .map(|()| is_held)
        .map_err(|_| wrong(key, "the archive is being loaded; try again"))
}

async fn hash(mut content: Content) -> Result<blake3::Hash, StoreError> {
    let mut hasher = blake3::Hasher::new();
    while let Some(bytes) = content.try_next().await? {
        hasher.update(&bytes);
    }
    Ok(hasher.finalize())
}

async fn whole(key: &str, mut content: Content) -> Result<Bytes, StoreError> {
    let mut all = Vec::new();
    while let Some(bytes) = content.try_next().await? {
        all.extend_from_slice(&bytes);
        if all.len() > TREE_BYTES_MAX {
            return Err(wrong(key, "the list of files has more than 64 MiB: send fewer"));
        }
    }
    Ok(all.into())
}

/// The same content, which fails at its end unless it has this hash.
fn verified(key: &str, expected: &str, content: Content) -> Content {
    let state = (content, Box::new(blake3::Hasher::new()), expected.to_owned(), key.to_owned());
    let checked =
        stream::try_unfold(state, |(mut content, mut hasher, expected, key)| async move {
            match content.try_next().await? {
                Some(bytes) => {
                    hasher.update(&bytes);
                    Ok(Some((bytes, (content, hasher, expected, key))))
                }
                None if hasher.finalize().to_hex().as_str() == expected => Ok(None),
                None => Err(wrong(&key, "its content has another hash")),
            }
        });
    checked.boxed()
}

/// The error is the first path at which restoring a tree would read or write anything else than its own.
fn check<'a>(tree: &'a Tree, content: &str) -> Result<(), &'a str> {
    for (path, entry) in &tree.entries {
        let mut above = path.match_indices('/').filter_map(|(at, _)| tree.entries.get(&path[..at]));
        let is_own = match entry {
            Entry::File(file) => {
                file.key.strip_prefix(content).is_some_and(is_hash) && file.mode <= 0o777
            }
            Entry::Link { .. } | Entry::Folder => true,
        };
        if !is_own || !is_path(path) || above.any(|entry| *entry != Entry::Folder) {
            return Err(path);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_tree_names_only_its_own_content_and_places() {
        let file = |folder: &str, mode: u32| {
            let key = format!("{folder}/{}", "0".repeat(64));
            json!({ "is": "file", "key": key, "bytes": 1, "modified_ns": 1, "mode": mode })
        };
        let (own, link) = (file("s/content", 0o755), json!({ "is": "link", "target": "/etc" }));
        for (tree, expected) in [
            (json!({ "a": { "is": "folder" }, "a/b": own, "c": link, "cd/e": own }), Ok(())),
            (json!({ "a": file("jobs/other/files/content", 0o644) }), Err("a")),
            (json!({ "a": file("s/content", 0o4755) }), Err("a")),
            (json!({ "a": link, "a/b/c": link }), Err("a/b/c")),
            (json!({ "a/": link }), Err("a/")),
            (json!({ "../a": own }), Err("../a")),
        ] {
            let tree: Tree = serde_json::from_value(tree).expect("a tree");
            assert_eq!(check(&tree, "s/content/"), expected);
        }
    }
}
