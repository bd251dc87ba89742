//! What the projects have spent, their budgets, and what is idle.

use api::spending::{BudgetLine, Idle, Line, Request, money};
use maud::html;

use crate::page::{Page, Result};
use crate::parts::{self, card, figure, path_of};
use crate::visit::Visit;

/// Lines that are shown.
const SHOWN_MAX: usize = 500;

/// A heading of the command line's tables, as the console writes them.
fn capital(name: &str) -> String {
    name.chars().take(1).flat_map(char::to_uppercase).chain(name.chars().skip(1)).collect()
}

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let given = |name| visit.query.get(name).map(|text| text.trim().to_owned());
    let by = given("by").unwrap_or_else(|| "project".into());
    let by = by.split(',').map(|it| it.trim().to_owned()).collect();
    let request = Request { from: given("from"), to: given("to"), by, idle: None };
    let report = visit.client.cost(request).await?;
    let (total, by) = (&report.total, report.by.join(","));
    let lines = html! {
        @for line in report.lines.iter().take(SHOWN_MAX) {
            tr {
                @for name in &line.group { th scope="row" { @if name.is_empty() { "-" } @else { (name) } } }
                @for cell in line.cells() { td { (cell) } }
            }
        }
    };
    let budgets = html! {
        @for it in &report.budgets { tr { @for cell in it.cells() { td { (cell) } } } }
    };
    let idle = html! {
        @for it in &report.idle {
            tr {
                th scope="row" { a href=(path_of(&it.kind, it.name.as_str())) { (it.name) } }
                @for cell in it.cells().iter().skip(1) { td { (cell) } }
            }
        }
    };
    let header = report.by.iter().map(String::as_str).chain(Line::HEADER).map(capital);
    let sums = html! {
        @if report.lines.is_empty() { p.muted { "Nothing has run in this time." } }
        @else { (parts::table("Spent", header, lines)) }
        @if report.lines.len() > SHOWN_MAX {
            p.muted { (parts::sentence(&format!("`cluster cost` lists all {}.", report.lines.len()))) }
        }
        @if let Some(text) = total.caveat() { p.muted { (parts::sentence(&text)) } }
    };
    let [_, _, slot_hours, spot_hours, gpu_hours] = total.cells();
    let body = html! {
        @for text in report.budgets.iter().filter_map(|it| it.standing.warning.as_ref()) {
            p.notice.warning { (parts::sentence(text)) }
        }
        form.row {
            label { "From " input type="date" name="from" value=(report.from); }
            label { "To " input type="date" name="to" value=(report.to); }
            label { "By project, user, kind, day, month or tag:KEY " input name="by" value=(by); }
            button { "Show" }
        }
        .figures {
            (figure("Paid", money(total.paid), "days are in UTC"))
            (figure("Saved", money(total.saved), "by spot hosts"))
            (figure("Slot-hours", slot_hours, &format!("{spot_hours} on spot hosts")))
            (figure("GPU-hours", gpu_hours, ""))
        }
        (card("Spent", sums))
        @if !report.budgets.is_empty() { (card("Budgets", parts::table("Budgets", BudgetLine::HEADER.map(capital), budgets))) }
        @if !report.idle.is_empty() { (card("Idle", parts::table("Idle", Idle::HEADER.map(capital), idle))) }
    };
    let command =
        ["cost", "--by", by.as_str(), "--from", report.from.as_str(), "--to", report.to.as_str()];
    Ok(Page::new("Cost", body).placed("/", command))
}
