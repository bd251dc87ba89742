//! Streams all matching runs as CSV.

use std::collections::HashSet;

use api::display::escape_csv_cell;
use api::protocol::query::{Condition, Operator, Query};
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::Experiment;
use futures::{StreamExt, stream};
use serde_json::Value;

use super::columns::{self, ExperimentTitles, RunRow};
use super::{RunsTable, experiment_titles, read_rows};
use crate::context::RequestContext;
use crate::page::Result;

/// The first columns of every export.
const LEADING_COLUMNS: [&str; 3] = ["id", "title", "state"];
/// The allowed clock difference between coordinators and user processes.
const CLOCK_SKEW_MS: u64 = 600_000;

struct CsvExport {
    context: RequestContext,
    columns: Vec<String>,
    experiments: Vec<Experiment>,
    /// A stack of the queries still to run.
    queries: Vec<Query>,
    written_ids: HashSet<String>,
}

impl CsvExport {
    /// Returns the CSV lines for the next page of runs.
    async fn next_page(&mut self) -> Option<Result<String>> {
        let query = self.queries.pop()?;
        let fields = columns::with_required_fields(self.columns.iter().map(String::as_str));
        Some(read_rows(&self.context, &query, &fields).await.map(|(mut rows, cursor)| {
            self.queries.extend(cursor.map(|cursor| Query { cursor: Some(cursor), ..query }));
            rows.retain(|row| self.written_ids.insert(row.text("id").to_owned()));
            format_csv_rows(&rows, &self.columns, &experiment_titles(&self.experiments))
        }))
    }
}

fn format_csv_line(cells: impl Iterator<Item = String>) -> String {
    cells.map(|cell| escape_csv_cell(&cell)).collect::<Vec<_>>().join(",") + "\r\n"
}

fn format_csv_rows(rows: &[RunRow], columns: &[String], titles: &ExperimentTitles<'_>) -> String {
    let format_row = |row: &RunRow| {
        format_csv_line(
            columns.iter().map(|it| row.format_for_export(it, titles).unwrap_or_default()),
        )
    };
    rows.iter().map(format_row).collect()
}

pub(crate) async fn export_csv(context: RequestContext) -> Result<Response> {
    let fields = context.query.with("cursor", None);
    let table = RunsTable::read(&context, &fields, Vec::new()).await?;
    let experiments = context.client.experiments().await?;
    let selected_columns =
        table.columns.into_iter().filter(|column| !LEADING_COLUMNS.contains(&column.as_str()));
    let columns: Vec<String> =
        LEADING_COLUMNS.map(str::to_owned).into_iter().chain(selected_columns).collect();

    let main_query = Query { limit: None, ..table.query };
    // An active run's values can change during the export, and move it to a page that was already
    // read. Two catch-up queries, for active and for recently ended runs, append any that were
    // missed.
    let catch_up_query = |operator, value: Value| {
        let filter = [&main_query.filter[..], &[Condition::new("ended", operator, value)]].concat();
        Query { filter, order: None, ..main_query.clone() }
    };
    let recent_cutoff_ms = api::now_ms() - CLOCK_SKEW_MS;
    let mut queries = match main_query.order.as_deref() {
        Some("created") => Vec::new(),
        _ => vec![
            catch_up_query(Operator::Greater, recent_cutoff_ms.into()),
            catch_up_query(Operator::Equal, Value::Null),
        ],
    };
    queries.push(main_query);

    let header_line = format_csv_line(columns.iter().cloned());
    let export = CsvExport { context, columns, experiments, queries, written_ids: HashSet::new() };
    let pages =
        stream::unfold(
            export,
            |mut export| async move { Some((export.next_page().await?, export)) },
        );
    let chunks = stream::iter([Ok(header_line)])
        .chain(pages)
        .flat_map(|page| stream::iter(to_body_chunks(page)));

    let headers = [
        (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"runs.csv\""),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Converts a page to body chunks. An error aborts the connection so that the download fails; a
/// warning line goes first, in case a proxy hides the abort.
fn to_body_chunks(page: Result<String>) -> Vec<Result<String, String>> {
    match page {
        Ok(lines) => vec![Ok(lines)],
        Err(error) => {
            let text = format!("THIS EXPORT IS INCOMPLETE: {}", error.message);
            vec![Ok(format_csv_line([text].into_iter())), Err(error.message)]
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::page::PageError;

    #[test]
    fn values_are_exact_and_formulas_are_escaped() {
        let row = json!({
            "title": "=1+1", "experiment": "7", "created": 1_000, "duration": 1_500, "metrics.a": -0.1 - 0.2,
            "metrics.b": "NaN", "hyperparameters.c": "-1e-3", "tags.d": "two\nlines",
        });
        let columns =
            "title experiment created duration metrics.a metrics.b hyperparameters.c tags.d tags.e";
        let columns: Vec<_> = columns.split(' ').map(str::to_owned).collect();

        assert_eq!(
            format_csv_rows(
                &[RunRow(serde_json::from_value(row).expect("a row"))],
                &columns,
                &[("7", "@a")].into()
            ),
            "'=1+1,'@a,1970-01-01T00:00:01Z,1.5,-0.30000000000000004,NaN,-1e-3,\"two\nlines\",\r\n"
        );
    }

    #[test]
    fn interrupted_export_writes_a_warning_and_fails() {
        let expected = [Ok("THIS EXPORT IS INCOMPLETE: why\r\n".to_owned()), Err("why".to_owned())];
        assert_eq!(to_body_chunks(Err(PageError::invalid("why"))), expected);
    }
}
