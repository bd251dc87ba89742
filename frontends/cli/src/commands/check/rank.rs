//! One rank of `cluster check gpu --cluster`, which a worker starts for one GPU. Like the
//! single-host check, the rank runs the all-reduce in a subprocess. It prints the results as JSON
//! lines, which the client reads from the log.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trainer::check::{AllReduceResult, CheckEvent, HostInfo};
use worker::LockedMemory;

use super::stages::all_reduce_task;
use super::subprocess::CheckProcess;
use super::{CheckGpuArgs, describe_host};
use crate::error::{CliError, Result};
use crate::output;

/// The environment variable with the process group's secret.
pub const SECRET_VARIABLE: &str = "CHECK_SECRET";

/// A JSON line that a rank writes to its standard output.
#[derive(Serialize, Deserialize)]
pub enum RankMessage {
    /// The host's description, sent only by the first rank on each worker.
    Host(HostInfo, LockedMemory),
    #[serde(rename = "Sum")]
    Measurement(AllReduceResult),
    /// The rank's last message, with the reason if it failed.
    #[serde(rename = "Ended")]
    Finished(Option<String>),
}

fn print_message(message: &RankMessage) {
    output::print_line(&json!(message).to_string());
}

/// Runs the rank. Fails if the all-reduce does, so that the cluster stops the other ranks.
pub async fn run(args: &CheckGpuArgs) -> Result<()> {
    let outcome = measure(args).await;
    print_message(&RankMessage::Finished(outcome.clone().err()));
    outcome.map_err(CliError::internal)
}

async fn measure(args: &CheckGpuArgs) -> Result<(), String> {
    let read_env = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let read_env_number =
        |name: &str| read_env(name)?.parse::<u32>().map_err(|error| format!("{name}: {error}"));

    // This process sees the GPUs of all ranks on its worker, ordered by local rank.
    let rank = read_env_number("RANK")?;
    let gpu = read_env_number("LOCAL_RANK")?;
    // TF_CONFIG is the only variable with the addresses of all ranks.
    let peers: Value = serde_json::from_str(&read_env("TF_CONFIG")?).unwrap_or_default();
    let peers = Vec::<SocketAddr>::deserialize(&peers["cluster"]["worker"]).unwrap_or_default();
    let address =
        *peers.get(rank as usize).ok_or("TF_CONFIG is missing the address of this process")?;

    if gpu == 0 {
        print_message(&RankMessage::Host(describe_host().await?, LockedMemory::raise_limit()));
    }

    let task = all_reduce_task(args, rank, peers.len(), address, &read_env(SECRET_VARIABLE)?);
    let mut process = CheckProcess::start(&task, Some(gpu), args.timeout.0).await?;
    process.send(&peers).await;

    while let Some(finding) = process.next_finding().await? {
        if let CheckEvent::Reduced(measurement) = finding {
            print_message(&RankMessage::Measurement(measurement));
        }
    }
    Ok(())
}
