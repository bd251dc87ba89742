//! Reads and writes the records of feature groups. A group is identified by its title or its name.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::row_error::RowError;
use api::random::random_hex;
use coordinator_core::kinds::feature_group::{
    FeatureStoreRequest, FlushProgress, IdPage, MAX_WRITE_BYTES, OfflineBacklog, OnlineRecord,
    TargetStore, WriteBatch, WriteSummary,
};
use serde::de::DeserializeOwned;
use serde_json::json;
use serde_json::value::RawValue;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result, is_retryable};

/// The maximum number of records in one bulk load request.
const MAX_BATCH_RECORDS: usize = 20_000;
/// The maximum size of a batch's records, which leaves space for the request's other fields.
const MAX_BATCH_BYTES: usize = MAX_WRITE_BYTES - 1_024;

/// Records for one request.
#[derive(Debug, Default)]
pub struct FeatureBatch {
    /// The input row number of each record.
    pub rows: Vec<u64>,
    /// Comma-separated JSON objects.
    records: Vec<u8>,
}

/// Why a batch was not written.
#[derive(Debug)]
pub struct BatchError {
    /// The error of the whole request.
    pub error: ClientError,
    /// The rejected row, if the error is about a single row.
    pub row_error: Option<RowError>,
}

impl From<ClientError> for BatchError {
    fn from(error: ClientError) -> Self {
        Self { error, row_error: None }
    }
}

/// Splits a file of `[ROW,RECORD]` lines into batches, without parsing the records.
#[derive(Debug)]
pub struct BatchReader {
    file: BufReader<File>,
    /// The line that did not fit into the previous batch.
    pending_line: Vec<u8>,
}

impl BatchReader {
    /// Creates a reader that starts at the file's current position.
    pub fn new(file: File) -> Self {
        Self { file: BufReader::with_capacity(256 << 10, file), pending_line: Vec::new() }
    }

    /// Returns the next batch, or `None` at the end of the file.
    ///
    /// # Errors
    /// If the file cannot be read, or a line is malformed.
    pub fn next_batch(&mut self) -> io::Result<Option<FeatureBatch>> {
        let mut batch = FeatureBatch::default();
        while batch.rows.len() < MAX_BATCH_RECORDS
            && (!self.pending_line.is_empty()
                || self.file.read_until(b'\n', &mut self.pending_line)? > 0)
        {
            let malformed_line = || io::Error::other("a line is not `[ROW,RECORD]`");
            let (row, record) = parse_line(&self.pending_line).ok_or_else(malformed_line)?;
            if !batch.rows.is_empty() {
                if batch.records.len() + record.len() > MAX_BATCH_BYTES {
                    break;
                }
                batch.records.push(b',');
            }

            batch.rows.push(row);
            batch.records.extend_from_slice(record);
            self.pending_line.clear();
        }

        Ok(Some(batch).filter(|it| !it.rows.is_empty()))
    }
}

