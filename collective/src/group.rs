//! The process group. Validates and numbers each call, then dispatches it to shared memory or TCP.
//! Stores the first error, because a failed group cannot be used again.

use std::net::IpAddr;
use std::sync::Arc;

use api_job::{Generation, Rank};

use crate::abort::AbortHandle;
use crate::backend::TransportBackend;
use crate::buffer::{Buffer, BufferMut};
use crate::call::{CallSignature, NumberedCall, Operation, ReduceOp};
use crate::checks::{
    check_average, check_chunk, check_equal_lengths, check_partials, check_peer, invalid_call,
    typed_input, typed_output,
};
use crate::communicator::{Communicator, GroupOptions, PartialSum, Protocol, SubgroupSpec};
use crate::error::{CollectiveError, CollectiveResult};
use crate::flight::FlightRecorder;
use crate::sums::chunk::chunk_range;
use crate::sums::element::with_element;
use crate::sums::lane_tree::LaneTree;
use crate::tcp::listener::Listener;
use crate::tcp::peers::PeerMesh;

/// A process group over shared memory and TCP, created by [`Listener::connect`].
///
/// Dropping it leaves the group. A peer that still needs this rank then gets an error.
#[derive(Debug)]
pub struct ProcessGroup {
    /// The connections and the transport on which calls run.
    core: GroupTransport,
    /// Number of collectives called so far.
    collective_count: u64,
    first_error: Option<CollectiveError>,
    options: GroupOptions,
    /// The IP address on which subgroups listen.
    listen_address: IpAddr,
    name: Arc<str>,
    /// The job-wide rank of each member.
    members: Vec<Rank>,
    recorder: FlightRecorder,
}

/// The peer connections and the data transport.
#[derive(Debug)]
pub(crate) struct GroupTransport {
    pub peers: PeerMesh,
    /// The backend that carries the data: TCP, shared memory, or both.
    pub carrier: TransportBackend,
}

/// Calls a method on the active transport backend.
macro_rules! dispatch {
    ($core:expr, $method:ident($($argument:expr),*)) => {
        match &mut $core.carrier {
            TransportBackend::Tcp => $core.peers.$method($($argument),*),
            TransportBackend::SharedMemory(shared) => shared.$method(&mut $core.peers, $($argument),*),
            TransportBackend::Mixed(mixed) => mixed.$method(&mut $core.peers, $($argument),*),
        }
    };
}

impl ProcessGroup {
    pub(crate) fn new(
        peers: PeerMesh,
        carrier: TransportBackend,
        options: GroupOptions,
        listen_address: IpAddr,
    ) -> Self {
        let recorder =
            FlightRecorder::new(peers.codec.generation, Rank(peers.rank), peers.world_size);
        let name = options.group.as_str().into();
        let members = (0..peers.world_size).map(Rank).collect();
        let core = GroupTransport { peers, carrier };
        Self {
            core,
            members,
            collective_count: 0,
            first_error: None,
            options,
            listen_address,
            name,
            recorder,
        }
    }

    /// Records future calls in `recorder`, together with those of the rank's other groups.
    pub fn set_recorder(&mut self, recorder: FlightRecorder) {
        self.recorder = recorder;
    }

