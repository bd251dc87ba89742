//! Hides tuning trials, and the runs that train nothing, from the unfiltered runs table: monitor
//! checks, optimizations, image builds and data-flow previews. The table links to them instead.

use api::now_ms;
use api::protocol::query::{Condition, Operator, Query};
use api::spec::command::{BUILD_MODULE, COHORT_PYTHON_PACKAGE, KIND_COMMAND};
use maud::{Html, html};

use super::{PATH, read_rows, selection_params};
use crate::context::{FormFields, RequestContext};
use crate::page::Result;
use crate::records::{self, KIND_TUNING, SHOW_TRIALS_PARAM};

/// The URL parameter with the time of the first page. A cursor is only valid for one filter, so
/// later pages must exclude the same parents as the first.
pub(super) const AS_OF_PARAM: &str = "as-of";
/// The record kinds whose child runs are hidden. Each group is read with one query, so its kinds
/// share that query's result limit.
const PARENT_KINDS: [&[&str]; 3] = [&[KIND_TUNING], &["monitor", "analysis"], &["optimization"]];
pub(super) const EXPLANATION: &str = "Trials are listed under their tuning job, and checks under \
    their monitor. Optimizations and image builds are left out.";

/// The runs that a table omits.
pub(crate) struct HiddenRuns {
    /// The newest parent records, as `kind/id`. The filter must name each parent, because it cannot
    /// exclude parents by kind.
    parents: Vec<String>,
    /// The ids of the newest image builds, which have no parent.
    builds: Vec<String>,
    is_enabled: bool,
    /// The table's URL parameters, for building links.
    pub(super) fields: FormFields,
}

impl HiddenRuns {
    /// Determines which runs to hide. Nothing is hidden if the user has set a filter.
    pub(crate) async fn read(context: &RequestContext, fields: &FormFields) -> Result<Self> {
        let mut parents = Vec::new();
        if fields.get(SHOW_TRIALS_PARAM).is_some() || !selection_params(fields).0.is_empty() {
            return Ok(Self {
                parents,
                builds: Vec::new(),
                is_enabled: false,
                fields: fields.clone(),
            });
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

        let build_program = format!("python3 -m {COHORT_PYTHON_PACKAGE}.{BUILD_MODULE}");
        let filter = vec![
            Condition::new("created", Operator::LessOrEqual, as_of_ms),
            Condition::new("program", Operator::Contains, build_program),
        ];
        let kinds = vec![KIND_COMMAND.to_owned()];
        let query = Query { kinds, filter, descending: true, ..Query::default() };
        let (build_rows, _) = read_rows(context, &query, &[]).await?;

        Ok(Self {
            parents,
            builds: build_rows.iter().map(|row| row.text("id").to_owned()).collect(),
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

        let exclude_builds = Condition::new("id", Operator::NotIn, self.builds.clone());
        let exclude_builds = (!self.builds.is_empty())
            .then(|| Condition { kind: Some(KIND_COMMAND.into()), ..exclude_builds });

        let exclude_children = self.exclude_children(|_| true);
        [exclude_previews, exclude_builds, exclude_children].into_iter().flatten().collect()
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
    /// there are none.
    pub(super) async fn render_notice(&self, context: &RequestContext) -> Result<Html> {
        if self.parents.is_empty() && self.builds.is_empty() {
            return Ok(html! {});
        }

        let show_all_query =
            self.fields.select(&["sort", "column"]).with(SHOW_TRIALS_PARAM, Some("1"));
        Ok(html! {
            (records::render_tuning_jobs(context, None).await?)
            p.muted #folded {
                (EXPLANATION) " Filters, comparisons and the export include them all. "
                a href=(show_all_query.to_url(PATH)) { "List them here too" }
            }
        })
    }
}