fn parse_line(line: &[u8]) -> Option<(u64, &[u8])> {
    let line = line.trim_ascii_end().strip_prefix(b"[")?.strip_suffix(b"]")?;
    let comma = line.iter().position(|byte| *byte == b',')?;
    Some((str::from_utf8(&line[..comma]).ok()?.parse().ok()?, &line[comma + 1..]))
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Applies the writes atomically. On return they are durable and visible to every read.
    pub async fn write_features(
        &self,
        group: &str,
        mut writes: WriteBatch,
    ) -> Result<WriteSummary> {
        if writes.idempotency_key.is_none() {
            writes.idempotency_key = Some(random_hex::<16>()?);
        }
        self.execute_feature_request(group, &FeatureStoreRequest::Write(writes)).await
    }

    /// Like `write_features`, for records that are already serialized. Errors number the batch's
    /// rows from 1.
    pub async fn write_batch(
        &self,
        group: &str,
        batch: &FeatureBatch,
        only_store: Option<TargetStore>,
    ) -> Result<WriteSummary, BatchError> {
        // Only a batch with a single oversized record can exceed the limit.
        if batch.records.len() > MAX_BATCH_BYTES {
            let problem = format!(
                "the record has {} bytes, more than fit into a request",
                batch.records.len()
            );
            let row_error = RowError { row: 1, problem };
            let error = ClientError::Invalid(row_error.to_string());
            return Err(BatchError { error, row_error: Some(row_error) });
        }

        let only_store = json!(only_store);
        let idempotency_key = random_hex::<16>().map_err(ClientError::from)?;
        let json_prefix = format!(
            r#"{{"write":{{"only":{only_store},"check_only":false,"key":"{idempotency_key}","first_row":1,"put":["#
        );
        self.send_with_row_error(group, [json_prefix.as_bytes(), &batch.records, b"]}}"].concat())
            .await
    }

    /// Returns the newest record for each id, with only `features`, or with all features if that
    /// list is empty.
    pub async fn read_features(
        &self,
        group: &str,
        ids: Vec<String>,
        features: Vec<String>,
    ) -> Result<Vec<Option<OnlineRecord>>> {
        self.execute_feature_request(group, &FeatureStoreRequest::Read { ids, features }).await
    }

    /// Returns one page of the ids in the online store.
    pub async fn list_feature_ids(
        &self,
        group: &str,
        cursor: Option<String>,
        limit: usize,
        with_deleted: bool,
    ) -> Result<IdPage> {
        self.execute_feature_request(
            group,
            &FeatureStoreRequest::List { cursor, limit, with_deleted },
        )
        .await
    }

    /// Waits until all previously acknowledged writes are in the offline store's files.
    pub async fn flush_features(&self, group: &str) -> Result<()> {
        // While the flush is incomplete, each response names the position to keep waiting for.
        let mut flush_through = None;
        loop {
            let progress: FlushProgress = self
                .execute_feature_request(
                    group,
                    &FeatureStoreRequest::Flush { through: flush_through },
                )
                .await?;
            flush_through = progress.through;
            if flush_through.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns the backlog of writes that have not reached the offline store yet.
    pub async fn feature_backlog(&self, group: &str) -> Result<OfflineBacklog> {
        self.execute_feature_request(group, &FeatureStoreRequest::Backlog).await
    }

    /// Sends any request, and returns the response as JSON.
    pub async fn execute_features_raw(
        &self,
        group: &str,
        request: &FeatureStoreRequest,
    ) -> Result<String> {
        let json: Box<RawValue> = self.execute_feature_request(group, request).await?;
        Ok(Box::<str>::from(json).into())
    }

    async fn execute_feature_request<T: DeserializeOwned>(
        &self,
        group: &str,
        request: &FeatureStoreRequest,
    ) -> Result<T> {
        let json = serde_json::to_vec(request).map_err(|e| ClientError::Invalid(e.to_string()))?;
        self.send_features(group, json).await
    }

    async fn send_features<T: DeserializeOwned>(&self, group: &str, json: Vec<u8>) -> Result<T> {
        self.send_with_row_error(group, json).await.map_err(|failure| failure.error)
    }

    /// Sends a request. If a row is rejected, the error identifies it.
    async fn send_with_row_error<T: DeserializeOwned>(
        &self,
        group: &str,
        json: Vec<u8>,
    ) -> Result<T, BatchError> {
        if json.len() > MAX_WRITE_BYTES {
            return Err(ClientError::Invalid(format!(
                "the request has {} bytes: expected at most {MAX_WRITE_BYTES}; send fewer records at once",
                json.len())).into());
        }

        // A rejected row is a final response, so it passes through the retry loop as a value.
        let send_rpc = async |mut rpc: Rpc<_>, request| match rpc.features(request).await {
            Ok(response) => Ok(response.map(Ok)),
            Err(status) if is_retryable(&status) || RowError::from_status(&status).is_none() => {
                Err(status)
            }
            Err(status) => Ok(tonic::Response::new(Err(status))),
        };
        let request = pb::FeaturesRequest { group: group.to_owned(), json };
        // The leader remembers a write's idempotency key only for a while, so a much later attempt
        // could be applied twice.
        let reply = self.coordinators.without_patience().call(request, send_rpc).await?;

        let reply = reply.map_err(|status| BatchError {
            error: ClientError::from_status(&[], &status),
            row_error: RowError::from_status(&status),
        })?;
        serde_json::from_slice(&reply.json).map_err(|e| ClientError::Protocol(e.to_string()).into())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};

    use super::*;

    #[test]
    fn batches_have_every_record_once_and_fit_into_a_request() {
        let large_sizes = [MAX_BATCH_BYTES / 2, MAX_BATCH_BYTES / 2, 2 * MAX_BATCH_BYTES];
        let sizes = large_sizes.into_iter().chain([1; MAX_BATCH_RECORDS + 1]);
        let records =
            Vec::from_iter(sizes.map(|size| format!(r#"{{"a":"],{}"}}"#, "x".repeat(size))));
        let lines = records.iter().enumerate().map(|(row, record)| format!("[{row},{record}]\n"));

        let mut file = tempfile::tempfile().expect("a file");
        file.write_all((String::from_iter(lines) + "[7,{").as_bytes()).expect("written");
        file.rewind().expect("rewound");

        let mut batches = BatchReader::new(file);
        let mut first_row = 0;
        for count in [1, 1, 1, MAX_BATCH_RECORDS] {
            let batch = batches.next_batch().expect("read").expect("a batch");
            assert!(batch.rows.into_iter().eq(first_row as u64..(first_row + count) as u64));
            assert!(batch.records == records[first_row..first_row + count].join(",").as_bytes());
            first_row += count;
        }
        batches.next_batch().expect_err("the last line is cut off");
    }
}
