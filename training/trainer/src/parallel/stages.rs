//! Passes messages between pipeline stages: activations forward, their gradients backward, and tied
//! weights with their gradients. Messages are addressed to a *chunk*, a range of consecutive model
//! blocks.
//!
//! Each direction between two stages is a separate group. On the CPU, each group has its own
//! thread, so a stage never waits for a send to be received. It waits only for its inputs, and
//! since the schedules are acyclic, stages cannot deadlock. On a GPU, a send blocks all later
//! exchanges, so both sides must follow the order defined in `order.rs`. Message headers are sent
//! from host memory and never wait for a GPU.

use std::collections::HashMap;

use api::Rank;
use collective::{AbortHandle, CollectiveError};
use ops::FlatBuffer;

use super::peers::{Exchange, PeerGroup, PendingExchange};

/// How many sends (those of the last pass) a GPU leaves in flight. Each holds its memory until it
/// is awaited.
const MAX_GPU_SENDS: usize = 2;

/// A matrix in transit: its shape and elements.
pub type StagePayload = ([usize; 2], FlatBuffer);

/// The content of a message between stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StageMessageKind {
    /// The output of the preceding blocks.
    Output,
    /// The gradient of the receiver's output.
    Gradient,
    /// The parameters owned by the given block.
    Weights(usize),
    /// One microbatch's gradient for tied parameters that the given block owns.
    SharedGradient(usize),
}

/// Identifies a message by its kind, destination chunk and microbatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StageMessageId {
    pub kind: StageMessageKind,
    pub chunk: usize,
    pub microbatch: usize,
}

impl StageMessageKind {
    fn to_code(self) -> [usize; 2] {
        match self {
            Self::Output => [0, 0],
            Self::Gradient => [1, 0],
            Self::Weights(block) => [2, block],
            Self::SharedGradient(block) => [3, block],
        }
    }

    fn from_code(code: [usize; 2]) -> Self {
        match code {
            [0, _] => Self::Output,
            [1, _] => Self::Gradient,
            [2, block] => Self::Weights(block),
            [_, block] => Self::SharedGradient(block),
        }
    }
}

/// A stage's connections to the others.
pub struct StageLinks {
    own_stage: u32,
    stage_count: u32,
    /// Keyed by (sending stage, receiving stage), one of which is this stage.
    links: HashMap<(u32, u32), PeerGroup>,
    abort_handles: Vec<AbortHandle>,
    /// Pass outputs waiting to be sent.
    outgoing: HashMap<StageMessageId, StagePayload>,
    pending_sends: Vec<PendingExchange>,
    /// GPU receives in flight, with their shapes.
    pending_receives: HashMap<StageMessageId, ([usize; 2], PendingExchange)>,
    /// Messages that arrived before they were needed. A stage may send in a different order than
    /// its receiver computes.
    early_arrivals: HashMap<StageMessageId, StagePayload>,
}

impl StageLinks {
    /// Creates one stage's links. `abort_handles` interrupt the blocked calls of all links.
    pub fn new(
        own_stage: u32,
        stage_count: u32,
        links: HashMap<(u32, u32), PeerGroup>,
        abort_handles: Vec<AbortHandle>,
    ) -> Self {
        let (outgoing, pending_receives, early_arrivals) = Default::default();
        Self {
            own_stage,
            stage_count,
            links,
            abort_handles,
            outgoing,
            pending_sends: Vec::new(),
            pending_receives,
            early_arrivals,
        }
    }

    /// Stores a payload for [`StageLinks::send`].
    pub fn queue_outgoing(&mut self, message_id: StageMessageId, payload: StagePayload) {
        self.outgoing.insert(message_id, payload);
    }

