//! Makes a data channel (a job's named input) available on this host. Local files are used in
//! place, as are buckets that the cluster stores in a local folder. Encrypted and remote buckets
//! are streamed, or copied once per host and then updated incrementally.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use api::config::StoreSection;
use api::provenance::DataDigest;
use api::spec::buckets::{ObjectSelection, SelectionRule, bucket_and_key, is_object_uri};
use api::units::format_count;

use super::augmented_manifest::gather_manifest_files;
use super::bucket::{BucketReader, ListOptions};
use super::digest::digest_channel;
use super::download::DownloadProgress;
use super::enclosing_table::{find_enclosing_log, log_locations};
use super::listing::ChannelListing;
use super::local_names::MAX_NAME_BYTES;
use super::progress::{listing_printer, progress_printer};
use super::reader::ChannelReader;
use super::scratch::scratch_dir;
use super::select::{BucketSource, direct_local_path, list_selection, plaintext_path};
use crate::buckets::{BucketBackend, local_path, resolve_selection};
use crate::encryption::bucket_files;
use crate::error::StoreError;

/// Why a channel is not available.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The channel or its settings are wrong. A retry would fail in the same way.
    #[error("{0}")]
    Invalid(String),
    /// The store is unavailable, or the data changed during the download.
    #[error("{0}")]
    Transient(String),
}

/// A channel that this process needs. All methods block.
#[derive(Clone, Copy)]
pub struct ChannelRequest<'a> {
    /// The channel's name.
    pub name: &'a str,
    /// The location of the data.
    pub uri: &'a str,
    /// Set if the URI selects objects by a non-default rule.
    pub selection: Option<&'a ObjectSelection>,
    /// The settings for accessing buckets.
    pub store: &'a StoreSection,
    /// Called whenever a listing or a download advances.
    pub on_progress: &'a (dyn Fn() + Sync),
}

