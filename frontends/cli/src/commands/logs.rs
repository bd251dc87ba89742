//! `cluster logs` prints or searches the output of a job, an endpoint or a command.
//!
//! A *generation* is one launch of a job's ranks. A *variant* is one of the models behind an
//! endpoint.

use std::ops::RangeInclusive;

use api::ExitClass;
use api::pb::{LogLine, LogsRequest};
use api::records::{KIND_REPLICAS, KIND_WORKLOAD, Workload};
use api::spec::WorkloadSpec;
use api::units::TimeSpan;
use clap::Args;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::endpoint::Endpoint;
use jiff::civil::{DateTime, Time};
use jiff::tz::Offset;
use serde_json::json;
use tokio_stream::{StreamExt, StreamMap};

use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

const DAY_MS: u64 = 86_400_000;

/// Arguments of `cluster logs`.
#[derive(Debug, Args)]
pub struct LogsArgs {
    /// The name or id of a job, an endpoint or a command.
    name: String,
    /// Print new lines as they arrive, until the job ends.
    #[arg(long, short)]
    follow: bool,
    /// Print the lines of this rank only.
    #[arg(long)]
    rank: Option<u32>,
    /// Print only the lines of processes that were started in this generation.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    generation: Option<u64>,
    /// Print only the newest N of the lines that the other options select.
    #[arg(long, short = 'n', value_name = "N")]
    tail: Option<u64>,
    /// Start at this time: `10m` (ago), `14:30` or `2026-03-01T14:30`. Without an offset it is UTC,
    /// as in the output.
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text, api::now_ms()))]
    since: Option<u64>,
    /// End before this time.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    #[arg(value_parser = |text: &str| EndTime::parse(text, api::now_ms()))]
    until: Option<EndTime>,
    /// Print only the lines that match this regular expression. If it is repeated, they must match all.
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true)]
    grep: Vec<String>,
    /// Print only these lines of each process: `100..200`, `100..` or `..200`. The first line is 0.
    #[arg(long, value_name = "FIRST..LAST", value_parser = parse_inclusive_range)]
    lines: Option<RangeInclusive<u64>>,
    /// Print the number of each line.
    #[arg(long)]
    numbers: bool,
}

/// Runs `cluster logs NAME`.
pub async fn logs(global: &GlobalArgs, args: &LogsArgs) -> Result<()> {
    let until_ms = args.until.map(|until| until.resolve_ms(args.since));
    if args.since.zip(until_ms).is_some_and(|(since, until)| since >= until) {
        return Err(CliError::usage("--since must be earlier than --until"));
    }

    let client = RecordReader::find(global).await?;
    let request = LogsRequest {
        rank: args.rank,
        follow: args.follow && client.is_live(),
        generation: args.generation.unwrap_or(0),
        end_generation: args.generation.map(|generation| generation.saturating_add(1)),
        first_line: args.lines.as_ref().map_or(0, |lines| *lines.start()),
        last_line: args.lines.as_ref().map(|lines| *lines.end()),
        since_ms: args.since.unwrap_or(0),
        until_ms,
        patterns: args.grep.clone(),
        tail: args.tail,
        ..Default::default()
    };

    let sources = find_log_sources(&client, &args.name).await?;
    let workloads = || sources.iter().map(|(_, workload)| workload);
    check_rank_and_generation(args, workloads())?;
    if let Some(first) = workloads().next() {
        super::jobs::note_shadowed_job(&client, "logs", &args.name, &first.spec).await;
    }

    let mut is_empty = true;
    // With --follow, interleave the lines of all variants as they arrive. Otherwise print one
    // variant after another.
    for sources in sources.chunks(if request.follow { sources.len() } else { 1 }) {
        let mut streams = StreamMap::new();
        for (index, (_, workload)) in sources.iter().enumerate() {
            let job = format!("@{}", workload.id);
            streams.insert(index, client.read_logs(LogsRequest { job, ..request.clone() }).await?);
        }
        while let Some((index, line)) = streams.next().await {
            let (variant, _) = &sources[index];
            print_log_line(global, args, variant.as_deref(), &line?);
            is_empty = false;
        }
    }

    let is_unfiltered =
        request == LogsRequest { rank: args.rank, follow: request.follow, ..Default::default() };
    match args.rank {
        _ if !is_empty => {}
        _ if !is_unfiltered => eprintln!("`{}` has no matching lines", args.name),
        // An elastic job may never have grown to this rank.
        Some(rank) => eprintln!("rank {rank} of `{}` has printed nothing", args.name),
        None => {}
    }
    Ok(())
}

