//! Checks the buckets, folders and model files that a record refers to. The cluster accesses them
//! with its own credentials, which can reach every project's data. While role-based access control
//! is on, they must therefore belong to the record's project.
//!
//! Each [`SpecAddress`] variant has its own check. Hyperparameters, environment variables and SageMaker
//! requests are untyped, so every string in them that looks like a URI is checked as a read.

use std::path::Path;

use api::caller::Role;
use api::records::{DEFAULT_PROJECT, KIND_ENDPOINT, KIND_MODEL};
use api::spec::address::{self, SpecAddress};
use api::spec::buckets::is_object_uri;
use api::spec::prefix;
use api::tracking::KIND_LOGGED_MODEL;
use serde_json::{Value, json};

use super::uri::{project_of_outputs, project_of_uri};
use super::{Permissions, project_of, project_of_workload, stored_sources};
use crate::decision::{AccessDenied, BackgroundTask, Rejection};
use crate::kinds::analysis::READ_FINDINGS;
use crate::kinds::feature_group::{FeatureGroup, name_from_title};
use crate::kinds::model::{self, Model};
use crate::kinds::optimization::Optimization;
use crate::kinds::pipeline::{
    CACHE_LOOKUP_TASK, CACHE_STORE_TASK, KIND_PIPELINE, KIND_PIPELINE_COPY, KIND_PIPELINE_RUN,
};
use crate::kinds::publish::PUBLISH_TASK;
use crate::kinds::team::closed_locations::{self, relative_to};
use crate::kinds::team::{self, BUILT_IN_BUCKET, Project, roles_enabled, store_uri, tombstones};
use crate::kinds::trigger::Trigger;
use crate::kinds::{self, Envelope, Kind, RecordOf, alarm};
use crate::records::{ArchiveUnavailable, Records};
use crate::tenant;
use crate::text::quoted;

/// The task type that replaces a forbidden task. The task fails with its input as the error.
pub const REJECT_TASK: &str = "refuse a task";
/// Minimum number of hex digits in a nonce. A millisecond timestamp has fewer digits, so it cannot
/// be mistaken for a nonce.
const NONCE_DIGITS: usize = 16;

/// Returns the object key if the URI is in a bucket where the SageMaker SDK looks for JumpStart
/// files.
pub fn jumpstart_key(uri: &str) -> Option<&str> {
    let (bucket, key) = uri.strip_prefix("s3://")?.split_once('/')?;
    (bucket == BUILT_IN_BUCKET || bucket.starts_with("jumpstart-cache-prod-")).then_some(key)
}

/// Returns whether the URI is the SDK's name for a built-in algorithm's code or a catalog model.
/// These archives are in no bucket: the SageMaker frontend generates them from their keys.
pub fn is_built_in(uri: &str) -> bool {
    let is_safe_segment = |part: &str| {
        part.starts_with(|it: char| it.is_ascii_alphanumeric())
            && part.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
    };
    match Vec::from_iter(jumpstart_key(uri).unwrap_or_default().split('/'))[..] {
        ["built-in", "sourcedir.tar.gz"] => true,
        ["built-in", "hub", task, owner, name, "model.tar.gz"] => {
            [task, owner, name].into_iter().all(is_safe_segment)
        }
        _ => false,
    }
}

