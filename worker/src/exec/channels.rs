//! Fetches a program's data channels (its named inputs). Each one is used in place, downloaded, or
//! streamed.
//!
//! Streamed channels come from the task's *channel server*, a process that keeps the worker's access
//! to the store. The program reaches the server only through a FUSE mount or through pipes, so it
//! reads the same data in a sandbox, a container or an isolated network.

mod background;
mod file_system;
mod file_tree;
mod order;
mod pipe;
mod read_ahead;
mod server;

use std::fs;
use std::os::fd::IntoRawFd;
use std::path::PathBuf;

use api::display::format_bytes;
use api::exec::{ChannelServerAddress, ChannelStream, FetchedInputs, StreamingSettings};
use api::spec::command::{DATA_FILES_VARIABLE, FEATURES_MODULE};
use api::units::format_count;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::unistd::{getgid, getuid};
use python::flow;
use store::{ChannelListing, ChannelRequest, MOUNTS_FOLDER, scratch_dir};

use self::file_system::FileOwner;
pub(crate) use self::file_system::create_fuse_mount;
pub(super) use self::order::{FileOrder, FileShard};
pub(super) use self::pipe::{PipeSource, start_pipe_writer};
use self::server::StreamRequest;
pub use self::server::serve_channels;
use super::{ExecError, ExecPlan, file_error, namespace};

/// A channel within both limits is always copied, because that takes very little time.
pub(super) const MAX_COPIED_BYTES: u64 = 64 << 20;
pub(super) const MAX_COPIED_FILES: usize = 2_000;

/// Makes all of the plan's channels available.
pub(super) fn fetch_channels(plan: &ExecPlan) -> Result<FetchedInputs, ExecError> {
    let mut inputs = FetchedInputs::default();
    for (name, uri) in &plan.channels {
        let request = ChannelRequest {
            name,
            uri,
            selection: plan.selections.get(name),
            store: &plan.store,
            // A command has no start deadline that progress would have to extend.
            on_progress: &|| (),
        };
        if reads_tables(plan) {
            request.refuse_part_of_table()?;
        }

        let opt_ml = plan.opt_ml.as_ref();
        let is_pipe = opt_ml.is_some_and(|opt_ml| opt_ml.pipe_channels.contains(name));
        let mode = match (is_pipe, plan.streaming.channels.contains(name)) {
            (false, false) => InputMode::Download,
            (false, true) => InputMode::Mount,
            (true, false) => InputMode::PipesAndFiles,
            (true, true) => InputMode::Pipes,
        };
        let fetcher = ChannelFetcher {
            plan,
            request,
            order: opt_ml.map(|opt_ml| opt_ml.file_order(name)).unwrap_or_default(),
            mode,
        };

        let path = fetcher.fetch(&mut inputs)?;
        inputs.channels.insert(name.clone(), path);
    }
    Ok(inputs)
}

/// Returns whether the program is one of Cohort's own that expects the current rows of a table.
fn reads_tables(plan: &ExecPlan) -> bool {
    // A confined program's variables are still in the plan.
    let is_set =
        |name: &str| plan.environment.contains_key(name) || std::env::var_os(name).is_some();
    let module = plan.module.as_ref().map_or("", |module| module.name.as_str());
    let is_table_reader = [flow::MODULE, FEATURES_MODULE].contains(&module)
        || module.starts_with("monitor.")
        || is_set(DATA_FILES_VARIABLE);
    is_table_reader && !is_set(flow::PLAIN_FILES_VARIABLE)
}

/// Mounts an overlay on each streamed channel, so that the program can write there.
pub(super) fn make_streams_writable(inputs: &FetchedInputs, settings: &StreamingSettings) {
    for (number, name) in inputs.streams.keys().enumerate() {
        let Some(folder) = inputs.mount_point(name) else { continue };
        let changes_dir = settings.changes_dir.join(number.to_string());
        let result = namespace::ensure_entered()
            .and_then(|()| namespace::overlay(folder, &changes_dir, folder));
        if let Err(error) = result {
            eprintln!(
                "channel {name}: read-only, because overlay mounts are unavailable ({error})"
            );
        }
    }
}

/// How a program asked to get a channel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InputMode {
    Download,
    Mount,
    /// The program reads pipes, and may also open the files at `CLUSTER_DATA_NAME`.
    PipesAndFiles,
    /// The program needs only the pipes. The files are still mounted where that is possible.
    Pipes,
}

