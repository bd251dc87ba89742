//! Resolves a request's target model under the endpoint's storage prefix, and fetches its files.

use std::collections::HashMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::config::StoreSection;
use api::lock;
use api::spec::serving::TARGET_MODEL_HEADER;
use axum::http::HeaderMap;
use sha2::{Digest, Sha256};
use store::{BucketBackend, BucketObject, StoreError, archive};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::cache::ModelKey;
use super::failure::ModelLoadError;

/// The same limit as in SageMaker.
const MAX_NAME_BYTES: usize = 1_024;
/// How long a lookup is cached: for a local folder, and for S3.
const LOOKUP_TTLS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];
/// How long to wait for the store before using an expired lookup.
const REVALIDATION_TIMEOUT: Duration = Duration::from_secs(1);
/// The subfolder of each model's folder that holds its files. The name is SageMaker's.
pub(super) const MODEL_SUBFOLDER: &str = "model";

/// The stored content that a model name currently resolves to.
#[derive(Clone, Debug)]
pub(super) struct ModelArtifact {
    pub(super) name: Arc<str>,
    pub(super) key: ModelKey,
    /// The total size of the model's objects.
    pub(super) bytes: u64,
}

/// The storage prefix that holds the models.
pub(super) struct ModelSource {
    buckets: BucketBackend,
    /// The prefix's URI within `buckets`.
    uri: String,
    display_uri: String,
    /// Cached lookups, with the time each was last checked.
    lookups: Mutex<HashMap<Arc<str>, (Instant, ModelArtifact)>>,
}

/// Reads and validates the target model header.
pub(super) fn target_model_name(headers: &HeaderMap) -> Result<&str, ModelLoadError> {
    let mut values = headers.get_all(TARGET_MODEL_HEADER).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return Err(ModelLoadError::Invalid(
            "Request is missing a target model header, which is required to invoke a multi-model \
             endpoint: specify one model with TargetModel, X-Amzn-SageMaker-Target-Model or \
             --target-model."
                .into(),
        ));
    };

    let text = str::from_utf8(value.as_bytes()).unwrap_or_default();
    // The SageMaker SDK lists models with a leading slash if the prefix has no trailing slash.
    let name = text.strip_prefix('/').unwrap_or(text);
    let name = name.strip_suffix('/').unwrap_or(name);
    let is_well_formed = name.len() <= MAX_NAME_BYTES && !name.contains(char::is_control);
    if is_well_formed && store::buckets::is_valid_path(name) {
        return Ok(name);
    }

    Err(ModelLoadError::Invalid(format!(
        "Invalid target model `{:.200}`: expected a path below the endpoint's prefix, of at most {MAX_NAME_BYTES} bytes \
         and without `.`, `..` or `//`, such as `shop/model.tar.gz`.",
        String::from_utf8_lossy(value.as_bytes())
    )))
}

impl ModelSource {
    pub(super) fn new(store: &StoreSection, prefix: &str) -> Self {
        let display_uri = prefix.trim_end_matches('/');
        let (buckets, uri, display_uri) = match display_uri.strip_prefix("file:///") {
            // Treat the file system root as a bucket store, with the path's first folder as the
            // bucket.
            Some(path) => {
                (BucketBackend::Folder("/".into()), format!("s3://{path}"), format!("/{path}"))
            }
            None => (
                BucketBackend::for_uri(store, display_uri),
                display_uri.to_owned(),
                display_uri.to_owned(),
            ),
        };
        Self { buckets, uri, display_uri, lookups: Mutex::default() }
    }

    /// Resolves a model name. Falls back to the cached result while the store is unavailable.
    pub(super) async fn resolve(&self, name: &str) -> Result<ModelArtifact, ModelLoadError> {
        let ttl = LOOKUP_TTLS[usize::from(matches!(self.buckets, BucketBackend::Server(_)))];
        let cached = match lock(&self.lookups).get_mut(name) {
            Some((checked_at, artifact)) if checked_at.elapsed() < ttl => {
                return Ok(artifact.clone());
            }
            Some((checked_at, artifact)) => {
                *checked_at = Instant::now();
                Some(artifact.clone())
            }
            None => None,
        };

        let uri = format!("{}/{name}", self.uri);
        let objects = match cached {
            Some(cached) => {
                match timeout(REVALIDATION_TIMEOUT, self.buckets.list_objects(&uri)).await {
                    Ok(Ok(objects)) => objects,
                    _ => return Ok(cached),
                }
            }
            None => {
                self.buckets.list_objects(&uri).await.map_err(|it| self.read_error(name, &it))?
            }
        };
        if objects.is_empty() {
            lock(&self.lookups).remove(name);
            return Err(self.not_found_error(name));
        }

        let mut hash = Sha256::new_with_prefix(name);
        for BucketObject { key, bytes, etag } in &objects {
            hash.update(format!("\0{key}\0{bytes}\0{etag}"));
        }
        let key = hash.finalize().first_chunk().copied().unwrap_or_default();

        let artifact = ModelArtifact {
            name: name.into(),
            key,
            bytes: objects.iter().map(|it| it.bytes).sum(),
        };
        lock(&self.lookups).insert(Arc::clone(&artifact.name), (Instant::now(), artifact.clone()));
        Ok(artifact)
    }

