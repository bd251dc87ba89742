//! `cluster restore` creates a new cluster from a backup. Nothing is written until the whole backup
//! has been verified.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::config::{ClusterConfig, CoordinatorSection};
use api::protocol::connect::read_token;
use api::spec::buckets::is_object_uri;
use api::{Address, ExitClass, NodeId};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator::Coordinator;
use coordinator_core::Records;
use coordinator_core::kinds::backup::{self, BackupInfo};
use coordinator_core::kinds::team::{closed_locations, roles_enabled};
use coordinator_core::restored::RestoreMarker;
use coordinator_core::store_move::{self, StoreBase, StoreMove};
use serde::Serialize;
use serde_json::json;
use store::Store;
use store::repository::{BackupHead, BackupRepository};
use store::signing::token_id;
use tokio::net::TcpStream;

use super::folder::{
    BackupFolder, BackupManifest, ObjectChecksum, RECORDS_FILE, copy_all, open_raw_store,
};
use super::{foreign, relocate};
use crate::args::GlobalArgs;
use crate::certificates::create_private_folder;
use crate::commands::team::location_uri;
use crate::context::{DEFAULT_DIR, load_config};
use crate::error::{CliError, ErrorContext, Result};
use crate::{output, slow_cluster};

/// How long to wait for a coordinator of the original cluster to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `cluster restore`.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The folder or S3 URI that `cluster backup` or a backup schedule has written to.
    pub backup: String,
    /// The file with the encryption key of scheduled backups.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// The scheduled backup to use [default: the newest complete one; with --check, the newest].
    #[arg(long, requires = "key_file")]
    pub number: Option<u64>,
    /// Only list the scheduled backups.
    #[arg(long, requires = "key_file", conflicts_with_all = ["check", "number", "node", "former_store"])]
    pub list: bool,
    /// Only check that the backup is intact.
    #[arg(long)]
    pub check: bool,
    /// Id of this coordinator [default: coordinator.node in cluster.toml].
    #[arg(long, conflicts_with = "check")]
    pub node: Option<u64>,
    /// A store that the cluster moved away from under an earlier release. URIs in that store are
    /// rewritten too.
    #[arg(long, value_name = "URI", conflicts_with = "check")]
    pub former_store: Option<String>,
    /// Restore even if an address of the previous cluster is in use by an unknown program.
    #[arg(long, conflicts_with_all = ["check", "list"])]
    pub ignore_used_address: bool,
}

