//! The options shared by `cluster train` and a pipeline step's `train` table.

use std::path::PathBuf;

use api::units::TimeSpan;
use api::{JobSpec, Name};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use python::automl::{AutoMlRequest, METRICS, PROBLEM_TYPES};

use crate::args::{parse_encoding, parse_sheet};
use crate::commands::{flow, table};
use crate::error::{CliError, Result};

/// Options that choose the target and control the model search.
#[derive(Clone, Debug, Args)]
#[group(skip)]
pub struct TrainOptions {
    /// The column to predict.
    #[arg(long, value_name = "COLUMN")]
    pub target: Option<String>,
    /// The encoding of the table and the test table, such as cp1252 for Excel's CSV [default: UTF-8].
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub encoding: Option<String>,
    /// The sheet to read, if the table and the test table are workbooks with several.
    #[arg(long, value_name = "NAME", value_parser = parse_sheet)]
    pub sheet: Option<String>,
    /// The time limit, such as 90s or 1h [default: 5m; with --trials, no limit].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub time: Option<u64>,
    /// Try at most this many models. Without --time, the same table always gives the same result.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub trials: Option<u32>,
    /// The problem type [default: inferred from the target's values].
    #[arg(long, value_parser = PROBLEM_TYPES)]
    pub problem: Option<String>,
    /// The metric to optimise [default: auc for two classes, accuracy for more, r2 for regression].
    #[arg(long, value_parser = METRICS)]
    pub metric: Option<String>,
    /// For two classes: the one that precision, recall and F1 describe [default: the rarer one].
    #[arg(long, value_name = "CLASS", allow_negative_numbers = true, value_parser = NonEmptyStringValueParser::new())]
    pub positive: Option<String>,
    /// The column with each row's weight in the training and in the scores. The model does not use it to predict.
    #[arg(long, value_name = "COLUMN", value_parser = NonEmptyStringValueParser::new())]
    pub weight: Option<String>,
    /// The random seed for the split and the search [default: 0].
    #[arg(long, value_name = "N")]
    pub seed: Option<u32>,
    /// Comma-separated columns that the model must not use. May be repeated.
    #[arg(long, value_name = "COLUMNS")]
    pub ignore: Vec<String>,
    /// Comma-separated columns to use even though they look like ids or leaks. May be repeated.
    #[arg(long, value_name = "COLUMNS")]
    pub keep: Vec<String>,
    /// The password for a flow that reads a database: NAME reads it from this shell, NAME=FILE from
    /// a file.
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// A separate test table. All other rows are then used for training.
    #[arg(long, value_name = "FILE", help_heading = "Test set")]
    pub test: Option<String>,
    /// The fraction of rows held out for testing [default: 0.2].
    #[arg(long, value_name = "FRACTION", help_heading = "Test set")]
    pub test_fraction: Option<f64>,
    /// Test on the latest rows by this column. With --split-group, on the latest rows of new groups.
    #[arg(long, value_name = "COLUMN", help_heading = "Test set")]
    pub split_time: Option<String>,
    /// Keep rows with the same value in this column together, such as those of one customer.
    #[arg(long, value_name = "COLUMN", help_heading = "Test set")]
    pub split_group: Option<String>,
    /// Forecast the target this many steps ahead.
    #[arg(long, value_name = "N", help_heading = "Forecasts", value_parser = clap::value_parser!(u32).range(1..))]
    pub horizon: Option<u32>,
    /// The timestamp column [default: the only column of dates].
    #[arg(long, value_name = "COLUMN", help_heading = "Forecasts")]
    pub time_column: Option<String>,
    /// Comma-separated columns that identify a series. May be repeated.
    #[arg(long, value_name = "COLUMNS", help_heading = "Forecasts")]
    pub series: Vec<String>,
    /// The time between two steps [default: inferred from the timestamps].
    #[arg(long, value_name = "STEP", help_heading = "Forecasts")]
    pub frequency: Option<String>,
    /// Comma-separated columns whose future values are known, such as prices and holidays. May be repeated.
    #[arg(long, value_name = "COLUMNS", help_heading = "Forecasts")]
    pub known: Vec<String>,
}

