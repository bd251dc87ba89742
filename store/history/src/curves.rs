//! Curves: the points of one metric and rank, joined across all generations (restarts) of a
//! workload.

mod band;
mod build;
mod gaps;
mod packed;
mod selection;
#[cfg(test)]
mod tests;
mod thin;
mod types;

pub use band::{CurveBin, bin_curve, combine_into_band, x_value};
pub use build::{CurveError, CurveSource, send_run};
pub use packed::{CurveMessage, MessageDecoder};
pub use selection::{CurveDetail, CurveSelection, MIN_THINNED_POINTS, display_order, matches_glob};
pub use types::{Curve, CurveGap, CurvePoint, RunCurves};
