//! `cluster restore` creates a new cluster from a backup. Nothing is written until the whole backup
//! has been verified.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::config::{ClusterConfig, CoordinatorSection};
use api::protocol::connect::read_token;
use api::spec::buckets::is_object;
use api::{Address, ExitClass, NodeId};
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator::Coordinator;
use coordinator_core::Records;
use coordinator_core::kinds::backup::{self, Kept};
use coordinator_core::kinds::team::{are_on, places};
use coordinator_core::moved::{self, Base, Move};
use coordinator_core::restored::Restored;
use serde::Serialize;
use serde_json::json;
use store::Store;
use store::repository::{Head, Repository};
use store::signing::token_id;
use tokio::net::TcpStream;

use super::folder::{Folder, Manifest, RECORDS, Sum, copy_all, open_raw};
use super::{foreign, moving};
use crate::args::Global;
use crate::certificates::make_private_folder;
use crate::commands::team::address_of;
use crate::context::{DIR_DEFAULT, load_config};
use crate::error::{CliError, Context, Result};
use crate::output;

/// How long to wait for a coordinator of the original cluster to accept a connection.
const CONNECT_WAIT: Duration = Duration::from_secs(2);

/// Arguments of `cluster restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// The folder or S3 URI that `cluster backup` or a backup schedule has written to.
    pub backup: String,
    /// The file with the encryption key of scheduled backups.
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// The scheduled backup to use [default: the newest whole one; with --check, the newest].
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
}

