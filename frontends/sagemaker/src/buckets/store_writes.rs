//! Validates callers' uploads and writes them to the store. Workers read them with the cluster's
//! permissions, so nothing is trusted: a hash in a key is recomputed, a tree (a folder's file list)
//! may only reference content stored next to it, and a model's files are immutable.

use api::spec::prefix;
use axum::body::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use gate::AuthorizedRequest;
use store::buckets::is_valid_path;
use store::objects::ContentStream;
use store::{FileTree, Store, StoreError, TreeEntry};

use super::layout::{is_hash, model_projects};

/// Enough to list about 300,000 files.
const MAX_TREE_BYTES: usize = 64 << 20;

fn rejection(key: &str, reason: &str) -> StoreError {
    StoreError::InvalidAddress(format!("`{key}` cannot be stored: {reason}"))
}

/// Returns the folder of the caller's project's upload receipts for `week`. A receipt is an empty
/// object that records that the project uploaded some content under a key with no project prefix.
pub(super) fn upload_receipts_folder(week: &str, authorization: &AuthorizedRequest) -> String {
    format!("source/{week}/sent/{}", authorization.permissions().project())
}

/// Validates and writes an object at a key that the caller may write. `bytes` is its size, if
/// known.
pub(super) async fn verify_and_store(
    store: &Store,
    authorization: &AuthorizedRequest,
    key: &str,
    bytes: Option<u64>,
    mut content: ContentStream,
) -> Result<(), StoreError> {
    let (folder, name) = key.rsplit_once('/').unwrap_or_default();
    let (parent, folder_name) = folder.rsplit_once('/').unwrap_or_default();
    // Source code is stored under `source/<week>/`. For any other key, `week` is `None`.
    let week = parent.strip_prefix("source/");
    let mut tree = None;
    let (project_prefix, expected_hash) = prefix::split(name.trim_end_matches(".json"));

    if matches!(folder_name, "content" | "folders") {
        content = verify_hash(key, expected_hash, content);
    }

    // These keys hold trees.
    if folder_name == "folders" || name.starts_with("files-") {
        let json = read_tree_bytes(key, content).await?;
        let parsed_tree: FileTree =
            serde_json::from_slice(&json).map_err(|it| rejection(key, &it.to_string()))?;
        let content_prefix = match week {
            Some(_) if project_prefix.is_empty() => format!("{parent}/content/"),
            Some(_) => format!("{parent}/{project_prefix}/content/"),
            None => format!("{folder}/content/"),
        };
        validate_tree(&parsed_tree, &content_prefix)
            .map_err(|path| rejection(key, &format!("its entry for `{path:.80}` is invalid")))?;
        tree = Some(parsed_tree);
        content = stream::iter([Ok(json)]).boxed();
    }

    let Some(week) = week else {
        if !belongs_to_model(authorization, key)? {
            return store.put_stream(key, bytes, content).await;
        }

        // Accept identical content, because the same model can be imported twice.
        let matches_existing = match tree {
            Some(tree) => {
                FileTree::read(store, key).await?.content_digest() == tree.content_digest()
            }
            None => {
                let existing_object = store.open_object(key).await?;
                hash_content(content).await?
                    == hash_content(existing_object.read(0..existing_object.bytes)).await?
            }
        };
        return matches_existing
            .then_some(())
            .ok_or_else(|| rejection(key, "a model has another file there"));
    };

    match store.size(key).await {
        Err(error) if error.is_not_found() => store.put_stream(key, bytes, content).await?,
        Err(error) => return Err(error),
        // The object exists, but the caller must still prove that it has the content.
        Ok(_) => content.try_for_each(|_| std::future::ready(Ok(()))).await?,
    }

    match folder_name {
        // A `/` in `week` means that a project prefix follows it, so no receipt is needed.
        "content" if !week.contains('/') => {
            store
                .put(
                    &format!("{}/{name}", upload_receipts_folder(week, authorization)),
                    Bytes::new(),
                )
                .await
        }
        _ => Ok(()),
    }
}

fn belongs_to_model(authorization: &AuthorizedRequest, key: &str) -> Result<bool, StoreError> {
    let records = authorization.records();
    let has_model = !model_projects(&records, key).is_empty();
    records
        .check_archive_reads()
        .map(|()| has_model)
        .map_err(|_| rejection(key, "the archive is being loaded; try again"))
}

async fn hash_content(mut content: ContentStream) -> Result<blake3::Hash, StoreError> {
    let mut hasher = blake3::Hasher::new();
    while let Some(bytes) = content.try_next().await? {
        hasher.update(&bytes);
    }
    Ok(hasher.finalize())
}

async fn read_tree_bytes(key: &str, mut content: ContentStream) -> Result<Bytes, StoreError> {
    let mut buffer = Vec::new();
    while let Some(bytes) = content.try_next().await? {
        buffer.extend_from_slice(&bytes);
        if buffer.len() > MAX_TREE_BYTES {
            return Err(rejection(key, "the list of files has more than 64 MiB: send fewer"));
        }
    }
    Ok(buffer.into())
}

/// Wraps `content` so that the stream ends with an error unless it has the `expected` hash.
fn verify_hash(key: &str, expected: &str, content: ContentStream) -> ContentStream {
    let state = (content, Box::new(blake3::Hasher::new()), expected.to_owned(), key.to_owned());
    let verified_stream =
        stream::try_unfold(state, |(mut content, mut hasher, expected, key)| async move {
            match content.try_next().await? {
                Some(bytes) => {
                    hasher.update(&bytes);
                    Ok(Some((bytes, (content, hasher, expected, key))))
                }
                None if hasher.finalize().to_hex().as_str() == expected => Ok(None),
                None => Err(rejection(&key, "its content has another hash")),
            }
        });
    verified_stream.boxed()
}

/// Checks that the tree only references content under `content_prefix` and that restoring it writes
/// nothing outside its root. The error is the first offending path.
fn validate_tree<'a>(tree: &'a FileTree, content_prefix: &str) -> Result<(), &'a str> {
    for (path, entry) in &tree.entries {
        let mut ancestors =
            path.match_indices('/').filter_map(|(index, _)| tree.entries.get(&path[..index]));
        let is_safe = match entry {
            TreeEntry::File(file) => {
                file.key.strip_prefix(content_prefix).is_some_and(is_hash) && file.mode <= 0o777
            }
            TreeEntry::Link { .. } | TreeEntry::Folder => true,
        };
        if !is_safe || !is_valid_path(path) || ancestors.any(|entry| *entry != TreeEntry::Folder) {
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
    fn tree_cannot_reference_outside_content_or_paths() {
        let file = |folder: &str, mode: u32| {
            let key = format!("{folder}/{}", "0".repeat(64));
            json!({ "is": "file", "key": key, "bytes": 1, "modified_ns": 1, "mode": mode })
        };
        let valid_file = file("s/content", 0o755);
        let link = json!({ "is": "link", "target": "/etc" });

        for (tree, expected) in [
            (
                json!({ "a": { "is": "folder" }, "a/b": valid_file, "c": link, "cd/e": valid_file }),
                Ok(()),
            ),
            (json!({ "a": file("jobs/other/files/content", 0o644) }), Err("a")),
            (json!({ "a": file("s/content", 0o4755) }), Err("a")),
            (json!({ "a": link, "a/b/c": link }), Err("a/b/c")),
            (json!({ "a/": link }), Err("a/")),
            (json!({ "../a": valid_file }), Err("../a")),
        ] {
            let tree: FileTree = serde_json::from_value(tree).expect("a tree");
            assert_eq!(validate_tree(&tree, "s/content/"), expected);
        }
    }
}
