//! `cluster features load`, `sql` and `join`: loads tables into the feature store, and extracts
//! tables from it.

use std::cell::Cell;
use std::fs::File;
use std::path::{Path, PathBuf};

use api::protocol::row_error::RowError;
use api::spec::buckets::is_object;
use api::units::Span;
use clap::Args;
use client::ClusterClient;
use client::features::{BatchError, Batches};
use client::offline::{SQL_BYTES_MAX, Work, named_in};
use coordinator_core::kinds::feature_group::{
    Feature, FeatureGroupRecord, FeatureGroupSpec, Target, Writes,
};
use serde_json::{Map, Value, json};

use super::shown;
use super::work::{self, Done};
use crate::args::Global;
use crate::commands::export::check_folder;
use crate::commands::transform::address;
use crate::context::connect;
use crate::error::{CliError, Context, Result};
use crate::output;

/// The name of the input channel that carries the user's table.
const TABLE: &str = "table";
/// The file with the typed rows of a table.
const RECORDS: &str = "records";
const UNREAD: &str = "cannot read the records";
const COUNTED: &str = "(rows are counted without the header and the lines above it)";

/// Flags that control how a table is parsed.
#[derive(Debug, Args)]
pub struct Reading {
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
pub struct Load {
    /// The feature group.
    group: String,
    /// A file or a folder with CSV, JSON, Parquet or workbooks, as a path or as s3://bucket/key.
    table: String,
    #[command(flatten)]
    reading: Reading,
    /// Write to only one of the two stores.
    #[arg(long, value_parser = ["online", "offline"])]
    only: Option<String>,
}

/// Arguments of `cluster features sql`.
#[derive(Debug, Args)]
pub struct Sql {
    /// One SELECT. Besides its features, each table has the columns write_time, api_invocation_time and is_deleted.
    query: String,
    /// Write the result to a .csv or .parquet file, as a path or as s3://bucket/key [default: print up to 1,000 rows].
    #[arg(long, short, value_name = "URI")]
    output: Option<String>,
}

/// Arguments of `cluster features join`.
#[derive(Debug, Args)]
pub struct Join {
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
    max_age: Option<Span>,
    #[command(flatten)]
    reading: Reading,
    /// The .csv or .parquet file for the result, as a path or as s3://bucket/key.
    #[arg(long, short, value_name = "URI")]
    output: String,
}

impl Reading {
    pub(super) fn is_given(&self) -> bool {
        !self.without.is_empty() || !self.read.is_empty()
    }

