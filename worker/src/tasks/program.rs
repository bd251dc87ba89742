//! Converts an assignment from the leader into the program to run. Everything that differs between
//! workload kinds is here, while spawning, supervision, output capture and stopping are shared.
//!
//! A *command* is a workload that runs the user's own program. *Orders* are the control messages
//! that a task receives. The *generation* increases each time a workload's processes regroup.
//!
//! To add a kind, add an [`Assignment`] variant, a submodule that builds its [`TaskProgram`], and a
//! match arm below.

mod command;
mod engine;
mod machine;
mod mlflow;
mod ranks;
mod replica;
mod shell;
pub(crate) mod standalone;
mod tensorflow;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use api::exec::ChannelServerAddress;
use api::protocol::environment::{TaskPlacement, task_environment};
use api::protocol::events::CheckpointInfo;
use api::protocol::session::{Assignment, RankOrder, Regroup, ServeAssignment, TaskSecrets};
use api::protocol::tenant::Tenant;
use api::rules::MetricWatch;
use api::spec::command::{CommandSpec, SourceId};
use api::spec::transform::{BatchWork, TransformShard};
use api::{Generation, Rank, TaskId};

use crate::host::network::nccl_environment;
use crate::output::metrics::MetricSources;
use crate::provenance::ProvenanceCollector;
use crate::tasks::app::AppFolder;
use crate::tasks::context::WorkerContext;
use crate::tasks::run_folder::FolderLayout;
use crate::tasks::warm::StandbyRole;
use crate::tenant::TaskTenancy;
use crate::tenant::built_in::ConfinementPlan;
use crate::working::WorkingFolder;

/// The program that a task runs, and its role in the cluster.
#[derive(Default)]
pub(crate) struct TaskProgram {
    pub(crate) path: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// The initial contents of standard input. On a control socket, orders follow.
    pub(crate) input: Vec<u8>,
    /// The working directory. If `None`, the worker's is inherited.
    pub(crate) folder: Option<PathBuf>,
    /// Set if writes to the working directory stay private until the process exits.
    pub(crate) private_workdir: Option<WorkingFolder>,
    /// Whether writes to the working directory are saved as output, as for a rerun.
    pub(crate) saves_rerun_changes: bool,
    /// The source files to copy into the working directory first.
    pub(crate) source: Option<SourceId>,
    /// The initial checkpoints, used if none were saved before.
    pub(crate) checkpoints: Option<SourceId>,
    /// The process's own folders. If `None`, it shares the command's folders on this host.
    pub(crate) layout: Option<FolderLayout>,
    /// A message to log before the process's output.
    pub(crate) note: Option<String>,
    /// The file in which the process may explain its failure.
    pub(crate) failure_file: Option<PathBuf>,
    /// Set if the process needs a server for its streamed channels.
    pub(crate) channel_server: Option<ChannelServerAddress>,
    /// How to serve the model that the process produces.
    pub(crate) serving: Option<ServingSetup>,
    /// The private folder of an app (a command that serves HTTP).
    pub(crate) app: Option<AppFolder>,
    /// The task's project, if roles are enabled.
    pub(crate) tenancy: Option<Arc<TaskTenancy>>,
    /// Where to collect metrics. If `None`, the process reports them itself.
    pub(crate) metrics: Option<MetricSources>,
    /// The rules and milestones to evaluate on the metrics.
    pub(crate) watch: MetricWatch,
    /// Set for the first process of a job or command.
    pub(crate) provenance: Option<ProvenanceCollector>,
    /// Variables that override the worker's environment.
    pub(crate) environment: BTreeMap<String, String>,
    /// The visible GPUs. If `None`, the granted ones.
    pub(crate) gpus: Option<Vec<u32>>,
    /// Whether to log a warning if the GPU goes unused.
    pub(crate) needs_gpu: bool,
    pub(crate) control: ControlChannel,
    /// The initial generation.
    pub(crate) generation: Generation,
    /// The initial rank.
    pub(crate) rank: Rank,
    /// Whether this is a standby process, waiting to take a rank.
    pub(crate) is_spare: bool,
    pub(crate) standby_role: StandbyRole,
    /// Set for a user's command.
    pub(crate) rank_offer: Option<RankOffer>,
}

