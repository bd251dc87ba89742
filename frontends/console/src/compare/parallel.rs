//! Parallel coordinates: an axis for each parameter that differs and one for a metric, and a line for each run.

use api::display::{self, truncate};
use coordinator_core::kinds::run::{AttributeSection, ComparisonRow, Run};
use history::axis::{self, AxisScale};
use maud::{Html, html};

use super::{PALETTE_SIZE, distinct_values, swatch_classes};
use crate::context::FormFields;
use crate::parts::record_path;

const MAX_PARAMETERS: usize = 9;
/// Maximum number of labels per axis.
const MAX_LABELS: usize = 14;
/// The minimum ratio of the largest to the smallest value for a logarithmic axis. In addition, half
/// of the values must be in the lowest fifth of the range.
const MIN_LOG_SCALE_RATIO: f64 = 50.0;
/// Above this value, an integer axis loses its padding to rounding and may end up with zero length.
const MAX_INTEGER_SCALE_VALUE: f64 = 1e15;
/// The number of CSS classes (`tone0`, `tone1`, …) that colour lines from the lowest metric value
/// to the highest.
const TONE_COUNT: f64 = 8.0;
const WIDTH: f64 = 1_200.0;
const MARGIN: f64 = 130.0;
/// The y coordinates of the axis ends, and of runs without a value.
const TOP_Y: f64 = 44.0;
const BOTTOM_Y: f64 = 294.0;
const MISSING_VALUE_Y: f64 = 326.0;

/// One vertical axis. Positions range from 0 to 1.
#[derive(Debug, PartialEq)]
struct ParallelAxis {
    name: String,
    is_logarithmic: bool,
    /// The position of each run.
    positions: Vec<Option<f64>>,
    labels: Vec<(f64, String)>,
}

impl ParallelAxis {
    fn from_numbers(name: &str, numbers: &[Option<f64>]) -> Self {
        let finite_values = || numbers.iter().flatten().copied().filter(|it| it.is_finite());
        let low = finite_values().fold(f64::INFINITY, f64::min);
        let high = finite_values().fold(0.0, f64::max);
        let is_skewed_low =
            2 * finite_values().filter(|it| *it <= high / 5.0).count() >= finite_values().count();
        let is_logarithmic = low > 0.0 && high / low >= MIN_LOG_SCALE_RATIO && is_skewed_low;
        let scale = match is_logarithmic {
            true => AxisScale::Logarithmic,
            false
                if low >= 0.0
                    && high < MAX_INTEGER_SCALE_VALUE
                    && finite_values().all(|it| it.fract() == 0.0) =>
            {
                AxisScale::Integer
            }
            false => AxisScale::Linear,
        };

        let axis = axis::Axis::new(scale, finite_values()).with_padding();
        let positions = numbers.iter().map(|number| axis.position((*number)?)).collect();
        Self { name: name.to_owned(), is_logarithmic, positions, labels: axis.ticks(6) }
    }

    fn from_strings(name: &str, values: &[Option<String>]) -> Self {
        let (unique_values, value_indices) = distinct_values(values);
        let parse_number = |text: &str| text.parse::<f64>().ok().filter(|it| it.is_finite());
        let numbers = Vec::from_iter(values.iter().map(|it| parse_number(it.as_deref()?)));
        let axis = Self::from_numbers(name, &numbers);

        // Numbers that differ only in their last digits, such as long seeds, collapse to one
        // position, so that none is near the top of the axis. Treat them as categories instead.
        let spans_axis =
            unique_values.len() <= 1 || axis.positions.iter().flatten().any(|it| *it > 0.9);
        if spans_axis && unique_values.iter().all(|text| parse_number(text).is_some()) {
            // With only a few values, label the values themselves if they fit.
            let to_label = |(index, text): (usize, &&str)| {
                let position =
                    axis.positions[value_indices.iter().position(|it| *it == Some(index))?]?;
                Some((position, truncate(text, 12)))
            };
            let value_labels: Vec<_> =
                unique_values.iter().enumerate().take(MAX_LABELS).filter_map(to_label).collect();
            let labels_fit = unique_values.len() <= 8
                && value_labels.windows(2).all(|pair| pair[1].0 - pair[0].0 > 0.06);
            return if labels_fit { Self { labels: value_labels, ..axis } } else { axis };
        }

        let position = |index: usize| 1.0 - (index as f64 + 0.5) / unique_values.len() as f64;
        let labelled_values =
            unique_values.iter().enumerate().step_by(unique_values.len().div_ceil(MAX_LABELS));
        Self {
            name: name.to_owned(),
            is_logarithmic: false,
            positions: value_indices.iter().map(|index| index.map(position)).collect(),
            labels: labelled_values
                .map(|(index, text)| (position(index), elide_middle(text)))
                .collect(),
        }
    }
}

/// Shortens a label in the middle, because long values often differ only at the end.
fn elide_middle(text: &str) -> String {
    match text.chars().count() {
        ..=16 => text.to_owned(),
        count => text.chars().take(8).chain(['…']).chain(text.chars().skip(count - 7)).collect(),
    }
}

