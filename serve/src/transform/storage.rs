//! Stores a transform's progress, so that later processes can resume: the output of each piece (a
//! run of records), and a marker for each finished file. A generation is one start of all the
//! processes.
//!
//! Invariants:
//! - A key includes the file's version, the settings' revision and the split limits, so it always
//!   refers to the same records.
//! - After saving its last piece of a file, each process checks whether all of the file's pieces
//!   exist. At least one process therefore finds them all, and writes the output.
//! - The output is written first, then the marker, and only then are the pieces deleted.
//! - A marker is valid only while the output exists with the size that the marker records.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::spec::transform::{BatchConfig, TransformShard};
use api::{Generation, hex};
use axum::body::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::{BucketObject, Store, StoreError, TransformInputs, TransformOutputs, keys, retry_for};

use super::assignment::MIN_SHARED_BYTES;
use super::ids::InferenceIds;

/// Bounded because each process holds all file names in memory, and each file gets a marker.
const MAX_FILES: usize = 500_000;
/// If the input is a single file, an output URI with one of these extensions names a file rather
/// than a folder.
const OUTPUT_FILE_EXTENSIONS: [&str; 6] = ["csv", "jsonl", "ndjson", "json", "txt", "out"];
const CONCURRENT_LOOKUPS: usize = 32;

/// Returns how long to pause before looking for a message again. It grows with the wait so far.
pub(super) fn poll_interval(waiting_since: Instant) -> Duration {
    (waiting_since.elapsed() / 16).clamp(Duration::from_millis(20), Duration::from_millis(500))
}

/// The limits by which files are split into requests and pieces.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SplitLimits {
    /// The maximum size of a record.
    pub(super) record_bytes: u64,
    /// The maximum size of a request with several records.
    pub(super) request_bytes: u64,
    /// The maximum number of records in a request.
    pub(super) records: u32,
    /// A piece ends with the request that brings it to this size.
    pub(super) piece_bytes: u64,
    /// Incremented when record boundaries or the output's format change, which invalidates pieces
    /// saved by earlier releases.
    #[serde(default)]
    #[serde(rename = "rules")]
    pub(super) rules_version: u32,
}

/// An input file and its saved progress.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct InputFile {
    /// The path relative to the input URI.
    pub(super) name: String,
    key: String,
    pub(super) bytes: u64,
    etag: String,
    /// The revision of the settings with which the file is read.
    #[serde(default)]
    revision: u32,
    /// The record count, if an earlier generation finished the file.
    #[serde(rename = "done")]
    pub(super) completed_records: Option<u64>,
    /// The pieces saved by earlier generations.
    #[serde(rename = "saved")]
    pub(super) saved_pieces: BTreeSet<u64>,
}

impl InputFile {
    pub(super) fn object(&self) -> BucketObject {
        BucketObject { key: self.key.clone(), bytes: self.bytes, etag: self.etag.clone() }
    }

    pub(super) fn id(&self) -> String {
        match self.revision {
            0 => digest(&(&self.name, self.bytes, &self.etag)),
            revision => digest(&(&self.name, self.bytes, &self.etag, revision)),
        }
    }
}

fn digest(value: &impl Serialize) -> String {
    hex(&Sha256::digest(serde_json::to_vec(value).unwrap_or_default())[..16])
}

/// Stores `proposal` unless another process wrote the key first. Returns the stored value.
async fn put_or_get<T: Serialize + DeserializeOwned>(
    store: &Store,
    key: &str,
    proposal: T,
) -> Result<T, StoreError> {
    let corrupt_error = |error: serde_json::Error| StoreError::corrupt(key, error.to_string());
    let encoded = Bytes::from(serde_json::to_vec(&proposal).map_err(corrupt_error)?);
    retry_for(store.retry_window, || store.put_if_absent(key, encoded.clone())).await?;
    serde_json::from_slice(&retry_for(store.retry_window, || store.get(key)).await?)
        .map_err(corrupt_error)
}

