//! `cluster flight` prints a job's flight recorder: the collective calls that each rank is in, or
//! was in before it ended.

use std::time::Duration;

use api::ExitClass;
use api::diagnosis::finding::{FlightSource, RankFlight, format_seconds};
use api::diagnosis::flight::{FlightEntry, FlightLog};
use api::diagnosis::stacks::{StackDump, ThreadStack};

use crate::args::{FlightArgs, GlobalArgs};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::RecordReader;

/// Number of operations that `--rank` shows. `--json` shows all.
const MAX_SHOWN_ENTRIES: usize = 40;

/// Runs `cluster flight JOB`.
pub async fn show(global: &GlobalArgs, args: &FlightArgs) -> Result<()> {
    let name = &args.name;
    let mut report =
        RecordReader::find(global).await?.flight_report(name, args.generation, args.stacks).await?;
    if let Some(rank) = args.rank {
        let rank_count = report.ranks.len();
        report.ranks.retain(|flight| flight.rank.0 == rank);
        report.stacks.retain(|dump| dump.rank.0 == rank);
        if report.ranks.is_empty() {
            let message =
                format!("job `{name}` has no rank {rank}: its ranks are 0 to {}", rank_count - 1);
            return Err(CliError::new(ExitClass::NotFound, message));
        }
    }

    if global.json {
        output::print_json(&report);
        return Ok(());
    }

    let header = [
        "rank",
        "host",
        "generation",
        "log",
        "last completed",
        "current call",
        "state",
        "since",
        "position",
    ];
    output::print_table(&header, report.ranks.iter().map(rank_row).collect(), "no ranks");
    report.notes.iter().chain(&report.verdict).for_each(|text| output::print_line(text));

    if args.rank.is_some() {
        report.ranks.iter().filter_map(|flight| flight.log.as_ref()).for_each(print_entries);
    }
    report.stacks.iter().for_each(print_stacks);
    Ok(())
}

fn rank_row(flight: &RankFlight) -> Vec<String> {
    let mut row = vec![flight.rank.0.to_string(), host_label(flight)];
    let Some(log) = &flight.log else {
        row.extend(["-", "none", "-", "-", "-", "-", "-"].map(str::to_owned));
        return row;
    };

    row.push(log.generation.0.to_string());
    let source = match flight.source {
        FlightSource::Live => "live",
        FlightSource::Kept => "saved",
        FlightSource::None => "none",
    };
    row.push(source.to_owned());

    let last_completed = log.last_completed();
    row.push(
        last_completed
            .map_or_else(|| "-".into(), |entry| format!("{} #{}", entry.group, entry.sequence)),
    );
    let format_age = |time: u64| format_seconds(to_nanoseconds(log.elapsed_since(time)));
    match log.current_operation() {
        Some(entry) => row.extend([
            format!("{} {entry}", entry.group),
            entry.state.to_string(),
            format_age(entry.started_or_queued_ns()),
        ]),
        None => row.extend([
            "none".into(),
            "not in a call".into(),
            last_completed.and_then(|entry| entry.ended_ns).map_or_else(|| "-".into(), format_age),
        ]),
    }

    row.push(log.tag.clone());
    row
}

fn host_label(flight: &RankFlight) -> String {
    match (flight.host.as_str(), &flight.worker) {
        ("", Some(worker)) => format!("({worker})"),
        ("", None) => "-".into(),
        (host, _) => host.to_owned(),
    }
}

/// Prints a rank's most recent operations, oldest first.
fn print_entries(log: &FlightLog) {
    let skipped_count = log.entries.len().saturating_sub(MAX_SHOWN_ENTRIES);
    let rows = log.entries.iter().skip(skipped_count).map(|entry| entry_row(log, entry)).collect();
    output::print_line("");
    let header = ["ago", "call", "state", "took", "position", "error"];
    output::print_table(&header, rows, "no operations yet");
}

fn entry_row(log: &FlightLog, entry: &FlightEntry) -> Vec<String> {
    let duration_ns = entry.ended_ns.map(|end| end.saturating_sub(entry.started_or_queued_ns()));
    vec![
        format_seconds(to_nanoseconds(log.elapsed_since(entry.queued_ns))),
        format!("{} {entry}", entry.group),
        entry.state.to_string(),
        duration_ns.map_or_else(|| "-".into(), |time| format!("{:.3} ms", time as f64 / 1e6)),
        entry.tag.clone(),
        entry.error.clone().unwrap_or_default(),
    ]
}

/// Prints the stacks of a rank's threads. Threads with the same stack are grouped.
fn print_stacks(dump: &StackDump) {
    let age = Duration::from_millis(api::now_ms().saturating_sub(dump.taken_ms));
    let absence_note = match dump.missing_reason.as_str() {
        "" => String::new(),
        reason => format!(" ({reason})"),
    };

    output::print_line("");
    output::print_line(&format!(
        "threads of rank {} of generation {} on {}, process {}, {} ago{absence_note}:",
        dump.rank.0,
        dump.generation.0,
        dump.host,
        dump.pid,
        format_seconds(to_nanoseconds(age))
    ));

    let mut groups: Vec<Vec<&ThreadStack>> = Vec::new();
    for thread in &dump.threads {
        let grouping_key = |thread: &ThreadStack| (thread.describe_state(), thread.frames.clone());
        match groups.iter_mut().find(|group| {
            group.first().map(|thread| grouping_key(thread)) == Some(grouping_key(thread))
        }) {
            Some(group) => group.push(thread),
            None => groups.push(vec![thread]),
        }
    }

    for threads in groups {
        let format_thread = |thread: &&ThreadStack| {
            format!("`{}` {} ({} ms)", thread.name, thread.id, thread.cpu_ms)
        };
        let names: Vec<String> = threads.iter().map(format_thread).collect();
        output::print_line(&format!("  {}: {}", names.join(", "), threads[0].describe_state()));
        threads[0].frames.iter().for_each(|frame| output::print_line(&format!("    {frame}")));
    }
}

fn to_nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
