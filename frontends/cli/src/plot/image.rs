//! Draws charts side by side as SVG or PNG.
//!
//! The font is a part of DejaVu Sans (see NOTICE), made with `fonttools subset DejaVuSans.ttf --no-hinting
//! --notdef-outline --layout-features= --unicodes=20-7e,a0-17f,391-3c9,410-44f,2013,2026,2212,221e,fffd`.

use image::codecs::png::PngEncoder;
use image::{ExtendedColorType, ImageEncoder};
use plotters::coord::Shift;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::{Chart, Trace, shorten};
use crate::error::{CliError, ErrorContext, Result};

const FONT: &[u8] = include_bytes!("font.ttf");
/// A generic family, because an SVG viewer supplies its own font.
const FONT_FAMILY: &str = "sans-serif";
const TEXT_SIZE: i32 = 16;
const TITLE_SIZE: i32 = 20;
/// A line with at most this many points gets a dot on each.
const MAX_DOTTED_POINTS: usize = 30;
/// Height of a line of text.
const LINE_HEIGHT: i32 = 20;
const PADDING: i32 = 16;
/// Tableau's palette.
const COLOURS: [u32; 10] = [
    0x1f77b4, 0xff7f0e, 0x2ca02c, 0xd62728, 0x9467bd, 0x8c564b, 0xe377c2, 0x7f7f7f, 0xbcbd22,
    0x17becf,
];
const TEXT_COLOUR: RGBColor = RGBColor(40, 40, 40);
const FRAME_COLOUR: RGBColor = RGBColor(150, 150, 150);
const GRID_COLOUR: RGBColor = RGBColor(230, 230, 230);
/// The width reserved for a line's colour swatch in the legend.
const SWATCH_WIDTH: i32 = 26;

type DrawResult<B> = Result<(), DrawingAreaErrorKind<<B as DrawingBackend>::ErrorType>>;

/// Renders the charts as an SVG document.
pub fn render_svg(charts: &[Chart]) -> Result<String> {
    let layout = Layout::for_charts(charts)?;
    let mut text = String::new();
    let draw_result = layout.draw(SVGBackend::with_string(&mut text, layout.size()));
    draw_result.or_internal("cannot draw the chart")?;
    Ok(text)
}

/// Renders the charts as a PNG file.
pub fn render_png(charts: &[Chart]) -> Result<Vec<u8>> {
    // Double the resolution, because small letters render unevenly. Skip this for more than six
    // charts, where it would need too much memory.
    let zoom = if charts.len() <= 6 { 2 } else { 1 };
    let layout = Layout { is_bitmap: true, zoom, ..Layout::for_charts(charts)? };
    let (width, height) = layout.size();

    let mut pixels = vec![0; width as usize * height as usize * 3];
    let mut png_bytes = Vec::new();
    let draw_result = layout.draw(BitMapBackend::with_buffer(&mut pixels, (width, height)));
    draw_result.or_internal("cannot draw the chart")?;

    let encoder = PngEncoder::new(&mut png_bytes);
    let encode_result = encoder.write_image(&pixels, width, height, ExtendedColorType::Rgb8);
    encode_result.or_internal("cannot encode the chart")?;
    Ok(png_bytes)
}

/// A grid of equal panels.
struct Layout<'a> {
    charts: &'a [Chart],
    columns: usize,
    width: i32,
    /// The height of a panel without its legend.
    height: i32,
    zoom: i32,
    is_bitmap: bool,
}

impl<'a> Layout<'a> {
    fn for_charts(charts: &'a [Chart]) -> Result<Self> {
        plotters::style::register_font(FONT_FAMILY, FontStyle::Normal, FONT)
            .map_err(|_| CliError::internal("the chart font is corrupt"))?;
        let (columns, width, height) = match charts.len() {
            0 | 1 => (1, 960, 520),
            2 | 4 => (2, 700, 420),
            _ => (3, 600, 380),
        };
        Ok(Self { charts, columns, width, height, zoom: 1, is_bitmap: false })
    }

    /// Returns the number of columns in a chart's legend, and their width.
    fn legend_columns(&self, chart: &Chart) -> (usize, i32) {
        let available_width = self.width - 2 * PADDING;
        let max_label_width =
            chart.traces.iter().map(|trace| text_width(&trace.label, TEXT_SIZE)).max();
        let width = (max_label_width.unwrap_or(0) + SWATCH_WIDTH + PADDING).min(available_width);
        ((available_width / width) as usize, width)
    }

