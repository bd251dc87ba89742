//! What is started for an assignment. All that differs between kinds of workload stands here; how a
//! process is started, watched, captured and ended is the same for each.
//!
//! A new kind is a variant of [`Assignment`], a file that makes a [`Program`] of it, and an arm below.

mod command;
mod machine;
mod mlflow;
mod ranks;
mod replica;
mod shell;
pub(crate) mod standalone;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use api::protocol::environment::{TaskPlace, task_environment};
use api::protocol::events::CheckpointFact;
use api::protocol::session::{Assignment, RankOrder, Regroup, ServeAssignment, TaskSecrets};
use api::protocol::tenant::Tenant;
use api::rules::Watch;
use api::spec::command::{CommandSpec, SourceId};
use api::spec::transform::{BatchWork, Share};
use api::{Generation, Rank, TaskId};

use crate::host::network::nccl_environment;
use crate::output::metrics::Sources;
use crate::provenance::Inquiry;
use crate::tasks::app::App;
use crate::tasks::run_folder::Layout;
use crate::tasks::surroundings::Surroundings;
use crate::tenant::Tenancy;
use crate::tenant::built_in::Plan;
use crate::working::Working;

/// A program and its part in the cluster.
#[derive(Default)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// What it can read on its standard input. If that is its control socket, the orders follow.
    pub(crate) input: Vec<u8>,
    /// Where it runs; absent: where the worker does.
    pub(crate) folder: Option<PathBuf>,
    /// Set if what it writes there is its own until it ends.
    pub(crate) working: Option<Working>,
    /// What is copied there before.
    pub(crate) source: Option<SourceId>,
    /// The checkpoints that it finds if nothing was saved before.
    pub(crate) checkpoints: Option<SourceId>,
    /// Its folders, unless it shares those of its command on this host.
    pub(crate) layout: Option<Layout>,
    /// Something to say in front of its output.
    pub(crate) note: Option<String>,
    /// The file in which it may say why it has failed.
    pub(crate) failure: Option<PathBuf>,
    /// How the model that it leaves is served.
    pub(crate) serving: Option<Serving>,
    /// Its private folder, if it is an app.
    pub(crate) app: Option<App>,
    /// Its project, if roles are on.
    pub(crate) tenancy: Option<Arc<Tenancy>>,
    /// Where its metrics are found; absent: it reports them.
    pub(crate) metrics: Option<Sources>,
    /// What to look for in its points.
    pub(crate) watch: Watch,
    /// Where to look for what it runs with, if it is the first process of a job or command.
    pub(crate) inquiry: Option<Inquiry>,
    /// Over the worker's own environment.
    pub(crate) environment: BTreeMap<String, String>,
    /// The GPUs that it sees; absent: those that it was granted.
    pub(crate) gpus: Option<Vec<u32>>,
    /// Whether its log should say so if it does not use its GPU.
    pub(crate) needs_gpu: bool,
    pub(crate) control: Control,
    /// The generation that it begins in.
    pub(crate) generation: Generation,
    /// The rank that it begins as.
    pub(crate) rank: Rank,
    /// It waits beside its gang for a place in it.
    pub(crate) is_spare: bool,
    /// Given for the program of a command.
    pub(crate) offer: Option<Offer>,
}

/// Why a process that a launcher has started cannot be a rank.
pub(crate) const LAUNCHED: &str =
    "a launcher such as torchrun has started it; use `cluster run --ranks N -- python SCRIPT`";

/// What a user's program can get through its socket.
pub(crate) struct Offer {
    /// That of the socket.
    pub(crate) path: PathBuf,
    /// Where it must listen as a rank.
    pub(crate) host: IpAddr,
    /// Its first place as a rank; absent: it is a spare.
    pub(crate) place: Option<Regroup>,
    /// The checkpoint that it loads until it gets another place.
    pub(crate) restore: Option<CheckpointFact>,
    /// Whether it starts beside processes that run already.
    pub(crate) is_joining: bool,
    /// Whether the leader knows of all this. One of an earlier release does not.
    pub(crate) is_understood: bool,
    /// Why it cannot be a rank.
    pub(crate) refusal: Option<&'static str>,
}

/// How a model is served.
pub(crate) struct Serving {
    pub(crate) program: CommandSpec,
    /// The file with the packages that it needs. It becomes a part of the model.
    pub(crate) requirements: Option<PathBuf>,
    /// Whether `cluster exec` copies these packages, because the worker must not build them.
    pub(crate) is_kept: bool,
}

/// How a task hears its orders.
#[derive(Default)]
pub(crate) enum Control {
    /// On a socket, which is its standard input, and it reports there.
    Socket {
        first: Box<RankOrder>,
        /// It answers questions too, and its work can be handed over to others.
        is_rank: bool,
    },
    /// It is a user's program: to stop is a SIGTERM, unless it has become a rank.
    #[default]
    Signals,
}

impl Control {
    pub(crate) fn is_socket(&self) -> bool {
        matches!(self, Self::Socket { .. })
    }

    pub(crate) fn is_rank(&self) -> bool {
        matches!(self, Self::Socket { is_rank: true, .. })
    }
}

