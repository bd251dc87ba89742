//! Runs one shard of a batch transform: a replica that sends its part of the input files to its own
//! server, and saves the responses.
//!
//! A *piece* is a run of consecutive records whose output is saved together, so that a restart can
//! skip it. Reading, inference and saving form a pipeline with backpressure, so memory use does not
//! grow with the files.

mod assignment;
mod ids;
mod input;
mod invoke;
mod open_file;
mod output_format;
mod peers;
mod records;
mod rows;
mod shape;
mod shard;
mod share;
mod split;
mod storage;
mod stored_file;
mod table;

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use api::Generation;
use api::config::{ServeSection, StoreSection};
use api::lock;
use api::protocol::control::ControlSocket;
use api::protocol::session::RankReport;
use api::spec::transform::{
    BatchConfig, CsvHeaderMode, MAX_CONCURRENCY, MAX_PAYLOAD_BYTES, SplitType, TransformProgress,
    TransformShard,
};
use api::units::{ByteSize, TimeSpan};
use futures::{StreamExt, TryStreamExt};
use learners::ParseNotes;
use serde::Deserialize;
use serde_json::Value;
use store::{Store, StoreError, run_off_runtime};
use table_reader::ModelInputs;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use self::invoke::ModelInvoker;
use self::output_format::OutputFormat;
use self::split::PipelineStep;
use self::storage::{InputFile, SplitLimits, TransformPlan, TransformStorage};
use crate::container::BatchPreferences;
use crate::error::ServeError;
use crate::proxy::ContainerClient;

/// SageMaker's default request size.
const SAGEMAKER_PAYLOAD_BYTES: u64 = 6 << 20;
/// Cohort's default request size. It is smaller than SageMaker's, because parsing CSV in Python
/// takes about fifty times the request's size in memory.
const DEFAULT_REQUEST_BYTES: u64 = 256 << 10;
/// The largest file or record that is sent whole when the payload limit is 0 (unlimited).
const MAX_UNSPLIT_BYTES: u64 = 1 << 30;
/// The input is split into about this many pieces, with sizes within `PIECE_BYTES_RANGE`.
const TARGET_PIECE_COUNT: u64 = 64;
const PIECE_BYTES_RANGE: (u64, u64) = (1 << 10, 4 << 20);
const CONCURRENT_SAVES: usize = 8;
/// How often each process reports progress. The interval grows if there are more than four
/// processes.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The most notes that one process reports.
const MAX_NOTES: usize = 20;
const MULTI_FILE_FORECAST_WARNING: &str =
    "each file gets its own forecast, so all rows of a series must be in the same file";

impl BatchPreferences {
    /// Parses a container's response to `GET /execution-parameters`.
    pub(crate) fn from_execution_parameters(parameters: &Value) -> Self {
        let strategy = parameters["BatchStrategy"].as_str().unwrap_or_default().to_lowercase();
        let number = |name: &str| u32::try_from(parameters[name].as_u64()?).ok();
        Self {
            concurrency: number("MaxConcurrentTransforms").filter(|it| *it > 0),
            default_records: strategy.starts_with("single").then_some(1),
            max_records: None,
            reads_header: false,
            reads_tables: false,
            max_payload_bytes: number("MaxPayloadInMB")
                .map(|it| MAX_PAYLOAD_BYTES.min(u64::from(it) << 20)),
        }
    }

    /// Chooses the record, request and piece sizes. `total_bytes` covers all input files.
    ///
    /// A *verbatim* transform sends its input unconverted, and uses SageMaker's default sizes.
    fn split_limits(self, batch: &BatchConfig, total_bytes: u64) -> SplitLimits {
        // Saved pieces can be reused only with the same limits. Round to a power of two, so that
        // the piece size rarely changes when a user corrects a file.
        let piece_bytes = (total_bytes / TARGET_PIECE_COUNT)
            .next_power_of_two()
            .clamp(PIECE_BYTES_RANGE.0, PIECE_BYTES_RANGE.1);
        let (record_bytes, request_bytes) =
            match batch.payload.map(|it| it.0).or(self.max_payload_bytes) {
                Some(0) if batch.is_verbatim => (MAX_UNSPLIT_BYTES, MAX_PAYLOAD_BYTES),
                Some(0) => (MAX_UNSPLIT_BYTES, DEFAULT_REQUEST_BYTES),
                Some(payload) if batch.is_verbatim || batch.payload.is_some() => (payload, payload),
                None if batch.is_verbatim => (SAGEMAKER_PAYLOAD_BYTES, SAGEMAKER_PAYLOAD_BYTES),
                payload_limit if batch.records.is_some() => (
                    payload_limit.unwrap_or(MAX_PAYLOAD_BYTES),
                    payload_limit.unwrap_or(SAGEMAKER_PAYLOAD_BYTES),
                ),
                payload_limit => (
                    payload_limit.unwrap_or(MAX_PAYLOAD_BYTES),
                    DEFAULT_REQUEST_BYTES.min(piece_bytes),
                ),
            };

        let records =
            batch.records.map(NonZeroU32::get).or(self.default_records).unwrap_or(u32::MAX);
        let records = records.min(self.max_records.unwrap_or(u32::MAX));
        SplitLimits { record_bytes, request_bytes, records, piece_bytes, rules_version: 1 }
    }
}