fn y_coordinate(position: Option<f64>) -> f64 {
    position.map_or(MISSING_VALUE_Y, |position| (BOTTOM_Y + (TOP_Y - BOTTOM_Y) * position).round())
}

/// Renders the plot's card. `attributes` holds the differing parameters and all metrics. The query
/// parameter `by` selects the metric.
pub(super) fn parallel_card(
    runs: &[Run],
    labels: &[String],
    attributes: &[ComparisonRow],
    fields: &FormFields,
) -> Html {
    let attributes_in =
        |section| attributes.iter().filter(move |attribute| attribute.section == section);
    let value_count = |attribute: &ComparisonRow| attribute.values.iter().flatten().count();
    let default_metric = || {
        attributes_in(AttributeSection::Metrics)
            .min_by_key(|attribute| runs.len() - value_count(attribute))
    };
    let metric = attributes_in(AttributeSection::Metrics)
        .find(|attribute| Some(attribute.name.as_str()) == fields.get("by"))
        .or_else(default_metric);

    // Ignore a sweep's parent run. It has no result and no parameters, so it would make every
    // parameter appear to differ.
    let differs = |attribute: &&ComparisonRow| {
        let pairs = attribute.values.iter().zip(metric.iter().flat_map(|it| &it.values));
        let mut values =
            pairs.filter(|(value, result)| value.is_some() || result.is_some()).map(|it| it.0);
        values.next().is_some_and(|first| values.any(|value| value != first))
    };
    let mut parameters: Vec<_> =
        attributes_in(AttributeSection::Parameters).filter(differs).collect();

    // If the palette has a colour for each run, lines match the runs' metric curves. Otherwise,
    // they are coloured by metric value.
    let uses_run_colours = runs.len() <= PALETTE_SIZE && fields.get("group").is_none();
    let Some(metric) = metric.filter(|_| !parameters.is_empty() && runs.len() > 2) else {
        return html! {};
    };

    // Sort uninformative parameters last, such as a path that is different in every run.
    parameters.sort_by_cached_key(|attribute| {
        let unique_values = distinct_values(&attribute.values).0;
        (
            unique_values.len() == 1
                || (unique_values.len() > MAX_LABELS && unique_values[0].parse::<f64>().is_err()),
            runs.len() - value_count(attribute),
        )
    });

    let columns = Vec::from_iter(parameters.iter().map(|it| (it.name.as_str(), &it.values[..])));
    let run_lines = runs.iter().enumerate().map(|(run_index, run)| RunLine {
        label: &labels[run_index],
        path: Some(record_path(run.kind, &run.id)),
        value: run.metrics.get(&metric.name).copied(),
        swatch: uses_run_colours.then(|| (swatch_classes(run_index), run.id.as_str())),
    });

    html! {
        section.card #parallel {
            .row {
                h2.grow { "Parameters and result" }
                label data-keep {
                    "Metric "
                    select name="by" data-reloads="parallel" {
                        @for attribute in attributes_in(AttributeSection::Metrics) { option value=(attribute.name) selected[attribute.name == metric.name] { (truncate(&attribute.name, 60)) } }
                    }
                }
            }
            (render_plot(&columns, &metric.name, &Vec::from_iter(run_lines)))
        }
    }
}

/// The line of one run.
pub(crate) struct RunLine<'a> {
    pub(crate) label: &'a str,
    /// The URL path of the run's page.
    pub(crate) path: Option<String>,
    pub(crate) value: Option<f64>,
    /// The run's colour classes and ID. If `None`, the line is coloured by its value.
    pub(crate) swatch: Option<(String, &'a str)>,
}

