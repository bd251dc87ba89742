//! `cluster flight` prints a job's flight recorder: the collective calls that each rank is in, or
//! was in before it ended.

use std::time::Duration;

use api::ExitClass;
use api::diagnosis::finding::{FlightSource, RankFlight, seconds};
use api::diagnosis::flight::{FlightEntry, FlightLog};
use api::diagnosis::stacks::{StackDump, ThreadStack};

use crate::args::{Flight, Global};
use crate::error::{CliError, Result};
use crate::output;
use crate::reader::Reader;

/// Number of operations that `--rank` shows. `--json` shows all.
const ENTRIES_SHOWN: usize = 40;

/// Runs `cluster flight JOB`.
pub async fn show(global: &Global, args: &Flight) -> Result<()> {
    let name = &args.name;
    let mut report = Reader::find(global).await?.flight(name, args.generation, args.stacks).await?;
    if let Some(rank) = args.rank {
        let count = report.ranks.len();
        report.ranks.retain(|flight| flight.rank.0 == rank);
        report.stacks.retain(|dump| dump.rank.0 == rank);
        if report.ranks.is_empty() {
            let text = format!("job `{name}` has no rank {rank}: its ranks are 0 to {}", count - 1);
            return Err(CliError::new(ExitClass::NotFound, text));
        }
    }

    if global.json {
        output::json(&report);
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
    output::table(&header, report.ranks.iter().map(row).collect(), "no ranks");
    report.notes.iter().chain(&report.verdict).for_each(|text| output::line(text));

    if args.rank.is_some() {
        report.ranks.iter().filter_map(|flight| flight.log.as_ref()).for_each(print_entries);
    }
    report.stacks.iter().for_each(print_stacks);
    Ok(())
}

fn row(flight: &RankFlight) -> Vec<String> {
    let mut row = vec![flight.rank.0.to_string(), host(flight)];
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

    let completed = log.last_completed();
    row.push(completed.map_or_else(|| "-".into(), |e| format!("{} #{}", e.group, e.sequence)));
    let since = |time: u64| seconds(nanoseconds(log.ago(time)));
    match log.current() {
        Some(entry) => row.extend([
            format!("{} {entry}", entry.group),
            entry.state.to_string(),
            since(entry.since_ns()),
        ]),
        None => row.extend([
            "none".into(),
            "not in a call".into(),
            completed.and_then(|entry| entry.ended_ns).map_or_else(|| "-".into(), since),
        ]),
    }

    row.push(log.tag.clone());
    row
}

fn host(flight: &RankFlight) -> String {
    match (flight.host.as_str(), &flight.worker) {
        ("", Some(worker)) => format!("({worker})"),
        ("", None) => "-".into(),
        (host, _) => host.to_owned(),
    }
}

/// Prints a rank's most recent operations, oldest first.
fn print_entries(log: &FlightLog) {
    let surplus = log.entries.len().saturating_sub(ENTRIES_SHOWN);
    let rows = log.entries.iter().skip(surplus).map(|entry| entry_row(log, entry)).collect();
    output::line("");
    let header = ["ago", "call", "state", "took", "position", "error"];
    output::table(&header, rows, "no operations yet");
}

fn entry_row(log: &FlightLog, entry: &FlightEntry) -> Vec<String> {
    let took = entry.ended_ns.map(|end| end.saturating_sub(entry.since_ns()));
    vec![
        seconds(nanoseconds(log.ago(entry.queued_ns))),
        format!("{} {entry}", entry.group),
        entry.state.to_string(),
        took.map_or_else(|| "-".into(), |time| format!("{:.3} ms", time as f64 / 1e6)),
        entry.tag.clone(),
        entry.error.clone().unwrap_or_default(),
    ]
}

/// Prints the stacks of a rank's threads. Threads with the same stack are grouped.
fn print_stacks(dump: &StackDump) {
    let ago = Duration::from_millis(api::now_ms().saturating_sub(dump.taken_ms));
    let absent = match dump.absent.as_str() {
        "" => String::new(),
        why => format!(" ({why})"),
    };

    output::line("");
    output::line(&format!(
        "threads of rank {} of generation {} on {}, process {}, {} ago{absent}:",
        dump.rank.0,
        dump.generation.0,
        dump.host,
        dump.pid,
        seconds(nanoseconds(ago))
    ));

    let mut alike: Vec<Vec<&ThreadStack>> = Vec::new();
    for thread in &dump.threads {
        let key = |thread: &ThreadStack| (thread.position(), thread.frames.clone());
        match alike.iter_mut().find(|known| known.first().map(|t| key(t)) == Some(key(thread))) {
            Some(known) => known.push(thread),
            None => alike.push(vec![thread]),
        }
    }

    for threads in alike {
        let name = |t: &&ThreadStack| format!("`{}` {} ({} ms)", t.name, t.id, t.cpu_ms);
        let names: Vec<String> = threads.iter().map(name).collect();
        output::line(&format!("  {}: {}", names.join(", "), threads[0].position()));
        threads[0].frames.iter().for_each(|frame| output::line(&format!("    {frame}")));
    }
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
