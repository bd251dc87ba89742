//! What the processes of a transform keep in the store, so that any later ones continue: the answers for each piece of a
//! file, and a mark for each file whose output is written.
//!
//! Invariants:
//! - a key names the version of the file and the sizes by which it was cut, so it always stands for the same records;
//! - whoever has saved its last piece of a file looks for all others, so at least one process writes the output;
//! - pieces are deleted only after the mark is written, and the mark only after the output;
//! - a mark counts only while the output is there, with the size that the mark names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use api::config::StoreSection;
use api::spec::transform::{Batch, Share};
use api::{Generation, hex};
use axum::body::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use store::{Inputs, Object, Outputs, Store, StoreError, keys, retry};

use super::ids::Ids;

/// Most files. Each process has their names in memory, and each gets a mark.
const FILES_MAX: usize = 500_000;
/// An output with one of these endings is a file, if the data are one.
const FILE_ENDINGS: [&str; 6] = ["csv", "jsonl", "ndjson", "json", "txt", "out"];
/// Outputs that are looked up at once.
const LOOK_UPS_AT_ONCE: usize = 32;

/// The sizes by which files are cut.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Cuts {
    /// Of a record.
    pub(super) record_bytes: u64,
    /// Of a request with several.
    pub(super) request_bytes: u64,
    /// Most records in a request.
    pub(super) records: u32,
    /// A piece ends with the request that makes it so large.
    pub(super) piece_bytes: u64,
    /// Counts the changes of what a record is. The pieces of an earlier release stand for other records.
    #[serde(default)]
    pub(super) rules: u32,
}

/// A file of the data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct File {
    /// Its path below the address of the data.
    pub(super) name: String,
    key: String,
    pub(super) bytes: u64,
    etag: String,
    /// The number of its records, if its output was written before this generation.
    pub(super) done: Option<u64>,
    /// The pieces that were saved before it.
    pub(super) saved: BTreeSet<u64>,
}

impl File {
    pub(super) fn object(&self) -> Object {
        Object { key: self.key.clone(), bytes: self.bytes, etag: self.etag.clone() }
    }

    pub(super) fn id(&self) -> String {
        digest(&(&self.name, self.bytes, &self.etag))
    }
}

fn digest(value: &impl Serialize) -> String {
    hex(&Sha256::digest(serde_json::to_vec(value).unwrap_or_default())[..16])
}

/// The value of the first process that offers one for this key.
async fn first<T: Serialize + DeserializeOwned>(
    store: &Store,
    key: &str,
    own: T,
) -> Result<T, StoreError> {
    let wrong = |error: serde_json::Error| StoreError::corrupt(key, error.to_string());
    let own = Bytes::from(serde_json::to_vec(&own).map_err(wrong)?);
    retry(store.patience, || store.put_if_absent(key, own.clone())).await?;
    serde_json::from_slice(&retry(store.patience, || store.get(key)).await?).map_err(wrong)
}

/// What is to be done. All processes of a generation have the same.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) cuts: Cuts,
    pub(super) files: Vec<File>,
}

/// A part of a file whose answers are saved together.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Piece {
    /// Its number in the file, from 0.
    pub(super) number: u64,
    pub(super) records: u64,
    /// About how much of the file it is.
    pub(super) bytes: u64,
    /// If it is the last: the number of records in the file.
    pub(super) total: Option<u64>,
}

/// The data, the output, and the folder in the store.
pub(super) struct Saved {
    pub(super) inputs: Inputs,
    /// Those that the first process has chosen, if the output gets ids.
    pub(super) ids: Option<Ids>,
    outputs: Outputs,
    /// The name of the only output, if the user has chosen it.
    only: Option<String>,
    store: Store,
    root: String,
    generation: Generation,
}

