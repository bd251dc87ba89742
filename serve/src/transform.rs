//! A process of a batch transform: a replica that sends its share of some files to itself, and saves the answers.
//!
//! One thread reads and cuts, some requests are under way, and some pieces are being saved. Each of these waits for the
//! next, so the memory does not grow with the files.

mod ask;
mod cut;
mod ids;
mod input;
mod records;
mod rows;
mod saved;
mod shape;
mod table;

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::Generation;
use api::config::{ServeSection, StoreSection};
use api::lock;
use api::protocol::control::Control;
use api::protocol::session::RankReport;
use api::spec::transform::{
    Batch, CONCURRENCY_MAX, Header, PAYLOAD_BYTES_MAX, Progress, Share, Split,
};
use api::units::{ByteSize, Span};
use futures::{StreamExt, TryStreamExt};
use learners::Remarks;
use serde::Deserialize;
use serde_json::Value;
use sniff::Inputs;
use store::{Store, StoreError, off_runtime};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use self::ask::Asker;
use self::cut::Step;
use self::saved::{Cuts, File, Plan, Saved};
use crate::container::Preferences;
use crate::error::ServeError;
use crate::proxy::Proxy;

/// SageMaker's size of a request.
const PAYLOAD_BYTES: u64 = 6 << 20;
/// Ours. Python needs about fifty times as much memory to read CSV.
const REQUEST_BYTES: u64 = 256 << 10;
/// Largest file or record that is sent whole if the payload is 0.
const WHOLE_BYTES_MAX: u64 = 1 << 30;
/// The data are cut into about so many pieces, within these sizes.
const PIECES: u64 = 64;
const PIECE_BYTES: (u64, u64) = (1 << 10, 4 << 20);
/// Pieces that are saved at once.
const SAVES_AT_ONCE: usize = 8;
/// How often a process reports its progress, if there are few.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Most notes that a process tells.
const NOTES_MAX: usize = 20;
const SEVERAL_HISTORIES: &str =
    "each file gets its own forecast, so all rows of a series must be in the same file";

impl Preferences {
    /// What a container answers to `GET /execution-parameters`.
    pub(crate) fn of_container(answer: &Value) -> Self {
        let strategy = answer["BatchStrategy"].as_str().unwrap_or_default().to_lowercase();
        let number = |name: &str| u32::try_from(answer[name].as_u64()?).ok();
        Self {
            concurrency: number("MaxConcurrentTransforms").filter(|it| *it > 0),
            records: strategy.starts_with("single").then_some(1),
            records_max: None,
            reads_header: false,
            reads_tables: false,
            payload: number("MaxPayloadInMB").map(|it| PAYLOAD_BYTES_MAX.min(u64::from(it) << 20)),
        }
    }

    /// `bytes`: those of all files.
    fn cuts(self, batch: &Batch, bytes: u64) -> Cuts {
        // A power of two, so that the saved pieces still fit after a user has corrected a file.
        let piece_bytes = (bytes / PIECES).next_power_of_two().clamp(PIECE_BYTES.0, PIECE_BYTES.1);
        let (record_bytes, request_bytes) = match batch.payload.map(|it| it.0).or(self.payload) {
            Some(0) if batch.is_verbatim => (WHOLE_BYTES_MAX, PAYLOAD_BYTES_MAX),
            Some(0) => (WHOLE_BYTES_MAX, REQUEST_BYTES),
            Some(payload) if batch.is_verbatim || batch.payload.is_some() => (payload, payload),
            None if batch.is_verbatim => (PAYLOAD_BYTES, PAYLOAD_BYTES),
            most if batch.records.is_some() => {
                (most.unwrap_or(PAYLOAD_BYTES_MAX), most.unwrap_or(PAYLOAD_BYTES))
            }
            most => (most.unwrap_or(PAYLOAD_BYTES_MAX), REQUEST_BYTES.min(piece_bytes)),
        };
        let records = batch.records.map(NonZeroU32::get).or(self.records).unwrap_or(u32::MAX);
        let records = records.min(self.records_max.unwrap_or(u32::MAX));
        Cuts { record_bytes, request_bytes, records, piece_bytes, rules: 1 }
    }
}

/// A forecast needs all rows of a series, and its answers do not belong to single rows. So it gets each file whole.
fn for_forecast(mut batch: Batch) -> Result<Batch, String> {
    if batch.has_filters() {
        let why = "a forecast has a row for each step ahead, not for each record";
        return Err(format!("{why}: leave out the join and the filters"));
    }
    batch.split = Some(Split::None);
    if !batch.is_verbatim {
        // The model finds out what kind of table it is.
        batch.content_type.get_or_insert_with(|| "application/octet-stream".into());
        batch.accept.get_or_insert_with(|| {
            let ending = batch.output.rsplit('.').next().unwrap_or_default();
            match ending {
                "json" => "application/json".into(),
                "jsonl" | "ndjson" => "application/jsonlines".into(),
                _ => "text/csv".into(),
            }
        });
    }
    Ok(batch)
}

