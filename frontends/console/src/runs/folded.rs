//! The plain table of runs leaves out the trials of searches, the checks of monitors and the previews of flows, and leads to them.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use api::spec::command::{KIND_COMMAND, OWN_PACKAGE};
use maud::{Markup, html};

use super::{PATH, matching, rows};
use crate::page::Result;
use crate::records::{self, KIND_TUNING, UNFOLDED};
use crate::visit::{Fields, Visit};

/// A cursor holds for one filter only, so later pages fold the records that existed at this time, as the first one did.
pub(super) const AS_OF: &str = "as-of";
/// The kinds whose runs are left out, each with those that count towards the same limit.
const PARENTS: [&[&str]; 2] = [&[KIND_TUNING], &["monitor", "analysis"]];

/// What is left out of a table.
pub(crate) struct Folded {
    /// As the field `parent` has them. A filter cannot say "no parent of this kind", so these are the newest ones.
    parents: Vec<String>,
    is_on: bool,
    /// The address of the table, for its links.
    pub(super) fields: Fields,
}

impl Folded {
    /// Whoever selects runs gets all that match.
    pub(crate) async fn read(visit: &Visit, fields: &Fields) -> Result<Self> {
        let mut parents = Vec::new();
        if fields.get(UNFOLDED).is_some() || !matching(fields).0.is_empty() {
            return Ok(Self { parents, is_on: false, fields: fields.clone() });
        }
        let first =
            fields.get("cursor").and(fields.get(AS_OF)).and_then(|it| it.parse::<u64>().ok());
        let time = first.unwrap_or_else(now_ms);
        for kinds in PARENTS {
            let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
            let filter = vec![Condition::new("created", Operator::LessOrEqual, time)];
            let query = Query { kinds, filter, descending: true, ..Query::default() };
            let (found, _) = rows(visit, &query, &[]).await?;
            parents.extend(found.iter().map(|it| format!("{}/{}", it.text("kind"), it.text("id"))));
        }
        Ok(Self { parents, is_on: true, fields: fields.with(AS_OF, Some(&time.to_string())) })
    }

    /// What the runs that are shown meet.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let preview = format!("python3 -m {OWN_PACKAGE}.flows.editor");
        let preview = Condition::new("program", Operator::NotEqual, preview);
        let preview = self.is_on.then(|| Condition { kind: Some(KIND_COMMAND.into()), ..preview });
        preview.into_iter().chain(self.without(|_| true)).collect()
    }

    /// The same if only trials are left out.
    pub(crate) fn no_trial(&self) -> Vec<Condition> {
        Vec::from_iter(self.without(|parent| parent.starts_with(KIND_TUNING)))
    }

    fn without(&self, is_folded: impl Fn(&String) -> bool) -> Option<Condition> {
        let parents = Vec::from_iter(self.parents.iter().filter(|it| is_folded(it)).cloned());
        (!parents.is_empty()).then(|| Condition::new("parent", Operator::NotIn, parents))
    }

    /// The newest searches, and a line that says what is left out. Empty if nothing is.
    pub(super) async fn show(&self, visit: &Visit) -> Result<Markup> {
        if self.parents.is_empty() {
            return Ok(html! {});
        }
        let all = self.fields.only(&["sort", "column"]).with(UNFOLDED, Some("1"));
        Ok(html! {
            (records::searches(visit, None).await?)
            p.muted #folded {
                "Trials are listed under their tuning job, and checks under their monitor. Filters, comparisons and the export include them. "
                a href=(all.at(PATH)) { "List them here too" }
            }
        })
    }
}
