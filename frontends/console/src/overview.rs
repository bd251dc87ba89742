//! The console's home page: running, queued and failed runs, the workers, and recent cost.

use api::display::{self, truncate};
use api::protocol::query::{Condition, Operator, Query, QueryProjection};
use api::records::{KIND_ENDPOINT, KIND_JOB, Phase, WorkerState, WorkerView};
use api::spec::command::KIND_COMMAND;
use api::tracking::{KIND_RUN, RUN_KINDS};
use api::{format_count, now_ms};
use client::WaitReasons;
use coordinator_core::kinds::endpoint::EndpointRecord;
use coordinator_core::kinds::run::Run;
use maud::{Html, html};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, Result};
use crate::parts::{self, card, format_duration, is_blank, record_path, stat_tile};
use crate::runs::HiddenRuns;
use crate::{annotations, records};

/// Limits per group of runs.
const MAX_SHOWN_RUNS: usize = 8;
const MAX_COUNTED_RUNS: u32 = 100;
/// The maximum number of workers listed. Workers with a problem come first.
const MAX_SHOWN_WORKERS: usize = 200;
const MAX_IDS_PER_FILTER: usize = 100;
const DAY_MS: u64 = 86_400_000;

/// The most recently created or finished runs that match a filter.
struct RunGroup {
    runs: Vec<Run>,
    has_more: bool,
}

impl RunGroup {
    async fn read(
        context: &RequestContext,
        kinds: &[&str],
        order: &str,
        limit: u32,
        filter: Vec<Condition>,
    ) -> Result<Self> {
        let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
        let order = Some(order.to_owned());
        let limit = Some(limit);
        let query = Query { kinds, filter, order, descending: true, limit, ..Query::default() };
        let (mut runs, next) = context.client.runs(&query).await?;

        if runs.iter().any(|run| run.phase == Phase::Queued) {
            let wait_reasons = annotations::wait_reasons(context).await;
            for run in &mut runs {
                run.reason = wait_reasons.display_reason(run.kind, &run.id, &run.reason);
            }
        }

        Ok(Self { runs, has_more: next.is_some() })
    }

    fn format_count(&self) -> String {
        format!("{}{}", self.runs.len(), if self.has_more { "+" } else { "" })
    }

    /// Renders the group as a card. `filter` selects the whole group on the runs page, for the
    /// "Show all" link.
    fn render_card(&self, title: &str, filter: Option<&str>) -> Html {
        // The id lets a live update keep this card when another card appears above it.
        let id = title.split(' ').next().unwrap_or_default().to_lowercase();
        let time_header =
            if self.runs.iter().any(|run| run.ended_ms.is_some()) { "Ended" } else { "Created" };

        let rows = html! {
            @for run in self.runs.iter().take(MAX_SHOWN_RUNS) {
                tr id={ (id) "-" (run.id) } {
                    th scope="row" { a href=(record_path(run.kind, &run.id)) { (truncate(&run.name, 60)) } }
                    td { (parts::state_badge(run.phase)) }
                    td { (run.user) }
                    td { (parts::time_ago(run.ended_ms.unwrap_or(run.created_ms))) }
                    td.prose { (parts::render_message(&truncate(&run.reason, 300))) }
                }
            }
        };
        let show_all_link = html! {
            @if self.has_more || self.runs.len() > MAX_SHOWN_RUNS {
                p { a href=(FormFields::default().with("filter", filter).to_url("/runs")) { "Show all" } }
            }
        };

        let table = parts::table(title, ["Name", "State", "User", time_header, "Why"], rows);
        html! { @if !self.runs.is_empty() { section.card id=(id) { h2 { (title) } .aligned.stacked { (table) } (show_all_link) } } }
    }
}