/// The limits of a server that only its own process asks. That one limits its requests itself.
pub(crate) fn unlimited(section: ServeSection) -> ServeSection {
    ServeSection {
        queue_max: section.queue_max.max(16 * CONCURRENCY_MAX),
        body_max: ByteSize(2 * WHOLE_BYTES_MAX),
        queue_bytes: ByteSize(16 * WHOLE_BYTES_MAX),
        queue_wait: Span::seconds(u32::MAX.into()),
        ..section
    }
}

/// Only some errors of the data and the output pass when the processes start again.
fn of_store(error: StoreError) -> ServeError {
    match error.is_retryable() || matches!(error, StoreError::Changed { .. }) {
        true => error.into(),
        false => ServeError::Transform(error.to_string()),
    }
}

/// Keeps remarks for the end, and logs each new note.
fn remark(all: &Mutex<Remarks>, mut more: Remarks) {
    let mut all = lock(all);
    more.notes.retain(|note| !all.notes.contains(note));
    more.notes.truncate(NOTES_MAX.saturating_sub(all.notes.len()));
    more.notes.iter().for_each(|note| eprintln!("cluster: {note}"));
    all.add(more);
}

/// The share of a process, with the files that it has found.
pub(crate) struct Transform {
    share: Share,
    saved: Saved,
    files: Vec<File>,
}

impl Transform {
    /// Finds the files. A mistake in the addresses is told before the model is loaded.
    pub(crate) async fn open(
        share: Share,
        generation: Generation,
        store: &StoreSection,
    ) -> Result<Self, ServeError> {
        let (saved, files) = Saved::open(&share, generation, store).await.map_err(of_store)?;
        for file in &files {
            input::Format::of(&file.name, &share.batch, (1, false))
                .map_err(ServeError::Transform)?;
        }
        Ok(Self { share, saved, files })
    }

    /// Gets all answers from the model at a port of this host. `server` ends only if the model fails.
    pub(crate) async fn run(
        self,
        (port, preferences): (u16, Preferences),
        server: impl Future<Output = Result<(), ServeError>>,
        control: &Control,
    ) -> Result<(), ServeError> {
        let reporter = control.clone();
        // If the worker is gone, this process ends too.
        Store::wait_out_outages(move || drop(reporter.report(&RankReport::waiting_for_store())));

        let Self { mut share, saved, files } = self;
        let cuts = preferences.cuts(&share.batch, files.iter().map(|file| file.bytes).sum());
        let plan = saved.agree(Plan { cuts, files }, share.instances).await.map_err(of_store)?;
        let most = (PAYLOAD_BYTES_MAX / plan.cuts.request_bytes).clamp(1, CONCURRENCY_MAX.into());
        let preferred = preferences.concurrency.unwrap_or(1).min(most as u32);
        let at_once = share.batch.concurrency.map_or(preferred, NonZeroU32::get);
        let (all_files, all_bytes) =
            (plan.files.len() as u64, plan.files.iter().map(|it| it.bytes).sum());
        let progress = Mutex::new(Progress { all_files, all_bytes, ..Progress::default() });
        let open = Mutex::default();
        let proxy = Proxy::lasting(port);
        // The server answers only while it is polled.
        let mut server = std::pin::pin!(server);
        let layout = tokio::select! {
            biased;
            ended = &mut server => {
                return Err(ended.err().unwrap_or(ServeError::Crash("the model has ended".into())));
            }
            layout = proxy.json("/layout") => layout,
        };
        let mut doubt = None;
        if layout["answers"]["kind"] == "forecast" {
            share.batch = for_forecast(share.batch).map_err(ServeError::Transform)?;
            doubt = (plan.files.len() > 1).then_some(SEVERAL_HISTORIES.to_owned());
        }
        // `label_size` changes what the positions mean, which only the model knows.
        let has_sizes = share.batch.content_type.iter().any(|kind| kind.contains("label_size"));
        let model =
            Inputs::deserialize(&layout).ok().filter(|it| !it.needed.is_empty() && !has_sizes);
        let reads_header =
            layout["layout"]["has_header"].as_bool().unwrap_or(preferences.reads_header);
        let header = if reads_header { Some(Header::Repeat) } else { share.batch.header };
        let batch = Batch { header, ..share.batch.clone() };
        let is_table = batch.split == Some(Split::Line)
            && batch.content_type.as_deref().map(input::Syntax::of) == Some(input::Syntax::Csv);
        if reads_header && is_table {
            // The reader must find the header, or only the first request of a file would have it.
            share.batch.is_verbatim = false;
        }
        let joins_csv = batch.joins && preferences.reads_tables;
        let has_fields = batch.accept.is_none()
            && ["class", "score"].iter().any(|field| layout["answers"][field].is_string());
        let remarks = Arc::<Mutex<Remarks>>::default();
        let asker = Arc::new(Asker {
            proxy,
            batch,
            joins_csv,
            has_fields,
            legend: shape::legend(&layout).filter(|_| joins_csv),
            remarks: Arc::clone(&remarks),
            open,
            warning: doubt.map(OnceLock::from).unwrap_or_default(),
        });
        let interval = REPORT_INTERVAL * share.instances.div_ceil(4);
        let mut has_warned = false;
        // If the worker is gone, this process ends too.
        let mut report = |is_last| {
            if let Some(text) = asker.warning.get().filter(|_| !has_warned) {
                eprintln!("cluster: warning: {text}");
                has_warned = control.report(&RankReport::Warning { text: text.clone() }).is_ok();
            }
            let now = Progress { is_last, ..*lock(&progress) };
            let _ = control.report(&RankReport::Answered(now));
            now
        };
        let reporting = async {
            loop {
                report(false);
                tokio::time::sleep(interval).await;
            }
        };
        let work = Arc::new(Work { share, saved, plan, model, remarks });
        let ended = tokio::select! {
            // It knows why a request has got no answer.
            biased;
            ended = server => {
                let error = ended.err().map_or("the model has ended".into(), |it| it.to_string());
                let open = lock(&asker.open);
                let place = open.first().map(|place| format!("{place}: ")).unwrap_or_default();
                Err(ServeError::Crash(format!("{place}{error}")))
            }
            ended = work.run(&asker, at_once as usize, &progress) => ended,
            never = reporting => never,
        };
        let remarks = lock(&asker.remarks).clone();
        let all: Vec<String> = remarks.warning().into_iter().chain(remarks.notes).collect();
        if !all.is_empty() {
            asker.warning.get_or_init(|| api::shown::clip(&all.join("; "), 2000));
        }
        let Progress { records, sent, .. } = report(ended.is_ok());
        ended?;
        let before = Some(records - sent).filter(|before| *before > 0);
        let before =
            before.map(|it| format!("; {it} more were answered before")).unwrap_or_default();
        println!("cluster: answered {}{before}", api::count(sent, "record"));
        Ok(())
    }
}

