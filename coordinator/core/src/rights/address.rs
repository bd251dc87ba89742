//! Whose objects an address names.

use api::spec::buckets::{bucket_and_key, bucket_uri, object_path};
use api::records::DEFAULT_PROJECT;

use super::project_of;
use crate::kinds::pipeline::{KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineRun};
use crate::kinds::team::places::{self, below};
use crate::kinds::team::{Bucket, OWN_BUCKET, Roles};
use crate::kinds::{Kind, RecordOf, team};
use crate::records::{Belongs, Records};

/// The address of the store; empty: not known, because roles were never on.
pub(super) fn store(records: &Records) -> String {
    team::read::<Roles>(records, Roles::ID).map(|found| found.status).unwrap_or_default()
}

/// The project of what the store has below `pipelines/PIPELINE/`, at a key with these further parts. Runs outlive their
/// pipeline, and another project may have taken its name. Empty: nobody's, or of several projects.
pub fn project_of_outputs(records: &Records, pipeline: &str, parts: &[&str]) -> String {
    let run = |id: &str| {
        let (_, run) = records.read::<RecordOf<PipelineRun>>(KIND_PIPELINE_RUN, id).ok()??;
        (run.spec.pipeline.as_str() == pipeline).then(|| run.project().to_owned())
    };
    if let ["runs", id, ..] = parts
        && let Some(project) = run(id)
    {
        return project;
    }
    let owner = project_of(records, KIND_PIPELINE, pipeline).unwrap_or_default();
    let is_mixed = matches!(parts, [] | ["runs"])
        && records.list(KIND_PIPELINE_RUN, "").any(|(key, _)| run(&key.id).is_some_and(|it| it != owner));
    if is_mixed { String::new() } else { owner }
}

/// The project of all objects that begin with an address. Empty: they are the cluster's, or those of several projects.
pub fn project_of_address(records: &Records, uri: &str) -> String {
    let path = object_path(uri).unwrap_or_default();
    // The name of a bucket of Google or Azure is never plain, so it is nobody's until it is claimed.
    let (bucket, key) = bucket_and_key(uri).unwrap_or_default();
    if bucket.is_empty() || path.split('/').any(|part| matches!(part, "." | "..")) {
        return String::new();
    }
    if places::reached(records, uri).is_some() {
        return String::new();
    }
    let store = store(records);
    // It is a prefix of the keys of the store, or a reader drops its empty parts.
    let may_be_store = |prefix: &str| prefix.starts_with(key) || path.contains("//");
    let is_foreign =
        || store.starts_with("s3://") && records.get_live(Bucket::NAME, bucket).is_none();
    let files = match below(uri, &store) {
        Some(inside) => inside.strip_prefix("files/"),
        // Beside a store in S3 it is in no backup, and in AWS it is a stranger's.
        None if bucket == OWN_BUCKET && is_foreign() => {
            below(&store, &bucket_uri(bucket)).filter(|prefix| !may_be_store(prefix)).and(Some(key))
        }
        None if bucket == OWN_BUCKET => Some(key),
        None if below(&store, &bucket_uri(bucket)).is_some_and(may_be_store) => None,
        None => {
            let owner = records.get_live(Bucket::NAME, bucket).map(|it| Belongs::of(&it.json));
            return match owner {
                Some(owner) => owner.map(|it| it.project().to_owned()).unwrap_or_default(),
                None if team::is_open(records, bucket) => DEFAULT_PROJECT.to_owned(),
                None => String::new(),
            };
        }
    };
    // In a folder, `a//b` is `a/b`.
    let files = files.filter(|key| !key.starts_with('/') && !"projects/".starts_with(key));
    match files.map(|key| key.strip_prefix("projects/")) {
        Some(Some(rest)) => rest.split_once('/').map_or("", |(project, _)| project).to_owned(),
        Some(None) => DEFAULT_PROJECT.to_owned(),
        None => String::new(),
    }
}
