//! The pictures of a recommendation: latency against cost, and the tests.

use client::Entry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::recommendation::{
    Recommendation, RecommendationSpec, RecommendationStatus, Test,
};
use history::axis::{Axis, Scale};
use maud::{Markup, html};

use crate::page::{Page, Result};
use crate::parts::{self, card};
use crate::scatter::Scatter;
use crate::visit::Visit;

pub(crate) async fn pictures(_: &Visit, entry: &Entry, page: &mut Page) -> Result<()> {
    let RecordOf::<Recommendation> { spec, status, id, .. } = entry.record()?;
    let rows = html! {
        @for (at, test) in status.tests.iter().enumerate() {
            tr { @for cell in test.cells(status.best == Some(at)) { td { (parts::clipped(&cell, 60)) } } }
        }
    };
    page.body = html! {
        @if let Some(best) = status.best.and_then(|best| status.tests.get(best)) {
            p.notice { "The cheapest setting that is good enough: " code { "cluster deploy " (spec.model) " " (best.setting.options()) } }
        }
        (card("99th percentile of the latency, in ms", chart(&spec, &status)))
        (card("Tests", parts::table("Tests", Test::HEADER, rows)))
    };
    page.assets.push("tuning.css");
    page.command = vec!["follow".into(), id];
    Ok(())
}

fn chart(spec: &RecommendationSpec, status: &RecommendationStatus) -> Markup {
    let (costs, unit) = Test::costs(&status.tests);
    if costs.is_empty() {
        return html! { p.muted { "No test has a result." } };
    }
    let limit = spec.p99.map(|limit| limit.0.as_secs_f64() * 1e3);
    let scatter = Scatter {
        across: Axis::new(Scale::Linear, costs.iter().map(|it| it.1)).padded(),
        up: Axis::new(Scale::Logarithmic, costs.iter().map(|it| it.2.p99_ms).chain(limit)).padded(),
        height: 200.0,
    };
    let marks = html! {
        @if let Some(limit) = limit { path d={ "M" (Scatter::LEFT) " " (scatter.place(0.0, limit).1) "H" (Scatter::RIGHT) } {} }
        @for (at, cost, found) in &costs {
            @let ((x, y), test) = (scatter.place(*cost, found.p99_ms), &status.tests[*at]);
            circle.short[!test.is_good] cx=(x) cy=(y) r=(if status.best == Some(*at) { 7 } else { 4 }) {
                title { (test.setting) ": " (format!("{:.1} ms", found.p99_ms)) }
            }
        }
    };
    html! {
        (scatter.draw("Latency against cost; the table of tests has the same values", unit, marks))
        p.muted { "Rings are not good enough, and the large dot is recommended." @if limit.is_some() { " The line is the limit." } }
    }
}