/// Returns the workload with this name, or the workloads of an endpoint's variants. If there are
/// several, each is paired with its variant's name.
async fn find_log_sources(
    client: &ClusterClient,
    name: &str,
) -> Result<Vec<(Option<String>, Workload<WorkloadSpec>)>> {
    let workload_lookup = client.workload(KIND_WORKLOAD, name).await;
    let is_active_job = |workload: &Workload<WorkloadSpec>| {
        !workload.status.phase.is_terminal() && !matches!(workload.spec, WorkloadSpec::Replicas(_))
    };

    let mut sources: Vec<(_, Workload<WorkloadSpec>)> = Vec::new();
    if !name.starts_with('@') && !workload_lookup.as_ref().is_ok_and(is_active_job) {
        // Another project's endpoint must not hide the caller's own job.
        let lookup_client =
            if workload_lookup.is_ok() { client.for_name_check() } else { client.clone() };
        let endpoint = match lookup_client.record::<Endpoint>(name).await {
            Err(ClientError::NotFound(_) | ClientError::Invalid(_)) => None,
            endpoint => Some(endpoint?),
        };

        let has_rollout = endpoint.as_ref().is_some_and(|it| it.status.rollout().is_some());
        for variant in endpoint.iter().flat_map(|endpoint| endpoint.status.all_variants()) {
            match client.workload(KIND_REPLICAS, variant.workload.as_str()).await {
                Err(ClientError::NotFound(_)) => {}
                // During a rollout, two variants have the same name, so label each by its workload
                // instead.
                workload if has_rollout => {
                    sources.push((Some(variant.workload.to_string()), workload?))
                }
                workload => sources.push((Some(variant.spec.name.to_string()), workload?)),
            }
        }
    }

    // During a change to the endpoint, an unchanged variant is listed twice.
    sources.sort_by(|(_, a), (_, b)| a.id.cmp(&b.id));
    sources.dedup_by(|(_, a), (_, b)| a.id == b.id);
    match sources.as_mut_slice() {
        [] => match workload_lookup {
            Ok(workload) => sources.push((None, workload)),
            Err(not_found) => {
                sources.push((None, find_by_run_name(client, name, not_found).await?))
            }
        },
        [(variant, _)] => *variant = None,
        _ => {}
    }
    Ok(sources)
}

/// Finds the workload whose program has renamed its run to `name`.
async fn find_by_run_name(
    client: &ClusterClient,
    name: &str,
    not_found: ClientError,
) -> Result<Workload<WorkloadSpec>> {
    let run = super::record_lookup::find_run_or(client, name, not_found).await?;
    if run.workload.is_none() {
        let message = format!(
            "`{}` ran outside the cluster, so no logs were recorded",
            output::sanitize(name)
        );
        return Err(CliError::new(ExitClass::NotFound, message)
            .with_hint("start the program with `cluster run` to keep its output"));
    }
    Ok(client.workload(KIND_WORKLOAD, &format!("@{}", run.id)).await?)
}

/// Fails if the requested rank or generation cannot exist, which would otherwise look like an empty
/// log.
fn check_rank_and_generation<'a>(
    args: &LogsArgs,
    workloads: impl Iterator<Item = &'a Workload<WorkloadSpec>>,
) -> Result<()> {
    let mut rank_count = 1;
    let mut last_generation = 0;
    for Workload { spec, status, .. } in workloads {
        let ranks = match spec {
            WorkloadSpec::Job(job) => job.resources.ranks.max(),
            WorkloadSpec::Replicas(endpoint) => endpoint.replicas(),
            WorkloadSpec::Command(command) => command.ranks.max(),
        };
        // Spares are standby processes. Their logs have rank numbers after those of the real ranks.
        rank_count =
            rank_count.max(ranks.max(status.peak_ranks).saturating_add(status.peak_spares));
        last_generation = last_generation.max(status.generation.0);
    }

    let text = match (args.rank, args.generation) {
        (Some(rank), _) if rank >= rank_count => {
            format!("rank {rank}: its ranks are 0 to {}", rank_count - 1)
        }
        (_, Some(generation)) if generation > last_generation && !args.follow => {
            format!(
                "generation {generation}: it has had {}",
                api::format_count(last_generation, "generation")
            )
        }
        _ => return Ok(()),
    };
    Err(CliError::new(ExitClass::NotFound, format!("`{}` has no {text}", args.name)))
}

fn print_log_line(global: &GlobalArgs, args: &LogsArgs, variant: Option<&str>, line: &LogLine) {
    let LogLine { generation, rank, sequence, time_ms, stream, text, .. } = line;
    if global.json {
        let mut document = json!({
            "generation": generation, "rank": rank, "sequence": sequence,
            "time_ms": time_ms, "stream": stream, "text": text,
        });
        if let Some(variant) = variant {
            document["variant"] = variant.into();
        }
        return output::print_json(&document);
    }

    let seconds = time_ms / 1000;
    let millis = time_ms % 1000;
    let hour = seconds / 3600 % 24;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    let variant = variant.map(|name| format!("{} ", output::sanitize(name))).unwrap_or_default();
    let number = if args.numbers { format!(" #{sequence}") } else { String::new() };
    let stream_marker = match stream.as_str() {
        "stderr" => "!",
        "gap" => "…",
        _ => " ",
    };
    output::print_line(&format!(
        "{hour:02}:{minute:02}:{second:02}.{millis:03} {variant}g{generation} r{rank}{number}{stream_marker} {text}"
    ));
}

