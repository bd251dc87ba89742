//! `cluster store clusters` and `cluster store delete`. Like a backup, both commands need the
//! cluster token and direct access to the store.

use std::collections::BTreeSet;

use api::protocol::stored::StoredRun;
use api::records::{KIND_JOB, Phase, Workload};
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, WorkloadSpec};
use clap::Args;
use client::ClusterClient;
use coordinator_core::kinds::model;
use coordinator_core::ownership::{has_tag, tag_from_marker};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::json;
use store::ownership::{self, Heartbeat, IDLE_INTERVAL};
use store::{Store, StoreError, keys};

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::{CliError, Result};
use crate::output;
use crate::waiting::announce_if_slow;

/// A cluster counts as gone after it has missed this many idle heartbeats.
const MISSED_IDLE_HEARTBEATS: u32 = 3;
const MAX_CONCURRENT_READS: usize = 32;
/// The store folders that hold objects from several clusters.
const SHARED_FOLDERS: [&str; 4] = ["jobs", "imported", "pipelines", keys::RUNS_FOLDER];

/// Arguments of `cluster store delete`.
#[derive(Debug, Args)]
pub struct DeleteClusterArgs {
    /// The cluster, as `cluster store clusters` names it.
    cluster: String,
    /// Really delete. Without this, the command only prints what it would delete.
    #[arg(long)]
    yes: bool,
    /// Delete even if the cluster may still be running, because its heartbeat is recent or missing.
    #[arg(long, requires = "yes")]
    force: bool,
}

/// Another cluster that has used the store.
#[derive(Serialize)]
struct OtherCluster {
    cluster: String,
    /// The marker that identifies the cluster in the store. `cluster` is its short form.
    mark: String,
    heartbeat: Option<Heartbeat>,
}

pub(super) async fn open_store(global: &GlobalArgs) -> Result<(Store, ClusterClient)> {
    let (access, store_config, client) = ClusterAccess::find_and_connect(global).await?;
    access.cluster_token()?;
    Ok((Store::open(&store_config, &store_config.uri)?, client))
}

pub(super) async fn own_marker(client: &ClusterClient) -> Result<String> {
    let marker = client.whoami().await?.cluster_marker;
    marker.ok_or_else(|| CliError::usage("the leader runs an earlier release: upgrade it"))
}

async fn other_clusters(store: &Store, client: &ClusterClient) -> Result<Vec<OtherCluster>> {
    let this_cluster_marker = own_marker(client).await?;

    let mut others = Vec::new();
    for mark in ownership::other_clusters(store, &this_cluster_marker).await? {
        let heartbeat = Heartbeat::read(store, &mark).await?;
        others.push(OtherCluster { cluster: tag_from_marker(&mark).to_owned(), mark, heartbeat });
    }
    Ok(others)
}

pub(super) async fn list_clusters(global: &GlobalArgs) -> Result<()> {
    let (store, client) = open_store(global).await?;
    let others = other_clusters(&store, &client).await?;

    let format_row = |other: &OtherCluster| {
        let heartbeat = match &other.heartbeat {
            Some(beat) if beat.is_busy => {
                format!("{}, with unfinished runs", output::format_ago(beat.time_ms))
            }
            Some(beat) => format!("{}, idle", output::format_ago(beat.time_ms)),
            None => "none (an earlier release)".to_owned(),
        };
        vec![other.cluster.clone(), heartbeat]
    };

    output::print_list(
        global,
        &others,
        &["cluster", "last heartbeat"],
        format_row,
        "no other cluster has used the store",
    );
    Ok(())
}

