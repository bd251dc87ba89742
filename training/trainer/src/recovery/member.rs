//! Runs a process as a member of its *gang* (the job's ranks). A new *generation* starts each time
//! the ranks form a process group. In each generation, the process listens, connects to the others,
//! agrees with them on the newest state, and trains. When the group breaks or pauses, it retains
//! its state and waits for the next generation.
//!
//! The state in memory is always complete: a step changes it only after all of its reductions have
//! succeeded. When a group breaks, some members may have finished the current step and others not,
//! so the states are at most one step apart.

use std::time::{Duration, Instant};

use api::Rank;
use api::protocol::control::{ControlError, ControlSocket, OrderReceiver};
use api::protocol::data_plane::DataPlane;
use api::protocol::session::{Collectives, FINAL_FLIGHT_LOG_REQUEST, RankOrder, RankReport};
use checkpoint::ManifestInfo;
use collective::{
    CollectiveError, Communicator, FlightRecorder, GroupOptions, Listener, ProcessGroup, Protocol,
    TcpOptions,
};
use store::Store;

use crate::checkpoints::Checkpointer;
use crate::data_plane::transport;
use crate::error::TrainError;
use crate::parallel::{Mesh, NcclContext, ProcessGroups};
use crate::recovery::StateSource;
use crate::recovery::agreement::{Disagreement, check_agreement};
use crate::recovery::membership::Membership;
use crate::recovery::rank_state::RankState;
use crate::recovery::sync_state::{SyncedState, synchronize_state};
use crate::startup;
use crate::train::progress_reporter::ProgressReporter;
use crate::train::{TrainOutcome, Trainer};

/// Every peer is already listening once the addresses are known, so connecting is quick.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Large groups take longer to form, so they get one [`CONNECT_TIMEOUT`] per this many ranks.
const RANKS_PER_CONNECT_TIMEOUT: u32 = 64;
/// This timeout is long because other ranks may still be reading large datasets, the control plane
/// may be down, and this process may hold the job's only state. The leader and the worker kill
/// processes when necessary.
const ORDER_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// One process of a job.
pub struct GangMember {
    /// Sends reports to the worker.
    pub control: ControlSocket,
    /// Receives orders from the worker.
    pub orders: OrderReceiver,
    /// The store, opened once for all generations.
    pub store: Store,
    /// How to reach the other ranks.
    pub data_plane: DataPlane,
    /// The options for connections to other ranks.
    pub tcp: TcpOptions,
    /// The job metadata written to checkpoint manifests.
    pub info: ManifestInfo,
    /// Describes the hardware and versions that affect this process's bit-exact results.
    pub fingerprint: String,
    /// Records the *flight log*: this process's recent activities and collective operations.
    pub recorder: FlightRecorder,
}

/// Why a generation ended before the work was done.
enum Interruption {
    /// A newer generation is starting.
    Superseded(Box<Membership>),
    /// The group broke. The state is still good.
    Broken(CollectiveError),
    /// This process cannot continue.
    Failed(Box<TrainError>),
}

impl From<TrainError> for Interruption {
    fn from(error: TrainError) -> Self {
        match error {
            TrainError::Collective(error) => error.into(),
            error => Self::Failed(Box::new(error)),
        }
    }
}

impl From<CollectiveError> for Interruption {
    fn from(error: CollectiveError) -> Self {
        match error {
            // The state is in the failed GPU's memory, so it is lost too.
            CollectiveError::Gpu(error) => Self::Failed(Box::new(error.into())),
            error => Self::Broken(error),
        }
    }
}

impl From<ControlError> for Interruption {
    fn from(error: ControlError) -> Self {
        Self::Failed(Box::new(error.into()))
    }
}