    /// Starts sending a queued payload to the stage that runs its destination chunk.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn send(
        &mut self,
        message_id: StageMessageId,
        is_training: bool,
    ) -> Result<(), CollectiveError> {
        let (shape, values) =
            self.outgoing.remove(&message_id).ok_or_else(|| unexpected_message(message_id))?;
        let link = self.link(message_id, (self.own_stage, self.stage_of(message_id.chunk)))?;

        let [kind_code, block] = message_id.kind.to_code();
        let [rows, columns] = shape;
        let header = [kind_code, block, message_id.chunk, message_id.microbatch, rows, columns];
        let to = self.rank_in_link(message_id.chunk);
        // Ignore the result. If sending the header fails, sending the payload fails too.
        drop(
            link.queue()
                .submit(move |link| link.send((&header.map(|number| number as i64)).into(), to)),
        );
        // A swap with no receive lengths is a plain send.
        let pending_send = link
            .start_exchange(Exchange::Swap { to, from: to, lengths: Vec::new() }, vec![values])?;

        let max_in_flight = match link.device.gpu() {
            Some(_) => MAX_GPU_SENDS,
            None if is_training => usize::MAX,
            // Without backward passes, nothing else throttles a fast stage.
            None => 2 * self.stage_count as usize,
        };
        self.pending_sends.push(pending_send);
        while self.pending_sends.len() > max_in_flight {
            self.pending_sends.remove(0).wait()?;
        }
        Ok(())
    }

    /// On a GPU, starts receiving a message from `from_chunk`'s stage. The CPU instead receives on
    /// demand.
    ///
    /// # Errors
    /// If the connection breaks.
    pub fn start_receive(
        &mut self,
        message_id: StageMessageId,
        from_chunk: usize,
    ) -> Result<(), CollectiveError> {
        let link = self.link(message_id, (self.stage_of(from_chunk), self.own_stage))?;
        if link.device.gpu().is_some() {
            let (received_id, shape, receive) = self.read_header(link, from_chunk)?;
            if received_id != message_id {
                return Err(unexpected_message(received_id));
            }
            let pending = link.start_exchange(receive, Vec::new())?;
            self.pending_receives.insert(message_id, (shape, pending));
        }
        Ok(())
    }

    /// Waits for a message from `from_chunk`'s stage.
    ///
    /// # Errors
    /// If the connection breaks.
    pub fn receive(
        &mut self,
        message_id: StageMessageId,
        from_chunk: usize,
    ) -> Result<StagePayload, CollectiveError> {
        if let Some((shape, pending)) = self.pending_receives.remove(&message_id) {
            return Ok((shape, FlatBuffer::concat(pending.wait()?.0)));
        }

        loop {
            if let Some(payload) = self.early_arrivals.remove(&message_id) {
                return Ok(payload);
            }

            let link = self.link(message_id, (self.stage_of(from_chunk), self.own_stage))?;
            if link.device.gpu().is_some() {
                return Err(unexpected_message(message_id));
            }
            let (received_id, shape, receive) = self.read_header(link, from_chunk)?;
            let values = FlatBuffer::concat(link.run(receive, Vec::new())?);
            self.early_arrivals.insert(received_id, (shape, values));
        }
    }

    /// Waits until all sends have completed.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn finish(&mut self) -> Result<(), CollectiveError> {
        self.pending_sends.drain(..).try_for_each(|pending_send| pending_send.wait().map(drop))
    }

    /// Waits for a link's next header. Returns the message's ID and shape, and the exchange that
    /// receives its payload.
    fn read_header(
        &self,
        link: &PeerGroup,
        from_chunk: usize,
    ) -> Result<(StageMessageId, [usize; 2], Exchange), CollectiveError> {
        let peer = self.rank_in_link(from_chunk);
        let mut header = [0i64; 6];
        link.lock().recv((&mut header).into(), peer)?;

        let [kind_code, block, chunk, microbatch, rows, columns] =
            header.map(|number| number as usize);
        let message_id = StageMessageId {
            kind: StageMessageKind::from_code([kind_code, block]),
            chunk,
            microbatch,
        };
        Ok((
            message_id,
            [rows, columns],
            Exchange::Swap { to: peer, from: peer, lengths: vec![rows * columns] },
        ))
    }

    fn link(
        &self,
        message_id: StageMessageId,
        stages: (u32, u32),
    ) -> Result<&PeerGroup, CollectiveError> {
        self.links.get(&stages).ok_or_else(|| unexpected_message(message_id))
    }

    /// Returns the rank of `chunk`'s stage in the two-rank group that it forms with this stage.
    fn rank_in_link(&self, chunk: usize) -> Rank {
        Rank(u32::from(self.stage_of(chunk) > self.own_stage))
    }

    fn stage_of(&self, chunk: usize) -> u32 {
        chunk as u32 % self.stage_count
    }
}

fn unexpected_message(message_id: StageMessageId) -> CollectiveError {
    CollectiveError::Aborted {
        reason: format!("the pipeline schedule does not expect {message_id:?} here"),
    }
}

impl Drop for StageLinks {
    fn drop(&mut self) {
        // If the group breaks, two stages could otherwise wait forever for each other to receive.
        if !self.pending_sends.is_empty() {
            self.abort_handles.iter().for_each(|handle| handle.abort("the step was abandoned"));
        }
    }
}
