//! `cluster doctor` gathers facts about this host and the cluster, checks them for problems, and
//! prints the findings.

mod bundle;
mod facts;
mod findings;
mod gather;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::bundle::Secrets;
use self::findings::{Finding, State};
use crate::args::Global;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster doctor`.
#[derive(Debug, Args)]
pub struct Doctor {
    /// Check only this host and its store, and contact no coordinator.
    #[arg(long)]
    host_only: bool,
    /// Also write the findings, the facts and the settings to this file, for a bug report. It has no secrets.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "cohort-doctor.json")]
    bundle: Option<PathBuf>,
}

/// Runs all checks, and fails if any of them fails. Warnings do not cause a failure.
pub async fn doctor(global: &Global, args: &Doctor) -> Result<()> {
    let (facts, config) = gather::gather(global, args.host_only).await?;
    let secrets = Secrets::of(&config)?;
    let mut all = findings::judge(&facts);
    for one in &mut all {
        (one.detail, one.advice) = (secrets.hide(&one.detail), secrets.hide(&one.advice));
    }

    // Report a failure to write the bundle only after the findings have been printed.
    let written = args.bundle.as_deref().map(|path| bundle::write(path, facts, &secrets));
    let bundle = args.bundle.as_deref().filter(|_| matches!(written, Some(Ok(()))));

    let failed = Vec::from_iter(all.iter().filter(|one| one.state == State::Failed));
    if global.json {
        let bundle = bundle.map(|path| path.to_string_lossy());
        output::json(&json!({ "passed": failed.is_empty(), "findings": all, "bundle": bundle }));
    } else {
        all.iter().for_each(print);
        if let Some(path) = bundle {
            output::line(&format!("wrote `{}`; it names your hosts and buckets", path.display()));
        }
    }

    written.transpose().map_err(CliError::told_by_result)?;
    match failed.first() {
        Some(first) => {
            let text = format!("found {}", output::count(failed.len(), "problem"));
            Err(CliError::new(first.check.exit_class(), text).told_by_result())
        }
        None => Ok(()),
    }
}

fn print(Finding { check, state, hosts, detail, advice }: &Finding) {
    let hosts = match hosts.len() {
        0 => String::new(),
        1..=4 => format!("{}: ", hosts.join(", ")),
        count => format!("{} and {} more: ", hosts[..3].join(", "), count - 3),
    };

    let (state, check) = (state.to_string(), check.to_string());
    output::line(&output::cell(&format!("{state:<8} {check:<13} {hosts}{detail}")));
    if !advice.is_empty() {
        output::line(&output::cell(&format!("{:<22} to do: {advice}", "")));
    }
}