/// Restores one coordinator's records, and copies back the objects that the store lacks.
pub async fn restore(global: &GlobalArgs, args: &RestoreArgs) -> Result<()> {
    let (config, start_instructions) = resolve_restore_target(global, args)?;
    let is_store_uri = |uri: &&String| uri.starts_with("file:///") || is_object_uri(uri);
    if let Some(uri) = args.former_store.as_ref().filter(|uri| !is_store_uri(uri)) {
        let message = format!(
            "--former-store: found `{uri}`, expected its store.uri, such as s3://bucket/prefix"
        );
        return Err(CliError::usage(message));
    }
    if BackupFolder::local_path(&args.backup).is_some_and(|path| !path.is_dir()) {
        let message = format!(
            "no backup in `{}`: expected a folder that `cluster backup` has written",
            args.backup
        );
        return Err(CliError::new(ExitClass::NotFound, message));
    }

    let node = config.coordinator.node;
    let dir = &config.cluster.dir;
    let raft_dir = dir.join(format!("raft/{node}"));
    if !args.check && !args.list && raft_dir.exists() {
        let message = format!("`{}` already contains the records of a cluster", raft_dir.display());
        return Err(CliError::new(ExitClass::Conflict, message).with_hint(
            "restore to an empty folder, or stop the coordinator and move this folder away",
        ));
    }

    let mut folder = BackupFolder::open(&config.store, &args.backup)?;
    let mut missing = Vec::new();
    let mut json_result = json!({});
    if let Some(repository) = open_repository(&folder, args).await? {
        if args.list {
            return list_backups(global, &repository, &config.cluster.token_file).await;
        }
        let (backup_header, skipped_numbers) =
            choose_backup(global, &repository, &config, args).await?;
        json_result = json!({
            "number": backup_header.number, "is_whole": backup_header.missing.is_empty(), "missing": backup_header.missing, "skipped": skipped_numbers,
        });
        folder = folder.with_snapshot(repository.snapshot(&backup_header).await?);
        missing = backup_header.missing;
    }

    let (id, manifest) = folder.read_manifest().await?;
    let packed_records = folder.read_file(RECORDS_FILE).await?;
    folder.verify_checksum(
        RECORDS_FILE,
        Some(&ObjectChecksum::from_content(&packed_records)),
        &manifest.records,
    )?;
    let records = coordinator::unpack_records(&packed_records);
    let mut records = records.or_usage(format!("a newer release wrote `{}`", args.backup))?;
    let backup_store = folder.open_objects(&config.store, "")?;
    // Without a destination, this only verifies the objects.
    copy_and_verify(&folder, &manifest, &backup_store, None, &BTreeSet::new()).await?;

    (json_result["id"], json_result["created_ms"]) = (json!(id), json!(manifest.created_ms));
    (json_result["objects"], json_result["bytes"]) =
        (json!(manifest.objects.len()), json!(super::total_bytes(&manifest)));
    json_result["has_store"] = json!(manifest.has_store);

    if args.check && !missing.is_empty() {
        let message = format!("backup {id} is missing {}", missing.join(", "));
        let hint = "the rest can be restored; --list shows which backups are complete";
        return Err(CliError::new(ExitClass::Corrupt, message).with_hint(hint));
    }
    if args.check {
        output::print_result(global, &json_result, &format!("backup {id} is intact"));
        return Ok(());
    }

    check_original_cluster_stopped(&config, &manifest, &id, args.ignore_used_address).await?;
    create_private_folder(dir)?;
    let store = open_raw_store(&config.store, &config.store_uri())?;
    let existing_keys: BTreeSet<String> =
        store.list("").await?.into_iter().map(|it| it.key).collect();
    if !manifest.has_store && existing_keys.is_empty() {
        eprintln!(
            "warning: the backup has only records, and the store is empty: checkpoints, models and logs were in `{}`",
            manifest.store_uri
        );
    }

    let relocation = StoreMove::between(&manifest.store_uri, &config.store_uri());
    let mut skipped_keys = existing_keys.clone();
    skipped_keys
        .extend(foreign::keys_to_skip(&backup_store, &manifest, &records, &existing_keys).await?);
    // Always restore the marker object that identifies the cluster. A leader may have written a new
    // marker to the emptied store. Scheduled backups treat a changed marker as data loss, so none
    // of them would count as complete.
    if let Some(marker_key) =
        StoreBase::from_records(&records).map(|store_base| store_base.marker_key())
    {
        skipped_keys.retain(|key| !key.starts_with(&marker_key));
    }
    if let Some(relocation) = &relocation {
        skipped_keys.extend(
            relocate::copy_project_files(
                &config.store,
                relocation,
                &folder,
                &manifest,
                &existing_keys,
            )
            .await?,
        );
    }

    copy_and_verify(&folder, &manifest, &backup_store, Some(&store), &skipped_keys).await?;
    if let Some(root) = store.folder() {
        manifest.buckets.restore(root, &existing_keys)?;
    }

    // The records may still refer to a store that the cluster moved away from before the backup.
    let uri = config.store_uri();
    let mut relocations = Vec::from_iter(relocation);
    for previous_uri in StoreBase::from_records(&records)
        .map(|store_base| store_base.uri)
        .iter()
        .chain(&args.former_store)
    {
        let earlier_relocation =
            StoreMove::between(previous_uri, &uri).filter(|it| !relocations.contains(it));
        relocations.extend(earlier_relocation);
    }
    for relocation in &relocations {
        coordinator::rewrite_objects(relocation, &records, &store, || {
            Store::open(&config.store, &uri)
        })
        .await?;
    }

    let location = location_to_restrict(&config, &records, &args.backup)?;
    for warning in
        store_move::apply_moves_to_backup(&mut records, &uri, &relocations, location.as_deref())
    {
        eprintln!("warning: {warning}");
    }

    let cleanup_rules = coordinator_core::cleanup::rules_by_project(&records);
    // `stop_all` only builds the writes, so this just checks whether the restore will stop any
    // schedule.
    if !backup::stop_all(&records).is_empty() {
        eprintln!(
            "warning: the backup schedules are now stopped, so that a test restore cannot replace \
             real backups: `cluster backup-schedule run` resumes them"
        );
    }

    let restore_marker = RestoreMarker { backup_id: id.clone(), created_ms: manifest.created_ms };
    Coordinator::restore(&config, records, manifest.term, &restore_marker, &manifest.token_id)?;
    for project in cleanup_rules.keys() {
        eprintln!(
            "warning: the cleanup rules for old runs and models of project `{project}` are now \
             disabled, because they would delete what was restored: tag the restored items with \
             `keep`, then set the rules again"
        );
    }

    let token_file = &config.cluster.token_file;
    let matching_token_file = find_token_file(token_file, &manifest.token_id);
    let has_token = matching_token_file.as_ref() == Some(token_file);
    if !has_token {
        eprintln!(
            "warning: `{}` is not the token of the previous cluster{}: copy {} there before you \
             start the cluster, or user keys and command secrets will not work",
            token_file.display(),
            if token_file.exists() { "" } else { " (the file is missing)" },
            matching_token_file.map_or(format!("its token {}", manifest.token_id), |path| format!(
                "`{}`",
                path.display()
            ))
        );
    }

    json_result["has_token"] = json!(has_token);
    json_result["node"] = json!(node);
    let message = format!(
        "restored backup {id} in `{}`; {start_instructions}\nusers, keys, the token and the signing keys were reset to the time of the backup: repeat any revocations, renewals and key retirements made since then",
        dir.display()
    );
    output::print_result(global, &json_result, &message);
    Ok(())
}

