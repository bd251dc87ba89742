//! The audit log page. The leader returns its entries only to administrators.

use api::audit::{AuditEntry, AuditFilter, AuditOutcome};
use maud::html;

use crate::context::RequestContext;
use crate::page::{Page, PageError, Result};
use crate::parts;

const ENTRIES_PER_PAGE: usize = 100;
const COLUMN_TITLES: [&str; 9] =
    ["Entry", "When", "Who", "Project", "From", "Action", "Target", "Outcome", "Detail"];

pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let query = &context.query;
    let text = query.get("text");
    let user = query.get("user");
    let outcome = query.get("outcome").map(|name| {
        AuditOutcome::from_name(name)
            .ok_or_else(|| PageError::invalid("the outcome must be `changed` or `refused`"))
    });
    let outcome = outcome.transpose()?;
    let before = query.get("before").map(str::parse).transpose();

    let filter = AuditFilter {
        text: text.unwrap_or_default().to_owned(),
        user: user.unwrap_or_default().to_owned(),
        outcome,
        before: before.map_err(|_| PageError::invalid("`before` must be an entry number"))?,
        limit: ENTRIES_PER_PAGE + 1,
        ..AuditFilter::default()
    };

    let results = context.client.audit(Some(filter)).await?;
    let next_cursor =
        results.entries.get(ENTRIES_PER_PAGE).map(|next| (next.number + 1).to_string());

    let rows = html! {
        @for AuditEntry { number, event } in results.entries.iter().take(ENTRIES_PER_PAGE) {
            tr {
                th scope="row" { (number) }
                td { (parts::time_ago(event.time_ms)) }
                @let actor = event.actor.display_name();
                @let (user, credential) = actor.split_at(actor.rfind(" (").unwrap_or(actor.len()));
                td { (parts::render_truncated(user, 30)) br; small.muted { (parts::render_truncated(credential, 30)) } }
                td { (event.actor.project) }
                td { (event.actor.frontend) br; small.muted { (event.actor.address) } }
                td { (parts::render_truncated(&event.action, 24)) }
                td { (parts::render_truncated(&event.target, 32)) }
                td { span.state.failed[event.outcome == AuditOutcome::Refused] { (event.outcome.name()) } }
                td.prose { (parts::render_truncated(&event.detail_with_count(), 120)) }
            }
        }
    };

    let body = html! {
        form.row role="search" {
            input.grow type="search" name="text" aria-label="Text" value=[text] placeholder="Text in any field";
            input type="search" name="user" aria-label="User" value=[user] placeholder="User, key or job";
            select name="outcome" aria-label="Outcome" {
                option value="" { "Changes and refusals" }
                @for (value, name) in [(AuditOutcome::Changed, "Changes"), (AuditOutcome::Refused, "Refusals")] {
                    option value=(value.name()) selected[outcome == Some(value)] { (name) }
                }
            }
            button { "Search" }
        }
        @for problem in results.problems.iter().take(5) { (parts::error_notice(&format!("The log is damaged: {problem}"))) }
        @if results.entries.is_empty() { p.muted { "Nothing matches." } }
        @else { section.card.flush { (parts::table("Entries", COLUMN_TITLES, rows)) } }
        @if let Some(before) = &next_cursor { p { a.button href=(query.with("before", Some(before)).to_url("/audit")) { "Older" } } }
    };

    let mut command = vec!["audit".to_owned()];
    command.extend(user.map(|user| format!("--user={user}")));
    command.extend(outcome.map(|outcome| format!("--outcome={}", outcome.name())));
    command.extend(text.into_iter().flat_map(|text| ["--".to_owned(), text.to_owned()]));
    Ok(Page::new("Audit log", body).with_section_and_command("/audit", command))
}