/// Sends each file whole: a forecast needs all rows of a series, and its output does not map to
/// input rows.
fn adapt_for_forecast(mut batch: BatchConfig) -> Result<BatchConfig, String> {
    if batch.has_filters() {
        let reason = "a forecast has one row per future time step, not per input record";
        return Err(format!("{reason}: remove the join and the filters"));
    }

    batch.split = Some(SplitType::None);
    if !batch.is_verbatim {
        // The model detects the table's format.
        batch.content_type.get_or_insert_with(|| "application/octet-stream".into());
        batch.accept.get_or_insert_with(|| {
            let extension = batch.output.rsplit('.').next().unwrap_or_default();
            match extension {
                "json" => "application/json".into(),
                "jsonl" | "ndjson" => "application/jsonlines".into(),
                _ => "text/csv".into(),
            }
        });
    }
    Ok(batch)
}

/// Raises the limits of a server whose only client is this transform, which limits its own
/// requests.
pub(crate) fn relax_server_limits(config: ServeSection) -> ServeSection {
    ServeSection {
        queue_max: config.queue_max.max(16 * MAX_CONCURRENCY),
        body_max: ByteSize(2 * MAX_UNSPLIT_BYTES),
        queue_bytes: ByteSize(16 * MAX_UNSPLIT_BYTES),
        queue_wait: TimeSpan::seconds(u32::MAX.into()),
        ..config
    }
}

/// Keeps a store error retryable only if restarting the processes could fix it.
fn classify_store_error(error: StoreError) -> ServeError {
    match error.is_retryable() || matches!(error, StoreError::Changed { .. }) {
        true => error.into(),
        false => ServeError::Transform(error.to_string()),
    }
}

/// Collects remarks (parser notes and counts of unknown categories) for the final report, and logs
/// each new note.
fn record_remarks(remarks: &Mutex<ParseNotes>, mut new_remarks: ParseNotes) {
    let mut remarks = lock(remarks);
    new_remarks.notes.retain(|note| !remarks.notes.contains(note));
    new_remarks.notes.truncate(MAX_NOTES.saturating_sub(remarks.notes.len()));
    new_remarks.notes.iter().for_each(|note| eprintln!("cluster: {note}"));
    remarks.merge(new_remarks);
}

/// This process's part of a transform, and the input files that it found.
pub(crate) struct ShardTransformer {
    shard: TransformShard,
    storage: TransformStorage,
    files: Vec<InputFile>,
    output_format: Option<OutputFormat>,
}

impl ShardTransformer {
    /// Lists the input files, so that a wrong URI is reported before the model is loaded.
    pub(crate) async fn open(
        shard: TransformShard,
        generation: Generation,
        store: &StoreSection,
    ) -> Result<Self, ServeError> {
        let (storage, files) = TransformStorage::open(&shard, generation, store)
            .await
            .map_err(classify_store_error)?;
        let output_name = storage.single_output.as_deref();
        let output_format = output_name.and_then(|it| OutputFormat::from_name(it, &shard.batch));
        for file in &files {
            // This only validates the file's type, so the record limit and partition flag are
            // placeholders.
            let format = input::FileFormat::detect(&file.name, &shard.batch, 1, false)
                .map_err(ServeError::Transform)?;
            if let Some(output_format) = output_format.as_ref().filter(|_| shard.batch.joins_input)
            {
                output_format.check_join(&format).map_err(ServeError::Transform)?;
            }
        }
        Ok(Self { shard, storage, files, output_format })
    }

