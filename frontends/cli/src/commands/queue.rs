//! `cluster queue`: shows which workloads are waiting and why, and each project's resource usage.

use std::time::Duration;

use api::queue::{Share, Waiting};
use api::records::DEFAULT_PROJECT;
use api::shown;

use crate::args::Global;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// `cluster queue`.
pub async fn show(global: &Global) -> Result<()> {
    let view = connect(global).await?.queue().await?;
    if global.json {
        output::json(&view);
        return Ok(());
    }

    let row = |it: &Waiting| {
        vec![
            it.position.to_string(),
            it.name.to_string(),
            it.project.clone(),
            it.user.clone(),
            it.priority.to_string(),
            shown::span(Duration::from_millis(it.waited_ms)),
            it.reason.clone(),
        ]
    };
    let header = ["place", "name", "project", "user", "priority", "waited", "why"];
    let if_empty = "nothing waits for a slot; `cluster jobs` shows what is starting or running";
    output::table(&header, view.waiting.iter().map(row).collect(), if_empty);

    if view.projects.iter().any(|it| it.project != DEFAULT_PROJECT || !it.quota.is_empty()) {
        let row = |it: &Share| {
            let numbers = [it.running.into(), it.waiting.into(), it.gpus as f64, it.cpus];
            let numbers = numbers.map(|number| number.to_string());
            [it.project.clone()].into_iter().chain(numbers).chain([it.quota.to_string()]).collect()
        };
        let header = ["project", "running", "waiting", "GPUs", "processors", "quota"];
        output::line("");
        output::table(&header, view.projects.iter().map(row).collect(), "");
    }
    Ok(())
}