pub(crate) async fn show_overview(context: RequestContext) -> Result<Page> {
    let state_in = |states: Value| Condition::new("state", Operator::In, states);
    let is_recent = || Condition::new("ended", Operator::Greater, now_ms() - DAY_MS);
    let not_discarded = || Condition::new("discarded", Operator::Equal, Value::Null);
    // Exclude discarded runs (deleted through MLflow) only if they run outside the cluster. A
    // discarded workload still occupies worker slots and costs money.
    let not_discarded_external_run =
        || Condition { kind: Some(KIND_RUN.into()), ..not_discarded() };

    let hidden_runs = HiddenRuns::read(&context, &FormFields::default()).await?;
    // The lists normally hide monitor checks and tuning trials. The queued and failed lists do show
    // checks, which need attention. They still hide trials, which their tuning job's row covers.
    let exclude_trials = hidden_runs.exclude_trials();
    let exclude_hidden = hidden_runs.conditions();
    let read_group = |order, limit, filter: Vec<Condition>, extra_conditions: &[Condition]| {
        RunGroup::read(&context, &RUN_KINDS, order, limit, [&filter[..], extra_conditions].concat())
    };

    let is_active = Condition::new("ended", Operator::Equal, Value::Null);
    let mut tuning_jobs = records::render_tuning_jobs(&context, Some(is_active)).await?;
    if is_blank(&tuning_jobs) {
        tuning_jobs = records::render_tuning_jobs(&context, Some(is_recent())).await?;
    }

    let queue = context.client.queue().await?.waiting;
    let wait_reasons = annotations::wait_reasons(&context).await;
    let running_filter =
        || vec![state_in(json!(["starting", "running", "stopping"])), not_discarded_external_run()];
    let failed_filter = || vec![state_in(json!(["failed"])), is_recent(), not_discarded()];
    // The totals include the runs that the lists hide.
    let (all_running, all_failed) = tokio::try_join!(
        read_group("created", MAX_COUNTED_RUNS, running_filter(), &[]),
        read_group("ended", MAX_COUNTED_RUNS, failed_filter(), &[]),
    )?;
    let (
        running_runs,
        queued_runs,
        failed_runs,
        finished_runs,
        billed_runs,
        (endpoint_count, unhealthy_endpoints),
        workers,
    ) = tokio::try_join!(
        read_group("created", MAX_COUNTED_RUNS, running_filter(), &exclude_hidden),
        read_group(
            "created",
            MAX_COUNTED_RUNS,
            vec![state_in(json!(["queued"])), not_discarded_external_run()],
            &exclude_trials
        ),
        read_group("ended", MAX_COUNTED_RUNS, failed_filter(), &exclude_trials),
        read_group(
            "ended",
            5,
            vec![state_in(json!(["succeeded", "stopped"])), not_discarded()],
            &exclude_hidden
        ),
        RunGroup::read(
            &context,
            &[KIND_JOB, KIND_COMMAND],
            "ended",
            MAX_COUNTED_RUNS,
            vec![is_recent()]
        ),
        read_endpoints(&context, &wait_reasons),
        read_workers(&context),
    )?;

    let has_no_activity = is_blank(&tuning_jobs)
        && [&running_runs, &queued_runs, &failed_runs, &finished_runs]
            .iter()
            .all(|group| group.runs.is_empty());
    let (lost_workers, workers): (Vec<_>, Vec<_>) =
        workers.into_iter().partition(|it| it.state == WorkerState::Lost);
    let (used_slots, slots) = workers
        .iter()
        .fold((0, 0), |(used_slots, total), it| (used_slots + it.used_slots, total + it.slots));
    let prices: Vec<f64> = workers.iter().filter_map(|worker| worker.price.price).collect();
    let price_note = match prices.len() {
        0 => format!("on {}", format_count(workers.len(), "worker")),
        priced_workers => format!(
            "{} per hour for {}",
            display::format_money(prices.iter().sum()),
            format_count(priced_workers, "worker")
        ),
    };

    let body = html! {
        .figures {
            (stat_tile("Running", all_running.format_count(), &format!("and {}", format_count(endpoint_count, "endpoint"))))
            (stat_tile("Waiting", queue.len(), "in the queue"))
            (stat_tile("Failed", all_failed.format_count(), "in the last 24 hours"))
            (stat_tile("Slots in use", format!("{used_slots} of {slots}"), &price_note))
            (render_cost(&billed_runs))
        }
        @if !lost_workers.is_empty() {
            p.notice.warning #lost { (parts::render_message(&format!(
                "{} lost. The workers table shows when. `cluster workers --forget NAME` removes one that will not return.",
                if lost_workers.len() == 1 { "A worker is".to_owned() } else { format!("{} workers are", lost_workers.len()) }
            ))) }
        }
        @for endpoint in unhealthy_endpoints {
            p.notice.warning {
                "Endpoint " a href=(record_path(KIND_ENDPOINT, &endpoint.id)) { (endpoint.id) } ": "
                (parts::render_message(&truncate(&wait_reasons.display_reason(KIND_ENDPOINT, &endpoint.id, endpoint.status.failure.as_ref().unwrap_or(&endpoint.status.reason)), 400)))
            }
        }
        @if has_no_activity {
            @if context.may_create() {
                section.card.empty #begin {
                    h2 { "Train a model on your own table" }
                    p.muted { "Upload a file in CSV, Parquet, JSON or Excel, and choose the column to predict. You get a tested model, an endpoint and a monitor." }
                    a.button.primary href="/data" { "Upload a table" }
                }
            }
            (parts::empty_state(
                "No recent runs",
                "Train an example, run a program of your own, or log from MLflow after `eval \"$(cluster env)\"`.",
                "cluster example digits\ncluster submit digits/job.toml\ncluster run -- python train.py",
            ))
        }
        (running_runs.render_card("Running", Some("state in (starting, running, stopping)")))
        (queued_runs.render_card("Waiting", Some("state = queued")))
        (tuning_jobs)
        (failed_runs.render_card("Failed in the last 24 hours", Some("state = failed")))
        (finished_runs.render_card("Ended", None))
        (card("Workers", render_workers([lost_workers, workers].concat())))
    };

    let actions = html! { a.button href="/queue" { "Queue" } a.button href="/cost" { "Cost" }
        @if context.may_create() { a.button.primary href="/new/job" { "New job" } }
    };
    Ok(Page { is_live: true, actions, ..Page::new("Overview", body) }
        .with_section_and_command("/", ["jobs"]))
}