struct Work {
    share: Share,
    saved: Saved,
    plan: Plan,
    /// How the model reads tables, if it says so.
    model: Option<Inputs>,
    remarks: Arc<Mutex<Remarks>>,
}

impl Work {
    async fn run(
        self: Arc<Self>,
        asker: &Arc<Asker>,
        at_once: usize,
        progress: &Mutex<Progress>,
    ) -> Result<(), ServeError> {
        let (sender, steps) = mpsc::channel(1);
        let (work, runtime) = (Arc::clone(&self), Handle::current());
        let reader = tokio::task::spawn_blocking(move || {
            let send = |step| sender.blocking_send(Ok(step)).is_ok();
            let read = cut::read(&work, &runtime, send);
            // It comes after the records before it, whose answers are then saved.
            let _ = read.map_err(|error| sender.blocking_send(Err(error)).is_ok());
        });
        let panicked = |error: tokio::task::JoinError| ServeError::Server(error.to_string());
        let answer = |step: Result<Step<shape::Group>, ServeError>| {
            let asker = Arc::clone(asker);
            let answered = tokio::spawn(async move {
                Ok(match step? {
                    Step::Part(file, group, piece) => {
                        let answers = asker.answer(&group).await.map_err(ServeError::Transform)?;
                        Step::Part(file, answers, piece)
                    }
                    Step::Skip(records, bytes) => Step::Skip(records, bytes),
                    Step::End(file) => Step::End(file),
                })
            });
            async move { answered.await.map_err(panicked)? }
        };
        let (mut answers, mut has_failed) = (Vec::new(), false);
        let save = |mut step: Result<Step<Vec<u8>>, ServeError>| {
            // After an error, a piece lacks answers.
            has_failed |= step.is_err();
            let mut saving = None;
            if let (Ok(Step::Part(file, more, piece)), false) = (&mut step, has_failed) {
                answers.extend(std::mem::take(more));
                if let (file, Some(piece)) = (*file, *piece) {
                    let (work, answers) = (Arc::clone(&self), std::mem::take(&mut answers).into());
                    saving = Some(tokio::spawn(off_runtime(move || async move {
                        work.saved.save(work.file(file), piece, answers).await
                    })));
                }
            }
            async move {
                if let Some(saving) = saving {
                    saving.await.map_err(panicked)?.map_err(of_store)?;
                }
                step
            }
        };
        let answered = ReceiverStream::new(steps).map(answer).buffered(at_once);
        let mut saved = std::pin::pin!(answered.map(save).buffered(SAVES_AT_ONCE));
        while let Some(step) = saved.try_next().await? {
            let (records, bytes, sent) = match step {
                Step::Part(_, _, Some(piece)) => (piece.records, piece.bytes, piece.records),
                Step::Part(..) => continue,
                Step::Skip(records, bytes) => (records, bytes, 0),
                Step::End(file) => {
                    let work = Arc::clone(&self);
                    let assemble =
                        move || async move { work.saved.assemble(work.file(file)).await };
                    off_runtime(assemble).await.map_err(of_store)?;
                    continue;
                }
            };
            let mut progress = lock(progress);
            (progress.records, progress.bytes) =
                (progress.records + records, progress.bytes + bytes);
            progress.sent += sent;
        }
        reader.await.map_err(panicked)
    }

    fn file(&self, at: usize) -> (&File, Cuts) {
        (&self.plan.files[at], self.plan.cuts)
    }
}
