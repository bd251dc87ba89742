//! The options of `cluster tune`, which are also the keys of `[tune]`.

use std::fmt::Debug;
use std::path::PathBuf;

use api::units::TimeSpan;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Arg, ArgAction, Args};
use coordinator_core::kinds::tuning::SearchStrategy;

use crate::args::RunArgs;

/// Arguments of `cluster tune`.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("command", |_| command_arg()))]
#[command(mut_arg("name", |it| it.help("Name of the search [default: the job or program name plus a number]")))]
#[command(mut_arg("detach", |it| it.help("Do not wait for the search")))]
#[command(mut_arg("local", |it| it.help("Run the search on this machine without a cluster")))]
pub struct TuneArgs {
    /// A job file, or a file with [run]. Its [tune] table takes the options below as keys. With
    /// several files, one search compares their algorithms or programs.
    #[arg(value_name = "JOB.toml")]
    pub files: Vec<PathBuf>,
    /// Override a value in the files, such as `--set stop.max_steps=200`. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", conflicts_with = "command")]
    pub overrides: Vec<String>,
    /// Show a search with all its trials instead of starting one. Also works while the cluster is stopped.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["files", "command", "param"])]
    pub show: Option<String>,
    /// A parameter and its range: lr=log:1e-5..1, dropout=0..0.5, depth=int:2..10, momentum=reverse-log:0.9..0.999 or
    /// optimizer=adam,sgd. A command gets its value in place of {lr}. May be repeated.
    #[arg(long, value_name = "NAME=RANGE")]
    pub param: Vec<String>,
    /// Maximize this metric's final value.
    #[arg(long, value_name = "METRIC", conflicts_with = "minimize")]
    pub maximize: Option<String>,
    /// Minimize this metric's final value [default for a job: validation:loss].
    #[arg(long, value_name = "METRIC")]
    pub minimize: Option<String>,
    #[command(flatten)]
    pub settings: SearchSettings,
    #[command(
        flatten,
        next_help_heading = "Options of `cluster run`, for each trial of a command"
    )]
    pub run: RunArgs,
}

/// Defines the COMMAND argument. Unlike in `cluster run`, it must follow `--`.
fn command_arg() -> Arg {
    let help = "The program and its arguments, with {NAME} for the value of each parameter";
    let argument =
        Arg::new("command").value_name("COMMAND").num_args(1..).action(ArgAction::Append);
    argument.last(true).help(help)
}

/// Options that apply to the whole search.
#[derive(Clone, Debug, Args)]
pub struct SearchSettings {
    /// How trials are chosen. Hyperband samples at random and repeatedly stops all but the best
    /// third [default: bayesian].
    #[arg(long, value_parser = strategy_parser())]
    pub strategy: Option<SearchStrategy>,
    /// The maximum number of trials [default: 20, or the whole grid].
    #[arg(long, value_name = "N")]
    pub trials: Option<u32>,
    /// The maximum number of concurrent trials [default: 1].
    #[arg(long, value_name = "N")]
    pub parallel: Option<u32>,
    /// The random seed, which makes the trials reproducible [default: a new one each time].
    #[arg(long)]
    pub seed: Option<u64>,
    /// Stop a trial that is worse than the median of the earlier ones at the same point.
    #[arg(long)]
    pub early_stopping: bool,
    /// Hyperband first compares trials once they have reported the metric this many times [default:
    /// 1].
    #[arg(long, value_name = "N")]
    pub min_resource: Option<u64>,
    /// Hyperband stops a trial that reports the metric more often than this [default: no limit].
    #[arg(long, value_name = "N")]
    pub max_resource: Option<u64>,
    /// End the search when a trial has this value or a better one.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub target: Option<f64>,
    /// End the search after this many consecutive trials without improvement.
    #[arg(long, value_name = "N")]
    pub patience: Option<u32>,
    /// End the search when the best value has improved by less than 1 % over the last 5 trials per
    /// parameter (at least 10 trials).
    #[arg(long)]
    pub until_converged: bool,
    /// End the search after this time, such as 8h.
    #[arg(long, value_name = "TIME")]
    pub max_search_time: Option<TimeSpan>,
    /// Continue from the trials of a search that has ended. May be repeated.
    #[arg(long, value_name = "NAME")]
    pub warm_start: Vec<String>,
    /// The --warm-start searches used different data or code, so their trials only guide this
    /// search.
    #[arg(long)]
    pub transfer: bool,
}

fn strategy_parser() -> impl TypedValueParser<Value = SearchStrategy> {
    let names = PossibleValuesParser::new(["bayesian", "random", "grid", "hyperband"]);
    names.try_map(|name| serde_json::from_value::<SearchStrategy>(name.into()))
}

/// Returns an option's value from the command line, or else from the files. Without a command-line
/// value, all files that set the option must agree.
pub fn resolve_option<T: PartialEq + Debug>(
    key: &str,
    cli_args: &TuneArgs,
    files: &[&TuneArgs],
    get_value: impl Fn(&TuneArgs) -> Option<T>,
) -> Result<Option<T>, String> {
    let mut values = files.iter().filter_map(|file| get_value(file));
    match (get_value(cli_args), values.next()) {
        (None, Some(first)) if values.any(|other| other != first) => {
            Err(format!("the files differ in `{key}`: set it in only one of them, or with --{key}"))
        }
        (cli_value, first) => Ok(cli_value.or(first)),
    }
}
