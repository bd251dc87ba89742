//! Pictures with two axes. Points that are not finite are left out, and counted.

use std::collections::BTreeSet;
use std::fmt::Write;

use api::count;
use api::picture::{Curve, POINTS_MAX};
use api::shown::{clip, metric};
use history::axis::{Axis, Scale};
use maud::{Markup, html};

use super::{colour, cut, legend};
use crate::scatter::Scatter;

const HEIGHT: f64 = 260.0;
/// More groups get no legend.
const NAMED_MAX: usize = 20;
const BANDS_MAX: usize = 5;
const CURVES_MAX: usize = 10;
/// The width of a letter of a point's name, and the height of its line.
const LETTER: (f64, f64) = (6.5, 12.0);

type Point = [f64; 2];

fn is_finite(point: &Point) -> bool {
    point.iter().all(|it| it.is_finite())
}

fn first<T>(all: &[T]) -> &[T] {
    &all[..all.len().min(POINTS_MAX)]
}

/// The finite ones among the first points, with their places in the list.
fn finite(points: &[[f32; 2]]) -> (Vec<usize>, Vec<Point>) {
    let points = first(points).iter().map(|point| point.map(f64::from));
    points.enumerate().filter(|(_, point)| is_finite(point)).unzip()
}

fn left_out(drawn: usize, all: usize) -> Markup {
    let missing = all.min(POINTS_MAX) - drawn;
    html! {
        (cut(POINTS_MAX, all, "points"))
        @if missing > 0 { p.muted { "Left out: " (count(missing, "point")) " without a finite value." } }
    }
}

fn frame<'a>(
    across: Scale,
    height: f64,
    points: impl Iterator<Item = &'a Point> + Clone,
) -> Scatter {
    Scatter {
        across: Axis::new(across, points.clone().map(|point| point[0])).padded(),
        up: Axis::new(Scale::Linear, points.map(|point| point[1])).padded(),
        height,
    }
}

/// Dots as one path, which is much shorter than a circle for each.
fn dots<'a>(scatter: &Scatter, classes: &str, points: impl Iterator<Item = &'a Point>) -> Markup {
    let places = points.filter(|it| is_finite(it)).map(|point| scatter.place(point[0], point[1]));
    let path: String = places.map(|(x, y)| format!("M{x} {y}h0")).collect();
    html! { path class={ "dots " (classes) } d=(path) {} }
}

/// A path through points. It has gaps where they are not finite.
fn line<'a>(scatter: &Scatter, points: impl Iterator<Item = &'a Point>) -> String {
    let (mut path, mut is_joined) = (String::new(), false);
    for point in points {
        let (x, y) = scatter.place(point[0], point[1]);
        // Cannot fail. `h0` makes a point between two gaps visible.
        let _ = match (is_finite(point), is_joined) {
            (true, true) => write!(path, "L{x} {y}"),
            (true, false) => write!(path, "M{x} {y}h0"),
            (false, _) => Ok(()),
        };
        is_joined = is_finite(point);
    }
    path
}

fn level(scatter: &Scatter, value: f64) -> Markup {
    let y = scatter.place(0.0, value).1;
    html! { @if value.is_finite() { path.guide d={ "M" (Scatter::LEFT) " " (y) "H" (Scatter::RIGHT) } {} } }
}

/// The name of the upright axis.
fn up(scatter: &Scatter, name: &str) -> Markup {
    html! { text transform={ "translate(10 " (scatter.height / 2.0 + 10.0) ") rotate(-90)" } text-anchor="middle" { (clip(name, 24)) } }
}

pub(super) fn residuals(pairs: &[[f32; 2]]) -> Markup {
    let errors = finite(pairs).1.into_iter().map(|[predicted, real]| [predicted, real - predicted]);
    let points: Vec<Point> = errors.collect();
    let zero = [f64::NAN, 0.0];
    let scatter = frame(Scale::Linear, HEIGHT, points.iter().chain([&zero]));
    let squares: f64 = points.iter().map(|point| point[1] * point[1]).sum();
    let error = metric((squares / points.len().max(1) as f64).sqrt());
    let summary =
        format!("{}, with a root mean square error of {error}.", count(points.len(), "row"));
    let marks = html! {
        (up(&scatter, "true value − prediction"))
        (dots(&scatter, "faint c0 shade0", points.iter()))
        (level(&scatter, 0.0))
    };
    html! {
        (scatter.draw(&format!("Errors against predictions: {summary}"), "prediction", marks))
        (left_out(points.len(), pairs.len()))
        figcaption { (summary) " Above the line, the prediction is too low." }
    }
}