    /// Returns the transport: `shm`, `tcp`, or `shm+tcp` if only some ranks share a host.
    pub fn transport(&self) -> &'static str {
        self.core.carrier.name()
    }

    /// Numbers a collective and runs it.
    fn run_collective<R>(
        &mut self,
        call: CallSignature,
        body: impl FnOnce(&mut GroupTransport, NumberedCall) -> CollectiveResult<R>,
    ) -> CollectiveResult<R> {
        let numbered_call = NumberedCall { call, number: self.collective_count };
        self.collective_count += 1;
        self.core.peers.record_collective(numbered_call);

        let result = self.run_call(numbered_call, |core, numbered_call| {
            check_average(numbered_call)?;
            body(core, numbered_call)
        })?;
        self.core.carrier.finish_call(numbered_call);
        Ok(result)
    }

    /// Runs a call. Any error permanently fails the group.
    fn run_call<R>(
        &mut self,
        numbered_call: NumberedCall,
        body: impl FnOnce(&mut GroupTransport, NumberedCall) -> CollectiveResult<R>,
    ) -> CollectiveResult<R> {
        if let Some(error) = &self.first_error {
            return Err(error.clone());
        }

        let token = self.recorder.record_start(&self.name, self.generation(), numbered_call);
        self.core.peers.meter.start_call(&self.recorder, token);
        let result = match self.core.peers.abort.abort_error() {
            Some(abort_error) => Err(abort_error),
            None => body(&mut self.core, numbered_call),
        };
        if result.is_ok() {
            self.recorder.record_finish(token, Ok(()));
        }

        result.map_err(|error| {
            // An abort shuts connections down, which looks like a dead peer.
            let error = self.core.peers.abort.abort_error().unwrap_or(error);
            let rank = self.core.peers.rank;
            let group = &self.options.group;
            tracing::debug!(%group, rank, call = %numbered_call, %error, "the group failed");

            self.recorder.record_finish(token, Err(&error.to_string()));
            self.core.peers.fail_and_disconnect(&error);
            // Replacing the backend releases any shared memory.
            self.core.carrier = TransportBackend::Tcp;
            self.first_error = Some(error.clone());
            error
        })
    }

    /// Exposes the internals to tests that interfere with a call.
    #[cfg(test)]
    pub(crate) fn transport_parts(&mut self) -> (&mut PeerMesh, &mut TransportBackend) {
        (&mut self.core.peers, &mut self.core.carrier)
    }

    /// Closes the connections without a notice, as if the process had been killed.
    #[cfg(test)]
    pub(crate) fn simulate_crash(mut self) {
        self.core.peers.stop_connecting();
        self.core.peers.abort.clear_connections();
        self.core.peers.links.clear();
        std::mem::forget(self);
    }

    /// Opens a listener for a subgroup, and returns it with this process's rank in the subgroup.
    fn listen_for_subgroup(&mut self, group: &SubgroupSpec) -> CollectiveResult<(Listener, u32)> {
        let invalid_options = |message: String| {
            Err(CollectiveError::InvalidOptions { group: group.name.clone(), message })
        };

        let world_size = self.core.peers.world_size;
        let Some(subgroup_rank) = group.ranks.iter().position(|rank| *rank == self.core.peers.rank)
        else {
            return invalid_options(format!(
                "r{} is not one of its ranks {:?}",
                self.core.peers.rank, group.ranks
            ));
        };
        if !group.ranks.is_sorted_by(|a, b| a < b)
            || group.ranks.iter().any(|rank| *rank >= world_size)
        {
            return invalid_options(format!(
                "its ranks {:?} are not in order and below the world size of {world_size}",
                group.ranks
            ));
        }

        let listener = Listener::bind(self.listen_address)?.with_tcp(self.core.peers.tcp.clone());
        Ok((listener, subgroup_rank as u32))
    }
}

impl Communicator for ProcessGroup {
    fn rank(&self) -> Rank {
        Rank(self.core.peers.rank)
    }

    fn world_size(&self) -> u32 {
        self.core.peers.world_size
    }

    fn generation(&self) -> Generation {
        self.core.peers.codec.generation
    }

    fn name(&self) -> &str {
        &self.options.group
    }

    fn protocol(&self) -> Protocol {
        self.options.protocol
    }

    fn host_ids(&self) -> Vec<u32> {
        self.core.peers.host_ids.clone()
    }

    fn all_reduce(&mut self, buffer: BufferMut<'_>, op: ReduceOp) -> CollectiveResult<()> {
        let call =
            CallSignature::with_elements(Operation::AllReduce, buffer.element(), buffer.len())
                .with_reduction(op);
        self.run_collective(call, |core, numbered_call| {
            with_element!(buffer.element(), T => {
                dispatch!(core, all_reduce(numbered_call, op, typed_output::<T>(numbered_call, buffer)?))
            })
        })
    }