impl Saved {
    /// Also returns the files of the data.
    pub(super) async fn open(
        Share { batch, command, .. }: &Share,
        generation: Generation,
        section: &StoreSection,
    ) -> Result<(Self, Vec<File>), StoreError> {
        let Batch { data, output, .. } = batch;
        let (inputs, mut listed) = Inputs::list(data, batch.rule, section).await?;
        // The output can be among the data.
        let folder = output.trim_end_matches('/');
        let own: BTreeSet<_> =
            listed.iter().map(|(name, _)| format!("{folder}/{name}.out")).collect();
        listed.retain(|(_, object)| !own.contains(&inputs.uri(object)));
        if !(1..=FILES_MAX).contains(&listed.len()) {
            let found = api::count(listed.len(), "file");
            let text = format!("{data}: found {found}, expected 1 to {FILES_MAX}");
            return Err(StoreError::Address(text));
        }
        let is_file = |(_, name): &(&str, &str)| {
            !batch.is_verbatim
                && inputs.uri(&listed[0].1) == *data
                && name.rsplit_once('.').is_some_and(|(_, it)| FILE_ENDINGS.contains(&it))
                && output.matches('/').count() > 2
                && !output.strip_prefix("file://").is_some_and(|path| Path::new(path).is_dir())
        };
        let only = output.rfind('/').map(|at| output.split_at(at + 1)).filter(is_file);
        let real = |uri: &str| Path::new(uri.strip_prefix("file://")?).canonicalize().ok();
        if only.is_some() && real(data).is_some_and(|data| Some(data) == real(output)) {
            let text = format!("{output}: the output would replace the data: choose another name");
            return Err(StoreError::Address(text));
        }
        let outputs = Outputs::open(only.map_or(output, |(folder, _)| folder), section)?;
        let (store, root) = (Store::open(section, &section.uri)?, keys::answers(command));
        let former = format!("{}g", digest(&root));
        outputs.remove_unfinished(|id| {
            let number = id.strip_prefix(&former).and_then(|number| number.parse().ok());
            number.is_some_and(|number: u64| number < generation.0)
        });
        let file = |(name, Object { key, bytes, etag })| File {
            name,
            key,
            bytes,
            etag,
            done: None,
            saved: BTreeSet::new(),
        };
        let (only, files) = (only.map(|(_, name)| name.to_owned()), listed.into_iter().map(file));
        let ids = match batch.adds_ids {
            true => Some(first(&store, &format!("{root}/ids.json"), Ids::new()).await?),
            false => None,
        };
        Ok((Self { inputs, ids, outputs, only, store, root, generation }, files.collect()))
    }

    /// Adds what is saved to a plan. Of several processes, the first decides: the others may see other files.
    pub(super) async fn agree(&self, mut plan: Plan, instances: u32) -> Result<Plan, StoreError> {
        let (store, cuts) = (&self.store, digest(&plan.cuts));
        let mut files: BTreeMap<_, _> = plan.files.iter_mut().map(|it| (it.id(), it)).collect();
        let mut marks = Vec::new();
        for object in retry(store.patience, || store.list(&self.root)).await? {
            let path: Vec<&str> = object.key[self.root.len()..].split(['/', '-']).collect();
            let ["", id, kind, number, ..] = path[..] else { continue };
            match (files.get_mut(id), number.parse()) {
                (Some(file), Ok(records)) if kind == "done" => {
                    marks.push((id.to_owned(), records, self.output_of(file), object.key.clone()));
                }
                (Some(file), Ok(piece)) if kind == cuts => _ = file.saved.insert(piece),
                _ => {}
            }
        }
        let check = |(id, records, output, mark): (String, u64, String, String)| async move {
            Ok::<_, StoreError>(self.holds(&mark, &output).await?.then_some((id, records)))
        };
        let checked = stream::iter(marks).map(check).buffered(LOOK_UPS_AT_ONCE);
        for (id, records) in checked.try_collect::<Vec<_>>().await?.into_iter().flatten() {
            files.entry(id).and_modify(|file| file.done = Some(records));
        }
        if instances == 1 {
            return Ok(plan);
        }
        first(store, &format!("{}/plan-{}.json", self.root, self.generation.0), plan).await
    }

