//! Whose objects an address names.

use api::records::DEFAULT_PROJECT;
use api::spec::buckets::{bucket_and_key, bucket_uri, object_path};

use super::{Denied, project_of};
use crate::kinds::pipeline::{KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineRun};
use crate::kinds::team::places::{self, below};
use crate::kinds::team::{Bucket, OWN_BUCKET, Project, removed, store};
use crate::kinds::{Kind, RecordOf, team};
use crate::records::{Belongs, Records};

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
    // Each project that has had the name may have a part in it.
    if parts.first() == Some(&"cache") {
        return String::new();
    }
    let owner = project_of(records, KIND_PIPELINE, pipeline).unwrap_or_default();
    let is_mixed = matches!(parts, [] | ["runs"])
        && records
            .list(KIND_PIPELINE_RUN, "")
            .any(|(key, _)| run(&key.id).is_some_and(|it| it != owner));
    if is_mixed { String::new() } else { owner }
}

/// Says why nobody in `project` may use an address, if there is more to say than a missing role.
pub(super) fn explain(records: &Records, uri: &str, project: &str, mut denied: Denied) -> Denied {
    if let Some(refusal) = places::refusal(records, uri) {
        return Denied::because(refusal);
    }
    if let Some((bucket, _)) = bucket_and_key(uri)
        && team::is_strict(records)
        && bucket != OWN_BUCKET
        && below(&store(records), &bucket_uri(bucket)).is_none()
        && records.get_live(Bucket::NAME, bucket).is_none()
    {
        denied.message += &format!(
            "; no project has this bucket, until an administrator runs `cluster project set {project} --bucket BUCKET`"
        );
    }
    denied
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
    // Beside a store in S3, `cohort` is a bucket of the server, and in AWS it may be a stranger's.
    let is_beside = store.starts_with("s3://") && below(&store, &bucket_uri(bucket)).is_none();
    let is_unclaimed = || records.get_live(Bucket::NAME, bucket).is_none();
    let files = match below(uri, &store) {
        Some(inside) => inside.strip_prefix("files/"),
        None if below(&store, &bucket_uri(bucket)).is_some_and(may_be_store) => None,
        None if bucket == OWN_BUCKET && is_beside && team::is_strict(records) && is_unclaimed() => {
            None
        }
        None if bucket == OWN_BUCKET => Some(key),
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
        Some(Some(rest)) => {
            let project = rest.split_once('/').map_or("", |(project, _)| project);
            // Only in the store are the files of a removed project set aside.
            let is_outside = store.starts_with("s3://") && below(uri, &store).is_none();
            let is_left = is_outside && removed::read(records, Project::NAME, project).is_some();
            if is_left { String::new() } else { project.to_owned() }
        }
        Some(None) => DEFAULT_PROJECT.to_owned(),
        None => String::new(),
    }
}
