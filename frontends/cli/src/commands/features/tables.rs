//! `cluster features load`, `sql` and `join`: loads tables into the feature store, and extracts
//! tables from it.

use std::cell::Cell;
use std::fs::File;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use api::protocol::row_error::RowError;
use api::spec::buckets::is_object_uri;
use api::units::{ByteSize, TimeSpan};
use clap::Args;
use client::ClusterClient;
use client::features::{BatchError, BatchReader};
use client::offline::{MAX_SQL_BYTES, OfflineTask, groups_named_in_sql};
use coordinator_core::kinds::feature_group::{
    Feature, FeatureGroupRecord, FeatureGroupSpec, TargetStore, WriteBatch,
};
use serde_json::{Map, Value, json};

use super::format_value;
use super::offline::{self, TaskOutput};
use crate::args::{GlobalArgs, parse_count};
use crate::commands::export::check_output_folder;
use crate::commands::transform::absolute_uri;
use crate::context::connect;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The name of the input channel that carries the user's table.
const TABLE_CHANNEL: &str = "table";
/// The file with the typed rows of a table.
const RECORDS_FILE: &str = "records";
const READ_ERROR: &str = "cannot read the records";
const ROW_NUMBERING_NOTE: &str = "(row numbers exclude the header and any lines above it)";

/// Flags that control how a table is parsed.
#[derive(Debug, Args)]
pub struct TableReadFlags {
    /// Leave a column out. May be repeated.
    #[arg(long, value_name = "COLUMN")]
    without: Vec<String>,
    /// How to read the table where it is ambiguous: delimiter, encoding, skip, decimal, date_format, missing or sheet, as for the
    /// source of a flow. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    read: Vec<String>,
}

/// Arguments of `cluster features load`.
#[derive(Debug, Args)]
pub struct LoadTableArgs {
    /// The feature group.
    group: String,
    /// A file or a folder with CSV, JSON, Parquet or workbooks, as a path or as s3://bucket/key.
    table: String,
    #[command(flatten)]
    reading: TableReadFlags,
    /// Write to only one of the two stores.
    #[arg(long, value_parser = ["online", "offline"])]
    only: Option<String>,
}

/// Arguments of `cluster features sql`.
#[derive(Debug, Args)]
pub struct SqlArgs {
    /// One SELECT. Besides its features, each table has the columns write_time, api_invocation_time and is_deleted.
    query: String,
    /// Write the result to a .csv or .parquet file, as a path or as s3://bucket/key [default: print up to 1,000 rows].
    #[arg(long, short, value_name = "URI")]
    output: Option<String>,
}

/// Arguments of `cluster features join`.
#[derive(Debug, Args)]
pub struct JoinFeaturesArgs {
    /// The table to add features to, with ids, times and usually labels: a path or s3://bucket/key.
    table: String,
    /// A feature group, and the table's id column if its name differs from the group's. May be
    /// repeated.
    #[arg(long, value_name = "GROUP[=COLUMN]", required = true)]
    features: Vec<String>,
    /// The column with each row's time. A row never gets values from a later event.
    #[arg(long, value_name = "COLUMN")]
    time: String,
    /// Leave out values that were older than this [default: the expiry of each group].
    #[arg(long, value_name = "TIME")]
    max_age: Option<TimeSpan>,
    /// Split the join among N processes, on different hosts if possible. More than one needs Java.
    #[arg(long, value_name = "N", default_value = "1", value_parser = parse_count)]
    ranks: NonZeroU32,
    /// Memory for each process, such as 2GiB [default: about 1.5GB; with --ranks, the host's].
    #[arg(long)]
    memory: Option<ByteSize>,
    #[command(flatten)]
    reading: TableReadFlags,
    /// The .csv or .parquet file for the result, as a path or as s3://bucket/key.
    #[arg(long, short, value_name = "URI")]
    output: String,
}

impl TableReadFlags {
    pub(super) fn is_any_set(&self) -> bool {
        !self.without.is_empty() || !self.read.is_empty()
    }

    /// Builds the offline task that reads `table` with these flags.
    fn offline_task<'a>(&self, table: &str, mut task: Value) -> Result<OfflineTask<'a>> {
        let uri = absolute_uri(TABLE_CHANNEL, table)?;
        if let Some(path) = uri.strip_prefix("file://") {
            Path::new(path).metadata().or_usage(format!("cannot read `{table}`"))?;
        }

        let parse_pair = |text: &String| match text.split_once('=') {
            Some((key, value)) => Ok(json!([key, value])),
            None => Err(CliError::usage(format!("--read {text}: expected KEY=VALUE"))),
        };
        task["read"] = self.read.iter().map(parse_pair).collect::<Result<Value>>()?;
        task["without"] = json!(self.without);
        Ok(OfflineTask {
            task,
            channels: [(TABLE_CHANNEL.to_owned(), uri)].into(),
            ..OfflineTask::default()
        })
    }
}

