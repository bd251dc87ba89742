//! Restricts a process that has its worker's permissions to the URIs of the project it works for.
//! The set of allowed and denied URI prefixes is the project's *scope*.
//!
//! The leader already checks the URIs in a job's spec. Hosts must check as well, because only they
//! can see what data manifests refer to and where symlinks lead.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::TaskId;
use api::protocol::events::ModelArtifact;
use api::protocol::session::Assignment;
use api::protocol::tenant::{AccessScope, Tenant};
use api::records::DEFAULT_PROJECT;
use api::spec::address::SpecAddress;
use api::spec::buckets::{bucket_uri, is_object_uri};

use crate::confined;
use crate::default_bucket::default_uri;
use crate::encryption::keyring::ENCRYPTION_MARKER;
use crate::error::StoreError;
use crate::keys;

/// The scope is process-wide, because a rank, a replica or `cluster exec` works for only one
/// project.
static PROCESS_SCOPE: OnceLock<AccessScope> = OnceLock::new();

/// Returns a folder's URI in the form that scopes use: symlinks resolved, with a trailing slash.
pub fn folder_uri(path: &Path) -> String {
    format!("file://{}/", resolve_symlinks(path).to_string_lossy().trim_end_matches('/'))
}

/// Builds a project's scope. `cluster_paths` are the cluster's own files and folders on this host.
pub fn for_project(tenant: &Tenant, store_uri: &str, cluster_paths: &[PathBuf]) -> AccessScope {
    let bucket_prefix = |name: &String| format!("{}/", bucket_uri(name));
    let mut allowed: Vec<String> = tenant.folders.iter().map(|path| folder_uri(path)).collect();
    allowed.extend(tenant.buckets.iter().map(bucket_prefix));
    allowed.push(default_uri(store_uri, &format!("projects/{}/", tenant.project)));

    let mut denied: Vec<String> = cluster_paths.iter().map(|path| folder_uri(path)).collect();
    denied.extend(
        cluster_paths.iter().filter_map(|path| kubernetes_volume(path)).map(|it| folder_uri(&it)),
    );
    denied.extend([
        format!("{}/", store_uri.trim_end_matches('/')),
        default_uri(store_uri, "projects/"),
    ]);

    if tenant.project == DEFAULT_PROJECT {
        allowed.push(default_uri(store_uri, ""));
        allowed.extend((!tenant.is_strict).then(|| "s3://".to_owned()));
        denied.extend(tenant.other_buckets.iter().map(bucket_prefix));
    }

    denied.extend(tenant.denied_uris.iter().map(
        |location| match location.strip_prefix("file://") {
            Some(path) => folder_uri(Path::new(path)),
            None => format!("{location}/"),
        },
    ));

    if !default_uri(store_uri, "").starts_with("s3://cohort/") {
        // With an S3 store, `cohort` is an ordinary bucket on the server, and still holds the files
        // of removed projects.
        let is_assigned_to_a_project =
            tenant.buckets.iter().chain(&tenant.other_buckets).any(|it| it == "cohort");
        // `removed_ms` is 0 unless an earlier project of this name was removed.
        if tenant.removed_ms == 0 && (is_assigned_to_a_project || !tenant.is_strict) {
            allowed.push(format!("s3://cohort/projects/{}/", tenant.project));
        }
        denied.push("s3://cohort/projects/".to_owned());
    }

    AccessScope { project: tenant.project.clone(), allowed, denied, is_strict: tenant.is_strict }
}

/// Returns the store keys that a task uses, as `(key, is_writable)` pairs. Folder keys end in a
/// slash.
pub fn task_store_keys(task: &TaskId, assignment: &Assignment) -> Vec<(String, bool)> {
    fn model_keys(model: &ModelArtifact) -> Vec<(String, bool)> {
        let containers = model.chain.iter().flat_map(|chain| &chain.containers);
        let keys = containers.map(|container| &container.artifact.key).chain([&model.key]);
        keys.map(|key| (key.clone(), false)).collect()
    }

    let mut folders = Vec::new();
    match assignment {
        Assignment::Train(train) => {
            let job = &train.spec.name;
            folders.extend([(keys::checkpoints(job), true), (keys::models(job), true)]);
            folders.push((format!("jobs/{job}/inputs"), true));
            if train.spec.tokenizer_path().is_some() {
                folders.push((format!("jobs/{job}/tokenizer"), true));
            }
            folders.extend(train.prepared_folder.clone().map(|folder| (folder, true)));
        }
        Assignment::Serve(serve) => {
            folders.extend(model_keys(&serve.model));
            folders.extend(
                serve
                    .transform_shard
                    .iter()
                    .map(|shard| (keys::transform_results(&shard.command), true)),
            );
            folders.extend(serve.queue_key.clone().map(|queue| (queue, true)));
        }
        Assignment::Command(command) => {
            let spec = &command.spec;
            folders.push((format!("jobs/{}", task.workload), true));
            folders.extend(
                spec.model.iter().flat_map(|input_model| model_keys(&input_model.artifact)),
            );
            folders
                .extend(spec.transform.iter().flat_map(|transform| model_keys(&transform.model)));
        }
    }

    folders.retain(|(key, _)| !key.is_empty());
    let folders = folders.into_iter().map(|(key, is_writable)| (key + "/", is_writable));
    folders.chain([(ENCRYPTION_MARKER.to_owned(), false)]).collect()
}