/// Opens the repository of scheduled backups. Returns `None` if the location holds a single backup
/// from `cluster backup`.
async fn open_repository(
    folder: &BackupFolder,
    args: &RestoreArgs,
) -> Result<Option<BackupRepository>> {
    let location = &args.backup;
    match (BackupRepository::exists_in(&folder.root).await?, &args.key_file) {
        (false, None) => Ok(None),
        (true, Some(file)) => {
            let key = store::repository::read_key(file)?;
            let advice = "set --key-file to the key file used for the backup schedule";
            Ok(Some(BackupRepository::open(folder.root.clone(), &key, advice).await?))
        }
        (true, None) => Err(CliError::usage(format!(
            "`{location}` has scheduled backups, which are encrypted: pass their key with --key-file"
        ))),
        (false, Some(_)) => Err(CliError::usage(format!(
            "`{location}` has no scheduled backups: check the location, or omit --key-file for a backup made by `cluster backup`"
        ))),
    }
}

/// Returns the file on this host that contains the token with this id.
fn find_token_file(token_file: &Path, id: &str) -> Option<PathBuf> {
    let files = [token_file.to_owned(), coordinator::previous_token_file(token_file, id)];
    files.into_iter().find(|file| read_token(file).is_ok_and(|token| token_id(&token) == id))
}

/// A row of `--list`.
#[derive(Serialize)]
struct BackupRow {
    #[serde(flatten)]
    summary: BackupInfo,
    token_id: Option<String>,
    token_file: Option<String>,
}

async fn list_backups(
    global: &GlobalArgs,
    repository: &BackupRepository,
    token_file: &Path,
) -> Result<()> {
    let backup_list = repository.list_backups().await?;
    let backups =
        Vec::from_iter(super::task::summarize_backups(&backup_list).into_iter().map(|summary| {
            let backup_header = backup_list.readable.iter().find(|it| it.number == summary.number);
            let token_id = backup_header.map(|it| it.token_id.clone()).filter(|it| !it.is_empty());
            let matching_file = token_id.as_ref().and_then(|id| find_token_file(token_file, id));
            BackupRow {
                summary,
                token_id,
                token_file: matching_file.map(|it| it.display().to_string()),
            }
        }));

    let format_row = |BackupRow { summary, token_id, token_file }: &BackupRow| {
        let time =
            jiff::Timestamp::from_second((summary.created_ms / 1_000) as i64).unwrap_or_default();
        let (time, size, state) = match (&summary.damage, summary.is_complete) {
            (Some(_), _) => ("-".to_owned(), "-".to_owned(), "damaged"),
            (None, true) => (time.to_string(), output::format_bytes(summary.bytes), "whole"),
            (None, false) => (time.to_string(), output::format_bytes(summary.bytes), "incomplete"),
        };
        let [id, file] = [token_id, token_file].map(|it| it.as_deref().unwrap_or("-").to_owned());
        vec![summary.number.to_string(), time, size, state.to_owned(), id, file]
    };

    let header = ["number", "time", "size", "state", "token", "token file"];
    output::print_list(global, &backups, &header, format_row, "no backups");
    Ok(())
}

