//! Finds what the first process of a job or command runs with: its data, its source and its packages.
//!
//! This happens while the process runs, so it never delays a start. What cannot be found is left out, and the process does
//! not notice.

pub(crate) mod code;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::config::StoreSection;
use api::protocol::session::RankReport;
use api::provenance::Provenance;
use api::spec::buckets::Selection;
use api::spec::command::{CommandSpec, SourceId};
use api::tracking::Dataset;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use store::{Store, StoreError, Tree, digest_channel, off_runtime, save_packages, save_source};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::exec::Prepared;
use crate::output::metrics::open_regular;
use crate::tasks::surroundings::Surroundings;
use crate::tenant::acting::Acting;

/// What is found within this time is one report, and so one write of the record.
const GATHERING: Duration = Duration::from_millis(500);
/// How long the end of a process waits for the rest.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often to look for the file of `cluster exec`.
const INTERVAL: Duration = Duration::from_millis(100);
/// Largest such file.
const PREPARED_BYTES_MAX: u64 = 1 << 20;

/// Where to look.
#[derive(Debug, Default)]
pub(crate) struct Inquiry {
    channels: BTreeMap<String, String>,
    selections: BTreeMap<String, Selection>,
    source: Option<Source>,
    /// The file with what was [`Prepared`].
    prepared: Option<PathBuf>,
    /// Whether no other process depends on this one.
    is_alone: bool,
    /// That of its project, for the copy of its code.
    prefix: String,
}

#[derive(Debug)]
enum Source {
    Sent(SourceId),
    /// The folder of the command, and the files that it names.
    InPlace(PathBuf, Vec<PathBuf>),
}

/// An inquiry that is under way.
pub(crate) struct Inquiring {
    work: AbortOnDropHandle<()>,
    has_ended: CancellationToken,
    gives_up: CancellationToken,
    is_alone: bool,
}

enum Part {
    Data(Dataset),
    Other(Provenance),
}

impl Inquiry {
    pub(crate) fn of_job(spec: &api::JobSpec) -> Self {
        Self { channels: spec.channel_uris(), selections: spec.selections(), ..Self::default() }
    }

    /// `folder`: where it runs.
    pub(crate) fn of_command(
        spec: &CommandSpec,
        folder: Option<&Path>,
        prepared: PathBuf,
        is_alone: bool,
        project: Option<&str>,
    ) -> Self {
        let in_place =
            |folder: &Path| Source::InPlace(folder.to_owned(), code::named(spec, folder));
        Self {
            channels: spec.channels.clone(),
            selections: spec.selections.clone(),
            source: spec.source.clone().map(Source::Sent).or_else(|| folder.map(in_place)),
            prepared: Some(prepared),
            is_alone,
            prefix: project.map(api::spec::prefix::of_project).unwrap_or_default(),
        }
    }

    /// Begins, when the process has started. `stores`: the worker's for this task, and how the process reaches its data.
    pub(crate) fn start(
        self,
        shared: Arc<Surroundings>,
        stores: (Store, StoreSection),
        acting: Acting,
        report: impl Fn(RankReport) + Send + 'static,
    ) -> Inquiring {
        let (has_ended, gives_up) = (CancellationToken::new(), CancellationToken::new());
        let is_alone = self.is_alone;
        let work = self.run(shared, stores, acting, has_ended.clone(), gives_up.clone(), report);
        Inquiring {
            work: AbortOnDropHandle::new(tokio::spawn(work)),
            has_ended,
            gives_up,
            is_alone,
        }
    }

