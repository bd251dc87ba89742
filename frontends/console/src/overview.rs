//! The first page: what runs, waits and has failed, the workers, and the cost.

use api::protocol::query::{Condition, Operator, Query, Wanted};
use api::records::{KIND_ENDPOINT, KIND_JOB, Phase, WorkerState, WorkerView};
use api::shown::{self, clip};
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_RUN, RUN_KINDS};
use api::{count, now_ms};
use client::Waits;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::run::Run;
use maud::{Markup, html};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::page::{Page, Result};
use crate::parts::{self, card, figure, path_of, span};
use crate::runs::Folded;
use crate::visit::{Fields, Visit};
use crate::{explained, records};

/// Runs that are shown of each group, and those that are counted.
const SHOWN_MAX: usize = 8;
const COUNTED_MAX: u32 = 100;
/// Workers that are shown. Those with a problem come first.
const WORKERS_MAX: usize = 200;
/// Ids in one filter.
const IDS_MAX: usize = 100;
const DAY_MS: u64 = 86_400_000;

/// The runs that meet some conditions, and were created or have ended last.
struct Group {
    runs: Vec<Run>,
    has_more: bool,
}

impl Group {
    async fn read(
        visit: &Visit,
        kinds: &[&str],
        order: &str,
        limit: u32,
        filter: Vec<Condition>,
    ) -> Result<Self> {
        let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
        let (order, limit) = (Some(order.to_owned()), Some(limit));
        let query = Query { kinds, filter, order, descending: true, limit, ..Query::default() };
        let (mut runs, next) = visit.client.runs(&query).await?;
        if runs.iter().any(|run| run.phase == Phase::Queued) {
            let waits = explained::waits(visit).await;
            for run in &mut runs {
                run.reason = waits.reason(run.kind, &run.id, &run.reason);
            }
        }
        Ok(Self { runs, has_more: next.is_some() })
    }

    fn count(&self) -> String {
        format!("{}{}", self.runs.len(), if self.has_more { "+" } else { "" })
    }