/// Restores one coordinator, and the objects that the store lacks.
pub async fn restore(global: &Global, args: &Restore) -> Result<()> {
    let (config, start) = target(global, args)?;
    let is_store = |uri: &&String| uri.starts_with("file:///") || is_object(uri);
    if let Some(uri) = args.former_store.as_ref().filter(|uri| !is_store(uri)) {
        let text = format!(
            "--former-store: found `{uri}`, expected its store.uri, such as s3://bucket/prefix"
        );
        return Err(CliError::usage(text));
    }
    if Folder::path(&args.backup).is_some_and(|path| !path.is_dir()) {
        let text = format!(
            "no backup in `{}`: expected a folder that `cluster backup` has written",
            args.backup
        );
        return Err(CliError::new(ExitClass::NotFound, text));
    }

    let (node, dir) = (config.coordinator.node, &config.cluster.dir);
    let own = dir.join(format!("raft/{node}"));
    if !args.check && !args.list && own.exists() {
        let text = format!("`{}` has the records of a cluster already", own.display());
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(
            "restore to an empty folder, or stop the coordinator and move this one away",
        ));
    }

    let mut folder = Folder::open(&config.store, &args.backup)?;
    let (mut missing, mut document) = (Vec::new(), json!({}));
    if let Some(repository) = open_repository(&folder, args).await? {
        if args.list {
            return list(global, &repository, &config.cluster.token_file).await;
        }
        let (head, skipped) = choose(global, &repository, &config, args).await?;
        document = json!({
            "number": head.number, "is_whole": head.missing.is_empty(), "missing": head.missing, "skipped": skipped,
        });
        folder = folder.of_snapshot(repository.snapshot(&head).await?);
        missing = head.missing;
    }

    let (id, manifest) = folder.read().await?;
    let packed = folder.get(RECORDS).await?;
    folder.compare(RECORDS, Some(&Sum::of(&packed)), &manifest.records)?;
    let records = coordinator::unpack_records(&packed);
    let mut records = records.or_usage(format!("a newer release has written `{}`", args.backup))?;
    let objects = folder.objects(&config.store, "")?;
    copy(&folder, &manifest, &objects, None, &BTreeSet::new()).await?;

    (document["id"], document["created_ms"]) = (json!(id), json!(manifest.created_ms));
    (document["objects"], document["bytes"]) =
        (json!(manifest.objects.len()), json!(super::size(&manifest)));
    document["has_store"] = json!(manifest.has_store);

    if args.check && !missing.is_empty() {
        let text = format!("backup {id} lacks {}", missing.join(", "));
        let hint = "the rest can be restored; --list shows the backups that are whole";
        return Err(CliError::new(ExitClass::Corrupt, text).with_hint(hint));
    }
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

    let moved = Move::between(&manifest.store_uri, &config.store_uri());
    let mut skipped = present.clone();
    skipped.extend(foreign::keys_to_skip(&objects, &manifest, &records, &present).await?);
    // Always restore the marker that identifies the cluster. A leader may have written a new one to
    // the emptied store, and then no later backup would count as complete.
    if let Some(mark) = Base::of(&records).map(|base| base.mark_key()) {
        skipped.retain(|key| !key.starts_with(&mark));
    }
    if let Some(moved) = &moved {
        skipped
            .extend(moving::copy_files(&config.store, moved, &folder, &manifest, &present).await?);
    }

    copy(&folder, &manifest, &objects, Some(&store), &skipped).await?;
    if let Some(root) = store.folder() {
        manifest.buckets.restore(root, &present)?;
    }

    // The records may still refer to a store that the cluster moved away from before the backup.
    let (uri, mut moves) = (config.store_uri(), Vec::from_iter(moved));
    for former in Base::of(&records).map(|base| base.uri).iter().chain(&args.former_store) {
        let earlier = Move::between(former, &uri).filter(|it| !moves.contains(it));
        moves.extend(earlier);
    }
    for moved in &moves {
        coordinator::rewrite_objects(moved, &records, &store, || Store::open(&config.store, &uri))
            .await?;
    }

    let place = place_to_close(&config, &records, &args.backup)?;
    for warning in moved::restore(&mut records, &uri, &moves, place.as_deref()) {
        eprintln!("warning: {warning}");
    }

    let ruled = coordinator_core::cleanup::rules(&records);
    if !backup::stop_all(&records).is_empty() {
        eprintln!(
            "warning: the backup schedules are now stopped, so that a trial replaces no real backup: `cluster backup-schedule run` \
             continues them"
        );
    }

    let origin = Restored { backup: id.clone(), created_ms: manifest.created_ms };
    Coordinator::restore(&config, records, manifest.term, &origin, &manifest.token_id)?;
    for project in ruled.keys() {
        eprintln!(
            "warning: the rules for old runs and models of project `{project}` are now off, because they would delete \
             what was restored: tag that with `keep`, and set them again"
        );
    }

    let token_file = &config.cluster.token_file;
    let found = find_token(token_file, &manifest.token_id);
    let has_token = found.as_ref() == Some(token_file);
    if !has_token {
        eprintln!(
            "warning: `{}` is not the token of the former cluster{}: copy {} there before you start it, or users' keys and \
             the secrets of commands do not work",
            token_file.display(),
            if token_file.exists() { "" } else { " (the file is missing)" },
            found.map_or(format!("its token {}", manifest.token_id), |it| format!(
                "`{}`",
                it.display()
            ))
        );
    }

    document["has_token"] = json!(has_token);
    document["node"] = json!(node);
    let text = format!(
        "restored backup {id} in `{}`; {start}\nusers, keys, the token and the signing keys are as they were then: revoke, renew and retire again what you have since",
        dir.display()
    );
    output::result(global, &document, &text);
    Ok(())
}

/// Opens the repository of scheduled backups. Returns `None` if the location holds a single backup
/// from `cluster backup`.
async fn open_repository(folder: &Folder, args: &Restore) -> Result<Option<Repository>> {
    let place = &args.backup;
    match (Repository::is_at(&folder.top).await?, &args.key_file) {
        (false, None) => Ok(None),
        (true, Some(file)) => {
            let key = store::repository::read_key(file)?;
            let advice = "give --key-file the file with which their schedule was set";
            Ok(Some(Repository::open(folder.top.clone(), &key, advice).await?))
        }
        (true, None) => Err(CliError::usage(format!(
            "`{place}` has scheduled backups, which are encrypted: give their key with --key-file"
        ))),
        (false, Some(_)) => Err(CliError::usage(format!(
            "`{place}` has no scheduled backups: correct the place, or leave out --key-file for one of `cluster backup`"
        ))),
    }
}

/// Returns the file on this host that contains the token with this id.
fn find_token(token_file: &Path, id: &str) -> Option<PathBuf> {
    let files = [token_file.to_owned(), coordinator::former_token_file(token_file, id)];
    files.into_iter().find(|file| read_token(file).is_ok_and(|token| token_id(&token) == id))
}

