//! Safe deployments: the canary, linear, rolling and shadow options of `cluster deploy`, which test
//! a model before it gets all traffic. Also implements `cluster shadow`.

use api::Name;
use api::records::KIND_ENDPOINT;
use api::units::TimeSpan;
use clap::Args;
use client::ClusterClient;
use client::statistics::LatencyPercentiles;
use coordinator_core::kinds::endpoint::{
    Endpoint, EndpointEdit, EndpointRecord, RolloutStrategy, StepSize, TrafficShift, TrialMode,
    format_percent,
};
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;

const HELP_HEADING: &str = "Safe rollouts";
/// How long each rollout step is monitored before the next one starts.
const DEFAULT_BAKE_TIME: TimeSpan = TimeSpan::seconds(60);

#[derive(Debug, Args)]
#[group(id = "caution")]
pub(super) struct RolloutFlags {
    /// Send the new model this percentage of the requests first, and then all of them.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage::<99>, group = "shift", help_heading = HELP_HEADING)]
    canary: Option<u32>,
    /// Shift this percentage of the requests to the new model in each step.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage::<100>, group = "shift", help_heading = HELP_HEADING)]
    linear: Option<u32>,
    /// Like --linear, but stop old replicas after each step, so that fewer slots are needed.
    #[arg(long, value_name = "PERCENT", value_parser = parse_percentage::<100>, group = "shift", help_heading = HELP_HEADING)]
    rolling: Option<u32>,
    /// How long to monitor each step. Without one of the options above, all requests move in one
    /// step [default: 1m].
    #[arg(long, value_name = "TIME", help_heading = HELP_HEADING)]
    bake: Option<TimeSpan>,
    /// Also roll back if this alarm is raised, not only if the model fails more often than the old one. May be repeated.
    #[arg(long, value_name = "NAME", help_heading = HELP_HEADING)]
    alarm: Vec<String>,
    /// Only send the new model copies of this percentage of the requests, and compare its
    /// responses; see `cluster shadow` [default: 100].
    #[arg(
        long,
        value_name = "PERCENT",
        value_parser = parse_percentage::<100>,
        num_args = 0..=1,
        default_missing_value = "100",
        conflicts_with_all = ["shift", "bake", "alarm"],
        help_heading = HELP_HEADING
    )]
    shadow: Option<u32>,
}

fn parse_percentage<const MAX: u32>(text: &str) -> Result<u32, String> {
    let valid_percent = text.parse().ok().filter(|percent| (1..=MAX).contains(percent));
    valid_percent.ok_or_else(|| format!("expected a whole percentage from 1 to {MAX}, such as 10"))
}

impl RolloutFlags {
    pub(super) fn is_shadow(&self) -> bool {
        self.shadow.is_some()
    }

    pub(super) fn to_strategy(&self) -> Option<TrialMode> {
        let to_step_size = |percent: Option<u32>| percent.map(StepSize::Percent);
        let shift = to_step_size(self.canary)
            .map(TrafficShift::Canary)
            .or(to_step_size(self.linear).map(TrafficShift::Linear));
        let shift = shift.or(to_step_size(self.rolling).map(TrafficShift::Rolling));
        if shift.is_none() && self.bake.is_none() && self.alarm.is_empty() {
            return self.shadow.map(TrialMode::Shadow);
        }

        let bake_seconds = self.bake.unwrap_or(DEFAULT_BAKE_TIME).as_millis().div_ceil(1_000);
        Some(TrialMode::Rollout(RolloutStrategy {
            shift: shift.unwrap_or_default(),
            bake_seconds,
            final_seconds: bake_seconds,
            alarms: self.alarm.clone(),
            watches_errors: true,
            ..RolloutStrategy::default()
        }))
    }
}

