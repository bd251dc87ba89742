//! Hides tuning trials, monitor checks and data-flow previews from the unfiltered runs table, and
//! links to them instead.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use api::spec::command::{COHORT_PYTHON_PACKAGE, KIND_COMMAND};
use maud::{Markup, html};

use super::{PATH, read_rows, selection_params};
use crate::context::{FormFields, RequestContext};
use crate::page::Result;
use crate::records::{self, KIND_TUNING, SHOW_TRIALS_PARAM};

/// The URL parameter with the time of the first page. A cursor is only valid for one filter, so
/// later pages must exclude the same parents as the first.
pub(super) const AS_OF_PARAM: &str = "as-of";
/// The record kinds whose child runs are hidden. Each group is read with one query, so its kinds
/// share that query's result limit.
const PARENT_KINDS: [&[&str]; 2] = [&[KIND_TUNING], &["monitor", "analysis"]];

/// The runs that a table omits.
pub(crate) struct HiddenRuns {
    /// The newest parent records, as `kind/id`. The filter must name each parent, because it cannot
    /// exclude parents by kind.
    parents: Vec<String>,
    is_enabled: bool,
    /// The table's URL parameters, for building links.
    pub(super) fields: FormFields,
}

impl HiddenRuns {
    /// Determines which runs to hide. Nothing is hidden if the user has set a filter.
    pub(crate) async fn read(context: &RequestContext, fields: &FormFields) -> Result<Self> {
        let mut parents = Vec::new();
        if fields.get(SHOW_TRIALS_PARAM).is_some() || !selection_params(fields).0.is_empty() {
            return Ok(Self { parents, is_enabled: false, fields: fields.clone() });
        }

        let first_page_ms =
            fields.get("cursor").and(fields.get(AS_OF_PARAM)).and_then(|it| it.parse::<u64>().ok());
        let as_of_ms = first_page_ms.unwrap_or_else(now_ms);
        for kinds in PARENT_KINDS {
            let kinds = kinds.iter().map(|kind| (*kind).to_owned()).collect();
            let filter = vec![Condition::new("created", Operator::LessOrEqual, as_of_ms)];
            let query = Query { kinds, filter, descending: true, ..Query::default() };
            let (parent_rows, _) = read_rows(context, &query, &[]).await?;
            parents.extend(
                parent_rows.iter().map(|it| format!("{}/{}", it.text("kind"), it.text("id"))),
            );
        }

        Ok(Self {
            parents,
            is_enabled: true,
            fields: fields.with(AS_OF_PARAM, Some(&as_of_ms.to_string())),
        })
    }

    /// Returns the conditions that exclude all hidden runs.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let preview_program = format!("python3 -m {COHORT_PYTHON_PACKAGE}.flows.editor");
        let exclude_previews = Condition::new("program", Operator::NotEqual, preview_program);
        let exclude_previews = self
            .is_enabled
            .then(|| Condition { kind: Some(KIND_COMMAND.into()), ..exclude_previews });
        exclude_previews.into_iter().chain(self.exclude_children(|_| true)).collect()
    }

    /// Returns the conditions that exclude only tuning trials.
    pub(crate) fn exclude_trials(&self) -> Vec<Condition> {
        Vec::from_iter(self.exclude_children(|parent| parent.starts_with(KIND_TUNING)))
    }

    fn exclude_children(&self, is_hidden: impl Fn(&String) -> bool) -> Option<Condition> {
        let parents = Vec::from_iter(self.parents.iter().filter(|it| is_hidden(it)).cloned());
        (!parents.is_empty()).then(|| Condition::new("parent", Operator::NotIn, parents))
    }

    /// Renders the newest tuning jobs and a note about the hidden runs. The markup is empty if
    /// there are no parents.
    pub(super) async fn render_notice(&self, context: &RequestContext) -> Result<Markup> {
        if self.parents.is_empty() {
            return Ok(html! {});
        }

        let show_all_query =
            self.fields.select(&["sort", "column"]).with(SHOW_TRIALS_PARAM, Some("1"));
        Ok(html! {
            (records::render_tuning_jobs(context, None).await?)
            p.muted #folded {
                "Trials are listed under their tuning job, and checks under their monitor. Filters, comparisons and the export include them. "
                a href=(show_all_query.to_url(PATH)) { "List them here too" }
            }
        })
    }
}
