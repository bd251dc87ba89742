//! The values in feature groups. A group is named by its title or its name.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use api::pb;
use api::pb::cluster_client::ClusterClient as Rpc;
use api::protocol::row_error::RowError;
use api::random::random_hex;
use coordinator_core::kinds::feature_group::{
    Backlog, Flushed, Found, Ids, Request, Target, WRITES_BYTES_MAX, Writes, Written,
};
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::client::ClusterClient;
use crate::error::{ClientError, Result, is_retryable};

/// Most records in one request of a load.
const BATCH_RECORDS: usize = 20_000;
/// Their size. It leaves room for the other fields.
const BATCH_BYTES: usize = WRITES_BYTES_MAX - 1_024;

/// Records for one request.
#[derive(Debug, Default)]
pub struct Batch {
    /// The numbers of their rows.
    pub rows: Vec<u64>,
    /// Objects of JSON, with commas between them.
    records: Vec<u8>,
}

/// Why a batch was not written.
#[derive(Debug)]
pub struct BatchError {
    /// The error of the whole request.
    pub error: ClientError,
    /// The refused row, if the error is about one row.
    pub row_error: Option<RowError>,
}

impl From<ClientError> for BatchError {
    fn from(error: ClientError) -> Self {
        Self { error, row_error: None }
    }
}

/// Cuts a file whose lines are `[ROW,RECORD]` into batches, without parsing the records.
#[derive(Debug)]
pub struct Batches {
    file: BufReader<File>,
    /// One that did not fit into the last batch.
    line: Vec<u8>,
}

impl Batches {
    /// Begins at the file's position.
    pub fn new(file: File) -> Self {
        Self { file: BufReader::with_capacity(256 << 10, file), line: Vec::new() }
    }

    /// The next one, or `None` at the end.
    ///
    /// # Errors
    /// If the file cannot be read, or a line has another form.
    pub fn read(&mut self) -> io::Result<Option<Batch>> {
        let mut batch = Batch::default();
        while batch.rows.len() < BATCH_RECORDS
            && (!self.line.is_empty() || self.file.read_until(b'\n', &mut self.line)? > 0)
        {
            let wrong = || io::Error::other("a line is not `[ROW,RECORD]`");
            let (row, record) = numbered(&self.line).ok_or_else(wrong)?;
            if !batch.rows.is_empty() {
                if batch.records.len() + record.len() > BATCH_BYTES {
                    break;
                }
                batch.records.push(b',');
            }
            batch.rows.push(row);
            batch.records.extend_from_slice(record);
            self.line.clear();
        }
        Ok(Some(batch).filter(|it| !it.rows.is_empty()))
    }
}