/// Renders the plot. `parameters` must not be empty, and each has a name and one value per run.
pub(crate) fn render_plot(
    parameters: &[(&str, &[Option<String>])],
    metric: &str,
    run_lines: &[RunLine<'_>],
) -> Html {
    let (parameters, omitted_parameters) =
        parameters.split_at(parameters.len().min(MAX_PARAMETERS));
    let mut axes: Vec<_> =
        parameters.iter().map(|(name, values)| ParallelAxis::from_strings(name, values)).collect();
    axes.push(ParallelAxis::from_numbers(
        metric,
        &Vec::from_iter(run_lines.iter().map(|it| it.value)),
    ));

    let axis_spacing = ((WIDTH - 2.0 * MARGIN) / parameters.len() as f64).round();
    let metric_axis = &axes[parameters.len()];
    let x = |index: usize| MARGIN + axis_spacing * index as f64;
    let svg_path = |run_index: usize| {
        let curve = |(index, pair): (usize, &[ParallelAxis])| {
            let middle = x(index) + axis_spacing / 2.0;
            let from = y_coordinate(pair[0].positions[run_index]);
            let to = y_coordinate(pair[1].positions[run_index]);
            format!("C{middle} {from} {middle} {to} {} {to}", x(index + 1))
        };
        let curves: String = axes.windows(2).enumerate().map(curve).collect();
        format!("M{MARGIN} {}{curves}", y_coordinate(axes[0].positions[run_index]))
    };

    html! {
        .scroll tabindex="0" role="group" aria-label="Parallel coordinates; the next table has the same values" {
            svg.parallel viewBox={ "0 0 " (WIDTH) " " (MISSING_VALUE_Y + 14.0) } {
                g.lines { @for (run_index, RunLine { label, path: page, value, swatch }) in run_lines.iter().enumerate() {
                    @let label = format!("{label}: {}", value.map_or("no value".into(), display::format_metric));
                    @let tone = metric_axis.positions[run_index].map(|it| format!("tone{}", (it * TONE_COUNT).min(TONE_COUNT - 1.0) as u8));
                    a href=[page] tabindex="-1" aria-label=(label) {
                        title { (label) }
                        path class=[swatch.as_ref().map(|it| &it.0).or(tone.as_ref())] data-run=[swatch.as_ref().map(|it| it.1)] d=(svg_path(run_index)) {}
                    }
                } }
                @for (index, axis) in axes.iter().enumerate() {
                    @let (label_offset, anchor) = if index == parameters.len() { (8, "start") } else { (-8, "end") };
                    g.axis transform={ "translate(" (x(index)) ")" } text-anchor=(anchor) {
                        text.name y="16" text-anchor="middle" { title { (axis.name) } (truncate(&axis.name, (axis_spacing.min(240.0) / 8.0) as usize)) }
                        @if axis.is_logarithmic { text y="32" text-anchor="middle" { "logarithmic" } }
                        line y1=(TOP_Y) y2=(BOTTOM_Y) {}
                        @for (position, label) in &axis.labels {
                            @let y = y_coordinate(Some(*position));
                            line x1="-3" x2="3" y1=(y) y2=(y) {}
                            text x=(label_offset) y=(y + 4.0) { (label) }
                        }
                        @if axis.positions.contains(&None) {
                            text x=(label_offset) y=(MISSING_VALUE_Y + 4.0) { @if label_offset > 0 { "none or not finite" } @else { "none" } }
                        }
                    }
                }
            }
        }
        @if !omitted_parameters.is_empty() { p.muted { "Not drawn: " (api::format_count(omitted_parameters.len(), "more parameter")) "." } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the axis is logarithmic, its positions in percent, and its labels.
    fn describe_axis(values: &str) -> (bool, Vec<Option<u8>>, String) {
        let values: Vec<_> =
            values.split(' ').map(|it| (it != "-").then(|| it.to_owned())).collect();
        let ParallelAxis { is_logarithmic, positions, labels, .. } =
            ParallelAxis::from_strings("a", &values);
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
            describe_axis("4 2 - 6"),
            (false, vec![Some(50), Some(2), None, Some(98)], "2 4 6".into())
        );
        assert_eq!(
            describe_axis("1e-4 0.01 1"),
            (true, vec![Some(2), Some(50), Some(98)], "1e-4 0.01 1".into())
        );
        assert_eq!(
            describe_axis("0 1 100"),
            (false, vec![Some(2), Some(3), Some(98)], "0 20 40 60 80 100".into())
        );
        assert_eq!(
            describe_axis("sgd 1 sgd"),
            (false, vec![Some(25), Some(75), Some(25)], "1 sgd".into())
        );
        assert_eq!(describe_axis("3 -").1, [Some(50), None]);
    }

    #[test]
    fn long_numbers_get_distinct_positions() {
        assert_eq!(
            describe_axis("123456789012345678904 123456789012345678905"),
            (false, vec![Some(75), Some(25)], "12345678…5678904 12345678…5678905".into())
        );
    }

    #[test]
    fn every_finite_number_is_on_its_axis() {
        let magnitudes =
            [0.0, 5e-324, 1e-305, 1e-300, 1.0, 9e14, 1e15, 9e15, 1.2e20, 1e300, f64::MAX];
        let samples = magnitudes.into_iter().flat_map(|it: f64| [it, -it, it.next_down()]);
        for (first_value, second_value) in
            samples.clone().flat_map(|first_value| samples.clone().map(move |it| (first_value, it)))
        {
            let metric = ParallelAxis::from_numbers("a", &[Some(first_value), Some(second_value)]);
            let parameter = ParallelAxis::from_strings(
                "a",
                &[first_value, second_value].map(|it| Some(it.to_string())),
            );
            for ParallelAxis { positions, labels, .. } in [metric, parameter] {
                let mut all_positions =
                    positions.into_iter().chain(labels.iter().map(|it| Some(it.0)));
                let is_on_axis = |it: Option<f64>| it.is_some_and(|it| (0.0..=1.0).contains(&it));
                assert!(all_positions.all(is_on_axis), "{first_value:e} and {second_value:e}");
            }
        }
    }

    #[test]
    fn a_metric_that_is_not_finite_has_no_position() {
        let axis = ParallelAxis::from_numbers(
            "loss",
            &[Some(f64::NAN), Some(f64::INFINITY), Some(-1.0), None],
        );
        assert_eq!(
            Vec::from_iter(axis.positions.iter().map(Option::is_some)),
            [false, false, true, false]
        );
    }
}
