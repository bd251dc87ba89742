//! Defines which store keys a caller without the cluster token may read and write. All other keys
//! are inaccessible.
//!
//! The keys of source snapshots and imported models contain their project's [`prefix`]. Older
//! clients upload them without a prefix. Such uploads are rejected only in strict roles mode, which
//! isolates projects from each other. Source snapshots are grouped by week, for garbage collection.

use api::caller::Role;
use api::records::KIND_MODEL;
use api::spec::prefix;
use api::tracking::KIND_LOGGED_MODEL;
use coordinator_core::Records;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::permissions::{
    AccessRequest, Permissions, project_of_outputs, stored_sources,
};
use gate::{AccessError, AuthorizedRequest};
use store::buckets::is_valid_path;

const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// Identifies the store's encryption key. Callers receive decrypted data, so this object is hidden
/// from them.
const ENCRYPTION_MARKER: &str = "encryption.json";
/// The number of hex digits in a hash.
const HASH_DIGITS: usize = 64;
/// The fewest hex digits that count as unguessable.
const NONCE_DIGITS: usize = 16;

/// Returns the current week, counted from the Unix epoch.
pub(super) fn this_week() -> u64 {
    api::now_ms() / WEEK_MS
}

pub(super) fn is_hash(text: &str) -> bool {
    text.len() == HASH_DIGITS && is_unguessable(text)
}