/// The work to do, identical for all processes of a generation.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct TransformPlan {
    #[serde(rename = "cuts")]
    pub(super) limits: SplitLimits,
    pub(super) files: Vec<InputFile>,
    /// Whether processes read only their shares of files.
    #[serde(default)]
    pub(super) uses_shares: bool,
}

/// A part of a file whose output is saved as one object.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FilePiece {
    /// The zero-based position in the file.
    pub(super) number: u64,
    pub(super) records: u64,
    /// The approximate number of input bytes covered.
    pub(super) bytes: u64,
    /// The file's record count, set only on the last piece.
    pub(super) file_records: Option<u64>,
}

/// A transform's input, its output, and its progress folder in the store.
pub(super) struct TransformStorage {
    pub(super) inputs: TransformInputs,
    /// The id generator chosen by the first process, if the output gets ids.
    pub(super) ids: Option<InferenceIds>,
    outputs: TransformOutputs,
    /// The output file's name, if the user chose one.
    pub(super) single_output: Option<String>,
    store: Store,
    root: String,
    generation: Generation,
}

impl TransformStorage {
    /// Opens the storage and lists the input files.
    pub(super) async fn open(
        TransformShard { batch, command, .. }: &TransformShard,
        generation: Generation,
        config: &StoreSection,
    ) -> Result<(Self, Vec<InputFile>), StoreError> {
        let BatchConfig { data, output, .. } = batch;
        let (inputs, mut objects) = TransformInputs::list(data, batch.rule, config).await?;
        // Skip this transform's own output, which can be inside the input folder.
        let folder = output.trim_end_matches('/');
        let output_uris: BTreeSet<_> =
            objects.iter().map(|(name, _)| format!("{folder}/{name}.out")).collect();
        objects.retain(|(_, object)| !output_uris.contains(&inputs.uri(object)));
        if !(1..=MAX_FILES).contains(&objects.len()) {
            let file_count = api::format_count(objects.len(), "file");
            let message = format!("{data}: found {file_count}, expected 1 to {MAX_FILES}");
            return Err(StoreError::InvalidAddress(message));
        }

        let names_output_file = |(_, name): &(&str, &str)| {
            !batch.is_verbatim
                && inputs.uri(&objects[0].1) == *data
                && name.rsplit_once('.').is_some_and(|(_, it)| OUTPUT_FILE_EXTENSIONS.contains(&it))
                && output.matches('/').count() > 2
                && !output.strip_prefix("file://").is_some_and(|path| Path::new(path).is_dir())
        };
        let single_output =
            output.rfind('/').map(|index| output.split_at(index + 1)).filter(names_output_file);
        let canonical_path =
            |uri: &str| Path::new(uri.strip_prefix("file://")?).canonicalize().ok();
        if single_output.is_some()
            && canonical_path(data).is_some_and(|data| Some(data) == canonical_path(output))
        {
            let message =
                format!("{output}: the output would replace the data: choose another name");
            return Err(StoreError::InvalidAddress(message));
        }

        let outputs =
            TransformOutputs::open(single_output.map_or(output, |(folder, _)| folder), config)?;
        let store = Store::open(config, &config.uri)?;
        let root = keys::transform_results(command);
        let writer_prefix = format!("{}g", digest(&root));
        // Remove partial output that earlier generations left. A writer id is
        // `{digest}g{generation}`.
        outputs.remove_unfinished(|id| {
            let number = id.strip_prefix(&writer_prefix).and_then(|number| number.parse().ok());
            number.is_some_and(|number: u64| number < generation.0)
        });

        let to_input_file = |(name, BucketObject { key, bytes, etag })| InputFile {
            name,
            key,
            bytes,
            etag,
            revision: batch.revision,
            completed_records: None,
            saved_pieces: BTreeSet::new(),
        };
        let single_output = single_output.map(|(_, name)| name.to_owned());
        let files = objects.into_iter().map(to_input_file);

        let ids = match batch.adds_ids {
            true => {
                Some(put_or_get(&store, &format!("{root}/ids.json"), InferenceIds::new()).await?)
            }
            false => None,
        };
        let storage = Self { inputs, ids, outputs, single_output, store, root, generation };
        Ok((storage, files.collect()))
    }

