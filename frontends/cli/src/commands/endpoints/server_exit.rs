//! Shows the last output of a model server that exits during `cluster deploy`. The endpoint's status
//! has only the exit code, because the server writes directly to the log.

use std::time::Duration;

use api::Name;
use api::pb::LogsRequest;
use client::ClusterClient;
use coordinator_core::kinds::endpoint::EndpointRecord;
use tokio_stream::StreamExt;

use crate::output;

/// Part of the error that a replica logs and reports when its server exits (`serve/src/program.rs`).
const SERVER_EXIT_TEXT: &str = "the model's serving program: it has ended";
/// Enough for a panic message, or the end of a traceback.
const MAX_LINES: u64 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the output once, since a restarted server usually fails the same way. Never returns.
pub(super) async fn print_first_exit(client: &ClusterClient, endpoint: &EndpointRecord) -> ! {
    let since_ms = endpoint.status.modified_ms;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        for variant in endpoint.status.all_variants() {
            if let Some(lines) = read_last_output(client, &variant.workload, since_ms).await {
                eprintln!("the model server of `{}` has exited; its log ends with:", endpoint.id);
                for line in lines {
                    eprintln!("  {line}");
                }
                std::future::pending::<!>().await;
            }
        }
    }
}

/// Returns `None` if no server has exited since `since_ms`, or its log cannot be read yet.
async fn read_last_output(
    client: &ClusterClient,
    workload: &Name,
    since_ms: u64,
) -> Option<Vec<String>> {
    let replicas = client.replicas(workload).await.ok()?;
    let failure = replicas.status.first_cause.as_ref()?;
    if failure.time_ms < since_ms || !failure.cause.to_string().contains(SERVER_EXIT_TEXT) {
        return None;
    }

    // Other replicas keep logging, so find the line with which the failed one ended.
    let job = format!("@{}", replicas.id);
    let exit_request = LogsRequest {
        job: job.clone(),
        since_ms,
        patterns: vec![SERVER_EXIT_TEXT.to_owned()],
        tail: Some(1),
        ..Default::default()
    };
    let mut matches = client.read_logs(exit_request).await.ok()?;
    let exit_line = matches.next().await?.ok().filter(|line| line.stream != "gap")?;

    let output_request = LogsRequest {
        job,
        rank: Some(exit_line.rank),
        generation: exit_line.generation,
        end_generation: Some(exit_line.generation + 1),
        first_line: exit_line.sequence.saturating_sub(MAX_LINES),
        last_line: Some(exit_line.sequence),
        ..Default::default()
    };
    let mut stream = client.read_logs(output_request).await.ok()?;

    let mut lines = Vec::new();
    while let Some(line) = stream.next().await {
        lines.push(output::sanitize(&line.ok()?.text));
    }
    Some(lines)
}