/// Converts a table into typed records. With `is_new_group`, all of its columns become features.
pub(super) async fn read_table(
    global: &GlobalArgs,
    spec: &FeatureGroupSpec,
    table: &str,
    read_flags: &TableReadFlags,
    is_new_group: bool,
) -> Result<TaskOutput> {
    let task = json!({
        "do": "load", "file": RECORDS_FILE, "is_new": is_new_group, "is_parquet": true,
        "identifier": spec.identifier, "event_time": spec.event_time, "features": spec.features,
    });
    offline::run_task(global, read_flags.offline_task(table, task)?, &std::env::temp_dir()).await
}

pub(super) async fn load(global: &GlobalArgs, args: &LoadTableArgs) -> Result<()> {
    let client = connect(global).await?;
    let group = client.feature_group(&args.group).await?;
    let task_output = read_table(global, &group.spec, &args.table, &args.reading, false).await?;
    let target_store = args
        .only
        .as_ref()
        .map(|it| if it == "online" { TargetStore::Online } else { TargetStore::Offline });
    write_records(global, &client, &args.group, group, &task_output, target_store).await
}

/// Adds the source table's row number to the error of a rejected batch. The records have been
/// sorted by event time, so `table_rows` holds the original row number of each.
fn error_with_table_row(failure: BatchError, table_rows: &[u64]) -> CliError {
    let error = CliError::from(failure.error);
    let Some(RowError { row, problem }) = failure.row_error else { return error };

    let index = (row as usize).checked_sub(1);
    match index.and_then(|index| table_rows.get(index)) {
        Some(table_row) => {
            error.map_message(|_| format!("row {table_row}: {problem} {ROW_NUMBERING_NOTE}"))
        }
        None => error,
    }
}

/// Sends the records in `files` in order, and adds the `(written, superseded)` record counts to
/// `totals`. A record is superseded if the online store has a newer event.
async fn send_records(
    client: &ClusterClient,
    group: &str,
    files: &[PathBuf],
    target_store: Option<TargetStore>,
    totals: &Cell<(u64, u64)>,
) -> Result<()> {
    for path in files {
        let mut batches = BatchReader::new(File::open(path).or_internal(READ_ERROR)?);
        while let Some(batch) = batches.next_batch().or_internal(READ_ERROR)? {
            let write_result = client.write_batch(group, &batch, target_store).await;
            let write_result =
                write_result.map_err(|error| error_with_table_row(error, &batch.rows))?;

            let (records, superseded_count) = totals.get();
            totals.set((
                records + write_result.records,
                superseded_count + write_result.superseded_records,
            ));
        }
    }
    Ok(())
}

/// Validates all records, and splits them into *lanes*. The files of one lane are sent in order,
/// and different lanes can be sent concurrently.
async fn validate_and_split(
    client: &ClusterClient,
    group: &str,
    group_record: FeatureGroupRecord,
    task_output: &TaskOutput,
    target_store: Option<TargetStore>,
) -> Result<Vec<Vec<PathBuf>>> {
    let details = &task_output.summary.details;
    let path = task_output.result_path(RECORDS_FILE);

    // An empty dry-run batch checks that the group accepts the write.
    client
        .write_features(
            group,
            WriteBatch { target_store, check_only: true, ..WriteBatch::default() },
        )
        .await?;
    let columns: Vec<Feature> =
        serde_json::from_value(details["features"].clone()).or_internal(READ_ERROR)?;
    let names = Vec::from_iter(columns.into_iter().map(|it| it.name));
    let split = move || async move { features::split_table(group_record, &names, &path) };
    store::run_off_runtime(split).await.map_err(|error| match error {
        features::FeatureStoreError::Invalid(_) | features::FeatureStoreError::InRow { .. } => {
            CliError::usage(format!("{error} {ROW_NUMBERING_NOTE}"))
        }
        error => CliError::internal(format!("cannot prepare the records: {error}")),
    })
}

