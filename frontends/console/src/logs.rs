//! The viewer for the log of a workload. `log.js` asks for its lines in parts, which are rendered here.

mod pages;

use std::fmt::Write as _;

use api::pb::{LogLine, LogsRequest};
use api::records::{JobStatus, KIND_WORKLOAD, ReplicasRecord, StartedAs};
use api::{Name, count, now_ms};
use axum::body::Body;
use axum::extract::Path;
use axum::response::{AppendHeaders, Html, IntoResponse, Response};
use client::{ClientError, Entry, Optional};
use futures::StreamExt;
use maud::{Markup, html};
use regex::Regex;

use self::pages::{Cursor, Log, Part, is_gap, is_unread, position};
use crate::ansi;
use crate::page::{Page, Problem, Result};
use crate::parts::{self, segment};
use crate::visit::{Fields, Visit};

/// What the errors of Python, Rust, C++, shells and loggers look like. Metrics such as `train-error: 0.1` do not match.
const ERRORS: &str = r"(?-u:\b)(Traceback \(most recent call last\)|[A-Za-z]*(Error|Exception)(?-u:\b)|ERROR|FATAL|CRITICAL|panicked at|Segmentation fault|[Oo]ut of memory|command not found)|(^|[\]:] )(error|fatal)(\[\w+\])?: ";
/// Workers may still send lines for this long after the end.
const LATE_MS: u64 = 10_000;
/// Lines that a download sends at once.
const CHUNK_LINES: usize = 1_024;

/// The processes that are shown.
#[derive(Clone, Copy, Default)]
struct Filter {
    rank: Option<u32>,
    generation: Option<u64>,
}

impl Filter {
    fn read(fields: &Fields, status: &JobStatus) -> Result<Self> {
        let (rank, generation) = (number(fields, "rank")?, number(fields, "generation")?);
        let (ranks, newest) = (u64::from(ranks(status)), status.generation.0);
        if let Some(rank) = rank.filter(|rank| *rank >= ranks) {
            return Err(Problem::missing(format!(
                "there is no rank {rank}: it has had {}",
                count(ranks, "rank")
            )));
        }
        if let Some(found) = generation.filter(|found| !(1..=newest).contains(found)) {
            let had = count(newest, "generation");
            return Err(Problem::missing(format!(
                "there is no generation {found}: it has had {had}"
            )));
        }
        Ok(Self { rank: rank.map(|rank| rank as u32), generation })
    }

    fn fields(self) -> Fields {
        let rank = self.rank.map(|rank| ("rank".to_owned(), rank.to_string()));
        let generation = self.generation.map(|it| ("generation".to_owned(), it.to_string()));
        Fields(rank.into_iter().chain(generation).collect())
    }

    fn log<'a>(self, visit: &'a Visit, id: &str) -> Log<'a> {
        let request = LogsRequest {
            job: format!("@{id}"),
            rank: self.rank,
            generation: self.generation.unwrap_or(0),
            end_generation: self.generation.map(|generation| generation + 1),
            by_time: true,
            ..LogsRequest::default()
        };
        Log { client: &visit.client, request }
    }
}

impl From<StartedAs> for Filter {
    fn from(process: StartedAs) -> Self {
        Self { rank: Some(process.rank.0), generation: Some(process.generation.0) }
    }
}

fn number(fields: &Fields, name: &str) -> Result<Option<u64>> {
    let wrong = |text: &str| Problem::invalid(format!("{name} is `{text:.40}`, expected a number"));
    fields.get(name).map(|text| text.parse().map_err(|_| wrong(text))).transpose()
}

/// The logs of spares are numbered after those of the ranks.
fn ranks(status: &JobStatus) -> u32 {
    status.ranks_most.saturating_add(status.spares_most)
}

/// The regular expression that is searched for.
fn pattern(fields: &Fields) -> Option<String> {
    match fields.get("q") {
        _ if fields.get("errors").is_some() => Some(ERRORS.to_owned()),
        Some(text) if fields.get("regex").is_none() => Some(format!("(?i){}", regex::escape(text))),
        text => text.map(str::to_owned),
    }
}

