//! The run comparison page. Runs are selected by repeated `run` parameters or, with `all`, by the
//! same filter as in the runs table.

pub(crate) mod parallel;

use std::collections::{BTreeMap, BTreeSet};

use api::display::truncate;
use api::format_count;
use api::protocol::query::{MAX_PAGE_RECORDS, Query};
use coordinator_core::kinds::run::{AttributeSection, ComparisonRow, Run, compare, is_same_value};
use history::curves::display_order;
use maud::{Html, html};

use crate::context::{FormFields, RequestContext};
use crate::page::{Page, PageError, Result};
use crate::parts::{self, record_path};
use crate::runs::columns::{PARAMETER_PREFIX, RunRow};
use crate::{charts, runs};

const MAX_RUNS: usize = MAX_PAGE_RECORDS as usize;
/// Up to this many runs are shown as table columns. More are shown as rows.
const MAX_SIDE_BY_SIDE_RUNS: usize = 5;
/// Maximum number of table cells per section.
const MAX_SECTION_CELLS: usize = 1_500;
/// A section may show this many attributes even if that exceeds the cell limit.
const MIN_SECTION_ATTRIBUTES: usize = 6;
/// The number of colours defined in `charts.css`.
const PALETTE_SIZE: usize = 10;

/// Returns the IDs in the `run` parameters, without duplicates.
fn selected_ids(fields: &FormFields) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    fields.get_all("run").filter(|id| seen.insert(*id)).collect()
}

/// Builds the query for the selected runs, oldest first.
fn selection_query(fields: &FormFields) -> Result<Query> {
    match selected_ids(fields) {
        _ if fields.get("all").is_some() => Ok(Query {
            limit: None,
            descending: false,
            ..runs::build_query(&runs::selection_params(fields))?
        }),
        ids if ids.len() > MAX_RUNS => Err(too_many_runs_error()),
        ids => Ok(runs::query_by_ids(ids)),
    }
}

fn too_many_runs_error() -> PageError {
    PageError::invalid(format!(
        "more than {MAX_RUNS} runs are selected: narrow the filter, or select the runs to compare"
    ))
}

/// Fetches `fields` of the selected runs. Fails if there are none.
pub(crate) async fn selected_rows<'a>(
    context: &RequestContext,
    fields: impl Iterator<Item = &'a str>,
) -> Result<Vec<RunRow>> {
    let fields: Vec<_> = fields.map(str::to_owned).collect();
    match runs::read_rows(context, &selection_query(&context.query)?, &fields).await? {
        // A cursor means that the runs do not fit on one page.
        (_, Some(_)) => Err(too_many_runs_error()),
        (rows, _) if rows.is_empty() => Err(PageError::not_found("none of these runs exists")),
        (rows, _) => Ok(rows),
    }
}

/// Returns a label for each `(name, id)` pair. Duplicate names are disambiguated with the ID.
pub(crate) fn unique_labels(runs: &[(&str, &str)]) -> Vec<String> {
    let mut name_counts = BTreeMap::<&str, usize>::new();
    runs.iter().for_each(|(name, _)| *name_counts.entry(name).or_default() += 1);

    let label = |(name, id): &(&str, &str)| match name_counts[name] {
        1 => truncate(name, 80),
        _ if id.starts_with(name) => (*id).to_owned(),
        _ => format!("{} ({id:.6})", truncate(name, 80)),
    };
    runs.iter().map(label).collect()
}

/// Returns the distinct values, with numbers first in numeric order, and each input's position
/// among them.
pub(crate) fn distinct_values(values: &[Option<String>]) -> (Vec<&str>, Vec<Option<usize>>) {
    let sort_key = |(index, value): (usize, &Option<String>)| {
        let text = value.as_ref()?;
        Some((text.parse().unwrap_or(f64::INFINITY), text.to_lowercase(), index))
    };
    let mut order: Vec<_> = values.iter().enumerate().filter_map(sort_key).collect();
    order.sort_by(|a, b| f64::total_cmp(&a.0, &b.0).then_with(|| a.1.cmp(&b.1)));

    let mut unique_values = Vec::<&str>::new();
    let mut positions = vec![None; values.len()];
    for (number, _, index) in order {
        let value = values[index].as_deref().unwrap_or_default();
        // Different long integers can parse to the same float. Compare exactly with each earlier
        // value that sorts as equal.
        let mut candidates = unique_values
            .iter()
            .enumerate()
            .rev()
            .take_while(|(_, it)| it.eq_ignore_ascii_case(value) || it.parse() == Ok(number));
        let position =
            candidates.find(|(_, it)| is_same_value(it, value)).map(|(position, _)| position);
        positions[index] = position.or(Some(unique_values.len()));
        unique_values.extend(position.is_none().then_some(value));
    }

    (unique_values, positions)
}

pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let fields = &context.query;
    let selects_all = fields.get("all").is_some();
    let ids = selected_ids(fields);
    if !selects_all && ids.is_empty() {
        let body = html! { p.card { "Select runs in the " a href="/runs" { "table of runs" } " to compare them." } };
        return Ok(
            Page::new("Compare", body).with_section_and_command("/runs", ["compare", "--help"])
        );
    }

    // Fail early if there are no runs or too many.
    selected_rows(&context, std::iter::empty()).await?;
    let mut runs = Vec::new();
    let mut query = selection_query(fields)?;
    // Large records can split the result over several pages.
    loop {
        let (page, cursor) = context.client.runs(&query).await?;
        runs.extend(page);
        query.cursor = cursor;
        if query.cursor.is_none() {
            break;
        }
    }

    let package_lists =
        store::read_packages(&context.options.store, runs.iter().filter_map(Run::packages_digest))
            .await;
    let mut attributes = compare(&runs, &package_lists);
    attributes
        .retain(|attribute| attribute.differs || attribute.section == AttributeSection::Metrics);
    attributes.sort_by_cached_key(|attribute| {
        (
            attribute.section,
            (attribute.section == AttributeSection::Metrics)
                .then(|| display_order(&attribute.name)),
        )
    });

    let labels =
        unique_labels(&Vec::from_iter(runs.iter().map(|run| (run.name.as_str(), run.id.as_str()))));
    let missing_ids: Vec<_> = ids
        .iter()
        .filter(|id| !runs.iter().any(|run| run.id == **id))
        .map(|id| truncate(id, 64))
        .collect();

    let curves_query = fields.select(&["run", "all", "experiment", "state", "filter", "group"]);
    let body = html! {
        @if !selects_all && !missing_ids.is_empty() {
            p.notice.warning { "Skipped runs that do not exist: " (missing_ids.join(", ")) }
        }
        (charts::for_runs(&context, &curves_query, group_selector(&attributes, fields.get("group"))))
        (parallel::parallel_card(&runs, &labels, &attributes, fields))
        section.card #differences { h2 { "Differences" } (differences_table(&runs, &labels, &attributes, fields)) }
    };

    let command =
        ["compare".to_owned()].into_iter().chain(runs.iter().map(|run| format!("@{}", run.id)));
    let mut page = Page::new(format!("Compare {}", format_count(runs.len(), "run")), body)
        .with_section_and_command("/runs", command);
    page.assets.extend(charts::ASSETS.into_iter().chain(["runs.css"]));
    page.is_live = runs.iter().any(|run| !run.phase.is_terminal());
    page.actions = html! { a.button href=(runs::selection_params(fields).to_url("/runs")) { "Choose other runs" } };
    Ok(page)
}

/// Renders a selector for grouping by any parameter that differs.
fn group_selector(attributes: &[ComparisonRow], selected_field: Option<&str>) -> Html {
    let parameters =
        attributes.iter().filter(|attribute| attribute.section == AttributeSection::Parameters);
    let mut fields: Vec<String> =
        parameters.map(|attribute| format!("{PARAMETER_PREFIX}{}", attribute.name)).collect();
    fields.extend(
        selected_field
            .filter(|selected_field| !fields.iter().any(|it| it == selected_field))
            .map(str::to_owned),
    );

    html! {
        @if !fields.is_empty() {
            label {
                "Group by"
                select name="group" data-reloads {
                    option value="" { "nothing" }
                    @for field in &fields {
                        option value=(field) selected[selected_field == Some(field)] { (truncate(field.strip_prefix(PARAMETER_PREFIX).unwrap_or(field), 40)) }
                    }
                }
            }
        }
    }
}

