//! The log viewer for a workload. `log.js` fetches the lines in pages, which are rendered here. A
//! *gap* is a placeholder line that stands for missing lines.

mod pages;

use std::fmt::Write as _;

use api::pb::{LogLine, LogsRequest};
use api::records::{InitialRank, JobStatus, KIND_WORKLOAD, ReplicasRecord};
use api::{Name, format_count, now_ms};
use axum::body::Body;
use axum::extract::Path;
use axum::response::{AppendHeaders, IntoResponse, Response};
use client::{ClientError, ListEntry, Optional};
use futures::StreamExt;
use maud::{Html, html};
use regex::Regex;

use self::pages::{LogCursor, LogPage, LogPager, is_gap, is_read_failure, parse_position};
use crate::ansi;
use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, encode_segment};

/// Matches errors from Python, Rust, C++, shells and loggers, but not metrics such as
/// `train-error: 0.1`.
const ERROR_PATTERN: &str = r"(?-u:\b)(Traceback \(most recent call last\)|[A-Za-z]*(Error|Exception)(?-u:\b)|ERROR|FATAL|CRITICAL|panicked at|Segmentation fault|[Oo]ut of memory|command not found)|(^|[\]:] )(error|fatal)(\[\w+\])?: ";
/// Workers may still send lines for this long after a workload finishes.
const LATE_LINES_GRACE_MS: u64 = 10_000;
/// Lines per chunk of a download.
const CHUNK_LINES: usize = 1_024;

/// Selects which processes' logs to show, by rank and by generation (restart number).
#[derive(Clone, Copy, Default)]
struct ProcessFilter {
    rank: Option<u32>,
    generation: Option<u64>,
}

impl ProcessFilter {
    fn from_query(query: &FormFields, status: &JobStatus) -> Result<Self> {
        let rank = numeric_parameter(query, "rank")?;
        let generation = numeric_parameter(query, "generation")?;
        let rank_total = u64::from(rank_count(status));
        let latest_generation = status.generation.0;

        if let Some(rank) = rank.filter(|rank| *rank >= rank_total) {
            return Err(PageError::not_found(format!(
                "there is no rank {rank}: it has had {}",
                format_count(rank_total, "rank")
            )));
        }
        if let Some(requested) =
            generation.filter(|requested| !(1..=latest_generation).contains(requested))
        {
            let generation_count = format_count(latest_generation, "generation");
            return Err(PageError::not_found(format!(
                "there is no generation {requested}: it has had {generation_count}"
            )));
        }

        Ok(Self { rank: rank.map(|rank| rank as u32), generation })
    }

    fn to_query(self) -> FormFields {
        let rank = self.rank.map(|rank| ("rank".to_owned(), rank.to_string()));
        let generation = self.generation.map(|it| ("generation".to_owned(), it.to_string()));
        FormFields(rank.into_iter().chain(generation).collect())
    }

    fn pager<'a>(self, context: &'a RequestContext, id: &str) -> LogPager<'a> {
        let request = LogsRequest {
            job: format!("@{id}"),
            rank: self.rank,
            generation: self.generation.unwrap_or(0),
            end_generation: self.generation.map(|generation| generation + 1),
            by_time: true,
            ..LogsRequest::default()
        };
        LogPager { client: &context.client, request }
    }
}

impl From<InitialRank> for ProcessFilter {
    fn from(process: InitialRank) -> Self {
        Self { rank: Some(process.rank.0), generation: Some(process.generation.0) }
    }
}

fn numeric_parameter(query: &FormFields, name: &str) -> Result<Option<u64>> {
    let invalid_number =
        |text: &str| PageError::invalid(format!("{name} is `{text:.40}`, expected a number"));
    query.get(name).map(|text| text.parse().map_err(|_| invalid_number(text))).transpose()
}

/// Returns the number of ranks with logs. This includes spares (standby processes that replace
/// failed ranks), which are numbered last.
fn rank_count(status: &JobStatus) -> u32 {
    status.peak_ranks.saturating_add(status.peak_spares)
}

/// Returns the regular expression to search for, if any.
fn search_pattern(query: &FormFields) -> Option<String> {
    match query.get("q") {
        _ if query.get("errors").is_some() => Some(ERROR_PATTERN.to_owned()),
        Some(text) if query.get("regex").is_none() => Some(format!("(?i){}", regex::escape(text))),
        text => text.map(str::to_owned),
    }
}