    /// Adds the saved progress to a plan. All processes use the plan that was stored first, because
    /// their file listings may differ.
    pub(super) async fn agree_on_plan(
        &self,
        mut plan: TransformPlan,
        instances: u32,
    ) -> Result<TransformPlan, StoreError> {
        let store = &self.store;
        let limits_digest = digest(&plan.limits);
        let mut files: BTreeMap<_, _> = plan.files.iter_mut().map(|it| (it.id(), it)).collect();
        let mut markers = Vec::new();
        for object in retry_for(store.retry_window, || store.list(&self.root)).await? {
            // Keys are `/{file id}/done/{records}-{bytes}` for markers, and
            // `/{file id}/{limits digest}/{piece number}` for pieces.
            let path: Vec<&str> = object.key[self.root.len()..].split(['/', '-']).collect();
            let ["", id, subfolder, number, ..] = path[..] else { continue };
            match (files.get_mut(id), number.parse()) {
                (Some(file), Ok(records)) if subfolder == "done" => {
                    markers.push((
                        id.to_owned(),
                        records,
                        self.output_name(file),
                        object.key.clone(),
                    ));
                }
                (Some(file), Ok(piece)) if subfolder == limits_digest => {
                    _ = file.saved_pieces.insert(piece)
                }
                _ => {}
            }
        }

        let check_marker = |(id, records, output, marker): (String, u64, String, String)| async move {
            Ok::<_, StoreError>(
                self.validate_marker(&marker, &output).await?.then_some((id, records)),
            )
        };
        let valid_markers = stream::iter(markers).map(check_marker).buffered(CONCURRENT_LOOKUPS);
        for (id, records) in valid_markers.try_collect::<Vec<_>>().await?.into_iter().flatten() {
            files.entry(id).and_modify(|file| file.completed_records = Some(records));
        }

        if instances == 1 {
            return Ok(plan);
        }

        let plan_key = format!("{}/plan-{}.json", self.root, self.generation.0);
        let total_bytes: u64 = plan.files.iter().map(|file| file.bytes).sum();
        plan.uses_shares = total_bytes >= MIN_SHARED_BYTES;
        put_or_get(store, &plan_key, plan).await
    }

    fn message_key(&self, name: &str) -> String {
        format!("{}/messages/{}/{name}", self.root, self.generation.0)
    }

    /// Stores a message for the other processes of this generation.
    pub(super) async fn put_message(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        let key = self.message_key(name);
        retry_for(self.store.retry_window, || self.store.put(&key, content.clone())).await
    }

    pub(super) async fn find_message(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        self.find_object(&self.message_key(name)).await
    }

    pub(super) async fn delete_message(&self, name: &str) -> Result<(), StoreError> {
        let key = self.message_key(name);
        retry_for(self.store.retry_window, || self.store.delete(&key)).await
    }

    async fn find_object(&self, key: &str) -> Result<Option<Bytes>, StoreError> {
        match retry_for(self.store.retry_window, || self.store.get(key)).await {
            Err(StoreError::NotFound { .. }) => Ok(None),
            result => result.map(Some),
        }
    }

    fn output_name(&self, file: &InputFile) -> String {
        self.single_output.clone().unwrap_or_else(|| format!("{}.out", file.name))
    }

    /// Returns whether a marker's output still exists. Deletes the marker otherwise.
    async fn validate_marker(&self, marker: &str, output: &str) -> Result<bool, StoreError> {
        let size = match &self.outputs {
            TransformOutputs::Folder { root, .. } => {
                let path = root.join(output);
                path.metadata()
                    .ok()
                    .map(|metadata| store::bucket_files::plaintext_size(&path, &metadata))
            }
            TransformOutputs::Server(bucket, key) => {
                match bucket.size(format!("{key}/{output}").trim_start_matches('/')).await {
                    // The bucket's policy may allow writing but not reading, so trust the marker.
                    Err(error) if !error.is_not_found() => return Ok(true),
                    size => size.ok(),
                }
            }
        };

        let is_valid = size.is_some_and(|bytes| marker.ends_with(&format!("-{bytes}")));
        if !is_valid {
            retry_for(self.store.retry_window, || self.store.delete(marker)).await?;
        }
        Ok(is_valid)
    }