/// Parses a duration into seconds. A plain number is accepted, so that a pipeline parameter can
/// supply it.
fn parse_seconds(text: &str) -> Result<u64, String> {
    let parse_span = || {
        text.parse::<TimeSpan>().map(|parsed| parsed.0.as_secs()).map_err(|error| error.to_string())
    };
    match text.parse().or_else(|_| parse_span())? {
        0 => Err("expected at least a second".into()),
        seconds => Ok(seconds),
    }
}

/// Converts a path to an absolute URI, even if it begins like a pipeline placeholder such as
/// `{item}`.
pub(super) fn absolute_uri(name: &str, text: &str) -> Result<String> {
    Ok(JobSpec::from_channel(name, text)?.channel_uris().into_values().collect())
}

impl TrainOptions {
    /// Converts the options to a training request that has no table or flow (data preparation
    /// steps) yet.
    pub(super) fn to_training(&self) -> Result<AutoMlRequest> {
        let options = self.clone();
        Ok(AutoMlRequest {
            test_uri: options.test.map(|text| absolute_uri("test", &text)).transpose()?,
            encoding: options.encoding,
            sheet: options.sheet,
            target: options.target,
            time_limit_seconds: options.time,
            max_trials: options.trials,
            problem: options.problem,
            metric: options.metric,
            positive_class: options.positive,
            weight_column: options.weight,
            seed: options.seed.unwrap_or_default(),
            test_fraction: options.test_fraction,
            split_time: options.split_time,
            split_group: options.split_group,
            ignore_columns: options.ignore,
            keep_columns: options.keep,
            horizon: options.horizon,
            time_column: options.time_column,
            series_columns: options.series,
            frequency: options.frequency,
            known_columns: options.known,
            ..AutoMlRequest::default()
        })
    }
}

/// The keys of a pipeline step's `train` table.
#[derive(Debug, Args)]
struct TrainStepArgs {
    #[arg(long)]
    flow: Option<PathBuf>,
    #[arg(long)]
    data: Option<String>,
    /// Replacement URIs for the flow's additional tables, as `TABLE=URI`.
    #[arg(long, requires = "flow")]
    tables: Vec<String>,
    #[arg(long)]
    name: Name,
    #[command(flatten)]
    options: TrainOptions,
}

/// Builds the command for a pipeline step's `train` table.
pub fn build_step_command(origin: &str, keys: &toml::Table) -> Result<flow::ValidatedFlow> {
    let TrainStepArgs { flow, data, tables, name, options } =
        table::parse_options(origin, "train", keys, vec![])?;
    if flow.is_none() && (data.is_none() || options.target.is_none()) {
        return Err(CliError::usage("expected `data` and `target`, or flow = \"flow.toml\""));
    }

    let flow = flow.map(|file| flow::load_resolved_flow(file, tables)).transpose()?;
    let data = data.map(|text| absolute_uri("data", &text)).transpose()?;
    let training = AutoMlRequest { flow, data_uri: data, ..options.to_training()? };
    let command = training.build_command(name).map_err(CliError::usage)?;

    let flow = training.flow.unwrap_or_default();
    let reads_from_database = |keys: &python::flow::FlowSection| {
        keys.get("uri").and_then(|it| it.as_str()).is_some_and(python::flow::is_database_uri)
    };
    let reads_server = flow.tables.values().any(reads_from_database)
        || (training.data_uri.is_none() && reads_from_database(&flow.source));
    Ok(flow::ValidatedFlow {
        command,
        secrets: flow::resolve_secrets(&flow, &options.secret)?,
        reads_database_server: reads_server,
    })
}
