//! Downloads one blob or manifest into a file. Resumes after a broken connection, and verifies the
//! file against its digest.
//!
//! Source: RFC 9110, on range requests.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::time::Duration;

use reqwest::header::CONTENT_RANGE;
use reqwest::{Response, StatusCode};
use sha2::{Digest, Sha256};

use super::retry::{Failure, RetryBudget};
use super::{RegistryClient, header, registry_error};

/// The buffer size for hashing what an earlier process has downloaded.
const HASH_BUFFER_BYTES: usize = 1 << 20;
/// Shorter delays are not worth a line in the job's log.
const MIN_ANNOUNCED_DELAY: Duration = Duration::from_secs(1);

/// What to download.
pub(super) struct Resource<'a> {
    pub(super) url: String,
    /// The expected digest. A manifest that is requested by tag has none.
    pub(super) digest: Option<&'a str>,
    /// The size, if the manifest states it.
    pub(super) bytes: Option<u64>,
    pub(super) max_bytes: u64,
    /// Whether to ask only for the missing bytes after a failure.
    pub(super) is_resumable: bool,
    /// The number of retries in a row without progress.
    pub(super) max_retries: u32,
}

/// A file that is being downloaded, with the hash of its content so far.
struct PartialFile<'a> {
    file: &'a File,
    hasher: Sha256,
    length: u64,
    /// Whether the content comes from more than one response.
    is_resumed: bool,
}

impl<'a> PartialFile<'a> {
    async fn open(mut file: &'a File) -> io::Result<Self> {
        let mut hasher = Sha256::new();
        let mut length = 0;
        let mut buffer = vec![0; HASH_BUFFER_BYTES];
        loop {
            let count = file.read(&mut buffer)?;
            if count == 0 {
                return Ok(Self { file, hasher, length, is_resumed: length > 0 });
            }

            hasher.update(&buffer[..count]);
            length += count as u64;
            // The other layers' connections would time out while a large file is hashed.
            tokio::task::yield_now().await;
        }
    }

    fn append(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk)?;
        self.hasher.update(chunk);
        self.length += chunk.len() as u64;
        Ok(())
    }

    fn clear(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.rewind()?;
        self.hasher = Sha256::new();
        self.length = 0;
        self.is_resumed = false;
        Ok(())
    }

    fn digest(&self) -> String {
        format!("sha256:{}", api::hex(self.hasher.clone().finalize()))
    }
}

impl RegistryClient {
    /// Completes `file`, which is empty or holds the start of the resource. After a failure, the
    /// file keeps the bytes that have arrived, unless they are known to be wrong.
    pub(super) async fn download(&self, resource: &Resource<'_>, file: &File) -> io::Result<()> {
        let mut partial = PartialFile::open(file).await?;

        // If resumed content is wrong, the cause may be a crash of this host or a proxy that mixes
        // up ranges. Blame the registry only after a second try from the start.
        let mut may_start_over = true;
        loop {
            match self.download_with_retries(resource, &mut partial).await {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    let was_resumed = partial.is_resumed;
                    partial.clear()?;
                    if !(was_resumed && may_start_over) {
                        return Err(error);
                    }
                    may_start_over = false;
                }
                result => return result,
            }
        }
    }

    async fn download_with_retries(
        &self,
        resource: &Resource<'_>,
        partial: &mut PartialFile<'_>,
    ) -> io::Result<()> {
        let mut budget = RetryBudget::new(resource.max_retries);
        let mut longest_length = partial.length;

        // The last bytes may have arrived before a connection broke or a process ended.
        while partial.length == 0 || resource.digest != Some(partial.digest().as_str()) {
            let failure = match self.download_remainder(resource, partial).await {
                Ok(()) => return self.verify(resource, partial),
                Err(failure) => failure,
            };

            // Only new bytes are progress: a server that ignores ranges sends the old ones again.
            if partial.length > longest_length {
                longest_length = partial.length;
                budget = RetryBudget::new(resource.max_retries);
            }

            let Some(delay) = budget.next_delay(&failure) else { return Err(failure.into_error()) };
            if delay >= MIN_ANNOUNCED_DELAY {
                eprintln!("cluster: {}; retrying in {} s", failure.into_error(), delay.as_secs());
            }
            tokio::time::sleep(delay).await;
        }
        Ok(())
    }

    /// Makes one attempt. It starts at the registry, because a redirect's signed URL expires.
    async fn download_remainder(
        &self,
        resource: &Resource<'_>,
        partial: &mut PartialFile<'_>,
    ) -> Result<(), Failure> {
        let start = if resource.is_resumable { partial.length } else { 0 };
        let response = self.send_authorized(&resource.url, start).await?;
        if start > 0 && response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // There are no more bytes. The digest decides whether the file is complete.
            partial.is_resumed = true;
            return Ok(());
        }

        let mut response = self.check_status(&resource.url, response).await?;
        if response.status() != StatusCode::PARTIAL_CONTENT {
            partial.clear()?;
        } else if starts_at(&response, partial.length) {
            partial.is_resumed = true;
        } else {
            partial.clear()?;
            let problem = format!("{} sent other bytes than the requested ones", self.host);
            return Err(Failure::Transient(registry_error(problem)));
        }

        while let Some(chunk) = response.chunk().await.map_err(|it| self.connection_failure(&it))? {
            partial.append(&chunk)?;
            if partial.length > resource.max_bytes {
                let detail = format!("more than the expected {} bytes", resource.max_bytes);
                return Err(self.corrupt_data_error(&detail).into());
            }
        }

        // A body without a stated length ends normally even if its connection was cut.
        match resource.bytes {
            Some(bytes) if partial.length < bytes && self.verify(resource, partial).is_err() => {
                let problem =
                    format!("{} sent only {} of {bytes} bytes", self.host, partial.length);
                Err(Failure::Transient(registry_error(problem)))
            }
            _ => Ok(()),
        }
    }

    fn verify(&self, resource: &Resource<'_>, partial: &PartialFile<'_>) -> io::Result<()> {
        let actual = partial.digest();
        match resource.digest {
            Some(expected) if expected != actual => {
                Err(self.corrupt_data_error(&format!("the digest {actual}, expected {expected}")))
            }
            _ => Ok(()),
        }
    }

    fn corrupt_data_error(&self, detail: &str) -> io::Error {
        let text = format!(
            "{} sent data with {detail}: the image is damaged in the registry and must be replaced",
            self.host
        );
        io::Error::new(ErrorKind::InvalidData, text)
    }
}

/// Returns whether a partial response begins with the byte at `offset`. If it does not say where it
/// begins, the digest will tell.
fn starts_at(response: &Response, offset: u64) -> bool {
    let expected_prefix = format!("bytes {offset}-");
    header(response, CONTENT_RANGE).is_none_or(|range| range.starts_with(&expected_prefix))
}
