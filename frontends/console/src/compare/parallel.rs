//! Parallel coordinates: an axis for each parameter that differs and one for a metric, and a line for each run.

use api::shown::{self, clip};
use coordinator_core::kinds::run::{Line, Run, Section};
use history::axis::{self, Scale};
use maud::{Markup, html};

use super::{COLOURS, distinct, swatch};
use crate::parts::path_of;
use crate::visit::Fields;

const PARAMETERS_MAX: usize = 9;
/// An axis labels at most so many values.
const LABELS_MAX: usize = 14;
/// Numbers that span this factor get a logarithmic axis, if half of them would be in the lowest fifth of a linear one.
const LOGARITHMIC_FROM: f64 = 50.0;
/// Above this, the margin of a whole axis is lost in rounding, and the axis can have no length.
const WHOLE_MAX: f64 = 1e15;
/// Classes `tone0` and so on, from the lowest value of the metric to the highest.
const TONES: f64 = 8.0;
const WIDTH: f64 = 1_200.0;
const MARGIN: f64 = 130.0;
/// The ends of the axes, and the place of runs without a value.
const TOP: f64 = 44.0;
const BOTTOM: f64 = 294.0;
const NONE: f64 = 326.0;

/// Positions are between 0 and 1.
#[derive(Debug, PartialEq)]
struct Axis {
    name: String,
    is_logarithmic: bool,
    /// Of each run.
    positions: Vec<Option<f64>>,
    labels: Vec<(f64, String)>,
}

impl Axis {
    fn of_numbers(name: &str, numbers: &[Option<f64>]) -> Self {
        let finite = || numbers.iter().flatten().copied().filter(|it| it.is_finite());
        let (low, high) = (finite().fold(f64::INFINITY, f64::min), finite().fold(0.0, f64::max));
        let is_crowded = 2 * finite().filter(|it| *it <= high / 5.0).count() >= finite().count();
        let is_logarithmic = low > 0.0 && high / low >= LOGARITHMIC_FROM && is_crowded;
        let scale = match is_logarithmic {
            true => Scale::Logarithmic,
            false if low >= 0.0 && high < WHOLE_MAX && finite().all(|it| it.fract() == 0.0) => {
                Scale::Whole
            }
            false => Scale::Linear,
        };
        let axis = axis::Axis::new(scale, finite()).padded();
        let positions = numbers.iter().map(|number| axis.position((*number)?)).collect();
        Self { name: name.to_owned(), is_logarithmic, positions, labels: axis.ticks(6) }
    }

    fn of_texts(name: &str, values: &[Option<String>]) -> Self {
        let (found, places) = distinct(values);
        let number = |text: &str| text.parse::<f64>().ok().filter(|it| it.is_finite());
        let numbers = Vec::from_iter(values.iter().map(|it| number(it.as_deref()?)));
        let axis = Self::of_numbers(name, &numbers);
        // Numbers that differ only in their last digits, such as long seeds, would be in one place.
        let is_spread = found.len() <= 1 || axis.positions.iter().flatten().any(|it| *it > 0.9);
        if is_spread && found.iter().all(|text| number(text).is_some()) {
            // A few values are their own labels, if they have room.
            let own = |(place, text): (usize, &&str)| {
                let position = axis.positions[places.iter().position(|it| *it == Some(place))?]?;
                Some((position, clip(text, 12)))
            };
            let own: Vec<_> = found.iter().enumerate().take(LABELS_MAX).filter_map(own).collect();
            let has_room =
                found.len() <= 8 && own.windows(2).all(|pair| pair[1].0 - pair[0].0 > 0.06);
            return if has_room { Self { labels: own, ..axis } } else { axis };
        }
        let position = |place: usize| 1.0 - (place as f64 + 0.5) / found.len() as f64;
        let labelled = found.iter().enumerate().step_by(found.len().div_ceil(LABELS_MAX));
        Self {
            name: name.to_owned(),
            is_logarithmic: false,
            positions: places.iter().map(|place| place.map(position)).collect(),
            labels: labelled.map(|(place, text)| (position(place), ends(text))).collect(),
        }
    }
}

/// Long values often differ only at their end.
fn ends(text: &str) -> String {
    match text.chars().count() {
        ..=16 => text.to_owned(),
        count => text.chars().take(8).chain(['…']).chain(text.chars().skip(count - 7)).collect(),
    }
}

fn height(position: Option<f64>) -> f64 {
    position.map_or(NONE, |position| (BOTTOM + (TOP - BOTTOM) * position).round())
}

