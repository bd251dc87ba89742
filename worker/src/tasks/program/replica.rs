//! The programs that a replica starts for its model.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::exec::{ExecPlan, ModelPlans};
use api::protocol::session::{ServeAssignment, TaskSecrets};
use api::rules::Watch;
use api::spec::command::{CommandAssignment, CommandSpec};
use api::spec::model::Member;
use api::units::ByteSize;
use api::{Rank, TaskId};

use super::ranks::SERVER_PROCESSES;
use super::{Program, command};
use crate::tasks::surroundings::Surroundings;
use crate::tenant::Tenancy;

/// The variables in which BLAS, OpenMP, PyTorch, TensorFlow and our own code find their number of threads.
const THREADS: [&str; 5] = [
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "TF_NUM_INTRAOP_THREADS",
    "RAYON_NUM_THREADS",
];
/// Tells Python handlers how many requests they may join.
const BATCH_MAX: &str = "COHORT_BATCH_MAX";

/// What a replica needs to start the programs of its model.
pub(super) struct Programs {
    /// That of the replica, which its programs inherit.
    pub(super) environment: BTreeMap<String, String>,
    pub(super) note: Option<String>,
    /// The input of `cluster exec`. For several containers a list, with null for a built-in model.
    pub(super) exec: ModelPlans,
}

/// The memory for many models. While an endpoint changes, a host has each replica twice.
pub(super) fn model_memory(serve: &ServeAssignment, shared: &Surroundings) -> Option<ByteSize> {
    let program = serve.model.program.as_ref()?;
    let share = shared.resources.memory.0 / 2 / u64::from(serve.per_host.max(1));
    let instance = program.instance.as_ref().map(|instance| instance.size.memory);
    let limits = instance.into_iter().chain([ByteSize(share)]).filter(|size| size.0 > 0);
    serve.serving.model_memory.or(limits.min())
}

/// `None`: the model is a built-in one.
pub(super) fn programs(
    task: &TaskId,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<Tenancy>>,
    secrets: &TaskSecrets,
    shared: &Surroundings,
) -> Option<Programs> {
    let whole = serve.model.program.as_deref()?;
    let program = program(task, whole.clone(), serve, tenancy, secrets, shared);
    let exec = match &serve.model.chain {
        Some(chain) => {
            let members = chain.containers.iter().enumerate();
            let plans = members
                .map(|member| container(task, member, whole, serve, tenancy, secrets, shared))
                .collect();
            ModelPlans::Chain(plans)
        }
        None => ModelPlans::Single(serde_json::from_slice(&program.input).ok()?),
    };
    Some(Programs { environment: program.environment, note: program.note, exec })
}

/// The input of `cluster exec` for one of several containers. `whole`: what they all share.
fn container(
    task: &TaskId,
    (index, member): (usize, &Member),
    whole: &CommandSpec,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<Tenancy>>,
    secrets: &TaskSecrets,
    shared: &Surroundings,
) -> Option<ExecPlan> {
    let mut spec = member.fact.program.as_deref().cloned()?;
    spec.environment.extend(whole.environment.clone());
    (spec.instance, spec.resources) = (whole.instance.clone(), whole.resources.clone());
    let own = ServeAssignment { model: member.fact.clone(), ..serve.clone() };
    let note = spec.note.clone();
    let program = program(task, spec, &own, tenancy, secrets, shared);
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

fn program(
    task: &TaskId,
    mut spec: CommandSpec,
    serve: &ServeAssignment,
    tenancy: Option<&Arc<Tenancy>>,
    secrets: &TaskSecrets,
    shared: &Surroundings,
) -> Program {
    if let Some(threads) = serve.serving.threads {
        let processes = spec.environment.get(SERVER_PROCESSES).and_then(|it| it.parse().ok());
        let each = (threads / processes.unwrap_or(1_u32).max(1)).max(1);
        spec.environment.extend(THREADS.map(|name| (name.to_owned(), each.to_string())));
    }
    if let Some(most) = serve.serving.batch_max {
        spec.environment.insert(BATCH_MAX.to_owned(), most.to_string());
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
        watch: Watch::default(),
        apart: None,
        parent: None,
        outputs: None,
        world_size: 1,
        restore: None,
        secret: None,
        spare: false,
        is_joining: false,
    };
    command::program(task, command, Some(serve), tenancy, secrets, shared)
}
