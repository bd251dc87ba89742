//! Annotates records for display with the reason they are waiting and the title of their
//! experiment, and drops an approval status that nothing waits for.

use std::collections::BTreeMap;

use api::protocol::query::Query;
use client::{ListEntry, WaitReasons};

use crate::context::RequestContext;
use crate::page::Result;

/// The column that [`annotate`] adds.
pub(crate) const EXPERIMENT_TITLE_COLUMN: &str = "experiment title";

/// Returns the reasons that records are waiting. Errors are ignored, so that the page still
/// renders.
pub(crate) async fn wait_reasons(context: &RequestContext) -> WaitReasons {
    context.client.wait_reasons().await.unwrap_or_default()
}

pub(crate) async fn annotate(context: &RequestContext, entries: &mut [ListEntry]) {
    context.client.annotate_wait_reasons(entries).await;
    crate::model_status::drop_irrelevant_approvals(context, entries).await;

    let mut titles = BTreeMap::<String, String>::new();
    for ListEntry { row, .. } in entries {
        // Drop the state prefix, which the `alarm` column already shows.
        let state_prefix =
            row.columns.get("alarm").and_then(|it| it.as_str()).map(|it| format!("{it}: "));
        if let Some(rest) =
            state_prefix.and_then(|state_prefix| row.reason.strip_prefix(&state_prefix))
        {
            row.reason = rest.to_owned();
        }

        let id =
            row.columns.get("experiment").map(coordinator_core::kinds::pipeline::to_plain_string);
        let Some(id) = id else { continue };
        let title = match titles.remove(&id) {
            Some(title) => title,
            None => context.client.experiment(&id).await.map_or_else(|_| id.clone(), |it| it.title),
        };
        row.columns.insert(EXPERIMENT_TITLE_COLUMN.into(), title.as_str().into());
        titles.insert(id, title);
    }
}

/// Returns one page of annotated records and the cursor for the next page.
pub(crate) async fn list_annotated(
    context: &RequestContext,
    query: &Query,
) -> Result<(Vec<ListEntry>, Option<String>)> {
    let (mut entries, next_cursor) = context.client.entries(query).await?;
    annotate(context, &mut entries).await;
    Ok((entries, next_cursor))
}