/// Returns the URL of a run's log, for one process or all, positioned at a time or at the end.
pub(crate) fn log_url(id: &str, process: Option<InitialRank>, time_ms: Option<u64>) -> String {
    let query = process.map(ProcessFilter::from).unwrap_or_default().to_query();
    let time = time_ms.map(|time| time.to_string());
    query.with("time", time.as_deref()).to_url(&format!("/runs/{}/logs", encode_segment(id)))
}

/// Renders the last lines of a process's log, for embedding in another page.
pub(crate) async fn excerpt(
    context: &RequestContext,
    id: &str,
    process: InitialRank,
    line_count: usize,
) -> Html {
    match ProcessFilter::from(process).pager(context, id).last_page(Some(line_count)).await {
        Err(error) => {
            html! { p.muted { "Its log cannot be read: " (parts::render_message(&error.message)) } }
        }
        Ok(log_page) if log_page.lines.is_empty() => html! {},
        Ok(log_page) => {
            html! { pre.terminal tabindex="0" { @for line in &log_page.lines { (ansi::render_line(&line.text, None)) "\n" } } }
        }
    }
}

/// Adds the viewer to a page.
pub(crate) fn add_viewer(
    context: &RequestContext,
    id: &str,
    status: &JobStatus,
    page: &mut Page,
) -> Result<()> {
    let query = &context.query;
    let base_url = format!("/logs/{}", encode_segment(id));
    let filter = ProcessFilter::from_query(query, status)?;
    let search_text = query.get("q").filter(|_| query.get("errors").is_none());

    page.body = html! {
        (page.body)
        @if status.generation.0 == 0 {
            section.card.empty #no-log { h2 { "No log yet" } p.muted { "No process has been started." } }
        } @else {
            section.log #log aria-label="Log" {
                form.row role="search" {
                    input.grow type="search" name="q" value=[search_text] aria-label="Search" placeholder="Search the whole log";
                    label { input type="checkbox" name="regex" value="1" checked[query.get("regex").is_some()]; " Regular expression" }
                    select name="rank" aria-label="Rank" {
                        option value="" { "All ranks" }
                        @for rank in 0..rank_count(status) { option value=(rank) selected[filter.rank == Some(rank)] { "Rank " (rank) } }
                    }
                    select name="generation" aria-label="Generation" {
                        option value="" { "All generations" }
                        @for generation in status.adopted_generation.next().0..=status.generation.0 { option value=(generation) selected[filter.generation == Some(generation)] { "Generation " (generation) } }
                    }
                    button { "Search" }
                    button name="errors" value="1" { "First error" }
                }
                .log-frame data-keep data-source=(base_url) {
                    .log-search hidden {
                        .log-bar { span.grow role="status" {} button.quiet type="button" data-more hidden { "More matches" } }
                        .log-matches.terminal tabindex="0" role="group" aria-label="Matches" {}
                    }
                    .log-bar {
                        span.grow.log-status role="status" { "Loading…" }
                        button.quiet type="button" data-jump="newer" { "Beginning" }
                        button.quiet type="button" data-jump="end" { "End" }
                        a href=(filter.to_query().to_url(&format!("{base_url}/download"))) { "Download" }
                    }
                    .log-lines.terminal tabindex="0" role="group" aria-label="Lines" {}
                }
            }
        }
    };

    page.assets.extend(["run.css", "log.js"]);
    let grep = search_text.and(search_pattern(query)).map(|pattern| ("grep".to_owned(), pattern));
    let flags = filter.to_query().0.into_iter().chain(grep);
    let flags = flags.flat_map(|(name, value)| [format!("--{name}"), value]);
    page.command = ["logs".to_owned(), format!("@{id}")].into_iter().chain(flags).collect();
    Ok(())
}

/// Returns the status of a command workload, such as the one that runs a notebook, or `None` if it
/// was deleted.
pub(crate) async fn command_status(
    context: &RequestContext,
    command: &Name,
) -> Result<Option<JobStatus>> {
    let workload =
        context.client.workload(KIND_WORKLOAD, &format!("@{command}")).await.optional()?;
    Ok(workload.map(|it| it.status))
}

/// Fills a replica set's page with its log.
pub(crate) async fn fill_page(
    context: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let replicas: ReplicasRecord = entry.record()?;
    add_viewer(context, replicas.id.as_str(), &replicas.status, page)
}

