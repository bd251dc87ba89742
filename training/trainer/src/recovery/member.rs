//! A process in its gang, from generation to generation: it listens, connects to the others, agrees
//! with them on the newest state, and trains. When the group breaks or pauses, it keeps the state
//! and waits for the next generation.
//!
//! The state in memory is always complete: a step changes it only after all of its reductions have
//! succeeded. When a group breaks, some members may have finished the current step and others not,
//! so the states are at most one step apart.

use std::time::{Duration, Instant};

use api::Rank;
use api::protocol::control::{Control, ControlError, Orders};
use api::protocol::data_plane::DataPlane;
use api::protocol::session::{FLIGHT_LAST, RankOrder, RankReport};
use checkpoint::ManifestInfo;
use collective::{
    CollectiveError, FlightRecorder, GroupOptions, Listener, ProcessGroup, TcpOptions,
};
use store::Store;

use crate::checkpoints::Checkpoints;
use crate::data_plane::transport;
use crate::error::TrainError;
use crate::parallel::{Groups, Mesh, Nccl};
use crate::recovery::Origin;
use crate::recovery::agreement::{Disagreement, agree};
use crate::recovery::held::Held;
use crate::recovery::place::Place;
use crate::recovery::settle::{Settled, settle};
use crate::train::{End, Trainer};

/// Every peer listens when the addresses are known, so connecting is quick.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Long, because others may still read large data sets, and without a control plane no orders come
/// for a while. This process may hold the job's only state. The leader and the worker end processes
/// that must end.
const ORDERS_DEADLINE: Duration = Duration::from_secs(24 * 3600);

/// One process of a job.
pub struct Member {
    /// To the worker.
    pub control: Control,
    /// From the worker.
    pub orders: Orders,
    /// The store, opened once for all generations.
    pub store: Store,
    /// How to reach the other ranks.
    pub data: DataPlane,
    /// Options of connections to them.
    pub tcp: TcpOptions,
    /// What manifests say about the job.
    pub info: ManifestInfo,
    /// The numeric fingerprint of this process.
    pub fingerprint: String,
    /// A log of what the process was doing.
    pub recorder: FlightRecorder,
}

/// Why a generation ended before the work was done.
enum Interrupted {
    /// A newer generation begins.
    By(Box<Place>),
    /// The group broke. The state is still good.
    Broken(CollectiveError),
    /// This process cannot continue.
    Failed(Box<TrainError>),
}

impl From<TrainError> for Interrupted {
    fn from(error: TrainError) -> Self {
        match error {
            TrainError::Collective(error) => error.into(),
            error => Self::Failed(Box::new(error)),
        }
    }
}

impl From<CollectiveError> for Interrupted {
    fn from(error: CollectiveError) -> Self {
        match error {
            // The state is in its memory, so it is lost too.
            CollectiveError::Gpu(error) => Self::Failed(Box::new(error.into())),
            error => Self::Broken(error),
        }
    }
}

impl From<ControlError> for Interrupted {
    fn from(error: ControlError) -> Self {
        Self::Failed(Box::new(error.into()))
    }
}

impl Member {
    /// Works as a rank in one generation after another until the job ends for this process. `place`
    /// is none for a spare, which waits for its first place.
    pub fn run(&mut self, mut held: Held, place: Option<Place>) -> Result<End, TrainError> {
        let mut next = match place {
            Some(place) => place,
            None => {
                let fingerprint = self.fingerprint.clone();
                self.recorder.set_tag("spare, waiting for a place");
                self.control.report(&RankReport::Ready { fingerprint })?;
                self.next_place(None)?
            }
        };
        loop {
            let mut trainer = None;
            let outcome = self.generation(&mut held, &mut trainer, &next);
            let is_paused = matches!(outcome, Ok(End::Paused));
            // The group is closed before anything is reported, because the next one may begin at
            // once.
            drop(trainer);
            next = match outcome {
                Ok(End::Paused) => {
                    self.control.report(&RankReport::Paused { step: held.step() })?;
                    self.next_place(Some(&next))?
                }
                Ok(end) => return Ok(end),
                Err(Interrupted::By(place)) => *place,
                Err(Interrupted::Failed(error)) => return Err(*error),
                Err(Interrupted::Broken(error)) => self.broken(&held, &next, &error)?,
            };
            let how = if is_paused { "paused" } else { "broken off" };
            // Not on standard error, whose last line is taken for the reason why a process ended.
            println!(
                "generation {} is {how}; this process continues as {} of {} in generation {}{}",
                self.recorder.snapshot().generation,
                next.rank,
                next.world_size,
                next.generation,
                held.state.as_ref().map_or(String::new(), |s| format!(", from step {}", s.step.0)),
            );
        }
    }