/// The address of a run's log: that of one process or of all, at a time or at its end.
pub(crate) fn link(id: &str, process: Option<StartedAs>, time_ms: Option<u64>) -> String {
    let fields = process.map(Filter::from).unwrap_or_default().fields();
    let time = time_ms.map(|time| time.to_string());
    fields.with("time", time.as_deref()).at(&format!("/runs/{}/logs", segment(id)))
}

/// The last lines of a process, for another page.
pub(crate) async fn excerpt(visit: &Visit, id: &str, process: StartedAs, lines: usize) -> Markup {
    match Filter::from(process).log(visit, id).end(Some(lines)).await {
        Err(problem) => {
            html! { p.muted { "Its log cannot be read: " (parts::sentence(&problem.message)) } }
        }
        Ok(part) if part.lines.is_empty() => html! {},
        Ok(part) => {
            html! { pre.terminal tabindex="0" { @for line in &part.lines { (ansi::line(&line.text, None)) "\n" } } }
        }
    }
}

/// Adds the viewer to a page.
pub(crate) fn viewer(visit: &Visit, id: &str, status: &JobStatus, page: &mut Page) -> Result<()> {
    let (fields, source) = (&visit.query, format!("/logs/{}", segment(id)));
    let filter = Filter::read(fields, status)?;
    let sought = fields.get("q").filter(|_| fields.get("errors").is_none());
    page.body = html! {
        (page.body)
        @if status.generation.0 == 0 {
            section.card.empty #no-log { h2 { "No log yet" } p.muted { "No process has been started." } }
        } @else {
            section.log #log aria-label="Log" {
                form.row role="search" {
                    input.grow type="search" name="q" value=[sought] aria-label="Search" placeholder="Search the whole log";
                    label { input type="checkbox" name="regex" value="1" checked[fields.get("regex").is_some()]; " Regular expression" }
                    select name="rank" aria-label="Rank" {
                        option value="" { "All ranks" }
                        @for rank in 0..ranks(status) { option value=(rank) selected[filter.rank == Some(rank)] { "Rank " (rank) } }
                    }
                    select name="generation" aria-label="Generation" {
                        option value="" { "All generations" }
                        @for it in status.adopted_generation.next().0..=status.generation.0 { option value=(it) selected[filter.generation == Some(it)] { "Generation " (it) } }
                    }
                    button { "Search" }
                    button name="errors" value="1" { "First error" }
                }
                .log-frame data-keep data-source=(source) {
                    .log-search hidden {
                        .log-bar { span.grow role="status" {} button.quiet type="button" data-more hidden { "More matches" } }
                        .log-matches.terminal tabindex="0" role="group" aria-label="Matches" {}
                    }
                    .log-bar {
                        span.grow.log-status role="status" { "Loading…" }
                        button.quiet type="button" data-jump="newer" { "Beginning" }
                        button.quiet type="button" data-jump="end" { "End" }
                        a href=(filter.fields().at(&format!("{source}/download"))) { "Download" }
                    }
                    .log-lines.terminal tabindex="0" role="group" aria-label="Lines" {}
                }
            }
        }
    };
    page.assets.extend(["run.css", "log.js"]);
    let grep = sought.and(pattern(fields)).map(|pattern| ("grep".to_owned(), pattern));
    let options = filter.fields().0.into_iter().chain(grep);
    let options = options.flat_map(|(name, value)| [format!("--{name}"), value]);
    page.command = ["logs".to_owned(), format!("@{id}")].into_iter().chain(options).collect();
    Ok(())
}

/// The status of the command that works for a record, unless it was deleted.
pub(crate) async fn status_of(visit: &Visit, command: &Name) -> Result<Option<JobStatus>> {
    let found = visit.client.workload(KIND_WORKLOAD, &format!("@{command}")).await.optional()?;
    Ok(found.map(|it| it.status))
}

/// The log of the replicas of a model.
pub(crate) async fn pictures(visit: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let replicas: ReplicasRecord = entry.record()?;
    viewer(visit, replicas.id.as_str(), &replicas.status, page)
}

async fn open(visit: &Visit, id: &str) -> Result<(JobStatus, Filter)> {
    let status = visit.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?.status;
    let filter = Filter::read(&visit.query, &status)?;
    Ok((status, filter))
}

