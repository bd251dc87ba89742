//! Copies the object store of a running cluster for a backup.
//!
//! While the copy runs, the cluster keeps writing new objects and deleting the ones that they
//! supersede. A backup therefore takes several rounds. Each round reads the cluster's records (its
//! metadata) again and copies the new objects, until the copy has everything that these records
//! refer to.

use std::collections::{BTreeMap, BTreeSet};

use api::records::{KIND_JOB, Workload};
use api::spec::command::KIND_COMMAND;
use api::{Name, pb};
use client::ClusterClient;
use coordinator_core::Records;
use store::repository::BackupWriter;
use store::{Store, StoreKey, keys};

use super::buckets::BucketMetadata;
use super::folder::{ENCRYPTION_KEYS_FILE, OBJECTS_FOLDER, ObjectChecksum, copy_all};
use crate::error::{CliError, ErrorContext, Result};

/// At least two rounds are needed, because a listing is not a snapshot: an object that moves during
/// one listing may appear only in the next.
const MIN_ROUNDS: u32 = 2;
const MAX_ROUNDS: u32 = 8;

/// The destination of the copied objects.
pub(super) enum CopyDestination<'a> {
    Folder(Store),
    /// The shared storage of a schedule's backups.
    Repository(&'a mut BackupWriter),
}

/// The result of copying a store: everything needed to write the backup's manifest.
pub(super) struct CopyResult {
    /// The records of the last round.
    pub(super) reply: pb::BackupReply,
    /// The number of records in `reply`.
    pub(super) record_count: usize,
    pub(super) objects: BTreeMap<String, ObjectChecksum>,
    pub(super) buckets: BucketMetadata,
    /// Descriptions of the data that the records refer to but the copy lacks.
    pub(super) missing: Vec<String>,
}

/// Copies the store `source`, which must have been opened without encryption. `encryption_key` is
/// used only to verify the copied checkpoints.
pub(super) async fn copy_store(
    client: &ClusterClient,
    source: Store,
    encryption_key: Option<StoreKey>,
    destination: CopyDestination<'_>,
    include_store: bool,
) -> Result<CopyResult> {
    let mut copier = StoreCopier {
        source,
        key: encryption_key,
        destination,
        objects: BTreeMap::new(),
        commands: BTreeSet::new(),
    };
    let mut reply = client.backup().await?;
    let mut round = 1;

    let (record_count, mut missing) = loop {
        let records = coordinator::unpack_records(&reply.records).map_err(CliError::internal)?;
        copier.copy_encryption_keys().await?;
        let missing = copier.copy_referenced(&records, include_store).await?;
        let is_complete = !include_store || (copier.copy_prefix("").await? && round >= MIN_ROUNDS);

        if (is_complete && missing.is_empty()) || round == MAX_ROUNDS {
            if !is_complete {
                eprintln!(
                    "warning: objects were replaced in each of {MAX_ROUNDS} rounds: the backup may be missing the latest logs and metrics"
                );
            }
            break (records.count_all(), missing);
        }

        reply = client.backup().await?;
        round += 1;
    };

    copier.copy_encryption_keys().await?;
    let root = copier.source.folder().filter(|_| include_store);
    let buckets = match root {
        Some(root) => BucketMetadata::collect(root, &copier.objects, &mut missing).await?,
        None => BucketMetadata::default(),
    };
    Ok(CopyResult { reply, record_count, objects: copier.objects, buckets, missing })
}

/// Copies objects, and tracks which ones have been copied so far.
struct StoreCopier<'a> {
    source: Store,
    key: Option<StoreKey>,
    destination: CopyDestination<'a>,
    objects: BTreeMap<String, ObjectChecksum>,
    /// The *commands* (workloads that run a user's program) that were not yet archived in any of
    /// the rounds.
    commands: BTreeSet<Name>,
}

