//! The frame of a chart of dots. Its styles are in `tuning.css`.

use history::axis::Axis;
use maud::{Markup, html};

const TOP: f64 = 10.0;

/// Two axes.
pub(crate) struct Scatter {
    pub(crate) across: Axis,
    pub(crate) up: Axis,
    /// That of the upright axis.
    pub(crate) height: f64,
}

impl Scatter {
    pub(crate) const LEFT: f64 = 64.0;
    pub(crate) const RIGHT: f64 = 630.0;

    fn x(position: f64) -> f64 {
        (Self::LEFT + (Self::RIGHT - Self::LEFT) * position).round()
    }

    fn y(&self, position: f64) -> f64 {
        (TOP + self.height * (1.0 - position)).round()
    }

    /// The coordinates of a pair of values.
    pub(crate) fn place(&self, across: f64, up: f64) -> (f64, f64) {
        let (across, up) = (self.across.position(across), self.up.position(up));
        (Self::x(across.unwrap_or(0.0)), self.y(up.unwrap_or(0.0)))
    }

    /// `description`: for those who cannot see it. `across`: the name of that axis.
    pub(crate) fn draw(&self, description: &str, across: &str, marks: Markup) -> Markup {
        let (x, y, bottom) = (Self::x, |position| self.y(position), self.y(0.0));
        html! {
            svg.results viewBox={ "0 0 640 " (bottom + 38.0) } role="img" aria-label=(description) {
                @for (position, label) in self.up.ticks(5) {
                    line x1=(Self::LEFT) x2=(Self::RIGHT) y1=(y(position)) y2=(y(position)) {}
                    text x=(Self::LEFT - 8.0) y=(y(position) + 4.0) text-anchor="end" { (label) }
                }
                @for (position, label) in self.across.ticks(8) { text x=(x(position)) y=(bottom + 18.0) text-anchor="middle" { (label) } }
                text x=(x(0.5)) y=(bottom + 35.0) text-anchor="middle" { (across) }
                (marks)
            }
        }
    }
}