    fn reduce_scatter(
        &mut self,
        input: Buffer<'_>,
        output: BufferMut<'_>,
        op: ReduceOp,
    ) -> CollectiveResult<()> {
        let call =
            CallSignature::with_elements(Operation::ReduceScatter, input.element(), input.len())
                .with_reduction(op);
        self.run_collective(call, |core, numbered_call| {
            check_chunk(&core.peers, numbered_call, "output", output.len(), input.len())?;
            with_element!(input.element(), T => {
                let output = typed_output::<T>(numbered_call, output)?;
                dispatch!(core, reduce_scatter(numbered_call, op, typed_input::<T>(numbered_call, input)?, output))
            })
        })
    }

    fn all_gather(&mut self, input: Buffer<'_>, output: BufferMut<'_>) -> CollectiveResult<()> {
        let call =
            CallSignature::with_elements(Operation::AllGather, output.element(), output.len());
        self.run_collective(call, |core, numbered_call| {
            check_chunk(&core.peers, numbered_call, "input", input.len(), output.len())?;
            with_element!(output.element(), T => {
                let (input, output) = (typed_input::<T>(numbered_call, input)?, typed_output::<T>(numbered_call, output)?);
                let local_chunk = chunk_range(output.len(), core.peers.world_size, core.peers.rank);
                output[local_chunk].copy_from_slice(input);
                dispatch!(core, all_gather(numbered_call, output))
            })
        })
    }

    fn all_to_all(&mut self, input: Buffer<'_>, output: BufferMut<'_>) -> CollectiveResult<()> {
        let call = CallSignature::with_elements(Operation::AllToAll, input.element(), input.len());
        self.run_collective(call, |core, numbered_call| {
            check_equal_lengths(numbered_call, input.len(), output.len())?;
            let len = input.len();
            let world_size = core.peers.world_size;
            if !len.is_multiple_of(world_size as usize) {
                return invalid_call(numbered_call, format!("{len} elements cannot be split into {world_size} equal parts"));
            }

            with_element!(input.element(), T => {
                let (input, output) = (typed_input::<T>(numbered_call, input)?, typed_output::<T>(numbered_call, output)?);
                dispatch!(core, all_to_all(numbered_call, input, output))
            })
        })
    }

    fn broadcast(&mut self, buffer: BufferMut<'_>, root: Rank) -> CollectiveResult<()> {
        let call =
            CallSignature::with_elements(Operation::Broadcast, buffer.element(), buffer.len());
        self.run_collective(call.with_detail(root.0), |core, numbered_call| {
            check_peer(&core.peers, numbered_call, root)?;
            with_element!(buffer.element(), T => {
                dispatch!(core, broadcast(numbered_call, typed_output::<T>(numbered_call, buffer)?, root.0))
            })
        })
    }

    fn send(&mut self, buffer: Buffer<'_>, to: Rank) -> CollectiveResult<()> {
        let call = CallSignature::with_elements(Operation::Send, buffer.element(), buffer.len())
            .with_detail(to.0);
        let number = self.core.peers.link_mut(to).map_or(0, |link| link.messages_sent);
        self.run_call(NumberedCall { call, number }, |core, numbered_call| {
            check_peer(&core.peers, numbered_call, to)?;
            dispatch!(core, send(numbered_call, buffer.as_bytes(), to.0))?;
            core.peers.link_mut(to).into_iter().for_each(|link| link.messages_sent += 1);
            Ok(())
        })
    }

    fn recv(&mut self, mut buffer: BufferMut<'_>, from: Rank) -> CollectiveResult<()> {
        let call = CallSignature::with_elements(Operation::Recv, buffer.element(), buffer.len())
            .with_detail(from.0);
        let number = self.core.peers.link_mut(from).map_or(0, |link| link.messages_received);
        self.run_call(NumberedCall { call, number }, |core, numbered_call| {
            check_peer(&core.peers, numbered_call, from)?;
            dispatch!(core, recv(numbered_call, buffer.as_bytes_mut(), from.0))?;
            core.peers.link_mut(from).into_iter().for_each(|link| link.messages_received += 1);
            Ok(())
        })
    }

