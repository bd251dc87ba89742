//! Draws a chart with braille characters, each of which has 2 x 4 dots.

use super::{Chart, Trace, shorten};

const ROWS: usize = 14;
/// The columns reserved to the right of the plot for the letter that identifies each line.
const MARGIN: usize = 3;
/// Indices into the 256-colour palette that are legible on both dark and light backgrounds.
const COLOURS: [u8; 10] = [33, 208, 34, 196, 135, 130, 205, 245, 142, 37];
const BRAILLE_BASE: u32 = 0x2800;
/// The bit of each dot, by row and column.
const DOT_BITS: [[u32; 2]; 4] = [[0x01, 0x08], [0x02, 0x10], [0x04, 0x20], [0x40, 0x80]];

/// A character, and the colour of the line that last drew on it.
type Cell = (char, Option<usize>);
const EMPTY: Cell = (' ', None);

/// Renders a chart as lines of at most `width` characters.
pub fn draw(chart: &Chart, width: usize, is_coloured: bool) -> String {
    let y_ticks = chart.y.ticks(5);
    let indent = y_ticks.iter().map(|(_, label)| label.len()).max().unwrap_or(0);
    // The 2 columns are the space and the axis after the y labels.
    let columns = width.saturating_sub(indent + 2 + MARGIN).max(10);

    let mut canvas = Canvas { cells: vec![vec![EMPTY; columns + MARGIN]; ROWS], columns };
    chart.traces.iter().for_each(|trace| canvas.draw_trace(trace));
    if chart.traces.len() > 1 {
        chart.traces.iter().for_each(|trace| canvas.draw_letter(trace));
    }
    let render_row = |cells: &[Cell]| render_cells(cells, is_coloured);

    let mut lines = vec![shorten(&chart.title, width)];
    let mut markers: Vec<_> = chart.traces.iter().flat_map(trace_markers).collect();
    if !markers.is_empty() {
        let mut row = vec![EMPTY; columns];
        // Where markers overlap, the most severe is shown.
        markers.sort_by_key(|(_, marker, _)| *marker);
        for (x, marker, colour) in markers {
            let (dot_column, _) = canvas.dot_position((x, 0.0));
            row[dot_column / 2] = (marker.symbol(), Some(colour));
        }
        lines.push(format!("{:indent$}  {}", "", render_row(&row)));
    }

    for (row, cells) in canvas.cells.iter().enumerate() {
        let tick = y_ticks.iter().find(|(y, _)| canvas.dot_position((0.0, *y)).1 / 4 == row);
        let (label, edge) = tick.map_or(("", '│'), |(_, label)| (label, '┤'));
        lines.push(format!("{label:>indent$} {edge}{}", render_row(cells)));
    }

    let mut edge = vec!['─'; columns];
    let mut labels = String::new();
    // One tick per 12 columns.
    for (x, label) in chart.x.ticks(columns / 12) {
        let column = canvas.dot_position((x, 0.0)).0 / 2;
        let start = (indent + 2 + column).saturating_sub(label.len() / 2);
        let start = start.min(width.saturating_sub(label.len()));
        if labels.is_empty() || start > labels.len() {
            edge[column] = '┬';
            labels = format!("{labels:start$}{label}");
        }
    }

    lines.push(format!("{:indent$} └{}", "", String::from_iter(edge)));
    lines.push(labels);
    lines.push(format!("{:indent$}  {:^columns$}", "", shorten(&chart.x_label, columns)));
    lines.extend(legend_rows(chart, width).iter().map(|row| render_row(row)));
    lines.extend(
        Some(shorten(&chart.marker_legend(), width))
            .filter(|marker_legend| !marker_legend.is_empty()),
    );
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

fn trace_markers(trace: &Trace) -> impl Iterator<Item = (f64, super::Marker, usize)> {
    trace.markers.iter().map(|(x, marker)| (*x, *marker, trace.colour))
}

/// Returns the letter that identifies a line even without colours.
fn trace_letter(trace: &Trace) -> char {
    ('A'..='Z').chain('a'..='z').nth(trace.colour).unwrap_or('*')
}

fn legend_rows(chart: &Chart, width: usize) -> Vec<Vec<Cell>> {
    let entry = |trace: &Trace| {
        let symbol = if chart.traces.len() > 1 { trace_letter(trace) } else { '─' };
        let label = format!(" {}", shorten(&trace.label, width.saturating_sub(2)));
        [(symbol, Some(trace.colour))]
            .into_iter()
            .chain(label.chars().map(|it| (it, None)))
            .collect()
    };
    let entries: Vec<Vec<Cell>> = chart.traces.iter().map(entry).collect();

    // Entries are separated by 3 spaces.
    let column_width = entries.iter().map(Vec::len).max().unwrap_or(0) + 3;
    let pad_entry =
        |entry: &Vec<Cell>| [&entry[..], &vec![EMPTY; column_width - entry.len()]].concat();
    let rows = entries.chunks(((width + 3) / column_width).max(1));
    rows.map(|row| row.iter().flat_map(pad_entry).collect()).collect()
}

fn render_cells(cells: &[Cell], is_coloured: bool) -> String {
    let paint_run = |run: &[Cell]| {
        let text: String = run.iter().map(|(character, _)| character).collect();
        match run[0].1.filter(|_| is_coloured) {
            Some(colour) => format!("\x1b[38;5;{}m{text}\x1b[0m", COLOURS[colour % COLOURS.len()]),
            None => text,
        }
    };
    cells.chunk_by(|a, b| a.1 == b.1).map(paint_run).collect()
}

struct Canvas {
    cells: Vec<Vec<Cell>>,
    columns: usize,
}

impl Canvas {
    /// Converts normalized coordinates to a dot's column and row, counted from the top left.
    fn dot_position(&self, (x, y): (f64, f64)) -> (usize, usize) {
        let scale =
            |fraction: f64, dots: usize| (fraction.clamp(0.0, 1.0) * (dots - 1) as f64).round();
        (scale(x, self.columns * 2) as usize, scale(1.0 - y, ROWS * 4) as usize)
    }

    fn draw_trace(&mut self, trace: &Trace) {
        for stroke in &trace.strokes {
            if let [point] = stroke[..] {
                let (x, y) = self.dot_position(point);
                self.cells[y / 4][x / 2] = ('•', Some(trace.colour));
            }
            for (from, to) in stroke.iter().zip(&stroke[1..]) {
                let (x0, y0) = self.dot_position(*from);
                let (x1, y1) = self.dot_position(*to);
                let count = x0.abs_diff(x1).max(y0.abs_diff(y1)).max(1);
                for index in 0..=count {
                    let interpolate = |a, b| (a * (count - index) + b * index + count / 2) / count;
                    self.set_dot(interpolate(x0, x1), interpolate(y0, y1), trace.colour);
                }
            }
        }
    }

    fn set_dot(&mut self, x: usize, y: usize, colour: usize) {
        let cell = &mut self.cells[y / 4][x / 2];
        let existing_dots = u32::from(cell.0).max(BRAILLE_BASE);
        *cell =
            (char::from_u32(existing_dots | DOT_BITS[y % 4][x % 2]).unwrap_or(' '), Some(colour));
    }

    /// Writes a line's letter after its end, if there is space.
    fn draw_letter(&mut self, trace: &Trace) {
        let Some(end) = trace.strokes.last().and_then(|stroke| stroke.last()) else { return };
        let (x, y) = self.dot_position(*end);
        let mut following_cells = self.cells[y / 4].iter_mut().skip(x / 2 + 1).take(MARGIN);
        if let Some(free_cell) = following_cells.find(|cell| **cell == EMPTY) {
            *free_cell = (trace_letter(trace), Some(trace.colour));
        }
    }
}
