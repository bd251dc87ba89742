//! Compares runs: those that `run` names, or with `all` those that match as in the table of runs.

pub(crate) mod parallel;

use std::collections::{BTreeMap, BTreeSet};

use api::count;
use api::protocol::query::{PAGE_RECORDS_MAX, Query};
use api::shown::clip;
use coordinator_core::kinds::run::{Line, Run, Section, compare, is_same_value};
use history::curves::prominence;
use maud::{Markup, html};

use crate::page::{Page, Problem, Result};
use crate::parts::{self, path_of};
use crate::runs::columns::{PARAMETERS, Row};
use crate::visit::{Fields, Visit};
use crate::{charts, runs};

const RUNS_MAX: usize = PAGE_RECORDS_MAX as usize;
/// Up to so many runs are the columns of the table. More are its rows.
const SIDE_BY_SIDE_MAX: usize = 5;
/// Cells that the table has of one section.
const SECTION_CELLS_MAX: usize = 1_500;
const SECTION_LINES_MIN: usize = 6;
/// In `charts.css`.
const COLOURS: usize = 10;

/// The runs that `run` names, each once.
fn named(fields: &Fields) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    fields.all("run").filter(|id| seen.insert(*id)).collect()
}

/// Asks for the chosen runs, the oldest first.
fn query(fields: &Fields) -> Result<Query> {
    match named(fields) {
        _ if fields.get("all").is_some() => {
            Ok(Query { limit: None, descending: false, ..runs::query(&runs::matching(fields))? })
        }
        ids if ids.len() > RUNS_MAX => Err(too_many()),
        ids => Ok(runs::query_ids(ids)),
    }
}

fn too_many() -> Problem {
    Problem::invalid(format!(
        "more than {RUNS_MAX} runs are chosen: narrow the filter, or tick the runs to compare"
    ))
}

/// Some fields of the chosen runs, of which there is at least one.
pub(crate) async fn chosen<'a>(
    visit: &Visit,
    fields: impl Iterator<Item = &'a str>,
) -> Result<Vec<Row>> {
    let fields: Vec<_> = fields.map(str::to_owned).collect();
    match runs::rows(visit, &query(&visit.query)?, &fields).await? {
        (_, Some(_)) => Err(too_many()),
        (rows, _) if rows.is_empty() => Err(Problem::missing("none of these runs exists")),
        (rows, _) => Ok(rows),
    }
}

/// The names of runs, given with their ids. Runs of the same name get a part of their id.
pub(crate) fn labels(runs: &[(&str, &str)]) -> Vec<String> {
    let mut uses = BTreeMap::<&str, usize>::new();
    runs.iter().for_each(|(name, _)| *uses.entry(name).or_default() += 1);
    let label = |(name, id): &(&str, &str)| match uses[name] {
        1 => clip(name, 80),
        _ if id.starts_with(name) => (*id).to_owned(),
        _ => format!("{} ({id:.6})", clip(name, 80)),
    };
    runs.iter().map(label).collect()
}

/// The different values, numbers first and by size, and the place of each value among them.
pub(crate) fn distinct(values: &[Option<String>]) -> (Vec<&str>, Vec<Option<usize>>) {
    let keyed = |(at, value): (usize, &Option<String>)| {
        let text = value.as_ref()?;
        Some((text.parse().unwrap_or(f64::INFINITY), text.to_lowercase(), at))
    };
    let mut order: Vec<_> = values.iter().enumerate().filter_map(keyed).collect();
    order.sort_by(|a, b| f64::total_cmp(&a.0, &b.0).then_with(|| a.1.cmp(&b.1)));
    let (mut found, mut places) = (Vec::<&str>::new(), vec![None; values.len()]);
    for (number, _, at) in order {
        let value = values[at].as_deref().unwrap_or_default();
        // Long integers can differ although they have the same nearest float.
        let mut near = found
            .iter()
            .enumerate()
            .rev()
            .take_while(|(_, it)| it.eq_ignore_ascii_case(value) || it.parse() == Ok(number));
        let place = near.find(|(_, it)| is_same_value(it, value)).map(|(place, _)| place);
        places[at] = place.or(Some(found.len()));
        found.extend(place.is_none().then_some(value));
    }
    (found, places)
}

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let fields = &visit.query;
    let (is_all, ids) = (fields.get("all").is_some(), named(fields));
    if !is_all && ids.is_empty() {
        let body = html! { p.card { "Tick runs in the " a href="/runs" { "table of runs" } " to compare them." } };
        return Ok(Page::new("Compare", body).placed("/runs", ["compare", "--help"]));
    }
    chosen(&visit, std::iter::empty()).await?;
    let mut runs = Vec::new();
    let mut query = query(fields)?;
    // Large records make a page shorter.
    loop {
        let (page, cursor) = visit.client.runs(&query).await?;
        runs.extend(page);
        query.cursor = cursor;
        if query.cursor.is_none() {
            break;
        }
    }
    let lists =
        store::read_packages(&visit.options.store, runs.iter().filter_map(Run::packages_digest))
            .await;
    let mut lines = compare(&runs, &lists);
    lines.retain(|line| line.differs || line.section == Section::Metrics);
    lines.sort_by_cached_key(|it| {
        (it.section, (it.section == Section::Metrics).then(|| prominence(&it.name)))
    });
    let labels =
        labels(&Vec::from_iter(runs.iter().map(|run| (run.name.as_str(), run.id.as_str()))));
    let missing: Vec<_> = ids
        .iter()
        .filter(|id| !runs.iter().any(|run| run.id == **id))
        .map(|id| clip(id, 64))
        .collect();
    let source = fields.only(&["run", "all", "experiment", "state", "filter", "group"]);
    let body = html! {
        @if !is_all && !missing.is_empty() {
            p.notice.warning { "Left out, because there is no such run: " (missing.join(", ")) }
        }
        (charts::of_runs(&visit, &source, grouping(&lines, fields.get("group"))))
        (parallel::card(&runs, &labels, &lines, fields))
        section.card #differences { h2 { "What differs" } (differences(&runs, &labels, &lines, fields)) }
    };
    let command =
        ["compare".to_owned()].into_iter().chain(runs.iter().map(|run| format!("@{}", run.id)));
    let mut page =
        Page::new(format!("Compare {}", count(runs.len(), "run")), body).placed("/runs", command);
    page.assets.extend(charts::ASSETS.into_iter().chain(["runs.css"]));
    page.is_live = runs.iter().any(|run| !run.phase.is_terminal());
    page.actions =
        html! { a.button href=(runs::matching(fields).at("/runs")) { "Choose other runs" } };
    Ok(page)
}