impl ChannelRequest<'_> {
    /// Returns a local path with all of the channel's data, downloading them if necessary.
    pub fn localize(&self) -> Result<PathBuf, ChannelError> {
        let path = match self.local_path()? {
            Some(path) => {
                plaintext_path(&path, self.store, &scratch_dir(), &mut self.progress_reporter())
                    .map_err(|error| self.convert_error(&error))?
            }
            None => self.download(&self.list()?)?,
        };
        if !self.is_augmented_manifest() {
            return Ok(path);
        }

        self.block_on(async || {
            let on_progress = &mut self.progress_reporter();
            gather_manifest_files(self.uri, &path, self.store, &scratch_dir(), on_progress).await
        })
    }

    /// Returns whether the channel is a manifest whose referenced files must be fetched too. Only
    /// [`Self::localize`] does that.
    pub fn is_augmented_manifest(&self) -> bool {
        self.selection.is_some_and(|selection| selection.rule == SelectionRule::Augmented)
    }

    /// Returns whether programs can read the data where they are, without a copy.
    pub fn is_readable_in_place(&self) -> Result<bool, ChannelError> {
        Ok(self.local_path()?.is_some_and(|path| !bucket_files::is_encrypted(&path)))
    }

    /// Returns whether the channel is a file or folder on this host, encrypted or not.
    pub fn is_local(&self) -> Result<bool, ChannelError> {
        Ok(self.local_path()?.is_some())
    }

    /// Refuses a subfolder of a Delta or Iceberg table, whose files can hold deleted rows.
    pub fn refuse_part_of_table(&self) -> Result<(), ChannelError> {
        let Self { name, uri, store, .. } = *self;
        if log_locations(Path::new(uri)).is_empty() {
            return Ok(());
        }

        let local_path = self.local_path()?;
        let selection = self.object_selection().map(|it| resolve_selection(it, uri, store));
        let buckets = selection.and_then(|it| it.buckets);
        let log = self.block_on(async || {
            if let Some(path) = &local_path {
                return find_enclosing_log(&BucketSource::Folder(PathBuf::new()), path).await;
            }
            let (source, key) = BucketSource::open(uri, buckets.as_deref(), store)?;
            find_enclosing_log(&source, Path::new(&key)).await
        })?;

        match log {
            Some(log) => Err(ChannelError::Invalid(format!(
                "channels.{name}: `{uri}` is part of the Delta or Iceberg table with the log `{}`, \
                 and its plain files can hold deleted and outdated rows: read the table's folder \
                 in a flow, with format = \"delta\" or \"iceberg\"",
                log.display()
            ))),
            None => Ok(()),
        }
    }

    /// Computes the digest of the channel's files, as workers record it for a run.
    pub fn digest(&self) -> Result<DataDigest, ChannelError> {
        let Self { uri, selection, store, .. } = *self;
        self.block_on(async || {
            digest_channel(uri.to_owned(), selection.cloned(), store.clone()).await
        })
    }

    /// Lists the channel's files without reading them.
    pub fn list(&self) -> Result<ChannelListing, ChannelError> {
        let print_progress = listing_printer(self.name);
        let on_progress = |objects: usize| {
            (self.on_progress)();
            print_progress(objects);
        };
        let listing =
            self.list_with(ListOptions { on_progress: &on_progress, ..ListOptions::compact() })?;

        let has_long_name = |key: &str| key.split('/').any(|name| name.len() > MAX_NAME_BYTES);
        if let Some(file) = listing.files.renamed().find(|file| has_long_name(&file.object.key)) {
            return Err(ChannelError::Invalid(format!(
                "channels.{}: `{}` has a name of more than {MAX_NAME_BYTES} bytes, which no file \
                 can have: copy the object to a shorter key, or leave it out of the channel",
                self.name, file.object.key
            )));
        }
        if let Some(example) = listing.files.renamed().next() {
            eprintln!(
                "channel {}: renamed {}, such as `{}` to `{}`: a name cannot be empty, or be \
                 both a file and a folder",
                self.name,
                format_count(listing.files.renamed().len(), "file"),
                example.object.key,
                example.path.display()
            );
        }
        Ok(listing)
    }

    fn list_with(&self, options: ListOptions<'_>) -> Result<ChannelListing, ChannelError> {
        if let Some(path) = self.local_path()? {
            return ChannelListing::from_path(&path, options.on_progress)
                .map_err(|error| self.convert_error(&error));
        }

        self.block_on(async || {
            let Some(selection) = self.object_selection() else {
                let (bucket, key) = bucket_and_key(self.uri).unwrap_or_default();
                return BucketReader::open(self.store, bucket)?.list_channel(key, options).await;
            };

            let (listing, warning) =
                list_selection(self.uri, selection, self.store, options).await?;
            if let Some(warning) = warning {
                eprintln!("cluster: {warning}");
            }
            Ok(listing)
        })
    }

    /// Copies the listed files to this host, and returns their local path.
    pub fn download(&self, listing: &ChannelListing) -> Result<PathBuf, ChannelError> {
        self.block_on(async || {
            listing.download(&scratch_dir(), &mut self.progress_reporter()).await
        })
    }

    /// Returns a reader that fetches ranges of the listed files on demand.
    pub fn stream(&self, listing: ChannelListing) -> Result<Arc<ChannelReader>, ChannelError> {
        ChannelReader::new(listing).map_err(|error| self.convert_error(&error))
    }

    fn object_selection(&self) -> Option<&ObjectSelection> {
        self.selection.filter(|_| !self.is_augmented_manifest())
    }

    /// Returns the file or folder on this host that holds exactly this channel, if there is one.
    /// The channel's files may be encrypted.
    fn local_path(&self) -> Result<Option<PathBuf>, ChannelError> {
        let Self { name, uri, store, .. } = *self;
        // This call registers whether the buckets folder is encrypted.
        BucketBackend::from_config(store);

        let path = match (uri.strip_prefix("file://"), self.object_selection()) {
            (Some(path), _) => Some(Path::new(path).to_owned()),
            _ if !is_object_uri(uri) => {
                return Err(ChannelError::Invalid(format!("channels.{name}.uri = `{uri}`")));
            }
            (None, Some(selection)) => {
                direct_local_path(uri, &resolve_selection(selection, uri, store))
            }
            (None, None) => local_path(uri, store).map_err(|error| self.convert_error(&error))?,
        };

        match path {
            Some(path) if !path.exists() => Err(ChannelError::Invalid(self.add_glob_hint(
                format!("channels.{name}: `{}` does not exist on this host", path.display()),
            ))),
            path => Ok(path),
        }
    }

    fn progress_reporter(&self) -> impl FnMut(DownloadProgress) {
        let mut print = progress_printer(self.name, |line| eprintln!("{line}"));
        move |progress| {
            (self.on_progress)();
            print(progress);
        }
    }

    fn add_glob_hint(&self, message: String) -> String {
        match glob_hint(self.uri) {
            Some(hint) => format!("{message}; {hint}"),
            None => message,
        }
    }

    fn convert_error(&self, error: &StoreError) -> ChannelError {
        let Self { name, uri, .. } = self;
        let message = match error {
            StoreError::NotFound { location, .. } => self
                .add_glob_hint(format!("channels.{name}: nothing found at `{uri}` ({location})")),
            _ => format!("channels.{name}: {error}"),
        };

        match error.is_retryable() || matches!(error, StoreError::Changed { .. }) {
            true => ChannelError::Transient(message),
            false => ChannelError::Invalid(message),
        }
    }

    /// Runs `work` in a temporary runtime. No thread remains afterwards, so the caller may fork.
    fn block_on<T: Send>(
        &self,
        work: impl AsyncFnOnce() -> Result<T, StoreError> + Send,
    ) -> Result<T, ChannelError> {
        let run = || {
            let mut runtime = tokio::runtime::Builder::new_multi_thread();
            let runtime = runtime.worker_threads(2).enable_all().build();
            let runtime = runtime.map_err(|error| StoreError::Settings(error.to_string()))?;
            runtime.block_on(work())
        };

        // Use a separate thread, because `cluster data check` calls this inside a runtime, and
        // runtimes cannot nest.
        let result = std::thread::scope(|scope| scope.spawn(run).join());
        let result = result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        result.map_err(|error| self.convert_error(&error))
    }
}

