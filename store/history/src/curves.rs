//! Curves: the points of a metric and a rank over all generations, as users see them.

mod band;
mod build;
mod gaps;
mod packed;
mod selection;
#[cfg(test)]
mod tests;
mod thin;
mod types;

pub use band::{Stretch, band, stretches, x_of};
pub use build::{CurveError, Source, send_run};
pub use packed::{Part, Unpacker};
pub use selection::{Detail, Selection, THINNED_MIN, matches, prominence};
pub use types::{Curve, Gap, Point, Run};
