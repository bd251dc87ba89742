//! What all lists share: the filter, the order and the page, which are in the address.

use api::protocol::filter;
use api::protocol::query::Query;
use maud::{Markup, Render, html};

use crate::page::{Problem, Result};
use crate::visit::Fields;

const PAGE_ROWS: u32 = 50;

/// A list at its address.
#[derive(Clone, Copy)]
pub(crate) struct List<'a> {
    pub(crate) path: &'a str,
    pub(crate) fields: &'a Fields,
}

impl<'a> List<'a> {
    /// The field by which it is sorted, and whether the largest come first.
    pub(crate) fn order(self) -> (&'a str, bool) {
        let sort = self.fields.get("sort").unwrap_or("-created");
        sort.strip_prefix('-').map_or((sort, false), |field| (field, true))
    }

    fn filter(self) -> Option<String> {
        self.fields.get("filter").filter(|text| !text.trim().is_empty()).map(conditions)
    }

    /// Asks for its page.
    pub(crate) fn query(self, kinds: &[&str]) -> Result<Query> {
        let filter = self.filter().map(|text| filter::parse(&text)).transpose();
        let (order, descending) = self.order();
        Ok(Query {
            kinds: kinds.iter().map(|kind| (*kind).to_owned()).collect(),
            filter: filter
                .map_err(|why| Problem::invalid(format!("cannot read the filter: {why}")))?
                .unwrap_or_default(),
            order: Some(order.to_owned()),
            descending,
            limit: Some(PAGE_ROWS),
            cursor: self.fields.get("cursor").map(str::to_owned),
            checks_names: true,
            ..Query::default()
        })
    }

    /// The heading of a column. A click sorts by it, and another one in the other direction.
    pub(crate) fn heading(self, name: impl Render, field: &str) -> Markup {
        let (next, arrow) = match self.order() {
            (order, false) if order == field => (format!("-{field}"), " ↑"),
            (order, _) => (field.to_owned(), if order == field { " ↓" } else { "" }),
        };
        html! { a href=(self.fields.with("cursor", None).with("sort", Some(&next)).at(self.path)) { (name) (arrow) } }
    }

    /// The links to other pages. `next`: the cursor of the next one.
    pub(crate) fn pages(self, next: Option<&str>) -> Markup {
        let at = |cursor| self.fields.with("cursor", cursor).at(self.path);
        let is_first = self.fields.get("cursor").is_none();
        html! {
            @if !is_first || next.is_some() {
                nav.row aria-label="Pages" {
                    @if !is_first { a.button href=(at(None)) { "First page" } }
                    @if next.is_some() { a.button href=(at(next)) rel="next" { "Next page" } }
                }
            }
        }
    }

    /// The same filter and order on the command line.
    pub(crate) fn flags(self) -> Vec<String> {
        let sort = self.fields.get("sort").map(str::to_owned);
        let flags = [("--filter", self.filter()), ("--sort", sort)].into_iter();
        flags.filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten().collect()
    }
}

/// What was typed, in the filter language. Plain words, or one text in quotes, are searched in the field `text`.
fn conditions(typed: &str) -> String {
    let text = typed.trim();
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
        return typed.to_owned();
    }
    let words = text.split_whitespace().map(|word| format!("text contains \"{word}\""));
    words.collect::<Vec<_>>().join(" and ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_words_search_the_text() {
        for (typed, meant) in [
            (" Ann's  null ", r#"text contains "Ann's" and text contains "null""#),
            ("in", r#"text contains "in""#),
            ("'<script>'", "text contains '<script>'"),
            ("'tags.a b' = 'c'", "'tags.a b' = 'c'"),
            ("reason contains disk", "reason contains disk"),
            // The position of a mistake counts the spaces, too.
            (" a => 1", " a => 1"),
        ] {
            assert_eq!(conditions(typed), meant);
        }
    }
}
