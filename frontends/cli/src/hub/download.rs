//! Downloads one file from the Hugging Face hub into the cache, as `blobs/HASH` with a link to it
//! in `snapshots/COMMIT`.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::time::Duration;

use algorithms::import::Source;
use api::ExitClass;
use indicatif::ProgressBar;
use nix::sys::statvfs::fstatvfs;
use reqwest::{Method, StatusCode, Url};
use ring::digest::{Context as Hasher, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use super::client::{Attempts, Client, LINKED_ETAG, header};
use crate::error::{CliError, Context, Result};
use crate::output;

/// The length in hex digits of a git blob hash. Large files have a SHA-256 instead.
const GIT_DIGITS: usize = 40;
/// Without a terminal, a download of at least this size is announced with one line.
const TOLD_BYTES: u64 = 16 << 20;
const LOCK_INTERVAL: Duration = Duration::from_millis(100);

/// Downloads and verifies the file `name`, unless the cache folder `repository_dir` already has it.
pub(super) async fn file(
    client: &Client,
    source: &Source,
    name: String,
    place: &Path,
) -> Result<()> {
    let Source { repository, commit, .. } = source;
    let path = repository.split('/').chain(["resolve", commit]).chain(name.split('/'));
    let url = client.url(path);
    let link = place.join("snapshots").join(commit).join(&name);

    // A blob is named after its hash.
    let known =
        fs::read_link(&link).ok().and_then(|blob| Some(blob.file_name()?.to_str()?.to_owned()));
    let head = match client.ask(Method::HEAD, url.clone(), repository, known.is_some()).await {
        Err(error)
            if error.class() == ExitClass::Unavailable
                && known.as_ref().is_some_and(|hash| has_hash(&link, hash)) =>
        {
            return Ok(());
        }
        head => head?,
    };

    let hash = header(&head, LINKED_ETAG).or(header(&head, "etag")).unwrap_or_default();
    let hash = hash.trim_start_matches("W/").trim_matches('"').to_lowercase();
    if ![GIT_DIGITS, 64].contains(&hash.len()) || !hash.bytes().all(|it| it.is_ascii_hexdigit()) {
        let text = format!("the hub tells no hash of `{name}`, so a download cannot be checked");
        return Err(CliError::usage(text).with_hint("check HF_ENDPOINT and HTTPS_PROXY"));
    }

    let unwritable = format!("cannot write to `{}` (HF_HOME chooses the folder)", place.display());
    let blob = place.join("blobs").join(&hash);
    // Where symbolic links are unavailable, `huggingface_hub` stores the file itself in the
    // snapshot.
    if has_hash(&link, &hash) {
        return Ok(());
    }

    let _lock = lock(place, &hash).await.or_usage(&unwritable)?;
    if !has_hash(&blob, &hash) {
        let partial = blob.with_extension("incomplete");
        // A partial file from an earlier download may be damaged, so allow a second attempt from
        // scratch.
        for is_last in [!partial.exists(), true] {
            let mut file = append(&partial).or_usage(&unwritable)?;
            let download = Download { client, url: &url, repository, name: &name };
            download.all(&mut file, &unwritable).await?;
            if has_hash(&partial, &hash) {
                file.sync_all().and_then(|()| fs::rename(&partial, &blob)).or_usage(&unwritable)?;
                break;
            }
            fs::remove_file(&partial).or_usage(&unwritable)?;
            if is_last {
                let text =
                    format!("`{name}` of `{repository}` has not the hash that the hub tells");
                return Err(CliError::new(ExitClass::Corrupt, text).with_hint("try again"));
            }
        }
    }

    let target = format!("{}blobs/{hash}", "../".repeat(name.split('/').count() + 1));
    point(&link, Path::new(&target)).or_usage(&unwritable)
}

fn append(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    File::options().create(true).append(true).open(path)
}

fn point(link: &Path, target: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|found| found == target) {
        return Ok(());
    }
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::remove_file(link).ok();
    std::os::unix::fs::symlink(target, link)
}

