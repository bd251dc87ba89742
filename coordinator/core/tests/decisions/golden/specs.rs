//! Builds job and command specifications from a script line's options.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::Path;

use api::job::{BestMode, Determinism, DeviceKind, ElasticRange, JobSpec, KeepBest, RankCount};
use api::spec::command::{CommandSpec, GROUP_SIZE_VARIABLE};
use api::spec::limit::TimeLimit;

use super::args::{ScriptArgs, nonzero_option, parse_number};

fn parse_ranks(args: &ScriptArgs<'_>) -> Option<RankCount> {
    let elastic = nonzero_option(args, "min").zip(nonzero_option(args, "max"));
    let elastic = elastic.map(|(min, max)| RankCount::Elastic(ElasticRange { min, max }));
    elastic.or(nonzero_option(args, "ranks").map(RankCount::Fixed))
}

pub(super) fn command_spec(name: &str, args: &ScriptArgs<'_>) -> CommandSpec {
    let ranks = parse_ranks(args).unwrap_or(RankCount::Fixed(NonZeroU32::MIN));
    let retries = args.numeric_option("retries").unwrap_or_default();
    let size = args.options.get("type").and_then(|size| size.split_once('/'));
    let instance = size.map(|(cpus, gpus)| {
        let size =
            serde_json::json!({ "cpus": parse_number(cpus), "memory": "1GiB", "gpus": parse_number(gpus) });
        serde_json::json!({ "name": "ml.x", "size": size })
    });

    let is_limit =
        |(name, _): &(&&str, _)| serde_json::from_value::<TimeLimit>((**name).into()).is_ok();
    let limits: BTreeMap<_, _> = args.options.iter().filter(is_limit).collect();
    let argv = [args.options.get("program").unwrap_or(&"train")];
    let spec = serde_json::json!({
        "name": name, "argv": argv, "ranks": ranks, "retries": retries, "instance": instance,
        "limits": limits, "rules": parse_rules(args), "app": args.has_flag("app"),
        "queue": parse_queue_options(args), "resources": { "gpus": args.numeric_option("gpus").unwrap_or(0) },
    });
    let mut spec: CommandSpec = serde_json::from_value(spec).expect("a command");
    if let Some(module) = args.options.get("module") {
        spec.argv = CommandSpec::from_module(spec.name.clone(), module, [""; 0]).argv;
    }

    if let Some(size) = args.options.get("group") {
        spec.environment.insert(GROUP_SIZE_VARIABLE.into(), (*size).into());
    }

    spec.image = args
        .options
        .get("image")
        .map(|name| serde_json::from_value(serde_json::json!({ "name": name })).expect("an image"));
    spec.sagemaker = args.has_flag("opt-ml") || args.has_flag("processing");
    spec.processing = args.has_flag("processing").then(Default::default);
    spec.network_isolation = args.has_flag("isolated");
    spec.engine = args.options.get("engine").map(|name| name.parse().expect("an engine"));

    let mut recovery = CommandSpec::DEFAULT_RECOVERY;
    recovery.spares = args.numeric_option("spares").unwrap_or_default() as u32;
    if let Some(time) = args.options.get("hang_min") {
        recovery.hang_min = time.parse().expect("a time");
    }
    spec.recovery = (recovery != CommandSpec::DEFAULT_RECOVERY).then(|| Box::new(recovery));
    spec.checkpoint_retention = nonzero_option(args, "keep")
        .map(|keep| Box::new(api::job::CheckpointPolicy { keep, ..Default::default() }));

    let request = serde_json::json!({
        "TrainingJobName": name, "OutputDataConfig": { "S3OutputPath": "s3://b" },
        "CheckpointConfig": { "S3Uri": "s3://b/c" },
    });
    if args.has_flag("publishes") { spec.with_request(request) } else { spec }
}

