//! What an endpoint captures, and what it has lost.

use coordinator_core::kinds::endpoint::EndpointRecord;
use maud::{Markup, html};

use crate::page::Result;
use crate::parts::{self, card};
use crate::visit::Visit;

pub(super) async fn section(visit: &Visit, endpoint: &EndpointRecord) -> Result<Markup> {
    let variants = endpoint.status.routes().iter().chain(&endpoint.status.shadow);
    let captures = Vec::from_iter(variants.filter_map(|it| it.spec.serving.capture.as_ref()));
    if captures.is_empty() {
        return Ok(html! {});
    }
    let minutes = super::minutes(visit);
    let since_ms = api::now_ms().saturating_sub(minutes * 60_000);
    let run = super::curves(visit, &endpoint.id, vec!["capture:*".into()], since_ms).await?;
    let [taken, written, lost] = ["taken", "written", "lost"].map(|name| {
        let curves =
            run.curves.iter().filter(|it| it.metric.strip_prefix("capture:") == Some(name));
        curves.flat_map(|curve| &curve.points).map(|point| point.value).sum::<f64>() as u64
    });
    let span = format!("requests in the last {}", parts::span(minutes * 60_000));
    let places = captures
        .iter()
        .map(|it| (format!("{} % of the requests go to", it.percent), it.destination()));
    let content = html! {
        @if lost > 0 { p.notice.warning { "Captured requests were lost: they were too large, or could not be written. The log of the replicas names errors of the store." } }
        .figures {
            (parts::figure("Written", written, &span))
            (parts::figure("Lost", lost, "too large, or no room while the store failed"))
            (parts::figure("Not written yet", taken.saturating_sub(written + lost), "or ended with a replica that was killed"))
        }
        (parts::facts(places))
    };
    Ok(card("Data capture", content))
}