fn is_unguessable(text: &str) -> bool {
    text.len() >= NONCE_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the project prefix (possibly empty) of a key that the CLI writes, or `None` for any
/// other key. An import's folder name must be unguessable. The leader's own imports have
/// predictable names, so callers cannot write to them.
fn writable_key_prefix(key: &str, this_week: u64) -> Option<&str> {
    // Allow at most next week, because files under a far-future week would escape garbage
    // collection.
    let is_valid_week = |week: &str| week.parse().is_ok_and(|week: u64| week <= this_week + 1);

    match Vec::from_iter(key.split('/'))[..] {
        ["source", week, "content", name] => (is_valid_week(week) && is_hash(name)).then_some(""),
        ["source", week, project_prefix, "content", name] => {
            (is_valid_week(week) && is_unguessable(project_prefix) && is_hash(name))
                .then_some(project_prefix)
        }
        ["source", week, "folders", name] => {
            let (project_prefix, hash) = prefix::split(name.strip_suffix(".json")?);
            (is_valid_week(week) && is_hash(hash)).then_some(project_prefix)
        }
        ["imported", folder, _, ..] => {
            let is_new =
                is_valid_path(key) && folder.rsplit('-').next().is_some_and(is_unguessable);
            is_new.then_some(prefix::split(folder).0)
        }
        _ => None,
    }
}

/// Returns whether objects without a prefix are restricted to their own projects.
pub(super) fn is_strict(permissions: &Permissions) -> bool {
    permissions.are_roles_on && permissions.are_roles_strict
}

/// Requires `role` in the project that has `project_prefix`.
async fn require_role_for_prefix(
    authorization: &AuthorizedRequest,
    key: &str,
    role: Role,
    project_prefix: &str,
) -> Result<(), AccessError> {
    let rule = |permissions: &Permissions, records: &Records| -> Result<(), AccessError> {
        let project =
            stored_sources::project_of_prefix(records, project_prefix).unwrap_or_default();
        Ok(permissions.authorize(records, AccessRequest::InProject(role, &project))?)
    };
    authorization.authorize_with(key, rule).await
}

/// Authorizes reading a source folder or package list. Unless a project visible to the caller
/// references it, it appears to be missing.
async fn authorize_if_referenced(
    authorization: &AuthorizedRequest,
    key: &str,
    is_referenced: impl Fn(&Records, &dyn Fn(&str) -> bool) -> bool,
) -> Result<(), AccessError> {
    let rule = |permissions: &Permissions, records: &Records| -> Result<(), AccessError> {
        permissions.authorize(records, AccessRequest::AnyUser)?;
        let is_visible =
            is_referenced(records, &|project| permissions.has_role(Role::Viewer, project));
        is_visible.then_some(()).ok_or_else(|| AccessError::not_found("object", key))
    };
    authorization.authorize_with(key, rule).await
}

async fn authorize_write(
    authorization: &AuthorizedRequest,
    key: &str,
    project_prefix: &str,
) -> Result<(), AccessError> {
    if !project_prefix.is_empty() {
        return require_role_for_prefix(authorization, key, Role::Member, project_prefix).await;
    }

    authorization.require_write_access().await?;
    let has_nonce = key.split('/').nth(1).is_some_and(|folder| folder.contains('-'));
    match has_nonce || !is_strict(authorization.permissions()) {
        true => Ok(()),
        false => Err(authorization.reject(
            key,
            "these files would belong to no project: choose one with --project, and use this release of `cluster`",
        )),
    }
}

/// Authorizes an operation on the store. For a listing, `key` is the prefix.
pub(super) async fn authorize(
    authorization: &AuthorizedRequest,
    operation: &str,
    key: &str,
) -> Result<(), AccessError> {
    let parts = Vec::from_iter(key.strip_suffix('/').unwrap_or(key).split('/'));
    let write_prefix = writable_key_prefix(key, this_week());

    match (operation, &parts[..]) {
        ("GetObject" | "HeadObject", [ENCRYPTION_MARKER]) => Err(AccessError::not_found("object", ENCRYPTION_MARKER)),
        // The store bucket's handler checks access to this content.
        ("ListObjectsV2", ["source", _, "content"])
        | ("GetObject" | "HeadObject", ["source", _, "content", _]) => authorization.authorize(AccessRequest::AnyUser).await,
        ("ListObjectsV2", ["source", _, project_prefix, "content"])
        | ("GetObject" | "HeadObject", ["source", _, project_prefix, "content", _]) => {
            require_role_for_prefix(authorization, key, Role::Viewer, project_prefix).await
        }
        ("GetObject" | "HeadObject", ["source", _, "folders", name]) => {
            let digest = name.trim_end_matches(".json");
            authorize_if_referenced(authorization, key, |records, can_view| stored_sources::can_read_source(records, digest, can_view)).await
        }
        ("GetObject" | "HeadObject", ["packages", name]) => {
            let digest = name.trim_end_matches(".txt");
            authorize_if_referenced(authorization, key, |records, can_view| stored_sources::can_read_packages(records, digest, "", can_view)).await
        }
        (
            "GetObject" | "HeadObject" | "ListObjectsV2",
            ["imported" | "jobs" | "logged-models" | "pipelines", _, ..],
        ) => authorization.authorize_with(key, |permissions, records| authorize_folder_read(permissions, records, &parts)).await,
        (
            "PutObject" | "CreateMultipartUpload" | "UploadPart" | "CompleteMultipartUpload" | "AbortMultipartUpload",
            _,
        ) if write_prefix.is_some() => authorize_write(authorization, key, write_prefix.unwrap_or_default()).await,
        _ => Err(authorization.reject(
            key,
            "this needs direct access to the store: run it on a cluster host, with --config cluster.toml",
        )),
    }
}

/// Authorizes reading all keys that start with `prefix`.
pub(super) fn authorize_prefix_read(
    permissions: &Permissions,
    records: &Records,
    prefix: &str,
) -> Result<(), AccessError> {
    // Check the enclosing folder, because the prefix `jobs/a` also matches `jobs/ab`.
    let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
    authorize_folder_read(permissions, records, &Vec::from_iter(folder.split('/')))
}

/// Authorizes reading an object, or everything under a folder.
fn authorize_folder_read(
    permissions: &Permissions,
    records: &Records,
    parts: &[&str],
) -> Result<(), AccessError> {
    let key = parts.join("/");
    let project;
    let action = match parts {
        _ if !is_valid_path(&key) => AccessRequest::Administer,
        ["jobs", id, ..] => AccessRequest::Workload(Role::Viewer, id),
        ["logged-models", id, ..] => AccessRequest::Record(Role::Viewer, KIND_LOGGED_MODEL, id),
        ["pipelines", name, rest @ ..] => {
            project = project_of_outputs(records, name, rest);
            AccessRequest::InProject(Role::Viewer, &project)
        }
        _ => AccessRequest::Administer,
    };
    let Err(denial) = permissions.authorize(records, action) else { return Ok(()) };

    // A model outlives the job whose folder holds its files, so also allow anyone who may view the
    // model.
    let has_model = is_valid_path(&key)
        && model_projects(records, &key).iter().any(|it| permissions.has_role(Role::Viewer, it));
    has_model.then_some(()).ok_or_else(|| denial.into())
}

/// Returns the projects of the models whose folder equals or contains `key`.
pub(super) fn model_projects(records: &Records, key: &str) -> Vec<String> {
    let models = records.list(KIND_MODEL, "");
    let models = models
        .filter_map(|(_, record)| serde_json::from_slice::<RecordOf<Model>>(&record.json).ok());
    let contains_key = |record: &RecordOf<Model>| {
        let folder = model::to_flat_record(record).fact.key;
        let rest = key.strip_prefix(folder.as_str()).filter(|_| !folder.is_empty());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };

    models.filter(contains_key).map(|record| record.project().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sources_and_new_models_can_be_written() {
        for (key, expected) in [
            ("source/9/content/HASH", true),
            ("source/10/folders/HASH.json", true),
            ("source/9/OWN/content/HASH", true),
            ("source/9/folders/OWNHASH.json", true),
            ("imported/OWNHASH/model.json", true),
            ("source/9/sent/content/HASH", false),
            ("source/11/content/HASH", false),
            ("source/9/content/train.py", false),
            ("source/9/sent/vision/HASH", false),
            ("imported/HASH/model.json", true),
            ("imported/both-17-0123456789abcdef/1/model.json", true),
            ("imported/digits-1-1798000000000/model.json", false),
            ("imported/HASH/../../jobs/a/model/g1/model.json", false),
            ("imported/HASH", false),
            ("jobs/a/model/g1/model.json", false),
            ("audit/a/b", false),
            (ENCRYPTION_MARKER, false),
        ] {
            let full_key = key.replace("HASH", &"a".repeat(64)).replace("OWN", &"b".repeat(16));
            assert_eq!(writable_key_prefix(&full_key, 9).is_some(), expected, "{key}");
            let has_prefix = writable_key_prefix(&full_key, 9) == Some("b".repeat(16).as_str());
            assert_eq!(has_prefix, key.contains("OWN"), "{key}");
        }
    }
}
