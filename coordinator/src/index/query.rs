//! Validates list queries, and encodes and decodes their cursors.

use api::protocol::query::{PAGE_RECORDS_MAX, Query, Wanted};
use api::tracking::{KIND_RUN, RUN_KINDS};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coordinator_core::filter::{self, Key, Predicate, Test, kinds_named, shown};
use coordinator_core::kinds;

use super::select::{Place, Selection};

/// Increase this whenever the list order changes. Older cursors are then refused.
const CURSOR_FORMAT: u32 = 1;

/// A list query that has passed validation.
#[derive(Debug)]
pub(super) struct Checked {
    pub(super) kinds: Vec<&'static str>,
    /// The filter tests, each with the kind that it is restricted to, if any.
    tests: Vec<(Option<String>, Test)>,
    order: Option<String>,
    pub(super) descending: bool,
    pub(super) limit: usize,
    pub(super) after: Option<Place>,
    /// The metrics and hyperparameters that some record must have.
    pub(super) expected: Vec<String>,
    pub(super) wanted: Wanted,
    /// Whether the query sets an explicit limit.
    pub(super) is_limited: bool,
    /// A hash of the query, which distinguishes its cursors from those of other queries.
    mark: String,
}

impl Checked {
    /// Validates a query. The error is a message for the user.
    pub(super) fn new(query: &Query, cluster_id: &str) -> Result<Self, String> {
        let kinds = kinds_named(&query.kinds)?;
        filter::check_size(&query.filter)?;
        if query.limit == Some(0) {
            return Err("the limit of a page is 0: expected at least 1".into());
        }

        let known = filter::fields_of(&kinds);
        let mut expected = Vec::new();
        for field in query.filter.iter().map(|one| &one.field).chain(&query.order) {
            filter::check_field(field, &known)?;
            if query.checks_names && !known.contains(&field.as_str()) && !field.starts_with("tags.")
            {
                expected.push(field.clone());
            }
        }

        let tests = query.filter.iter().map(|one| Ok((one.kind.clone(), Test::new(one)?)));
        let tests = tests.collect::<Result<_, String>>()?;
        let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        let order = query.order.clone().filter(|field| field != "created");

        let list = (CURSOR_FORMAT, cluster_id, &kinds, &query.filter, &order, query.descending);
        let list = serde_json::to_vec(&list).map_err(|error| error.to_string())?;
        let mark = api::hex(&blake3::hash(&list).as_bytes()[..6]);
        let after = query.cursor.as_ref().map(|cursor| place(cursor, &mark)).transpose()?;

        let limit = query.limit.unwrap_or(u32::MAX).min(PAGE_RECORDS_MAX) as usize;
        let (descending, wanted, is_limited) =
            (query.descending, query.wanted.clone(), query.limit.is_some());
        Ok(Self {
            kinds,
            tests,
            order,
            descending,
            limit,
            after,
            expected,
            wanted,
            is_limited,
            mark,
        })
    }

    pub(super) fn selection<'a>(&'a self, kind: &'a str) -> Selection<'a> {
        let tests =
            self.tests.iter().filter(|(only, _)| only.as_ref().is_none_or(|only| only == kind));
        let tests = tests.map(|(_, test)| test).collect();
        Selection { kind, tests, order: self.order.as_deref(), descending: self.descending }
    }

    /// Returns whether the query needs to know which experiments are discarded. Other workload
    /// lists do not wait for the archive.
    pub(super) fn needs_experiments(&self) -> bool {
        let asks = self.tests.iter().any(|(_, test)| test.field == "discarded");
        self.kinds.iter().any(|kind| *kind == KIND_RUN || asks && RUN_KINDS.contains(kind))
    }

    /// Returns whether the query can match archived records of this kind. If not, it does not need
    /// the archive.
    pub(super) fn lists_ended(&self, kind: &str) -> bool {
        kinds::named(kind).is_some_and(|kind| kind.is_archived_when_idle())
            || !self.selection(kind).tests.iter().any(|test| {
                test.field == "ended"
                    && test.is_negated
                    && matches!(test.predicate, Predicate::Present)
            })
    }

    /// Returns the cursor for the page after a record. The cursor encodes the sort position,
    /// because the record itself may be deleted.
    pub(super) fn cursor(&self, Place { value, created, id, kind }: &Place) -> String {
        let value = value.as_ref().map(|key| (matches!(key, Key::Text(_)), key.written()));
        URL_SAFE_NO_PAD.encode(serde_json::json!([self.mark, value, created, id, kind]).to_string())
    }
}

fn place(cursor: &str, mark: &str) -> Result<Place, String> {
    type Parts = (String, Option<(bool, String)>, i64, String, String);
    let json = URL_SAFE_NO_PAD.decode(cursor).unwrap_or_default();
    let Ok((found, value, created, id, kind)) = serde_json::from_slice::<Parts>(&json) else {
        return Err(format!(
            "`{}` is not a cursor: expected the one that came with the former page, unchanged",
            shown(cursor)
        ));
    };

    if found != mark {
        return Err("the cursor is stale: it belongs to another filter, order, cluster or release; repeat the former \
                    request with it, or start again without it"
            .into());
    }

    let value =
        value.map(|(is_text, text)| if is_text { Key::Text(text) } else { Key::parse(&text) });
    Ok(Place { value, created, id, kind })
}
