//! `cluster plan`: recommends how to split a job across ranks, without starting anything.

pub(super) mod hosts;

use api::JobSpec;
use api::job::{DeviceKind, ParallelConfig, Precision, RankCount};
use planner::{
    ClusterTopology, DeviceProfile, GpuHost, ParallelPlan, PassDurations, PipelineLayout,
    RankedPlans, Workload, simulate, total_parameters,
};

use super::job_file::resolve_job;
use crate::args::{GlobalArgs, PlanArgs as Args};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The maximum number of plans in a table.
const MAX_ROWS: usize = 6;
/// The maximum width of the schedule diagram.
const MAX_DIAGRAM_COLUMNS: usize = 100;

/// Compares the plans for a job and recommends one.
pub async fn show(global: &GlobalArgs, args: &Args) -> Result<()> {
    let mut spec = resolve_job(&global.for_local_run(), &args.job).await?;
    if super::library::for_job(&spec).is_some() {
        let message = format!("`{}` needs no plan: each rank is one instance", spec.algorithm);
        return Err(CliError::usage(message));
    }

    let device = DeviceProfile::for_job(&args.gpu, &spec)?;
    spec.resources.device = if device.is_cpu { DeviceKind::Cpu } else { DeviceKind::Cuda };
    spec.resources.ranks = RankCount::Fixed(args.hosts.saturating_mul(args.gpus));

    let cluster = ClusterTopology {
        hosts: args.hosts.get() as usize,
        ranks_per_host: args.gpus.get() as usize,
        device,
    };
    let gpu_note = planner::choose_gpu_settings_for(&mut spec, &cluster, &args.gpu);
    planner::choose_lanes(&mut spec)?;

    let workload = Workload::from_spec(&spec)?;
    let plans = RankedPlans::search(&workload, &cluster);
    let recommended = plans.recommended();
    let configured_plan = ParallelPlan::from_settings(&spec.parallel, &workload, &cluster);
    let mut job_toml = match &recommended {
        Ok(plan) => format_job_sections(
            &cluster,
            &plan.mesh.to_settings(&spec.parallel),
            workload.precision,
        )?,
        Err(_) => String::new(),
    };

    let names_microbatch = gpu_note.is_some() || spec.batch.microbatch.is_some();
    if let Some(note) = gpu_note.or(spec.batch.chosen_lanes_note()) {
        eprintln!("note: {note}");
        if recommended.is_ok() {
            job_toml += &format!("\n[batch]\nlanes = {}\n", workload.lanes);
            if names_microbatch {
                job_toml += &format!("microbatch = {}\n", spec.batch.microbatch_size());
            }
        }
    }

    let gpu_host = GpuHost { gpus: cluster.ranks_per_host, gpu_bytes: device.memory.0 };
    let planned_host = (!device.is_cpu).then_some(gpu_host);
    let warnings = Box::pin(hosts::warn_about_capacity(global, &spec, planned_host)).await;

    if global.json {
        let to_json = |plan: &ParallelPlan| plan_with_traffic(plan, &spec, &cluster);
        output::print_json(&serde_json::json!({
            "job": spec.name,
            "parameters": total_parameters(&workload.sizes),
            "adapter_parameters": workload.sizes.adapter_params_per_layer * workload.sizes.layers,
            "ranks": cluster.ranks(),
            "lanes": workload.lanes,
            "microbatch": workload.microbatch_size,
            "precision": workload.precision,
            "warnings": warnings,
            "recommended": recommended.as_ref().ok().copied().map(to_json),
            "given": configured_plan.as_ref().map(to_json),
            "job_toml": job_toml,
            "possible": plans.feasible,
            "impossible": plans.infeasible,
        }));
        return recommended
            .map(|_| ())
            .map_err(|error| CliError::from(error).mark_reported_in_result());
    }

    // A batch is split into lanes, the units that are distributed over the data-parallel ranks.
    let samples_per_step =
        workload.microbatch_size * workload.microbatches_per_lane * workload.lanes;
    output::print_line(&format!(
        "{}: {} parameters, {} of {} tokens per step, {} on {}\n",
        spec.name,
        format_large_count(total_parameters(&workload.sizes)),
        output::format_count(samples_per_step, "sample"),
        workload.sizes.sequence_length,
        output::format_count(cluster.ranks(), "rank"),
        output::format_count(cluster.hosts, "host"),
    ));

    if let Some(configured_plan) = configured_plan
        .filter(|configured_plan| recommended.as_ref().ok() != Some(&configured_plan))
    {
        print_plans(&[configured_plan], "as in the job file");
    }
    if !plans.feasible.is_empty() {
        print_plans(&plans.feasible, "feasible, recommended plan first");
    }
    if !plans.infeasible.is_empty() {
        let title = if recommended.is_ok() { "faster, but not feasible" } else { "not feasible" };
        print_plans(&plans.infeasible, title);
    }

    if !cluster.device.is_cpu {
        output::print_line(&format!(
            "The times are estimates for the {}, with resources.precision = \"{}\". Their rates were measured \
             on one H200, and Cohort has not been timed on several GPUs.",
            args.gpu,
            setting_name(&workload.precision)
        ));
        let advice = "With \"tf32\" or \"bf16\", matrix products run on the tensor cores, several times faster.\n";
        output::print_line(if workload.precision == Precision::F32 { advice } else { "" });
    }
    if workload.sizes.adapter_params_per_layer > 0 {
        output::print_line(
            "Memory estimates are for training the adapter. Times are for training all weights: \
             an adapter takes about a third less, and exchanges almost nothing between \
             data-parallel ranks.\n",
        );
    }
    if workload.lanes < cluster.ranks() {
        output::print_line(&format!(
            "With batch.lanes = {lanes}, at most {lanes} ranks compute different samples. More lanes allow \
             other plans.\n",
            lanes = workload.lanes
        ));
    }

    let recommended = recommended?;
    output::print_line(&format!("for {}:\n\n{job_toml}", args.job.path.display()));
    print_settings_to_remove(&spec.parallel, &recommended.mesh.to_settings(&spec.parallel))?;
    if recommended.mesh.pipeline > 1 {
        draw_schedule(recommended, workload.microbatches(&recommended.mesh));
    }
    Ok(())
}