    /// Drops the lookups of models that are no longer cached.
    pub(super) fn retain(&self, is_cached: impl Fn(&ModelKey) -> bool) {
        lock(&self.lookups).retain(|_, (_, artifact)| is_cached(&artifact.key));
    }

    fn not_found_error(&self, name: &str) -> ModelLoadError {
        let uri = format!("{}/{name}", self.display_uri);
        ModelLoadError::NotFound(match store::buckets::split_uri(&uri) {
            Some((bucket, key)) => format!(
                "Failed to download model data(bucket: {bucket}, key: {key}). Please ensure that there is an object \
                 located at the URL {uri}."
            ),
            None => format!("there is no model `{name}`: expected a file or a folder at {uri}"),
        })
    }

    fn read_error(&self, name: &str, error: &StoreError) -> ModelLoadError {
        let text = format!("cannot read model `{name}` in {}: {error}", self.display_uri);
        let may_be_transient =
            matches!(error, StoreError::Host { .. } | StoreError::Changed { .. });
        if error.is_retryable() || may_be_transient {
            ModelLoadError::Unavailable(text)
        } else {
            ModelLoadError::Invalid(text)
        }
    }

    /// Puts a model's files into [`MODEL_SUBFOLDER`] under `folder`, and returns their size. The
    /// source may be an archive, a folder or a single file.
    pub(super) async fn fetch(
        &self,
        ModelArtifact { name, bytes, .. }: &ModelArtifact,
        folder: &Path,
        max_bytes: u64,
    ) -> Result<u64, ModelLoadError> {
        let download_path = folder.join("download");
        let model_dir = folder.join(MODEL_SUBFOLDER);
        let download =
            self.buckets.materialize(&format!("{}/{name}", self.uri), &download_path).await;
        let source_path = download.map_err(|error| self.read_error(name, &error))?;
        let source_path = source_path.ok_or_else(|| self.not_found_error(name))?;

        let has_archive_extension =
            [".tar.gz", ".tgz", ".tar"].iter().any(|extension| name.ends_with(extension));
        let install_result = if source_path.is_file()
            && (has_archive_extension || archive::is_archive(&source_path))
        {
            let unnamed_file = folder.join("unnamed");
            let unpack_result = archive::unpack_with_limit(
                source_path,
                model_dir.clone(),
                max_bytes,
                Some(unnamed_file.clone()),
            );
            let unpack_result = unpack_result.await;
            // If the archive holds only a file named `.`, that file replaces the model folder, as
            // on SageMaker.
            match unnamed_file.is_file() && fs::remove_dir(&model_dir).is_ok() {
                true => fs::rename(unnamed_file, model_dir).and(unpack_result),
                false => unpack_result,
            }
        } else {
            let file = model_dir.join(name.rsplit('/').next().unwrap_or(name));
            let copy_task = spawn_blocking(move || match source_path.is_dir() {
                true => archive::copy_folder(&source_path, &model_dir),
                false => fs::create_dir_all(model_dir)
                    .and_then(|()| fs::copy(source_path, file).map(drop)),
            });
            copy_task.await.map_err(io::Error::other).flatten().map(|()| *bytes)
        };

        // Ignore errors: the download folder does not exist if the buckets are local folders.
        let _ = tokio::fs::remove_dir_all(download_path).await;

        // A sandboxed replica, which has a broker, must not spawn `chmod`. It runs as the same user
        // as the model's process, which could trace any child of the replica.
        if store::access_scope::is_restricted() && !store::broker::is_installed() {
            // Make the files readable, because the model may run as another user. If `chmod` fails,
            // the model reports what it cannot read.
            let mut chmod = std::process::Command::new("chmod");
            chmod.args(["-R", "a+rX"]).arg(folder);
            let _ = spawn_blocking(move || chmod.status()).await;
        }

        install_result.map_err(|error| {
            let text = format!("Failed to extract model data archive `{name}`: {error}");
            match error.kind() {
                ErrorKind::FileTooLarge => disk_limit_error(name, max_bytes),
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
                    ModelLoadError::Unavailable(text)
                }
                _ => ModelLoadError::Invalid(text),
            }
        })
    }
}

/// Builds the error for a model whose files exceed the disk limit.
pub(super) fn disk_limit_error(name: &str, limit: u64) -> ModelLoadError {
    ModelLoadError::TooLarge(format!(
        "model `{name}` does not fit: its files take more than {}, the replica's disk limit for models; raise --model-disk",
        api::display::format_bytes(limit)
    ))
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    #[test]
    fn model_names_cannot_escape_the_prefix() {
        let parts = ["a", ".", "..", "/", "/", "é", "\t", "%2e", " "];
        // Try names of up to five parts. Each base-9 digit of `number` selects one part.
        for mut number in 0..parts.len().pow(5) {
            let mut text = String::new();
            while number > 0 {
                text += parts[number % parts.len()];
                number /= parts.len();
            }

            let value = HeaderValue::from_bytes(text.as_bytes()).expect("a header");
            let headers =
                HeaderMap::from_iter([(HeaderName::from_static(TARGET_MODEL_HEADER), value)]);
            let Ok(name) = target_model_name(&headers) else { continue };
            let is_normal = |part| matches!(part, std::path::Component::Normal(_));
            assert!(!name.is_empty() && Path::new(name).components().all(is_normal), "{text}");
        }

        assert!(target_model_name(&HeaderMap::new()).is_err());
    }
}
