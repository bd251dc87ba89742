//! Which keys of the store a caller without the cluster's token may read and write. All others are not offered.
//!
//! Sources and lists of packages are shared by all projects, and named after their content. Whoever knows such a name may read
//! the object, and no listing tells the names of others.

use api::caller::Role;
use api::records::KIND_MODEL;
use api::tracking::KIND_LOGGED_MODEL;
use coordinator_core::Records;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::model::{self, Model};
use coordinator_core::rights::{Action, Rights, project_of_outputs};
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

/// Whether the command line writes such a key. The folders of the leader's imports have names that can be guessed.
fn is_writable(key: &str, this_week: u64) -> bool {
    // The garbage collection would never come to a later week.
    let is_week = |week: &str| week.parse().is_ok_and(|week: u64| week <= this_week + 1);
    match Vec::from_iter(key.split('/'))[..] {
        ["source", week, "content", name] => is_week(week) && is_hash(name),
        ["source", week, "folders", name] => {
            is_week(week) && name.strip_suffix(".json").is_some_and(is_hash)
        }
        ["imported", folder, _, ..] => {
            is_path(key) && folder.rsplit('-').next().is_some_and(is_secret)
        }
        _ => false,
    }
}

/// Decides about an operation. `key`: the prefix, if it lists.
pub(super) async fn allow(pass: &Pass, operation: &str, key: &str) -> Result<(), Refused> {
    let parts = Vec::from_iter(key.strip_suffix('/').unwrap_or(key).split('/'));
    match (operation, &parts[..]) {
        ("GetObject" | "HeadObject", [MARK]) => Err(Refused::missing("object", MARK)),
        ("ListObjectsV2", ["source", _, "content"])
        | ("GetObject" | "HeadObject", ["source", _, "content" | "folders", _] | ["packages", _]) => {
            pass.allow(Action::Enter).await
        }
        (
            "GetObject" | "HeadObject" | "ListObjectsV2",
            ["imported" | "jobs" | "logged-models" | "pipelines", _, ..],
        ) => pass.decide(key, |rights, records| allow_folder(rights, records, &parts)).await,
        (
            "PutObject" | "CreateMultipartUpload" | "UploadPart" | "CompleteMultipartUpload" | "AbortMultipartUpload",
            _,
        ) if is_writable(key, this_week()) => pass.allow_changes().await,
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
            assert_eq!(is_writable(&key.replace("HASH", &"a".repeat(64)), 9), expected, "{key}");
        }
    }
}