/// Returns whether a folder name ends with an unguessable nonce.
fn ends_with_nonce(folder: &str) -> bool {
    let suffix = folder.rsplit('-').next().unwrap_or_default();
    suffix.len() >= NONCE_DIGITS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Splits a path, dropping empty and `.` segments.
fn path_segments(path: &str) -> Vec<&str> {
    path.split('/').filter(|part| !matches!(*part, "" | ".")).collect()
}

/// Checks everything that a record refers to. `caller` is `None` if another record made the
/// request.
pub(crate) fn check_references(
    records: &Records,
    project: &str,
    caller: Option<&Permissions>,
    kind: &str,
    addresses: &dyn Fn() -> serde_json::Result<Vec<SpecAddress>>,
) -> Result<(), Rejection> {
    if !roles_enabled(records) || team::is_access_control_kind(kind) {
        return Ok(());
    }

    let mut references = addresses().map_err(|error| Rejection::Invalid(error.to_string()))?;
    // Pipelines hold only URI fragments. Their steps are checked when they start.
    if [KIND_PIPELINE, KIND_PIPELINE_RUN, KIND_PIPELINE_COPY].contains(&kind) {
        references.retain(|it| matches!(it, SpecAddress::Source(_)));
    }

    let checker = ReferenceChecker { caller, ..ReferenceChecker::new(records, project) };
    let result = checker
        .check_all(&references)
        .and_then(|()| checker.check_serving_references(kind, &references));
    let result = result.and_then(|()| check_whole_model_folder(kind, &references));
    records.check_archive_reads()?;
    Ok(result.map_err(AccessDenied::forbidden)?)
}

/// Why [`check_address`] did not allow an address.
#[derive(Debug, thiserror::Error)]
pub enum AddressCheckError {
    /// The project may not use the address, for this reason.
    #[error("{0}")]
    Denied(String),
    /// The check needs archived records that cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveUnavailable),
}

/// Checks a reference that one of the leader's background tasks discovered while running, for
/// example in a manifest or in a pipeline step that has not started.
///
/// # Errors
/// Fails if the project may not use the address, or if the archive cannot be read.
pub fn check_address(
    records: &Records,
    project: &str,
    address: &SpecAddress,
) -> Result<(), AddressCheckError> {
    let result = ReferenceChecker::new(records, project).check(address);
    records.check_archive_reads()?;
    result.map_err(AddressCheckError::Denied)
}

/// Rejects a model that names only a subfolder of an import. Deleting a version deletes its folder,
/// and a subfolder may also belong to another project.
fn check_whole_model_folder(kind: &str, addresses: &[SpecAddress]) -> Result<(), String> {
    let is_subfolder = |key: &str| key.strip_prefix("imported/").is_some_and(|it| it.contains('/'));
    // The model's own folder comes before its containers' folders.
    match addresses.iter().find(|it| matches!(it, SpecAddress::Model(_))) {
        Some(SpecAddress::Model(key)) if kind == KIND_MODEL && is_subfolder(key) => {
            Err(format!("the files {} are only a part of a model", quoted(key)))
        }
        _ => Ok(()),
    }
}

/// Adds the project to a new task's input, and replaces the task with a failing one if it refers to
/// another project's data. `kind` is the kind of the task's record.
pub(crate) fn confine_task_to_project(
    records: &Records,
    project: &str,
    kind: &str,
    task: &mut BackgroundTask,
) {
    // A client may have supplied the input's `sender` object, so overwrite the project in it.
    if let Some(Value::Object(sender)) = task.input.get_mut("sender") {
        sender.remove("project");
        sender.extend((project != DEFAULT_PROJECT).then(|| ("project".to_owned(), json!(project))));
    }

    if [alarm::READ_METRIC.description, READ_FINDINGS.description].contains(&task.work_type)
        && project != DEFAULT_PROJECT
        && let Some(input) = task.input.as_object_mut()
    {
        input.insert("project".to_owned(), json!(project));
    }

    if [CACHE_LOOKUP_TASK.description, CACHE_STORE_TASK.description].contains(&task.work_type) {
        let mut subfolder = crate::ownership::cache_subfolder(records);
        // Give each project its own cache folder. A run can outlive its pipeline, and another
        // project may then reuse the pipeline's name.
        if project != DEFAULT_PROJECT {
            // The time when an earlier project with this name was removed keeps the two projects'
            // caches apart.
            let removed_ms =
                tombstones::read(records, Project::NAME, project).map_or(0, |it| it.removed_ms);
            subfolder.push_str(&format!("projects/{project}.{removed_ms}/"));
        }
        if !subfolder.is_empty() {
            task.input["part"] = json!(subfolder);
        }
    }

    // Tasks of access-control kinds run on behalf of the cluster itself.
    if !roles_enabled(records) || team::is_access_control_kind(kind) {
        return;
    }

    task.tenant = Some(Box::new(tenant::for_project(records, project)));
    if task.work_type == PUBLISH_TASK.description {
        task.input["is_shared"] = json!(true);
    }

    // Three task types skip the check:
    // - Publishing, whose outputs were checked with their workload.
    // - A cache lookup, which has only URI fragments and checks the URIs once it has assembled
    //   them.
    // - A cache store unless roles are in strict mode, because a cached result may name the targets
    //   of links.
    if ![PUBLISH_TASK.description, CACHE_LOOKUP_TASK.description].contains(&task.work_type)
        && (task.work_type != CACHE_STORE_TASK.description || team::is_strict(records))
        && let Err(reason) = ReferenceChecker::new(records, project).check_all(&task.addresses)
    {
        task.work_type = REJECT_TASK;
        task.input = json!(reason);
    }
}

/// Checks references on behalf of one project. Errors are messages for the user.
struct ReferenceChecker<'a> {
    records: &'a Records,
    project: &'a str,
    /// The caller, who may also use sources and imported models from its other projects, as in a
    /// rerun.
    caller: Option<&'a Permissions>,
    store_uri: String,
}

