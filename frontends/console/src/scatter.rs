//! The axes and grid of a scatter plot. The styles are in `tuning.css`.

use history::axis::Axis;
use maud::{Html, html};

const TOP_MARGIN: f64 = 10.0;

/// The axes of a scatter plot.
pub(crate) struct ScatterPlot {
    pub(crate) x_axis: Axis,
    pub(crate) y_axis: Axis,
    /// The length of the y axis.
    pub(crate) height: f64,
}

impl ScatterPlot {
    pub(crate) const LEFT: f64 = 64.0;
    pub(crate) const RIGHT: f64 = 630.0;

    fn x(position: f64) -> f64 {
        (Self::LEFT + (Self::RIGHT - Self::LEFT) * position).round()
    }

    fn y(&self, position: f64) -> f64 {
        (TOP_MARGIN + self.height * (1.0 - position)).round()
    }

    /// Converts a data point to SVG coordinates.
    pub(crate) fn to_coordinates(&self, x_value: f64, y_value: f64) -> (f64, f64) {
        let x_position = self.x_axis.position(x_value);
        let y_position = self.y_axis.position(y_value);
        (Self::x(x_position.unwrap_or(0.0)), self.y(y_position.unwrap_or(0.0)))
    }

    /// Draws the axes around `marks`. `description` is for screen readers.
    pub(crate) fn draw(&self, description: &str, x_label: &str, marks: Html) -> Html {
        let x = Self::x;
        let y = |position| self.y(position);
        let bottom = self.y(0.0);
        html! {
            svg.results viewBox={ "0 0 640 " (bottom + 38.0) } role="img" aria-label=(description) {
                @for (position, label) in self.y_axis.ticks(5) {
                    line x1=(Self::LEFT) x2=(Self::RIGHT) y1=(y(position)) y2=(y(position)) {}
                    text x=(Self::LEFT - 8.0) y=(y(position) + 4.0) text-anchor="end" { (label) }
                }
                @for (position, label) in self.x_axis.ticks(8) { text x=(x(position)) y=(bottom + 18.0) text-anchor="middle" { (label) } }
                text x=(x(0.5)) y=(bottom + 35.0) text-anchor="middle" { (x_label) }
                (marks)
            }
        }
    }
}