    fn barrier(&mut self) -> CollectiveResult<()> {
        self.run_collective(
            CallSignature::without_data(Operation::Barrier),
            |core, numbered_call| dispatch!(core, barrier(numbered_call)),
        )
    }

    fn gather_bytes(&mut self, local_payload: &[u8]) -> CollectiveResult<Vec<Vec<u8>>> {
        self.run_collective(
            CallSignature::without_data(Operation::GatherBytes),
            |core, numbered_call| {
                let max_bytes = core.peers.max_gather_bytes();
                if local_payload.len() > max_bytes {
                    return invalid_call(
                        numbered_call,
                        format!("{} bytes, at most {max_bytes} are allowed", local_payload.len()),
                    );
                }
                dispatch!(core, gather_bytes(numbered_call, local_payload, max_bytes))
            },
        )
    }

    fn reduce_lanes(
        &mut self,
        tree: &LaneTree,
        partials: &[PartialSum<'_>],
        output: BufferMut<'_>,
    ) -> CollectiveResult<()> {
        let call =
            CallSignature::with_elements(Operation::ReduceLanes, output.element(), output.len())
                .with_reduction(ReduceOp::Sum)
                .with_detail(tree.lanes());
        self.run_collective(call, |core, numbered_call| {
            check_partials(&core.peers, numbered_call, tree, partials, output.len())?;
            with_element!(output.element(), T => {
                let parts: Vec<&[T]> = partials
                    .iter()
                    .map(|partial| typed_input::<T>(numbered_call, partial.data))
                    .collect::<CollectiveResult<_>>()?;
                let output = typed_output::<T>(numbered_call, output)?;
                dispatch!(core, reduce_lanes(numbered_call, tree, &parts, output))
            })
        })
    }

    fn subgroup(&mut self, group: &SubgroupSpec) -> CollectiveResult<Box<dyn Communicator>> {
        let listen_result = self.listen_for_subgroup(group);
        // A rank that cannot take part sends an empty address, so that nobody waits for it.
        let address = listen_result.as_ref().map(|(listener, _)| listener.address().to_string());
        let addresses = self.gather_bytes(address.unwrap_or_default().as_bytes())?;
        let (listener, subgroup_rank) = listen_result?;

        let peers = group
            .ranks
            .iter()
            .map(|rank| {
                let text = String::from_utf8_lossy(&addresses[*rank as usize]).into_owned();
                text.parse().map_err(|_| CollectiveError::InvalidOptions {
                    group: group.name.clone(),
                    message: format!("r{rank} is not a participant: its address is `{text}`"),
                })
            })
            .collect::<CollectiveResult<Vec<_>>>()?;

        let options = GroupOptions {
            group: format!("{}/{}", self.options.group, group.name),
            rank: Rank(subgroup_rank),
            world_size: group.ranks.len() as u32,
            ..self.options.clone()
        };

        let mut subgroup = listener.connect(options, &peers)?;
        subgroup.members = group.ranks.iter().map(|rank| self.members[*rank as usize]).collect();
        self.recorder.register_group(&subgroup.name, subgroup.generation(), &subgroup.members);
        subgroup.set_recorder(self.recorder.clone());
        Ok(Box::new(subgroup))
    }

    fn abort_handle(&self) -> AbortHandle {
        self.core.peers.abort.clone()
    }

    fn flight_recorder(&self) -> (&FlightRecorder, &[Rank]) {
        (&self.recorder, &self.members)
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.core.peers.stop_connecting();

        // Announce a clean exit only if nothing has failed. After a panic, just close the
        // connections, so that the peers report an error.
        if self.first_error.is_none() && !std::thread::panicking() {
            let call = CallSignature::without_data(Operation::Leave);
            self.core.peers.leave(NumberedCall { call, number: self.collective_count });
        } else {
            self.core.peers.abort.clear_connections();
        }
    }
}