/// Offers the parameters that differ.
fn grouping(lines: &[Line], chosen: Option<&str>) -> Markup {
    let parameters = lines.iter().filter(|line| line.section == Section::Parameters);
    let mut fields: Vec<String> =
        parameters.map(|line| format!("{PARAMETERS}{}", line.name)).collect();
    fields.extend(chosen.filter(|chosen| !fields.iter().any(|it| it == chosen)).map(str::to_owned));
    html! {
        @if !fields.is_empty() {
            label {
                "Group by"
                select name="group" data-reloads {
                    option value="" { "nothing" }
                    @for field in &fields {
                        option value=(field) selected[chosen == Some(field)] { (clip(field.strip_prefix(PARAMETERS).unwrap_or(field), 40)) }
                    }
                }
            }
        }
    }
}

fn differences(runs: &[Run], labels: &[String], lines: &[Line], fields: &Fields) -> Markup {
    let lines_max = (SECTION_CELLS_MAX / runs.len().max(1)).max(SECTION_LINES_MIN);
    let all = lines.chunk_by(|a, b| a.section == b.section);
    let sections: Vec<&[Line]> =
        all.clone().map(|lines| &lines[..lines.len().min(lines_max)]).collect();
    let left_out = all.filter(|lines| lines.len() > lines_max);
    let left_out: Vec<_> = left_out
        .map(|it| format!("{} more of {}", it.len() - lines_max, it[0].section.title()))
        .collect();
    let name = |at: usize| {
        html! {
            @if fields.get("group").is_none() { span class=(swatch(at)) data-run=(runs[at].id) {} }
            a href=(path_of(runs[at].kind, &runs[at].id)) { (parts::clipped(&labels[at], 40)) }
        }
    };
    let cell = |value: &Option<String>, chars| {
        html! {
            td { @match value { Some(value) => (parts::clipped(value, chars)), None => span.muted { "–" } } }
        }
    };
    html! {
        .scroll.differences tabindex="0" role="group" aria-label="What differs" {
            @if runs.len() <= SIDE_BY_SIDE_MAX {
                table.beside {
                    thead { tr { td {} @for at in 0..runs.len() { th scope="col" { (name(at)) } } } }
                    tbody { tr { th scope="row" { "State" } @for run in runs { td { (parts::state(run.phase)) } } } }
                    @for section in &sections { tbody {
                        tr { th scope="rowgroup" colspan=(runs.len() + 1) { (section[0].section.title()) } }
                        @for line in *section {
                            tr { th scope="row" { (parts::clipped(&line.name, 80)) } @for value in &line.shown() { (cell(value, 200)) } }
                        }
                    } }
                }
            } @else {
                @let shown: Vec<_> = sections.iter().copied().flatten().map(Line::shown).collect();
                table {
                    thead {
                        tr { td colspan="2" {} @for section in &sections { th scope="colgroup" colspan=(section.len()) { (section[0].section.title()) } } }
                        tr {
                            th scope="col" { "Run" } th scope="col" { "State" }
                            @for line in sections.iter().copied().flatten() { th scope="col" { (parts::clipped(&line.name, 32)) } }
                        }
                    }
                    tbody { @for (at, run) in runs.iter().enumerate() {
                        tr { th scope="row" { (name(at)) } td { (parts::state(run.phase)) } @for values in &shown { (cell(&values[at], 32)) } }
                    } }
                }
            }
        }
        @if runs.len() > 1 && lines.iter().all(|line| line.section != Section::Parameters) { p.muted { "No parameter differs." } }
        @if !left_out.is_empty() { p.muted { "Not shown: " (left_out.join(", ")) ". The command below lists all that differ." } }
    }
}

/// The classes of the colour that `charts.js` first gives to the run at this place. It keeps `data-run` in step with the charts.
fn swatch(at: usize) -> String {
    format!("swatch c{} shade{}", at % COLOURS, at / COLOURS % 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_sorted_by_size_and_equal_numbers_are_one() {
        let values =
            ["b", "10", "", "9", "1e1", "a", "b"].map(|it| (!it.is_empty()).then(|| it.to_owned()));
        let (found, places) = distinct(&values);
        assert_eq!(found, ["9", "10", "a", "b"]);
        assert_eq!(places, [Some(3), Some(1), None, Some(0), Some(1), Some(2), Some(3)]);
    }

    #[test]
    fn runs_of_one_name_get_different_labels() {
        let runs = [("a", "a"), ("a", "a-2"), ("a", "0123456789"), ("b", "9876543210")];
        assert_eq!(labels(&runs), ["a", "a-2", "a (012345)", "b"]);
    }
}
