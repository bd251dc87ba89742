//! Records as people read them: with the reason why they wait, and with the titles of their experiments.

use std::collections::BTreeMap;

use api::protocol::query::Query;
use client::{Entry, Waits};

use crate::page::Result;
use crate::visit::Visit;

/// The column that [`complete`] adds.
pub(crate) const EXPERIMENT_TITLE: &str = "experiment title";

/// Why records wait. A page is still shown if the queue cannot be read.
pub(crate) async fn waits(visit: &Visit) -> Waits {
    visit.client.waits().await.unwrap_or_default()
}

pub(crate) async fn complete(visit: &Visit, entries: &mut [Entry]) {
    visit.client.explain(entries).await;
    let mut titles = BTreeMap::<String, String>::new();
    for Entry { row, .. } in entries {
        // The column `alarm` says this in plain words.
        let state = row.columns.get("alarm").and_then(|it| it.as_str()).map(|it| format!("{it}: "));
        if let Some(rest) = state.and_then(|state| row.reason.strip_prefix(&state)) {
            row.reason = rest.to_owned();
        }
        let id = row.columns.get("experiment").map(coordinator_core::kinds::pipeline::text);
        let Some(id) = id else { continue };
        let title = match titles.remove(&id) {
            Some(title) => title,
            None => visit.client.experiment(&id).await.map_or_else(|_| id.clone(), |it| it.title),
        };
        row.columns.insert(EXPERIMENT_TITLE.into(), title.as_str().into());
        titles.insert(id, title);
    }
}

/// One page of a list, and the cursor of the next one.
pub(crate) async fn entries(visit: &Visit, query: &Query) -> Result<(Vec<Entry>, Option<String>)> {
    let (mut entries, next) = visit.client.entries(query).await?;
    complete(visit, &mut entries).await;
    Ok((entries, next))
}
