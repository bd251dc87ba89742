//! `cluster plan`: recommends how to split a job across ranks, without starting anything.

use api::job::{Parallel, Precision};
use planner::{Cluster, Device, Pipeline, Plan, Plans, Times, Workload, parameters, simulate};

use super::job_file::resolve_job;
use crate::args::{Global, Plan as Args};
use crate::error::{CliError, Context, Result};
use crate::output;

/// The maximum number of plans in a table.
const ROWS_MAX: usize = 6;
/// The maximum width of the schedule diagram.
const COLUMNS_MAX: usize = 100;

/// Compares the plans for a job and recommends one.
pub async fn show(global: &Global, args: &Args) -> Result<()> {
    let spec = resolve_job(&global.local(), &args.job).await?;
    if super::library::of(&spec).is_some() {
        let text = format!("`{}` needs no plan: each rank is one instance", spec.algorithm);
        return Err(CliError::usage(text));
    }

    let work = Workload::of(&spec)?;
    let cluster = Cluster {
        hosts: args.hosts.get() as usize,
        ranks_per_host: args.gpus.get() as usize,
        device: Device::of_job(&args.gpu, &spec)?,
    };
    let plans = Plans::of(&work, &cluster);
    let best = plans.recommended();
    let given = Plan::given(&spec.parallel, &work, &cluster);
    let lines = match &best {
        Ok(plan) => job_lines(&cluster, &plan.mesh.settings(&spec.parallel), work.precision)?,
        Err(_) => String::new(),
    };

    if global.json {
        output::json(&serde_json::json!({
            "job": spec.name,
            "parameters": parameters(&work.sizes),
            "adapter_parameters": work.sizes.adapter * work.sizes.layers,
            "ranks": cluster.ranks(),
            "recommended": best.as_ref().ok(),
            "given": given,
            "job_toml": lines,
            "possible": plans.possible,
            "impossible": plans.impossible,
        }));
        return best.map(|_| ()).map_err(|error| CliError::from(error).told_by_result());
    }

    let samples = work.microbatch * work.per_lane * work.lanes;
    output::line(&format!(
        "{}: {} parameters, {} of {} tokens per step, {} on {}\n",
        spec.name,
        large(parameters(&work.sizes)),
        output::count(samples, "sample"),
        work.sizes.sequence_length,
        output::count(cluster.ranks(), "rank"),
        output::count(cluster.hosts, "host"),
    ));

    if let Some(given) = given.filter(|given| best.as_ref().ok() != Some(&given)) {
        table(&[given], "as in the job file");
    }
    if !plans.possible.is_empty() {
        table(&plans.possible, "possible, the recommended plan first");
    }
    if !plans.impossible.is_empty() {
        let why = if best.is_ok() { "faster, but not possible" } else { "not possible" };
        table(&plans.impossible, why);
    }

    if !cluster.device.is_cpu {
        output::line(&format!(
            "The times are estimates from the data sheet of the {}, with resources.precision = \"{}\". Cohort has \
             not been timed on a GPU.",
            args.gpu,
            name(&work.precision)
        ));
        let advice = "With \"tf32\" or \"bf16\", matrix products run on the tensor cores, several times faster.\n";
        output::line(if work.precision == Precision::F32 { advice } else { "" });
    }
    if work.sizes.adapter > 0 {
        output::line(
            "The memory is that of training the adapter. The times are those of training all weights: an adapter takes \
             about a third less, and exchanges almost nothing between data ranks.\n",
        );
    }
    if work.lanes < cluster.ranks() {
        output::line(&format!(
            "With batch.lanes = {lanes}, at most {lanes} ranks compute different samples. More lanes allow \
             other plans.\n",
            lanes = work.lanes
        ));
    }

    let best = best?;
    output::line(&format!("for {}:\n\n{lines}", args.job.path.display()));
    if best.mesh.pipeline > 1 {
        draw(best, work.microbatches(&best.mesh));
    }
    Ok(())
}

fn table(plans: &[Plan], title: &str) {
    output::line(&format!("{title}:"));
    let row = |plan: &Plan| {
        let (mesh, time) = (&plan.mesh, &plan.time);
        let share = |part: f64| format!("{:.0} %", 100.0 * part / plan.seconds());
        let mut row = vec![
            mesh.data.to_string(),
            mesh.pipeline.to_string(),
            mesh.tensor.to_string(),
            mesh.zero.to_string(),
            name(&mesh.recompute),
            if mesh.pipeline > 1 { name(&mesh.schedule) } else { String::new() },
            format!("{:.3} s", plan.seconds()),
            share(time.bubble),
            share(time.communication),
            output::bytes(plan.memory.total() as u64),
        ];
        row.extend(plan.problem.as_ref().map(ToString::to_string));
        row
    };

    let mut header = vec![
        "data",
        "pipeline",
        "tensor",
        "zero",
        "recompute",
        "schedule",
        "step",
        "bubble",
        "exchange",
        "memory",
    ];
    header.extend(plans.iter().any(|plan| plan.problem.is_some()).then_some("problem"));
    output::table(&header, plans.iter().take(ROWS_MAX).map(row).collect(), "");
    output::line("");
}

/// Formats a large count, such as "7.5 billion".
fn large(number: f64) -> String {
    match number {
        1e9.. => format!("{:.1} billion", number / 1e9),
        _ => format!("{:.1} million", number / 1e6),
    }
}

/// Returns a setting's value as it is spelled in job.toml.
fn name(setting: &impl serde::Serialize) -> String {
    let value = serde_json::to_value(setting).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

/// Formats the job file sections for a plan, omitting default values.
fn job_lines(cluster: &Cluster, settings: &Parallel, precision: Precision) -> Result<String> {
    let table = |parallel: &Parallel| {
        toml::Table::try_from(parallel).or_internal("cannot write the settings")
    };
    let (mut settings, defaults) = (table(settings)?, table(&Parallel::default())?);
    settings.retain(|key, value| defaults.get(key) != Some(value));

    let device = if cluster.device.is_cpu { "cpu" } else { "cuda" };
    let ranks = cluster.ranks();
    let parallel =
        if settings.is_empty() { String::new() } else { format!("\n[parallel]\n{settings}") };
    let precision = match precision {
        Precision::F32 => String::new(),
        other => format!("precision = \"{}\"\n", name(&other)),
    };
    Ok(format!("[resources]\ndevice = \"{device}\"\n{precision}ranks = {ranks}\n{parallel}"))
}

/// Draws the pipeline schedule, truncated to `MAX_DIAGRAM_COLUMNS`.
fn draw(plan: &Plan, microbatches: usize) {
    let pipeline = Pipeline::new(plan.mesh.schedule, plan.mesh.pipeline, microbatches);
    let lists: Vec<_> = (0..pipeline.stages).map(|stage| pipeline.actions(stage)).collect();
    let times =
        Times { forward: 1.0, backward_input: 1.0, backward_weights: 1.0, communication: 0.0 };
    let Ok(timeline) = simulate(&pipeline, &lists, &times) else { return };

    output::line("Stages and microbatches (F: forward pass, B: backward pass):\n");
    for line in timeline.to_string().lines() {
        let shown: String = line.chars().take(COLUMNS_MAX).collect();
        let rest = if shown.len() < line.len() { " …" } else { "" };
        output::line(&format!("{shown}{rest}"));
    }
}