async fn load_status_and_filter(
    context: &RequestContext,
    id: &str,
) -> Result<(JobStatus, ProcessFilter)> {
    let status = context.client.workload(KIND_WORKLOAD, &format!("@{id}")).await?.status;
    let filter = ProcessFilter::from_query(&context.query, &status)?;
    Ok((status, filter))
}

/// Returns one page of the log. The cursor is sent in the body, because it can be too long for a
/// URL.
pub(crate) async fn get_lines(
    context: RequestContext,
    Path(id): Path<String>,
    body: String,
) -> Result<axum::response::Html<String>> {
    let (status, filter) = load_status_and_filter(&context, &id).await?;
    let query = &context.query;
    let is_live = status
        .ended_ms
        .is_none_or(|ended_ms| now_ms() < ended_ms.saturating_add(LATE_LINES_GRACE_MS));
    let mut pager = filter.pager(&context, &id);
    let cursor = body.parse::<LogCursor>()?;
    let pattern = search_pattern(query);

    let log_page = match (query.get("part"), query.get("line"), numeric_parameter(query, "time")?) {
        (Some("older"), ..) => pager.page_before(cursor).await?,
        (Some("newer"), ..) => pager.page_after(cursor).await?,
        (Some("matches"), ..) => {
            pager.request.patterns = pattern.iter().cloned().collect();
            // Match against the text without its terminal escapes.
            pager.request.matches_plain = true;
            // The cursor advances only in processes that had a match. `since` keeps the logs of the
            // other processes from being rescanned from the start.
            pager.request.since_ms = numeric_parameter(query, "since")?.unwrap_or(0);
            pager.page_after(cursor).await?
        }
        (None, Some(line), _) => pager.around_line(parse_position(line)?).await?,
        (None, _, Some(time_ms)) => pager.around_time(time_ms).await?,
        _ => pager.last_page(None).await?,
    };

    // An invalid pattern is reported by the coordinator, so it can be ignored here.
    let highlight = pattern.and_then(|pattern| Regex::new(&pattern).ok());
    let LogPage { from, to, lines, has_newer, target } = log_page;
    let has_several_processes = rank_count(&status) > 1 || status.generation.0 > 1;
    let filter_query = filter.to_query();
    let markup = html! {
        .part data-from=(from) data-to=(to) data-older[!from.is_at_start()] data-newer[has_newer] data-live[is_live]
            data-time=[lines.iter().map(|line| line.time_ms).max()] {
            @for (index, line) in lines.iter().enumerate() {
                @let LogLine { generation, rank, sequence, .. } = line;
                @let (line_id, time) = (format!("{generation}.{rank}.{sequence}"), timestamp(line));
                .line.gap[is_gap(line)].unread[is_read_failure(line)].target[target == Some(index)] data-line=(line_id) {
                    a href=(filter_query.with("line", Some(&line_id)).to_url("")) title={ (time) ", line " (sequence) " of " (line.stream) } {
                        (time.get(11..19).unwrap_or_default())
                        @if has_several_processes { " g" (generation) " r" (rank) }
                    }
                    span.text { (ansi::render_line(&line.text, highlight.as_ref().filter(|_| !is_gap(line)))) }
                }
            }
        }
    };
    Ok(axum::response::Html(markup.into_string()))
}

fn timestamp(line: &LogLine) -> String {
    format!("{:.3}", parts::timestamp(line.time_ms))
}

/// Downloads the whole log. A read error aborts the connection, so that the browser does not save a
/// partial file as complete.
pub(crate) async fn download(context: RequestContext, Path(id): Path<String>) -> Result<Response> {
    let pager = load_status_and_filter(&context, &id).await?.1.pager(&context, &id);
    let chunks =
        context.client.read_logs(pager.request).await?.ready_chunks(CHUNK_LINES).map(|lines| {
            let mut text = String::new();
            for line in lines {
                let line = line?;
                let marker = if is_gap(&line) {
                    "…"
                } else if line.stream == "stderr" {
                    "!"
                } else {
                    " "
                };
                let _ = writeln!(
                    text,
                    "{} g{} r{}{marker} {}",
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
    fn error_pattern_matches_errors_but_not_metrics() {
        let errors = Regex::new(ERROR_PATTERN).expect("valid");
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