    fn panel_height(&self) -> i32 {
        let legend_row_count = |chart: &Chart| {
            let legend = chart.traces.len().div_ceil(self.legend_columns(chart).0);
            legend as i32 + i32::from(!chart.marker_legend().is_empty())
        };
        self.height
            + self.charts.iter().map(legend_row_count).max().unwrap_or(0) * LINE_HEIGHT
            + PADDING
    }

    fn size(&self) -> (u32, u32) {
        let rows = self.charts.len().div_ceil(self.columns) as u32;
        let width = self.width * self.zoom;
        let height = self.panel_height() * self.zoom;
        (width as u32 * self.columns as u32, height as u32 * rows)
    }

    fn draw<B: DrawingBackend>(&self, backend: B) -> DrawResult<B> {
        let page = backend.into_drawing_area();
        page.fill(&WHITE)?;
        let areas = page.split_evenly((self.charts.len().div_ceil(self.columns), self.columns));
        for (chart, area) in self.charts.iter().zip(areas) {
            let panel = Panel { area, zoom: self.zoom, is_bitmap: self.is_bitmap };
            self.draw_chart(chart, &panel)?;
            self.draw_legend(chart, &panel)?;
        }
        page.present()
    }

    fn draw_chart<B: DrawingBackend>(&self, chart: &Chart, panel: &Panel<B>) -> DrawResult<B> {
        // One tick per 65 pixels of height. The x axis gets one per 120 pixels of width.
        let y_ticks = chart.y.ticks(self.height as usize / 65);
        let max_label_width = y_ticks.iter().map(|(_, label)| text_width(label, TEXT_SIZE)).max();
        let left = PADDING + max_label_width.unwrap_or(0).max(30) + 8;
        let right = self.width - 2 * PADDING;
        let top = PADDING + 2 * LINE_HEIGHT;
        let bottom = self.height - 2 * LINE_HEIGHT - PADDING;
        // Inset the lines from the frame.
        let x_at = |x: f64| f64::from(left + 8) + f64::from(right - left - 16) * x;
        let y_at = |y: f64| f64::from(bottom - 4) - f64::from(bottom - top - 8) * y;

        let title = shorten_to_width(&chart.title, TITLE_SIZE, right - left);
        panel.draw_text(
            &title,
            (left, PADDING + 6),
            LabelStyle { size: TITLE_SIZE, anchor: HPos::Left, colour: TEXT_COLOUR },
        )?;
        for (y, label) in &y_ticks {
            panel
                .draw_grid_line([(left.into(), y_at(*y)), (right.into(), y_at(*y))], GRID_COLOUR)?;
            panel.draw_text(
                label,
                (left - 8, y_at(*y) as i32),
                LabelStyle { size: TEXT_SIZE, anchor: HPos::Right, colour: TEXT_COLOUR },
            )?;
        }

        let centred = LabelStyle { size: TEXT_SIZE, anchor: HPos::Center, colour: TEXT_COLOUR };
        for (x, label) in chart.x.ticks(self.width as usize / 120) {
            panel.draw_grid_line([(x_at(x), top.into()), (x_at(x), bottom.into())], GRID_COLOUR)?;
            panel.draw_text(&label, (x_at(x) as i32, bottom + 14), centred)?;
        }
        panel.draw_text(
            &chart.x_label,
            ((left + right) / 2, bottom + 14 + LINE_HEIGHT),
            centred,
        )?;
        panel.draw_rectangle([(left, top), (right, bottom)], FRAME_COLOUR.into())?;

        for trace in &chart.traces {
            let has_dots = trace.strokes.iter().map(Vec::len).sum::<usize>() <= MAX_DOTTED_POINTS;
            for stroke in &trace.strokes {
                panel.draw_line(
                    stroke.iter().map(|(x, y)| (x_at(*x), y_at(*y))),
                    has_dots,
                    trace_colour(trace),
                )?;
            }

            // Drop nearby markers of the same kind, which would overlap.
            let mut markers = trace.markers.clone();
            markers.dedup_by(|(next_x, next_marker), (last_x, last_marker)| {
                *next_marker == *last_marker && (x_at(*next_x) - x_at(*last_x)).abs() < 9.0
            });
            for (x, marker) in markers {
                let style = LabelStyle {
                    size: TITLE_SIZE,
                    anchor: HPos::Center,
                    colour: trace_colour(trace),
                };
                panel.draw_text(&marker.symbol().to_string(), (x_at(x) as i32, top - 9), style)?;
            }
        }
        Ok(())
    }