/// A row of `--list`.
#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    kept: Kept,
    token_id: Option<String>,
    token_file: Option<String>,
}

async fn list(global: &Global, repository: &Repository, token_file: &Path) -> Result<()> {
    let heads = repository.heads().await?;
    let all = Vec::from_iter(super::task::kept(&heads).into_iter().map(|kept| {
        let head = heads.readable.iter().find(|it| it.number == kept.number);
        let token_id = head.map(|it| it.token_id.clone()).filter(|it| !it.is_empty());
        let found = token_id.as_ref().and_then(|id| find_token(token_file, id));
        Listed { kept, token_id, token_file: found.map(|it| it.display().to_string()) }
    }));

    let row = |Listed { kept, token_id, token_file }: &Listed| {
        let time =
            jiff::Timestamp::from_second((kept.created_ms / 1_000) as i64).unwrap_or_default();
        let (time, size, state) = match (&kept.damage, kept.is_whole) {
            (Some(_), _) => ("-".to_owned(), "-".to_owned(), "damaged"),
            (None, true) => (time.to_string(), output::bytes(kept.bytes), "whole"),
            (None, false) => (time.to_string(), output::bytes(kept.bytes), "incomplete"),
        };
        let [id, file] = [token_id, token_file].map(|it| it.as_deref().unwrap_or("-").to_owned());
        vec![kept.number.to_string(), time, size, state.to_owned(), id, file]
    };

    let header = ["number", "time", "size", "state", "token", "token file"];
    output::list(global, &all, &header, row, "no backups");
    Ok(())
}

/// Returns the scheduled backup to restore, and the numbers of the newer backups that were skipped.
async fn choose(
    global: &Global,
    repository: &Repository,
    config: &ClusterConfig,
    args: &Restore,
) -> Result<(Head, Vec<u64>)> {
    let (heads, place) = (repository.heads().await?, &args.backup);
    let all = super::task::kept(&heads);

    // --check takes the newest backup even if it is broken, so that the failure is not hidden.
    let number = args.number.or(heads.newest().filter(|_| args.check));
    if let Some(error) = number.and_then(|it| heads.damaged.get(&it)) {
        return Err(CliError::from(error.clone())
            .with_hint("--list shows the other backups, and --check --number N tests one"));
    }

    let is_meant = |it: &Head| number.map_or(it.missing.is_empty(), |number| it.number == number);
    let Some(head) = heads.readable.into_iter().rfind(is_meant) else {
        if number.is_none() && !all.is_empty() {
            let text = format!(
                "`{place}` has no whole backup: --list shows the others, and --number restores one"
            );
            return Err(CliError::new(ExitClass::Corrupt, text));
        }
        let which = number.map(|it| format!(" {it}")).unwrap_or_default();
        let text = format!("`{place}` has no backup{which}: --list shows those that it has");
        return Err(CliError::new(ExitClass::NotFound, text));
    };

    // The original cluster could make another backup between the restores of two coordinators.
    if number.is_none() && config.coordinator.members.len() > 1 {
        return Err(CliError::usage(format!(
            "all coordinators must restore the same backup: add --number {} for the newest whole one",
            head.number
        )));
    }

    let skipped =
        Vec::from_iter(all.iter().filter(|it| number.is_none() && it.number > head.number));
    for newer in &skipped {
        let state = if newer.damage.is_some() { "damaged" } else { "incomplete" };
        eprintln!("warning: skipping the newer backup {}, which is {state}", newer.number);
    }

    if !global.json {
        eprintln!(
            "reading number {}, which was made {}",
            head.number,
            output::ago(head.created_ms)
        );
    }
    if !head.missing.is_empty() && !args.check {
        eprintln!(
            "warning: it lacks {}; --list shows the backups that are whole",
            head.missing.join(", ")
        );
    }

    Ok((head, skipped.iter().map(|it| it.number).collect()))
}

