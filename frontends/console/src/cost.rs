//! The cost page: spending per project, budgets and idle resources.

use api::spending::{BudgetLine, IdleResource, SpendingLine, SpendingQuery, format_optional_money};
use maud::html;

use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card, record_path, stat_tile};

const MAX_ROWS: usize = 500;

/// Capitalizes a CLI table heading for display in the console.
fn capitalize(name: &str) -> String {
    name.chars().take(1).flat_map(char::to_uppercase).chain(name.chars().skip(1)).collect()
}

pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let query_value = |name| context.query.get(name).map(|text| text.trim().to_owned());
    let group_by = query_value("by").unwrap_or_else(|| "project".into());
    let group_by = group_by.split(',').map(|it| it.trim().to_owned()).collect();
    let request = SpendingQuery {
        from: query_value("from"),
        to: query_value("to"),
        group_by,
        idle_threshold: None,
    };
    let report = context.client.cost_report(request).await?;

    let total = &report.total;
    let group_by = report.group_by.join(",");
    let cost_rows = html! {
        @for line in report.lines.iter().take(MAX_ROWS) {
            tr {
                @for name in &line.group { th scope="row" { @if name.is_empty() { "-" } @else { (name) } } }
                @for cell in line.cells() { td { (cell) } }
            }
        }
    };
    let budget_rows = html! {
        @for budget in &report.budgets { tr { @for cell in budget.cells() { td { (cell) } } } }
    };
    let idle_rows = html! {
        @for resource in &report.idle_resources {
            tr {
                th scope="row" { a href=(record_path(&resource.kind, resource.name.as_str())) { (resource.name) } }
                @for cell in resource.cells().iter().skip(1) { td { (cell) } }
            }
        }
    };

    let header =
        report.group_by.iter().map(String::as_str).chain(SpendingLine::HEADER).map(capitalize);
    let cost_table = html! {
        @if report.lines.is_empty() { p.muted { "Nothing has run in this period." } }
        @else { (parts::table("Spent", header, cost_rows)) }
        @if report.lines.len() > MAX_ROWS {
            p.muted { (parts::render_message(&format!("`cluster cost` lists all {}.", report.lines.len()))) }
        }
        @if let Some(text) = total.unpriced_warning() { p.muted { (parts::render_message(&text)) } }
    };

    let [_, _, slot_hours, spot_hours, gpu_hours] = total.cells();
    let body = html! {
        @for text in report.budgets.iter().filter_map(|it| it.status.warning.as_ref()) {
            p.notice.warning { (parts::render_message(text)) }
        }
        form.row {
            label { "From " input type="date" name="from" value=(report.from); }
            label { "To " input type="date" name="to" value=(report.to); }
            label { "By project, user, kind, day, month or tag:KEY " input name="by" value=(group_by); }
            button { "Show" }
        }
        .figures {
            (stat_tile("Paid", format_optional_money(total.cost), "days are in UTC"))
            (stat_tile("Saved", format_optional_money(total.spot_savings), "by spot hosts"))
            (stat_tile("Slot-hours", slot_hours, &format!("{spot_hours} on spot hosts")))
            (stat_tile("GPU-hours", gpu_hours, ""))
        }
        (card("Spent", cost_table))
        @if !report.budgets.is_empty() { (card("Budgets", parts::table("Budgets", BudgetLine::HEADER.map(capitalize), budget_rows))) }
        @if !report.idle_resources.is_empty() { (card("Idle", parts::table("Idle", IdleResource::HEADER.map(capitalize), idle_rows))) }
    };

    let command = [
        "cost",
        "--by",
        group_by.as_str(),
        "--from",
        report.from.as_str(),
        "--to",
        report.to.as_str(),
    ];
    // "/" is the navigation section to highlight, and `command` is the equivalent CLI command.
    Ok(Page::new("Cost", body).with_section_and_command("/", command))
}
