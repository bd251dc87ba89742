//! Keeps a process that reads for a project, with the rights of its worker, to the addresses of that project.
//!
//! The leader checks the addresses in a specification. Only the hosts see what manifests name, and where links lead.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use api::TaskId;
use api::protocol::events::ModelFact;
use api::protocol::session::Assignment;
use api::protocol::tenant::{Reach, Tenant};
use api::records::DEFAULT_PROJECT;
use api::spec::address::Address;
use api::spec::buckets::{bucket_uri, is_object};

use crate::confined;
use crate::encryption::keyring::MARK;
use crate::error::StoreError;
use crate::keys;
use crate::own_bucket::default_uri;

/// A rank, a replica and `cluster exec` each work for one project.
static OF_PROCESS: OnceLock<Reach> = OnceLock::new();

/// The address of a folder, as a [`Reach`] has it.
pub fn address(path: &Path) -> String {
    format!("file://{}/", without_links(path).to_string_lossy().trim_end_matches('/'))
}

/// That of a project. `store`: the address of the cluster's store. `secrets`: the files and folders of the cluster on this host.
pub fn of(tenant: &Tenant, store: &str, secrets: &[PathBuf]) -> Reach {
    let bucket = |name: &String| format!("{}/", bucket_uri(name));
    let mut allowed: Vec<String> = tenant.folders.iter().map(|path| address(path)).collect();
    allowed.extend(tenant.buckets.iter().map(bucket));
    allowed.push(default_uri(store, &format!("projects/{}/", tenant.project)));
    let mut denied: Vec<String> = secrets.iter().map(|path| address(path)).collect();
    denied.extend(secrets.iter().filter_map(|path| kubernetes_volume(path)).map(|it| address(&it)));
    denied.extend([format!("{}/", store.trim_end_matches('/')), default_uri(store, "projects/")]);
    if tenant.project == DEFAULT_PROJECT {
        allowed.push(default_uri(store, ""));
        allowed.extend((!tenant.is_strict).then(|| "s3://".to_owned()));
        denied.extend(tenant.other_buckets.iter().map(bucket));
    }
    denied.extend(tenant.closed.iter().map(|place| match place.strip_prefix("file://") {
        Some(path) => address(Path::new(path)),
        None => format!("{place}/"),
    }));
    if !default_uri(store, "").starts_with("s3://cohort/") {
        // Beside a store in S3, it is a bucket of the server. The files of a removed project are still in it.
        let is_claimed =
            tenant.buckets.iter().chain(&tenant.other_buckets).any(|it| it == "cohort");
        if tenant.removed_ms == 0 && (is_claimed || !tenant.is_strict) {
            allowed.push(format!("s3://cohort/projects/{}/", tenant.project));
        }
        denied.push("s3://cohort/projects/".to_owned());
    }
    Reach { project: tenant.project.clone(), allowed, denied, is_strict: tenant.is_strict }
}

/// The keys that a task uses in the store, each with whether it is written. Those of folders end with a slash.
pub fn keys_of(task: &TaskId, assignment: &Assignment) -> Vec<(String, bool)> {
    fn of_model(model: &ModelFact) -> Vec<(String, bool)> {
        let members = model.chain.iter().flat_map(|chain| &chain.containers);
        let keys = members.map(|member| &member.fact.key).chain([&model.key]);
        keys.map(|key| (key.clone(), false)).collect()
    }
    let mut folders = Vec::new();
    match assignment {
        Assignment::Train(train) => {
            let job = &train.spec.name;
            folders.extend([(keys::checkpoints(job), true), (keys::models(job), true)]);
        }
        Assignment::Serve(serve) => {
            folders.extend(of_model(&serve.model));
            folders.extend(serve.share.iter().map(|share| (keys::answers(&share.command), true)));
            folders.extend(serve.queue.clone().map(|queue| (queue, true)));
        }
        Assignment::Command(command) => {
            let spec = &command.spec;
            folders.push((format!("jobs/{}", task.workload), true));
            folders.extend(spec.model.iter().flat_map(|given| of_model(&given.fact)));
            folders.extend(spec.transform.iter().flat_map(|work| of_model(&work.model)));
        }
    }
    folders.retain(|(key, _)| !key.is_empty());
    let folders = folders.into_iter().map(|(key, is_written)| (key + "/", is_written));
    folders.chain([(MARK.to_owned(), false)]).collect()
}

/// The addresses of the data that a task reads or writes, each with whether it is written.
pub fn addresses_of(assignment: &Assignment) -> Vec<(String, bool)> {
    let (read, batch): (Vec<String>, _) = match assignment {
        Assignment::Train(train) => (train.spec.channel_uris().into_values().collect(), None),
        Assignment::Serve(serve) => {
            let batch = serve.share.as_ref().map(|share| &share.batch);
            (serve.model.places().map(str::to_owned).collect(), batch)
        }
        Assignment::Command(command) => {
            let batch = command.spec.transform.as_ref().map(|work| &work.batch);
            (command.spec.channels.values().cloned().collect(), batch)
        }
    };
    let batch =
        batch.into_iter().flat_map(|it| [(it.data.clone(), false), (it.output.clone(), true)]);
    read.into_iter().map(|uri| (uri, false)).chain(batch).collect()
}

/// From now on, the manifests that this process reads may name only these addresses.
pub fn limit(reach: Reach) {
    OF_PROCESS.get_or_init(|| reach);
}

/// Whether this process, or this task of the leader, works for a project.
pub fn is_limited() -> bool {
    OF_PROCESS.get().is_some() || confined::is_confined()
}

/// Refuses an address in a manifest, if this process works for another project than that of the address.
pub(crate) fn check_named(uri: &str) -> Result<(), StoreError> {
    confined::check(&Address::Read(uri.to_owned()))?;
    OF_PROCESS.get().map_or(Ok(()), |reach| check(reach, uri))
}

/// Refuses an object or a path that is not the project's.
///
/// # Errors
/// Also if a link leads to one that is not.
pub fn check(reach: &Reach, uri: &str) -> Result<(), StoreError> {
    let project = &reach.project;
    let text = match uri.strip_prefix("file://").map(Path::new) {
        None if reach.contains(uri) || !is_object(uri) => return Ok(()),
        None => format!("{uri} is not in a bucket of project `{project}`"),
        Some(path) => {
            let real = without_links(path);
            if reach.contains(&format!("file://{}", real.display())) {
                return Ok(());
            }
            let link = if real == path {
                String::new()
            } else {
                format!("leads to `{}`, which ", real.display())
            };
            format!(
                "`{}` {link}is not in a folder of project `{project}`; an administrator adds one with \
                 `cluster project set {project} --folder PATH`",
                path.display()
            )
        }
    };
    Err(StoreError::Address(text))
}

/// The mounted Secret or ConfigMap that contains a file. At each change, the kubelet writes all its files to a new subfolder
/// and points the link `..data` there, so only the whole volume is a stable place.
pub fn kubernetes_volume(file: &Path) -> Option<PathBuf> {
    let real = without_links(file);
    real.ancestors().find(|folder| folder.join("..data").is_symlink()).map(Path::to_owned)
}

/// The same path with all links followed. Its end need not exist.
pub fn without_links(path: &Path) -> PathBuf {
    let real = path.ancestors().find_map(|start| {
        let (mut real, rest) = (start.canonicalize().ok()?, path.strip_prefix(start).ok()?);
        real.extend(rest);
        Some(real)
    });
    real.unwrap_or_else(|| path.to_owned())
}