pub(super) async fn delete_cluster(global: &GlobalArgs, args: &DeleteClusterArgs) -> Result<()> {
    let (store, client) = open_store(global).await?;
    let others = other_clusters(&store, &client).await?;
    let matches_argument =
        |other: &&OtherCluster| args.cluster == other.cluster || args.cluster == other.mark;
    let other = others.iter().find(matches_argument).ok_or_else(|| {
        let message =
            format!("no other cluster `{}` has used the store", output::sanitize(&args.cluster));
        CliError::new(ExitClass::NotFound, message).with_hint("`cluster store clusters` lists them")
    })?;

    let stored_runs = announce_if_slow("the list of stored runs", read_stored_runs(&store)).await?;
    let search = OwnedObjects::find(&store, other, &stored_runs);
    let objects = announce_if_slow("the list of its runs", search).await?;
    check_unused(&client, &objects).await?;
    check_unused_by_stored_runs(&stored_runs, other, &objects)?;
    if other.heartbeat.is_none() {
        eprintln!("note: its release did not record which runs it owns, so these stay in `jobs/`");
    }
    if args.yes {
        check_dead(&store, other, args.force).await?;
        announce_if_slow("the deletion", objects.delete(&store)).await?;
        ownership::forget_cluster(&store, &other.mark).await?;
    }

    let document = json!({ "cluster": other.cluster, "ids": objects.ids, "deleted": args.yes });
    let ids: Vec<&str> = objects.ids.iter().map(String::as_str).collect();
    let description = format!(
        "the images and runs of cluster {}, with their models ({})",
        other.cluster,
        ids.join(", ")
    );
    let message = if args.yes {
        format!("deleted {description}")
    } else {
        format!("--yes would delete {description}")
    };
    output::print_result(global, &document, &output::sanitize(&message));
    Ok(())
}

async fn check_dead(store: &Store, other: &OtherCluster, force: bool) -> Result<()> {
    let reject = |reason: String| {
        Err(CliError::new(ExitClass::Conflict, format!("cluster {} {reason}", other.cluster)))
    };
    let max_silence_ms = (IDLE_INTERVAL * MISSED_IDLE_HEARTBEATS).as_millis() as u64;
    let advice = "so it may still be running: add --force if you know that it is gone";

    // The heartbeat may have changed while the runs were listed.
    let heartbeat = Heartbeat::read(store, &other.mark).await?;
    if !force {
        match &heartbeat {
            Some(beat) if api::now_ms().saturating_sub(beat.time_ms) > max_silence_ms => {}
            Some(beat) => {
                return reject(format!("was alive {}, {advice}", output::format_ago(beat.time_ms)));
            }
            None => return reject(format!("writes no heartbeat, {advice}")),
        }
    }

    if heartbeat.is_some_and(|beat| beat.is_busy)
        && announce_if_slow("a heartbeat from the cluster", Heartbeat::is_alive(store, &other.mark))
            .await?
    {
        return reject("is still running: shut it down first".to_owned());
    }
    Ok(())
}

/// Fails if this cluster still needs one of the objects, such as a model that an unfinished run
/// fine-tunes.
async fn check_unused(client: &ClusterClient, objects: &OwnedObjects) -> Result<()> {
    let store_uri = client.whoami().await?.store_uri;

    for kind in [KIND_JOB, KIND_COMMAND] {
        let runs: Vec<Workload<WorkloadSpec>> = client.records(kind, Vec::new()).await?;
        // Clusters on earlier releases could assign the same ids.
        if let Some(run) = runs.iter().find(|run| objects.ids.contains(run.id.as_str())) {
            let message = format!(
                "both clusters have a run in `jobs/{}`: `cluster delete` it here first",
                run.id
            );
            return Err(CliError::new(ExitClass::Conflict, message));
        }
        for run in runs.iter().filter(|run| run.status.phase != Phase::Succeeded) {
            if let Some(uri) = objects.find_input(&run.spec, &store_uri) {
                let message =
                    format!("`{}` still needs `{uri}`: let it finish, or delete it first", run.id);
                return Err(CliError::new(ExitClass::Conflict, output::sanitize(&message)));
            }
        }
    }

    let versions = client.models(None).await?;
    if let Some(version) =
        versions.iter().find(|it| objects.contains(&model::to_flat_record(it).fact.key))
    {
        let message =
            format!("model `{}` has its files among these objects: delete it first", version.id);
        return Err(CliError::new(ExitClass::Conflict, message));
    }
    Ok(())
}

/// Fails if an unfinished run of a third cluster needs one of the objects in order to resume.
fn check_unused_by_stored_runs(
    stored_runs: &[StoredRun],
    owner: &OtherCluster,
    objects: &OwnedObjects,
) -> Result<()> {
    for run in stored_runs {
        if run.cluster == owner.mark || run.state == Phase::Succeeded {
            continue;
        }
        if let Some(uri) = objects.find_input(&run.spec, &run.store_uri) {
            let cluster = tag_from_marker(&run.cluster);
            let message = format!(
                "the stored run @{} of cluster {cluster} needs `{uri}` to resume: let it finish or \
                 delete it there, or run `cluster store delete {cluster}` first",
                run.id
            );
            return Err(CliError::new(ExitClass::Conflict, output::sanitize(&message)));
        }
    }
    Ok(())
}

