//! `cluster cost` reports spending, and `cluster cleanup` previews what the cleanup rules would do.

use api::cleanup::{Item, Rules};
use api::shown;
use api::spending::{BudgetLine, Idle, Line, Request};
use api::units::Span;
use clap::Args;

use crate::args::{CleanupFlags, Global};
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Arguments of `cluster cost`.
#[derive(Debug, Args)]
pub struct Cost {
    /// Group by project, user, kind, day, month or tag:KEY. Separate several with commas.
    #[arg(long, value_name = "WHAT", value_delimiter = ',', default_value = "project")]
    by: Vec<String>,
    /// The first day or month in UTC, such as 2026-03-15 or 2026-03 [default: the month of --to].
    #[arg(long, value_name = "DAY")]
    from: Option<String>,
    /// The last day or month [default: today].
    #[arg(long, value_name = "DAY")]
    to: Option<String>,
    /// Report endpoints and notebooks that have been idle for this long.
    #[arg(long, value_name = "TIME", default_value = "30m")]
    idle: Span,
}

/// `cluster cost`.
pub async fn cost(global: &Global, Cost { by, from, to, idle }: Cost) -> Result<()> {
    let report = connect(global).await?.cost(Request { from, to, by, idle: Some(idle) }).await?;
    if global.json {
        output::json(&report);
        return Ok(());
    }

    output::line(&format!("from {} to {} (UTC)", report.from, report.to));
    let row = |line: &Line| {
        let named = line.group.iter().map(|it| if it.is_empty() { "-".into() } else { it.clone() });
        named.chain(line.cells()).collect::<Vec<String>>()
    };
    let mut rows: Vec<_> = report.lines.iter().map(row).collect();
    if rows.len() > 1 {
        let mut group = vec![String::new(); report.by.len()];
        group[0] = "total".to_owned();
        rows.push(row(&Line { group, ..report.total.clone() }));
    }

    let header: Vec<&str> = report.by.iter().map(String::as_str).chain(Line::HEADER).collect();
    output::table(&header, rows, "nothing has run");
    report.total.caveat().iter().for_each(|text| output::line(text));

    let budgets: Vec<_> = report.budgets.iter().map(|it| it.cells().to_vec()).collect();
    let unused: Vec<_> = report.idle.iter().map(|it| it.cells().to_vec()).collect();
    let more = [("budgets", &BudgetLine::HEADER[..], budgets), ("idle", &Idle::HEADER[..], unused)];
    for (title, header, rows) in more.into_iter().filter(|(_, _, rows)| !rows.is_empty()) {
        output::line(&format!("\n{title}"));
        output::table(header, rows, "");
    }
    Ok(())
}

/// `cluster cleanup`.
pub async fn cleanup(global: &Global, flags: &CleanupFlags) -> Result<()> {
    let mut rules = Rules::default();
    flags.apply(&mut rules);
    let items = connect(global).await?.cleanup(rules).await?;
    if global.json {
        items.iter().for_each(output::json);
        return Ok(());
    }

    let row = |it: &Item| {
        let verdict = match (&it.kept_by, &it.storage_class) {
            (Some(holder), _) => format!("keep: {holder} refers to it"),
            (None, Some(class)) => format!("move to {class}"),
            (None, None) => "delete".to_owned(),
        };
        vec![
            it.project.clone(),
            it.kind.clone(),
            it.id.clone(),
            shown::ago(it.unused_since_ms),
            verdict,
        ]
    };

    let header = ["project", "kind", "id", "last used", "the rules would"];
    output::table(&header, items.iter().map(row).collect(), "no rule applies to anything now");
    if !items.is_empty() {
        output::line(
            "this was a dry run: the leader applies the rules that `cluster project set` has set",
        );
    }
    Ok(())
}
