//! Safe deployments: the canary, linear, rolling and shadow options of `cluster deploy`, which test
//! a model before it gets all traffic. Also implements `cluster shadow`.

use api::Name;
use api::records::KIND_ENDPOINT;
use api::units::Span;
use clap::Args;
use client::ClusterClient;
use client::statistics::Latency;
use coordinator_core::kinds::endpoint::{
    Caution, Edit, Endpoint, EndpointRecord, Shift, Size, Strategy, percent,
};
use serde_json::json;

use crate::args::Global;
use crate::context::connect;
use crate::error::{CliError, Result};
use crate::output;

const HEADING: &str = "Safe changes";
const BAKE: Span = Span::seconds(60);

#[derive(Debug, Args)]
#[group(id = "caution")]
pub(super) struct Options {
    /// Send the new model this percentage of the requests first, and then all of them.
    #[arg(long, value_name = "PERCENT", value_parser = percentage::<99>, group = "shift", help_heading = HEADING)]
    canary: Option<u32>,
    /// Shift this percentage of the requests to the new model in each step.
    #[arg(long, value_name = "PERCENT", value_parser = percentage::<100>, group = "shift", help_heading = HEADING)]
    linear: Option<u32>,
    /// Like --linear, but stop old replicas after each step, so that fewer slots are needed.
    #[arg(long, value_name = "PERCENT", value_parser = percentage::<100>, group = "shift", help_heading = HEADING)]
    rolling: Option<u32>,
    /// How long to monitor each step. Without one of the options above, all requests move in one
    /// step [default: 1m].
    #[arg(long, value_name = "TIME", help_heading = HEADING)]
    bake: Option<Span>,
    /// Also roll back if this alarm is raised, not only if the model fails more often than the old one. May be repeated.
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    alarm: Vec<String>,
    /// Only send the new model copies of this percentage of the requests, and compare its
    /// responses; see `cluster shadow` [default: 100].
    #[arg(
        long,
        value_name = "PERCENT",
        value_parser = percentage::<100>,
        num_args = 0..=1,
        default_missing_value = "100",
        conflicts_with_all = ["shift", "bake", "alarm"],
        help_heading = HEADING
    )]
    shadow: Option<u32>,
}

fn percentage<const MAX: u32>(text: &str) -> Result<u32, String> {
    let found = text.parse().ok().filter(|percent| (1..=MAX).contains(percent));
    found.ok_or_else(|| format!("expected a whole percentage from 1 to {MAX}, such as 10"))
}

impl Options {
    pub(super) fn is_shadow(&self) -> bool {
        self.shadow.is_some()
    }

    pub(super) fn chosen(&self) -> Option<Caution> {
        let size = |percent: Option<u32>| percent.map(Size::Percent);
        let shift = size(self.canary).map(Shift::Canary).or(size(self.linear).map(Shift::Linear));
        let shift = shift.or(size(self.rolling).map(Shift::Rolling));
        if shift.is_none() && self.bake.is_none() && self.alarm.is_empty() {
            return self.shadow.map(Caution::Shadow);
        }

        let seconds = self.bake.unwrap_or(BAKE).as_millis().div_ceil(1_000);
        Some(Caution::Rollout(Strategy {
            shift: shift.unwrap_or_default(),
            bake_seconds: seconds,
            final_seconds: seconds,
            alarms: self.alarm.clone(),
            watches_errors: true,
            ..Strategy::default()
        }))
    }
}

/// Waits for the endpoint's rollout to end, if it has one, and prints each step.
pub(super) async fn follow(client: &ClusterClient, begun: &EndpointRecord) -> Result<()> {
    if begun.status.rollout().is_none() {
        return Ok(());
    }

    let (name, number, mut said) = (&begun.id, begun.spec.deployment.number, String::new());
    let has_ended = |now: &EndpointRecord| {
        let rollout = now.status.rollout().filter(|_| now.spec.deployment.number == number);
        if let Some(rollout) = rollout.filter(|_| said != now.status.reason) {
            said.clone_from(&now.status.reason);
            let (requests, errors) = (rollout.new.requests, rollout.new.errors());
            let seen = format!(
                " (so far {}, {})",
                output::count(requests, "request"),
                output::count(errors, "error")
            );
            eprintln!("{said}{}", if rollout.step > 1 { &seen } else { "" });
        }
        rollout.is_none()
    };

    match client.wait_until(KIND_ENDPOINT, name, has_ended).await? {
        Some(now) if now.spec.deployment.number != number => Err(CliError::new(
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
pub struct Shadow {
    /// The endpoint. `cluster deploy MODEL --name ENDPOINT --shadow` gives it a shadow.
    endpoint: Name,
    /// Also remove the shadow.
    #[arg(long)]
    end: bool,
}

/// Runs `cluster shadow ENDPOINT`, which compares the shadow's responses with production's.
pub async fn shadow(global: &Global, args: &Shadow) -> Result<()> {
    let (client, name) = (connect(global).await?, &args.endpoint);
    let endpoint = client.record::<Endpoint>(name.as_str()).await?;
    let Some(((shadow, share), report)) =
        endpoint.status.mirrored().zip(client.shadow_report(&endpoint).await?)
    else {
        let error =
            CliError::new(api::ExitClass::NotFound, format!("endpoint `{name}` has no shadow"));
        return Err(
            error.with_hint(format!("`cluster deploy MODEL --name {name} --shadow` gives it one"))
        );
    };

    let model = &shadow.spec.model;
    if args.end {
        client.applied::<Endpoint>(Edit::EndShadow.of(name.clone())).await?;
        super::wait(&client, name, |endpoint| endpoint.status.change.is_none()).await?;
    }

    if global.json {
        let (variant, state) = (&shadow.spec.name, shadow.state);
        output::json(&json!({
            "endpoint": name, "variant": variant, "model": model, "state": state, "share": share, "comparison": report,
        }));
        return Ok(());
    }

    let since = output::ago(report.since_ms);
    output::line(&format!(
        "`{model}` gets copies of {} of the requests of `{name}`; compared since {since}",
        percent(share)
    ));
    if let Some(failure) = &endpoint.status.failure {
        output::line(&format!("the last failure: {}", output::cell(failure)));
    }

    let outcomes = report
        .outcomes()
        .map(|(outcome, count, share)| vec![outcome.into(), count.to_string(), share]);
    output::table(&["answers", "count", "share"], outcomes.into(), "");
    if report.skipped > 0 {
        output::line(&format!(
            "{} not compared: the shadow was busy, or the caller had left",
            report.skipped
        ));
    }

    let times = [("production", report.production_latency), ("shadow", report.shadow_latency)];
    let times = times.into_iter().filter_map(|(of, latency)| {
        let Latency { p50_ms, p99_ms } = latency?;
        Some(vec![of.to_owned(), format!("{p50_ms:.1} ms"), format!("{p99_ms:.1} ms")])
    });
    output::table(
        &["latency", "median", "p99"],
        times.collect(),
        "both have not answered the same request yet",
    );

    output::line(&match args.end {
        true => "the shadow was removed".to_owned(),
        false => format!(
            "`cluster deploy {model} --name {name}` promotes it, and `cluster shadow {name} --end` removes it"
        ),
    });
    Ok(())
}
