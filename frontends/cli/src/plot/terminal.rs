//! Draws a chart with braille characters, each of which has 2 x 4 dots.

use super::{Chart, Trace, shorten};

const ROWS: usize = 14;
/// The columns reserved to the right of the plot for the lines' letters.
const MARGIN: usize = 3;
/// Indices into the 256-colour palette that are legible on both dark and light backgrounds.
const COLOURS: [u8; 10] = [33, 208, 34, 196, 135, 130, 205, 245, 142, 37];
const BRAILLE: u32 = 0x2800;
/// The bit of each dot, by row and column.
const DOTS: [[u32; 2]; 4] = [[0x01, 0x08], [0x02, 0x10], [0x04, 0x20], [0x40, 0x80]];

/// A character, and the colour of the line that last drew on it.
type Cell = (char, Option<usize>);
const EMPTY: Cell = (' ', None);

/// Renders a chart as lines of at most `width` characters.
pub fn draw(chart: &Chart, width: usize, is_coloured: bool) -> String {
    let y_ticks = chart.y.ticks(5);
    let indent = y_ticks.iter().map(|(_, label)| label.len()).max().unwrap_or(0);
    let columns = width.saturating_sub(indent + 2 + MARGIN).max(10);

    let mut canvas = Canvas { cells: vec![vec![EMPTY; columns + MARGIN]; ROWS], columns };
    chart.traces.iter().for_each(|trace| canvas.draw(trace));
    if chart.traces.len() > 1 {
        chart.traces.iter().for_each(|trace| canvas.name(trace));
    }
    let paint = |cells: &[Cell]| paint(cells, is_coloured);

    let mut lines = vec![shorten(&chart.title, width)];
    let mut marks: Vec<_> = chart.traces.iter().flat_map(marks_of).collect();
    if !marks.is_empty() {
        let mut row = vec![EMPTY; columns];
        // Where markers overlap, the most severe is shown.
        marks.sort_by_key(|(_, mark, _)| *mark);
        for (x, mark, colour) in marks {
            let (dot_column, _) = canvas.dot((x, 0.0));
            row[dot_column / 2] = (mark.symbol(), Some(colour));
        }
        lines.push(format!("{:indent$}  {}", "", paint(&row)));
    }

    for (row, cells) in canvas.cells.iter().enumerate() {
        let tick = y_ticks.iter().find(|(y, _)| canvas.dot((0.0, *y)).1 / 4 == row);
        let (label, edge) = tick.map_or(("", '│'), |(_, label)| (label, '┤'));
        lines.push(format!("{label:>indent$} {edge}{}", paint(cells)));
    }

    let (mut edge, mut labels) = (vec!['─'; columns], String::new());
    for (x, label) in chart.x.ticks(columns / 12) {
        let column = canvas.dot((x, 0.0)).0 / 2;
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
    lines.extend(legend(chart, width).iter().map(|row| paint(row)));
    lines.extend(Some(shorten(&chart.key(), width)).filter(|key| !key.is_empty()));
    lines.iter().map(|line| line.trim_end()).collect::<Vec<_>>().join("\n")
}

fn marks_of(trace: &Trace) -> impl Iterator<Item = (f64, super::Mark, usize)> {
    trace.marks.iter().map(|(x, mark)| (*x, *mark, trace.colour))
}

/// Returns the letter that identifies a line even without colours.
fn letter(trace: &Trace) -> char {
    ('A'..='Z').chain('a'..='z').nth(trace.colour).unwrap_or('*')
}

fn legend(chart: &Chart, width: usize) -> Vec<Vec<Cell>> {
    let entry = |trace: &Trace| {
        let sign = if chart.traces.len() > 1 { letter(trace) } else { '─' };
        let label = format!(" {}", shorten(&trace.label, width.saturating_sub(2)));
        [(sign, Some(trace.colour))].into_iter().chain(label.chars().map(|it| (it, None))).collect()
    };
    let entries: Vec<Vec<Cell>> = chart.traces.iter().map(entry).collect();

    let column = entries.iter().map(Vec::len).max().unwrap_or(0) + 3;
    let padded = |entry: &Vec<Cell>| [&entry[..], &vec![EMPTY; column - entry.len()]].concat();
    let rows = entries.chunks(((width + 3) / column).max(1));
    rows.map(|row| row.iter().flat_map(padded).collect()).collect()
}

fn paint(cells: &[Cell], is_coloured: bool) -> String {
    let part = |same: &[Cell]| {
        let text: String = same.iter().map(|(character, _)| character).collect();
        match same[0].1.filter(|_| is_coloured) {
            Some(colour) => format!("\x1b[38;5;{}m{text}\x1b[0m", COLOURS[colour % COLOURS.len()]),
            None => text,
        }
    };
    cells.chunk_by(|a, b| a.1 == b.1).map(part).collect()
}

struct Canvas {
    cells: Vec<Vec<Cell>>,
    columns: usize,
}

impl Canvas {
    /// Converts normalized coordinates to a dot's column and row, counted from the top left.
    fn dot(&self, (x, y): (f64, f64)) -> (usize, usize) {
        let scaled = |part: f64, dots: usize| (part.clamp(0.0, 1.0) * (dots - 1) as f64).round();
        (scaled(x, self.columns * 2) as usize, scaled(1.0 - y, ROWS * 4) as usize)
    }

    fn draw(&mut self, trace: &Trace) {
        for stroke in &trace.strokes {
            if let [point] = stroke[..] {
                let (x, y) = self.dot(point);
                self.cells[y / 4][x / 2] = ('•', Some(trace.colour));
            }
            for (from, to) in stroke.iter().zip(&stroke[1..]) {
                let (x0, y0) = self.dot(*from);
                let (x1, y1) = self.dot(*to);
                let count = x0.abs_diff(x1).max(y0.abs_diff(y1)).max(1);
                for index in 0..=count {
                    let interpolate = |a, b| (a * (count - index) + b * index + count / 2) / count;
                    self.set(interpolate(x0, x1), interpolate(y0, y1), trace.colour);
                }
            }
        }
    }

    fn set(&mut self, x: usize, y: usize, colour: usize) {
        let cell = &mut self.cells[y / 4][x / 2];
        let before = u32::from(cell.0).max(BRAILLE);
        *cell = (char::from_u32(before | DOTS[y % 4][x % 2]).unwrap_or(' '), Some(colour));
    }

    /// Writes a line's letter after its end, if there is space.
    fn name(&mut self, trace: &Trace) {
        let Some(end) = trace.strokes.last().and_then(|stroke| stroke.last()) else { return };
        let (x, y) = self.dot(*end);
        let mut after = self.cells[y / 4].iter_mut().skip(x / 2 + 1).take(MARGIN);
        if let Some(free) = after.find(|cell| **cell == EMPTY) {
            *free = (letter(trace), Some(trace.colour));
        }
    }
}