fn differences_table(
    runs: &[Run],
    labels: &[String],
    attributes: &[ComparisonRow],
    fields: &FormFields,
) -> Html {
    let max_attributes = (MAX_SECTION_CELLS / runs.len().max(1)).max(MIN_SECTION_ATTRIBUTES);
    let all_sections = attributes.chunk_by(|a, b| a.section == b.section);
    let sections: Vec<&[ComparisonRow]> = all_sections
        .clone()
        .map(|attributes| &attributes[..attributes.len().min(max_attributes)])
        .collect();
    let truncated_sections = all_sections.filter(|attributes| attributes.len() > max_attributes);
    let omissions: Vec<_> = truncated_sections
        .map(|it| format!("{} more of {}", it.len() - max_attributes, it[0].section.title()))
        .collect();

    let run_link = |index: usize| {
        html! {
            @if fields.get("group").is_none() { span class=(swatch_classes(index)) data-run=(runs[index].id) {} }
            a href=(record_path(runs[index].kind, &runs[index].id)) { (parts::render_truncated(&labels[index], 40)) }
        }
    };
    let cell = |value: &Option<String>, max_chars| {
        html! {
            td { @match value { Some(value) => (parts::render_truncated(value, max_chars)), None => span.muted { "–" } } }
        }
    };

    html! {
        .scroll.differences tabindex="0" role="group" aria-label="Differences" {
            @if runs.len() <= MAX_SIDE_BY_SIDE_RUNS {
                table.beside {
                    thead { tr { td {} @for index in 0..runs.len() { th scope="col" { (run_link(index)) } } } }
                    tbody { tr { th scope="row" { "State" } @for run in runs { td { (parts::state_badge(run.phase)) } } } }
                    @for section in &sections { tbody {
                        tr { th scope="rowgroup" colspan=(runs.len() + 1) { (section[0].section.title()) } }
                        @for attribute in *section {
                            tr { th scope="row" { (parts::render_truncated(&attribute.name, 80)) } @for value in &attribute.display_values() { (cell(value, 200)) } }
                        }
                    } }
                }
            } @else {
                @let formatted_attributes: Vec<_> = sections.iter().copied().flatten().map(ComparisonRow::display_values).collect();
                table {
                    thead {
                        tr { td colspan="2" {} @for section in &sections { th scope="colgroup" colspan=(section.len()) { (section[0].section.title()) } } }
                        tr {
                            th scope="col" { "Run" } th scope="col" { "State" }
                            @for attribute in sections.iter().copied().flatten() { th scope="col" { (parts::render_truncated(&attribute.name, 32)) } }
                        }
                    }
                    tbody { @for (index, run) in runs.iter().enumerate() {
                        tr { th scope="row" { (run_link(index)) } td { (parts::state_badge(run.phase)) } @for values in &formatted_attributes { (cell(&values[index], 32)) } }
                    } }
                }
            }
        }
        @if runs.len() > 1 && attributes.iter().all(|attribute| attribute.section != AttributeSection::Parameters) { p.muted { "No parameter differs." } }
        @if !omissions.is_empty() { p.muted { "Not shown: " (omissions.join(", ")) ". The command below lists all differences." } }
    }
}

/// Returns the CSS classes for the colour that `charts.js` initially gives the run at `index`. The
/// script then keeps elements with `data-run` in sync with the charts.
fn swatch_classes(index: usize) -> String {
    format!("swatch c{} shade{}", index % PALETTE_SIZE, index / PALETTE_SIZE % 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_sort_numerically_and_equal_numbers_are_merged() {
        let values =
            ["b", "10", "", "9", "1e1", "a", "b"].map(|it| (!it.is_empty()).then(|| it.to_owned()));
        let (unique_values, positions) = distinct_values(&values);
        assert_eq!(unique_values, ["9", "10", "a", "b"]);
        assert_eq!(positions, [Some(3), Some(1), None, Some(0), Some(1), Some(2), Some(3)]);
    }

    #[test]
    fn runs_with_the_same_name_get_different_labels() {
        let runs = [("a", "a"), ("a", "a-2"), ("a", "0123456789"), ("b", "9876543210")];
        assert_eq!(unique_labels(&runs), ["a", "a-2", "a (012345)", "b"]);
    }
}