/// Returns the endpoint count and the endpoints that need attention. Reading every full record
/// would dominate the page's load time.
async fn read_endpoints(
    context: &RequestContext,
    wait_reasons: &WaitReasons,
) -> Result<(usize, Vec<EndpointRecord>)> {
    let kinds = vec![KIND_ENDPOINT.into()];
    let no_fields = QueryProjection::Fields(Vec::new());
    let all_endpoints = context.client.query_all::<IgnoredAny>(Query {
        kinds,
        projection: no_fields,
        ..Query::default()
    });

    let waiting_ids = Vec::from_iter(wait_reasons.ids(KIND_ENDPOINT));
    let failure_filters = [
        Condition::new("state", Operator::Equal, "failed"),
        Condition::new("failure", Operator::NotEqual, Value::Null),
    ];
    let waiting_filters =
        waiting_ids.chunks(MAX_IDS_PER_FILTER).map(|ids| Condition::new("id", Operator::In, ids));

    let mut unhealthy_endpoints = Vec::<EndpointRecord>::new();
    for condition in Vec::from_iter(waiting_filters.chain(failure_filters)) {
        unhealthy_endpoints.extend(context.client.records(KIND_ENDPOINT, vec![condition]).await?);
    }

    unhealthy_endpoints.sort_by(|left, right| left.id.cmp(&right.id));
    unhealthy_endpoints.dedup_by(|left, right| left.id == right.id);
    Ok((all_endpoints.await?.len(), unhealthy_endpoints))
}

