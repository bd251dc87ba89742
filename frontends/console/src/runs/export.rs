//! All runs that match, as CSV.

use std::collections::HashSet;

use api::protocol::query::{Condition, Operator, Query};
use api::shown::csv_cell;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::Experiment;
use futures::{StreamExt, stream};
use serde_json::Value;

use super::columns::{self, Row, Titles};
use super::{Table, rows, titles};
use crate::page::Result;
use crate::visit::Visit;

/// Every export begins with these.
const FIRST: [&str; 3] = ["id", "title", "state"];
/// The clocks of coordinators and programs may differ by so much.
const CLOCKS_MS: u64 = 600_000;

struct Export {
    visit: Visit,
    columns: Vec<String>,
    experiments: Vec<Experiment>,
    /// What remains to be read, the last one first.
    queries: Vec<Query>,
    written: HashSet<String>,
}

impl Export {
    /// The lines of the next page.
    async fn next(&mut self) -> Option<Result<String>> {
        let query = self.queries.pop()?;
        let fields = columns::fields_for(self.columns.iter().map(String::as_str));
        Some(rows(&self.visit, &query, &fields).await.map(|(mut rows, cursor)| {
            self.queries.extend(cursor.map(|cursor| Query { cursor: Some(cursor), ..query }));
            rows.retain(|row| self.written.insert(row.text("id").to_owned()));
            lines(&rows, &self.columns, &titles(&self.experiments))
        }))
    }
}

fn line(cells: impl Iterator<Item = String>) -> String {
    cells.map(|cell| csv_cell(&cell)).collect::<Vec<_>>().join(",") + "\r\n"
}

fn lines(rows: &[Row], columns: &[String], titles: &Titles<'_>) -> String {
    let cells =
        |row: &Row| line(columns.iter().map(|it| row.exported(it, titles).unwrap_or_default()));
    rows.iter().map(cells).collect()
}

pub(crate) async fn export(visit: Visit) -> Result<Response> {
    let fields = visit.query.with("cursor", None);
    let (table, experiments) =
        (Table::read(&visit, &fields, Vec::new()).await?, visit.client.experiments().await?);
    let chosen = table.columns.into_iter().filter(|column| !FIRST.contains(&column.as_str()));
    let columns: Vec<String> = FIRST.map(str::to_owned).into_iter().chain(chosen).collect();
    let all = Query { limit: None, ..table.query };
    // The metrics of a run that has not ended can move it from a later page to an earlier one. Such a run comes last.
    let moved = |operator, value: Value| {
        let filter = [&all.filter[..], &[Condition::new("ended", operator, value)]].concat();
        Query { filter, order: None, ..all.clone() }
    };
    let lately = api::now_ms() - CLOCKS_MS;
    let mut queries = match all.order.as_deref() {
        Some("created") => Vec::new(),
        _ => vec![moved(Operator::Greater, lately.into()), moved(Operator::Equal, Value::Null)],
    };
    queries.push(all);
    let head = line(columns.iter().cloned());
    let export = Export { visit, columns, experiments, queries, written: HashSet::new() };
    let pages =
        stream::unfold(export, |mut export| async move { Some((export.next().await?, export)) });
    let chunks =
        stream::iter([Ok(head)]).chain(pages).flat_map(|page| stream::iter(chunks_of(page)));
    let headers = [
        (header::CONTENT_TYPE, "text/csv; charset=utf-8"),
        (header::CONTENT_DISPOSITION, "attachment; filename=\"runs.csv\""),
    ];
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// An error breaks the connection, so the download fails. The line before it is for proxies that hide this.
fn chunks_of(page: Result<String>) -> Vec<Result<String, String>> {
    match page {
        Ok(lines) => vec![Ok(lines)],
        Err(problem) => {
            let text = format!("THIS EXPORT IS INCOMPLETE: {}", problem.message);
            vec![Ok(line([text].into_iter())), Err(problem.message)]
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::page::Problem;

    #[test]
    fn values_are_exact_and_no_formulas() {
        let row = json!({
            "title": "=1+1", "experiment": "7", "created": 1_000, "duration": 1_500, "metrics.a": -0.1 - 0.2,
            "metrics.b": "NaN", "hyperparameters.c": "-1e-3", "tags.d": "two\nlines",
        });
        let columns =
            "title experiment created duration metrics.a metrics.b hyperparameters.c tags.d tags.e";
        let columns: Vec<_> = columns.split(' ').map(str::to_owned).collect();
        assert_eq!(
            lines(
                &[Row(serde_json::from_value(row).expect("a row"))],
                &columns,
                &[("7", "@a")].into()
            ),
            "'=1+1,'@a,1970-01-01T00:00:01Z,1.5,-0.30000000000000004,NaN,-1e-3,\"two\nlines\",\r\n"
        );
    }

    #[test]
    fn an_export_that_breaks_off_says_so_and_fails() {
        let expected = [Ok("THIS EXPORT IS INCOMPLETE: why\r\n".to_owned()), Err("why".to_owned())];
        assert_eq!(chunks_of(Err(Problem::invalid("why"))), expected);
    }
}