    /// Builds the offline task that reads `table` with these flags.
    fn work<'a>(&self, table: &str, mut task: Value) -> Result<Work<'a>> {
        let uri = address(TABLE, table)?;
        if let Some(path) = uri.strip_prefix("file://") {
            Path::new(path).metadata().or_usage(format!("cannot read `{table}`"))?;
        }

        let pair = |text: &String| match text.split_once('=') {
            Some((key, value)) => Ok(json!([key, value])),
            None => Err(CliError::usage(format!("--read {text}: expected KEY=VALUE"))),
        };
        task["read"] = self.read.iter().map(pair).collect::<Result<Value>>()?;
        task["without"] = json!(self.without);
        Ok(Work { task, channels: [(TABLE.to_owned(), uri)].into(), ..Work::default() })
    }
}

/// Converts a table into typed records. With `is_new_group`, all of its columns become features.
pub(super) async fn read(
    global: &Global,
    spec: &FeatureGroupSpec,
    table: &str,
    reading: &Reading,
    is_new: bool,
) -> Result<Done> {
    let task = json!({
        "do": "load", "file": RECORDS, "is_new": is_new, "is_parquet": true,
        "identifier": spec.identifier, "event_time": spec.event_time, "features": spec.features,
    });
    work::run(global, reading.work(table, task)?, &std::env::temp_dir()).await
}

pub(super) async fn load(global: &Global, args: &Load) -> Result<()> {
    let client = connect(global).await?;
    let group = client.feature_group(&args.group).await?;
    let done = read(global, &group.spec, &args.table, &args.reading, false).await?;
    let only =
        args.only.as_ref().map(|it| if it == "online" { Target::Online } else { Target::Offline });
    write(global, &client, &args.group, group, &done, only).await
}

/// Names the row of the table in the refusal of a batch. The records are in the order of their events.
fn in_table(failure: BatchError, rows: &[u64]) -> CliError {
    let error = CliError::from(failure.error);
    let Some(RowError { row, problem }) = failure.row_error else { return error };

    let index = (row as usize).checked_sub(1);
    match index.and_then(|index| rows.get(index)) {
        Some(table_row) => error.reworded(|_| format!("row {table_row}: {problem} {COUNTED}")),
        None => error,
    }
}

/// Sends the records in `files` in order, and adds the `(written, historic)` record counts to
/// `totals`. A record is historic if the online store has a newer event.
async fn send(
    client: &ClusterClient,
    group: &str,
    files: &[PathBuf],
    only: Option<Target>,
    check_only: bool,
    totals: &Cell<(u64, u64)>,
) -> Result<()> {
    for path in files {
        let mut batches = Batches::new(File::open(path).or_internal(UNREAD)?);
        while let Some(batch) = batches.read().or_internal(UNREAD)? {
            let written = client.write_batch(group, &batch, only, check_only).await;
            let written = written.map_err(|error| in_table(error, &batch.rows))?;

            let (records, historic) = totals.get();
            totals.set((records + written.records, historic + written.historic));
        }
    }
    Ok(())
}

/// Validates all records, and splits them into *lanes*: lists of files that can be sent
/// concurrently with each other.
async fn check(
    client: &ClusterClient,
    group: &str,
    record: FeatureGroupRecord,
    done: &Done,
    only: Option<Target>,
) -> Result<Vec<Vec<PathBuf>>> {
    let (details, path) = (&done.summary.details, done.file(RECORDS));
    // A worker running an older release produces a ready-made records file instead of Parquet.
    if details["is_parquet"] != true {
        let files = vec![path];
        send(client, group, &files, only, true, &Cell::default()).await?;
        return Ok(vec![files]);
    }

    client.write_features(group, Writes { only, check_only: true, ..Writes::default() }).await?;
    let columns: Vec<Feature> =
        serde_json::from_value(details["features"].clone()).or_internal(UNREAD)?;
    let names = Vec::from_iter(columns.into_iter().map(|it| it.name));
    let split = move || async move { features::split_table(record, &names, &path) };
    store::off_runtime(split).await.map_err(|error| match error {
        features::Error::Invalid(_) | features::Error::InRow { .. } => {
            CliError::usage(format!("{error} {COUNTED}"))
        }
        error => CliError::internal(format!("cannot prepare the records: {error}")),
    })
}

/// Checks all records, and then writes them.
pub(super) async fn write(
    global: &Global,
    client: &ClusterClient,
    group: &str,
    record: FeatureGroupRecord,
    done: &Done,
    only: Option<Target>,
) -> Result<()> {
    let lanes = check(client, group, record, done, only).await;
    let lanes = lanes.map_err(|error| error.with_hint("nothing was written"))?;

    let totals = Cell::default();
    let uploads = lanes.iter().map(|files| send(client, group, files, only, false, &totals));
    let sent = futures::future::try_join_all(uploads).await;
    let (records, historic) = totals.get();
    let hint = format!("at least {records} rows were written: repeat the load");
    sent.map_err(|error| error.with_hint(hint))?;

    let mut text = format!("wrote {} to `{group}`", api::count(records, "row"));
    if historic > 0 {
        text += &format!("; for {historic} of them, the online store has a newer event");
    }
    let document = json!({ "group": group, "rows": records, "historic": historic });
    output::result(global, &document, &text);
    Ok(())
}

/// Runs an offline task, and writes its result to the file at `uri`.
async fn to_file(global: &Global, mut work: Work<'_>, uri: &str) -> Result<()> {
    let (folder, name) = uri.rsplit_once('/').unwrap_or((".", uri));
    if !name.ends_with(".csv") && !name.ends_with(".parquet") {
        let text = format!("--output {uri}: expected a name that ends with .csv or .parquet");
        return Err(CliError::usage(text));
    }

    work.task["file"] = name.into();
    let done = if is_object(uri) {
        work.output = Some(folder.to_owned());
        work::run(global, work, &std::env::temp_dir()).await?
    } else {
        check_folder(Path::new(uri))?;
        let done = work::run(global, work, &PathBuf::from(format!("{folder}/"))).await?;
        std::fs::rename(done.file(name), uri).or_usage(format!("cannot write `{uri}`"))?;
        done
    };

    let summary = &done.summary;
    let matched = summary.details["matched"].as_object().cloned().unwrap_or_default();
    let mut text = format!("wrote {} to {uri}", api::count(summary.rows, "row"));
    for (group, count) in &matched {
        text += &format!("\n{count} of them have values of `{}`", output::cell(group));
    }
    let document = json!({ "output": uri, "rows": summary.rows, "matched": matched });
    output::result(global, &document, &text);
    Ok(())
}

pub(super) async fn sql(global: &Global, args: &Sql) -> Result<()> {
    if args.query.len() > SQL_BYTES_MAX {
        return Err(CliError::usage(format!("the query has more than {SQL_BYTES_MAX} bytes")));
    }

    let all = connect(global).await?.feature_groups().await?;
    let task = json!({ "do": "sql", "sql": args.query });
    let work = Work { task, groups: named_in(&args.query, &all), ..Work::default() };
    if let Some(uri) = &args.output {
        return to_file(global, work, uri).await;
    }

    let details = work::run(global, work, &std::env::temp_dir()).await?.summary.details;
    let (names, rows): (Vec<String>, Vec<Vec<Value>>) =
        serde_json::from_value(json!([details["columns"], details["rows"]]))
            .or_internal("cannot read the result")?;
    if global.json {
        for row in rows {
            let values: Map<String, Value> = names.iter().cloned().zip(row).collect();
            output::json(&json!({ "values": values }));
        }
    } else {
        let rows = rows.iter().map(|row| row.iter().map(|it| shown(Some(it))).collect());
        output::rows([names].into_iter().chain(rows).collect());
    }
    Ok(())
}

pub(super) async fn join(global: &Global, args: &Join) -> Result<()> {
    let (client, mut groups, mut keys) = (connect(global).await?, Vec::new(), Vec::new());
    for text in &args.features {
        let (group, key) =
            text.split_once('=').map_or((&**text, None), |(it, key)| (it, Some(key)));
        let group = client.feature_group(group).await?;
        keys.push(key.unwrap_or(&group.spec.identifier).to_owned());
        groups.push(group);
    }

    let max_age = args.max_age.map(|age| age.0.as_secs_f64());
    let task = json!({ "do": "join", "keys": keys, "time": args.time, "max_age": max_age });
    let work = Work { groups: groups.iter().collect(), ..args.reading.work(&args.table, task)? };
    to_file(global, work, &args.output).await
}