    /// `filter` selects all of them in the table of runs.
    fn card(&self, title: &str, filter: Option<&str>) -> Markup {
        // With its id, a live update leaves a card in its place when another one appears above it.
        let id = title.split(' ').next().unwrap_or_default().to_lowercase();
        let time =
            if self.runs.iter().any(|run| run.ended_ms.is_some()) { "Ended" } else { "Created" };
        let rows = html! {
            @for run in self.runs.iter().take(SHOWN_MAX) {
                tr id={ (id) "-" (run.id) } {
                    th scope="row" { a href=(path_of(run.kind, &run.id)) { (clip(&run.name, 60)) } }
                    td { (parts::state(run.phase)) }
                    td { (run.user) }
                    td { (parts::ago(run.ended_ms.unwrap_or(run.created_ms))) }
                    td.prose { (parts::sentence(&clip(&run.reason, 300))) }
                }
            }
        };
        let all = html! {
            @if self.has_more || self.runs.len() > SHOWN_MAX {
                p { a href=(Fields::default().with("filter", filter).at("/runs")) { "Show all" } }
            }
        };
        let table = parts::table(title, ["Name", "State", "User", time, "Why"], rows);
        html! { @if !self.runs.is_empty() { section.card id=(id) { h2 { (title) } .aligned.stacked { (table) } (all) } } }
    }
}

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let is = |states: Value| Condition::new("state", Operator::In, states);
    let is_recent = || Condition::new("ended", Operator::Greater, now_ms() - DAY_MS);
    let is_kept = || Condition::new("discarded", Operator::Equal, Value::Null);
    // A workload that was deleted with MLflow still takes slots and costs money.
    let counts = || Condition { kind: Some(KIND_RUN.into()), ..is_kept() };
    let folded = Folded::read(&visit, &Fields::default()).await?;
    // A check that waits or fails needs attention. The row of a search says the same of its trials.
    let (no_trial, plain) = (folded.no_trial(), folded.conditions());
    let read = |order, limit, filter: Vec<Condition>, also: &[Condition]| {
        Group::read(&visit, &RUN_KINDS, order, limit, [&filter[..], also].concat())
    };
    let going = Condition::new("ended", Operator::Equal, Value::Null);
    let mut searches = records::searches(&visit, Some(going)).await?;
    if searches.0.is_empty() {
        searches = records::searches(&visit, Some(is_recent())).await?;
    }
    let (queue, waits) = (visit.client.queue().await?.waiting, explained::waits(&visit).await);
    let runs = || vec![is(json!(["starting", "running", "stopping"])), counts()];
    let has_failed = || vec![is(json!(["failed"])), is_recent(), is_kept()];
    // The figures also count what the lists fold.
    let (all_running, all_failed) = tokio::try_join!(
        read("created", COUNTED_MAX, runs(), &[]),
        read("ended", COUNTED_MAX, has_failed(), &[]),
    )?;
    let (running, waiting, failed, ended, paid, (endpoints, troubled), workers) = tokio::try_join!(
        read("created", COUNTED_MAX, runs(), &plain),
        read("created", COUNTED_MAX, vec![is(json!(["queued"])), counts()], &no_trial),
        read("ended", COUNTED_MAX, has_failed(), &no_trial),
        read("ended", 5, vec![is(json!(["succeeded", "stopped"])), is_kept()], &plain),
        Group::read(&visit, &[KIND_JOB, KIND_COMMAND], "ended", COUNTED_MAX, vec![is_recent()]),
        endpoints(&visit, &waits),
        all_workers(&visit),
    )?;
    let is_new = searches.0.is_empty()
        && [&running, &waiting, &failed, &ended].iter().all(|group| group.runs.is_empty());
    let (lost, workers): (Vec<_>, Vec<_>) =
        workers.into_iter().partition(|it| it.state == WorkerState::Lost);
    let (used, slots) =
        workers.iter().fold((0, 0), |(used, all), it| (used + it.used, all + it.slots));
    let prices: Vec<f64> = workers.iter().filter_map(|worker| worker.price.price).collect();
    let price = match prices.len() {
        0 => format!("on {}", count(workers.len(), "worker")),
        priced => format!(
            "{} an hour for {}",
            shown::amount(prices.iter().sum()),
            count(priced, "worker")
        ),
    };
    let body = html! {
        .figures {
            (figure("Running", all_running.count(), &format!("and {}", count(endpoints, "endpoint"))))
            (figure("Waiting", queue.len(), "in the queue"))
            (figure("Failed", all_failed.count(), "in the last 24 hours"))
            (figure("Slots in use", format!("{used} of {slots}"), &price))
            (cost(&paid))
        }
        @if !lost.is_empty() {
            p.notice.warning #lost { (parts::sentence(&format!(
                "{} lost. The table of workers says when. `cluster workers --forget NAME` removes one that will not return.",
                if lost.len() == 1 { "A worker is".to_owned() } else { format!("{} workers are", lost.len()) }
            ))) }
        }
        @for endpoint in troubled {
            p.notice.warning {
                "Endpoint " a href=(path_of(KIND_ENDPOINT, &endpoint.id)) { (endpoint.id) } ": "
                (parts::sentence(&clip(&waits.reason(KIND_ENDPOINT, &endpoint.id, endpoint.status.failure.as_ref().unwrap_or(&endpoint.status.reason)), 400)))
            }
        }
        @if is_new {
            @if visit.may_create() {
                section.card.empty #begin {
                    h2 { "Train a model on your own table" }
                    p.muted { "Upload a file in CSV, Parquet, JSON or Excel, and choose the column to predict. You get a tested model, an endpoint and a monitor." }
                    a.button.primary href="/data" { "Upload a table" }
                }
            }
            (parts::empty(
                "Nothing has run lately",
                "Train an example, run a program of your own, or log from MLflow after `eval \"$(cluster env)\"`.",
                "cluster example digits\ncluster submit digits/job.toml\ncluster run -- python train.py",
            ))
        }
        (running.card("Running", Some("state in (starting, running, stopping)")))
        (waiting.card("Waiting", Some("state = queued")))
        (searches)
        (failed.card("Failed in the last 24 hours", Some("state = failed")))
        (ended.card("Ended", None))
        (card("Workers", hosts([lost, workers].concat())))
    };
    let actions = html! { a.button href="/queue" { "Queue" } a.button href="/cost" { "Cost" }
        @if visit.may_create() { a.button.primary href="/new/job" { "New job" } }
    };
    Ok(Page { is_live: true, actions, ..Page::new("Overview", body) }.placed("/", ["jobs"]))
}

