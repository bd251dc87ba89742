//! Validates list queries, and encodes and decodes their cursors.

use api::protocol::query::{MAX_PAGE_RECORDS, Query, QueryProjection};
use api::tracking::{KIND_RUN, RUN_KINDS};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use coordinator_core::filter::{
    self, CellKey, FieldFilter, Predicate, resolve_kinds, sanitize_for_error,
};
use coordinator_core::kinds;

use super::select::{RecordSelection, SortPosition};

/// Increase this whenever the list order changes. Older cursors are then rejected.
const CURSOR_FORMAT: u32 = 1;

/// A list query that has passed validation.
#[derive(Debug)]
pub(super) struct ValidatedQuery {
    pub(super) kinds: Vec<&'static str>,
    /// The field filters, each with the record kind that it is restricted to, if any.
    tests: Vec<(Option<String>, FieldFilter)>,
    order: Option<String>,
    pub(super) descending: bool,
    pub(super) limit: usize,
    pub(super) after: Option<SortPosition>,
    /// The metrics and hyperparameters that the query names. The query is rejected if one of them
    /// occurs in no record.
    pub(super) required_fields: Vec<String>,
    pub(super) output: QueryProjection,
    /// Whether the query sets an explicit limit.
    pub(super) is_limited: bool,
    /// A hash of the query, which distinguishes its cursors from those of other queries.
    query_hash: String,
}

impl ValidatedQuery {
    /// Validates a query. The error is a message for the user.
    pub(super) fn new(query: &Query, cluster_id: &str) -> Result<Self, String> {
        let kinds = resolve_kinds(&query.kinds)?;
        filter::check_size(&query.filter)?;
        if query.limit == Some(0) {
            return Err("the page limit is 0: expected at least 1".into());
        }

        let known_fields = filter::filterable_fields(&kinds);
        let mut required_fields = Vec::new();
        for field in query.filter.iter().map(|condition| &condition.field).chain(&query.order) {
            filter::check_field(field, &known_fields)?;
            if query.validate_names
                && !known_fields.contains(&field.as_str())
                && !field.starts_with("tags.")
            {
                required_fields.push(field.clone());
            }
        }

        let filters = query
            .filter
            .iter()
            .map(|condition| Ok((condition.kind.clone(), FieldFilter::new(condition)?)));
        let filters = filters.collect::<Result<_, String>>()?;
        let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        let order = query.order.clone().filter(|field| field != "created");

        let identity = (CURSOR_FORMAT, cluster_id, &kinds, &query.filter, &order, query.descending);
        let identity = serde_json::to_vec(&identity).map_err(|error| error.to_string())?;
        let query_hash = api::hex(&blake3::hash(&identity).as_bytes()[..6]);
        let after =
            query.cursor.as_ref().map(|cursor| decode_cursor(cursor, &query_hash)).transpose()?;

        let limit = query.limit.unwrap_or(u32::MAX).min(MAX_PAGE_RECORDS) as usize;
        let descending = query.descending;
        let output = query.projection.clone();
        let is_limited = query.limit.is_some();
        Ok(Self {
            kinds,
            tests: filters,
            order,
            descending,
            limit,
            after,
            required_fields,
            output,
            is_limited,
            query_hash,
        })
    }

    pub(super) fn selection<'a>(&'a self, kind: &'a str) -> RecordSelection<'a> {
        let filters = self.tests.iter().filter(|(restricted_kind, _)| {
            restricted_kind.as_ref().is_none_or(|restricted_kind| restricted_kind == kind)
        });
        let filters = filters.map(|(_, field_filter)| field_filter).collect();
        RecordSelection {
            kind,
            tests: filters,
            order: self.order.as_deref(),
            descending: self.descending,
        }
    }

    /// Returns whether the query needs to know which experiments are discarded. Finding out may
    /// mean waiting for the archive, so a list of workloads does so only if it filters on
    /// `discarded`.
    pub(super) fn needs_experiments(&self) -> bool {
        let filters_on_discarded =
            self.tests.iter().any(|(_, field_filter)| field_filter.field == "discarded");
        self.kinds
            .iter()
            .any(|kind| *kind == KIND_RUN || filters_on_discarded && RUN_KINDS.contains(kind))
    }

    /// Returns whether the query can match archived records of this kind. If not, it does not need
    /// the archive.
    pub(super) fn may_match_archived(&self, kind: &str) -> bool {
        // Most kinds are archived only after they end, so a filter for records without `ended`
        // rules out the archive.
        kinds::by_name(kind).is_some_and(|kind| kind.is_archived_when_idle())
            || !self.selection(kind).tests.iter().any(|field_filter| {
                field_filter.field == "ended"
                    && field_filter.is_negated
                    && matches!(field_filter.predicate, Predicate::Present)
            })
    }

    /// Returns the cursor for the page after a record. The cursor encodes the sort position,
    /// because the record itself may be deleted.
    pub(super) fn encode_cursor(
        &self,
        SortPosition { value, created_ms: created, id, kind }: &SortPosition,
    ) -> String {
        let value = value.as_ref().map(|key| (matches!(key, CellKey::Text(_)), key.to_text()));
        URL_SAFE_NO_PAD
            .encode(serde_json::json!([self.query_hash, value, created, id, kind]).to_string())
    }
}

fn decode_cursor(cursor: &str, query_hash: &str) -> Result<SortPosition, String> {
    // The query hash, the sort value as (is a string, text), the creation time, the id and the
    // kind.
    type CursorFields = (String, Option<(bool, String)>, i64, String, String);
    let json = URL_SAFE_NO_PAD.decode(cursor).unwrap_or_default();
    let Ok((cursor_hash, value, created, id, kind)) = serde_json::from_slice::<CursorFields>(&json)
    else {
        return Err(format!(
            "`{}` is not a cursor: expected the cursor returned with the previous page, unchanged",
            sanitize_for_error(cursor)
        ));
    };

    if cursor_hash != query_hash {
        return Err(
            "the cursor is stale: it belongs to another filter, order, cluster or release; \
                    repeat the previous request with it, or start again without it"
                .into(),
        );
    }

    let value = value
        .map(|(is_text, text)| if is_text { CellKey::Text(text) } else { CellKey::parse(&text) });
    Ok(SortPosition { value, created_ms: created, id, kind })
}