    /// Reports the flight log and that the group broke, and waits for the next place.
    fn broken(
        &mut self,
        held: &Held,
        place: &Place,
        error: &CollectiveError,
    ) -> Result<Place, TrainError> {
        // The log is kept, whichever rank broke the group.
        self.control.report(&flight_log(&self.recorder, error))?;
        // If an order to regroup broke the group, there is nothing to report.
        if let Some(next) = self.newer_place(place) {
            return Ok(next);
        }
        println!("the group broke: {error}");
        self.control.report(&RankReport::Broken {
            step: held.state.as_ref().map(|state| state.step),
            message: error.to_string(),
            blames: error.peer(),
        })?;
        self.recorder.set_tag("waiting for the next generation");
        self.next_place(Some(place))
    }

    /// One generation, from the first socket to its end.
    fn generation(
        &mut self,
        held: &mut Held,
        trainer: &mut Option<Trainer>,
        place: &Place,
    ) -> Result<End, Interrupted> {
        let began = Instant::now();
        self.enter(place);
        let mut communicator = self.join(held, place)?;
        let formed = began.elapsed();
        let mut mesh = Mesh::new(&held.spec.parallel, &held.table, place.world_size)?;
        self.recorder.set_tag("agreeing on the state");
        let Settled { origin, base } =
            settle(held, &mut mesh, &mut communicator, place, (&self.store, &self.info))?;
        held.load_frozen(&mesh, place.rank.0)?;
        let step = held.step();
        if matches!(origin, Origin::Members { .. }) && place.rank == Rank(0) {
            println!(
                "regrouped at step {} with {} ranks: connected in {:.0} ms, state ready in {:.0} ms",
                step.0,
                place.world_size,
                formed.as_secs_f64() * 1e3,
                (began.elapsed() - formed).as_secs_f64() * 1e3,
            );
        }
        let mut info = self.info.clone();
        info.metrics.clear();
        let store = self.store.clone();
        let mut checkpoints = Checkpoints::start(
            &held.spec,
            (place, &mesh),
            store,
            info,
            base.as_ref(),
            &self.control,
        )?;
        if held.spec.checkpoint.every_steps > 0
            && let Some(state) = &held.state
        {
            checkpoints.reserve(&held.table, state)?;
        }
        self.control.report(&RankReport::Running { step })?;
        let control = self.control.clone();
        let library = held.gpu.as_ref().zip(held.device.gpu()).filter(|_| place.world_size > 1);
        if library.is_some() && place.rank == Rank(0) {
            // NCCL can take minutes, up to the end of the first step. That is no hang, and no usual pause between steps.
            self.control.report(&RankReport::Busy { what: "the GPUs to connect".into() })?;
        }
        let nccl = |(library, gpu)| Nccl::new(library, gpu, held.spec.parallel.determinism);
        let groups = Groups::new(
            communicator,
            &mesh,
            (&held.table, &held.device, library.map(nccl).transpose()?),
            |handles| {
                control
                    .on_abort(move |reason| handles.iter().for_each(|handle| handle.abort(reason)));
            },
        );
        let groups = groups.map_err(|error| match error {
            // Two versions of NCCL, for example. The next generation would have them, too.
            CollectiveError::Unavailable { .. } if held.gpu.is_some() => {
                TrainError::Job(error.to_string())
            }
            error => error.into(),
        })?;
        if held.gpu.is_some() && place.rank == Rank(0) && place.world_size > 1 {
            println!("the GPUs exchange tensors over NCCL");
        }
        let recorder = self.recorder.clone();
        let new = Trainer::new(held, place, mesh, groups, checkpoints, control, recorder);
        Ok(trainer.insert(new).run(held)?)
    }