fn numbered(line: &[u8]) -> Option<(u64, &[u8])> {
    let line = line.trim_ascii_end().strip_prefix(b"[")?.strip_suffix(b"]")?;
    let comma = line.iter().position(|byte| *byte == b',')?;
    Some((str::from_utf8(&line[..comma]).ok()?.parse().ok()?, &line[comma + 1..]))
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Makes all changes or none. They are durable when this returns, and every read sees them.
    pub async fn write_features(&self, group: &str, mut writes: Writes) -> Result<Written> {
        if writes.key.is_none() {
            writes.key = Some(random_hex::<16>()?);
        }
        self.ask_features(group, &Request::Write(writes)).await
    }

    /// The same for puts that are JSON already. A refusal counts the rows of the batch from 1.
    pub async fn write_batch(
        &self,
        group: &str,
        batch: &Batch,
        only: Option<Target>,
        check_only: bool,
    ) -> Result<Written, BatchError> {
        if batch.records.len() > BATCH_BYTES {
            let problem = format!(
                "the record has {} bytes, more than fit into a request",
                batch.records.len()
            );
            let row_error = RowError { row: 1, problem };
            let error = ClientError::Invalid(row_error.to_string());
            return Err(BatchError { error, row_error: Some(row_error) });
        }
        let (only, key) = (json!(only), random_hex::<16>().map_err(ClientError::from)?);
        let start = format!(
            r#"{{"write":{{"only":{only},"check_only":{check_only},"key":"{key}","first_row":1,"put":["#
        );
        self.send_batch(group, [start.as_bytes(), &batch.records, b"]}}"].concat()).await
    }

    /// The newest record of each id, with these features, or with all if none is named.
    pub async fn read_features(
        &self,
        group: &str,
        ids: Vec<String>,
        features: Vec<String>,
    ) -> Result<Vec<Option<Found>>> {
        self.ask_features(group, &Request::Read { ids, features }).await
    }

    /// A page of the ids in the online store.
    pub async fn list_feature_ids(
        &self,
        group: &str,
        cursor: Option<String>,
        limit: usize,
        with_deleted: bool,
    ) -> Result<Ids> {
        self.ask_features(group, &Request::List { cursor, limit, with_deleted }).await
    }

    /// Returns when all writes that were acknowledged before are in the files of the offline store.
    pub async fn flush_features(&self, group: &str) -> Result<()> {
        let mut through = None;
        loop {
            let flushed: Flushed = self.ask_features(group, &Request::Flush { through }).await?;
            through = flushed.through;
            if through.is_none() {
                return Ok(());
            }
        }
    }

    /// What is not in these files yet.
    pub async fn feature_backlog(&self, group: &str) -> Result<Backlog> {
        self.ask_features(group, &Request::Backlog).await
    }

    async fn ask_features<T: DeserializeOwned>(&self, group: &str, request: &Request) -> Result<T> {
        let json = serde_json::to_vec(request).map_err(|e| ClientError::Invalid(e.to_string()))?;
        self.send_features(group, json).await
    }

    async fn send_features<T: DeserializeOwned>(&self, group: &str, json: Vec<u8>) -> Result<T> {
        self.send_batch(group, json).await.map_err(|failure| failure.error)
    }

    /// Sends a request, and keeps the row that a refusal names.
    async fn send_batch<T: DeserializeOwned>(
        &self,
        group: &str,
        json: Vec<u8>,
    ) -> Result<T, BatchError> {
        if json.len() > WRITES_BYTES_MAX {
            return Err(ClientError::Invalid(format!(
                "the request has {} bytes: expected at most {WRITES_BYTES_MAX}; send fewer records at once",
                json.len())).into());
        }

        // A refused row is a final response, so it passes the retry loop as a value.
        let ask = async |mut rpc: Rpc<_>, request| match rpc.features(request).await {
            Ok(response) => Ok(response.map(Ok)),
            Err(status) if is_retryable(&status) || RowError::from_status(&status).is_none() => {
                Err(status)
            }
            Err(status) => Ok(tonic::Response::new(Err(status))),
        };
        let request = pb::FeaturesRequest { group: group.to_owned(), json };
        let reply = self.coordinators.call(request, ask).await?;

        let reply = reply.map_err(|status| BatchError {
            error: ClientError::new(&[], &status),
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
        let large = [BATCH_BYTES / 2, BATCH_BYTES / 2, 2 * BATCH_BYTES];
        let sizes = large.into_iter().chain([1; BATCH_RECORDS + 1]);
        let records =
            Vec::from_iter(sizes.map(|size| format!(r#"{{"a":"],{}"}}"#, "x".repeat(size))));
        let lines = records.iter().enumerate().map(|(row, record)| format!("[{row},{record}]\n"));
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all((String::from_iter(lines) + "[7,{").as_bytes()).expect("written");
        file.rewind().expect("rewound");
        let (mut batches, mut first) = (Batches::new(file), 0);
        for count in [1, 1, 1, BATCH_RECORDS] {
            let batch = batches.read().expect("read").expect("a batch");
            assert!(batch.rows.into_iter().eq(first as u64..(first + count) as u64));
            assert!(batch.records == records[first..first + count].join(",").as_bytes());
            first += count;
        }
        batches.read().expect_err("the last line is cut off");
    }
}