pub(super) fn roc(all: &[Curve]) -> Markup {
    let (curves, diagonal) = (&all[..all.len().min(CURVES_MAX)], [[0.0; 2], [1.0; 2]]);
    let scatter = frame(Scale::Linear, 340.0, diagonal.iter());
    let path = |curve: &Curve| {
        let mut points = finite(&curve.points).1;
        points.retain(|point| point.iter().all(|rate| (0.0..=1.0).contains(rate)));
        line(&scatter, points.iter())
    };
    let name = |curve: &Curve| match curve.area {
        area if area.is_finite() => format!("{}: AUC {area:.4}", clip(&curve.label, 24)),
        _ => clip(&curve.label, 24).to_string(),
    };
    let names = Vec::from_iter(curves.iter().map(name));
    let marks = html! {
        (up(&scatter, "true positive rate"))
        path.guide d=(line(&scatter, diagonal.iter())) {}
        @for (at, curve) in curves.iter().enumerate() { path class=(colour(at)) d=(path(curve)) {} }
    };
    let key = names.iter().enumerate().map(|(at, name)| (colour(at), name.as_str()));
    html! {
        (scatter.draw(&format!("ROC curves. {}", names.join(", ")), "false positive rate", marks))
        (legend(key.chain([("dashed".to_owned(), "chance")])))
        (cut(curves.len(), all.len(), "curves"))
        figcaption { "A curve shows one class against all others, for every threshold of its score." }
    }
}

pub(super) fn clusters(
    all: &[[f32; 2]],
    groups: &[u32],
    names: &[String],
    centres: &[[f32; 2]],
) -> Markup {
    let ((places, points), (_, centres)) = (finite(all), finite(centres));
    let scatter = frame(Scale::Linear, 340.0, points.iter().chain(&centres));
    let group = |at: usize| groups.get(at).map_or(0, |group| *group as usize);
    let present: BTreeSet<usize> = places.iter().map(|at| group(*at)).collect();
    let members = |own| places.iter().zip(&points).filter(move |(at, _)| group(**at) == own);
    let mut summary = count(points.len(), "point");
    if present.len() > 1 {
        summary += &format!(" in {}", count(present.len(), "group"));
    }
    // A name is written where it hides no earlier one.
    let mut written: Vec<(f64, f64, f64, String)> = Vec::new();
    for (name, point) in
        places.iter().zip(&points).filter_map(|(at, it)| Some((names.get(*at)?, it)))
    {
        let (name, (x, y)) = (clip(name, 20), scatter.place(point[0], point[1]));
        let width = name.chars().count() as f64 * LETTER.0;
        let x = if x + 5.0 + width > Scatter::RIGHT { x - 5.0 - width } else { x + 5.0 };
        let is_apart = |(left, right, line, _): &(f64, f64, f64, String)| {
            x > *right || x + width < *left || (y - line).abs() > LETTER.1
        };
        if written.iter().all(is_apart) {
            written.push((x, x + width, y, name));
        }
    }
    let marks = html! {
        (up(&scatter, "second direction"))
        @for own in &present { (dots(&scatter, &colour(*own), members(*own).map(|(_, point)| point))) }
        (dots(&scatter, "centre", centres.iter()))
        @for (x, _, y, name) in &written { text.name x=(x) y=(y + 4.0) { (name) } }
    };
    let numbers = present.iter().filter(|_| (2..=NAMED_MAX).contains(&present.len()));
    let numbers: Vec<_> = numbers.map(|own| (colour(*own), own.to_string())).collect();
    let key = numbers.iter().map(|(classes, name)| (classes.clone(), name.as_str()));
    html! {
        (scatter.draw(&format!("{summary}, projected to a plane"), "first direction", marks))
        (legend(key.chain((!centres.is_empty()).then(|| (String::new(), "centre")))))
        (left_out(points.len(), all.len()))
        figcaption { (summary) ", projected to a plane." }
    }
}