impl StoreCopier<'_> {
    /// Copies the objects given as `(key, version)`. Returns each one's checksum, or `None` if it
    /// does not exist.
    async fn copy_objects(
        &mut self,
        versions: Vec<(String, Option<String>)>,
    ) -> Result<BTreeMap<String, Option<ObjectChecksum>>> {
        let checksums = match &mut self.destination {
            CopyDestination::Folder(destination) => {
                let keys = versions.into_iter().map(|(key, _)| key).collect();
                copy_all(&self.source, Some(&*destination), keys).await?
            }
            CopyDestination::Repository(writer) => {
                let raw_checksums =
                    writer.copy_objects(&self.source, OBJECTS_FOLDER, versions).await?.into_iter();
                let to_checksum = |(bytes, sha256)| ObjectChecksum { bytes, sha256 };
                raw_checksums.map(|(key, checksum)| (key, checksum.map(to_checksum))).collect()
            }
        };

        self.objects.extend(
            checksums.iter().filter_map(|(key, checksum)| Some((key.clone(), checksum.clone()?))),
        );
        Ok(checksums)
    }

    /// Opens the copy as the cluster would read it, with decryption.
    fn open_decrypted(&self) -> Store {
        let raw_store = match &self.destination {
            CopyDestination::Folder(destination) => destination.clone(),
            CopyDestination::Repository(writer) => writer.files().as_store(OBJECTS_FOLDER),
        };
        self.key.iter().fold(raw_store, Store::with_encryption)
    }

    /// Copies the new objects under `prefix`. Returns `false` if one was deleted before it could be
    /// read.
    async fn copy_prefix(&mut self, prefix: &str) -> Result<bool> {
        let mut new_objects = self.source.list_versions(prefix).await?;
        new_objects.retain(|(key, _)| !self.objects.contains_key(key));
        // Prepared data can be as large as a corpus, and jobs recreate them.
        let prepared_prefix = keys::prepared_data("");
        new_objects.retain(|(key, _)| !key.starts_with(&prepared_prefix));

        // Deleted checkpoints are tolerated here: `copy_referenced` checks the required ones by
        // name.
        let checksums = self.copy_objects(new_objects).await?;
        Ok(checksums
            .iter()
            .all(|(key, checksum)| checksum.is_some() || key.contains("/checkpoints/")))
    }

    /// Copies the store's previous encryption keys, without which older objects cannot be read.
    async fn copy_encryption_keys(&mut self) -> Result<()> {
        self.copy_objects(vec![(ENCRYPTION_KEYS_FILE.to_owned(), None)]).await.map(drop)
    }

    /// Copies a command's *trees* (the listings of its saved files), and then the file contents
    /// that they refer to. Trees are overwritten in place, so every round copies them again.
    /// Returns `false` if a tree changed during the copy, because some of the contents that it
    /// listed may then be gone.
    async fn copy_command_files(&mut self, command: &Name) -> Result<bool> {
        let listing = self.source.list(&keys::files_trees(command)).await?;
        let trees: Vec<String> = listing.into_iter().map(|object| object.key).collect();
        let checksums =
            self.copy_objects(trees.iter().map(|key| (key.clone(), None)).collect()).await?;
        self.copy_prefix(&keys::files_content(command)).await?;
        // Without a destination, `copy_all` only computes checksums.
        Ok(copy_all(&self.source, None, trees).await? == checksums)
    }

    /// Copies the objects that the records refer to and that a running cluster may soon delete.
    /// Returns descriptions of those that are still missing.
    async fn copy_referenced(
        &mut self,
        records: &Records,
        include_store: bool,
    ) -> Result<Vec<String>> {
        let mut missing = Vec::new();
        for (key, record) in
            records.list_live(KIND_JOB, "").chain(records.list_live(KIND_COMMAND, ""))
        {
            let job: Workload<api::WorkloadSpec> =
                serde_json::from_slice(&record.json).or_internal(key)?;
            let latest_checkpoint =
                job.status.checkpoint.filter(|_| !job.status.phase.is_terminal());
            let Some(latest_checkpoint) = latest_checkpoint.filter(|_| include_store) else {
                continue;
            };

            self.copy_prefix(&keys::checkpoints(&job.id)).await?;
            let decrypted_store = self.open_decrypted();
            let generation = Some(latest_checkpoint.generation);
            let complete_checkpoints =
                checkpoint::find_complete(&decrypted_store, &job.id, generation).await?;
            if !complete_checkpoints.iter().any(|checkpoint_info| {
                checkpoint_info.manifest_key == latest_checkpoint.manifest_key
            }) {
                missing.push(format!(
                    "the checkpoint of `{}` at step {}",
                    job.id, latest_checkpoint.step.0
                ));
            }
        }

        if include_store {
            self.commands
                .extend(records.list_live(KIND_COMMAND, "").flat_map(|(key, _)| key.id.parse()));
        }
        for command in self.commands.clone() {
            if !self.copy_command_files(&command).await? {
                missing.push(format!("a consistent state of the files of `{command}`"));
            }
        }

        let head = records.archive_head();
        if !head.segments.is_empty() {
            self.copy_prefix(&history::records::segment_folder(&head.folder)).await?;
        }
        for segment in &head.segments {
            let key =
                history::records::segment_key(&head.folder, segment.last_batch, &segment.nonce);
            // Match by prefix, because an encrypted object's key may have a suffix.
            let next_object = self.objects.range(key.clone()..).next();
            if !next_object.is_some_and(|(copied_key, _)| copied_key.starts_with(&key)) {
                missing.push(format!("the archived records in `{key}`"));
            }
        }

        Ok(missing)
    }
}