    /// Runs the shard against the model on a local port. `server` completes only if the model
    /// fails.
    pub(crate) async fn run(
        self,
        port: u16,
        preferences: BatchPreferences,
        server: impl Future<Output = Result<(), ServeError>>,
        control: &ControlSocket,
    ) -> Result<(), ServeError> {
        let reporter = control.clone();
        // Send errors are ignored: if the worker is gone, this process exits too.
        Store::wait_out_outages(move || drop(reporter.report(&RankReport::waiting_for_store())));

        let Self { mut shard, storage, files, output_format } = self;
        let mut limits =
            preferences.split_limits(&shard.batch, files.iter().map(|file| file.bytes).sum());
        // Pieces that were saved under version 1 may have another format than the name promises.
        limits.rules_version += u32::from(output_format.is_some());
        let plan = storage
            .agree_on_plan(TransformPlan { limits, files, uses_shares: false }, shard.instances)
            .await
            .map_err(classify_store_error)?;

        let max_concurrency =
            (MAX_PAYLOAD_BYTES / plan.limits.request_bytes).clamp(1, MAX_CONCURRENCY.into());
        let preferred_concurrency =
            preferences.concurrency.unwrap_or(1).min(max_concurrency as u32);
        let concurrency = shard.batch.concurrency.map_or(preferred_concurrency, NonZeroU32::get);

        let total_files = plan.files.len() as u64;
        let total_bytes = plan.files.iter().map(|it| it.bytes).sum();
        let progress = Mutex::new(TransformProgress {
            total_files,
            total_bytes,
            ..TransformProgress::default()
        });
        let in_flight = Mutex::default();

        let client = ContainerClient::with_keep_alive(port);
        // The server is a future in this task, so it must be polled while `/layout` is fetched. The
        // layout describes the model's input columns and predictions.
        let mut server = std::pin::pin!(server);
        let layout = tokio::select! {
            biased;
            result = &mut server => {
                return Err(result.err().unwrap_or(ServeError::Crash("the model has stopped running".into())));
            }
            layout = client.get_json("/layout") => layout,
        };

        let mut initial_warning = None;
        if layout["answers"]["kind"] == "forecast" {
            shard.batch = adapt_for_forecast(shard.batch).map_err(ServeError::Transform)?;
            initial_warning =
                (plan.files.len() > 1).then_some(MULTI_FILE_FORECAST_WARNING.to_owned());
        }

        // A `label_size` parameter in the content type changes the meaning of the column positions.
        // Only the model can interpret it, so the layout is then ignored.
        let has_label_size =
            shard.batch.content_type.iter().any(|kind| kind.contains("label_size"));
        let model_inputs = ModelInputs::deserialize(&layout)
            .ok()
            .filter(|it| !it.required_columns.is_empty() && !has_label_size);
        let reads_header =
            layout["layout"]["has_header"].as_bool().unwrap_or(preferences.reads_header);
        let header = if reads_header { Some(CsvHeaderMode::Repeat) } else { shard.batch.header };
        let batch = BatchConfig { header, ..shard.batch.clone() };
        let is_table = batch.split == Some(SplitType::Line)
            && batch.content_type.as_deref().map(input::RecordSyntax::from_content_type)
                == Some(input::RecordSyntax::Csv);
        if reads_header && is_table {
            // Turn off verbatim mode, so that the header is detected and repeated. Otherwise only a
            // file's first request would have it.
            shard.batch.is_verbatim = false;
        }

        let joins_csv = batch.joins_input && preferences.reads_tables;
        let has_known_fields = batch.accept.is_none()
            && ["class", "score"].iter().any(|field| layout["answers"][field].is_string());
        let remarks = Arc::<Mutex<ParseNotes>>::default();
        let invoker = Arc::new(ModelInvoker {
            client,
            batch,
            joins_csv,
            has_known_fields,
            output_format,
            legend: shape::column_legend(&layout).filter(|_| joins_csv),
            remarks: Arc::clone(&remarks),
            in_flight,
            warning: initial_warning.map(OnceLock::from).unwrap_or_default(),
        });

        let interval = REPORT_INTERVAL * shard.instances.div_ceil(4);
        let mut has_warned = false;
        // Send errors are ignored: if the worker is gone, this process exits too.
        let mut report_progress = |is_finished| {
            if let Some(text) = invoker.warning.get().filter(|_| !has_warned) {
                eprintln!("cluster: warning: {text}");
                has_warned = control.report(&RankReport::Warning { text: text.clone() }).is_ok();
            }
            let snapshot = TransformProgress { is_finished, ..*lock(&progress) };
            let _ = control.report(&RankReport::TransformProgress(snapshot));
            snapshot
        };
        let report_loop = async {
            loop {
                report_progress(false);
                tokio::time::sleep(interval).await;
            }
        };

        let ended = CancellationToken::new();
        let context =
            Arc::new(TransformContext { shard, storage, plan, model_inputs, remarks, ended });
        let result = tokio::select! {
            // Prefer the server's error, which explains why a request failed.
            biased;
            result = server => {
                let error = result.err().map_or("the model has stopped running".into(), |it| it.to_string());
                let in_flight_locations = lock(&invoker.in_flight);
                let location = in_flight_locations.first().map(|location| format!("{location}: ")).unwrap_or_default();
                Err(ServeError::Crash(format!("{location}{error}")))
            }
            result = context.run(&invoker, concurrency as usize, &progress) => result,
            never = report_loop => never,
        };

        let remarks = lock(&invoker.remarks).clone();
        let messages: Vec<String> = remarks.warning().into_iter().chain(remarks.notes).collect();
        if !messages.is_empty() {
            invoker.warning.get_or_init(|| api::display::truncate(&messages.join("; "), 2000));
        }

        let TransformProgress { records, records_sent: sent, .. } = report_progress(result.is_ok());
        result?;
        let resumed_records = Some(records - sent).filter(|resumed_records| *resumed_records > 0);
        let resumed_note = resumed_records
            .map(|it| format!("; {it} more were processed earlier"))
            .unwrap_or_default();
        println!("cluster: processed {}{resumed_note}", api::format_count(sent, "record"));
        Ok(())
    }
}

