//! `cluster cost` reports spending, and `cluster cleanup` previews what the cleanup rules would do.

use api::cleanup::{CleanupCandidate, CleanupRules};
use api::display;
use api::spending::{BudgetLine, IdleResource, SpendingLine, SpendingQuery};
use api::units::TimeSpan;
use clap::Args;

use crate::args::{CleanupFlags, GlobalArgs};
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Arguments of `cluster cost`.
#[derive(Debug, Args)]
pub struct CostArgs {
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
    idle: TimeSpan,
}

/// `cluster cost`.
pub async fn print_cost_report(
    global: &GlobalArgs,
    CostArgs { by, from, to, idle }: CostArgs,
) -> Result<()> {
    let report = connect(global)
        .await?
        .cost_report(SpendingQuery { from, to, group_by: by, idle_threshold: Some(idle) })
        .await?;
    if global.json {
        output::print_json(&report);
        return Ok(());
    }

    output::print_line(&format!("from {} to {} (UTC)", report.from, report.to));
    let format_row = |line: &SpendingLine| {
        let group_cells =
            line.group.iter().map(|it| if it.is_empty() { "-".into() } else { it.clone() });
        group_cells.chain(line.cells()).collect::<Vec<String>>()
    };
    let mut rows: Vec<_> = report.lines.iter().map(format_row).collect();
    if rows.len() > 1 {
        let mut group = vec![String::new(); report.group_by.len()];
        group[0] = "total".to_owned();
        rows.push(format_row(&SpendingLine { group, ..report.total.clone() }));
    }

    let header: Vec<&str> =
        report.group_by.iter().map(String::as_str).chain(SpendingLine::HEADER).collect();
    output::print_table(&header, rows, "nothing has run");
    report.total.unpriced_warning().iter().for_each(|text| output::print_line(text));

    let budget_rows: Vec<_> = report.budgets.iter().map(|it| it.cells().to_vec()).collect();
    let idle_rows: Vec<_> = report.idle_resources.iter().map(|it| it.cells().to_vec()).collect();
    let extra_tables = [
        ("budgets", &BudgetLine::HEADER[..], budget_rows),
        ("idle", &IdleResource::HEADER[..], idle_rows),
    ];
    for (title, header, rows) in extra_tables.into_iter().filter(|(_, _, rows)| !rows.is_empty()) {
        output::print_line(&format!("\n{title}"));
        output::print_table(header, rows, "");
    }
    Ok(())
}

/// `cluster cleanup`.
pub async fn preview_cleanup(global: &GlobalArgs, flags: &CleanupFlags) -> Result<()> {
    let mut rules = CleanupRules::default();
    flags.apply_to(&mut rules);
    let items = connect(global).await?.preview_cleanup(rules).await?;
    if global.json {
        items.iter().for_each(output::print_json);
        return Ok(());
    }

    let format_row = |item: &CleanupCandidate| {
        let action = match (&item.kept_by, &item.storage_class) {
            (Some(holder), _) => format!("keep: {holder} refers to it"),
            (None, Some(class)) => format!("move to {class}"),
            (None, None) => "delete".to_owned(),
        };
        vec![
            item.project.clone(),
            item.kind.clone(),
            item.id.clone(),
            display::format_ago(item.unused_since_ms),
            action,
        ]
    };

    let header = ["project", "kind", "id", "last used", "planned action"];
    output::print_table(
        &header,
        items.iter().map(format_row).collect(),
        "no rule applies to anything now",
    );
    if !items.is_empty() {
        output::print_line(
            "this was a dry run: the leader applies the rules set with `cluster project set`",
        );
    }
    Ok(())
}