    async fn run(
        self,
        shared: Arc<Surroundings>,
        (store, data): (Store, StoreSection),
        acting: Acting,
        has_ended: CancellationToken,
        gives_up: CancellationToken,
        report: impl Fn(RankReport),
    ) {
        let Self { channels, selections, source, prepared, prefix, .. } = self;
        let parts = FuturesUnordered::new();
        let version = Provenance { version: Some(shared.version.clone()), ..Provenance::default() };
        parts.push(async { Part::Other(version) }.boxed());
        for (name, uri) in channels {
            let selection = selections.get(&name).cloned();
            let digest = digest_channel(uri.clone(), selection, data.clone());
            // A channel without a digest is recorded, too.
            let digest = gives_up.clone().run_until_cancelled_owned(digest);
            let data = digest.map(move |it| Dataset::of_channel(&name, &uri, it.and_then(known)));
            parts.push(data.map(Part::Data).boxed());
        }
        let own = store.clone().for_project(&prefix);
        let source = source.map(|it| of_source(own, it, shared.folders.root()).boxed());
        let prepared = prepared.map(|file| of_program(acting.store(&store), file, has_ended));
        let prepared = prepared.map(|found| async move { acting.run(found).await }.boxed());
        for other in source.into_iter().chain(prepared) {
            let other = gives_up.clone().run_until_cancelled_owned(other);
            parts.push(other.map(|found| Part::Other(found.unwrap_or_default())).boxed());
        }
        let count = parts.len();
        let mut chunks = Box::pin(tokio_stream::StreamExt::chunks_timeout(parts, count, GATHERING));
        while let Some(parts) = chunks.next().await {
            let (mut provenance, mut datasets) = (Box::<Provenance>::default(), Vec::new());
            for part in parts {
                match part {
                    Part::Data(dataset) => datasets.push(dataset),
                    Part::Other(found) => provenance.update(found),
                }
            }
            datasets.sort_by(|a, b| a.name.cmp(&b.name));
            report(RankReport::Found { provenance, datasets });
        }
    }
}

impl Inquiring {
    /// Call this when the process has ended. Everything is reported when it returns.
    pub(crate) async fn finish(mut self, is_killed: bool, has_failed: bool) {
        self.has_ended.cancel();
        // The failures of the other processes would be reported first, and taken for the cause.
        let is_urgent = is_killed || has_failed && !self.is_alone;
        if is_urgent || timeout(PATIENCE, &mut self.work).await.is_err() {
            self.gives_up.cancel();
            // It can only fail if this worker ends.
            let _ = self.work.await;
        }
    }
}

/// `own`: the folder of this worker.
async fn of_source(store: Store, source: Source, own: PathBuf) -> Provenance {
    let (git, code) = match source {
        Source::Sent(id) => {
            let tree = known(Tree::of_source(&store, &id).await);
            let source_digest = tree.as_ref().map(Tree::content_digest);
            return Provenance { source_digest, ..Provenance::default() };
        }
        Source::InPlace(folder, named) => {
            let root = folder.clone();
            let copy = off_runtime(move || async move {
                let tree = code::list(&root, &named, own)?;
                let id = known(save_source(&store, &root, tree, |_| (), &mut |_| ()).await)?;
                Some((known(Tree::of_source(&store, &id).await)?.content_digest(), id))
            });
            tokio::join!(store::git_state(&folder), copy)
        }
    };
    let (source_digest, code) = code.unzip();
    Provenance { git, code, source_digest, ..Provenance::default() }
}

/// Waits until the program starts. Its packages may take minutes to install.
async fn of_program(store: Store, file: PathBuf, has_ended: CancellationToken) -> Provenance {
    let Prepared { image, packages } = loop {
        let is_last = has_ended.is_cancelled();
        match read_prepared(&file) {
            Some(prepared) => break prepared,
            None if is_last => return Provenance::default(),
            None => drop(timeout(INTERVAL, has_ended.cancelled()).await),
        }
    };
    let packages = match packages.is_empty() {
        true => None,
        false => known(save_packages(&store, &packages).await),
    };
    Provenance { image, packages, ..Provenance::default() }
}

/// `None` until it is written whole.
fn read_prepared(path: &Path) -> Option<Prepared> {
    // A link that was made in an image would lead to a file of the host.
    let (file, mut json) = (open_regular(path).filter(|_| !path.is_symlink())?, Vec::new());
    file.take(PREPARED_BYTES_MAX).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

fn known<T>(found: Result<T, StoreError>) -> Option<T> {
    found.inspect_err(|error| warn!(%error, "cannot record what a process runs with")).ok()
}
