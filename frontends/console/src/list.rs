//! Filtering, sorting and pagination, which all list pages share and keep in their URL.

use api::protocol::filter;
use api::protocol::query::Query;
use maud::{Html, ToHtml, html};

use crate::context::FormFields;
use crate::page::{PageError, Result};

const ROWS_PER_PAGE: u32 = 50;

/// A list page's path and query parameters.
#[derive(Clone, Copy)]
pub(crate) struct ListView<'a> {
    pub(crate) path: &'a str,
    pub(crate) fields: &'a FormFields,
}

impl<'a> ListView<'a> {
    /// Returns the sort field and whether the order is descending.
    pub(crate) fn order(self) -> (&'a str, bool) {
        let sort = self.fields.get("sort").unwrap_or("-created");
        sort.strip_prefix('-').map_or((sort, false), |field| (field, true))
    }

    fn filter(self) -> Option<String> {
        self.fields.get("filter").filter(|text| !text.trim().is_empty()).map(to_filter_expression)
    }

    /// Builds the query for the current page.
    pub(crate) fn query(self, kinds: &[&str]) -> Result<Query> {
        let filter = self.filter().map(|text| filter::parse(&text)).transpose();
        let (order, descending) = self.order();
        Ok(Query {
            kinds: kinds.iter().map(|kind| (*kind).to_owned()).collect(),
            filter: filter
                .map_err(|reason| PageError::invalid(format!("cannot read the filter: {reason}")))?
                .unwrap_or_default(),
            order: Some(order.to_owned()),
            descending,
            limit: Some(ROWS_PER_PAGE),
            cursor: self.fields.get("cursor").map(str::to_owned),
            validate_names: true,
            ..Query::default()
        })
    }

    /// Renders a column heading. A click sorts by the column, and a second click reverses the
    /// order.
    pub(crate) fn sortable_heading(self, name: impl ToHtml, field: &str) -> Html {
        let (next_sort, arrow) = match self.order() {
            (order, false) if order == field => (format!("-{field}"), " ↑"),
            (order, _) => (field.to_owned(), if order == field { " ↓" } else { "" }),
        };
        html! { a href=(self.fields.with("cursor", None).with("sort", Some(&next_sort)).to_url(self.path)) { (name) (arrow) } }
    }

    /// Renders the links to the first and next pages.
    pub(crate) fn pagination(self, next_cursor: Option<&str>) -> Html {
        let page_url = |cursor| self.fields.with("cursor", cursor).to_url(self.path);
        let is_first = self.fields.get("cursor").is_none();
        html! {
            @if !is_first || next_cursor.is_some() {
                nav.row aria-label="Pages" {
                    @if !is_first { a.button href=(page_url(None)) { "First page" } }
                    @if next_cursor.is_some() { a.button href=(page_url(next_cursor)) rel="next" { "Next page" } }
                }
            }
        }
    }

    /// Returns the CLI flags for the same filter and order.
    pub(crate) fn cli_flags(self) -> Vec<String> {
        let sort = self.fields.get("sort").map(str::to_owned);
        let flags = [("--filter", self.filter()), ("--sort", sort)].into_iter();
        flags.filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten().collect()
    }
}

/// Converts search box input to the filter language. Plain words, or a single quoted string, search
/// the `text` field.
fn to_filter_expression(input: &str) -> String {
    let text = input.trim();
    let is_quoted = |quote: char| {
        let inner = text.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote));
        inner.is_some_and(|inner| !inner.contains(quote))
    };
    let is_operator = |word: &str| ["contains", "in"].contains(&word.to_lowercase().as_str());

    if is_quoted('"') || is_quoted('\'') {
        return format!("text contains {text}");
    }
    if text.contains(['<', '>', '=', '!', '(', '"'])
        || text.split_whitespace().skip(1).any(is_operator)
    {
        return input.to_owned();
    }

    let words = text.split_whitespace().map(|word| format!("text contains \"{word}\""));
    words.collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_words_search_the_text() {
        for (input, expected) in [
            (" Ann's  null ", r#"text contains "Ann's" and text contains "null""#),
            ("in", r#"text contains "in""#),
            ("'<script>'", "text contains '<script>'"),
            ("'tags.a b' = 'c'", "'tags.a b' = 'c'"),
            ("reason contains disk", "reason contains disk"),
            // Leading spaces are preserved, because error positions count them.
            (" a => 1", " a => 1"),
        ] {
            assert_eq!(to_filter_expression(input), expected);
        }
    }
}