/// Returns the scheduled backup to restore, and the numbers of the newer backups that were skipped.
async fn choose_backup(
    global: &GlobalArgs,
    repository: &BackupRepository,
    config: &ClusterConfig,
    args: &RestoreArgs,
) -> Result<(BackupHead, Vec<u64>)> {
    let backup_list = repository.list_backups().await?;
    let location = &args.backup;
    let backups = super::task::summarize_backups(&backup_list);

    // --check takes the newest backup even if it is broken, so that the failure is not hidden.
    let number = args.number.or(backup_list.newest_number().filter(|_| args.check));
    if let Some(error) = number.and_then(|it| backup_list.damaged.get(&it)) {
        return Err(CliError::from(error.clone())
            .with_hint("--list shows the other backups, and --check --number N tests one"));
    }

    let is_requested =
        |it: &BackupHead| number.map_or(it.missing.is_empty(), |number| it.number == number);
    let Some(backup_header) = backup_list.readable.into_iter().rfind(is_requested) else {
        if number.is_none() && !backups.is_empty() {
            let message = format!(
                "`{location}` has no complete backup: --list shows the others, and --number restores one"
            );
            return Err(CliError::new(ExitClass::Corrupt, message));
        }
        let number_suffix = number.map(|it| format!(" {it}")).unwrap_or_default();
        let message = format!(
            "`{location}` has no backup{number_suffix}: --list shows the available backups"
        );
        return Err(CliError::new(ExitClass::NotFound, message));
    };

    // With several coordinators, require --number. The original cluster could make another backup
    // between two restores, and the coordinators would then restore different backups.
    if number.is_none() && config.coordinator.members.len() > 1 {
        return Err(CliError::usage(format!(
            "all coordinators must restore the same backup: add --number {} for the latest complete one",
            backup_header.number
        )));
    }

    let skipped_backups = Vec::from_iter(
        backups.iter().filter(|it| number.is_none() && it.number > backup_header.number),
    );
    for newer_backup in &skipped_backups {
        let state = if newer_backup.damage.is_some() { "damaged" } else { "incomplete" };
        eprintln!("warning: skipping the newer backup {}, which is {state}", newer_backup.number);
    }

    if !global.json {
        eprintln!(
            "reading backup {}, created {}",
            backup_header.number,
            output::format_ago(backup_header.created_ms)
        );
    }
    if !backup_header.missing.is_empty() && !args.check {
        eprintln!(
            "warning: the backup is missing {}; --list shows which backups are complete",
            backup_header.missing.join(", ")
        );
    }

    Ok((backup_header, skipped_backups.iter().map(|it| it.number).collect()))
}

/// Returns the backup's URI, unless the records already block project members from reading it. They
/// may not, if an earlier release wrote the backup or if it was copied to this location.
fn location_to_restrict(
    config: &ClusterConfig,
    records: &Records,
    backup: &str,
) -> Result<Option<String>> {
    let location = location_uri(backup)?;
    let restricted_locations = closed_locations::list(records);
    let mut updated_locations = restricted_locations.clone();
    closed_locations::close(&mut updated_locations, &location);
    if updated_locations == restricted_locations {
        return Ok(None);
    }

    // With several coordinators, do not record a local path. Each host may have the backup at a
    // different path, and all coordinators must restore identical records.
    if BackupFolder::local_path(backup).is_none() || config.coordinator.members.len() <= 1 {
        return Ok(Some(location));
    }
    if roles_enabled(records) {
        eprintln!(
            "warning: if `{backup}` is in a project folder, block access to it with `cluster roles close {location}`"
        );
    }
    Ok(None)
}

