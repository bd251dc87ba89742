//! Metric charts for one or more runs. The page contains only the controls, and `charts.js` fetches
//! the visible charts from `/curves`.

mod curves;
mod lines;

use coordinator_core::kinds::run::Run;
use maud::{Html, html};

pub(crate) use self::curves::get_curves;
use crate::context::{FormFields, RequestContext};

/// The assets that a page with charts needs.
pub(crate) const ASSETS: [&str; 5] =
    ["uPlot.min.css", "charts.css", "uPlot.iife.min.js", "plot.js", "charts.js"];

/// Renders the charts section for one run.
pub(crate) fn for_run(context: &RequestContext, run: &Run) -> Html {
    for_runs(context, &FormFields::default().with("run", Some(&run.id)), html! {})
}

/// Renders the charts section. `source` is the `/curves` query that selects and groups the runs.
pub(crate) fn for_runs(
    context: &RequestContext,
    source: &FormFields,
    extra_controls: Html,
) -> Html {
    let query_value = |name| context.query.get(name);
    html! {
        section #charts data-keep {
            .chart-controls {
                h2 { "Metrics" }
                input.grow type="search" name="metric" value=[query_value("metric")] aria-label="Filter the charts" placeholder="Filter the charts" autocomplete="off";
                (extra_controls)
                label {
                    "X axis"
                    select name="x" { option value="" { "step" } option selected[query_value("x").is_some()] { "time" } }
                }
                label {
                    "Smoothing"
                    input type="range" name="smooth" min="0" max="0.99" step="0.01" value=(query_value("smooth").unwrap_or("0"));
                    span.amount aria-hidden="true" {}
                }
                label { input type="checkbox" name="log" checked[query_value("log").is_some()]; "Logarithmic" }
            }
            .charts data-source=(source.to_url("/curves")) {}
        }
    }
}