    /// Saves a piece's output. Blocks the thread.
    pub(super) async fn save_piece(
        &self,
        file: &InputFile,
        limits: SplitLimits,
        piece: FilePiece,
        output: Bytes,
    ) -> Result<(), StoreError> {
        let record_count_suffix = match (piece.number, piece.file_records) {
            // This is the file's only piece, so write the output directly.
            (0, Some(records)) => {
                let content = || stream::iter([Ok(output.clone())]);
                return self.commit_output(file, records, output.len() as u64, content).await;
            }
            (_, file_records) => {
                file_records.map(|records| format!("-{records}")).unwrap_or_default()
            }
        };

        let key = format!(
            "{}/{}/{}/{:012}{record_count_suffix}",
            self.root,
            file.id(),
            digest(&limits),
            piece.number
        );
        retry_for(self.store.retry_window, || self.store.put(&key, output.clone())).await
    }

    /// Writes a file's output if all its pieces have been saved. Blocks the thread.
    pub(super) async fn assemble_output(
        &self,
        file: &InputFile,
        limits: SplitLimits,
    ) -> Result<(), StoreError> {
        let store = &self.store;
        let folder = format!("{}/{}", self.root, file.id());
        let list = async |part: &str| {
            let prefix = format!("{folder}/{part}");
            retry_for(store.retry_window, || store.list(&prefix)).await
        };

        let pieces = list(&digest(&limits)).await?;
        // Only a file's last piece has a `-{records}` suffix. Its number shows whether any piece is
        // missing.
        let last_piece =
            pieces.last().and_then(|last_piece| last_piece.key.rsplit('/').next()?.split_once('-'));
        let last_piece = last_piece.filter(|(number, _)| number.parse() == Ok(pieces.len() - 1));
        let Some(records) = last_piece.and_then(|(_, records)| records.parse().ok()) else {
            return Ok(());
        };

        let keys: Vec<String> = pieces.iter().map(|piece| piece.key.clone()).collect();
        let read_piece = |key: String| async move { store.get(&key).await };
        let content = || stream::iter(keys.clone()).map(read_piece).buffered(4);
        match self
            .commit_output(file, records, pieces.iter().map(|it| it.bytes).sum(), content)
            .await
        {
            // Another process finished first and is deleting the pieces.
            Err(_) if !list("done").await?.is_empty() => Ok(()),
            Err(error) => Err(error),
            Ok(()) => {
                // Any leftovers are deleted with the transform.
                let _ = store.delete_prefix(&folder, |key| key.contains("/done/")).await;
                Ok(())
            }
        }
    }

    /// Writes a file's output, then its marker.
    async fn commit_output<S: futures::Stream<Item = Result<Bytes, StoreError>> + Send>(
        &self,
        file: &InputFile,
        records: u64,
        bytes: u64,
        content: impl Fn() -> S,
    ) -> Result<(), StoreError> {
        let name = self.output_name(file);
        let writer_id = format!("{}g{}", digest(&self.root), self.generation.0);
        let retry_window = self.store.retry_window;

        // The output may be inside the store's folder, so check before and after writing that the
        // folder is mounted.
        let write_output = || async {
            self.store.check_mounted(&name).await?;
            let result = self.outputs.write(&name, &writer_id, bytes, content()).await;
            self.store.check_mounted(&name).await?;
            result
        };
        retry_for(retry_window, write_output).await?;

        let marker = format!("{}/{}/done/{records}-{bytes}", self.root, file.id());
        retry_for(retry_window, || self.store.put(&marker, Bytes::new())).await
    }
}
