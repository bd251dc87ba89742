//! Stores *prepared data*: the results of tasks that jobs run on a dataset before training, such as
//! tokenizing it. The jobs of a project share them.
//!
//! ```text
//! DATASET/uri                   the dataset's URI; DATASET is its hash
//! DATASET/claims/TASK/ATTEMPT   exists while a process works on the task
//! DATASET/blocks/TASK/NUMBER    the full blocks of a result
//! DATASET/results/TASK/BYTES    the rest of a result of BYTES bytes; written last
//! ```
//!
//! Tasks are deterministic, so two processes may safely write the same result. Claims only avoid
//! duplicate work. Unlike one multipart upload, separate blocks can be retried after any outage.

use std::collections::BTreeMap;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::error::StoreError;
use crate::store::{Store, report_outage, retry_for};

/// The size of a block. It is part of the stored format.
pub const BLOCK_BYTES: u64 = 8 << 20;
const URI_OBJECT: &str = "uri";
const MAX_CONCURRENT_READS: usize = 32;
/// The store counts as unavailable while a request takes longer than this.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);
/// A claim's size repeats after this many renewals.
const CLAIM_SIZES: usize = 1_000;

/// The prepared data of one dataset.
#[derive(Debug)]
pub struct PreparedDataset {
    store: Store,
    folder: String,
    uri: String,
    read_permits: Semaphore,
}

/// The newest claim on a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimState {
    /// How often the task has been taken over.
    pub attempt: u64,
    /// Changes with each renewal.
    pub heartbeat: u64,
}

impl PreparedDataset {
    /// Refers to a dataset in a [project's folder](crate::keys::project_prepared_data).
    pub fn new(store: Store, project_folder: &str, uri: &str) -> Self {
        let uri = uri.trim_end_matches('/').to_owned();
        let folder = format!("{project_folder}/{}", &blake3::hash(uri.as_bytes()).to_hex()[..16]);
        Self { store, folder, uri, read_permits: Semaphore::new(MAX_CONCURRENT_READS) }
    }

    /// Records the dataset's URI for [`list_datasets`].
    pub async fn register(&self) -> Result<(), StoreError> {
        let key = format!("{}/{URI_OBJECT}", self.folder);
        self.retry(|| self.store.put_if_absent(&key, self.uri.clone().into())).await.map(drop)
    }

    /// Returns the result size of each finished task.
    pub async fn result_sizes(&self) -> Result<BTreeMap<String, u64>, StoreError> {
        let folder = format!("{}/results", self.folder);
        let objects = self.retry(|| self.store.list(&folder)).await?;
        Ok(objects.iter().filter_map(|object| parse_task_key(&object.key)).collect())
    }

    /// Returns the size of a task's result, if it has one.
    pub async fn result_size(&self, task: &str) -> Result<Option<u64>, StoreError> {
        let folder = format!("{}/results/{task}", self.folder);
        let objects = self.retry(|| self.store.list(&folder)).await?;
        Ok(objects.iter().find_map(|object| parse_task_key(&object.key)).map(|(_, bytes)| bytes))
    }

    /// Returns the newest claim on each claimed task.
    pub async fn claims(&self) -> Result<BTreeMap<String, ClaimState>, StoreError> {
        let folder = format!("{}/claims", self.folder);
        let mut claims = BTreeMap::new();
        for object in self.retry(|| self.store.list(&folder)).await? {
            let Some((task, attempt)) = parse_task_key(&object.key) else { continue };
            let state = ClaimState { attempt, heartbeat: object.bytes };
            let newest = claims.entry(task).or_insert(state);
            *newest = state.max(*newest);
        }
        Ok(claims)
    }

    /// Claims a task. Returns `false` if another process has claimed this attempt.
    pub async fn claim(&self, task: &str, attempt: u64) -> Result<bool, StoreError> {
        let key = self.task_key("claims", task, attempt);
        let owner = Bytes::from(crate::nonce());
        self.retry(|| self.store.put_if_absent(&key, owner.clone())).await
    }

    /// Shows that a claim's owner is alive by changing its size, which is the only property that
    /// every kind of store lists. `renewal` counts the calls.
    pub async fn renew(&self, task: &str, attempt: u64, renewal: usize) -> Result<(), StoreError> {
        let content = vec![b'.'; 1 + renewal % CLAIM_SIZES];
        self.store.put(&self.task_key("claims", task, attempt), content.into()).await
    }

    /// Deletes a claim, and those that it took over.
    pub async fn release(&self, task: &str, last_attempt: u64) -> Result<(), StoreError> {
        for attempt in 0..=last_attempt {
            self.store.delete(&self.task_key("claims", task, attempt)).await?;
        }
        Ok(())
    }