impl GangMember {
    /// Trains in successive generations until the job is over for this process. `membership` is
    /// `None` for a spare (a standby process), which first waits to be assigned a rank.
    pub fn run(
        &mut self,
        mut rank_state: RankState,
        membership: Option<Membership>,
    ) -> Result<TrainOutcome, TrainError> {
        let mut next_membership = match membership {
            Some(membership) => membership,
            None => {
                let fingerprint = self.fingerprint.clone();
                self.recorder.set_tag("spare, waiting for a place");
                self.control.report(&RankReport::Ready { fingerprint })?;
                self.wait_for_membership(None)?
            }
        };

        loop {
            let mut trainer = None;
            let outcome = self.run_generation(&mut rank_state, &mut trainer, &next_membership);
            let is_paused = matches!(outcome, Ok(TrainOutcome::Paused));
            // Close the group before reporting anything, because the next generation may start
            // immediately.
            drop(trainer);

            next_membership = match outcome {
                Ok(TrainOutcome::Paused) => {
                    self.control.report(&RankReport::Paused { step: rank_state.step() })?;
                    self.wait_for_membership(Some(&next_membership))?
                }
                Ok(end) => return Ok(end),
                Err(Interruption::Superseded(membership)) => *membership,
                Err(Interruption::Failed(error)) => return Err(*error),
                Err(Interruption::Broken(error)) => {
                    self.handle_broken_group(&rank_state, &next_membership, &error)?
                }
            };

            let status = if is_paused { "paused" } else { "aborted" };
            // Avoid stderr, whose last line is treated as the reason why the process exited.
            println!(
                "generation {} is {status}; this process continues as {} of {} in generation {}{}",
                self.recorder.snapshot().generation,
                next_membership.rank,
                next_membership.world_size,
                next_membership.generation,
                rank_state
                    .state
                    .as_ref()
                    .map_or(String::new(), |s| format!(", from step {}", s.step.0)),
            );
        }
    }

    /// Reports the flight log and the broken group, then waits for the next assignment.
    fn handle_broken_group(
        &mut self,
        rank_state: &RankState,
        membership: &Membership,
        error: &CollectiveError,
    ) -> Result<Membership, TrainError> {
        // Save the log regardless of which rank broke the group.
        self.control.report(&final_flight_log(&self.recorder, error))?;

        // If an order to regroup broke the group, there is nothing to report.
        if let Some(next_membership) = self.poll_newer_membership(membership) {
            return Ok(next_membership);
        }

        println!("the process group failed: {error}");
        self.control.report(&RankReport::Broken {
            step: rank_state.state.as_ref().map(|state| state.step),
            message: error.to_string(),
            culprit_rank: error.peer(),
        })?;
        self.recorder.set_tag("waiting for the next generation");
        self.wait_for_membership(Some(membership))
    }