    /// From here on, everything that this process sends carries the generation.
    fn enter(&mut self, place: &Place) {
        self.control.enter(place.generation);
        self.recorder = FlightRecorder::new(place.generation, place.rank, place.world_size);
        let recorder = self.recorder.clone();
        self.control.on_flight(move |entries| recorder.last(entries));
    }

    /// Listens, waits for the addresses of the others, and connects to them.
    fn join(&mut self, held: &Held, place: &Place) -> Result<ProcessGroup, Interrupted> {
        self.recorder.set_tag("waiting for the other ranks");
        let listener = Listener::bind(self.data.address)?.with_tcp(self.tcp.clone());
        let abort = listener.abort_handle();
        self.control.on_abort(move |reason| abort.abort(reason));
        // This order came before there was anything to abort.
        if let Some(next) = self.newer_place(place) {
            return Err(Interrupted::By(Box::new(next)));
        }
        let (listened, fingerprint) = (listener.address(), self.fingerprint.clone());
        self.control.report(&RankReport::Listening { address: listened, fingerprint })?;
        let addresses = loop {
            match self.orders.next(ORDERS_DEADLINE)? {
                RankOrder::Peers { generation, addresses } if generation == place.generation => {
                    break addresses;
                }
                RankOrder::Regroup(order) if order.generation > place.generation => {
                    return Err(Interrupted::By(Box::new((*order).into())));
                }
                // An order for an earlier generation.
                _ => {}
            }
        };
        let options = GroupOptions {
            job: held.spec.name.clone(),
            group: "data".into(),
            generation: place.generation,
            rank: place.rank,
            world_size: place.world_size,
            secret: place.secret.clone(),
            connect_timeout: CONNECT_TIMEOUT,
            transport: transport(&self.data),
            host: None,
        };
        self.recorder.set_tag("forming the group");
        let encrypts = self.tcp.tls.is_some();
        let mut communicator = listener.connect(options, &addresses)?;
        communicator.set_recorder(self.recorder.clone());
        if place.rank == Rank(0) && place.world_size > 1 {
            let kind = if encrypts { "encrypted connections" } else { "plaintext connections" };
            println!("ranks reduce over {}, with {kind}", communicator.transport());
        }
        self.recorder.set_tag("comparing data and settings");
        let validation = held.training.network().and_then(|problem| problem.validation.as_ref());
        let validation = validation.map_or("none", |data| data.digest());
        let inputs = [
            ("training data", self.info.data_digest.as_str()),
            ("validation data", validation),
            ("settings", self.info.spec_digest.as_str()),
            ("number of steps", &Held::planned_end(&held.spec, &held.training).to_string()),
        ];
        match agree(&mut communicator, &inputs, held.state.is_some())? {
            Ok(()) => Ok(communicator),
            // The others keep their state and go on without this rank.
            Err(Disagreement { rank, is_joining: true, message }) if rank != place.rank => {
                let address = addresses.get(rank.0 as usize).copied().unwrap_or(listened);
                let culprit = None;
                Err(CollectiveError::PeerFailed { rank, address, culprit, message }.into())
            }
            Err(found) => Err(TrainError::Job(found.message).into()),
        }
    }

    /// The newest order for a generation after that of `place`, if one waits.
    fn newer_place(&self, place: &Place) -> Option<Place> {
        let mut newest: Option<Place> = None;
        while let Some(order) = self.orders.try_next() {
            if let RankOrder::Regroup(order) = order
                && order.generation > newest.as_ref().map_or(place.generation, |p| p.generation)
            {
                newest = Some((*order).into());
            }
        }
        newest
    }

    /// Waits for an order to be part of a generation after that of `place`.
    fn next_place(&self, place: Option<&Place>) -> Result<Place, TrainError> {
        loop {
            if let RankOrder::Regroup(order) = self.orders.next(ORDERS_DEADLINE)?
                && place.is_none_or(|place| order.generation > place.generation)
            {
                let next: Place = (*order).into();
                return Ok(self.newer_place(&next).unwrap_or(next));
            }
        }
    }
}

/// What this rank was doing when an error ended its group, for the worker to keep.
pub fn flight_log(recorder: &FlightRecorder, error: &dyn std::fmt::Display) -> RankReport {
    let mut log = recorder.snapshot();
    log.ending = Some(error.to_string());
    RankReport::Flight { request: FLIGHT_LAST, log: Some(Box::new(log)) }
}
