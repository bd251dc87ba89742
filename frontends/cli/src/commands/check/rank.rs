//! One rank of `cluster check gpu --cluster`, which a worker starts with one GPU. Like the
//! single-host check, it supervises an all-reduce subprocess. It writes that subprocess's findings
//! to its log.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use trainer::check::{Finding, Host, Reduced};
use worker::LockedMemory;

use super::measured::rank_part;
use super::part::Process;
use super::{CheckGpu, describe};
use crate::error::{CliError, Result};
use crate::output;

/// The environment variable with the process group's secret.
pub const SECRET_VARIABLE: &str = "CHECK_SECRET";

/// A JSON line that a rank writes to its standard output.
#[derive(Serialize, Deserialize)]
pub enum Told {
    /// The host's description, sent only by the first rank on each worker.
    Host(Host, LockedMemory),
    Sum(Reduced),
    /// The rank's last message, with the reason if it failed.
    Ended(Option<String>),
}

fn tell(told: &Told) {
    output::line(&json!(told).to_string());
}

/// Runs the rank. Fails if the all-reduce does, so that the cluster stops the other ranks.
pub async fn run(args: &CheckGpu) -> Result<()> {
    let outcome = measure(args).await;
    tell(&Told::Ended(outcome.clone().err()));
    outcome.map_err(CliError::internal)
}

async fn measure(args: &CheckGpu) -> Result<(), String> {
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let number =
        |name: &str| variable(name)?.parse::<u32>().map_err(|error| format!("{name}: {error}"));

    // This process sees the GPUs of all ranks on its worker, ordered by local rank.
    let (rank, gpu) = (number("RANK")?, number("LOCAL_RANK")?);
    // TF_CONFIG is the only variable with the addresses of all ranks.
    let peers: Value = serde_json::from_str(&variable("TF_CONFIG")?).unwrap_or_default();
    let peers = Vec::<SocketAddr>::deserialize(&peers["cluster"]["worker"]).unwrap_or_default();
    let address = *peers.get(rank as usize).ok_or("TF_CONFIG lacks the address of this process")?;

    if gpu == 0 {
        tell(&Told::Host(describe().await?, LockedMemory::raise()));
    }

    let part = rank_part(args, (rank, peers.len()), address, &variable(SECRET_VARIABLE)?);
    let mut process = Process::start(&part, Some(gpu), args.timeout.0).await?;
    process.tell(&peers).await;

    while let Some(finding) = process.next().await? {
        if let Finding::Reduced(sum) = finding {
            tell(&Told::Sum(sum));
        }
    }
    Ok(())
}