    fn output_of(&self, file: &File) -> String {
        self.only.clone().unwrap_or_else(|| format!("{}.out", file.name))
    }

    /// Whether the output of a mark is still there. Otherwise the mark is deleted.
    async fn holds(&self, mark: &str, output: &str) -> Result<bool, StoreError> {
        let size = match &self.outputs {
            Outputs::Folder { root, .. } => {
                let path = root.join(output);
                path.metadata().ok().map(|found| store::bucket_files::size(&path, &found))
            }
            Outputs::Server(bucket, key) => {
                match bucket.size(format!("{key}/{output}").trim_start_matches('/')).await {
                    // A policy may allow only writing.
                    Err(error) if !error.is_not_found() => return Ok(true),
                    size => size.ok(),
                }
            }
        };
        let holds = size.is_some_and(|bytes| mark.ends_with(&format!("-{bytes}")));
        if !holds {
            retry(self.store.patience, || self.store.delete(mark)).await?;
        }
        Ok(holds)
    }

    /// Keeps the answers for a piece. It blocks.
    pub(super) async fn save(
        &self,
        (file, cuts): (&File, Cuts),
        piece: Piece,
        answers: Bytes,
    ) -> Result<(), StoreError> {
        let total = match (piece.number, piece.total) {
            (0, Some(records)) => {
                let content = || stream::iter([Ok(answers.clone())]);
                return self.write(file, records, answers.len() as u64, content).await;
            }
            (_, total) => total.map(|records| format!("-{records}")).unwrap_or_default(),
        };
        let key =
            format!("{}/{}/{}/{:012}{total}", self.root, file.id(), digest(&cuts), piece.number);
        retry(self.store.patience, || self.store.put(&key, answers.clone())).await
    }

    /// Writes the output of a file if all its pieces are there. It blocks.
    pub(super) async fn assemble(&self, (file, cuts): (&File, Cuts)) -> Result<(), StoreError> {
        let (store, folder) = (&self.store, format!("{}/{}", self.root, file.id()));
        let list = async |part: &str| {
            let prefix = format!("{folder}/{part}");
            retry(store.patience, || store.list(&prefix)).await
        };
        let pieces = list(&digest(&cuts)).await?;
        let last = pieces.last().and_then(|last| last.key.rsplit('/').next()?.split_once('-'));
        let last = last.filter(|(number, _)| number.parse() == Ok(pieces.len() - 1));
        let Some(records) = last.and_then(|(_, records)| records.parse().ok()) else {
            return Ok(());
        };
        let keys: Vec<String> = pieces.iter().map(|piece| piece.key.clone()).collect();
        let read = |key: String| async move { store.get(&key).await };
        let content = || stream::iter(keys.clone()).map(read).buffered(4);
        match self.write(file, records, pieces.iter().map(|it| it.bytes).sum(), content).await {
            // Another process was faster, and deletes the pieces.
            Err(_) if !list("done").await?.is_empty() => Ok(()),
            Err(error) => Err(error),
            Ok(()) => {
                // What stays is deleted with the transform.
                let _ = store.delete_below(&folder, |key| key.contains("/done/")).await;
                Ok(())
            }
        }
    }

    /// Writes the output of a file, and its mark.
    async fn write<S: futures::Stream<Item = Result<Bytes, StoreError>> + Send>(
        &self,
        file: &File,
        records: u64,
        bytes: u64,
        content: impl Fn() -> S,
    ) -> Result<(), StoreError> {
        let name = self.output_of(file);
        let (id, patience) =
            (format!("{}g{}", digest(&self.root), self.generation.0), self.store.patience);
        // The output may be in a bucket inside the store's folder.
        let write_output = || async {
            self.store.check_mounted(&name).await?;
            let written = self.outputs.write(&name, &id, bytes, content()).await;
            self.store.check_mounted(&name).await?;
            written
        };
        retry(patience, write_output).await?;
        let mark = format!("{}/{}/done/{records}-{bytes}", self.root, file.id());
        retry(patience, || self.store.put(&mark, Bytes::new())).await
    }
}