    /// Runs one generation, from connecting until training stops.
    fn run_generation(
        &mut self,
        rank_state: &mut RankState,
        trainer: &mut Option<Trainer>,
        membership: &Membership,
    ) -> Result<TrainOutcome, Interruption> {
        let started_at = Instant::now();
        self.enter_generation(membership);
        let mut communicator = self.join_group(rank_state, membership)?;
        let connect_time = started_at.elapsed();
        startup::end_phase("other ranks");

        let spec = &rank_state.spec;
        let sizes =
            rank_state.training.network().and_then(|problem| problem.transformer_sizes(spec));
        let mut mesh = Mesh::new(&spec.parallel, &rank_state.table, membership.world_size)?
            .with_protocol(communicator.protocol(), spec, sizes);
        self.recorder.set_tag("agreeing on the state");
        let progress_reporter = ProgressReporter::for_loading(&self.control);
        let SyncedState { state_source, base } = synchronize_state(
            rank_state,
            &mut mesh,
            &mut communicator,
            membership,
            (&self.store, &self.info),
        )?;
        drop(progress_reporter);
        startup::end_phase("weights and optimiser");

        rank_state.load_frozen(&mesh, membership.rank.0)?;
        startup::end_phase("frozen weights");
        let step = rank_state.step();
        if matches!(state_source, StateSource::Members { .. }) && membership.rank == Rank(0) {
            println!(
                "regrouped at step {} with {} ranks: connected in {:.0} ms, state ready in {:.0} ms",
                step.0,
                membership.world_size,
                connect_time.as_secs_f64() * 1e3,
                (started_at.elapsed() - connect_time).as_secs_f64() * 1e3,
            );
        }

        let mut info = self.info.clone();
        info.metrics.clear();
        let store = self.store.clone();
        let mut checkpoints = Checkpointer::start(
            &rank_state.spec,
            membership,
            &mesh,
            store,
            info,
            base.as_ref(),
            &self.control,
        )?;
        // A GPU reserves its memory after the first step, which pinning would delay.
        if rank_state.spec.checkpoint.every_steps > 0
            && rank_state.device.gpu().is_none()
            && let Some(state) = &rank_state.state
        {
            checkpoints.reserve(&rank_state.table, state)?;
        }
        self.control.report(&RankReport::Running { step })?;

        let control = self.control.clone();
        let library = rank_state
            .nccl
            .as_ref()
            .zip(rank_state.device.gpu())
            .filter(|_| membership.world_size > 1);
        if library.is_some() && membership.rank == Rank(0) {
            // NCCL setup can take minutes, lasting into the first step. It must not count as a hang
            // or as normal step time.
            self.control.report(&RankReport::Busy { activity: "the GPUs to connect".into() })?;
        }
        let create_nccl =
            |(library, gpu)| NcclContext::new(library, gpu, rank_state.spec.parallel.determinism);
        let groups = ProcessGroups::new(
            communicator,
            &mesh,
            &rank_state.table,
            &rank_state.device,
            library.map(create_nccl).transpose()?,
            |handles| {
                control
                    .on_abort(move |reason| handles.iter().for_each(|handle| handle.abort(reason)));
            },
        );
        let groups = groups.map_err(|error| match error {
            // This is a permanent error, such as mismatched NCCL versions, which the next
            // generation would hit too.
            CollectiveError::Unavailable { .. } if rank_state.nccl.is_some() => {
                TrainError::Job(error.to_string())
            }
            error => error.into(),
        })?;
        if rank_state.nccl.is_some() && membership.rank == Rank(0) && membership.world_size > 1 {
            println!("the GPUs exchange tensors over NCCL");
        }

        let recorder = self.recorder.clone();
        let new_trainer =
            Trainer::new(rank_state, membership, mesh, groups, checkpoints, control, recorder);
        Ok(trainer.insert(new_trainer).run(rank_state)?)
    }

    /// Tags everything that this process sends from now on with the new generation.
    fn enter_generation(&mut self, membership: &Membership) {
        self.control.enter_generation(membership.generation);
        self.recorder =
            FlightRecorder::new(membership.generation, membership.rank, membership.world_size);
        let recorder = self.recorder.clone();
        self.control.on_flight(move |entries| recorder.snapshot_recent(entries));
    }