/// The number of endpoints, and those that need attention. Reading all of them would take most of the page's time.
async fn endpoints(visit: &Visit, waits: &Waits) -> Result<(usize, Vec<EndpointRecord>)> {
    let (kinds, wanted) = (vec![KIND_ENDPOINT.into()], Wanted::Cells(Vec::new()));
    let all = visit.client.query_all::<IgnoredAny>(Query { kinds, wanted, ..Query::default() });
    let waiting = Vec::from_iter(waits.ids(KIND_ENDPOINT));
    let failed = [
        Condition::new("state", Operator::Equal, "failed"),
        Condition::new("failure", Operator::NotEqual, Value::Null),
    ];
    let waiting = waiting.chunks(IDS_MAX).map(|ids| Condition::new("id", Operator::In, ids));
    let mut troubled = Vec::<EndpointRecord>::new();
    for condition in Vec::from_iter(waiting.chain(failed)) {
        troubled.extend(visit.client.records(KIND_ENDPOINT, vec![condition]).await?);
    }
    troubled.sort_by(|one, other| one.id.cmp(&other.id));
    troubled.dedup_by(|one, other| one.id == other.id);
    Ok((all.await?.len(), troubled))
}

/// The workers, with the lost ones. Those that have left need no attention.
async fn all_workers(visit: &Visit) -> Result<Vec<WorkerView>> {
    let mut workers = match visit.client.all_workers().await {
        // The leader has an earlier release.
        Err(client::ClientError::Invalid(_)) => visit.client.workers().await?,
        found => found?,
    };
    workers.retain(|worker| worker.state != WorkerState::Left);
    Ok(workers)
}

/// The cost of the workloads that have ended lately: money if all their workers have prices, and else time.
fn cost(group: &Group) -> Markup {
    let costs = group.runs.iter().filter_map(|run| Some(run.workload.as_ref()?.1.cost.total()));
    let (paid, priced_ms, rank_ms) = costs.fold((0.0, 0, 0), |(paid, priced, all), it| {
        (paid + it.paid, priced + it.priced_ms, all + it.rank_ms)
    });
    let runs = match group.has_more {
        true => format!("the last {} that ended", count(group.runs.len(), "run")),
        false => format!("{} that ended in 24 hours", count(group.runs.len(), "run")),
    };
    match rank_ms - priced_ms.min(rank_ms) {
        _ if priced_ms == 0 => figure("Cost in time of ranks", span(rank_ms), &runs),
        0 => figure("Cost", shown::amount(paid), &runs),
        unpriced => figure(
            "Cost",
            shown::amount(paid),
            &format!("{runs}; {} of ranks have no price", span(unpriced)),
        ),
    }
}

fn hosts(mut workers: Vec<WorkerView>) -> Markup {
    if workers.is_empty() {
        return html! { p.muted { (parts::sentence("No worker is connected. `cluster invite` prints how to add one.")) } };
    }
    workers.sort_by_key(|worker| worker.state == WorkerState::Attached);
    let known = |value: u64, text: String| if value == 0 { "-".to_owned() } else { text };
    let rows = html! {
        @for worker in workers.iter().take(WORKERS_MAX) {
            @let (resources, class) = (&worker.resources, match worker.state {
                WorkerState::Attached => "succeeded",
                WorkerState::Away | WorkerState::Lost | WorkerState::Unhealthy => "failed",
                _ => "queued",
            });
            tr id={ "worker-" (worker.name) } {
                th scope="row" { (worker.name) }
                td { (worker.host) @for (key, value) in &resources.labels { " " code { (key) "=" (value) } } }
                td { span class={ "state " (class) } { (worker.state) } " " (parts::sentence(&worker.reason))
                    @if let Some(seen) = worker.last_seen_ms.filter(|_| !worker.attached) { div.muted { "Last seen " (parts::ago(seen)) } }
                }
                td { progress max=(worker.slots) value=(worker.used) aria-label="Slots in use" {} " " (worker.used) " of " (worker.slots) }
                td { (known(resources.cpus.into(), resources.cpus.to_string())) }
                td { (known(resources.memory.0, shown::bytes(resources.memory.0))) }
                td {
                    @for same in resources.gpus.chunk_by(|a, b| (&a.kind, a.memory) == (&b.kind, b.memory)) {
                        @let gpu = &same[0];
                        div {
                            (same.len()) " × " (if gpu.kind.is_empty() { "GPU" } else { &gpu.kind })
                            @if gpu.memory.0 > 0 { ", " (shown::bytes(gpu.memory.0)) }
                        }
                    }
                    @if resources.gpus.is_empty() { span.muted { "none" } }
                }
                td { (worker.price.market) @if let Some(price) = worker.price.price { ", " (shown::amount(price)) " an hour" } }
            }
        }
    };
    html! {
        (parts::table("Workers", ["Name", "Host", "State", "Slots", "Cores", "Memory", "GPUs", "Market"], rows))
        @if workers.len() > WORKERS_MAX { p.muted { (parts::sentence(&format!("`cluster workers --all` lists all {}.", workers.len()))) } }
    }
}