pub(super) fn forecast(
    values: &[Option<f32>],
    start: usize,
    quantiles: &[(f32, Vec<f32>)],
) -> Markup {
    // Steps count from the last value before the forecast, and the end of a long series matters most.
    let skipped = values.len().saturating_sub(POINTS_MAX);
    let step = |at: usize| at as f64 - start as f64 + 1.0;
    let real = values.iter().enumerate().skip(skipped);
    let real: Vec<Point> =
        real.map(|(at, it)| [step(at), it.map_or(f64::NAN, f64::from)]).collect();
    let curve = |at: usize| -> Vec<Point> {
        let points = first(&quantiles[at].1).iter().zip(1..);
        points.map(|(value, step)| [f64::from(step), f64::from(*value)]).filter(is_finite).collect()
    };
    let levels = quantiles.len();
    let distance = |at: &usize| (quantiles[*at].0 - 0.5).abs();
    let middle = (0..levels).min_by(|one, other| distance(one).total_cmp(&distance(other)));
    let mut bands: Vec<(String, Vec<Point>)> = Vec::new();
    for (low, high) in (0..(levels / 2).min(BANDS_MAX)).map(|low| (low, levels - 1 - low)) {
        let name = format!("quantiles {} to {}", quantiles[low].0, quantiles[high].0);
        bands.push((name, curve(low).into_iter().chain(curve(high).into_iter().rev()).collect()));
    }
    let (name, central) = match middle {
        Some(at) if quantiles[at].0 == 0.5 => ("median".to_owned(), curve(at)),
        Some(at) => (format!("quantile {}", quantiles[at].0), curve(at)),
        None => ("no forecast".to_owned(), Vec::new()),
    };
    let all = real.iter().chain(&central).chain(bands.iter().flat_map(|(_, outline)| outline));
    let scatter = frame(Scale::Linear, HEIGHT, all);
    let compared = central.iter().filter_map(|[step, value]| {
        let at = start.checked_add(*step as usize - 1)?;
        Some((f64::from((*values.get(at)?)?) - value).abs()).filter(|it| it.is_finite())
    });
    let (known, errors) = compared.fold((0, 0.0), |(known, sum), error| (known + 1, sum + error));
    let mut summary = format!("A forecast of {}", count(central.len(), "step"));
    if known > 0 {
        summary +=
            &format!(", with a mean absolute error of {}", metric(errors / f64::from(known)));
    }
    let marks = html! {
        (up(&scatter, "value"))
        @for (_, outline) in &bands { path.band.c0.shade0 d=(line(&scatter, outline.iter())) {} }
        path.series d=(line(&scatter, real.iter())) {}
        path.c0.shade0 d=(line(&scatter, central.iter())) {}
    };
    let key = [(String::new(), "true values"), (colour(0), name.as_str())].into_iter();
    let banded = bands
        .iter()
        .zip(1..)
        .map(|((name, _), depth)| (format!("{} depth{depth}", colour(0)), &**name));
    html! {
        (scatter.draw(&summary, "steps ahead", marks))
        (legend(key.chain(banded)))
        figcaption { (summary) "." }
    }
}

pub(super) fn anomalies(all: &[(u64, f32, f32)], feature: &str, threshold: f32) -> Markup {
    let rows = first(all).iter().filter(|(_, _, score)| score.is_finite());
    let pair = |&(row, value, score): &(u64, f32, f32)| {
        ([row as f64, f64::from(value)], [row as f64, f64::from(score)])
    };
    let (values, scores): (Vec<Point>, Vec<Point>) = rows.map(pair).unzip();
    let limit = [f64::NAN, f64::from(threshold)];
    let above = || (0..scores.len()).filter(|at| scores[*at][1] > limit[1]);
    let summary = format!(
        "{} of {} shown have a score above {}.",
        above().count(),
        count(scores.len(), "row"),
        metric(limit[1])
    );
    let upper = frame(Scale::Whole, 140.0, values.iter());
    let lower = frame(Scale::Whole, 110.0, scores.iter().chain([&limit]));
    let marks = |scatter: &Scatter, name: &str, points: &[Point]| {
        html! {
            (up(scatter, name))
            path.thin.c0.shade0 d=(line(scatter, points.iter())) {}
            (dots(scatter, &colour(3), above().map(|at| &points[at])))
        }
    };
    html! {
        (upper.draw(&format!("{} by row", clip(feature, 80)), "", marks(&upper, feature, &values)))
        (lower.draw(&format!("Scores by row: {summary}"), "row", html! { (marks(&lower, "score", &scores)) (level(&lower, limit[1])) }))
        (legend([(colour(3), "anomaly"), ("dashed".to_owned(), "threshold")]))
        (left_out(scores.len(), all.len()))
        figcaption { (summary) }
    }
}