struct TransformContext {
    shard: TransformShard,
    storage: TransformStorage,
    plan: TransformPlan,
    /// The model's input columns, if it reports them.
    model_inputs: Option<ModelInputs>,
    remarks: Arc<Mutex<ParseNotes>>,
    /// Tells the reading threads that nobody needs their records any more.
    ended: CancellationToken,
}

impl TransformContext {
    async fn run(
        self: Arc<Self>,
        invoker: &Arc<ModelInvoker>,
        concurrency: usize,
        progress: &Mutex<TransformProgress>,
    ) -> Result<(), ServeError> {
        let _end_on_drop = self.ended.clone().drop_guard();
        let (sender, steps) = mpsc::channel(1);
        let context = Arc::clone(&self);
        let runtime = Handle::current();
        let reader = tokio::task::spawn_blocking(move || {
            let mut send = |step| sender.blocking_send(Ok(step)).is_ok();
            let read_result = shard::read_shard(&context, &runtime, &mut send);
            // The error is queued behind the records sent so far, so their output is still saved.
            let _ = read_result.map_err(|error| sender.blocking_send(Err(error)).is_ok());
        });

        let join_error = |error: tokio::task::JoinError| ServeError::Server(error.to_string());
        let invoke_step = |step: Result<PipelineStep<shape::RecordGroup>, ServeError>| {
            let invoker = Arc::clone(invoker);
            let task = tokio::spawn(async move {
                Ok(match step? {
                    PipelineStep::Group(file, group, piece) => {
                        let output =
                            invoker.transform_group(&group).await.map_err(ServeError::Transform)?;
                        PipelineStep::Group(file, output, piece)
                    }
                    PipelineStep::Skip(records, bytes) => PipelineStep::Skip(records, bytes),
                    PipelineStep::FileEnd(file) => PipelineStep::FileEnd(file),
                })
            });
            async move { task.await.map_err(join_error)? }
        };

        let mut output = Vec::new();
        let mut has_failed = false;
        let save = |mut step: Result<PipelineStep<Vec<u8>>, ServeError>| {
            // After an error the current piece is incomplete, and must not be saved.
            has_failed |= step.is_err();
            let mut save_task = None;
            if let (Ok(PipelineStep::Group(file, new_output, piece)), false) =
                (&mut step, has_failed)
            {
                output.extend(std::mem::take(new_output));
                if let (file, Some(piece)) = (*file, *piece) {
                    let context = Arc::clone(&self);
                    let output = std::mem::take(&mut output).into();
                    save_task = Some(tokio::spawn(run_off_runtime(move || async move {
                        context
                            .storage
                            .save_piece(
                                &context.plan.files[file],
                                context.plan.limits,
                                piece,
                                output,
                            )
                            .await
                    })));
                }
            }
            async move {
                if let Some(save_task) = save_task {
                    save_task.await.map_err(join_error)?.map_err(classify_store_error)?;
                }
                step
            }
        };

        let predictions = ReceiverStream::new(steps).map(invoke_step).buffered(concurrency);
        let mut saved_steps = std::pin::pin!(predictions.map(save).buffered(CONCURRENT_SAVES));
        while let Some(step) = saved_steps.try_next().await? {
            let (records, bytes, records_sent) = match step {
                PipelineStep::Group(_, _, Some(piece)) => {
                    (piece.records, piece.bytes, piece.records)
                }
                PipelineStep::Group(..) => continue,
                PipelineStep::Skip(records, bytes) => (records, bytes, 0),
                PipelineStep::FileEnd(file) => {
                    let context = Arc::clone(&self);
                    let assemble = move || async move {
                        context
                            .storage
                            .assemble_output(&context.plan.files[file], context.plan.limits)
                            .await
                    };
                    run_off_runtime(assemble).await.map_err(classify_store_error)?;
                    continue;
                }
            };

            let mut progress = lock(progress);
            (progress.records, progress.bytes) =
                (progress.records + records, progress.bytes + bytes);
            progress.records_sent += records_sent;
        }

        reader.await.map_err(join_error)
    }
}
