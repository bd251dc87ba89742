//! The data capture section of the endpoint page: how many requests were written or lost.

use coordinator_core::kinds::endpoint::EndpointRecord;
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::Result;
use crate::parts::{self, card};

pub(super) async fn section(context: &RequestContext, endpoint: &EndpointRecord) -> Result<Html> {
    let variants = endpoint.status.routed_variants().iter().chain(&endpoint.status.shadow);
    let captures = Vec::from_iter(variants.filter_map(|it| it.spec.serving.capture.as_ref()));
    if captures.is_empty() {
        return Ok(html! {});
    }

    let minutes = super::window_minutes(context);
    let since_ms = api::now_ms().saturating_sub(minutes * 60_000);
    let run = super::read_curves(context, &endpoint.id, vec!["capture:*".into()], since_ms).await?;
    let [captured, written, lost] = ["taken", "written", "lost"].map(|name| {
        let curves =
            run.curves.iter().filter(|it| it.metric.strip_prefix("capture:") == Some(name));
        curves.flat_map(|curve| &curve.points).map(|point| point.value).sum::<f64>() as u64
    });

    let window_label = format!("requests in the last {}", parts::format_duration(minutes * 60_000));
    let destinations = captures
        .iter()
        .map(|it| (format!("{} % of the requests go to", it.percent), it.destination()));
    let content = html! {
        @if lost > 0 { p.notice.warning { "Captured requests were lost: they were too large, or could not be written. The log of the replicas shows any store errors." } }
        .figures {
            (parts::stat_tile("Written", written, &window_label))
            (parts::stat_tile("Lost", lost, "too large, or buffer full during a store failure"))
            (parts::stat_tile("Not written yet", captured.saturating_sub(written + lost), "or lost when a replica was killed"))
        }
        (parts::definition_list(destinations))
    };
    Ok(card("Data capture", content))
}