/// `lines`: the parameters that differ and all metrics. The field `by` names the metric.
pub(super) fn card(runs: &[Run], labels: &[String], lines: &[Line], fields: &Fields) -> Markup {
    let of = |section| lines.iter().filter(move |line| line.section == section);
    let present = |line: &Line| line.values.iter().flatten().count();
    let usual = || of(Section::Metrics).min_by_key(|line| runs.len() - present(line));
    let metric = of(Section::Metrics)
        .find(|line| Some(line.name.as_str()) == fields.get("by"))
        .or_else(usual);
    // The parent of a sweep has no result and no parameters, which would make all of them differ.
    let differs = |line: &&Line| {
        let all = line.values.iter().zip(metric.iter().flat_map(|it| &it.values));
        let mut values =
            all.filter(|(own, result)| own.is_some() || result.is_some()).map(|it| it.0);
        values.next().is_some_and(|first| values.any(|value| value != first))
    };
    let mut parameters: Vec<_> = of(Section::Parameters).filter(differs).collect();
    // A few runs have the colours of their curves, and more those of their results.
    let has_own_colours = runs.len() <= COLOURS && fields.get("group").is_none();
    let Some(metric) = metric.filter(|_| !parameters.is_empty() && runs.len() > 2) else {
        return html! {};
    };
    // A text that is different in every run, such as a path, says the least.
    parameters.sort_by_cached_key(|line| {
        let found = distinct(&line.values).0;
        (
            found.len() == 1 || (found.len() > LABELS_MAX && found[0].parse::<f64>().is_err()),
            runs.len() - present(line),
        )
    });
    let columns = Vec::from_iter(parameters.iter().map(|it| (it.name.as_str(), &it.values[..])));
    let strands = runs.iter().enumerate().map(|(at, run)| Strand {
        label: &labels[at],
        path: Some(path_of(run.kind, &run.id)),
        value: run.metrics.get(&metric.name).copied(),
        swatch: has_own_colours.then(|| (swatch(at), run.id.as_str())),
    });
    html! {
        section.card #parallel {
            .row {
                h2.grow { "Parameters and result" }
                label data-keep {
                    "Metric "
                    select name="by" data-reloads="parallel" {
                        @for line in of(Section::Metrics) { option value=(line.name) selected[line.name == metric.name] { (clip(&line.name, 60)) } }
                    }
                }
            }
            (drawing(&columns, &metric.name, &Vec::from_iter(strands)))
        }
    }
}

/// The line of one run.
pub(crate) struct Strand<'a> {
    pub(crate) label: &'a str,
    /// Its page.
    pub(crate) path: Option<String>,
    pub(crate) value: Option<f64>,
    /// Its own colour and its id; absent: the colour shows its value.
    pub(crate) swatch: Option<(String, &'a str)>,
}