/// A process of a transform is a replica that only it can reach.
fn as_replica(task: &TaskId, assignment: &Assignment) -> Option<Assignment> {
    let Assignment::Command(command) = assignment else { return None };
    let BatchWork { model, batch } = command.spec.transform.as_deref()?.clone();
    let (rank, instances) = (command.rank, command.peers.len().max(1) as u32);
    let host = command.peers.get(rank.0 as usize).map(SocketAddr::ip);
    Some(Assignment::Serve(ServeAssignment {
        endpoint: command.spec.name.clone(),
        generation: command.generation,
        model,
        listen: (Ipv4Addr::LOCALHOST, 0).into(),
        former: Vec::new(),
        gpus: command.gpus,
        per_host: command.peers.iter().filter(|peer| Some(peer.ip()) == host).count() as u32,
        share: Some(Box::new(Share { batch, command: task.workload.clone(), rank, instances })),
        serving: Default::default(),
        queue: None,
    }))
}

impl Program {
    pub(crate) fn of(
        task: &TaskId,
        assignment: Box<Assignment>,
        tenant: Option<Tenant>,
        secrets: &TaskSecrets,
        shared: &Surroundings,
    ) -> Self {
        let mut assignment = as_replica(task, &assignment).map_or(assignment, Box::new);
        shared.folders.stores.grant(task, tenant.as_ref().map_or("", |it| &it.grant));
        let tenancy =
            tenant.map(|it| Arc::new(Tenancy::new(it, task, &assignment, secrets, shared)));
        if let Assignment::Serve(serve) = &mut *assignment {
            serve.serving.model_memory = replica::model_memory(serve, shared);
        }
        let mut note = None;
        if let Assignment::Train(train) = &mut *assignment {
            note = machine::fit(train, &shared.resources);
        }
        let alone =
            TaskPlace { task, world_size: 1, local_rank: 0, local_world_size: 1, threads: 1 };
        // One that waited for room may begin as another rank of a later generation than its name says.
        let (role, rank, place) = match &*assignment {
            Assignment::Train(train) => {
                let place = TaskPlace {
                    task,
                    world_size: train.world_size,
                    local_rank: train.local_rank,
                    local_world_size: train.local_world_size,
                    threads: train.spec.resources.threads_per_rank.get(),
                };
                ("rank", train.rank, place)
            }
            Assignment::Serve(serve) => {
                // The processes of a transform all compute without a pause.
                let busy = if serve.share.is_some() { serve.per_host.max(1) } else { 1 };
                let cores = std::thread::available_parallelism().map_or(1, |it| it.get() as u32);
                let threads = match serve.serving.threads.unwrap_or(shared.serve.threads) {
                    0 => (cores / busy).max(1),
                    threads => threads,
                };
                ("replica", task.rank, TaskPlace { threads, ..alone })
            }
            Assignment::Command(command) => {
                return command::program(
                    task,
                    command.clone(),
                    None,
                    tenancy.as_ref(),
                    secrets,
                    shared,
                );
            }
        };
        let own = task_environment(&place).into_iter().map(|(key, value)| (key.into(), value));
        let (mut environment, mut exec) = (own.collect::<BTreeMap<String, String>>(), None);
        if let Assignment::Serve(serve) = &*assignment
            && let Some(programs) =
                replica::programs(task, serve, tenancy.as_ref(), secrets, shared)
        {
            (environment, note, exec) = (programs.environment, programs.note, Some(programs.exec));
        }
        if role == "rank" {
            // Every step needs the memory of the one before. To return it and to ask for it again takes time.
            environment.insert("MIMALLOC_PURGE_DELAY".into(), "-1".into());
            let nccl = nccl_environment(shared.data.address);
            environment.extend(nccl.into_iter().map(|(name, value)| (name.into(), value)));
        }
        let secret = secrets.replicas.clone();
        let inquiry = match &*assignment {
            Assignment::Train(train) if rank == Rank(0) && !train.spare => {
                Some(Inquiry::of_job(&train.spec))
            }
            _ => None,
        };
        let watch = match &*assignment {
            Assignment::Train(train) => train.watch.clone(),
            _ => Watch::default(),
        };
        let mut store = Tenancy::store_for(tenancy.as_deref(), shared);
        store.mark = shared.folders.stores.mark();

        // `worker.plaintext_data` exempts only the traffic between ranks. A replica always encrypts.
        let mut data = shared.data.clone();
        if role == "replica" && shared.access.tls.is_enabled() {
            data.tls.get_or_insert_with(|| shared.access.tls.clone());
        }

        let mut program = Self {
            inquiry,
            watch,
            path: shared.program.clone(),
            // Nothing else is ever in argv.
            arguments: vec![role.into()],
            note,
            environment,
            generation: assignment.generation(),
            rank,
            is_spare: assignment.is_spare(),
            control: Control::Socket {
                is_rank: matches!(*assignment, Assignment::Train(_)),
                first: Box::new(RankOrder::Assignment {
                    assignment,
                    store,
                    data,
                    serve: shared.serve.clone(),
                    exec,
                    secret,
                    reach: tenancy.as_ref().map(|it| Box::new(it.reach.clone())),
                }),
            },
            tenancy,
            ..Self::default()
        };
        let jail = program.tenancy.as_ref().and_then(|it| it.built_in.as_ref());
        if let (Some(jail), Control::Socket { first, .. }) = (jail, &mut program.control) {
            let is_set = |name: &str| program.environment.contains_key(name);
            program.input = Plan::input(jail, (task, &shared.program), first, is_set);
        }
        program
    }
}