/// Returns the backup's URI if it still has to be closed to project members. The records may not
/// list it, because earlier releases did not record it or because this backup is a copy.
fn place_to_close(
    config: &ClusterConfig,
    records: &Records,
    backup: &str,
) -> Result<Option<String>> {
    let (place, known) = (address_of(backup)?, places::all(records));
    let mut closed = known.clone();
    places::close(&mut closed, &place);
    if closed == known {
        return Ok(None);
    }

    // All coordinators must restore the same bytes, and each host may have the folder at another path.
    if Folder::path(backup).is_none() || config.coordinator.members.len() <= 1 {
        return Ok(Some(place));
    }
    if are_on(records) {
        eprintln!(
            "warning: if `{backup}` is in a folder of a project, close it with `cluster roles close {place}`"
        );
    }
    Ok(None)
}

/// Returns the configuration of the coordinator to restore, and instructions for starting it. With
/// --dir, or without --config, this is the coordinator of `cluster up`.
fn target(global: &Global, args: &Restore) -> Result<(ClusterConfig, String)> {
    let mut config = load_config(global)?;
    let mut start = match config.coordinator.members.len() {
        0 | 1 => "start the coordinator",
        _ => "restore it for the other coordinators, too, and then start all of them",
    }
    .to_owned();

    if global.dir.is_some() || global.config.is_none() {
        let dir = global.dir.clone().unwrap_or_else(|| DIR_DEFAULT.into());
        config.cluster.token_file = dir.join("token");
        (config.cluster.dir, config.coordinator) = (dir, CoordinatorSection::default());

        let mut line = "cluster up".to_owned();
        for (flag, path) in [("--config", &global.config), ("--dir", &global.dir)] {
            if let Some(path) = path.as_ref().map(|it| it.to_string_lossy()) {
                line += &format!(" {flag} {}", shlex::try_quote(&path).or_usage(flag)?);
            }
        }
        start = format!("start it with `{line}`");
    }

    config.coordinator.node = args.node.map_or(config.coordinator.node, NodeId);
    config.coordinator.join = false;
    config.coordinator.validate()?;
    config.coordinator.validate_first()?;
    Ok((config, start))
}

/// Reads all objects except `skipped_keys`, verifies them against the manifest, and writes them to
/// `destination` if there is one.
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

/// Fails if the original cluster still runs on the target store. Both clusters would own the same
/// objects, so each would delete data that the other needs.
async fn check_former(config: &ClusterConfig, manifest: &Manifest, id: &str) -> Result<()> {
    if config.store_uri() != manifest.store_uri {
        return Ok(());
    }

    let token = read_token(&config.cluster.token_file).ok();
    // Without certificates, the token must not leave this host.
    let mut former = manifest.coordinators.clone();
    former.retain(|it| config.tls.is_enabled() || is_loopback(it));
    let client = token.and_then(|token| ClusterClient::new(&former, &config.tls, &token).ok());
    let answer = match client {
        Some(client) => Some(client.status().await),
        None => None,
    };

    let (store, hint) = (
        &manifest.store_uri,
        "stop all of its coordinators, or give the new cluster another store.uri",
    );
    let text = match answer {
        Some(Ok(status)) if status.origin == id => return Ok(()),
        Some(Ok(_)) => format!("the former cluster still runs with the store `{store}`"),
        Some(Err(ClientError::NoMajority(_) | ClientError::Unavailable(_))) => return Ok(()),
        // The status is not available with a different token or certificates, such as those of
        // `cluster up`. Probe the ports instead.
        _ => {
            let Some(address) = listening(&manifest.coordinators).await else { return Ok(()) };
            let text = format!(
                "the former cluster may still run with the store `{store}`, because {address} is in use"
            );
            // On a remote host, another program may have taken over the address permanently.
            if !is_loopback(address) {
                eprintln!("warning: {text}: {hint}");
                return Ok(());
            }
            text
        }
    };
    Err(CliError::new(ExitClass::Conflict, text).with_hint(hint))
}

fn is_loopback(address: &Address) -> bool {
    address.ip().is_some_and(|ip| ip.is_loopback())
}

/// Returns the first address that accepts a connection.
async fn listening(addresses: &[Address]) -> Option<&Address> {
    for address in addresses {
        let connected = tokio::time::timeout(CONNECT_WAIT, TcpStream::connect(address.to_string()));
        if connected.await.is_ok_and(|it| it.is_ok()) {
            return Some(address);
        }
    }
    None
}