/// Writes a small metadata file in the cache, such as the commit that a revision resolves to.
pub(super) fn remember(path: &Path, note: &str) -> Result<()> {
    if fs::read(path).is_ok_and(|known| known == note.as_bytes()) {
        return Ok(());
    }
    let written = append(path).and_then(|_| fs::write(path, note));
    written.or_usage(format!("cannot write `{}`", path.display()))
}

/// Takes the same per-blob lock as `huggingface_hub`.
async fn lock(place: &Path, hash: &str) -> io::Result<File> {
    let locks = place.with_file_name(".locks").join(place.file_name().unwrap_or_default());
    let (file, mut is_told) = (append(&locks.join(format!("{hash}.lock")))?, false);
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if is_told => tokio::time::sleep(LOCK_INTERVAL).await,
            Err(TryLockError::WouldBlock) => {
                eprintln!("waiting for another process that downloads the same file");
                is_told = true;
            }
        }
    }
}

fn has_hash(path: &Path, expected: &str) -> bool {
    let hash = || {
        let file = File::open(path)?;
        let mut hasher = Hasher::new(&SHA256);
        if expected.len() == GIT_DIGITS {
            hasher = Hasher::new(&SHA1_FOR_LEGACY_USE_ONLY);
            hasher.update(format!("blob {}\0", file.metadata()?.len()).as_bytes());
        }

        let mut file = BufReader::with_capacity(1 << 20, file);
        while let piece @ [_, ..] = file.fill_buf()? {
            hasher.update(piece);
            let length = piece.len();
            file.consume(length);
        }
        io::Result::Ok(api::hex(hasher.finish().as_ref()))
    };
    hash().is_ok_and(|found| found == expected)
}

struct Download<'a> {
    client: &'a Client,
    url: &'a Url,
    repository: &'a str,
    name: &'a str,
}

impl Download<'_> {
    /// Appends the missing bytes to `file`, resuming if the connection breaks.
    async fn all(&self, file: &mut File, unwritable: &str) -> Result<()> {
        let bar = output::progress_bar(&format!("downloading {}", self.name));
        let (mut attempts, mut furthest) = (Attempts::default(), 0);
        let ended = loop {
            let Err(error) = self.rest(file, &bar, unwritable).await else { break Ok(()) };
            if bar.position() > furthest {
                (attempts, furthest) = (Attempts::default(), bar.position());
            }
            if let Err(error) = attempts.failed(error).await {
                break Err(error);
            }
        };

        bar.finish_and_clear();
        ended
    }

    async fn rest(&self, file: &mut File, bar: &ProgressBar, unwritable: &str) -> Result<()> {
        let Self { client, url, repository, name } = *self;
        let mut start = file.metadata().or_usage(unwritable)?.len();
        let mut response = client.send(Method::GET, url.clone(), start, repository).await?;
        match response.status() {
            // The caller's hash check decides whether the file is complete.
            StatusCode::RANGE_NOT_SATISFIABLE => return Ok(()),
            StatusCode::PARTIAL_CONTENT => {}
            _ => {
                file.set_len(0).or_usage(unwritable)?;
                start = 0;
            }
        }
        let bytes = start.saturating_add(response.content_length().unwrap_or(0));

        // Never fill the disk, because a coordinator keeps its records on it.
        let disk = fstatvfs(&*file).or_usage(unwritable)?;
        let free = disk.blocks_available().saturating_mul(disk.fragment_size());
        if bytes - start > free {
            let [needed, free] = [bytes - start, free].map(output::bytes);
            let text = format!("{unwritable}: `{name}` needs {needed}, and {free} are free");
            return Err(CliError::usage(text));
        }

        if bar.is_hidden() && bar.length() == Some(0) && bytes >= TOLD_BYTES {
            eprintln!("downloading `{name}` of `{repository}` ({})", output::bytes(bytes));
        }
        bar.set_length(bytes);
        bar.set_position(start);

        while let Some(piece) = response.chunk().await.map_err(|it| client.unreachable(it))? {
            file.write_all(&piece).or_usage(unwritable)?;
            bar.inc(piece.len() as u64);
        }
        Ok(())
    }
}
