//! `cluster doctor` gathers facts about this host and the cluster, checks them for problems, and
//! prints the findings.

mod apparmor;
mod bundle;
mod capabilities;
mod facts;
mod findings;
mod gather;

use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use self::bundle::Redactor;
use self::findings::{CheckStatus, Finding};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;

/// Arguments of `cluster doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Check only this host and its store, and contact no coordinator.
    #[arg(long)]
    host_only: bool,
    /// Also write the findings, the facts and the settings to this file, for a bug report. It has no secrets.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = "cohort-doctor.json")]
    bundle: Option<PathBuf>,
    /// Check nothing, and print an AppArmor profile that lets this program use user namespaces on Ubuntu 24.04.
    #[arg(long, conflicts_with_all = ["host_only", "bundle"])]
    print_apparmor_profile: bool,
    /// Check nothing, and install and load that profile. Needs root.
    #[arg(long, conflicts_with_all = ["host_only", "bundle", "print_apparmor_profile"])]
    install_apparmor_profile: bool,
}

/// Runs all checks, and fails if any of them fails. Warnings do not cause a failure.
pub async fn doctor(global: &GlobalArgs, args: &DoctorArgs) -> Result<()> {
    if args.print_apparmor_profile {
        return apparmor::print_profile(global);
    }
    if args.install_apparmor_profile {
        return apparmor::install_profile(global);
    }

    let (facts, config) = gather::gather_facts(global, args.host_only).await?;
    let redactor = Redactor::from_config(&config)?;
    let mut findings = findings::run_checks(&facts);
    for finding in &mut findings {
        (finding.detail, finding.advice) =
            (redactor.redact(&finding.detail), redactor.redact(&finding.advice));
    }

    // Report a failure to write the bundle only after the findings have been printed.
    let write_result =
        args.bundle.as_deref().map(|path| bundle::write_bundle(path, facts, &redactor));
    let written_bundle_path =
        args.bundle.as_deref().filter(|_| matches!(write_result, Some(Ok(()))));

    let failures =
        Vec::from_iter(findings.iter().filter(|finding| finding.state == CheckStatus::Failed));
    if global.json {
        let bundle = written_bundle_path.map(|path| path.to_string_lossy());
        output::print_json(
            &json!({ "passed": failures.is_empty(), "findings": findings, "bundle": bundle }),
        );
    } else {
        findings.iter().for_each(print_finding);
        if let Some(path) = written_bundle_path {
            output::print_line(&format!(
                "wrote `{}`; it contains your host and bucket names",
                path.display()
            ));
        }
    }

    write_result.transpose().map_err(CliError::mark_reported_in_result)?;
    match failures.first() {
        Some(first) => {
            let message = format!("found {}", output::format_count(failures.len(), "problem"));
            Err(CliError::new(first.check.exit_class(), message).mark_reported_in_result())
        }
        None => Ok(()),
    }
}

fn print_finding(Finding { check, state, hosts, detail, advice }: &Finding) {
    let hosts = match hosts.len() {
        0 => String::new(),
        1..=4 => format!("{}: ", hosts.join(", ")),
        count => format!("{} and {} more: ", hosts[..3].join(", "), count - 3),
    };

    let state = state.to_string();
    let check = check.to_string();
    output::print_line(&output::sanitize(&format!("{state:<8} {check:<13} {hosts}{detail}")));
    if !advice.is_empty() {
        output::print_line(&output::sanitize(&format!("{:<22} to do: {advice}", "")));
    }
}
