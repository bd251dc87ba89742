//! Makes a job's data channels available to this process, as local paths or as streams, and opens
//! the job's task on them.

mod base_backup;
mod base_copy;
mod kept_files;
mod kept_tokenizer;
mod preparation;
mod store_files;
mod task_queue;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use algorithms::{AlgorithmError, TrainingTask};
use api::JobSpec;
use api::config::StoreSection;
use api::job::BASE_CHANNEL;
use checkpoint::SaveError;
use data::{
    Channel, DataError, LocalChannels, MEGATRON_HINT, StreamedFiles, holds_only_image_archives,
    holds_token_shards,
};
use learners::LearnError;
use store::{ChannelError, ChannelListing, ChannelRequest, Store, StoreError};

use self::base_backup::BaseBackup;
pub(crate) use self::kept_files::KeptFiles;
pub(crate) use self::kept_tokenizer::KeptTokenizer;
pub(crate) use self::preparation::SharedPreparation;
use self::store_files::StoreFiles;
use crate::error::TrainError;

/// For a smaller base model, sharing the hashing through the store costs more than it saves.
const MIN_STREAMED_MODEL_BYTES: u64 = 64 << 20;

/// Opens the job's streamed channels, and downloads the others where needed. Calls `on_progress`
/// whenever a download advances. Unlike [`read_channels`], this never revises that choice.
pub fn localize_channels(
    spec: &JobSpec,
    store: &StoreSection,
    on_progress: &(dyn Fn() + Sync),
) -> Result<LocalChannels, TrainError> {
    ChannelOpener { on_progress, ..ChannelOpener::without_cluster(spec, store) }.localize()
}

/// Calls `read` with the job's channels, and again if a channel turns out to need another kind of
/// access. Prepared data, such as tokens, go to a temporary file.
pub fn read_channels<T>(
    spec: &JobSpec,
    store: &StoreSection,
    read: impl FnMut(&LocalChannels) -> Result<T, AlgorithmError>,
) -> Result<T, TrainError> {
    let opener = ChannelOpener::without_cluster(spec, store);
    opener.read(opener.localize()?, read)
}

/// Reads a job's data and builds its model as a rank does, but without a cluster.
pub fn open_task(spec: &JobSpec, store: &StoreSection) -> Result<TrainingTask, TrainError> {
    let opener = ChannelOpener::without_cluster(spec, store);
    opener.open_task(opener.localize()?)
}

/// Works like [`open_task`], but keeps the prepared data in a local folder for other processes.
pub fn open_task_with_cache(
    spec: &JobSpec,
    store: &StoreSection,
    folder: &Path,
) -> Result<TrainingTask, TrainError> {
    let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned());
    let uri = format!("file://{}", folder.display());
    let preparation = Some(SharedPreparation {
        store: Store::open(&StoreSection::default(), &uri).map_err(SaveError::from)?,
        folder: "datasets".into(),
        own_lanes: None,
        prints_progress: true,
        threads: None,
        on_progress: Arc::new(|| ()),
    });

    let opener = ChannelOpener { preparation, ..ChannelOpener::without_cluster(spec, store) };
    opener.open_task(opener.localize()?)
}

/// Whether to stream a channel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Streaming {
    Always,
    IfNeeded,
    Never,
}

/// How a process reads a channel.
enum ChannelAccess {
    Path(PathBuf),
    Stream(Arc<dyn StreamedFiles>),
    /// A large base model. The path is its folder or copy on this host, and else its URI.
    BaseModel(PathBuf, Arc<dyn StreamedFiles>),
}

/// Opens a job's channels.
pub(crate) struct ChannelOpener<'a> {
    pub(crate) spec: &'a JobSpec,
    pub(crate) store: &'a StoreSection,
    /// The channels that the job has streamed before, whose size need not be found out again.
    pub(crate) streamed_channels: &'a [String],
    /// If `None`, this process prepares all data itself.
    pub(crate) preparation: Option<SharedPreparation>,
    /// If `None`, this process reads all files that the channels have now.
    pub(crate) kept_files: Option<&'a KeptFiles>,
    /// Called whenever a download advances.
    pub(crate) on_progress: &'a (dyn Fn() + Sync),
}

