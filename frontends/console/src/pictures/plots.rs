//! Draws plots with two axes. Non-finite points are omitted and counted.

use std::collections::BTreeSet;
use std::fmt::Write;

use api::chart::{MAX_CHART_POINTS, RocCurve};
use api::display::{format_metric, truncate};
use api::format_count;
use history::axis::{Axis, AxisScale};
use maud::{Html, html};

use super::{colour_classes, render_legend, truncation_note};
use crate::scatter::ScatterPlot;

const HEIGHT: f64 = 260.0;
/// A plot with more groups than this does not list them in its legend.
const MAX_LEGEND_ENTRIES: usize = 20;
const MAX_BANDS: usize = 5;
const MAX_CURVES: usize = 10;
/// The character width and line height of point labels.
const LABEL_CHAR_SIZE: (f64, f64) = (6.5, 12.0);

type Point = [f64; 2];

fn is_finite(point: &Point) -> bool {
    point.iter().all(|it| it.is_finite())
}

fn limit_points<T>(points: &[T]) -> &[T] {
    &points[..points.len().min(MAX_CHART_POINTS)]
}

/// Returns the indices and coordinates of the finite points, within the point limit.
fn finite_points(points: &[[f32; 2]]) -> (Vec<usize>, Vec<Point>) {
    let points = limit_points(points).iter().map(|point| point.map(f64::from));
    points.enumerate().filter(|(_, point)| is_finite(point)).unzip()
}

fn omitted_points_note(drawn_count: usize, total: usize) -> Html {
    let missing = total.min(MAX_CHART_POINTS) - drawn_count;
    html! {
        (truncation_note(MAX_CHART_POINTS, total, "points"))
        @if missing > 0 { p.muted { "Omitted: " (format_count(missing, "point")) " without a finite value." } }
    }
}

fn fit_axes<'a>(
    x_scale: AxisScale,
    height: f64,
    points: impl Iterator<Item = &'a Point> + Clone,
) -> ScatterPlot {
    ScatterPlot {
        x_axis: Axis::new(x_scale, points.clone().map(|point| point[0])).with_padding(),
        y_axis: Axis::new(AxisScale::Linear, points.map(|point| point[1])).with_padding(),
        height,
    }
}

/// Draws dots as a single SVG path, which is much shorter than one circle per dot.
fn draw_dots<'a>(
    scatter: &ScatterPlot,
    classes: &str,
    points: impl Iterator<Item = &'a Point>,
) -> Html {
    let positions =
        points.filter(|it| is_finite(it)).map(|point| scatter.to_coordinates(point[0], point[1]));
    let path: String = positions.map(|(x, y)| format!("M{x} {y}h0")).collect();
    html! { path class={ "dots " (classes) } d=(path) {} }
}

/// Builds the SVG path data for a line, with gaps at non-finite points.
fn line_path<'a>(scatter: &ScatterPlot, points: impl Iterator<Item = &'a Point>) -> String {
    let mut path = String::new();
    let mut continues_line = false;
    for point in points {
        let (x, y) = scatter.to_coordinates(point[0], point[1]);
        // Writing to a string cannot fail. `h0` makes a point between two gaps visible.
        let _ = match (is_finite(point), continues_line) {
            (true, true) => write!(path, "L{x} {y}"),
            (true, false) => write!(path, "M{x} {y}h0"),
            (false, _) => Ok(()),
        };
        continues_line = is_finite(point);
    }
    path
}

fn draw_horizontal_guide(scatter: &ScatterPlot, value: f64) -> Html {
    let y = scatter.to_coordinates(0.0, value).1;
    html! { @if value.is_finite() { path.guide d={ "M" (ScatterPlot::LEFT) " " (y) "H" (ScatterPlot::RIGHT) } {} } }
}

fn draw_y_label(scatter: &ScatterPlot, name: &str) -> Html {
    html! { text transform={ "translate(10 " (scatter.height / 2.0 + 10.0) ") rotate(-90)" } text-anchor="middle" { (truncate(name, 24)) } }
}

pub(super) fn draw_residuals(pairs: &[[f32; 2]]) -> Html {
    let errors = finite_points(pairs)
        .1
        .into_iter()
        .map(|[predicted, actual]| [predicted, actual - predicted]);
    let points: Vec<Point> = errors.collect();
    // An extra point that makes the y axis include zero. Its NaN leaves the x axis unaffected.
    let zero = [f64::NAN, 0.0];
    let scatter = fit_axes(AxisScale::Linear, HEIGHT, points.iter().chain([&zero]));

    let squared_error_sum: f64 = points.iter().map(|point| point[1] * point[1]).sum();
    let rmse = format_metric((squared_error_sum / points.len().max(1) as f64).sqrt());
    let summary =
        format!("{}, with a root mean square error of {rmse}.", format_count(points.len(), "row"));

    let marks = html! {
        (draw_y_label(&scatter, "true value − prediction"))
        (draw_dots(&scatter, "faint c0 shade0", points.iter()))
        (draw_horizontal_guide(&scatter, 0.0))
    };
    html! {
        (scatter.draw(&format!("Errors against predictions: {summary}"), "prediction", marks))
        (omitted_points_note(points.len(), pairs.len()))
        figcaption { (summary) " Above the line, the prediction is too low." }
    }
}

