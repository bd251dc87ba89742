//! The charts of some runs. A page has only their controls; `charts.js` asks `/curves` for those that are visible.

mod curves;
mod lines;

use coordinator_core::kinds::run::Run;
use maud::{Markup, html};

pub(crate) use self::curves::curves;
use crate::visit::{Fields, Visit};

/// What a page with charts needs.
pub(crate) const ASSETS: [&str; 5] =
    ["uPlot.min.css", "charts.css", "uPlot.iife.min.js", "plot.js", "charts.js"];

/// The charts of one run.
pub(crate) fn of_run(visit: &Visit, run: &Run) -> Markup {
    of_runs(visit, &Fields::default().with("run", Some(&run.id)), html! {})
}

/// `source`: the fields that tell `/curves` the runs and their groups. `more`: further controls.
pub(crate) fn of_runs(visit: &Visit, source: &Fields, more: Markup) -> Markup {
    let field = |name| visit.query.get(name);
    html! {
        section #charts data-keep {
            .chart-controls {
                h2 { "Metrics" }
                input.grow type="search" name="metric" value=[field("metric")] aria-label="Filter the charts" placeholder="Filter the charts" autocomplete="off";
                (more)
                label {
                    "X axis"
                    select name="x" { option value="" { "step" } option selected[field("x").is_some()] { "time" } }
                }
                label {
                    "Smoothing"
                    input type="range" name="smooth" min="0" max="0.99" step="0.01" value=(field("smooth").unwrap_or("0"));
                    span.amount aria-hidden="true" {}
                }
                label { input type="checkbox" name="log" checked[field("log").is_some()]; "Logarithmic" }
            }
            .charts data-source=(source.at("/curves")) {}
        }
    }
}