pub(super) fn parse_queue_options(args: &ScriptArgs<'_>) -> api::queue::QueueOptions {
    let text = |key: &str| args.options.get(key).map(|text| (*text).to_owned());
    api::queue::QueueOptions {
        priority: text("priority").map_or(0, |text| text.parse().expect("a number")),
        preemptible: !args.has_flag("fixed"),
        host_labels: text("zone").map(|zone| ("zone".into(), zone)).into_iter().collect(),
        gpu_kind: text("kind"),
    }
}

/// Parses `lacks=mounts,fuse`.
pub(super) fn parse_missing_capabilities(
    args: &ScriptArgs<'_>,
) -> Vec<api::protocol::capabilities::MissingCapability> {
    let parse = |name: &str| {
        let missing = serde_json::json!({
            "capability": name, "error": "EPERM", "remedy": format!("allow {name}"),
        });
        serde_json::from_value(missing).expect("a capability")
    };
    args.options.get("lacks").into_iter().flat_map(|names| names.split(',')).map(parse).collect()
}

fn parse_rules(args: &ScriptArgs<'_>) -> api::rules::Rules {
    let parse = |text: &&str| api::rules::Rule::parse(text).expect("a rule");
    args.options.get("rule").map(parse).into_iter().collect()
}

pub(super) fn job_spec(args: &ScriptArgs<'_>) -> JobSpec {
    let text = format!(
        "name = \"{}\"\nalgorithm = \"transformer\"\n[stop]\nmax_steps = 1000\n",
        args.arg(1)
    );
    let mut spec = JobSpec::parse(&text, "job.toml", Path::new("/data"), &[]).expect("a job");

    let nonzero = |key: &str| nonzero_option(args, key);
    if let Some(ranks) = parse_ranks(args) {
        spec.resources.ranks = ranks;
    }
    if let Some(wait) = args.options.get("wait") {
        spec.recovery.wait_for_replacement = wait.parse().expect("a span");
    }
    spec.rules = parse_rules(args);
    spec.queue = parse_queue_options(args);
    if args.has_flag("bf16") {
        spec.parallel.gradient_precision = api::job::GradientPrecision::Bf16;
    }
    if args.has_flag("fp8") {
        spec.resources.precision = api::job::Precision::Fp8;
    }
    if args.has_flag("replace") {
        spec.recovery.stragglers = api::job::StragglerPolicy::Replace;
    }
    spec.experiment = args.options.get("experiment").map(|title| (*title).to_owned());
    if let Some(steps) = args.numeric_option("steps") {
        spec.stop.max_steps = Some(steps);
    }
    if let Some(spares) = args.numeric_option("spares") {
        spec.recovery.spares = spares as u32;
    }

    if let Some(keep) = nonzero("keep") {
        spec.checkpoint.keep = keep;
    }
    if let Some(steps) = args.numeric_option("keep_every") {
        spec.checkpoint.keep_every_steps = steps;
    }
    if let Some(count) = nonzero("keep_best") {
        let metric = "validation:loss".to_owned();
        spec.evaluate.every_steps = spec.checkpoint.every_steps;
        spec.checkpoint.keep_best = Some(KeepBest { metric, mode: BestMode::Min, count });
    }

    if let Some(failures) = args.numeric_option("max_failures") {
        spec.recovery.max_failures = failures as u32;
    }
    if let Some(time) = args.options.get("max_time") {
        spec.stop.max_time = Some(time.parse().expect("a span"));
    }
    if let Some(time) = args.options.get("max_wait") {
        spec.stop.max_wait = Some(time.parse().expect("a span"));
    }

    if args.has_flag("cuda") {
        spec.resources.device = DeviceKind::Cuda;
    }
    if let Some(seconds) = args.numeric_option("requested") {
        let request = serde_json::json!({
            "TrainingJobName": spec.name,
            "OutputDataConfig": { "S3OutputPath": "s3://b" },
            "StoppingCondition": { "MaxRuntimeInSeconds": seconds },
        });
        spec.requested =
            Some(Box::new(api::spec::SageMakerRequest::default().with_request(request)));
    }
    if args.has_flag("relaxed") {
        spec.parallel.determinism = Determinism::Relaxed;
    }
    spec
}