pub(super) fn draw_roc(all_curves: &[RocCurve]) -> Html {
    let curves = &all_curves[..all_curves.len().min(MAX_CURVES)];
    let diagonal = [[0.0; 2], [1.0; 2]];
    let scatter = fit_axes(AxisScale::Linear, 340.0, diagonal.iter());

    let path = |curve: &RocCurve| {
        let mut points = finite_points(&curve.points).1;
        points.retain(|point| point.iter().all(|rate| (0.0..=1.0).contains(rate)));
        line_path(&scatter, points.iter())
    };
    let name = |curve: &RocCurve| match curve.area {
        area if area.is_finite() => format!("{}: AUC {area:.4}", truncate(&curve.label, 24)),
        _ => truncate(&curve.label, 24).to_string(),
    };
    let names = Vec::from_iter(curves.iter().map(name));

    let marks = html! {
        (draw_y_label(&scatter, "true positive rate"))
        path.guide d=(line_path(&scatter, diagonal.iter())) {}
        @for (index, curve) in curves.iter().enumerate() { path class=(colour_classes(index)) d=(path(curve)) {} }
    };
    let legend_entries =
        names.iter().enumerate().map(|(index, name)| (colour_classes(index), name.as_str()));
    html! {
        (scatter.draw(&format!("ROC curves. {}", names.join(", ")), "false positive rate", marks))
        (render_legend(legend_entries.chain([("dashed".to_owned(), "chance")])))
        (truncation_note(curves.len(), all_curves.len(), "curves"))
        figcaption { "A curve shows one class against all others, for every threshold of its score." }
    }
}

pub(super) fn draw_clusters(
    all_points: &[[f32; 2]],
    groups: &[u32],
    names: &[String],
    centres: &[[f32; 2]],
) -> Html {
    let (indices, points) = finite_points(all_points);
    let (_, centres) = finite_points(centres);
    let scatter = fit_axes(AxisScale::Linear, 340.0, points.iter().chain(&centres));
    let group = |index: usize| groups.get(index).map_or(0, |group| *group as usize);
    let group_ids: BTreeSet<usize> = indices.iter().map(|index| group(*index)).collect();
    let members =
        |group_id| indices.iter().zip(&points).filter(move |(index, _)| group(**index) == group_id);

    let mut summary = format_count(points.len(), "point");
    if group_ids.len() > 1 {
        summary += &format!(" in {}", format_count(group_ids.len(), "group"));
    }

    // Skip labels that would overlap an earlier one. Each entry is (left, right, y, text).
    let mut labels: Vec<(f64, f64, f64, String)> = Vec::new();
    for (name, point) in
        indices.iter().zip(&points).filter_map(|(index, it)| Some((names.get(*index)?, it)))
    {
        let name = truncate(name, 20);
        let (x, y) = scatter.to_coordinates(point[0], point[1]);
        let width = name.chars().count() as f64 * LABEL_CHAR_SIZE.0;
        let x = if x + 5.0 + width > ScatterPlot::RIGHT { x - 5.0 - width } else { x + 5.0 };
        let does_not_overlap = |(left, right, baseline, _): &(f64, f64, f64, String)| {
            x > *right || x + width < *left || (y - baseline).abs() > LABEL_CHAR_SIZE.1
        };
        if labels.iter().all(does_not_overlap) {
            labels.push((x, x + width, y, name));
        }
    }

    let marks = html! {
        (draw_y_label(&scatter, "dimension 2"))
        @for group_id in &group_ids { (draw_dots(&scatter, &colour_classes(*group_id), members(*group_id).map(|(_, point)| point))) }
        (draw_dots(&scatter, "centre", centres.iter()))
        @for (x, _, y, name) in &labels { text.name x=(x) y=(y + 4.0) { (name) } }
    };

    let legend_groups =
        group_ids.iter().filter(|_| (2..=MAX_LEGEND_ENTRIES).contains(&group_ids.len()));
    let legend_groups: Vec<_> =
        legend_groups.map(|group_id| (colour_classes(*group_id), group_id.to_string())).collect();
    let legend_entries =
        legend_groups.iter().map(|(classes, name)| (classes.clone(), name.as_str()));
    html! {
        (scatter.draw(&format!("{summary}, projected to 2D"), "dimension 1", marks))
        (render_legend(legend_entries.chain((!centres.is_empty()).then(|| (String::new(), "centre")))))
        (omitted_points_note(points.len(), all_points.len()))
        figcaption { (summary) ", projected to 2D." }
    }
}

