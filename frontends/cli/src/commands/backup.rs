//! `cluster backup`: copies the records and the store of a cluster, also while it runs.
//!
//! A running cluster deletes objects that newer ones replace. So the backup takes several rounds: each reads the records again and
//! copies what is new, until the copy has what these records need.

mod buckets;
mod folder;
mod moving;
pub mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::records::{KIND_JOB, Workload};
use api::spec::buckets::is_outside_s3;
use api::spec::command::KIND_COMMAND;
use api::{ExitClass, Name};
use clap::Args;
use client::ClusterClient;
use coordinator_core::Records;
use coordinator_core::kinds::team::Project;
use serde_json::json;
use store::{Store, keys};

use self::buckets::Details;
use self::folder::{Folder, Manifest, RECORDS, Sum, copy_all, open_raw, token_id};
use super::team;
use crate::args::Global;
use crate::certificates::make_private_folder;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// A listing is no snapshot: an object that moves meanwhile is only in the next one.
const ROUNDS_MIN: u32 = 2;
const ROUNDS_MAX: u32 = 8;
/// Names the keys of the store, which can be renewed meanwhile.
const KEYS: &str = "encryption.json";

/// `cluster backup`.
#[derive(Debug, Args)]
pub struct Backup {
    /// A new or empty folder, or s3://BUCKET/PREFIX.
    pub to: String,
    /// Copy only the records, without checkpoints, models, logs and buckets. Restore it with the same store.
    #[arg(long)]
    pub without_store: bool,
}

/// The objects that were copied so far.
struct Copy {
    from: Store,
    to: Store,
    objects: BTreeMap<String, Sum>,
    /// The commands that were alive in some round.
    commands: BTreeSet<Name>,
}

impl Copy {
    /// Copies the new objects below a prefix. False if one was deleted before it could be read.
    async fn add(&mut self, prefix: &str) -> Result<bool> {
        let listed = self.from.list(prefix).await?.into_iter().map(|object| object.key);
        let new = listed.filter(|key| !self.objects.contains_key(key)).collect();
        let mut is_whole = true;
        for (key, sum) in copy_all(&self.from, Some(&self.to), new).await? {
            // Those that count are checked by name.
            is_whole &= sum.is_some() || key.contains("/checkpoints/");
            self.objects.extend(sum.map(|sum| (key, sum)));
        }
        Ok(is_whole)
    }

    /// Copies the store's former keys, without which older objects cannot be read.
    async fn add_keys(&mut self) -> Result<()> {
        let mark = copy_all(&self.from, Some(&self.to), vec![KEYS.to_owned()]).await?;
        self.objects.extend(mark.into_iter().filter_map(|(key, sum)| Some((key, sum?))));
        Ok(())
    }

    /// Copies the trees of a command again, which are replaced in place, and then their content. False if they have changed
    /// meanwhile, because content that they named may be gone then.
    async fn add_files(&mut self, command: &Name) -> Result<bool> {
        let listed = self.from.list(&keys::files_trees(command)).await?;
        let trees: Vec<String> = listed.into_iter().map(|object| object.key).collect();
        let copied = copy_all(&self.from, Some(&self.to), trees.clone()).await?;
        self.add(&keys::files_content(command)).await?;
        let is_same = copy_all(&self.from, None, trees).await? == copied;
        self.objects.extend(copied.into_iter().filter_map(|(key, sum)| Some((key, sum?))));
        Ok(is_same)
    }

    /// Copies first what the records name and a running cluster soon deletes. Returns what is missing all the same. `readable`
    /// is the copy with the store's key, unless checkpoints are left out.
    async fn add_needed(
        &mut self,
        records: &Records,
        readable: Option<&Store>,
    ) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for (key, found) in records.live(KIND_JOB, "").chain(records.live(KIND_COMMAND, "")) {
            let job: Workload<api::Spec> = serde_json::from_slice(&found.json).or_internal(key)?;
            let newest = job.status.checkpoint.filter(|_| !job.status.phase.is_terminal());
            let Some((newest, readable)) = newest.zip(readable) else { continue };
            self.add(&keys::checkpoints(&job.id)).await?;
            let whole =
                checkpoint::find_complete(readable, &job.id, Some(newest.generation)).await?;
            if !whole.iter().any(|fact| fact.manifest_key == newest.manifest_key) {
                missing.push(format!("the checkpoint of `{}` at step {}", job.id, newest.step.0));
            }
        }
        if readable.is_some() {
            self.commands
                .extend(records.live(KIND_COMMAND, "").flat_map(|(key, _)| key.id.parse()));
        }
        for command in self.commands.clone() {
            if !self.add_files(&command).await? {
                missing.push(format!("a consistent state of the files of `{command}`"));
            }
        }
        let head = records.head();
        if !head.segments.is_empty() {
            self.add(&history::records::folder(&head.folder)).await?;
        }
        for segment in &head.segments {
            let key = history::records::key(&head.folder, segment.last, &segment.nonce);
            // An encrypted object may have a suffix.
            let next = self.objects.range(key.clone()..).next();
            if !next.is_some_and(|(found, _)| found.starts_with(&key)) {
                missing.push(format!("the archived records in `{key}`"));
            }
        }
        Ok(missing)
    }
}