impl<'a> ReferenceChecker<'a> {
    fn new(records: &'a Records, project: &'a str) -> Self {
        Self { records, project, caller: None, store_uri: store_uri(records) }
    }

    fn can_read_project(&self, project: &str) -> bool {
        project == self.project || self.caller.is_some_and(|it| it.has_role(Role::Viewer, project))
    }

    fn check_all(&self, addresses: &[SpecAddress]) -> Result<(), String> {
        addresses.iter().try_for_each(|address| self.check(address))
    }

    fn check(&self, address: &SpecAddress) -> Result<(), String> {
        let records = self.records;
        let project = self.project;
        let can_read_project = |it: &str| self.can_read_project(it);
        let is_administrator = self.caller.is_some_and(|it| it.is_administrator);
        match address {
            SpecAddress::Read(uri) | SpecAddress::Text(uri) => self.check_read(uri),
            SpecAddress::Written(uri) => self.check_read(uri).and_then(|()| self.check_write(uri)),
            SpecAddress::Subfolder(path) if path_segments(path).contains(&"..") => {
                Err(format!("found the folder {}, expected one without `..`", quoted(path)))
            }
            SpecAddress::Buckets(folder) if format!("file://{folder}") != self.buckets_uri() => {
                Err(format!("the buckets of this cluster are not in {folder:?}"))
            }
            SpecAddress::Model(key) => self.check_model_folder(key),
            SpecAddress::Source(digest)
                if !is_administrator
                    && !stored_sources::can_read_source(records, digest, &can_read_project) =>
            {
                Err(format!(
                    "the source folder {} does not belong to project `{project}`: upload the \
                     folder again with this release of `cluster`",
                    quoted(digest)
                ))
            }
            SpecAddress::Packages { run, digest }
                if !is_administrator
                    && !stored_sources::can_read_packages(
                        records,
                        digest,
                        run,
                        &can_read_project,
                    ) =>
            {
                Err(format!(
                    "no run of project `{project}` has used the packages {}",
                    quoted(digest)
                ))
            }
            // An invalid spec is reported by its kind when the record is created.
            SpecAddress::Record(apply) => {
                let typed_references =
                    kinds::by_name(&apply.kind).map(|kind| kind.addresses(&apply.spec));
                let references = typed_references
                    .and_then(Result::ok)
                    .or_else(|| address::collect_addresses(&apply.spec).ok());
                self.check_all(&references.unwrap_or_default())
            }
            SpecAddress::Subfolder(_)
            | SpecAddress::Buckets(_)
            | SpecAddress::Source(_)
            | SpecAddress::Packages { .. }
            | SpecAddress::FeatureGroup(_)
            | SpecAddress::Topic(_) => Ok(()),
        }
    }

    fn check_read(&self, value: &str) -> Result<(), String> {
        // The SageMaker SDK passes strings in quotes.
        match serde_json::from_str::<String>(value) {
            Ok(decoded) => self.check_uri(&decoded),
            Err(_) => self.check_uri(value.trim().trim_matches('"')),
        }
    }

    /// Rejects writes to job and model files. The cluster trusts their content, so users must not
    /// write them.
    fn check_write(&self, uri: &str) -> Result<(), String> {
        let normalized_uri = closed_locations::normalize_uri(uri);
        match relative_to(&normalized_uri, &self.store_uri).and_then(|key| key.split('/').next()) {
            Some("jobs" | "imported") => Err(format!(
                "{} is among the cluster's internal files: write to a bucket or a folder of project `{}`",
                quoted(uri),
                self.project
            )),
            _ => Ok(()),
        }
    }

    /// Returns where buckets live if the store is a folder.
    fn buckets_uri(&self) -> String {
        format!("{}/buckets", self.store_uri)
    }

