//! Determines which project owns the objects at a URI.

use api::records::DEFAULT_PROJECT;
use api::spec::buckets::{bucket_and_key, bucket_uri, object_path};

use super::{AccessDenied, project_of};
use crate::kinds::pipeline::{KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineRun};
use crate::kinds::team::closed_locations::{self, relative_to};
use crate::kinds::team::{BUILT_IN_BUCKET, Bucket, Project, store_uri, tombstones};
use crate::kinds::{Kind, RecordOf, team};
use crate::records::{RecordOwner, Records};

/// Returns the project that owns the path `segments` under `pipelines/PIPELINE/`, or an empty
/// string if no single project does. This is not always the pipeline's project: runs outlive their
/// pipeline, and another project may have reused its name.
pub fn project_of_outputs(records: &Records, pipeline: &str, segments: &[&str]) -> String {
    let project_of_run = |id: &str| {
        let (_, run) = records.read::<RecordOf<PipelineRun>>(KIND_PIPELINE_RUN, id).ok()??;
        (run.spec.pipeline.as_str() == pipeline).then(|| run.project().to_owned())
    };
    if let ["runs", id, ..] = segments
        && let Some(project) = project_of_run(id)
    {
        return project;
    }

    // Every project that ever had this pipeline name may have entries in the cache.
    if segments.first() == Some(&"cache") {
        return String::new();
    }

    let owner = project_of(records, KIND_PIPELINE, pipeline).unwrap_or_default();
    let spans_projects = matches!(segments, [] | ["runs"])
        && records
            .list(KIND_PIPELINE_RUN, "")
            .any(|(key, _)| project_of_run(&key.id).is_some_and(|it| it != owner));
    if spans_projects { String::new() } else { owner }
}

/// Adds an explanation to a denial if no role in `project` would give access, because the location
/// is closed to all projects or the bucket has no owner.
pub(super) fn explain_denial(
    records: &Records,
    uri: &str,
    project: &str,
    mut denied: AccessDenied,
) -> AccessDenied {
    if let Some(reason) = closed_locations::overlap_error(records, uri) {
        return AccessDenied::forbidden(reason);
    }

    if let Some((bucket, _)) = bucket_and_key(uri)
        && team::is_strict(records)
        && bucket != BUILT_IN_BUCKET
        && relative_to(&store_uri(records), &bucket_uri(bucket)).is_none()
        && records.get_live(Bucket::NAME, bucket).is_none()
    {
        denied.message += &format!(
            "; no project owns this bucket until an administrator runs `cluster project set {project} --bucket BUCKET`"
        );
    }
    denied
}

/// Returns the project that owns all objects under a URI prefix. Empty if they belong to the
/// cluster or to several projects.
pub fn project_of_uri(records: &Records, uri: &str) -> String {
    let path = object_path(uri).unwrap_or_default();
    // Google and Azure bucket names are always qualified, so these buckets have no owner until
    // claimed.
    let (bucket, key) = bucket_and_key(uri).unwrap_or_default();
    if bucket.is_empty() || path.split('/').any(|part| matches!(part, "." | "..")) {
        return String::new();
    }
    if closed_locations::find_overlap(records, uri).is_some() {
        return String::new();
    }

    let store_uri = store_uri(records);
    // A URI outside the store's prefix can still reach the store's objects. Its key may be a prefix
    // of the store's, or it may contain `//`, which some readers collapse.
    let may_overlap_store = |prefix: &str| prefix.starts_with(key) || path.contains("//");
    // With an S3 store, the built-in bucket name `cohort` refers to a real bucket on that server,
    // which on AWS may belong to a third party.
    let is_other_s3_bucket =
        store_uri.starts_with("s3://") && relative_to(&store_uri, &bucket_uri(bucket)).is_none();
    let is_unclaimed = || records.get_live(Bucket::NAME, bucket).is_none();

    // The key within the users' file area: the store's `files/` folder or the built-in bucket.
    let files_key = match relative_to(uri, &store_uri) {
        Some(store_key) => store_key.strip_prefix("files/"),
        None if relative_to(&store_uri, &bucket_uri(bucket)).is_some_and(may_overlap_store) => None,
        None if bucket == BUILT_IN_BUCKET
            && is_other_s3_bucket
            && team::is_strict(records)
            && is_unclaimed() =>
        {
            None
        }
        None if bucket == BUILT_IN_BUCKET => Some(key),
        None => {
            let owner =
                records.get_live(Bucket::NAME, bucket).map(|it| RecordOwner::from_json(&it.json));
            return match owner {
                Some(owner) => owner.map(|it| it.project().to_owned()).unwrap_or_default(),
                None if team::is_open_to_default_project(records, bucket) => {
                    DEFAULT_PROJECT.to_owned()
                }
                None => String::new(),
            };
        }
    };

    // Exclude keys that could reach several projects: a prefix of `projects/`, or a key with a
    // leading slash, because a file system treats `a//b` as `a/b`.
    let files_key = files_key.filter(|key| !key.starts_with('/') && !"projects/".starts_with(key));
    match files_key.map(|key| key.strip_prefix("projects/")) {
        Some(Some(rest)) => {
            let project = rest.split_once('/').map_or("", |(project, _)| project);
            // A removed project's files are moved away only if they are inside the store. Files
            // outside it remain, and must not pass to a new project with the same name.
            let is_outside_store =
                store_uri.starts_with("s3://") && relative_to(uri, &store_uri).is_none();
            let is_from_removed_project =
                is_outside_store && tombstones::read(records, Project::NAME, project).is_some();
            if is_from_removed_project { String::new() } else { project.to_owned() }
        }
        Some(None) => DEFAULT_PROJECT.to_owned(),
        None => String::new(),
    }
}
