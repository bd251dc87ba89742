//! `cluster compare` shows the differences between runs.

use clap::Args;
use coordinator_core::kinds::run::{self, Line, Run};
use serde_json::json;
use store::{Store, read_packages};

use crate::args::Global;
use crate::context::Access;
use crate::error::Result;
use crate::output;
use crate::reader::Reader;

/// Longer values are truncated in the table, unless they would then look equal.
const CHARS_MAX: usize = 60;

/// Arguments of `cluster compare`.
#[derive(Debug, Args)]
pub struct Compare {
    /// The names or ids of jobs, commands or other runs. For a single run, all values are shown.
    #[arg(required = true, value_name = "RUN")]
    runs: Vec<String>,
    /// Also show the values that are equal.
    #[arg(long)]
    all: bool,
}

pub async fn compare(global: &Global, args: &Compare) -> Result<()> {
    let (access, section) = Access::find(global)?;
    let (client, mut runs) = (Reader::open(global, &access).await?, Vec::new());
    for name in &args.runs {
        runs.push(client.run(name).await?);
    }

    // If the package lists cannot be read, their digests are compared instead.
    let lists = match Store::open(&section, &section.uri) {
        Ok(store) => read_packages(&store, runs.iter().filter_map(Run::packages_digest)).await,
        Err(_) => Default::default(),
    };
    let mut lines = run::compare(&runs, &lists);
    let count = lines.len();
    lines.retain(|line| line.differs || args.all || runs.len() == 1);

    if global.json {
        let run =
            |it: &Run| json!({ "id": it.id, "name": it.name, "kind": it.kind, "state": it.phase });
        output::json(&json!({ "runs": Vec::from_iter(runs.iter().map(run)), "lines": lines }));
        return Ok(());
    }

    output::rows(table(&runs, &lines));
    if lines.len() < count {
        let start = if lines.is_empty() { "nothing differs; " } else { "" };
        let same = output::count(count - lines.len(), "equal value");
        output::line(&format!("{start}--all also shows {same}"));
    }
    Ok(())
}

/// Builds a table with a column for each run and a heading for each section.
fn table(runs: &[Run], lines: &[Line]) -> Vec<Vec<String>> {
    let clip = |text: String| output::clip(&text, CHARS_MAX);
    let row = |name: &str, cell: &dyn Fn(&Run) -> String| {
        [name.to_owned()].into_iter().chain(runs.iter().map(cell)).collect()
    };

    let mut rows = vec![row("Run", &|run| clip(run.name.clone()))];
    if runs.iter().any(|run| run.id != run.name) {
        rows.push(row("  id", &|run| run.id.clone()));
    }
    rows.push(row("  state", &|run| run.phase.to_string()));

    for section in lines.chunk_by(|one, next| one.section == next.section) {
        rows.push(vec![section[0].section.title().to_owned()]);
        for line in section {
            let values =
                line.shortened(clip).into_iter().map(|it| it.unwrap_or_else(|| "-".into()));
            rows.push([format!("  {}", line.name)].into_iter().chain(values).collect());
        }
    }
    rows
}