impl<'a> ChannelOpener<'a> {
    pub(crate) fn without_cluster(spec: &'a JobSpec, store: &'a StoreSection) -> Self {
        Self {
            spec,
            store,
            streamed_channels: &[],
            preparation: None,
            kept_files: None,
            on_progress: &|| (),
        }
    }

    /// Refuses a channel that is a subfolder of a Delta or Iceberg table.
    pub(crate) fn refuse_parts_of_tables(&self) -> Result<(), TrainError> {
        for name in self.spec.channels.keys() {
            self.with_request(name, |request| request.refuse_part_of_table())?;
        }
        Ok(())
    }

    /// Returns whether a channel's files are known to have the digest `expected`.
    pub(crate) fn has_file_digest(&self, name: &str, expected: &str) -> Result<bool, TrainError> {
        self.with_request(name, |request| {
            // The digest does not cover the files that a manifest refers to.
            if request.is_augmented_manifest() {
                return Ok(false);
            }
            match request.digest() {
                Err(ChannelError::Invalid(_)) => Ok(false),
                result => Ok(result?.digest == expected),
            }
        })
    }

    /// Lists or downloads every channel.
    pub(crate) fn localize(&self) -> Result<LocalChannels, TrainError> {
        let mut channels = LocalChannels::default();
        for (name, channel) in &self.spec.channels {
            let streaming = match channel.is_streamed() || self.streamed_channels.contains(name) {
                true => Streaming::Always,
                false => Streaming::IfNeeded,
            };
            self.open_channel(name, streaming, &mut channels)?;
        }
        Ok(channels)
    }

    /// Reads the data and builds the model.
    pub(crate) fn open_task(&self, channels: LocalChannels) -> Result<TrainingTask, TrainError> {
        let algorithm = algorithms::find_algorithm(&self.spec.algorithm)?;
        self.read(channels, |channels| algorithm.open(self.spec, channels))
    }

    /// Calls `read` until every channel has the access that it needs. A channel can only go from
    /// an optional stream to memory, and from there to a required stream, so this ends.
    fn read<T>(
        &self,
        mut channels: LocalChannels,
        mut read: impl FnMut(&LocalChannels) -> Result<T, AlgorithmError>,
    ) -> Result<T, TrainError> {
        loop {
            let error = match read(&channels) {
                Err(
                    AlgorithmError::Data(error) | AlgorithmError::Learner(LearnError::Data(error)),
                ) => error,
                result => return Ok(result?),
            };

            match &error {
                DataError::TooLarge { channel, .. }
                    if !channels.streams.contains_key(channel) && self.can_stream(channel) =>
                {
                    eprintln!("channel {channel}: too large for memory, so it is streamed");
                    self.open_channel(channel, Streaming::Always, &mut channels)?;
                }
                DataError::NotStreamed { channel }
                    if channels.streams.get(channel).is_some_and(|it| it.is_optional()) =>
                {
                    self.open_channel(channel, Streaming::Never, &mut channels)?;
                }
                DataError::Preparation(message) => return Err(TrainError::Fetch(message.clone())),
                _ => return Err(error.into()),
            }
        }
    }

    fn can_stream(&self, name: &str) -> bool {
        let is_supported = match algorithms::find_algorithm(&self.spec.algorithm) {
            Ok(algorithm) => algorithm.can_stream(name),
            // `cluster data check` also reads channels without an algorithm.
            Err(_) => self.spec.algorithm.is_empty(),
        };
        is_supported
            && self.spec.channels.contains_key(name)
            && !self.with_request(name, |request| request.is_augmented_manifest())
    }

