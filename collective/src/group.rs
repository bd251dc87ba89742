//! The process group: it checks the arguments of a call, numbers the call, and lets shared memory
//! or the connections do it. It keeps the first error, because a group that has failed cannot be
//! used any more.

use std::net::IpAddr;
use std::sync::Arc;

use api_job::{Generation, Rank};

use crate::abort::AbortHandle;
use crate::buffer::{Buffer, BufferMut};
use crate::call::{Call, CallSite, Operation, ReduceOp};
use crate::carrier::Carrier;
use crate::checks::{
    check_average, check_chunk, check_equal, check_partials, check_peer, invalid, typed, typed_mut,
};
use crate::communicator::{Communicator, Group, GroupOptions, Partial};
use crate::error::{CollectiveError, Outcome};
use crate::flight::FlightRecorder;
use crate::sums::chunk::chunk_range;
use crate::sums::element::with_element;
use crate::sums::lane_tree::LaneTree;
use crate::tcp::listener::Listener;
use crate::tcp::peers::Peers;

/// A process group over shared memory and TCP, made by [`Listener::connect`].
///
/// Dropping it leaves the group. A peer that still needs this rank then gets an error.
#[derive(Debug)]
pub struct ProcessGroup {
    core: Core,
    /// Number of collectives called so far.
    number: u64,
    failed: Option<CollectiveError>,
    options: GroupOptions,
    /// Where subgroups listen.
    address: IpAddr,
    name: Arc<str>,
    /// The job's ranks, in the order of this group's.
    members: Vec<Rank>,
    recorder: FlightRecorder,
}

/// The connections, and what moves the data of calls.
#[derive(Debug)]
pub(crate) struct Core {
    pub peers: Peers,
    pub carrier: Carrier,
}

/// Calls a method of what moves the data.
macro_rules! dispatch {
    ($core:expr, $method:ident($($argument:expr),*)) => {
        match &mut $core.carrier {
            Carrier::Sockets => $core.peers.$method($($argument),*),
            Carrier::Memory(shared) => shared.$method(&mut $core.peers, $($argument),*),
            Carrier::Mixed(mixed) => mixed.$method(&mut $core.peers, $($argument),*),
        }
    };
}

impl ProcessGroup {
    pub(crate) fn new(
        peers: Peers,
        carrier: Carrier,
        options: GroupOptions,
        address: IpAddr,
    ) -> Self {
        let recorder = FlightRecorder::new(peers.codec.generation, Rank(peers.rank), peers.world);
        let name = options.group.as_str().into();
        let members = (0..peers.world).map(Rank).collect();
        let core = Core { peers, carrier };
        Self { core, members, number: 0, failed: None, options, address, name, recorder }
    }

    /// Records its calls from now on in `recorder`, together with those of the rank's other groups.
    pub fn set_recorder(&mut self, recorder: FlightRecorder) {
        self.recorder = recorder;
    }

    /// What moves the data: `shm`, `tcp`, or `shm+tcp` if only some ranks share a host.
    pub fn transport(&self) -> &'static str {
        self.core.carrier.name()
    }

    /// Numbers a collective and runs it.
    fn collective<R>(
        &mut self,
        call: Call,
        body: impl FnOnce(&mut Core, CallSite) -> Outcome<R>,
    ) -> Outcome<R> {
        let site = CallSite { call, number: self.number };
        self.number += 1;
        self.core.peers.remember(site);
        let result = self.run(site, |core, site| {
            check_average(site)?;
            body(core, site)
        })?;
        self.core.carrier.end_call(site);
        Ok(result)
    }

    /// Runs a call; its error ends the group.
    fn run<R>(
        &mut self,
        site: CallSite,
        body: impl FnOnce(&mut Core, CallSite) -> Outcome<R>,
    ) -> Outcome<R> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let token = self.recorder.begin(&self.name, self.generation(), site);
        self.core.peers.meter.begin(&self.recorder, token);
        let result = match self.core.peers.abort.raised() {
            Some(aborted) => Err(aborted),
            None => body(&mut self.core, site),
        };
        if result.is_ok() {
            self.recorder.finish(token, Ok(()));
        }
        result.map_err(|error| {
            // An abort shuts connections down, which looks like a dead peer.
            let error = self.core.peers.abort.raised().unwrap_or(error);
            let (rank, group) = (self.core.peers.rank, &self.options.group);
            tracing::debug!(%group, rank, call = %site, %error, "the group failed");
            self.recorder.finish(token, Err(&error.to_string()));
            self.core.peers.give_up(&error);
            self.core.carrier = Carrier::Sockets;
            self.failed = Some(error.clone());
            error
        })
    }

    /// For tests that interfere with a call.
    #[cfg(test)]
    pub(crate) fn parts(&mut self) -> (&mut Peers, &mut Carrier) {
        (&mut self.core.peers, &mut self.core.carrier)
    }

    /// Closes the connections without a notice, as if the process had been killed.
    #[cfg(test)]
    pub(crate) fn vanish(mut self) {
        self.core.peers.abort.unwatch();
        self.core.peers.links.clear();
        std::mem::forget(self);
    }

    /// Listens for the members of a subgroup; also returns this rank's number in it.
    fn listen_for(&mut self, group: &Group) -> Outcome<(Listener, u32)> {
        let wrong = |message: String| {
            Err(CollectiveError::InvalidOptions { group: group.name.clone(), message })
        };
        let world = self.core.peers.world;
        let Some(place) = group.ranks.iter().position(|rank| *rank == self.core.peers.rank) else {
            return wrong(format!(
                "r{} is not one of its ranks {:?}",
                self.core.peers.rank, group.ranks
            ));
        };
        if !group.ranks.is_sorted_by(|a, b| a < b) || group.ranks.iter().any(|rank| *rank >= world)
        {
            return wrong(format!(
                "its ranks {:?} are not in order and below the world size of {world}",
                group.ranks
            ));
        }
        let listener = Listener::bind(self.address)?.with_tcp(self.core.peers.tcp.clone());
        Ok((listener, place as u32))
    }
}