/// Waits for the endpoint's rollout to end, if it has one, and prints each step.
pub(super) async fn follow_rollout(
    client: &ClusterClient,
    endpoint: &EndpointRecord,
) -> Result<()> {
    if endpoint.status.rollout().is_none() {
        return Ok(());
    }

    let name = &endpoint.id;
    let deployment_number = endpoint.spec.deployment.number;
    let mut last_reason = String::new();
    let has_finished = |current: &EndpointRecord| {
        let rollout = current
            .status
            .rollout()
            .filter(|_| current.spec.deployment.number == deployment_number);
        if let Some(rollout) = rollout.filter(|_| last_reason != current.status.reason) {
            last_reason.clone_from(&current.status.reason);
            let requests = rollout.new_counts.requests;
            let errors = rollout.new_counts.errors();
            let traffic_summary = format!(
                " (so far {}, {})",
                output::format_count(requests, "request"),
                output::format_count(errors, "error")
            );
            eprintln!("{last_reason}{}", if rollout.step > 1 { &traffic_summary } else { "" });
        }
        rollout.is_none()
    };

    match client.wait_until(KIND_ENDPOINT, name, has_finished).await? {
        Some(current) if current.spec.deployment.number != deployment_number => Err(CliError::new(
            api::ExitClass::Unavailable,
            format!(
                "the update of endpoint `{name}` was rolled back or replaced by another command"
            ),
        )),
        _ => Ok(()),
    }
}

/// Arguments of `cluster shadow`.
#[derive(Debug, Args)]
pub struct ShadowArgs {
    /// The endpoint. `cluster deploy MODEL --name ENDPOINT --shadow` gives it a shadow.
    endpoint: Name,
    /// Also remove the shadow.
    #[arg(long)]
    end: bool,
}

/// Runs `cluster shadow ENDPOINT`, which compares the responses of the production model with those
/// of its shadow, a model that only receives copies of requests.
pub async fn shadow(global: &GlobalArgs, args: &ShadowArgs) -> Result<()> {
    let client = connect(global).await?;
    let name = &args.endpoint;
    let endpoint = client.record::<Endpoint>(name.as_str()).await?;
    let Some(((shadow, share), report)) =
        endpoint.status.shadow_share().zip(client.shadow_report(&endpoint).await?)
    else {
        let error =
            CliError::new(api::ExitClass::NotFound, format!("endpoint `{name}` has no shadow"));
        return Err(
            error.with_hint(format!("`cluster deploy MODEL --name {name} --shadow` adds one"))
        );
    };

    let model = &shadow.spec.model;
    if args.end {
        client
            .apply_request::<Endpoint>(EndpointEdit::EndShadow.into_request(name.clone()))
            .await?;
        super::wait_for_endpoint(&client, name, |endpoint| endpoint.status.change.is_none())
            .await?;
    }

    if global.json {
        let variant = &shadow.spec.name;
        let state = shadow.state;
        output::print_json(&json!({
            "endpoint": name, "variant": variant, "model": model, "state": state, "share": share, "comparison": report,
        }));
        return Ok(());
    }

    let since = output::format_ago(report.since_ms);
    output::print_line(&format!(
        "`{model}` gets copies of {} of the requests of `{name}`; compared since {since}",
        format_percent(share)
    ));
    if let Some(failure) = &endpoint.status.failure {
        output::print_line(&format!("last failure: {}", output::sanitize(failure)));
    }

    let outcomes = report
        .outcomes()
        .map(|(outcome, count, share)| vec![outcome.into(), count.to_string(), share]);
    output::print_table(&["answers", "count", "share"], outcomes.into(), "");
    if report.skipped > 0 {
        output::print_line(&format!(
            "{} not compared: the shadow was busy, or the client disconnected",
            report.skipped
        ));
    }

    let latencies = [("production", report.production_latency), ("shadow", report.shadow_latency)];
    let latencies = latencies.into_iter().filter_map(|(label, latency)| {
        let LatencyPercentiles { p50_ms, p99_ms } = latency?;
        Some(vec![label.to_owned(), format!("{p50_ms:.1} ms"), format!("{p99_ms:.1} ms")])
    });
    output::print_table(
        &["latency", "median", "p99"],
        latencies.collect(),
        "no request has been served by both models yet",
    );

    output::print_line(&match args.end {
        true => "the shadow was removed".to_owned(),
        false => format!(
            "`cluster deploy {model} --name {name}` promotes it, and `cluster shadow {name} --end` removes it"
        ),
    });
    Ok(())
}