impl InputMode {
    fn has_pipes(self) -> bool {
        matches!(self, Self::PipesAndFiles | Self::Pipes)
    }
}

/// Fetches one channel.
struct ChannelFetcher<'a> {
    plan: &'a ExecPlan,
    request: ChannelRequest<'a>,
    order: FileOrder,
    mode: InputMode,
}

impl ChannelFetcher<'_> {
    /// Returns the channel's local path, and records in `inputs` how it was fetched.
    fn fetch(mut self, inputs: &mut FetchedInputs) -> Result<PathBuf, ExecError> {
        let request = self.request;
        let server =
            self.plan.streaming.server.as_ref().filter(|_| self.mode != InputMode::Download);
        let needs_full_copy = server.is_none() && self.order.shard.is_none();
        if needs_full_copy || request.is_augmented_manifest() || request.is_readable_in_place()? {
            return Ok(request.localize()?);
        }

        let mut listing = request.list()?;
        let shard_changes_each_epoch = self.mode.has_pipes() && self.order.shuffle_seed.is_some();
        if let Some(shard) = self.order.shard.filter(|_| !shard_changes_each_epoch) {
            let positions = self.order.positions(listing.file_count(), 0).into_iter().collect();
            listing.retain_shard(&format!("{}/{}", shard.index, shard.count), &positions);
            self.order.shard = None;
            inputs.presharded_channels.insert(request.name.to_owned());
        }

        let is_small =
            listing.file_count() <= MAX_COPIED_FILES && listing.total_bytes() <= MAX_COPIED_BYTES;
        match server {
            Some(server) if !is_small => self.stream(server, listing, inputs),
            Some(_) => {
                eprintln!(
                    "channel {}: downloading it, because it is small (at most {} and {})",
                    request.name,
                    format_bytes(MAX_COPIED_BYTES),
                    format_count(MAX_COPIED_FILES, "file")
                );
                Ok(request.download(&listing)?)
            }
            None => Ok(request.download(&listing)?),
        }
    }

    fn stream(
        self,
        server: &ChannelServerAddress,
        listing: ChannelListing,
        inputs: &mut FetchedInputs,
    ) -> Result<PathBuf, ExecError> {
        let name = self.request.name;
        let mounts_folder = scratch_dir().join(MOUNTS_FOLDER);
        fs::create_dir_all(&mounts_folder).map_err(file_error(&mounts_folder))?;
        let folder =
            mounts_folder.join(inputs.streams.len().to_string()).join(listing.mount_path());

        let device = match create_fuse_mount(&mounts_folder, &folder) {
            Ok(device) => Some(device),
            Err(_) if self.mode == InputMode::Pipes => None,
            Err(error) => {
                eprintln!("channel {name}: downloading it, because FUSE is unavailable ({error})");
                return Ok(self.request.download(&listing)?);
            }
        };
        let mount_point = device.is_some().then(|| folder.clone());
        let path = match listing.single_file() {
            // Without a mount, an empty folder stands for the channel.
            _ if device.is_none() => mounts_folder,
            Some(file) => folder.join(file),
            None => folder,
        };

        let objects = format_count(listing.file_count(), "object");
        eprintln!("channel {name}: streaming {objects}, {}", format_bytes(listing.total_bytes()));
        let stream_request = StreamRequest {
            name: name.to_owned(),
            listing: listing.detach(),
            store: self.plan.store.clone(),
            owner: self.file_owner(),
            pipe_order: self.mode.has_pipes().then_some(self.order),
        };
        let stream_error = |error| ExecError::Stream { channel: name.to_owned(), error };
        let connection = stream_request.send(server, device).map_err(stream_error)?;

        // With roles on, the pipe writer starts only after another `exec`.
        fcntl(&connection, FcntlArg::F_SETFD(FdFlag::empty()))
            .map_err(|errno| stream_error(errno.into()))?;
        let pipe_socket = self.mode.has_pipes().then(|| connection.into_raw_fd());
        inputs.streams.insert(name.to_owned(), ChannelStream { mount_point, pipe_socket });
        Ok(path)
    }

    /// Returns the program's user, who must own the files to change them through an overlay.
    fn file_owner(&self) -> FileOwner {
        match self.plan.confinement.as_ref().and_then(|confinement| confinement.jail.as_ref()) {
            Some(jail) => FileOwner { user: jail.user.id, group: jail.user.group },
            None => FileOwner { user: getuid().as_raw(), group: getgid().as_raw() },
        }
    }
}
