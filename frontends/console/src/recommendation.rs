//! The page for a deployment recommendation: a chart of latency against cost, and the load test
//! results.

use client::ListEntry;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::recommendation::{
    LoadTestResult, Recommendation, RecommendationSpec, RecommendationStatus,
};
use history::axis::{Axis, AxisScale};
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::{Page, Result};
use crate::parts::{self, card};
use crate::scatter::ScatterPlot;

pub(crate) async fn fill_page(
    _: &RequestContext,
    entry: &ListEntry,
    page: &mut Page,
) -> Result<()> {
    let RecordOf::<Recommendation> { spec, status, id, .. } = entry.record()?;
    let rows = html! {
        @for (index, test) in status.tests.iter().enumerate() {
            tr { @for cell in test.cells(status.best == Some(index)) { td { (parts::render_truncated(&cell, 60)) } } }
        }
    };

    page.body = html! {
        @if let Some(best) = status.best.and_then(|best| status.tests.get(best)) {
            p.notice { "The cheapest configuration that meets the targets: " code { "cluster deploy " (spec.model) " " (best.setting.deploy_options()) } }
        }
        (card("p99 latency (ms)", render_chart(&spec, &status)))
        (card("Tests", parts::table("Tests", LoadTestResult::HEADER, rows)))
    };
    page.assets.push("tuning.css");
    page.command = vec!["follow".into(), id];
    Ok(())
}

fn render_chart(spec: &RecommendationSpec, status: &RecommendationStatus) -> Html {
    // Each entry of `costs` is (test index, cost, measurements).
    let (costs, unit) = LoadTestResult::costs(&status.tests);
    if costs.is_empty() {
        return html! { p.muted { "No test has a result." } };
    }

    let latency_limit = spec.p99.map(|latency_limit| latency_limit.0.as_secs_f64() * 1e3);
    let scatter = ScatterPlot {
        x_axis: Axis::new(AxisScale::Linear, costs.iter().map(|it| it.1)).with_padding(),
        y_axis: Axis::new(
            AxisScale::Logarithmic,
            costs.iter().map(|it| it.2.p99_ms).chain(latency_limit),
        )
        .with_padding(),
        height: 200.0,
    };

    let marks = html! {
        @if let Some(latency_limit) = latency_limit { path d={ "M" (ScatterPlot::LEFT) " " (scatter.to_coordinates(0.0, latency_limit).1) "H" (ScatterPlot::RIGHT) } {} }
        @for (index, cost, result) in &costs {
            @let ((x, y), test) = (scatter.to_coordinates(*cost, result.p99_ms), &status.tests[*index]);
            circle.short[!test.meets_targets] cx=(x) cy=(y) r=(if status.best == Some(*index) { 7 } else { 4 }) {
                title { (test.setting) ": " (format!("{:.1} ms", result.p99_ms)) }
            }
        }
    };

    html! {
        (scatter.draw("Latency against cost; the table of tests has the same values", unit, marks))
        p.muted { "Hollow dots miss the targets, and the large dot is recommended." @if latency_limit.is_some() { " The line is the limit." } }
    }
}