/// The reason why a process started by a launcher cannot become a rank.
pub(crate) const STARTED_BY_LAUNCHER: &str =
    "a launcher such as torchrun has started it; use `cluster run --ranks N -- python SCRIPT`";

/// The settings with which a user's program can become a rank, provided through its socket.
pub(crate) struct RankOffer {
    /// The socket that the program connects to.
    pub(crate) socket_path: PathBuf,
    /// The address that the rank must listen on.
    pub(crate) host: IpAddr,
    /// The initial rank and generation. `None` for a spare.
    pub(crate) initial_placement: Option<Regroup>,
    /// The checkpoint to load, until the process is assigned a new placement.
    pub(crate) restore: Option<CheckpointInfo>,
    /// Whether the process joins others that are already running.
    pub(crate) is_joining: bool,
    /// Why the program cannot become a rank, if it cannot.
    pub(crate) rejection_reason: Option<&'static str>,
}

/// How a model is served.
pub(crate) struct ServingSetup {
    pub(crate) program: CommandSpec,
    /// The requirements file, which is stored with the model.
    pub(crate) requirements: Option<PathBuf>,
    /// Whether `cluster exec` bundles the requirements with the model. Set if the worker must not
    /// build them itself.
    pub(crate) is_bundled_by_exec: bool,
}

/// How a task receives its orders.
#[derive(Default)]
pub(crate) enum ControlChannel {
    /// Over a socket on standard input, which also carries its reports.
    Socket {
        first_order: Box<RankOrder>,
        /// A rank also responds to requests, and its work can be handed over to others.
        is_rank: bool,
    },
    /// A user's program, which is stopped with SIGTERM unless it has become a rank.
    #[default]
    Signals,
}

impl ControlChannel {
    pub(crate) fn is_socket(&self) -> bool {
        matches!(self, Self::Socket { .. })
    }

    pub(crate) fn is_rank(&self) -> bool {
        matches!(self, Self::Socket { is_rank: true, .. })
    }
}

/// Converts a batch transform's process into a replica that listens only on loopback.
fn transform_as_replica(task: &TaskId, assignment: &Assignment) -> Option<Assignment> {
    let Assignment::Command(command) = assignment else { return None };
    let BatchWork { model, batch } = command.spec.transform.as_deref()?.clone();
    let rank = command.rank;
    let instances = command.peers.len().max(1) as u32;
    let host = command.peers.get(rank.0 as usize).map(SocketAddr::ip);

    Some(Assignment::Serve(ServeAssignment {
        endpoint: command.spec.name.clone(),
        generation: command.generation,
        model,
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        previous_replicas: Vec::new(),
        replaces_local_replica: false,
        gpus: command.gpus,
        replicas_per_host: command.peers.iter().filter(|peer| Some(peer.ip()) == host).count()
            as u32,
        transform_shard: Some(Box::new(TransformShard {
            batch,
            command: task.workload.clone(),
            rank,
            instances,
        })),
        serving: Default::default(),
        queue_key: None,
        ignored_settings: Vec::new(),
    }))
}

impl TaskProgram {
    pub(crate) fn from_assignment(
        task: &TaskId,
        mut assignment: Box<Assignment>,
        tenant: Option<Tenant>,
        secrets: &TaskSecrets,
        context: &WorkerContext,
    ) -> Self {
        let ignored_settings = assignment.take_ignored_settings();
        let mut program = Self::build(task, assignment, tenant, secrets, context);

        let reports = ignored_settings.iter().map(|setting| format!("cluster: {setting}"));
        let lines = reports.chain(program.note.take());
        program.note = lines.reduce(|text, line| format!("{text}\n{line}"));
        program
    }