/// Checks all records, and then writes them.
pub(super) async fn write_records(
    global: &GlobalArgs,
    client: &ClusterClient,
    group: &str,
    group_record: FeatureGroupRecord,
    task_output: &TaskOutput,
    target_store: Option<TargetStore>,
) -> Result<()> {
    let lanes = validate_and_split(client, group, group_record, task_output, target_store).await;
    let lanes = lanes.map_err(|error| error.with_hint("nothing was written"))?;

    let totals = Cell::default();
    let uploads =
        lanes.iter().map(|files| send_records(client, group, files, target_store, &totals));
    let upload_result = futures::future::try_join_all(uploads).await;
    let (records, superseded_count) = totals.get();
    let hint = format!("at least {records} rows were written: rerun the load");
    upload_result.map_err(|error| error.with_hint(hint))?;

    let mut message = format!("wrote {} to `{group}`", api::format_count(records, "row"));
    if superseded_count > 0 {
        message += &format!("; for {superseded_count} of them, the online store has a newer event");
    }
    let document = json!({ "group": group, "rows": records, "historic": superseded_count });
    output::print_result(global, &document, &message);
    Ok(())
}

/// Runs an offline task, and writes its result to the file at `uri`.
async fn run_to_file(
    global: &GlobalArgs,
    mut offline_task: OfflineTask<'_>,
    uri: &str,
) -> Result<()> {
    let (folder, name) = uri.rsplit_once('/').unwrap_or((".", uri));
    if !name.ends_with(".csv") && !name.ends_with(".parquet") {
        let message = format!("--output {uri}: expected a name that ends with .csv or .parquet");
        return Err(CliError::usage(message));
    }

    offline_task.task["file"] = name.into();
    let task_output = if is_object_uri(uri) {
        // Without the slash, a project's own folder would also match the keys of other projects.
        offline_task.output = Some(format!("{folder}/"));
        offline::run_task(global, offline_task, &std::env::temp_dir()).await?
    } else {
        check_output_folder(Path::new(uri))?;
        let task_output =
            offline::run_task(global, offline_task, &PathBuf::from(format!("{folder}/"))).await?;
        std::fs::rename(task_output.result_path(name), uri)
            .or_usage(format!("cannot write `{uri}`"))?;
        task_output
    };

    let summary = &task_output.summary;
    let match_counts = summary.details["matched"].as_object().cloned().unwrap_or_default();
    let mut message = format!("wrote {} to {uri}", api::format_count(summary.rows, "row"));
    for (group, count) in &match_counts {
        message += &format!("\n{count} of them have values from `{}`", output::sanitize(group));
    }
    let document = json!({ "output": uri, "rows": summary.rows, "matched": match_counts });
    output::print_result(global, &document, &message);
    Ok(())
}

pub(super) async fn sql(global: &GlobalArgs, args: &SqlArgs) -> Result<()> {
    if args.query.len() > MAX_SQL_BYTES {
        return Err(CliError::usage(format!("the query has more than {MAX_SQL_BYTES} bytes")));
    }

    let groups = connect(global).await?.feature_groups().await?;
    let task = json!({ "do": "sql", "sql": args.query });
    let offline_task = OfflineTask {
        task,
        groups: groups_named_in_sql(&args.query, &groups),
        ..OfflineTask::default()
    };
    if let Some(uri) = &args.output {
        return run_to_file(global, offline_task, uri).await;
    }

    let details =
        offline::run_task(global, offline_task, &std::env::temp_dir()).await?.summary.details;
    let (names, rows): (Vec<String>, Vec<Vec<Value>>) =
        serde_json::from_value(json!([details["columns"], details["rows"]]))
            .or_internal("cannot read the result")?;
    if global.json {
        for row in rows {
            let values: Map<String, Value> = names.iter().cloned().zip(row).collect();
            output::print_json(&json!({ "values": values }));
        }
    } else {
        let rows = rows.iter().map(|row| row.iter().map(|it| format_value(Some(it))).collect());
        output::print_rows([names].into_iter().chain(rows).collect());
    }
    Ok(())
}

pub(super) async fn join(global: &GlobalArgs, args: &JoinFeaturesArgs) -> Result<()> {
    let client = connect(global).await?;
    let mut groups = Vec::new();
    let mut id_columns = Vec::new();
    for text in &args.features {
        let (group, key) =
            text.split_once('=').map_or((&**text, None), |(group, key)| (group, Some(key)));
        let group = client.feature_group(group).await?;
        id_columns.push(key.unwrap_or(&group.spec.identifier).to_owned());
        groups.push(group);
    }

    let max_age = args.max_age.map(|age| age.0.as_secs_f64());
    let task = json!({ "do": "join", "keys": id_columns, "time": args.time, "max_age": max_age });
    let offline_task = OfflineTask {
        groups: groups.iter().collect(),
        ranks: Some(args.ranks),
        memory: args.memory,
        ..args.reading.offline_task(&args.table, task)?
    };
    run_to_file(global, offline_task, &args.output).await
}