/// Returns advice for a URI at which nothing was found, if it looks like a pattern of file names.
pub fn glob_hint(uri: &str) -> Option<&'static str> {
    uri.contains(['*', '?', '[', '{'])
        .then_some("wildcards and braces are not expanded: give the folder that holds the files")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_refused_only_below_a_table() {
        let table = tempfile::tempdir().unwrap();
        std::fs::create_dir(table.path().join("year=2024")).unwrap();
        let uri = &format!("file://{}/year=2024/", table.path().display());
        let store = &StoreSection::default();
        let request =
            ChannelRequest { name: "train", uri, selection: None, store, on_progress: &|| () };
        request.refuse_part_of_table().unwrap();

        std::fs::create_dir(table.path().join("_delta_log")).unwrap();
        std::fs::write(table.path().join("_delta_log/0.json"), "{}").unwrap();
        let error = request.refuse_part_of_table().unwrap_err().to_string();
        assert!(error.contains("deleted and outdated rows"), "{error}");
    }

    #[test]
    fn only_patterns_get_the_glob_hint() {
        let store = &StoreSection::default();
        for (file, is_pattern) in [("*.tar", true), ("s-{000..009}.tar", true), ("s.tar", false)] {
            let uri = &format!("file:///no-such-folder/{file}");
            let request =
                ChannelRequest { name: "train", uri, selection: None, store, on_progress: &|| () };
            let error = request.localize().expect_err("missing").to_string();
            assert_eq!(error.contains("give the folder"), is_pattern, "{error}");
        }
    }
}
