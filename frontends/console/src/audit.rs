//! The page of the audit log. The leader shows it only to administrators.

use api::audit::{Entry, Outcome, Search};
use maud::html;

use crate::page::{Page, Problem, Result};
use crate::parts;
use crate::visit::Visit;

/// Entries on a page.
const ENTRIES: usize = 100;
const HEADER: [&str; 9] =
    ["Entry", "When", "Who", "Project", "From", "Action", "Target", "Outcome", "Detail"];

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let query = &visit.query;
    let (text, user) = (query.get("text"), query.get("user"));
    let outcome = query.get("outcome").map(|name| {
        Outcome::named(name)
            .ok_or_else(|| Problem::invalid("the outcome is `changed` or `refused`"))
    });
    let outcome = outcome.transpose()?;
    let before = query.get("before").map(str::parse).transpose();
    let search = Search {
        text: text.unwrap_or_default().to_owned(),
        user: user.unwrap_or_default().to_owned(),
        outcome,
        before: before.map_err(|_| Problem::invalid("`before` is the number of an entry"))?,
        limit: ENTRIES + 1,
        ..Search::default()
    };
    let found = visit.client.audit(Some(search)).await?;
    let older = found.entries.get(ENTRIES).map(|next| (next.number + 1).to_string());
    let rows = html! {
        @for Entry { number, event } in found.entries.iter().take(ENTRIES) {
            tr {
                th scope="row" { (number) }
                td { (parts::ago(event.time_ms)) }
                @let who = event.who.shown();
                @let (user, proof) = who.split_at(who.rfind(" (").unwrap_or(who.len()));
                td { (parts::clipped(user, 30)) br; small.muted { (parts::clipped(proof, 30)) } }
                td { (event.who.project) }
                td { (event.who.front) br; small.muted { (event.who.address) } }
                td { (parts::clipped(&event.action, 24)) }
                td { (parts::clipped(&event.target, 32)) }
                td { span.state.failed[event.outcome == Outcome::Refused] { (event.outcome.name()) } }
                td.prose { (parts::clipped(&event.note(), 120)) }
            }
        }
    };
    let body = html! {
        form.row role="search" {
            input.grow type="search" name="text" aria-label="Text" value=[text] placeholder="Text in any field";
            input type="search" name="user" aria-label="User" value=[user] placeholder="User, key or job";
            select name="outcome" aria-label="Outcome" {
                option value="" { "Changes and refusals" }
                @for (value, name) in [(Outcome::Changed, "Changes"), (Outcome::Refused, "Refusals")] {
                    option value=(value.name()) selected[outcome == Some(value)] { (name) }
                }
            }
            button { "Search" }
        }
        @for problem in found.problems.iter().take(5) { (parts::mistake(&format!("The log is damaged: {problem}"))) }
        @if found.entries.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Entries", HEADER, rows)) } }
        @if let Some(before) = &older { p { a.button href=(query.with("before", Some(before)).at("/audit")) { "Older" } } }
    };
    let mut command = vec!["audit".to_owned()];
    command.extend(user.map(|user| format!("--user={user}")));
    command.extend(outcome.map(|outcome| format!("--outcome={}", outcome.name())));
    command.extend(text.into_iter().flat_map(|text| ["--".to_owned(), text.to_owned()]));
    Ok(Page::new("Audit log", body).placed("/audit", command))
}