    fn draw_legend<B: DrawingBackend>(&self, chart: &Chart, panel: &Panel<B>) -> DrawResult<B> {
        let (columns, width) = self.legend_columns(chart);
        let text_style = LabelStyle { size: TEXT_SIZE, anchor: HPos::Left, colour: TEXT_COLOUR };
        let mut y = self.height + LINE_HEIGHT / 2;
        for row in chart.traces.chunks(columns) {
            for (column, trace) in (0..).zip(row) {
                let x = PADDING + column * width;
                panel.draw_rectangle(
                    [(x, y - 2), (x + SWATCH_WIDTH - 8, y + 2)],
                    trace_colour(trace).filled(),
                )?;
                panel.draw_text(
                    &shorten_to_width(&trace.label, TEXT_SIZE, width - SWATCH_WIDTH),
                    (x + SWATCH_WIDTH, y),
                    text_style,
                )?;
            }
            y += LINE_HEIGHT;
        }
        panel.draw_text(&chart.marker_legend(), (PADDING, y), text_style)
    }
}

/// The font size, horizontal alignment and colour of a text label.
#[derive(Clone, Copy)]
struct LabelStyle {
    size: i32,
    anchor: HPos,
    colour: RGBColor,
}

/// The drawing area for one chart, which scales everything by `zoom`.
struct Panel<B: DrawingBackend> {
    area: DrawingArea<B, Shift>,
    zoom: i32,
    is_bitmap: bool,
}

impl<B: DrawingBackend> Panel<B> {
    fn to_pixel<T: Into<f64>>(&self, (x, y): (T, T)) -> (i32, i32) {
        let zoomed = |value: T| (value.into() * f64::from(self.zoom)).round() as i32;
        (zoomed(x), zoomed(y))
    }

    fn draw_text(&self, text: &str, position: (i32, i32), style: LabelStyle) -> DrawResult<B> {
        let LabelStyle { size, anchor, colour } = style;
        // The bitmap backend places letters slightly too high.
        let position = (position.0, position.1 + if self.is_bitmap { size / 5 } else { 0 });
        let font = (FONT_FAMILY, size * self.zoom).into_font().color(&colour);
        self.area.draw_text(
            text,
            &font.pos(Pos::new(anchor, VPos::Center)),
            self.to_pixel(position),
        )
    }

    fn draw_grid_line(&self, ends: [(f64, f64); 2], colour: RGBColor) -> DrawResult<B> {
        self.area.draw(&PathElement::new(ends.map(|end| self.to_pixel(end)), colour))
    }

    fn draw_rectangle(&self, corners: [(i32, i32); 2], style: ShapeStyle) -> DrawResult<B> {
        self.area.draw(&Rectangle::new(corners.map(|corner| self.to_pixel(corner)), style))
    }

    fn draw_line(
        &self,
        points: impl Iterator<Item = (f64, f64)>,
        has_dots: bool,
        colour: RGBColor,
    ) -> DrawResult<B> {
        let mut pixels: Vec<_> = points.map(|point| self.to_pixel(point)).collect();
        pixels.dedup();
        for position in pixels.iter().filter(|_| has_dots || pixels.len() == 1) {
            self.area.draw(&Circle::new(*position, 3 * self.zoom, colour.filled()))?;
        }

        if !self.is_bitmap {
            return self.area.draw(&PathElement::new(pixels, colour.stroke_width(2)));
        }
        // Only thin lines are smooth in a bitmap, so build a thick line from shifted copies.
        let shifts = [(0, 0), (1, 0), (0, 1), (-1, 0), (0, -1)];
        shifts.iter().take(1 + 2 * self.zoom as usize).try_for_each(|(right, down)| {
            let shifted: Vec<_> = pixels.iter().map(|(x, y)| (x + right, y + down)).collect();
            self.area.draw(&PathElement::new(shifted, colour))
        })
    }
}

/// Returns a line's colour. After ten lines the palette repeats, first lighter and then darker.
fn trace_colour(trace: &Trace) -> RGBColor {
    let [_, red, green, blue] = COLOURS[trace.colour % COLOURS.len()].to_be_bytes();
    let shade = |part: u8| [part, part / 2 + 128, part / 2][trace.colour / COLOURS.len() % 3];
    RGBColor(shade(red), shade(green), shade(blue))
}

fn text_width(text: &str, size: i32) -> i32 {
    (FONT_FAMILY, size).into_font().box_size(text).map_or(0, |(width, _)| width as i32)
}

/// Shortens `text` until it is at most `width` pixels wide.
fn shorten_to_width(text: &str, size: i32, width: i32) -> String {
    // Assume that no character is narrower than 3 pixels, to limit the lengths to try.
    let lengths = (1..=text.chars().count().min(width as usize / 3)).rev();
    lengths
        .map(|max| shorten(text, max))
        .find(|it| text_width(it, size) <= width)
        .unwrap_or_default()
}
