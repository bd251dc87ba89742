//! Line charts for the terminal and for image files. Both are drawn from the same [`Chart`].

pub mod image;
mod target;
pub mod terminal;

use history::axis::Axis;
pub use history::axis::AxisScale;
pub use target::PlotTarget;

/// One line of a chart, in data coordinates.
pub struct ChartLine {
    /// The name in the legend.
    pub label: String,
    /// The palette index. The same index gives the same colour in all charts.
    pub colour: usize,
    /// The points, in the order in which they are connected.
    pub points: Vec<Point>,
}

/// A point on a [`ChartLine`].
#[derive(Clone, Copy)]
pub struct Point {
    /// The x value, which must be finite.
    pub x: f64,
    /// The y value, which may be NaN or infinite.
    pub y: f64,
    /// Whether points may be missing after this one.
    pub precedes_gap: bool,
}

/// A symbol above a chart for something that cannot be plotted, in increasing order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Marker {
    Gap,
    /// A value of 0 or less on a logarithmic axis.
    NotPositive,
    NegativeInfinity,
    Infinity,
    Nan,
}

impl Marker {
    fn symbol(self) -> char {
        match self {
            Self::Gap => '?',
            Self::NotPositive => 'o',
            Self::NegativeInfinity => 'v',
            Self::Infinity => '^',
            Self::Nan => '×',
        }
    }

    fn description(self) -> &'static str {
        match self {
            Self::Gap => "points may be missing",
            Self::NotPositive => "0 or less",
            Self::NegativeInfinity => "-inf",
            Self::Infinity => "inf",
            Self::Nan => "NaN",
        }
    }
}

/// A line whose coordinates are normalized to the range 0 to 1.
struct Trace {
    label: String,
    colour: usize,
    /// The runs of connected points. Each has at least one point.
    strokes: Vec<Vec<(f64, f64)>>,
    /// Each marker with its x position.
    markers: Vec<(f64, Marker)>,
}

/// A set of lines with their axes, ready to draw.
pub struct Chart {
    title: String,
    x_label: String,
    x: Axis,
    y: Axis,
    traces: Vec<Trace>,
}

impl Chart {
    /// Creates a chart whose axes cover all points. `scales` is the x and y scale. Titles and
    /// labels must not contain control characters.
    pub fn new(
        title: String,
        x_label: String,
        scales: (AxisScale, AxisScale),
        lines: Vec<ChartLine>,
    ) -> Self {
        let points = || lines.iter().flat_map(|line| &line.points);
        let (x_scale, y_scale) = scales;
        let x = Axis::new(x_scale, points().map(|point| point.x));
        let y = Axis::new(y_scale, points().map(|point| point.y)).with_padding();
        let traces = lines.into_iter().map(|line| build_trace(line, &x, &y)).collect();
        Self { title, x_label, x, y, traces }
    }

    /// Returns a line that explains the markers in this chart.
    fn marker_legend(&self) -> String {
        let markers =
            self.traces.iter().flat_map(|trace| &trace.markers).map(|(_, marker)| *marker);
        let markers: std::collections::BTreeSet<Marker> = markers.collect();
        let entries = markers
            .iter()
            .rev()
            .map(|marker| format!("{} {}", marker.symbol(), marker.description()));
        entries.collect::<Vec<_>>().join("   ")
    }
}

fn build_trace(line: ChartLine, x_axis: &Axis, y_axis: &Axis) -> Trace {
    let mut strokes = Vec::<Vec<(f64, f64)>>::new();
    let mut markers = Vec::new();
    let mut is_connected = false;
    for point in line.points {
        let x = x_axis.position(point.x).unwrap_or_default();
        match (y_axis.position(point.y), strokes.last_mut()) {
            // Connect only if x has not gone back, because a program may restart its step count.
            (Some(y), Some(stroke)) if is_connected && stroke[stroke.len() - 1].0 <= x => {
                stroke.push((x, y));
            }
            (Some(y), _) => strokes.push(vec![(x, y)]),
            (None, _) if point.y.is_nan() => markers.push((x, Marker::Nan)),
            (None, _) if point.y == f64::INFINITY => markers.push((x, Marker::Infinity)),
            (None, _) if point.y.is_infinite() => markers.push((x, Marker::NegativeInfinity)),
            (None, _) => markers.push((x, Marker::NotPositive)),
        }

        is_connected = y_axis.position(point.y).is_some() && !point.precedes_gap;
        markers.extend(point.precedes_gap.then_some((x, Marker::Gap)));
    }

    Trace { label: line.label, colour: line.colour, strokes, markers }
}

/// Shortens `text` to at most `max_chars` by cutting out the middle, because run names often differ
/// only at the end.
fn shorten(text: &str, max_chars: usize) -> String {
    let count = text.chars().count();
    if count <= max_chars {
        return text.to_owned();
    }
    let head = max_chars.saturating_sub(1) / 2;
    let tail = max_chars / 2;
    text.chars().take(head).chain(['…']).chain(text.chars().skip(count - tail)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a one-line chart with a gap after the point at x = 4.
    fn test_chart(title: &str, scale: AxisScale, values: &[f64]) -> Chart {
        let point = |(x, y): (u32, &f64)| Point { x: x.into(), y: *y, precedes_gap: x == 4 };
        let points = (0..).zip(values).map(point).collect();
        let line = ChartLine { label: title.into(), colour: 0, points };
        Chart::new(title.into(), "step".into(), (AxisScale::Integer, scale), vec![line])
    }

    #[test]
    fn a_line_breaks_at_gaps_and_at_values_that_cannot_be_drawn() {
        let chart =
            test_chart("a", AxisScale::Logarithmic, &[1.0, 2.0, f64::NAN, 3.0, 4.0, 5.0, 0.0]);
        let trace = &chart.traces[0];
        assert_eq!(trace.strokes.iter().map(Vec::len).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(chart.marker_legend(), "× NaN   o 0 or less   ? points may be missing");
    }

    #[test]
    fn extreme_values_can_be_drawn_and_labels_are_escaped() {
        let edge_values =
            [0.0, -0.0, 1.0, 1.0 + f64::EPSILON, -3.5, 5e-324, 1e-300, 1e300, f64::MAX];
        let edge_values = [&edge_values[..], &[f64::MIN, f64::NAN, f64::INFINITY]].concat();
        for (a, b) in edge_values.iter().flat_map(|a| edge_values.iter().map(move |b| (*a, *b))) {
            for scale in [AxisScale::Linear, AxisScale::Logarithmic] {
                let chart = test_chart("a", scale, &[a, b]);
                let mut points = chart.traces[0].strokes.iter().flatten();
                assert!(points.all(|(_, y)| (0.0..=1.0).contains(y)), "{a} {b}");

                let ticks = chart.y.ticks(5);
                assert!(ticks.len() < 12 && ticks.windows(2).all(|pair| pair[0].1 != pair[1].1));
                let text = terminal::draw(&chart, 60, false);
                assert!(text.lines().all(|line| line.chars().count() <= 60), "{text}");
            }
        }

        let svg = image::render_svg(&[test_chart("<script>&", AxisScale::Linear, &[1.0])])
            .expect("drawn");
        assert!(svg.contains("&lt;script&gt;&amp;") && !svg.contains("<script"));
    }
}