/// `parameters`: at least one, each with its name and a value for each strand.
pub(crate) fn drawing(
    parameters: &[(&str, &[Option<String>])],
    metric: &str,
    strands: &[Strand<'_>],
) -> Markup {
    let (parameters, left_out) = parameters.split_at(parameters.len().min(PARAMETERS_MAX));
    let mut axes: Vec<_> =
        parameters.iter().map(|(name, values)| Axis::of_texts(name, values)).collect();
    axes.push(Axis::of_numbers(metric, &Vec::from_iter(strands.iter().map(|it| it.value))));
    let (step, last) =
        (((WIDTH - 2.0 * MARGIN) / parameters.len() as f64).round(), &axes[parameters.len()]);
    let x = |place: usize| MARGIN + step * place as f64;
    let path = |at: usize| {
        let curve = |(place, pair): (usize, &[Axis])| {
            let (middle, from, to) = (
                x(place) + step / 2.0,
                height(pair[0].positions[at]),
                height(pair[1].positions[at]),
            );
            format!("C{middle} {from} {middle} {to} {} {to}", x(place + 1))
        };
        let curves: String = axes.windows(2).enumerate().map(curve).collect();
        format!("M{MARGIN} {}{curves}", height(axes[0].positions[at]))
    };
    html! {
        .scroll tabindex="0" role="group" aria-label="Parallel coordinates; the next table has the same values" {
            svg.parallel viewBox={ "0 0 " (WIDTH) " " (NONE + 14.0) } {
                g.lines { @for (at, Strand { label, path: page, value, swatch }) in strands.iter().enumerate() {
                    @let label = format!("{label}: {}", value.map_or("no value".into(), shown::metric));
                    @let tone = last.positions[at].map(|it| format!("tone{}", (it * TONES).min(TONES - 1.0) as u8));
                    a href=[page] tabindex="-1" aria-label=(label) {
                        title { (label) }
                        path class=[swatch.as_ref().map(|it| &it.0).or(tone.as_ref())] data-run=[swatch.as_ref().map(|it| it.1)] d=(path(at)) {}
                    }
                } }
                @for (place, axis) in axes.iter().enumerate() {
                    @let (side, anchor) = if place == parameters.len() { (8, "start") } else { (-8, "end") };
                    g.axis transform={ "translate(" (x(place)) ")" } text-anchor=(anchor) {
                        text.name y="16" text-anchor="middle" { title { (axis.name) } (clip(&axis.name, (step.min(240.0) / 8.0) as usize)) }
                        @if axis.is_logarithmic { text y="32" text-anchor="middle" { "logarithmic" } }
                        line y1=(TOP) y2=(BOTTOM) {}
                        @for (position, label) in &axis.labels {
                            @let y = height(Some(*position));
                            line x1="-3" x2="3" y1=(y) y2=(y) {}
                            text x=(side) y=(y + 4.0) { (label) }
                        }
                        @if axis.positions.contains(&None) {
                            text x=(side) y=(NONE + 4.0) { @if side > 0 { "none or not finite" } @else { "none" } }
                        }
                    }
                }
            }
        }
        @if !left_out.is_empty() { p.muted { "Not drawn: " (api::count(left_out.len(), "further parameter")) "." } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether it is logarithmic, the positions in per cent, and the labels.
    fn axis(values: &str) -> (bool, Vec<Option<u8>>, String) {
        let values: Vec<_> =
            values.split(' ').map(|it| (it != "-").then(|| it.to_owned())).collect();
        let Axis { is_logarithmic, positions, labels, .. } = Axis::of_texts("a", &values);
        let positions =
            positions.iter().map(|it| it.map(|it| (it * 100.0).round() as u8)).collect();
        (
            is_logarithmic,
            positions,
            Vec::from_iter(labels.into_iter().map(|(_, label)| label)).join(" "),
        )
    }

    #[test]
    fn axes_are_linear_logarithmic_or_categorical() {
        assert_eq!(
            axis("4 2 - 6"),
            (false, vec![Some(50), Some(2), None, Some(98)], "2 4 6".into())
        );
        assert_eq!(
            axis("1e-4 0.01 1"),
            (true, vec![Some(2), Some(50), Some(98)], "1e-4 0.01 1".into())
        );
        assert_eq!(
            axis("0 1 100"),
            (false, vec![Some(2), Some(3), Some(98)], "0 20 40 60 80 100".into())
        );
        assert_eq!(axis("sgd 1 sgd"), (false, vec![Some(25), Some(75), Some(25)], "1 sgd".into()));
        assert_eq!(axis("3 -").1, [Some(50), None]);
    }

    #[test]
    fn long_numbers_are_told_apart() {
        assert_eq!(
            axis("123456789012345678904 123456789012345678905"),
            (false, vec![Some(75), Some(25)], "12345678…5678904 12345678…5678905".into())
        );
    }

    #[test]
    fn every_finite_number_is_on_its_axis() {
        let sizes = [0.0, 5e-324, 1e-305, 1e-300, 1.0, 9e14, 1e15, 9e15, 1.2e20, 1e300, f64::MAX];
        let all = sizes.into_iter().flat_map(|it: f64| [it, -it, it.next_down()]);
        for (one, other) in all.clone().flat_map(|one| all.clone().map(move |it| (one, it))) {
            let metric = Axis::of_numbers("a", &[Some(one), Some(other)]);
            let parameter = Axis::of_texts("a", &[one, other].map(|it| Some(it.to_string())));
            for Axis { positions, labels, .. } in [metric, parameter] {
                let mut all = positions.into_iter().chain(labels.iter().map(|it| Some(it.0)));
                let is_on = |it: Option<f64>| it.is_some_and(|it| (0.0..=1.0).contains(&it));
                assert!(all.all(is_on), "{one:e} and {other:e}");
            }
        }
    }

    #[test]
    fn a_metric_that_is_not_finite_has_no_position() {
        let axis =
            Axis::of_numbers("loss", &[Some(f64::NAN), Some(f64::INFINITY), Some(-1.0), None]);
        assert_eq!(
            Vec::from_iter(axis.positions.iter().map(Option::is_some)),
            [false, false, true, false]
        );
    }
}
