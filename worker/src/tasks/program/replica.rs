//! Builds the programs that a replica starts to serve its model.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::exec::{ExecPlan, ModelPlans};
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::rules::MetricWatch;
use api::spec::command::{CommandAssignment, CommandSpec};
use api::spec::model::ChainContainer;
use api::units::ByteSize;
use api::{Rank, TaskId};

use super::ranks::SERVER_PROCESSES_VARIABLE;
use super::{TaskProgram, command};
use crate::tasks::context::WorkerContext;
use crate::tenant::TaskTenancy;

/// The variables in which BLAS, OpenMP, PyTorch, TensorFlow and our own code find their number of threads.
const THREAD_VARIABLES: [&str; 5] = [
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "TF_NUM_INTRAOP_THREADS",
    "RAYON_NUM_THREADS",
];
/// Tells Python handlers how many requests they may batch.
const MAX_BATCH_VARIABLE: &str = "COHORT_BATCH_MAX";

/// Everything that a replica needs to start its model's programs.
pub(super) struct ReplicaPrograms {
    /// The replica's environment, which its programs inherit.
    pub(super) environment: BTreeMap<String, String>,
    pub(super) note: Option<String>,
    /// The input for `cluster exec`. A multi-container model has a list, with null for each
    /// built-in model.
    pub(super) exec: ModelPlans,
}

/// Returns a multi-model replica's memory budget. The host's share is halved because old and new
/// replicas overlap during an update.
pub(super) fn model_memory(serve: &ServeAssignment, context: &WorkerContext) -> Option<ByteSize> {
    let program = serve.model.program.as_ref()?;
    let share = context.resources.memory.0 / 2 / u64::from(serve.replicas_per_host.max(1));
    let instance = program.instance.as_ref().map(|instance| instance.size.memory);
    let limits = instance.into_iter().chain([ByteSize(share)]).filter(|size| size.0 > 0);
    serve.serving.model_memory.or(limits.min())
}

/// Builds the programs, or returns `None` for a built-in model.
pub(super) fn build_programs(
    task: &TaskId,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<TaskTenancy>>,
    secrets: &TaskSecrets,
    context: &WorkerContext,
) -> Option<ReplicaPrograms> {
    let shared_spec = serve.model.program.as_deref()?;
    let program = server_program(task, shared_spec.clone(), serve, tenancy, secrets, context);
    let exec = match &serve.model.chain {
        Some(chain) => {
            let members = chain.containers.iter().enumerate();
            let plans = members
                .map(|(index, member)| {
                    container_plan(task, index, member, serve, tenancy, secrets, context)
                })
                .collect();
            ModelPlans::Chain(plans)
        }
        None => ModelPlans::Single(serde_json::from_slice(&program.input).ok()?),
    };

    Some(ReplicaPrograms { environment: program.environment, note: program.note, exec })
}

/// Returns the `cluster exec` input for one container of a multi-container model.
fn container_plan(
    task: &TaskId,
    index: usize,
    member: &ChainContainer,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<TaskTenancy>>,
    secrets: &TaskSecrets,
    context: &WorkerContext,
) -> Option<ExecPlan> {
    let shared_spec = serve.model.program.as_deref()?;
    let mut spec = member.artifact.program.as_deref().cloned()?;
    spec.environment.extend(shared_spec.environment.clone());
    spec.instance = shared_spec.instance.clone();
    spec.resources = shared_spec.resources.clone();

    let member_assignment = ServeAssignment { model: member.artifact.clone(), ..serve.clone() };
    let note = spec.note.clone();
    let program = server_program(task, spec, &member_assignment, tenancy, secrets, context);
    let mut exec: ExecPlan = serde_json::from_slice(&program.input).ok()?;

    // The containers must not share these folders.
    let suffix = format!("-{index}");
    if let Some(opt_ml) = &mut exec.opt_ml {
        opt_ml.folder += &suffix;
        opt_ml.changes += &suffix;
    }
    if let Some(container) = &mut exec.container {
        container.changes += &suffix;
    }
    if let Some(models) = &mut exec.models {
        models.as_mut_os_string().push(&suffix);
    }

    exec.environment = program.environment;
    exec.label = Some(member.name.clone());
    exec.note = note;
    Some(exec)
}

fn server_program(
    task: &TaskId,
    mut spec: CommandSpec,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<TaskTenancy>>,
    secrets: &TaskSecrets,
    context: &WorkerContext,
) -> TaskProgram {
    if let Some(threads) = serve.serving.threads {
        let processes =
            spec.environment.get(SERVER_PROCESSES_VARIABLE).and_then(|it| it.parse().ok());
        let threads_per_process = (threads / processes.unwrap_or(1_u32).max(1)).max(1);
        spec.environment.extend(
            THREAD_VARIABLES.map(|name| (name.to_owned(), threads_per_process.to_string())),
        );
    }
    if let Some(max_batch) = serve.serving.batch_max {
        spec.environment.insert(MAX_BATCH_VARIABLE.to_owned(), max_batch.to_string());
    }

    let command = CommandAssignment {
        spec,
        generation: serve.generation,
        rank: Rank(0),
        local_rank: 0,
        local_world_size: 1,
        group_rank: 0,
        group_world_size: 1,
        gpus: serve.gpus,
        local_gpus: Vec::new(),
        peers: Vec::new(),
        user: String::new(),
        watch: MetricWatch::default(),
        folder_isolation: None,
        parent: None,
        outputs: None,
        world_size: 1,
        restore: None,
        secret: None,
        spare: false,
        is_joining: false,
        is_standby: false,
        has_spares: false,
        snapshots: None,
    };
    command::build_program(task, command, Some(serve), tenancy, secrets, context)
}
