//! `cluster workers`, `cluster drain` and `cluster undrain`.

use api::Name;
use api::protocol::command::Command;
use api::records::{WorkerState, WorkerView};
use clap::Args;

use crate::args::{DrainArgs, GlobalArgs, WorkerNameArgs};
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// Arguments of `cluster workers`.
#[derive(Debug, Args)]
pub struct WorkersArgs {
    /// Also list workers that were lost or left in the last 7 days, and when each was last seen.
    #[arg(long, short)]
    all: bool,
    /// Remove a lost or departed worker from the list, which also clears its alert.
    #[arg(long, value_name = "WORKER", conflicts_with = "all")]
    forget: Option<Name>,
}

/// `cluster workers`.
pub async fn list(global: &GlobalArgs, args: WorkersArgs) -> Result<()> {
    let client = connect(global).await?;
    if let Some(worker) = args.forget {
        let name: String = client.execute(&Command::ForgetWorker { worker }).await?;
        let message = format!("worker `{name}` is no longer listed");
        output::print_result(global, &serde_json::json!({ "name": name }), &message);
        return Ok(());
    }

    let workers = if args.all { client.all_workers().await? } else { client.workers().await? };
    if global.json {
        workers.iter().for_each(output::print_json);
        return Ok(());
    }

    let has_labels = workers.iter().any(|worker| !worker.resources.labels.is_empty());
    let format_row = |worker: &WorkerView| {
        let labels = worker.resources.labels.iter().map(|(key, value)| format!("{key}={value}"));
        let mut row = vec![
            worker.name.to_string(),
            worker.host.clone(),
            worker.state.to_string(),
            format!("{} of {}", worker.used_slots, worker.slots),
            worker.tasks.join(" "),
            worker.reason.clone(),
        ];
        row.extend(args.all.then(|| worker.last_seen_ms.map_or("-".into(), output::format_ago)));
        row.extend(has_labels.then(|| Vec::from_iter(labels).join(" ")));
        row
    };

    let mut header = vec!["name", "host", "state", "slots used", "tasks", "reason"];
    header.extend(args.all.then_some("last seen"));
    header.extend(has_labels.then_some("labels"));
    output::print_list(global, &workers, &header, format_row, "no workers");
    Ok(())
}

/// `cluster drain WORKER`.
pub async fn drain(global: &GlobalArgs, args: &DrainArgs) -> Result<()> {
    let name: Name = args.worker.parse()?;
    let worker = connect(global).await?.drain(&name, args.deadline).await?;
    let tasks = output::format_count(worker.tasks.len(), "task");
    let message = match worker.state {
        WorkerState::Drained => format!("worker `{name}` is drained"),
        state => format!("worker `{name}` is {state}: waiting for {tasks} to leave"),
    };
    output::print_result(global, &worker, &message);
    Ok(())
}

/// `cluster undrain WORKER`.
pub async fn undrain(global: &GlobalArgs, args: &WorkerNameArgs) -> Result<()> {
    let name: Name = args.worker.parse()?;
    let worker = connect(global).await?.undrain(&name).await?;
    let message = format!("worker `{name}` accepts tasks again");
    output::print_result(global, &worker, &message);
    Ok(())
}
