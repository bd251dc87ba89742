//! `cluster queue`: shows which workloads are waiting and why, and each project's resource usage.

use std::time::Duration;

use api::display;
use api::queue::{ProjectUsage, QueueEntry};
use api::records::DEFAULT_PROJECT;

use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Runs `cluster queue`.
pub async fn show(global: &GlobalArgs) -> Result<()> {
    let queue = connect(global).await?.queue().await?;
    if global.json {
        output::print_json(&queue);
        return Ok(());
    }

    let format_row = |entry: &QueueEntry| {
        vec![
            entry.position.to_string(),
            entry.name.to_string(),
            entry.project.clone(),
            entry.user.clone(),
            entry.priority.to_string(),
            display::format_duration(Duration::from_millis(entry.waited_ms)),
            entry.reason.clone(),
        ]
    };
    let header = ["place", "name", "project", "user", "priority", "waited", "why"];
    let empty_message =
        "nothing is waiting for a slot; `cluster jobs` shows what is starting or running";
    output::print_table(&header, queue.waiting.iter().map(format_row).collect(), empty_message);

    if queue.projects.iter().any(|it| it.project != DEFAULT_PROJECT || !it.quota.is_empty()) {
        let format_row = |usage: &ProjectUsage| {
            let numbers =
                [usage.running.into(), usage.waiting.into(), usage.gpus as f64, usage.cpus];
            let numbers = numbers.map(|number| number.to_string());
            [usage.project.clone()]
                .into_iter()
                .chain(numbers)
                .chain([usage.quota.to_string()])
                .collect()
        };
        let header = ["project", "running", "waiting", "GPUs", "CPUs", "quota"];
        output::print_line("");
        output::print_table(&header, queue.projects.iter().map(format_row).collect(), "");
    }
    Ok(())
}