/// Returns the configuration of the coordinator to restore, and instructions for starting it. With
/// --dir, or without --config, this is the coordinator of `cluster up`.
fn resolve_restore_target(
    global: &GlobalArgs,
    args: &RestoreArgs,
) -> Result<(ClusterConfig, String)> {
    let mut config = load_config(global)?;
    let mut start_instructions = match config.coordinator.members.len() {
        0 | 1 => "start the coordinator",
        _ => "restore it on the other coordinators too, then start them all",
    }
    .to_owned();

    if global.dir.is_some() || global.config.is_none() {
        let dir = global.dir.clone().unwrap_or_else(|| DEFAULT_DIR.into());
        config.cluster.token_file = dir.join("token");
        config.cluster.dir = dir;
        config.coordinator = CoordinatorSection::default();

        let mut command_line = "cluster up".to_owned();
        for (flag, path) in [("--config", &global.config), ("--dir", &global.dir)] {
            if let Some(path) = path.as_ref().map(|it| it.to_string_lossy()) {
                command_line += &format!(" {flag} {}", shlex::try_quote(&path).or_usage(flag)?);
            }
        }
        start_instructions = format!("start it with `{command_line}`");
    }

    config.coordinator.node = args.node.map_or(config.coordinator.node, NodeId);
    config.coordinator.join = false;
    config.coordinator.validate()?;
    config.coordinator.validate_bootstrap()?;
    Ok((config, start_instructions))
}

/// Reads all objects except `skipped_keys`, verifies them against the manifest, and writes them to
/// `destination` if there is one.
async fn copy_and_verify(
    folder: &BackupFolder,
    manifest: &BackupManifest,
    source: &Store,
    destination: Option<&Store>,
    skipped_keys: &BTreeSet<String>,
) -> Result<()> {
    let keys =
        manifest.objects.keys().filter(|key| !skipped_keys.contains(*key)).cloned().collect();
    for (key, checksum) in copy_all(source, destination, keys).await? {
        folder.verify_checksum(
            &format!("store/{key}"),
            checksum.as_ref(),
            &manifest.objects[&key],
        )?;
    }
    Ok(())
}

/// Fails if the original cluster still runs on the target store. Both clusters would own the same
/// objects, so each would delete data that the other needs.
async fn check_original_cluster_stopped(
    config: &ClusterConfig,
    manifest: &BackupManifest,
    id: &str,
    ignore_used_address: bool,
) -> Result<()> {
    if config.store_uri() != manifest.store_uri {
        return Ok(());
    }

    let token = read_token(&config.cluster.token_file).ok();
    // Without certificates, the token must not leave this host.
    let mut original_coordinators = manifest.coordinators.clone();
    original_coordinators.retain(|it| config.tls.is_enabled() || is_loopback(it));
    let client = token
        .and_then(|token| ClusterClient::new(&original_coordinators, &config.tls, &token).ok());
    let status_result = match client {
        // A cluster that is only slow must not count as stopped.
        Some(client) => Some(client.with_patience(slow_cluster::patience()?).status().await),
        None => None,
    };

    let (store, hint) = (
        &manifest.store_uri,
        "stop all of its coordinators, or give the new cluster another store.uri",
    );
    let message = match status_result {
        // These coordinators belong to the new cluster: they were restored from this same backup.
        Some(Ok(status)) if status.restored_from == id => return Ok(()),
        Some(Ok(_)) => format!("the previous cluster is still running with the store `{store}`"),
        Some(Err(ClientError::NoMajority(_) | ClientError::Unavailable(_))) => return Ok(()),
        _ if ignore_used_address => return Ok(()),
        // The status request fails if the original cluster has another token or other certificates,
        // such as those of `cluster up`. Probe its ports instead.
        _ => {
            let Some(address) = find_listening_address(&manifest.coordinators).await else {
                return Ok(());
            };
            format!(
                "the previous cluster may still run with the store `{store}`, because {address} is \
                 in use (if another program uses it, add --ignore-used-address)"
            )
        }
    };
    Err(CliError::new(ExitClass::Conflict, message).with_hint(hint))
}

fn is_loopback(address: &Address) -> bool {
    address.ip().is_some_and(|ip| ip.is_loopback())
}

/// Returns the first address that accepts a connection.
async fn find_listening_address(addresses: &[Address]) -> Option<&Address> {
    for address in addresses {
        let connection =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address.to_string()));
        if connection.await.is_ok_and(|it| it.is_ok()) {
            return Some(address);
        }
    }
    None
}