impl Communicator for ProcessGroup {
    fn rank(&self) -> Rank {
        Rank(self.core.peers.rank)
    }

    fn world_size(&self) -> u32 {
        self.core.peers.world
    }

    fn generation(&self) -> Generation {
        self.core.peers.codec.generation
    }

    fn name(&self) -> &str {
        &self.options.group
    }

    fn all_reduce(&mut self, buffer: BufferMut<'_>, op: ReduceOp) -> Outcome<()> {
        let call = Call::over(Operation::AllReduce, buffer.element(), buffer.len()).reducing(op);
        self.collective(call, |core, site| {
            with_element!(buffer.element(), T => {
                dispatch!(core, all_reduce(site, op, typed_mut::<T>(site, buffer)?))
            })
        })
    }

    fn reduce_scatter(
        &mut self,
        input: Buffer<'_>,
        output: BufferMut<'_>,
        op: ReduceOp,
    ) -> Outcome<()> {
        let call = Call::over(Operation::ReduceScatter, input.element(), input.len()).reducing(op);
        self.collective(call, |core, site| {
            check_chunk(&core.peers, site, "output", output.len(), input.len())?;
            with_element!(input.element(), T => {
                let output = typed_mut::<T>(site, output)?;
                dispatch!(core, reduce_scatter(site, op, typed::<T>(site, input)?, output))
            })
        })
    }

    fn all_gather(&mut self, input: Buffer<'_>, output: BufferMut<'_>) -> Outcome<()> {
        let call = Call::over(Operation::AllGather, output.element(), output.len());
        self.collective(call, |core, site| {
            check_chunk(&core.peers, site, "input", input.len(), output.len())?;
            with_element!(output.element(), T => {
                let (input, output) = (typed::<T>(site, input)?, typed_mut::<T>(site, output)?);
                let own = chunk_range(output.len(), core.peers.world, core.peers.rank);
                output[own].copy_from_slice(input);
                dispatch!(core, all_gather(site, output))
            })
        })
    }

    fn all_to_all(&mut self, input: Buffer<'_>, output: BufferMut<'_>) -> Outcome<()> {
        let call = Call::over(Operation::AllToAll, input.element(), input.len());
        self.collective(call, |core, site| {
            check_equal(site, input.len(), output.len())?;
            let (len, world) = (input.len(), core.peers.world);
            if !len.is_multiple_of(world as usize) {
                return invalid(site, format!("{len} elements are not {world} equal parts"));
            }
            with_element!(input.element(), T => {
                let (input, output) = (typed::<T>(site, input)?, typed_mut::<T>(site, output)?);
                dispatch!(core, all_to_all(site, input, output))
            })
        })
    }

    fn broadcast(&mut self, buffer: BufferMut<'_>, root: Rank) -> Outcome<()> {
        let call = Call::over(Operation::Broadcast, buffer.element(), buffer.len());
        self.collective(call.with_detail(root.0), |core, site| {
            check_peer(&core.peers, site, root)?;
            with_element!(buffer.element(), T => {
                dispatch!(core, broadcast(site, typed_mut::<T>(site, buffer)?, root.0))
            })
        })
    }