    fn with_request<T>(&self, name: &str, work: impl FnOnce(&ChannelRequest<'_>) -> T) -> T {
        let selections = self.spec.selections();
        work(&ChannelRequest {
            name,
            uri: &self.spec.channels[name].uri,
            selection: selections.get(name),
            store: self.store,
            on_progress: self.on_progress,
        })
    }

    /// Adds a channel to `channels`, or replaces it.
    fn open_channel(
        &self,
        name: &str,
        streaming: Streaming,
        channels: &mut LocalChannels,
    ) -> Result<(), TrainError> {
        let access = self.with_request(name, |request| {
            self.choose_access(request, streaming)
                .map_err(|error| add_megatron_hint(error, request))
        });

        channels.streams.remove(name);
        let path = match access? {
            ChannelAccess::Path(path) => path,
            ChannelAccess::BaseModel(path, stream) => {
                channels.streams.insert(name.to_owned(), stream);
                path
            }
            ChannelAccess::Stream(stream) => {
                channels.streams.insert(name.to_owned(), stream);
                self.spec.channels[name].uri.trim_start_matches("file://").into()
            }
        };
        channels.paths.insert(name.to_owned(), path);
        Ok(())
    }

    fn choose_access(
        &self,
        request: &ChannelRequest<'_>,
        streaming: Streaming,
    ) -> Result<ChannelAccess, TrainError> {
        let name = request.name;
        let algorithm = &self.spec.algorithm;
        // `cluster data check` reads the files of a Python library's job itself.
        let is_built_in = algorithms::find_algorithm(algorithm).is_ok();

        match (self.can_stream(name), streaming) {
            (true, Streaming::Always) => {
                let mut listing = request.list()?;
                self.remove_added_files(request, &mut listing);
                Ok(ChannelAccess::Stream(self.open_stream(request, listing, streaming)?))
            }
            (true, Streaming::IfNeeded) => self.open_data(request, true),
            (false, Streaming::Always) if is_built_in => Err(TrainError::Job(format!(
                "channels.{name}: `{algorithm}` cannot stream this channel: remove `stream = true`"
            ))),
            _ if name == BASE_CHANNEL && self.preparation.is_some() => {
                self.open_base_model(request)
            }
            _ if name == BASE_CHANNEL
                || self.kept_files.is_none()
                || request.is_augmented_manifest() =>
            {
                Ok(ChannelAccess::Path(request.localize()?))
            }
            _ => self.open_data(request, false),
        }
    }

    /// Leaves only the files that the job began with. Returns whether there were others.
    fn remove_added_files(
        &self,
        request: &ChannelRequest<'_>,
        listing: &mut ChannelListing,
    ) -> bool {
        self.kept_files.is_some_and(|kept| kept.remove_added(request.name, request.uri, listing))
    }

    /// Streams a large base model, so that the ranks share the hashing and read only their slices.
    fn open_base_model(&self, request: &ChannelRequest<'_>) -> Result<ChannelAccess, TrainError> {
        let is_in_place = request.is_readable_in_place()?;
        let listing = match request.list() {
            // The folder may contain unreadable entries that are not part of the model.
            Err(_) if is_in_place => return Ok(ChannelAccess::Path(request.localize()?)),
            result => result?,
        };
        if listing.file_sizes().sum::<u64>() < MIN_STREAMED_MODEL_BYTES {
            return Ok(ChannelAccess::Path(request.localize()?));
        }

        let path = if is_in_place {
            request.localize()?
        } else {
            let copy = base_copy::download_if_needed(self.spec, request, &listing);
            copy.unwrap_or_else(|| request.uri.into())
        };

        let mut files = self.open_files(request, listing, Streaming::Always)?;
        if let Some(preparation) = &mut files.preparation {
            // Hashing needs little memory, and the GPU waits for it.
            preparation.threads = Some(algorithms::loading_threads());
        }
        if !is_in_place {
            files.backup = BaseBackup::create_if_needed(self.spec, &files);
        }
        Ok(ChannelAccess::BaseModel(path, Arc::new(files)))
    }

    /// Streams a channel only if `may_stream` is set, and the in-memory reader does not support its
    /// format or size.
    fn open_data(
        &self,
        request: &ChannelRequest<'_>,
        may_stream: bool,
    ) -> Result<ChannelAccess, TrainError> {
        // The in-memory readers report unreadable local files themselves, and may skip them.
        let is_local = request.is_local()?;
        let mut listing = match request.list() {
            Err(_) if is_local => return Ok(ChannelAccess::Path(request.localize()?)),
            result => result?,
        };
        let has_added_files = self.remove_added_files(request, &mut listing);

        if may_stream {
            match self.detect_stream(request, listing.clone()) {
                Ok(Some(stream)) => return Ok(ChannelAccess::Stream(stream)),
                Err(error) if !is_local => return Err(error),
                _ => {}
            }
        }

        // The download of a local folder links to the listed files, and so hides the others.
        Ok(ChannelAccess::Path(match is_local && !has_added_files {
            true => request.localize()?,
            false => request.download(&listing)?,
        }))
    }

    fn detect_stream(
        &self,
        request: &ChannelRequest<'_>,
        listing: ChannelListing,
    ) -> Result<Option<Arc<dyn StreamedFiles>>, TrainError> {
        let is_single_file = listing.single_file().is_some();
        let stream = self.open_stream(request, listing, Streaming::IfNeeded)?;
        let is_needed = match algorithms::find_algorithm(&self.spec.algorithm) {
            Ok(algorithm) => {
                algorithm.needs_streaming(self.spec, request.name, &stream, is_single_file)
            }
            Err(_)
                if holds_only_image_archives(
                    &Channel::new(request.name, Path::new("")),
                    &stream,
                ) =>
            {
                Ok(true)
            }
            Err(_) => holds_token_shards(request.name, &stream, is_single_file),
        };

        match is_needed {
            Ok(is_needed) => Ok(is_needed.then_some(stream)),
            Err(error) if is_transient(&error) => Err(TrainError::Fetch(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    fn open_stream(
        &self,
        request: &ChannelRequest<'_>,
        listing: ChannelListing,
        streaming: Streaming,
    ) -> Result<Arc<dyn StreamedFiles>, TrainError> {
        Ok(Arc::new(self.open_files(request, listing, streaming)?))
    }

    fn open_files(
        &self,
        request: &ChannelRequest<'_>,
        listing: ChannelListing,
        streaming: Streaming,
    ) -> Result<StoreFiles, TrainError> {
        Ok(StoreFiles {
            channel: request.name.to_owned(),
            uri: request.uri.to_owned(),
            reader: request.stream(listing)?,
            preparation: self.preparation.clone(),
            is_optional: streaming == Streaming::IfNeeded,
            failed_read: Arc::default(),
            backup: None,
        })
    }
}

/// Extends the error about a channel whose URI is the path prefix of Megatron's files.
fn add_megatron_hint(error: TrainError, request: &ChannelRequest<'_>) -> TrainError {
    let has_file = |extension: &str| {
        let uri = format!("{}.{extension}", request.uri);
        ChannelRequest { uri: &uri, selection: None, ..*request }.list().is_ok()
    };
    match error {
        TrainError::Job(message) if has_file("idx") && has_file("bin") => {
            TrainError::Job(format!("{message}; {MEGATRON_HINT}"))
        }
        error => error,
    }
}

/// Returns whether a read before the start of training may succeed after a restart.
fn is_transient(error: &DataError) -> bool {
    matches!(store_error(error), Some(StoreError::Unavailable { .. } | StoreError::Changed { .. }))
}

/// Returns whether a read failed because of the store or this host, and not because of the data.
pub(crate) fn is_outage(error: &DataError) -> bool {
    matches!(store_error(error), Some(StoreError::Unavailable { .. } | StoreError::Host { .. }))
}

fn store_error(error: &DataError) -> Option<&StoreError> {
    let DataError::Unreadable { source, .. } = error else { return None };
    source.get_ref()?.downcast_ref()
}