    /// Formats the location that the project can always use, for error messages.
    fn project_files_hint(&self) -> String {
        match self.store_uri.starts_with("s3://") {
            true => format!("`{}/files/projects/{}/`", self.store_uri, self.project),
            false => format!("`s3://{BUILT_IN_BUCKET}/projects/{}/`", self.project),
        }
    }

    fn check_uri(&self, value: &str) -> Result<(), String> {
        let project = self.project;
        let is_owned = match value.split_once(':') {
            _ if is_object_uri(value) => is_built_in(value) || self.owns_object(value),
            Some(("file", rest)) if rest.starts_with("//") => {
                return self.check_path(value, &rest[2..]);
            }
            Some(("mlflow-artifacts", rest)) => self.owns_artifacts(rest),
            _ => true,
        };

        if !is_owned && let Some(reason) = closed_locations::overlap_error(self.records, value) {
            return Err(reason);
        }
        is_owned.then_some(()).ok_or_else(|| {
            format!(
                "{} does not belong to project `{project}`: use {} or one of its buckets; an \
                 administrator can add one with `cluster project set {project} --bucket NAME`",
                quoted(value),
                self.project_files_hint()
            )
        })
    }

    fn owns_object(&self, uri: &str) -> bool {
        project_of_uri(self.records, uri) == self.project
            || relative_to(uri, &self.store_uri).is_some_and(|key| self.owns_store_key(key))
    }

    fn check_path(&self, uri: &str, path: &str) -> Result<(), String> {
        let project = self.project;
        let segments = path_segments(path);
        let path = format!("/{}", segments.join("/"));
        let normalized_uri = format!("file://{path}");

        if segments.contains(&"..") || !uri.starts_with("file:///") {
            return Err(format!("found {}, expected an absolute path without `..`", quoted(uri)));
        }
        if let Some(reason) = closed_locations::overlap_error(self.records, &normalized_uri) {
            return Err(reason);
        }

        let is_owned = match (
            relative_to(&normalized_uri, &self.buckets_uri()),
            relative_to(&normalized_uri, &self.store_uri),
        ) {
            (Some(object), _) => self.owns_object(&format!("s3://{object}/")),
            (_, Some(key)) => self.owns_store_key(key),
            // The path contains the store.
            _ if relative_to(&self.store_uri, normalized_uri.trim_end_matches('/')).is_some()
                || path == "/" =>
            {
                false
            }
            _ => team::project_spec(self.records, project)
                .folders
                .iter()
                .any(|it| Path::new(&path).starts_with(it)),
        };

        is_owned.then_some(()).ok_or_else(|| {
            format!(
                "{} is not in a folder of project `{project}`: put the data into {} or a bucket, or have an administrator run \
                 `cluster project set {project} --folder FOLDER`",
                quoted(uri),
                self.project_files_hint()
            )
        })
    }

    /// Returns whether the objects at a store key belong to the project.
    fn owns_store_key(&self, key: &str) -> bool {
        let is_owned = |owner: Option<String>| owner.is_some_and(|owner| owner == self.project);
        let segments = Vec::from_iter(key.trim_end_matches('/').split('/'));
        match segments[..] {
            _ if segments.iter().any(|part| matches!(*part, "" | "." | "..")) => false,
            ["pipelines", name, "runs", ..] => {
                project_of_outputs(self.records, name, &segments[2..]) == self.project
            }
            ["jobs", id, _, ..] if is_owned(project_of_workload(self.records, id)) => true,
            // Models outlive their jobs.
            ["jobs" | "imported", _, ..] => {
                self.projects_with_model_at(key).iter().any(|it| it == self.project)
            }
            _ => false,
        }
    }

    /// Returns the projects whose models contain the objects at a key.
    fn projects_with_model_at(&self, key: &str) -> Vec<String> {
        let models = self.records.list(KIND_MODEL, "");
        let models =
            models.filter_map(|(_, it)| serde_json::from_slice::<RecordOf<Model>>(&it.json).ok());
        let matching_models =
            models.filter(|it| relative_to(key, &model::to_flat_record(it).fact.key).is_some());
        matching_models.map(|it| it.project().to_owned()).collect()
    }