pub(super) fn draw_forecast(
    values: &[Option<f32>],
    start: usize,
    quantiles: &[(f32, Vec<f32>)],
) -> Html {
    // Keep the end of a long series, which is closest to the forecast.
    let skipped = values.len().saturating_sub(MAX_CHART_POINTS);
    // Step 0 is the last value before the forecast.
    let step = |index: usize| index as f64 - start as f64 + 1.0;
    let actual = values.iter().enumerate().skip(skipped);
    let actual: Vec<Point> =
        actual.map(|(index, it)| [step(index), it.map_or(f64::NAN, f64::from)]).collect();

    let curve = |index: usize| -> Vec<Point> {
        let points = limit_points(&quantiles[index].1).iter().zip(1..);
        points.map(|(value, step)| [f64::from(step), f64::from(*value)]).filter(is_finite).collect()
    };
    let quantile_count = quantiles.len();
    let distance_from_median = |index: &usize| (quantiles[*index].0 - 0.5).abs();
    let median_index = (0..quantile_count)
        .min_by(|left, right| distance_from_median(left).total_cmp(&distance_from_median(right)));

    let mut bands: Vec<(String, Vec<Point>)> = Vec::new();
    for (low, high) in
        (0..(quantile_count / 2).min(MAX_BANDS)).map(|low| (low, quantile_count - 1 - low))
    {
        let name = format!("quantiles {} to {}", quantiles[low].0, quantiles[high].0);
        bands.push((name, curve(low).into_iter().chain(curve(high).into_iter().rev()).collect()));
    }

    let (name, central_curve) = match median_index {
        Some(index) if quantiles[index].0 == 0.5 => ("median".to_owned(), curve(index)),
        Some(index) => (format!("quantile {}", quantiles[index].0), curve(index)),
        None => ("no forecast".to_owned(), Vec::new()),
    };

    let all_points =
        actual.iter().chain(&central_curve).chain(bands.iter().flat_map(|(_, outline)| outline));
    let scatter = fit_axes(AxisScale::Linear, HEIGHT, all_points);

    let absolute_errors = central_curve.iter().filter_map(|[step, value]| {
        let index = start.checked_add(*step as usize - 1)?;
        Some((f64::from((*values.get(index)?)?) - value).abs()).filter(|it| it.is_finite())
    });
    let (error_count, error_sum) =
        absolute_errors.fold((0, 0.0), |(error_count, sum), error| (error_count + 1, sum + error));
    let mut summary = format!("A forecast of {}", format_count(central_curve.len(), "step"));
    if error_count > 0 {
        summary += &format!(
            ", with a mean absolute error of {}",
            format_metric(error_sum / f64::from(error_count))
        );
    }

    let marks = html! {
        (draw_y_label(&scatter, "value"))
        @for (_, outline) in &bands { path.band.c0.shade0 d=(line_path(&scatter, outline.iter())) {} }
        path.series d=(line_path(&scatter, actual.iter())) {}
        path.c0.shade0 d=(line_path(&scatter, central_curve.iter())) {}
    };

    let legend_entries =
        [(String::new(), "true values"), (colour_classes(0), name.as_str())].into_iter();
    let band_entries = bands
        .iter()
        .zip(1..)
        .map(|((name, _), depth)| (format!("{} depth{depth}", colour_classes(0)), &**name));
    html! {
        (scatter.draw(&summary, "steps ahead", marks))
        (render_legend(legend_entries.chain(band_entries)))
        figcaption { (summary) "." }
    }
}

pub(super) fn draw_anomalies(all_rows: &[(u64, f32, f32)], feature: &str, threshold: f32) -> Html {
    let rows = limit_points(all_rows).iter().filter(|(_, _, score)| score.is_finite());
    let to_points = |&(row, value, score): &(u64, f32, f32)| {
        ([row as f64, f64::from(value)], [row as f64, f64::from(score)])
    };
    let (values, scores): (Vec<Point>, Vec<Point>) = rows.map(to_points).unzip();

    // An extra point that makes the y axis include the threshold. Its NaN leaves the x axis
    // unaffected.
    let threshold_point = [f64::NAN, f64::from(threshold)];
    let anomaly_indices =
        || (0..scores.len()).filter(|index| scores[*index][1] > threshold_point[1]);
    let summary = format!(
        "{} of {} shown have a score above {}.",
        anomaly_indices().count(),
        format_count(scores.len(), "row"),
        format_metric(threshold_point[1])
    );

    let value_plot = fit_axes(AxisScale::Integer, 140.0, values.iter());
    let score_plot = fit_axes(AxisScale::Integer, 110.0, scores.iter().chain([&threshold_point]));
    let marks = |scatter: &ScatterPlot, name: &str, points: &[Point]| {
        html! {
            (draw_y_label(scatter, name))
            path.thin.c0.shade0 d=(line_path(scatter, points.iter())) {}
            (draw_dots(scatter, &colour_classes(3), anomaly_indices().map(|index| &points[index])))
        }
    };

    html! {
        (value_plot.draw(&format!("{} by row", truncate(feature, 80)), "", marks(&value_plot, feature, &values)))
        (score_plot.draw(&format!("Scores by row: {summary}"), "row", html! { (marks(&score_plot, "score", &scores)) (draw_horizontal_guide(&score_plot, threshold_point[1])) }))
        (render_legend([(colour_classes(3), "anomaly"), ("dashed".to_owned(), "threshold")]))
        (omitted_points_note(scores.len(), all_rows.len()))
        figcaption { (summary) }
    }
}