    fn send(&mut self, buffer: Buffer<'_>, to: Rank) -> Outcome<()> {
        let call = Call::over(Operation::Send, buffer.element(), buffer.len()).with_detail(to.0);
        let number = self.core.peers.link(to).map_or(0, |link| link.messages_sent);
        self.run(CallSite { call, number }, |core, site| {
            check_peer(&core.peers, site, to)?;
            dispatch!(core, send(site, buffer.as_bytes(), to.0))?;
            core.peers.link(to).into_iter().for_each(|link| link.messages_sent += 1);
            Ok(())
        })
    }

    fn recv(&mut self, mut buffer: BufferMut<'_>, from: Rank) -> Outcome<()> {
        let call = Call::over(Operation::Recv, buffer.element(), buffer.len()).with_detail(from.0);
        let number = self.core.peers.link(from).map_or(0, |link| link.messages_received);
        self.run(CallSite { call, number }, |core, site| {
            check_peer(&core.peers, site, from)?;
            dispatch!(core, recv(site, buffer.as_bytes_mut(), from.0))?;
            core.peers.link(from).into_iter().for_each(|link| link.messages_received += 1);
            Ok(())
        })
    }

    fn barrier(&mut self) -> Outcome<()> {
        self.collective(Call::plain(Operation::Barrier), |core, site| {
            dispatch!(core, barrier(site))
        })
    }

    fn gather_bytes(&mut self, mine: &[u8]) -> Outcome<Vec<Vec<u8>>> {
        self.collective(Call::plain(Operation::GatherBytes), |core, site| {
            let most = core.peers.gather_bytes_max();
            if mine.len() > most {
                return invalid(site, format!("{} bytes, at most {most} are allowed", mine.len()));
            }
            dispatch!(core, gather_bytes(site, mine, most))
        })
    }

    fn reduce_lanes(
        &mut self,
        tree: &LaneTree,
        partials: &[Partial<'_>],
        output: BufferMut<'_>,
    ) -> Outcome<()> {
        let call = Call::over(Operation::ReduceLanes, output.element(), output.len())
            .reducing(ReduceOp::Sum)
            .with_detail(tree.lanes());
        self.collective(call, |core, site| {
            check_partials(&core.peers, site, tree, partials, output.len())?;
            with_element!(output.element(), T => {
                let parts: Vec<&[T]> = partials
                    .iter()
                    .map(|partial| typed::<T>(site, partial.data))
                    .collect::<Outcome<_>>()?;
                let output = typed_mut::<T>(site, output)?;
                dispatch!(core, reduce_lanes(site, tree, &parts, output))
            })
        })
    }

    fn subgroup(&mut self, group: &Group) -> Outcome<Box<dyn Communicator>> {
        let listening = self.listen_for(group);
        // A rank that cannot take part sends an empty address, so that nobody waits for it.
        let address = listening.as_ref().map(|(listener, _)| listener.address().to_string());
        let addresses = self.gather_bytes(address.unwrap_or_default().as_bytes())?;
        let (listener, place) = listening?;
        let peers = group
            .ranks
            .iter()
            .map(|rank| {
                let text = String::from_utf8_lossy(&addresses[*rank as usize]).into_owned();
                text.parse().map_err(|_| CollectiveError::InvalidOptions {
                    group: group.name.clone(),
                    message: format!("r{rank} does not take part: its address is `{text}`"),
                })
            })
            .collect::<Outcome<Vec<_>>>()?;
        let options = GroupOptions {
            group: format!("{}/{}", self.options.group, group.name),
            rank: Rank(place),
            world_size: group.ranks.len() as u32,
            ..self.options.clone()
        };
        let mut subgroup = listener.connect(options, &peers)?;
        subgroup.members = group.ranks.iter().map(|rank| self.members[*rank as usize]).collect();
        self.recorder.join(&subgroup.name, subgroup.generation(), &subgroup.members);
        subgroup.set_recorder(self.recorder.clone());
        Ok(Box::new(subgroup))
    }

    fn abort_handle(&self) -> AbortHandle {
        self.core.peers.abort.clone()
    }

    fn flight(&self) -> (&FlightRecorder, &[Rank]) {
        (&self.recorder, &self.members)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // If the thread panics, the peers get an error: they see a broken connection.
        if self.failed.is_none() && !std::thread::panicking() {
            let call = Call::plain(Operation::Leave);
            self.core.peers.leave(CallSite { call, number: self.number });
        } else {
            self.core.peers.abort.unwatch();
        }
    }
}