    /// Checks a model's folder. Anyone who may read the model can read everything under the folder,
    /// and all files that its file lists name.
    fn check_model_folder(&self, key: &str) -> Result<(), String> {
        let is_own_upload = |folder: &str| match folder.rsplit_once("-compiled-") {
            Some((id, created_ms))
                if created_ms.len() < NONCE_DIGITS && created_ms.parse::<u64>().is_ok() =>
            {
                // Also compare the creation time, because another project may have had an
                // optimization with this name.
                let optimization =
                    self.records.read::<Envelope>(Optimization::NAME, id).ok().flatten();
                optimization.is_some_and(|(_, envelope)| {
                    envelope.project() == self.project
                        && envelope.created_ms.to_string() == created_ms
                })
            }
            _ => match prefix::split(folder).0 {
                // The folder has no project prefix. It is named after its content (by clients of
                // earlier releases) or ends in a nonce. `ends_with_nonce` accepts both.
                "" if ends_with_nonce(folder) => {
                    let is_open_to_all_projects =
                        model::may_be_shared_folder(key) && !team::is_strict(self.records);
                    is_open_to_all_projects || {
                        let owners = self.projects_with_model_at(key);
                        owners.is_empty() || owners.iter().any(|it| self.can_read_project(it))
                    }
                }
                project_prefix => stored_sources::project_of_prefix(self.records, project_prefix)
                    .is_some_and(|it| self.can_read_project(&it)),
            },
        };

        let is_owned = match Vec::from_iter(key.split('/'))[..] {
            _ if key.split('/').any(|part| matches!(part, "" | "." | "..")) => false,
            ["imported", folder, ..] => is_own_upload(folder) || self.owns_store_key(key),
            ["jobs", _, "model", ..] => self.owns_store_key(key),
            _ => false,
        };
        match is_owned {
            true => Ok(()),
            false => Err(format!(
                "the files {} match no model of project `{}`",
                quoted(key),
                self.project
            )),
        }
    }

    fn owns_artifacts(&self, artifact_path: &str) -> bool {
        let owner = match Vec::from_iter(artifact_path.split('/').filter(|part| !part.is_empty()))[..]
        {
            [_, id, "artifacts", ..] => project_of_workload(self.records, id),
            [_, "models", id, "artifacts", ..] => project_of(self.records, KIND_LOGGED_MODEL, id),
            ["registry", name, version, "artifacts", ..] => {
                project_of(self.records, KIND_MODEL, &format!("{name}:{version}"))
            }
            _ => None,
        };
        owner.is_some_and(|owner| owner == self.project)
    }

    /// Checks the ownership of feature groups and topics, which gateways and queues look up by
    /// name.
    fn check_serving_references(
        &self,
        kind: &str,
        addresses: &[SpecAddress],
    ) -> Result<(), String> {
        if ![KIND_ENDPOINT, Trigger::NAME].contains(&kind) {
            return Ok(());
        }

        for address in addresses {
            let SpecAddress::FeatureGroup(value) = address else { continue };
            // In `GROUP=FIELD`, `FIELD` is the field that holds the record id.
            let group = value.split('=').next().unwrap_or_default();
            let kind = FeatureGroup::NAME;
            let name = name_from_title(group);
            let id =
                crate::full_name::resolve_live_id(self.records, kind, name.as_str(), self.project);
            let owner = project_of(self.records, kind, &id);
            if owner.is_none_or(|owner| owner != self.project) {
                return Err(format!(
                    "project `{}` has no feature group {}",
                    self.project,
                    quoted(group)
                ));
            }
        }

        let requested_topics = Vec::from_iter(topics(addresses));
        let kinds =
            [KIND_ENDPOINT, Trigger::NAME].into_iter().filter(|_| !requested_topics.is_empty());
        for (key, stored_record) in kinds.flat_map(|kind| self.records.list_live(kind, "")) {
            let other_record: Value =
                serde_json::from_slice(&stored_record.json).unwrap_or_default();
            let other_references =
                kinds::by_name(&key.kind).and_then(|it| it.addresses(&other_record["spec"]).ok());
            let other_references = other_references.unwrap_or_default();
            if other_record["project"].as_str().unwrap_or(DEFAULT_PROJECT) != self.project
                && let Some(topic) =
                    topics(&other_references).find(|it| requested_topics.contains(it))
            {
                return Err(format!(
                    "another project uses the topic {}: choose another name",
                    quoted(topic)
                ));
            }
        }
        Ok(())
    }
}

fn topics(addresses: &[SpecAddress]) -> impl Iterator<Item = &String> {
    addresses
        .iter()
        .filter_map(|it| if let SpecAddress::Topic(topic) = it { Some(topic) } else { None })
}
