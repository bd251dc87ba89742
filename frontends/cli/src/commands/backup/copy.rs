//! Copies the object store of a running cluster for a backup.
//!
//! The cluster keeps deleting objects that newer ones replace, so a backup takes several rounds.
//! Each round reads the records again and copies the new objects, until the copy has everything
//! that these records refer to.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{KIND_JOB, Workload};
use api::spec::command::KIND_COMMAND;
use api::{Name, pb};
use client::ClusterClient;
use coordinator_core::Records;
use store::repository::Writer;
use store::{Store, StoreKey, keys};

use super::buckets::Details;
use super::folder::{KEYS, OBJECTS, Sum, copy_all};
use crate::error::{CliError, Context, Result};

/// A listing is not a snapshot: an object that moves during one listing appears only in the next.
const ROUNDS_MIN: u32 = 2;
const ROUNDS_MAX: u32 = 8;

/// The destination of the copied objects.
pub(super) enum Target<'a> {
    Folder(Store),
    Repository(&'a mut Writer),
}

/// The result of copying a store: everything needed to write the backup's manifest.
pub(super) struct Copied {
    /// The records of the last round.
    pub(super) reply: pb::BackupReply,
    /// The number of records in `reply`.
    pub(super) count: usize,
    pub(super) objects: BTreeMap<String, Sum>,
    pub(super) buckets: Details,
    /// Descriptions of the data that the records refer to but the copy lacks.
    pub(super) missing: Vec<String>,
}

/// Copies the store `source`, which must have been opened without its encryption `key`.
pub(super) async fn copy(
    client: &ClusterClient,
    (from, key): (Store, Option<StoreKey>),
    to: Target<'_>,
    has_store: bool,
) -> Result<Copied> {
    let mut copy = Copy { from, key, to, objects: BTreeMap::new(), commands: BTreeSet::new() };
    let (mut reply, mut round) = (client.backup().await?, 1);

    let (count, missing) = loop {
        let records = coordinator::unpack_records(&reply.records).map_err(CliError::internal)?;
        copy.add_keys().await?;
        let missing = copy.add_needed(&records, has_store).await?;
        let is_whole = !has_store || (copy.add("").await? && round >= ROUNDS_MIN);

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
    let root = copy.from.folder().filter(|_| has_store);
    let buckets =
        root.map(|root| Details::find(root, &copy.objects)).transpose()?.unwrap_or_default();
    Ok(Copied { reply, count, objects: copy.objects, buckets, missing })
}

/// Copies objects, and tracks which ones have been copied so far.
struct Copy<'a> {
    from: Store,
    key: Option<StoreKey>,
    to: Target<'a>,
    objects: BTreeMap<String, Sum>,
    /// The command workloads that were live in any round.
    commands: BTreeSet<Name>,
}

impl Copy<'_> {
    /// Copies the objects given as `(key, version)`. Returns each one's checksum, or `None` if it
    /// does not exist.
    async fn copy(
        &mut self,
        listed: Vec<(String, Option<String>)>,
    ) -> Result<BTreeMap<String, Option<Sum>>> {
        let copied = match &mut self.to {
            Target::Folder(to) => {
                let keys = listed.into_iter().map(|(key, _)| key).collect();
                copy_all(&self.from, Some(&*to), keys).await?
            }
            Target::Repository(writer) => {
                let sums = writer.copy(&self.from, OBJECTS, listed).await?.into_iter();
                let sum = |(bytes, sha256)| Sum { bytes, sha256 };
                sums.map(|(key, found)| (key, found.map(sum))).collect()
            }
        };

        self.objects
            .extend(copied.iter().filter_map(|(key, sum)| Some((key.clone(), sum.clone()?))));
        Ok(copied)
    }

    /// Opens the copy as the cluster would read it, with decryption.
    fn readable(&self) -> Store {
        let raw = match &self.to {
            Target::Folder(to) => to.clone(),
            Target::Repository(writer) => writer.files().store(OBJECTS),
        };
        self.key.iter().fold(raw, Store::encrypted)
    }

    /// Copies the new objects under `prefix`. Returns `false` if one was deleted before it could be
    /// read.
    async fn add(&mut self, prefix: &str) -> Result<bool> {
        let mut new = self.from.versions(prefix).await?;
        new.retain(|(key, _)| !self.objects.contains_key(key));
        // Deleted checkpoints are tolerated here: `copy_referenced` checks the required ones by
        // name.
        let copied = self.copy(new).await?;
        Ok(copied.iter().all(|(key, sum)| sum.is_some() || key.contains("/checkpoints/")))
    }

    /// Copies the store's previous encryption keys, without which older objects cannot be read.
    async fn add_keys(&mut self) -> Result<()> {
        self.copy(vec![(KEYS.to_owned(), None)]).await.map(drop)
    }

    /// Copies a command's file trees, and then the content that they refer to. Trees are replaced
    /// in place, so they are always copied again. Returns `false` if they changed during the copy,
    /// because some of that content may then be gone.
    async fn add_files(&mut self, command: &Name) -> Result<bool> {
        let listed = self.from.list(&keys::files_trees(command)).await?;
        let trees: Vec<String> = listed.into_iter().map(|object| object.key).collect();
        let copied = self.copy(trees.iter().map(|key| (key.clone(), None)).collect()).await?;
        self.add(&keys::files_content(command)).await?;
        Ok(copy_all(&self.from, None, trees).await? == copied)
    }

    /// Copies the objects that the records refer to and that a running cluster may soon delete.
    /// Returns descriptions of those that are still missing.
    async fn add_needed(&mut self, records: &Records, has_store: bool) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for (key, found) in records.live(KIND_JOB, "").chain(records.live(KIND_COMMAND, "")) {
            let job: Workload<api::Spec> = serde_json::from_slice(&found.json).or_internal(key)?;
            let newest = job.status.checkpoint.filter(|_| !job.status.phase.is_terminal());
            let Some(newest) = newest.filter(|_| has_store) else { continue };

            self.add(&keys::checkpoints(&job.id)).await?;
            let (readable, generation) = (self.readable(), Some(newest.generation));
            let whole = checkpoint::find_complete(&readable, &job.id, generation).await?;
            if !whole.iter().any(|fact| fact.manifest_key == newest.manifest_key) {
                missing.push(format!("the checkpoint of `{}` at step {}", job.id, newest.step.0));
            }
        }

        if has_store {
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