/// A part of the log. The body is the cursor, which can be too long for an address.
pub(crate) async fn lines(
    visit: Visit,
    Path(id): Path<String>,
    body: String,
) -> Result<Html<String>> {
    let ((status, filter), fields) = (open(&visit, &id).await?, &visit.query);
    let is_live = status.ended_ms.is_none_or(|ended| now_ms() < ended.saturating_add(LATE_MS));
    let (mut log, cursor, pattern) =
        (filter.log(&visit, &id), body.parse::<Cursor>()?, pattern(fields));
    let part = match (fields.get("part"), fields.get("line"), number(fields, "time")?) {
        (Some("older"), ..) => log.older(cursor).await?,
        (Some("newer"), ..) => log.newer(cursor).await?,
        (Some("matches"), ..) => {
            (log.request.patterns, log.request.matches_plain) =
                (pattern.iter().cloned().collect(), true);
            // Processes without a match are not searched again from their beginning.
            log.request.since_ms = number(fields, "since")?.unwrap_or(0);
            log.newer(cursor).await?
        }
        (None, Some(line), _) => log.around_line(position(line)?).await?,
        (None, _, Some(time_ms)) => log.around_time(time_ms).await?,
        _ => log.end(None).await?,
    };
    // The coordinator says what is wrong with a pattern.
    let sought = pattern.and_then(|pattern| Regex::new(&pattern).ok());
    let Part { from, to, lines, has_newer, target } = part;
    let (has_several, kept) = (ranks(&status) > 1 || status.generation.0 > 1, filter.fields());
    let part = html! {
        .part data-from=(from) data-to=(to) data-older[!from.is_beginning()] data-newer[has_newer] data-live[is_live]
            data-time=[lines.iter().map(|line| line.time_ms).max()] {
            @for (index, line) in lines.iter().enumerate() {
                @let LogLine { generation, rank, sequence, .. } = line;
                @let (name, time) = (format!("{generation}.{rank}.{sequence}"), timestamp(line));
                .line.gap[is_gap(line)].unread[is_unread(line)].target[target == Some(index)] data-line=(name) {
                    a href=(kept.with("line", Some(&name)).at("")) title={ (time) ", line " (sequence) " of " (line.stream) } {
                        (time.get(11..19).unwrap_or_default())
                        @if has_several { " g" (generation) " r" (rank) }
                    }
                    span.text { (ansi::line(&line.text, sought.as_ref().filter(|_| !is_gap(line)))) }
                }
            }
        }
    };
    Ok(Html(part.into_string()))
}

fn timestamp(line: &LogLine) -> String {
    format!("{:.3}", parts::timestamp(line.time_ms))
}

/// The whole log as a file. If reading fails, the connection breaks, so that no browser keeps a part as the whole.
pub(crate) async fn download(visit: Visit, Path(id): Path<String>) -> Result<Response> {
    let log = open(&visit, &id).await?.1.log(&visit, &id);
    let chunks =
        visit.client.read_logs(log.request).await?.ready_chunks(CHUNK_LINES).map(|lines| {
            let mut text = String::new();
            for line in lines {
                let line = line?;
                let mark = if is_gap(&line) {
                    "…"
                } else if line.stream == "stderr" {
                    "!"
                } else {
                    " "
                };
                let _ = writeln!(
                    text,
                    "{} g{} r{}{mark} {}",
                    timestamp(&line),
                    line.generation,
                    line.rank,
                    line.text
                );
            }
            Ok::<_, ClientError>(text)
        });
    let headers = history::artifacts::download_headers(&format!("{id}.log"));
    Ok((AppendHeaders(headers), Body::from_stream(chunks)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_told_from_metrics() {
        let errors = Regex::new(ERRORS).expect("valid");
        for (line, is_error) in [
            ("Traceback (most recent call last):", true),
            ("torch.OutOfMemoryError: CUDA", true),
            ("2026-01-01 ERROR root: no data", true),
            ("[rank1]: error: no such file", true),
            ("thread 'main' panicked at src/main.rs:2:5:", true),
            ("[3] train-error: 0.02 mean_squared_error: 4", false),
            ("epoch 3, validation error: 0.1, 0 errors", false),
        ] {
            assert_eq!(errors.is_match(line), is_error, "{line}");
        }
    }
}