    fn build(
        task: &TaskId,
        assignment: Box<Assignment>,
        tenant: Option<Tenant>,
        secrets: &TaskSecrets,
        context: &WorkerContext,
    ) -> Self {
        let mut assignment = transform_as_replica(task, &assignment).map_or(assignment, Box::new);
        context.folders.stores.save_grant(task, tenant.as_ref().map_or("", |it| &it.grant));
        let tenancy =
            tenant.map(|it| Arc::new(TaskTenancy::new(it, task, &assignment, secrets, context)));

        if let Assignment::Serve(serve) = &mut *assignment {
            serve.serving.model_memory = replica::model_memory(serve, context);
        }
        let mut note = None;
        if let Assignment::Train(train) = &mut *assignment {
            note = machine::limit_threads(train, &context.resources);
        }

        let single_process =
            TaskPlacement { task, world_size: 1, local_rank: 0, local_world_size: 1, threads: 1 };
        // A task that waited for a slot may start with a different rank and generation than its ID
        // says.
        let (role, rank, placement) = match &*assignment {
            Assignment::Train(train) => {
                let placement = TaskPlacement {
                    task,
                    world_size: train.world_size,
                    local_rank: train.local_rank,
                    local_world_size: train.local_world_size,
                    threads: train.spec.resources.threads_per_rank.get(),
                };
                ("rank", train.rank, placement)
            }
            Assignment::Serve(serve) => {
                // A transform's processes are all busy at once, so they split the CPUs.
                let busy_processes = if serve.transform_shard.is_some() {
                    serve.replicas_per_host.max(1)
                } else {
                    1
                };
                let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u32);
                let threads = match serve.serving.threads.unwrap_or(context.serve.threads) {
                    0 => (cores / busy_processes).max(1),
                    threads => threads,
                };
                ("replica", task.rank, TaskPlacement { threads, ..single_process })
            }
            Assignment::Command(command) => {
                return command::build_program(
                    task,
                    command.clone(),
                    None,
                    tenancy.as_ref(),
                    secrets,
                    context,
                );
            }
        };

        let task_variables =
            task_environment(&placement).into_iter().map(|(key, value)| (key.into(), value));
        let mut environment = task_variables.collect::<BTreeMap<String, String>>();
        let mut exec = None;
        if let Assignment::Serve(serve) = &*assignment
            && let Some(programs) =
                replica::build_programs(task, serve, tenancy.as_ref(), secrets, context)
        {
            environment = programs.environment;
            note = programs.note;
            exec = Some(programs.exec);
        }

        if role == "rank" {
            // Each step reuses the previous step's memory, so releasing it to the OS would only
            // cost time.
            environment.insert("MIMALLOC_PURGE_DELAY".into(), "-1".into());
            let nccl = nccl_environment(context.data_plane.address);
            environment.extend(nccl.into_iter().map(|(name, value)| (name.into(), value)));
        }

        let secret = secrets.replicas.clone();
        let provenance = match &*assignment {
            Assignment::Train(train) if rank == Rank(0) && !train.spare => {
                Some(ProvenanceCollector::for_job(&train.spec))
            }
            _ => None,
        };
        let watch = match &*assignment {
            Assignment::Train(train) => train.watch.clone(),
            _ => MetricWatch::default(),
        };

        let mut store = TaskTenancy::store_config_for(tenancy.as_deref(), context);
        store.mark = context.folders.stores.marker();

        // `worker.plaintext_data` exempts only the traffic between ranks. A replica always encrypts.
        let mut data_plane = context.data_plane.clone();
        if role == "replica" && context.cluster_access.tls.is_enabled() {
            data_plane.tls.get_or_insert_with(|| context.cluster_access.tls.clone());
        }

        let mut program = Self {
            provenance,
            watch,
            path: context.binary_path.clone(),
            // The subcommand is the only argument. Everything else arrives over the control socket.
            arguments: vec![role.into()],
            note,
            environment,
            generation: assignment.generation(),
            rank,
            is_spare: assignment.is_spare(),
            control: ControlChannel::Socket {
                is_rank: matches!(*assignment, Assignment::Train(_)),
                first_order: Box::new(RankOrder::Assignment {
                    assignment,
                    store,
                    data: data_plane,
                    serve: context.serve.clone(),
                    exec,
                    secret,
                    access_scope: tenancy.as_ref().map(|it| Box::new(it.access_scope.clone())),
                }),
            },
            tenancy,
            ..Self::default()
        };

        let jail = program.tenancy.as_ref().and_then(|it| it.built_in_jail.as_ref());
        if let (Some(jail), ControlChannel::Socket { first_order, .. }) =
            (jail, &mut program.control)
        {
            let is_set = |name: &str| program.environment.contains_key(name);
            program.input = ConfinementPlan::encode_for_order(
                jail,
                task,
                &context.binary_path,
                first_order,
                is_set,
            );
        }
        program
    }
}