/// Returns the workers, including lost ones. Workers that left the cluster need no attention and
/// are omitted.
async fn read_workers(context: &RequestContext) -> Result<Vec<WorkerView>> {
    let mut workers = context.client.all_workers().await?;
    workers.retain(|worker| worker.state != WorkerState::Left);
    Ok(workers)
}

/// Renders the cost of recently finished workloads. If no worker has a price, shows the running
/// time summed over all ranks instead.
fn render_cost(group: &RunGroup) -> Html {
    let costs = group.runs.iter().filter_map(|run| Some(run.workload.as_ref()?.1.cost.total()));
    let (amount, priced_ms, rank_ms) =
        costs.fold((0.0, 0, 0), |(amount, priced_sum, rank_sum), run_cost| {
            (amount + run_cost.paid, priced_sum + run_cost.priced_ms, rank_sum + run_cost.rank_ms)
        });

    let note = match group.has_more {
        true => format!("the last {} that ended", format_count(group.runs.len(), "run")),
        false => format!("{} that ended in 24 hours", format_count(group.runs.len(), "run")),
    };

    match rank_ms - priced_ms.min(rank_ms) {
        _ if priced_ms == 0 => stat_tile("Compute time", format_duration(rank_ms), &note),
        0 => stat_tile("Cost", display::format_money(amount), &note),
        unpriced_ms => stat_tile(
            "Cost",
            display::format_money(amount),
            &format!("{note}; {} of compute time has no price", format_duration(unpriced_ms)),
        ),
    }
}

fn render_workers(mut workers: Vec<WorkerView>) -> Html {
    if workers.is_empty() {
        return html! { p.muted { (parts::render_message("No worker is connected. `cluster invite` prints how to add one.")) } };
    }

    workers.sort_by_key(|worker| worker.state == WorkerState::Attached);
    let dash_if_zero = |value: u64, text: String| if value == 0 { "-".to_owned() } else { text };
    let rows = html! {
        @for worker in workers.iter().take(MAX_SHOWN_WORKERS) {
            @let (resources, class) = (&worker.resources, match worker.state {
                WorkerState::Attached => "succeeded",
                WorkerState::Away | WorkerState::Lost | WorkerState::Unhealthy => "failed",
                _ => "queued",
            });
            tr id={ "worker-" (worker.name) } {
                th scope="row" { (worker.name) }
                td { (worker.host) @for (key, value) in &resources.labels { " " code { (key) "=" (value) } } }
                td { span class={ "state " (class) } { (worker.state) } " " (parts::render_message(&worker.reason))
                    @if let Some(last_seen_ms) = worker.last_seen_ms.filter(|_| !worker.is_connected) { div.muted { "Last seen " (parts::time_ago(last_seen_ms)) } }
                }
                td { progress max=(worker.slots) value=(worker.used_slots) aria-label="Slots in use" {} " " (worker.used_slots) " of " (worker.slots) }
                td { (dash_if_zero(resources.cpus.into(), resources.cpus.to_string())) }
                td { (dash_if_zero(resources.memory.0, display::format_bytes(resources.memory.0))) }
                td {
                    @for identical_gpus in resources.gpus.chunk_by(|a, b| (&a.kind, a.memory) == (&b.kind, b.memory)) {
                        @let gpu = &identical_gpus[0];
                        div {
                            (identical_gpus.len()) " × " (if gpu.kind.is_empty() { "GPU" } else { &gpu.kind })
                            @if gpu.memory.0 > 0 { ", " (display::format_bytes(gpu.memory.0)) }
                        }
                    }
                    @if resources.gpus.is_empty() { span.muted { "none" } }
                }
                td { (worker.price.market) @if let Some(price) = worker.price.price { ", " (display::format_money(price)) " per hour" } }
            }
        }
    };

    html! {
        (parts::table("Workers", ["Name", "Host", "State", "Slots", "Cores", "Memory", "GPUs", "Market"], rows))
        @if workers.len() > MAX_SHOWN_WORKERS { p.muted { (parts::render_message(&format!("`cluster workers --all` lists all {}.", workers.len()))) } }
    }
}
