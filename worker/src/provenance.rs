//! Records provenance: the data, source code and packages that a workload's first process runs
//! with. The workload is a job (built-in training) or a command (the user's own program).
//!
//! Collection runs alongside the process, so it never delays the start. Anything that cannot be
//! determined is omitted without affecting the process.

pub(crate) mod code;
mod git;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::StoreSection;
use api::protocol::session::RankReport;
use api::provenance::Provenance;
use api::spec::buckets::ObjectSelection;
use api::spec::command::{CommandSpec, SourceId};
use api::tracking::Dataset;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use store::{
    FileTree, Store, StoreError, digest_channel, run_off_runtime, save_packages, save_source,
};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::binary::copy::{LocalBinary, add_binary_to_code};
use crate::exec::SetupReport;
use crate::output::metrics::open_regular;
use crate::tasks::context::WorkerContext;
use crate::tenant::acting::FileIdentity;

/// Results within this window are sent as one report, and so cause one write of the record.
const REPORT_BATCH_WINDOW: Duration = Duration::from_millis(500);
/// How long to wait for outstanding results after the process exits.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check for the setup file that `cluster exec` writes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_SETUP_FILE_BYTES: u64 = 1 << 20;

/// The inputs whose provenance is collected.
#[derive(Debug, Default)]
pub(crate) struct ProvenanceCollector {
    /// The URI of each input dataset, by channel name.
    channels: BTreeMap<String, String>,
    selections: BTreeMap<String, ObjectSelection>,
    source: Option<CodeSource>,
    /// The file in which `cluster exec` records the image and packages that it prepared.
    setup_file: Option<PathBuf>,
    /// Whether no other process depends on this one.
    is_alone: bool,
    /// The project's store prefix, under which the code snapshot is saved.
    project_prefix: String,
}

#[derive(Debug)]
enum CodeSource {
    Uploaded(SourceId),
    /// Code that runs from its original folder without being uploaded.
    InPlace {
        folder: PathBuf,
        /// The files that the arguments refer to.
        referenced_files: Vec<PathBuf>,
        binary: Option<LocalBinary>,
    },
}

/// A handle to a running collection.
pub(crate) struct ProvenanceTask {
    handle: AbortOnDropHandle<()>,
    process_exited: CancellationToken,
    cancel: CancellationToken,
    is_alone: bool,
}

enum ProvenancePart {
    Data(Dataset),
    Other(Provenance),
}

/// The stores used to hash a task's data, and to save its code snapshot and package list.
pub(crate) struct ProvenanceStores {
    /// The worker's store for this task.
    pub(crate) store: Store,
    /// The settings with which the process reads its data.
    pub(crate) data_store: StoreSection,
}

impl ProvenanceCollector {
    pub(crate) fn for_job(spec: &api::JobSpec) -> Self {
        Self { channels: spec.channel_uris(), selections: spec.selections(), ..Self::default() }
    }

    /// Creates the collector for a command that runs in `folder`.
    pub(crate) fn for_command(
        spec: &CommandSpec,
        folder: Option<&Path>,
        setup_file: PathBuf,
        is_alone: bool,
        project: Option<&str>,
    ) -> Self {
        let in_place = |folder: &Path| CodeSource::InPlace {
            folder: folder.to_owned(),
            referenced_files: code::referenced_paths(spec, folder),
            binary: LocalBinary::from_spec(spec, folder, project.is_some()),
        };
        Self {
            channels: spec.channels.clone(),
            selections: spec.selections.clone(),
            source: spec.source.clone().map(CodeSource::Uploaded).or_else(|| folder.map(in_place)),
            setup_file: Some(setup_file),
            is_alone,
            project_prefix: project.map(api::spec::prefix::for_project).unwrap_or_default(),
        }
    }

    /// Starts collecting, once the process has started.
    pub(crate) fn start(
        self,
        context: Arc<WorkerContext>,
        stores: ProvenanceStores,
        run_as: FileIdentity,
        report: impl Fn(RankReport) + Send + 'static,
    ) -> ProvenanceTask {
        let process_exited = CancellationToken::new();
        let cancel = CancellationToken::new();
        let is_alone = self.is_alone;
        let collection =
            self.run(context, stores, run_as, process_exited.clone(), cancel.clone(), report);
        ProvenanceTask {
            handle: AbortOnDropHandle::new(tokio::spawn(collection)),
            process_exited,
            cancel,
            is_alone,
        }
    }

