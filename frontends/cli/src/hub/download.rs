//! Downloads one file from the Hugging Face hub into the cache, as `blobs/HASH` with a link to it
//! in `snapshots/COMMIT`.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::time::Duration;

use algorithms::import::HubSource;
use api::ExitClass;
use indicatif::ProgressBar;
use nix::sys::statvfs::fstatvfs;
use reqwest::{Method, StatusCode, Url};
use ring::digest::{Context as Hasher, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use super::client::{Backoff, HubClient, LINKED_ETAG, header};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The length in hex digits of a git blob hash. Large files have a SHA-256 instead.
const GIT_HASH_DIGITS: usize = 40;
/// Without a terminal, a download of at least this size is announced with one line.
const MIN_ANNOUNCED_BYTES: u64 = 16 << 20;
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Downloads and verifies the file `name`, unless the cache folder `repository_dir` already has it.
pub(super) async fn download_file(
    client: &HubClient,
    source: &HubSource,
    name: String,
    repository_dir: &Path,
) -> Result<()> {
    let HubSource { repository, commit, .. } = source;
    let path = repository.split('/').chain(["resolve", commit]).chain(name.split('/'));
    let url = client.url(path);
    let link = repository_dir.join("snapshots").join(commit).join(&name);

    // A blob is named after its hash.
    let cached_hash =
        fs::read_link(&link).ok().and_then(|blob| Some(blob.file_name()?.to_str()?.to_owned()));
    let head = match client
        .send_with_retries(Method::HEAD, url.clone(), repository, cached_hash.is_some())
        .await
    {
        Err(error)
            if error.class() == ExitClass::Unavailable
                && cached_hash.as_ref().is_some_and(|hash| has_hash(&link, hash)) =>
        {
            return Ok(());
        }
        head => head?,
    };

    let hash = header(&head, LINKED_ETAG).or(header(&head, "etag")).unwrap_or_default();
    let hash = hash.trim_start_matches("W/").trim_matches('"').to_lowercase();
    // A SHA-256 has 64 hex digits.
    if ![GIT_HASH_DIGITS, 64].contains(&hash.len())
        || !hash.bytes().all(|it| it.is_ascii_hexdigit())
    {
        let text = format!("the hub reports no hash for `{name}`, so a download cannot be checked");
        return Err(CliError::usage(text).with_hint("check HF_ENDPOINT and HTTPS_PROXY"));
    }

    let write_error_context = format!(
        "cannot write to `{}` (set HF_HOME to change the folder)",
        repository_dir.display()
    );
    let blob = repository_dir.join("blobs").join(&hash);
    // Where symbolic links are unavailable, `huggingface_hub` stores the file itself in the
    // snapshot.
    if has_hash(&link, &hash) {
        return Ok(());
    }

    let _lock = lock_blob(repository_dir, &hash).await.or_usage(&write_error_context)?;
    if !has_hash(&blob, &hash) {
        let partial_path = blob.with_extension("incomplete");
        // A partial file from an earlier download may be damaged, so allow a second attempt from
        // scratch.
        for is_last_attempt in [!partial_path.exists(), true] {
            let mut file = open_for_append(&partial_path).or_usage(&write_error_context)?;
            let download = Download { client, url: &url, repository, name: &name };
            download.download_with_retries(&mut file, &write_error_context).await?;
            if has_hash(&partial_path, &hash) {
                file.sync_all()
                    .and_then(|()| fs::rename(&partial_path, &blob))
                    .or_usage(&write_error_context)?;
                break;
            }
            fs::remove_file(&partial_path).or_usage(&write_error_context)?;
            if is_last_attempt {
                let text = format!(
                    "`{name}` of `{repository}` does not match the hash that the hub reports"
                );
                return Err(CliError::new(ExitClass::Corrupt, text).with_hint("try again"));
            }
        }
    }

    let target = format!("{}blobs/{hash}", "../".repeat(name.split('/').count() + 1));
    ensure_symlink(&link, Path::new(&target)).or_usage(&write_error_context)
}

fn open_for_append(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)
}

fn ensure_symlink(link: &Path, target: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|actual| actual == target) {
        return Ok(());
    }
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::remove_file(link).ok();
    std::os::unix::fs::symlink(target, link)
}