/// Makes the backup.
pub async fn backup(global: &Global, args: &Backup) -> Result<()> {
    let (access, section) = Access::find(global)?;
    // A key reaches only parts of the store.
    let token = access.cluster_token()?;
    let client = Reader::open(global, &access).await?;
    let from = open_raw(&section, &access.store_uri)?;
    let folder = open_empty(&section, &from, &access.store_uri, &args.to).await?;
    let is_closed = close(&client.in_project(""), &args.to).await?;
    let mut reply = client.backup().await?;
    let readable = Store::open(&section, &folder.objects_uri)?;
    let readable = Some(&readable).filter(|_| !args.without_store);
    let to = open_raw(&section, &folder.objects_uri)?;
    let mut copy = Copy { from, to, objects: BTreeMap::new(), commands: BTreeSet::new() };
    let mut round = 1;
    let (count, missing) = loop {
        let records = coordinator::unpack_records(&reply.records).map_err(CliError::internal)?;
        copy.add_keys().await?;
        let missing = copy.add_needed(&records, readable).await?;
        let is_whole = args.without_store || (copy.add("").await? && round >= ROUNDS_MIN);
        if (is_whole && missing.is_empty()) || round == ROUNDS_MAX {
            if !is_whole {
                eprintln!(
                    "warning: objects were replaced in each of {ROUNDS_MAX} rounds: the backup may lack the newest logs and metrics"
                );
            }
            break (records.count_all(), missing);
        }
        (reply, round) = (client.backup().await?, round + 1);
    };

    copy.add_keys().await?;
    let root = copy.from.folder().filter(|_| !args.without_store);
    let buckets =
        root.map(|root| Details::find(root, &copy.objects)).transpose()?.unwrap_or_default();
    let manifest = Manifest {
        created_ms: output::now_ms(),
        term: reply.term,
        coordinators: access.coordinators.clone(),
        store_uri: access.store_uri.clone(),
        token_id: token_id(&token),
        has_store: !args.without_store,
        records: Sum::of(&reply.records),
        objects: copy.objects,
        buckets,
    };
    folder.top.put(RECORDS, reply.records.into()).await?;
    let id = folder.write(&manifest).await?;
    let (objects, bytes) = (manifest.objects.len(), size(&manifest));
    let document = json!({
        "id": id, "backup": args.to, "records": count, "objects": objects, "bytes": bytes, "missing": missing,
        "closed": is_closed,
    });
    let text = format!(
        "backup {id} in `{}`: the records and {} of the store, {}\n\
         it does not have the token, the certificates and the store's key: keep a copy of these",
        args.to,
        output::count(objects, "object"),
        output::bytes(bytes)
    );
    output::result(global, &document, &text);
    if missing.is_empty() {
        return Ok(());
    }
    let text = format!("the backup lacks {}", missing.join(", "));
    let hint = "the store lacks them too, or replaces them faster than they are copied: stop the job, and make another backup";
    Err(CliError::new(ExitClass::Corrupt, text).with_hint(hint).told_by_result())
}

/// Closes the place before it has anything. A leader of an earlier release cannot. Then the backup goes on, with a warning, only
/// if no project can read it there.
async fn close(client: &ClusterClient, place: &str) -> Result<bool> {
    let uri = team::address_of(place)?;
    let Err(error) = team::close(client, &uri).await else { return Ok(true) };
    let is_reached = match uri.strip_prefix("file://").map(Path::new) {
        _ if !client.whoami().await?.are_roles_on => false,
        None => true,
        Some(path) => {
            let folders = client.all::<Project>().await?.into_iter().flat_map(|it| it.spec.folders);
            folders.map(|it| store::reach::without_links(&it)).any(|it| path.starts_with(it))
        }
    };
    let text = format!("cannot close `{place}` to the members of projects: {}", error.message());
    if is_reached {
        let hint = "nothing was copied, because they could read it there: choose a folder that belongs to no project";
        return Err(CliError::new(ExitClass::Conflict, text).with_hint(hint));
    }
    eprintln!(
        "warning: {text}; before roles let a project reach it, run `cluster roles close {place}`"
    );
    Ok(false)
}

fn size(manifest: &Manifest) -> u64 {
    manifest.objects.values().map(|sum| sum.bytes).sum::<u64>() + manifest.records.bytes
}

async fn open_empty(
    section: &api::config::StoreSection,
    store: &Store,
    store_uri: &str,
    name: &str,
) -> Result<Folder> {
    let is_inside = match (Folder::path(name), store.folder()) {
        (Some(path), Some(root)) => {
            let path = std::path::absolute(path).or_usage(name)?;
            let existing = path.ancestors().find_map(|folder| folder.canonicalize().ok());
            existing.is_some_and(|folder| folder.starts_with(root))
        }
        // There, the cluster's own bucket is a folder of the store.
        _ if is_outside_s3(store_uri) && Path::new(name).starts_with("s3://cohort") => true,
        _ => Path::new(name).starts_with(store_uri),
    };
    if is_inside {
        return Err(CliError::usage(format!("`{name}` is inside the store: choose another place")));
    }
    Folder::path(name).into_iter().try_for_each(make_private_folder)?;
    let folder = Folder::open(section, name)?;
    let is_empty = match folder.top.folder() {
        Some(path) => path
            .read_dir()
            .or_usage(name)?
            .all(|it| it.is_ok_and(|it| it.file_name() == "lost+found")),
        None => folder.top.list("").await?.is_empty(),
    };
    let text = format!("`{name}` is not empty: each backup needs a folder of its own");
    if is_empty { Ok(folder) } else { Err(CliError::new(ExitClass::Conflict, text)) }
}
