//! This process's membership in the group of ranks, across generations.

use std::env;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use api_job::{Generation, Name, Rank};
use collective::{
    BufferMut, Communicator, GroupOptions, Listener, ProcessGroup, Protocol, Transport,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::link::WorkerLink;

/// Tells the leader that a user's program, not a built-in algorithm, acts as a rank.
const FINGERPRINT: &str = "program";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Group {
    pub(crate) rank: u32,
    pub(crate) size: u32,
    /// The step of the last checkpoint that was committed before this generation.
    pub(crate) checkpoint_step: Option<u64>,
    generation: Option<Generation>,
    /// `None` outside a cluster.
    connections: Option<ProcessGroup>,
}

impl Group {
    pub(crate) fn alone() -> Self {
        Self { rank: 0, size: 1, checkpoint_step: None, generation: None, connections: None }
    }

    /// Leaves the current generation, waits for the next one, and connects to its ranks.
    pub(crate) fn join_next_generation(&mut self, link: &WorkerLink) -> Result<()> {
        if !link.has_worker() {
            return Ok(());
        }

        self.connections = None;
        let is_spare = link.state().assignment.is_none();
        if is_spare {
            link.report("ready", json!({ "fingerprint": FINGERPRINT }));
        }

        let host = env::var("COHORT_RANK_HOST").ok().and_then(|host| host.parse::<IpAddr>().ok());
        let listener = Listener::bind(host.unwrap_or(Ipv4Addr::LOCALHOST.into()))
            .map_err(|error| Error::retryable(error.to_string()))?;
        let assignment = link.wait_for(|state| {
            let next =
                state.assignment.clone().filter(|it| Some(it.generation) > self.generation)?;
            // Under the same lock, so that no later assignment can miss this group.
            state.abort = Some(listener.abort_handle());
            state.generation = next.generation;
            Some(next)
        });
        self.rank = assignment.rank.0;
        self.size = assignment.world_size;
        self.generation = Some(assignment.generation);
        self.checkpoint_step = assignment.restore.map(|checkpoint| checkpoint.step);

        let address = listener.address();
        link.report("listening", json!({ "address": address, "fingerprint": FINGERPRINT }));
        let addresses = link.wait_for(|state| {
            if state.assigned_generation() != self.generation {
                return Some(Err(Error::interrupted("the ranks regroup", None)));
            }
            state.peers.clone().map(Ok)
        })?;

        let options = GroupOptions {
            // The secret already tells runs apart.
            job: "burn".parse::<Name>().map_err(|error| Error::usage(error.to_string()))?,
            group: "world".into(),
            generation: assignment.generation,
            rank: assignment.rank,
            world_size: assignment.world_size,
            secret: assignment.secret,
            connect_timeout: CONNECT_TIMEOUT,
            transport: Transport::Auto,
            host: None,
            protocol: Protocol::Hierarchical,
        };
        let connections = listener.connect(options, &addresses).map_err(Error::collective)?;
        link.state().recorder = Some(connections.flight_recorder().0.clone());
        self.connections = Some(connections);
        Ok(())
    }

    /// Returns the connections to the other ranks, if there are any.
    pub(crate) fn peers(&mut self) -> Option<&mut ProcessGroup> {
        self.connections.as_mut().filter(|connections| connections.world_size() > 1)
    }

    /// Returns every rank's value, in rank order. All ranks must name the same `activity`.
    pub(crate) fn gather<T: Serialize + DeserializeOwned>(
        &mut self,
        activity: &str,
        value: T,
    ) -> Result<Vec<T>> {
        let Some(connections) = &mut self.connections else { return Ok(vec![value]) };
        connections.flight_recorder().0.set_tag(activity);

        let prefix = encode(&activity)?;
        let message = [prefix.clone(), encode(&value)?].concat();
        let messages = connections.gather_bytes(&message).map_err(Error::collective)?;

        let mut values = Vec::new();
        for (rank, message) in messages.iter().enumerate() {
            let Some(payload) = message.strip_prefix(prefix.as_slice()) else {
                return Err(Error::usage(format!(
                    "rank {} is {activity}, but rank {rank} is {}; make the same calls on every rank",
                    self.rank,
                    decode::<String>(message)?
                )));
            };
            values.push(decode(payload)?);
        }
        Ok(values)
    }

    /// Replaces `bytes` with those of the rank `source`.
    pub(crate) fn broadcast(&mut self, bytes: &mut Vec<u8>, source: usize) -> Result<()> {
        let lengths = self.gather("copying the state", bytes.len())?;
        bytes.resize(lengths[source], 0);

        let Some(peers) = self.peers() else { return Ok(()) };
        peers.broadcast(BufferMut::U8(bytes), Rank(source as u32)).map_err(Error::collective)
    }
}