/// Writes a small metadata file in the cache, such as the commit that a revision resolves to.
pub(super) fn write_cache_metadata(path: &Path, content: &str) -> Result<()> {
    if fs::read(path).is_ok_and(|existing| existing == content.as_bytes()) {
        return Ok(());
    }
    let result = open_for_append(path).and_then(|_| fs::write(path, content));
    result.or_usage(format!("cannot write `{}`", path.display()))
}

/// Takes the same per-blob lock as `huggingface_hub`.
async fn lock_blob(repository_dir: &Path, hash: &str) -> io::Result<store::LockFile> {
    let locks = repository_dir
        .with_file_name(".locks")
        .join(repository_dir.file_name().unwrap_or_default());
    fs::create_dir_all(&locks)?;
    let lock = store::LockFile::open(&locks.join(format!("{hash}.lock")))?;

    if !lock.try_lock()? {
        eprintln!("waiting for another process that is downloading the same file");
        while !lock.try_lock()? {
            tokio::time::sleep(LOCK_POLL_INTERVAL).await;
        }
    }
    Ok(lock)
}

fn has_hash(path: &Path, expected: &str) -> bool {
    let compute_hash = || {
        let file = File::open(path)?;
        let mut hasher = Hasher::new(&SHA256);
        if expected.len() == GIT_HASH_DIGITS {
            hasher = Hasher::new(&SHA1_FOR_LEGACY_USE_ONLY);
            hasher.update(format!("blob {}\0", file.metadata()?.len()).as_bytes());
        }

        let mut file = BufReader::with_capacity(1 << 20, file);
        while let chunk @ [_, ..] = file.fill_buf()? {
            hasher.update(chunk);
            let length = chunk.len();
            file.consume(length);
        }
        io::Result::Ok(api::hex(hasher.finish().as_ref()))
    };
    compute_hash().is_ok_and(|actual| actual == expected)
}

struct Download<'a> {
    client: &'a HubClient,
    url: &'a Url,
    repository: &'a str,
    name: &'a str,
}

impl Download<'_> {
    /// Appends the missing bytes to `file`, resuming if the connection breaks.
    async fn download_with_retries(
        &self,
        file: &mut File,
        write_error_context: &str,
    ) -> Result<()> {
        let bar = output::progress_bar(&format!("downloading {}", self.name));
        let mut backoff = Backoff::default();
        let mut max_position = 0;
        let result = loop {
            let Err(error) = self.download_remainder(file, &bar, write_error_context).await else {
                break Ok(());
            };
            // Progress resets the failure count.
            if bar.position() > max_position {
                backoff = Backoff::default();
                max_position = bar.position();
            }
            if let Err(error) = backoff.wait_or_fail(error).await {
                break Err(error);
            }
        };

        bar.finish_and_clear();
        result
    }

    async fn download_remainder(
        &self,
        file: &mut File,
        bar: &ProgressBar,
        write_error_context: &str,
    ) -> Result<()> {
        let Self { client, url, repository, name } = *self;
        let mut start = file.metadata().or_usage(write_error_context)?.len();
        let mut response = client.send(Method::GET, url.clone(), start, repository).await?;
        match response.status() {
            // The caller's hash check decides whether the file is complete.
            StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
            StatusCode::PARTIAL_CONTENT => {}
            // The server sends the whole file, so start over.
            _ => {
                file.set_len(0).or_usage(write_error_context)?;
                start = 0;
            }
        }
        let total_bytes = start.saturating_add(response.content_length().unwrap_or(0));

        // Never fill the disk, because a coordinator may keep its records on the same disk.
        let disk = fstatvfs(&*file).or_usage(write_error_context)?;
        let free_space = disk.blocks_available().saturating_mul(disk.fragment_size());
        if total_bytes - start > free_space {
            let [needed, free_space] = [total_bytes - start, free_space].map(output::format_bytes);
            let text = format!(
                "{write_error_context}: `{name}` needs {needed}, and {free_space} are free"
            );
            return Err(CliError::usage(text));
        }

        if bar.is_hidden() && bar.length() == Some(0) && total_bytes >= MIN_ANNOUNCED_BYTES {
            eprintln!(
                "downloading `{name}` from `{repository}` ({})",
                output::format_bytes(total_bytes)
            );
        }
        bar.set_length(total_bytes);
        bar.set_position(start);

        while let Some(chunk) = response.chunk().await.map_err(|it| client.connection_error(it))? {
            file.write_all(&chunk).or_usage(write_error_context)?;
            bar.inc(chunk.len() as u64);
        }
        Ok(())
    }
}