    /// Writes a result's next block. One with fewer than [`BLOCK_BYTES`] completes the result.
    pub async fn write_block(
        &self,
        task: &str,
        offset: u64,
        content: Vec<u8>,
    ) -> Result<(), StoreError> {
        let key = self.block_key(task, offset, content.len() as u64);
        let content = Bytes::from(content);
        self.retry(|| self.store.put(&key, content.clone())).await
    }

    /// Reads a range of a result whose size is `result_bytes`.
    pub async fn read(
        &self,
        task: &str,
        result_bytes: u64,
        mut range: Range<u64>,
    ) -> Result<Vec<u8>, StoreError> {
        if range.end > result_bytes {
            let key = self.task_key("results", task, result_bytes);
            return Err(StoreError::corrupt(&key, format!("it ends before byte {}", range.end)));
        }

        let _permit = self.read_permits.acquire().await;
        let mut content = Vec::with_capacity(range.end.saturating_sub(range.start) as usize);
        while !range.is_empty() {
            let offset = range.start - range.start % BLOCK_BYTES;
            let block_bytes = BLOCK_BYTES.min(result_bytes - offset);
            let key = self.block_key(task, offset, block_bytes);
            let part = range.start - offset..block_bytes.min(range.end - offset);

            let bytes =
                self.retry(|| self.store.get_range(&key, part.clone(), block_bytes)).await?;
            content.extend_from_slice(&bytes);
            range.start = offset + part.end;
        }
        Ok(content)
    }

    fn block_key(&self, task: &str, offset: u64, block_bytes: u64) -> String {
        match block_bytes {
            BLOCK_BYTES => self.task_key("blocks", task, offset / BLOCK_BYTES),
            _ => self.task_key("results", task, offset + block_bytes),
        }
    }

    fn task_key(&self, subfolder: &str, task: &str, number: u64) -> String {
        format!("{}/{subfolder}/{task}/{number}", self.folder)
    }

    async fn retry<T, Request: Future<Output = Result<T, StoreError>>>(
        &self,
        request: impl FnMut() -> Request,
    ) -> Result<T, StoreError> {
        let mut response = pin!(retry_for(self.store.retry_window, request));
        let mut wait = STALL_THRESHOLD;
        loop {
            if let Ok(result) = timeout(wait, &mut response).await {
                return result;
            }
            // A frozen server causes no error until the request times out.
            report_outage();
            wait = Duration::from_secs(1);
        }
    }
}

/// Parses a key that ends with `TASK/NUMBER`.
fn parse_task_key(key: &str) -> Option<(String, u64)> {
    let mut parts = key.rsplit('/');
    let number = parts.next()?.parse().ok()?;
    Some((parts.next()?.to_owned(), number))
}

/// The space that a dataset's prepared data take in one project.
#[derive(Debug, Serialize)]
pub struct DatasetUsage {
    /// The hash of the URI.
    pub id: String,
    /// The project's name.
    pub project: String,
    /// The dataset's URI. Empty if a deletion was interrupted.
    pub uri: String,
    /// The size of all objects.
    pub bytes: u64,
    /// The store key of their folder.
    pub folder: String,
}

impl DatasetUsage {
    /// Deletes the prepared data.
    pub async fn delete(&self, store: &Store) -> Result<(), StoreError> {
        // An interrupted deletion must not leave a result without its blocks.
        store.delete_prefix(&format!("{}/results", self.folder), |_| false).await?;
        store.delete_prefix(&self.folder, |_| false).await?;
        store.remove_empty_folders(&self.folder);
        Ok(())
    }
}

/// Lists the datasets for which a cluster has prepared data.
pub async fn list_datasets(
    store: &Store,
    cluster_marker: &str,
) -> Result<Vec<DatasetUsage>, StoreError> {
    let root = crate::keys::prepared_data(cluster_marker);
    let mut sizes = BTreeMap::<(String, String), u64>::new();
    let listing = store.for_each_object(&root, |object, _| {
        if let [_, _, project, id, _, ..] = Vec::from_iter(object.key.split('/'))[..] {
            *sizes.entry((project.to_owned(), id.to_owned())).or_default() += object.bytes;
        }
        Ok(())
    });
    listing.await?;

    let mut datasets = Vec::new();
    for ((project_folder, id), bytes) in sizes {
        let folder = format!("{root}/{project_folder}/{id}");
        let uri = match store.get(&format!("{folder}/{URI_OBJECT}")).await {
            Err(error) if error.is_not_found() => String::new(),
            content => String::from_utf8_lossy(&content?).into_owned(),
        };
        let (project, _created_ms) = project_folder.rsplit_once('.').unwrap_or_default();
        datasets.push(DatasetUsage { id, project: project.to_owned(), uri, bytes, folder });
    }
    Ok(datasets)
}