    async fn run(
        self,
        context: Arc<WorkerContext>,
        stores: ProvenanceStores,
        run_as: FileIdentity,
        process_exited: CancellationToken,
        cancel: CancellationToken,
        report: impl Fn(RankReport),
    ) {
        let ProvenanceStores { store, data_store } = stores;
        let Self { channels, selections, source, setup_file, project_prefix, .. } = self;
        let parts = FuturesUnordered::new();
        let version =
            Provenance { version: Some(context.version.clone()), ..Provenance::default() };
        parts.push(async { ProvenancePart::Other(version) }.boxed());

        for (name, uri) in channels {
            let selection = selections.get(&name).cloned();
            let digest = digest_channel(uri.clone(), selection, data_store.clone());
            // If digesting fails or is cancelled, the channel is still recorded, without a digest.
            let digest = cancel.clone().run_until_cancelled_owned(digest);
            let dataset =
                digest.map(move |it| Dataset::from_channel(&name, &uri, it.and_then(ok_or_warn)));
            parts.push(dataset.map(ProvenancePart::Data).boxed());
        }

        let project_store = store.clone().for_project(&project_prefix);
        let source = source.map(|it| {
            source_provenance(project_store, it, context.folders.root(), run_as.clone()).boxed()
        });
        let environment_future = setup_file
            .map(|file| environment_provenance(run_as.store(&store), file, process_exited));
        let environment_future =
            environment_future.map(|future| async move { run_as.run(future).await }.boxed());
        for part_future in source.into_iter().chain(environment_future) {
            let part_future = cancel.clone().run_until_cancelled_owned(part_future);
            parts.push(
                part_future
                    .map(|partial| ProvenancePart::Other(partial.unwrap_or_default()))
                    .boxed(),
            );
        }

        let count = parts.len();
        let mut chunks =
            Box::pin(tokio_stream::StreamExt::chunks_timeout(parts, count, REPORT_BATCH_WINDOW));
        while let Some(parts) = chunks.next().await {
            let mut provenance = Box::<Provenance>::default();
            let mut datasets = Vec::new();
            for part in parts {
                match part {
                    ProvenancePart::Data(dataset) => datasets.push(dataset),
                    ProvenancePart::Other(partial) => provenance.update(partial),
                }
            }

            datasets.sort_by(|a, b| a.name.cmp(&b.name));
            report(RankReport::ProvenanceDetected { provenance, datasets });
        }
    }
}

impl ProvenanceTask {
    /// Finishes the collection after the process has exited. All reports are sent before this
    /// returns.
    pub(crate) async fn finish(mut self, is_killed: bool, has_failed: bool) {
        self.process_exited.cancel();
        // Do not delay a failure, or the other processes' failures would be reported first and
        // mistaken for the cause.
        let is_urgent = is_killed || has_failed && !self.is_alone;
        if is_urgent || timeout(FINISH_TIMEOUT, &mut self.handle).await.is_err() {
            self.cancel.cancel();
            // Joining fails only during shutdown.
            let _ = self.handle.await;
        }
    }
}

/// Returns the source digest, plus the git state and a code snapshot for a command that runs in
/// place.
async fn source_provenance(
    store: Store,
    source: CodeSource,
    worker_dir: PathBuf,
    run_as: FileIdentity,
) -> Provenance {
    let (git, code) = match source {
        CodeSource::Uploaded(id) => {
            let tree = ok_or_warn(FileTree::load_source(&store, &id).await);
            let source_digest = tree.as_ref().map(FileTree::content_digest);
            return Provenance { source_digest, ..Provenance::default() };
        }
        CodeSource::InPlace { folder, referenced_files, binary } => {
            // The user chooses these paths, so they are read with the user's permissions.
            let find_binary = async move {
                let path = binary.as_ref().and_then(LocalBinary::find_submitted_build);
                (path, binary.as_ref().is_some_and(LocalBinary::is_rebuilt))
            };
            let (binary_path, is_rebuilt) = run_as.run(find_binary).await;
            if binary_path.is_none() && is_rebuilt {
                // The snapshot of an earlier start has the right binary, and must stay.
                return Provenance::default();
            }

            let store = run_as.store(&store);
            let root = folder.clone();
            let snapshot = run_off_runtime(move || async move {
                let mut tree = code::list_code_files(&root, &referenced_files, worker_dir);
                if let Some(path) = binary_path {
                    ok_or_warn(
                        add_binary_to_code(&store, &path, tree.get_or_insert_default()).await,
                    )?;
                }

                let tree = tree?;
                let id = ok_or_warn(save_source(&store, &root, tree, |_| (), &mut |_| ()).await)?;
                Some((ok_or_warn(FileTree::load_source(&store, &id).await)?.content_digest(), id))
            });
            tokio::join!(git::read_state(folder, &run_as), run_as.run(snapshot))
        }
    };

    let (source_digest, code) = code.unzip();
    Provenance { git, code, source_digest, ..Provenance::default() }
}

/// Returns the image and packages once setup finishes, which may take minutes.
async fn environment_provenance(
    store: Store,
    file: PathBuf,
    process_exited: CancellationToken,
) -> Provenance {
    let SetupReport { image, packages } = loop {
        let is_last = process_exited.is_cancelled();
        match read_setup_file(&file) {
            Some(setup) => break setup,
            None if is_last => return Provenance::default(),
            None => drop(timeout(POLL_INTERVAL, process_exited.cancelled()).await),
        }
    };

    let packages = match packages.is_empty() {
        true => None,
        false => ok_or_warn(save_packages(&store, &packages).await),
    };
    Provenance { image, packages, ..Provenance::default() }
}

/// Returns `None` until the file is completely written.
fn read_setup_file(path: &Path) -> Option<SetupReport> {
    // A symlink created in a container would resolve to a host file.
    let file = open_regular(path).filter(|_| !path.is_symlink())?;
    let mut json = Vec::new();
    file.take(MAX_SETUP_FILE_BYTES).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

fn ok_or_warn<T>(result: Result<T, StoreError>) -> Option<T> {
    result.inspect_err(|error| warn!(%error, "cannot record the environment of a process")).ok()
}
