//! Which keys of the store a caller without the cluster's token may read and write. All others are not offered.
//!
//! Sources and imported models have the [`prefix`] of their project. Clients of earlier releases send them without one, which
//! only strict roles refuse.

use api::caller::Role;
use api::records::KIND_MODEL;
use api::spec::prefix;
use api::tracking::KIND_LOGGED_MODEL;
use coordinator_core::Records;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::rights::{Action, Rights, project_of_outputs, stored};
use gate::{Pass, Refused};
use store::buckets::is_path;

const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// Says with which key the store is encrypted. Callers get everything decrypted, so for them there is none.
const MARK: &str = "encryption.json";
/// The digits of a hash, and the fewest that nobody guesses.
const HASH_DIGITS: usize = 64;
const NONCE_DIGITS: usize = 16;

/// Counted from the Unix epoch.
pub(super) fn this_week() -> u64 {
    api::now_ms() / WEEK_MS
}

pub(super) fn is_hash(text: &str) -> bool {
    text.len() == HASH_DIGITS && is_secret(text)
}

fn is_secret(text: &str) -> bool {
    text.len() >= NONCE_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// The prefix in a key that the command line writes, which may be empty. `None`: it writes no such key. The folders of the
/// leader's imports have names that can be guessed.
fn written_prefix(key: &str, this_week: u64) -> Option<&str> {
    // The garbage collection would never come to a later week.
    let is_week = |week: &str| week.parse().is_ok_and(|week: u64| week <= this_week + 1);
    match Vec::from_iter(key.split('/'))[..] {
        ["source", week, "content", name] => (is_week(week) && is_hash(name)).then_some(""),
        ["source", week, own, "content", name] => {
            (is_week(week) && is_secret(own) && is_hash(name)).then_some(own)
        }
        ["source", week, "folders", name] => {
            let (own, hash) = prefix::split(name.strip_suffix(".json")?);
            (is_week(week) && is_hash(hash)).then_some(own)
        }
        ["imported", folder, _, ..] => {
            let is_new = is_path(key) && folder.rsplit('-').next().is_some_and(is_secret);
            is_new.then_some(prefix::split(folder).0)
        }
        _ => None,
    }
}

/// Whether objects without a prefix are closed to all but their projects.
pub(super) fn is_strict(rights: &Rights) -> bool {
    rights.are_roles_on && rights.are_roles_strict
}

/// Asks for a role in the project with this prefix.
async fn allow_prefixed(pass: &Pass, key: &str, role: Role, found: &str) -> Result<(), Refused> {
    let rule = |rights: &Rights, records: &Records| -> Result<(), Refused> {
        let project = stored::project_of_prefix(records, found).unwrap_or_default();
        Ok(rights.allow(records, Action::In(role, &project))?)
    };
    pass.decide(key, rule).await
}

/// Decides about a source folder or a list of packages. To others it seems to be missing.
async fn allow_stored(
    pass: &Pass,
    key: &str,
    has: impl Fn(&Records, &dyn Fn(&str) -> bool) -> bool,
) -> Result<(), Refused> {
    let rule = |rights: &Rights, records: &Records| -> Result<(), Refused> {
        rights.allow(records, Action::Enter)?;
        let is_own = has(records, &|project| rights.has(Role::Viewer, project));
        is_own.then_some(()).ok_or_else(|| Refused::missing("object", key))
    };
    pass.decide(key, rule).await
}

async fn allow_writing(pass: &Pass, key: &str, found: &str) -> Result<(), Refused> {
    if !found.is_empty() {
        return allow_prefixed(pass, key, Role::Member, found).await;
    }
    pass.allow_changes().await?;
    let has_nonce = key.split('/').nth(1).is_some_and(|folder| folder.contains('-'));
    match has_nonce || !is_strict(pass.rights()) {
        true => Ok(()),
        false => Err(pass.refuse(
            key,
            "these files would belong to no project: choose one with --project, and use this release of `cluster`",
        )),
    }
}

/// Decides about an operation. `key`: the prefix, if it lists.
pub(super) async fn allow(pass: &Pass, operation: &str, key: &str) -> Result<(), Refused> {
    let parts = Vec::from_iter(key.strip_suffix('/').unwrap_or(key).split('/'));
    let written = written_prefix(key, this_week());
    match (operation, &parts[..]) {
        ("GetObject" | "HeadObject", [MARK]) => Err(Refused::missing("object", MARK)),
        // `stored.rs` decides about this content.
        ("ListObjectsV2", ["source", _, "content"])
        | ("GetObject" | "HeadObject", ["source", _, "content", _]) => pass.allow(Action::Enter).await,
        ("ListObjectsV2", ["source", _, own, "content"])
        | ("GetObject" | "HeadObject", ["source", _, own, "content", _]) => {
            allow_prefixed(pass, key, Role::Viewer, own).await
        }
        ("GetObject" | "HeadObject", ["source", _, "folders", name]) => {
            let digest = name.trim_end_matches(".json");
            allow_stored(pass, key, |records, sees| stored::has_source(records, digest, sees)).await
        }
        ("GetObject" | "HeadObject", ["packages", name]) => {
            let digest = name.trim_end_matches(".txt");
            allow_stored(pass, key, |records, sees| stored::has_packages(records, digest, "", sees)).await
        }
        (
            "GetObject" | "HeadObject" | "ListObjectsV2",
            ["imported" | "jobs" | "logged-models" | "pipelines", _, ..],
        ) => pass.decide(key, |rights, records| allow_folder(rights, records, &parts)).await,
        (
            "PutObject" | "CreateMultipartUpload" | "UploadPart" | "CompleteMultipartUpload" | "AbortMultipartUpload",
            _,
        ) if written.is_some() => allow_writing(pass, key, written.unwrap_or_default()).await,
        _ => Err(pass.refuse(
            key,
            "this needs the store itself: run it on a host of the cluster, with --config cluster.toml",
        )),
    }
}

/// Decides about reading all keys that begin with `prefix`.
pub(super) fn allow_prefix(
    rights: &Rights,
    records: &Records,
    prefix: &str,
) -> Result<(), Refused> {
    // `jobs/a` is also the beginning of `jobs/ab`.
    let folder = prefix.rsplit_once('/').map_or("", |(folder, _)| folder);
    allow_folder(rights, records, &Vec::from_iter(folder.split('/')))
}

/// Decides about reading an object, or all below a folder.
fn allow_folder(rights: &Rights, records: &Records, parts: &[&str]) -> Result<(), Refused> {
    let key = parts.join("/");
    let project;
    let action = match parts {
        _ if !is_path(&key) => Action::Administer,
        ["jobs", id, ..] => Action::Workload(Role::Viewer, id),
        ["logged-models", id, ..] => Action::Record(Role::Viewer, KIND_LOGGED_MODEL, id),
        ["pipelines", name, rest @ ..] => {
            project = project_of_outputs(records, name, rest);
            Action::In(Role::Viewer, &project)
        }
        _ => Action::Administer,
    };
    let Err(denied) = rights.allow(records, action) else { return Ok(()) };
    // Models outlive their jobs.
    let has_model =
        is_path(&key) && holders(records, &key).iter().any(|it| rights.has(Role::Viewer, it));
    has_model.then_some(()).ok_or_else(|| denied.into())
}

/// The projects of the models whose folder is this key, or contains it.
pub(super) fn holders(records: &Records, key: &str) -> Vec<String> {
    let all = records.list(KIND_MODEL, "");
    let all =
        all.filter_map(|(_, found)| serde_json::from_slice::<RecordOf<Model>>(&found.json).ok());
    let holds = |found: &RecordOf<Model>| {
        let folder = model::flat(found).fact.key;
        let rest = key.strip_prefix(folder.as_str()).filter(|_| !folder.is_empty());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    all.filter(holds).map(|found| found.project().to_owned()).collect()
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
            (MARK, false),
        ] {
            let full = key.replace("HASH", &"a".repeat(64)).replace("OWN", &"b".repeat(16));
            assert_eq!(written_prefix(&full, 9).is_some(), expected, "{key}");
            let has_prefix = written_prefix(&full, 9) == Some("b".repeat(16).as_str());
            assert_eq!(has_prefix, key.contains("OWN"), "{key}");
        }
    }
}