/// The value of `--until`. A bare time of day can mean yesterday or today, so both readings are
/// kept until `--since` is known. For any other input, the two fields are equal.
#[derive(Clone, Copy, Debug)]
pub(super) struct EndTime {
    /// The most recent past occurrence of the time of day.
    most_recent_ms: u64,
    /// Today's occurrence, which may be in the future.
    today_ms: u64,
}

impl EndTime {
    pub(super) fn parse(text: &str, now_ms: u64) -> Result<Self, &'static str> {
        let time = parse_time(text, now_ms)?;
        let today = now_ms - now_ms % DAY_MS + time % DAY_MS;
        let today_ms = if is_time_of_day(text) { today } else { time };
        Ok(Self { most_recent_ms: time, today_ms })
    }

    /// Returns the end time in milliseconds. A time of day means its most recent occurrence,
    /// possibly yesterday, if `since` is earlier than that occurrence. Otherwise it means today.
    pub(super) fn resolve_ms(self, since: Option<u64>) -> u64 {
        if since.is_some_and(|since| since < self.most_recent_ms) {
            self.most_recent_ms
        } else {
            self.today_ms
        }
    }
}

/// Returns whether `text` is a bare time of day. jiff's parser alone would also accept `2026`, and
/// would ignore a UTC offset.
fn is_time_of_day(text: &str) -> bool {
    text.contains(':') && text.chars().all(|c| c.is_ascii_digit() || ":.".contains(c))
}

/// Parses a time into milliseconds since the Unix epoch. A time of day means its most recent
/// occurrence.
pub(super) fn parse_time(text: &str, now_ms: u64) -> Result<u64, &'static str> {
    if let Ok(ago) = text.parse::<TimeSpan>() {
        return Ok(now_ms.saturating_sub(ago.as_millis()));
    }

    let in_utc = || Offset::UTC.to_timestamp(text.parse::<DateTime>()?);
    if let Ok(time) = text.parse::<jiff::Timestamp>().or_else(|_| in_utc()) {
        return Ok(u64::try_from(time.as_millisecond()).unwrap_or(0));
    }

    let time = text.parse::<Time>().ok().filter(|_| is_time_of_day(text));
    let time =
        time.ok_or("expected a time such as `10m`, `14:30` or `2026-03-01T14:30:00+01:00`")?;
    let ms_since_midnight = time.duration_since(Time::midnight()).as_millis() as u64;
    Ok(now_ms.saturating_sub((now_ms + DAY_MS - ms_since_midnight) % DAY_MS))
}

pub(super) fn parse_inclusive_range(text: &str) -> Result<RangeInclusive<u64>, &'static str> {
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let parse_bound =
        |part: &str, default| if part.is_empty() { Some(default) } else { part.parse().ok() };
    let lines =
        parse_bound(first, 0).zip(parse_bound(last, u64::MAX)).map(|(first, last)| first..=last);
    lines.filter(|lines| !lines.is_empty()).ok_or("expected FIRST..LAST, such as `100..200`")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_and_ranges_are_parsed() {
        const HOUR: u64 = 3_600_000;
        // The current time is 10:00 on 1970-01-02.
        let time = |text| parse_time(text, DAY_MS + 10 * HOUR).ok();
        assert_eq!(time("2h"), Some(DAY_MS + 8 * HOUR));
        assert_eq!(time("09:00:00.250"), Some(DAY_MS + 9 * HOUR + 250));
        assert_eq!(time("11:00"), Some(11 * HOUR));
        assert_eq!(time("1970-01-02"), Some(DAY_MS));
        assert_eq!(time("1970-01-01 03:00"), Some(3 * HOUR));
        assert_eq!(time("1970-01-01T03:00+01:00"), Some(2 * HOUR));
        assert_eq!(["", "2026", "11:00+01:00", "25:00", "1970-02-30"].map(time), [None; 5]);

        let until =
            |text, since| EndTime::parse(text, DAY_MS + 10 * HOUR).map(|it| it.resolve_ms(since));
        assert_eq!(until("11:00", None), Ok(DAY_MS + 11 * HOUR));
        assert_eq!(until("11:00", time("09:00")), Ok(DAY_MS + 11 * HOUR));
        assert_eq!(until("23:00", time("22:00")), Ok(23 * HOUR));
        assert_eq!(until("1970-01-01 03:00", None), Ok(3 * HOUR));

        let lines =
            ["3..5", "7", "..2", "5..3", "-1..2"].map(|text| parse_inclusive_range(text).ok());
        assert_eq!(lines, [Some(3..=5), Some(7..=7), Some(0..=2), None, None]);
    }
}