/// Serializes a plan. A plan for GPUs also gets the bytes that all ranks send in one step.
fn plan_with_traffic(
    plan: &ParallelPlan,
    spec: &JobSpec,
    cluster: &ClusterTopology,
) -> serde_json::Value {
    let mut document = serde_json::json!(plan);
    let planned_job = JobSpec { parallel: plan.mesh.to_settings(&spec.parallel), ..spec.clone() };
    if !cluster.device.is_cpu
        && let Some(traffic) = trainer::step_traffic(&planned_job, cluster.ranks_per_host as u32)
    {
        document["traffic"] = serde_json::json!({
            "inside_hosts": traffic.inside_hosts,
            "between_hosts": traffic.between_hosts,
        });
    }
    document
}

fn print_plans(plans: &[ParallelPlan], title: &str) {
    output::print_line(&format!("{title}:"));
    let format_row = |plan: &ParallelPlan| {
        let mesh = &plan.mesh;
        let time = &plan.time;
        let format_share = |seconds: f64| format!("{:.0} %", 100.0 * seconds / plan.seconds());
        let mut row = vec![
            mesh.data.to_string(),
            mesh.pipeline.to_string(),
            mesh.tensor.to_string(),
            match mesh.shard_group {
                Some(ranks) => format!("{} in groups of {ranks}", mesh.zero),
                None => mesh.zero.to_string(),
            },
            setting_name(&mesh.recompute),
            if mesh.pipeline > 1 { setting_name(&mesh.schedule) } else { String::new() },
            format!("{:.3} s", plan.seconds()),
            format_share(time.bubble),
            format_share(time.communication),
            output::format_bytes(plan.memory.total() as u64),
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
    output::print_table(&header, plans.iter().take(MAX_ROWS).map(format_row).collect(), "");
    output::print_line("");
}

/// Formats a large count, such as "7.5 billion".
fn format_large_count(number: f64) -> String {
    match number {
        1e9.. => format!("{:.1} billion", number / 1e9),
        1e6..1e9 => format!("{:.1} million", number / 1e6),
        1e3..1e6 => format!("{:.1} thousand", number / 1e3),
        _ => format!("{number:.0}"),
    }
}

/// Returns a setting's value as it is spelled in job.toml.
fn setting_name(setting: &impl serde::Serialize) -> String {
    let value = serde_json::to_value(setting).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns the `[parallel]` settings that differ from their defaults.
fn non_default_settings(settings: &ParallelConfig) -> Result<toml::Table> {
    let to_table = |parallel: &ParallelConfig| {
        toml::Table::try_from(parallel).or_internal("cannot write the settings")
    };
    let mut settings = to_table(settings)?;
    let defaults = to_table(&ParallelConfig::default())?;
    settings.retain(|key, value| defaults.get(key) != Some(value));
    Ok(settings)
}

/// Names the job's settings that would stay in force if the printed ones were only added to them.
fn print_settings_to_remove(current: &ParallelConfig, planned: &ParallelConfig) -> Result<()> {
    let current = non_default_settings(current)?;
    let planned = non_default_settings(planned)?;
    let obsolete_keys: Vec<String> = current
        .keys()
        .filter(|key| !planned.contains_key(key.as_str()))
        .map(|key| format!("`{key}`"))
        .collect();

    if !obsolete_keys.is_empty() {
        let names = obsolete_keys.join(", ");
        eprintln!("note: these settings replace the job's [parallel] section: remove {names}");
    }
    Ok(())
}

/// Formats the job file sections for a plan, omitting default values.
fn format_job_sections(
    cluster: &ClusterTopology,
    settings: &ParallelConfig,
    precision: Precision,
) -> Result<String> {
    let settings = non_default_settings(settings)?;
    let device = if cluster.device.is_cpu { "cpu" } else { "cuda" };
    let ranks = cluster.ranks();
    let parallel =
        if settings.is_empty() { String::new() } else { format!("\n[parallel]\n{settings}") };
    let precision = match precision {
        Precision::F32 if cluster.device.is_cpu => String::new(),
        other => format!("precision = \"{}\"\n", setting_name(&other)),
    };
    Ok(format!("[resources]\ndevice = \"{device}\"\n{precision}ranks = {ranks}\n{parallel}"))
}

/// Draws the pipeline schedule, truncated to `MAX_DIAGRAM_COLUMNS`.
fn draw_schedule(plan: &ParallelPlan, microbatches: usize) {
    let pipeline = PipelineLayout::new(plan.mesh.schedule, plan.mesh.pipeline, microbatches);
    let stage_actions: Vec<_> = (0..pipeline.stages).map(|stage| pipeline.actions(stage)).collect();
    let unit_durations = PassDurations {
        forward: 1.0,
        backward_input: 1.0,
        backward_weights: 1.0,
        communication: 0.0,
    };
    let Ok(timeline) = simulate(&pipeline, &stage_actions, &unit_durations) else { return };

    output::print_line("Stages and microbatches (F: forward pass, B: backward pass):\n");
    for line in timeline.to_string().lines() {
        let visible_part: String = line.chars().take(MAX_DIAGRAM_COLUMNS).collect();
        let ellipsis = if visible_part.len() < line.len() { " …" } else { "" };
        output::print_line(&format!("{visible_part}{ellipsis}"));
    }
}

#[cfg(test)]
mod tests {
    use super::format_large_count;

    #[test]
    fn parameter_counts_use_a_fitting_unit() {
        let texts = [640.0, 11_600.0, 124e6, 7.5e9].map(format_large_count);
        assert_eq!(texts, ["640", "11.6 thousand", "124.0 million", "7.5 billion"]);
    }
}
