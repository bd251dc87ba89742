//! The plain table of runs leaves out the trials of searches and the checks of monitors, and leads to them.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use maud::{Markup, html};

use super::{PATH, matching, rows};
use crate::page::Result;
use crate::records;
use crate::visit::{Fields, Visit};

/// The field of the address that asks for all runs.
pub(super) const UNFOLDED: &str = "unfolded";
/// A cursor holds for one filter only, so later pages fold the records that existed at this time, as the first one did.
pub(super) const AS_OF: &str = "as-of";
const KIND_TUNING: &str = "tuning";
/// The kinds whose runs are left out, each with those that count towards the same limit.
const PARENTS: [&[&str]; 2] = [&[KIND_TUNING], &["monitor", "analysis"]];
const SEARCHES_MAX: u32 = 5;

/// What is left out of a table.
pub(super) struct Folded {
    /// As the field `parent` has them. A filter cannot say "no parent of this kind", so these are the newest ones.
    parents: Vec<String>,
    /// The address of the table, for its links.
    pub(super) fields: Fields,
}

impl Folded {
    /// Whoever selects runs gets all that match.
    pub(super) async fn read(visit: &Visit, fields: &Fields) -> Result<Self> {
        let mut parents = Vec::new();
        if fields.get(UNFOLDED).is_some() || !matching(fields).0.is_empty() {
            return Ok(Self { parents, fields: fields.clone() });
        }
        let first =
            fields.get("cursor").and(fields.get(AS_OF)).and_then(|it| it.parse::<u64>().ok());
        let time = first.unwrap_or_else(now_ms);
        for kinds in PARENTS {
            let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
            let filter = vec![Condition::new("created", Operator::LessOrEqual, time)];
            let query = Query { kinds, filter, descending: true, ..Query::default() };
            let (found, _) = rows(visit, &query, &["state".to_owned()]).await?;
            parents.extend(found.iter().map(|it| format!("{}/{}", it.text("kind"), it.text("id"))));
        }
        Ok(Self { parents, fields: fields.with(AS_OF, Some(&time.to_string())) })
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        let has_any = !self.parents.is_empty();
        has_any.then(|| Condition::new("parent", Operator::NotIn, self.parents.clone()))
    }

    /// The newest searches, and a line that says what is left out. Empty if nothing is.
    pub(super) async fn show(&self, visit: &Visit) -> Result<Markup> {
        if self.parents.is_empty() {
            return Ok(html! {});
        }
        let kinds = vec![KIND_TUNING.to_owned()];
        let query =
            Query { kinds, descending: true, limit: Some(SEARCHES_MAX), ..Query::default() };
        let (searches, next) = visit.client.entries(&query).await?;
        let all = self.fields.only(&["sort", "column"]).with(UNFOLDED, Some("1"));
        Ok(html! {
            @if !searches.is_empty() {
                section.card #searches {
                    h2 { "Searches" }
                    (records::table(KIND_TUNING, &searches, None))
                    @if next.is_some() { p { a href="/records/tuning" { "Show all searches" } } }
                }
            }
            p.muted #folded {
                "Trials are listed under their search, and checks under their monitor. Filters, comparisons and the export include them. "
                a href=(all.at(PATH)) { "List them here too" }
            }
        })
    }
}