    /// Listens, waits for the addresses of the others, and connects to them.
    fn join_group(
        &mut self,
        rank_state: &RankState,
        membership: &Membership,
    ) -> Result<ProcessGroup, Interruption> {
        self.recorder.set_tag("waiting for the other ranks");
        let listener = Listener::bind(self.data_plane.address)?.with_tcp(self.tcp.clone());
        let abort = listener.abort_handle();
        self.control.on_abort(move |reason| abort.abort(reason));
        // A regroup order may have arrived before the abort handler was installed.
        if let Some(next_membership) = self.poll_newer_membership(membership) {
            return Err(Interruption::Superseded(Box::new(next_membership)));
        }

        let listen_address = listener.address();
        let fingerprint = self.fingerprint.clone();
        self.control.report(&RankReport::Listening { address: listen_address, fingerprint })?;
        let (addresses, collectives) = loop {
            match self.orders.next(ORDER_TIMEOUT)? {
                RankOrder::Peers { generation, addresses, collectives }
                    if generation == membership.generation =>
                {
                    break (addresses, collectives);
                }
                RankOrder::Regroup(order) if order.generation > membership.generation => {
                    return Err(Interruption::Superseded(Box::new((*order).into())));
                }
                // Ignore orders for earlier generations.
                _ => {}
            }
        };

        let protocol = match collectives {
            Collectives::Flat => Protocol::Flat,
            Collectives::Hierarchical => Protocol::Hierarchical,
        };
        let options = GroupOptions {
            job: rank_state.spec.name.clone(),
            group: "data".into(),
            generation: membership.generation,
            rank: membership.rank,
            world_size: membership.world_size,
            secret: membership.secret.clone(),
            connect_timeout: CONNECT_TIMEOUT
                * membership.world_size.div_ceil(RANKS_PER_CONNECT_TIMEOUT),
            transport: transport(&self.data_plane),
            host: None,
            protocol,
        };
        self.recorder.set_tag("forming the group");
        let is_encrypted = self.tcp.tls.is_some();
        let mut communicator = listener.connect(options, &addresses)?;
        communicator.set_recorder(self.recorder.clone());
        if membership.rank == Rank(0) && membership.world_size > 1 {
            let kind = if is_encrypted { "encrypted connections" } else { "plaintext connections" };
            println!("ranks reduce over {}, with {kind}", communicator.transport());
        }

        self.recorder.set_tag("comparing data and settings");
        let validation =
            rank_state.training.network().and_then(|problem| problem.validation.as_ref());
        let validation = validation.map_or("none", |data| data.digest());
        let inputs = [
            ("training data", self.info.data_digest.as_str()),
            ("validation data", validation),
            ("settings", self.info.spec_digest.as_str()),
            (
                "number of steps",
                &RankState::planned_last_step(&rank_state.spec, &rank_state.training).to_string(),
            ),
        ];
        match check_agreement(&mut communicator, &inputs, rank_state.state.is_some())? {
            Ok(()) => Ok(communicator),
            // The other ranks retain their state and continue without the mismatched one.
            Err(Disagreement { rank, others_hold_state: true, message })
                if rank != membership.rank =>
            {
                let address = addresses.get(rank.0 as usize).copied().unwrap_or(listen_address);
                let culprit = None;
                Err(CollectiveError::PeerFailed { rank, address, culprit, message }.into())
            }
            Err(disagreement) => {
                Err(TrainError::Job(disagreement.message + &rank_state.changed_files_hint).into())
            }
        }
    }

    /// Returns the newest queued assignment for a generation after `membership`'s, if any.
    fn poll_newer_membership(&self, membership: &Membership) -> Option<Membership> {
        let mut newest: Option<Membership> = None;
        while let Some(order) = self.orders.try_next() {
            if let RankOrder::Regroup(order) = order
                && order.generation
                    > newest.as_ref().map_or(membership.generation, |p| p.generation)
            {
                newest = Some((*order).into());
            }
        }
        newest
    }

    /// Waits for an assignment in a generation after `membership`'s.
    fn wait_for_membership(
        &self,
        membership: Option<&Membership>,
    ) -> Result<Membership, TrainError> {
        loop {
            if let RankOrder::Regroup(order) = self.orders.next(ORDER_TIMEOUT)?
                && membership.is_none_or(|membership| order.generation > membership.generation)
            {
                let next_membership: Membership = (*order).into();
                return Ok(self.poll_newer_membership(&next_membership).unwrap_or(next_membership));
            }
        }
    }
}

/// Builds the report of this rank's last operations before `error`, for the worker to store.
pub fn final_flight_log(recorder: &FlightRecorder, error: &dyn std::fmt::Display) -> RankReport {
    let mut log = recorder.snapshot();
    log.exit_reason = Some(error.to_string());
    RankReport::Flight { request: FINAL_FLIGHT_LOG_REQUEST, log: Some(Box::new(log)) }
}
