//! `cluster compare` shows the differences between runs.

use clap::Args;
use coordinator_core::kinds::run::{self, ComparisonRow, Run};
use serde_json::json;
use store::{Store, read_packages};

use crate::args::GlobalArgs;
use crate::context::ClusterAccess;
use crate::error::Result;
use crate::output;
use crate::reader::RecordReader;

/// Longer values are truncated in the table, unless they would then look equal.
const MAX_VALUE_CHARS: usize = 60;

/// Arguments of `cluster compare`.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// The names or ids of jobs, commands or other runs. For a single run, all values are shown.
    #[arg(required = true, value_name = "RUN")]
    runs: Vec<String>,
    /// Also show the values that are equal.
    #[arg(long)]
    all: bool,
}

pub async fn compare(global: &GlobalArgs, args: &CompareArgs) -> Result<()> {
    let (access, store_config) = ClusterAccess::find(global)?;
    let client = RecordReader::open(global, &access).await?;
    let mut runs = Vec::new();
    for name in &args.runs {
        runs.push(client.run(name).await?);
    }

    // If the package lists cannot be read, their digests are compared instead.
    let package_lists = match Store::open(&store_config, &store_config.uri) {
        Ok(store) => read_packages(&store, runs.iter().filter_map(Run::packages_digest)).await,
        Err(_) => Default::default(),
    };
    let mut comparisons = run::compare(&runs, &package_lists);
    let total_comparisons = comparisons.len();
    comparisons.retain(|comparison| comparison.differs || args.all || runs.len() == 1);

    if global.json {
        let run_json =
            |it: &Run| json!({ "id": it.id, "name": it.name, "kind": it.kind, "state": it.phase });
        output::print_json(
            &json!({ "runs": Vec::from_iter(runs.iter().map(run_json)), "lines": comparisons }),
        );
        return Ok(());
    }

    output::print_rows(build_table(&runs, &comparisons));
    if comparisons.len() < total_comparisons {
        let prefix = if comparisons.is_empty() { "nothing differs; " } else { "" };
        let equal_values =
            output::format_count(total_comparisons - comparisons.len(), "equal value");
        output::print_line(&format!("{prefix}--all also shows {equal_values}"));
    }
    Ok(())
}

/// Builds a table with a column for each run and a heading for each section.
fn build_table(runs: &[Run], comparisons: &[ComparisonRow]) -> Vec<Vec<String>> {
    let truncate = |text: String| output::truncate(&text, MAX_VALUE_CHARS);
    let build_row = |name: &str, cell: &dyn Fn(&Run) -> String| {
        [name.to_owned()].into_iter().chain(runs.iter().map(cell)).collect()
    };

    let mut rows = vec![build_row("Run", &|run| truncate(run.name.clone()))];
    if runs.iter().any(|run| run.id != run.name) {
        rows.push(build_row("  id", &|run| run.id.clone()));
    }
    rows.push(build_row("  state", &|run| run.phase.to_string()));

    for section in comparisons.chunk_by(|comparison, next| comparison.section == next.section) {
        rows.push(vec![section[0].section.title().to_owned()]);
        for comparison in section {
            let values = comparison
                .shortened_values(truncate)
                .into_iter()
                .map(|it| it.unwrap_or_else(|| "-".into()));
            rows.push([format!("  {}", comparison.name)].into_iter().chain(values).collect());
        }
    }
    rows
}