/// Returns the data URIs that a task uses, as `(uri, is_writable)` pairs.
pub fn task_data_uris(assignment: &Assignment) -> Vec<(String, bool)> {
    let (input_uris, batch): (Vec<String>, _) = match assignment {
        Assignment::Train(train) => (train.spec.channel_uris().into_values().collect(), None),
        Assignment::Serve(serve) => {
            let batch = serve.transform_shard.as_ref().map(|shard| &shard.batch);
            (serve.model.multi_model_uris().map(str::to_owned).collect(), batch)
        }
        Assignment::Command(command) => {
            let batch = command.spec.transform.as_ref().map(|transform| &transform.batch);
            (command.spec.channels.values().cloned().collect(), batch)
        }
    };

    let batch =
        batch.into_iter().flat_map(|it| [(it.data.clone(), false), (it.output.clone(), true)]);
    input_uris.into_iter().map(|uri| (uri, false)).chain(batch).collect()
}

/// From now on, rejects any URI outside `scope` that this process finds in a data manifest.
pub fn restrict_process(scope: AccessScope) {
    PROCESS_SCOPE.get_or_init(|| scope);
}

/// Returns whether this process, or the current task on the leader, is restricted to a project.
pub fn is_restricted() -> bool {
    PROCESS_SCOPE.get().is_some() || confined::is_confined()
}

/// Rejects a URI found in a manifest if it is outside the current project.
pub(crate) fn check_manifest_uri(uri: &str) -> Result<(), StoreError> {
    confined::check_access(&SpecAddress::Read(uri.to_owned()))?;
    PROCESS_SCOPE.get().map_or(Ok(()), |scope| check_uri(scope, uri))
}

/// Checks that an object or path belongs to the project.
///
/// # Errors
/// Fails if it is outside `scope`, or is a symlink that leads outside.
pub fn check_uri(scope: &AccessScope, uri: &str) -> Result<(), StoreError> {
    let project = &scope.project;
    let message = match uri.strip_prefix("file://").map(Path::new) {
        None if scope.contains(uri) || !is_object_uri(uri) => return Ok(()),
        None => format!("{uri} is not in a bucket of project `{project}`"),
        Some(path) => {
            let resolved_path = resolve_symlinks(path);
            if scope.contains(&format!("file://{}", resolved_path.display())) {
                return Ok(());
            }

            let link_note = if resolved_path == path {
                String::new()
            } else {
                format!("points to `{}`, which ", resolved_path.display())
            };
            format!(
                "`{}` {link_note}is not in a folder of project `{project}`; an administrator can \
                 add one with `cluster project set {project} --folder PATH`",
                path.display()
            )
        }
    };
    Err(StoreError::InvalidAddress(message))
}

/// Returns the mounted Secret or ConfigMap that contains `file`. On each update, the kubelet writes
/// all files to a new subfolder and repoints the `..data` symlink, so only the volume's root is a
/// stable path.
pub fn kubernetes_volume(file: &Path) -> Option<PathBuf> {
    let resolved_path = resolve_symlinks(file);
    resolved_path.ancestors().find(|folder| folder.join("..data").is_symlink()).map(Path::to_owned)
}

/// Resolves all symlinks in `path`. The trailing components need not exist.
pub fn resolve_symlinks(path: &Path) -> PathBuf {
    let resolved_path = path.ancestors().find_map(|ancestor| {
        let mut resolved_path = ancestor.canonicalize().ok()?;
        let suffix = path.strip_prefix(ancestor).ok()?;
        resolved_path.extend(suffix);
        Some(resolved_path)
    });
    resolved_path.unwrap_or_else(|| path.to_owned())
}