/// Reads the run descriptions of all clusters, except damaged ones.
async fn read_stored_runs(store: &Store) -> Result<Vec<StoredRun>> {
    let read_run = async |object: store::ObjectInfo| {
        let json = store.get(&object.key).await?;
        Ok::<_, StoreError>(serde_json::from_slice::<StoredRun>(&json).ok())
    };
    let reads = stream::iter(store.list(keys::RUNS_FOLDER).await?).map(read_run);
    let runs: Vec<_> = reads.buffered(MAX_CONCURRENT_READS).try_collect().await?;
    Ok(runs.into_iter().flatten().collect())
}

/// The objects that are known to belong to one cluster.
struct OwnedObjects {
    /// The short form of the cluster's marker, which appears in its object keys.
    tag: String,
    /// The run ids that the cluster has claimed or has stored descriptions for.
    ids: BTreeSet<String>,
    /// The folders that only that cluster uses.
    folders: Vec<String>,
}

impl OwnedObjects {
    async fn find(store: &Store, owner: &OtherCluster, stored_runs: &[StoredRun]) -> Result<Self> {
        let id_if_owned = async |id: String| {
            let claimant = ownership::id_owner(store, &id).await?;
            Ok::<_, StoreError>((claimant.as_ref() == Some(&owner.mark)).then_some(id))
        };
        let claims = stream::iter(ownership::claimed_ids(store).await?).map(id_if_owned);
        let claimed_ids: Vec<_> = claims.buffered(MAX_CONCURRENT_READS).try_collect().await?;

        let described_ids = stored_runs
            .iter()
            .filter(|run| run.cluster == owner.mark)
            .map(|run| run.id.to_string());

        // The heartbeat lists the cluster's folders. Validate them, so that a damaged heartbeat
        // cannot cause a shared folder to be deleted.
        let is_single_cluster_folder = |folder: &String| matches!(folder.split_once('/'), Some(("journal" | "queues" | "records", name)) if !name.is_empty());
        let heartbeat_folders = owner.heartbeat.iter().flat_map(|beat| beat.folders.clone());
        Ok(Self {
            tag: owner.cluster.clone(),
            ids: claimed_ids.into_iter().flatten().chain(described_ids).collect(),
            folders: heartbeat_folders
                .filter(is_single_cluster_folder)
                .chain([keys::images(&owner.mark), keys::prepared_data(&owner.mark)])
                .collect(),
        })
    }

    fn contains(&self, key: &str) -> bool {
        keys::workload_id(key).is_some_and(|id| self.ids.contains(id)) || has_tag(key, &self.tag)
    }

    /// Returns the URI of a run's base model or data, if it is among the objects.
    fn find_input(&self, spec: &WorkloadSpec, store_uri: &str) -> Option<String> {
        let store_prefix = format!("{}/", store_uri.trim_end_matches('/'));
        spec.channel_uris()
            .into_values()
            .find(|uri| uri.strip_prefix(&store_prefix).is_some_and(|key| self.contains(key)))
    }

    /// Deletes the objects. Run descriptions go last, so that a retry still finds the runs.
    async fn delete(&self, store: &Store) -> Result<()> {
        // The predicate of `delete_prefix` selects the keys to keep.
        for folder in &self.folders {
            store.delete_prefix(folder, |_| false).await?;
        }
        for folder in SHARED_FOLDERS {
            store.delete_prefix(folder, |key| !self.contains(key)).await?;
        }
        for id in self.ids.iter().filter_map(|id| id.parse().ok()) {
            store.remove_empty_folders(&keys::workload(&id));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_model_among_the_objects_is_found() {
        let text = "name = 'lora'\nalgorithm = 'transformer'\nstop.max_steps = 1\n";
        let mut job = api::JobSpec::parse(text, "job.toml", "/".as_ref(), &[]).expect("a job");
        let uri = "s3://store/jobs/base/model/g1".to_owned();
        job.channels.insert("model".into(), api::job::Channel::new(uri.clone()));
        let spec = WorkloadSpec::from(job);

        let ids = BTreeSet::from(["base".to_owned()]);
        let objects = OwnedObjects { tag: "3fa9c1d2".into(), ids, folders: Vec::new() };
        assert_eq!(objects.find_input(&spec, "s3://store/"), Some(uri));
        assert_eq!(objects.find_input(&spec, "s3://other"), None);
    }
}
