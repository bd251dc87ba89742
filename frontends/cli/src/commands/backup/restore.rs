//! `cluster restore`: makes a new cluster from a backup. It writes nothing unless the whole backup is intact.

use std::collections::BTreeSet;

use api::config::{ClusterConfig, CoordinatorSection};
use api::protocol::connect::read_token;
use api::{ExitClass, NodeId};
use clap::Args;
use client::ClusterClient;
use coordinator::Coordinator;
use coordinator_core::restored::Restored;
use serde_json::json;
use store::Store;

use super::folder::{Folder, Manifest, RECORDS, Sum, copy_all, open_raw, token_id};
use crate::args::Global;
use crate::certificates::make_private_folder;
use crate::context::{DIR_DEFAULT, load_config};
use crate::error::{CliError, Context, Result};
use crate::output;

/// `cluster restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// The folder or the address in S3 that `cluster backup` has written.
    pub backup: String,
    /// Only check that the backup is intact.
    #[arg(long)]
    pub check: bool,
    /// Id of this coordinator [default: coordinator.node in cluster.toml].
    #[arg(long, conflicts_with = "check")]
    pub node: Option<u64>,
}

/// Restores one coordinator, and the objects that the store lacks.
pub async fn restore(global: &Global, args: &Restore) -> Result<()> {
    let (config, start) = target(global, args)?;
    if Folder::path(&args.backup).is_some_and(|path| !path.is_dir()) {
        let text = format!(
            "no backup in `{}`: expected a folder that `cluster backup` has written",
            args.backup
        );
        return Err(CliError::new(ExitClass::NotFound, text));
    }
    let (node, dir) = (config.coordinator.node, &config.cluster.dir);
    let own = dir.join(format!("raft/{node}"));
    if !args.check && own.exists() {
        let text = format!("`{}` has the records of a cluster already", own.display());
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(
            "restore to an empty folder, or stop the coordinator and move this one away",
        ));
    }
    let folder = Folder::open(&config.store, &args.backup)?;
    let (id, manifest) = folder.read().await?;
    let packed = folder.get(RECORDS).await?;
    folder.compare(RECORDS, Some(&Sum::of(&packed)), &manifest.records)?;
    let records = coordinator::unpack_records(&packed);
    let records = records.or_usage(format!("a newer release has written `{}`", args.backup))?;
    let objects = open_raw(&config.store, &folder.objects_uri)?;
    copy(&folder, &manifest, &objects, None, &BTreeSet::new()).await?;

    let mut document = json!({
        "id": id, "created_ms": manifest.created_ms, "objects": manifest.objects.len(),
        "bytes": super::size(&manifest), "has_store": manifest.has_store,
    });
    if args.check {
        output::result(global, &document, &format!("backup {id} is intact"));
        return Ok(());
    }
    check_former(&config, &manifest, &id).await?;
    make_private_folder(dir)?;
    let store = open_raw(&config.store, &config.store_uri())?;
    let present: BTreeSet<String> = store.list("").await?.into_iter().map(|it| it.key).collect();
    if !manifest.has_store && present.is_empty() {
        eprintln!(
            "warning: the backup has only records, and the store is empty: checkpoints, models and logs were in `{}`",
            manifest.store_uri
        );
    }
    copy(&folder, &manifest, &objects, Some(&store), &present).await?;
    if let Some(root) = store.folder() {
        manifest.buckets.restore(root, &present)?;
    }
    let ruled = coordinator_core::cleanup::rules(&records);
    let origin = Restored { backup: id.clone(), created_ms: manifest.created_ms };
    Coordinator::restore(&config, records, manifest.term, &origin)?;
    for project in ruled.keys() {
        eprintln!(
            "warning: the rules for old runs and models of project `{project}` are now off, because they would delete \
             what was restored: tag that with `keep`, and set them again"
        );
    }

    let token_file = &config.cluster.token_file;
    if !read_token(token_file).is_ok_and(|token| token_id(&token) == manifest.token_id) {
        eprintln!(
            "warning: `{}` is not the token of the former cluster: copy that there, or users' keys and the secrets of \
             commands no longer work",
            token_file.display()
        );
    }
    document["node"] = json!(node);
    let text = format!(
        "restored backup {id} in `{}`; {start}\nusers and keys are as they were then: revoke again what was revoked since",
        dir.display()
    );
    output::result(global, &document, &text);
    Ok(())
}

/// The settings of the coordinator, and how it is started. With --dir or without --config, it is that of `cluster up`.
fn target(global: &Global, args: &Restore) -> Result<(ClusterConfig, &'static str)> {
    let mut config = load_config(global)?;
    let mut start = "restore it for the other coordinators, too, and then start all of them";
    if global.dir.is_some() || global.config.is_none() {
        let dir = global.dir.clone().unwrap_or_else(|| DIR_DEFAULT.into());
        config.cluster.token_file = dir.join("token");
        (config.cluster.dir, config.coordinator) = (dir, CoordinatorSection::default());
        start = "start it with `cluster up`";
    }
    config.coordinator.node = args.node.map_or(config.coordinator.node, NodeId);
    config.coordinator.join = false;
    config.coordinator.validate()?;
    config.coordinator.validate_first()?;
    Ok((config, start))
}

/// Reads the objects that are not `present`, compares them with the manifest, and writes them to `to` if there is one.
async fn copy(
    folder: &Folder,
    manifest: &Manifest,
    from: &Store,
    to: Option<&Store>,
    present: &BTreeSet<String>,
) -> Result<()> {
    let keys = manifest.objects.keys().filter(|key| !present.contains(*key)).cloned().collect();
    for (key, found) in copy_all(from, to, keys).await? {
        folder.compare(&format!("store/{key}"), found.as_ref(), &manifest.objects[&key])?;
    }
    Ok(())
}

/// Two clusters with one store would delete each other's objects.
async fn check_former(config: &ClusterConfig, manifest: &Manifest, id: &str) -> Result<()> {
    let token = read_token(&config.cluster.token_file).ok();
    // Without certificates, the token must not leave this host.
    let mut former = manifest.coordinators.clone();
    former.retain(|it| config.tls.is_enabled() || it.ip().is_some_and(|ip| ip.is_loopback()));
    let client = token.and_then(|token| ClusterClient::new(&former, &config.tls, &token).ok());
    let Some(client) = client.filter(|_| config.store_uri() == manifest.store_uri) else {
        return Ok(());
    };
    if !client.status().await.is_ok_and(|status| status.origin != id) {
        return Ok(());
    }
    let text = format!("the former cluster still runs with the store `{}`", manifest.store_uri);
    Err(CliError::new(ExitClass::Conflict, text)
        .with_hint("stop all of its coordinators, or give the new cluster another store.uri"))
}
