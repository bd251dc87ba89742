//! Runs one pipeline stage's passes, and exchanges activations and gradients with the other stages.
//! A *chunk* is a range of consecutive model blocks, and a *lane* is a fixed group of microbatches.

pub(super) mod blockwise;

use std::collections::HashMap;

use algorithms::{
    Activations, BackwardSeed, BlockHost, DeferredGradients, ForwardContext, PassAbandoned,
    PendingLossSums, RetentionPolicy,
};
use api::protocol::control::ControlSocket;
use burn::tensor::Tensor;
use collective::CollectiveError;
use data::{BlockInput, Microbatch};
use ops::{FlatBuffer, Mode, Stack};

use super::{interrupted_error, missing_state_error};
use crate::error::TrainError;
use crate::parallel::{
    AssignedLane, BlockWeights, CompletedLanes, DataGroups, FlatSegments, GradientReducer,
    LanePlan, Mesh, StageLinks, StageMessageId, StageMessageKind, StagePayload,
    TensorParallelGroup, TiedParams, WeightSource,
};
use crate::recovery::rank_state::RankState;

/// Identifies a pass by chunk and microbatch.
type PassId = (usize, usize);

/// The passes of one stage in a step.
pub(super) struct StagePasses<'a> {
    rank_state: &'a RankState,
    mesh: &'a Mesh,
    host: StageHost<'a>,
    stages: Option<&'a mut StageLinks>,
    tied_params: Vec<TiedParams>,
    /// Selects what forward passes save for the backward pass. `None` outside training.
    retention: Option<RetentionPolicy>,
    /// Forward passes awaiting their backward pass, with the targets if the chunk computes the
    /// loss.
    saved_activations: HashMap<PassId, (Activations, Option<Microbatch>)>,
    /// The sums of each microbatch whose loss this stage has computed.
    sums: HashMap<usize, PendingLossSums>,
    /// Weight gradients deferred by backward passes, with the lanes that they complete.
    deferred_gradients: HashMap<PassId, (Option<AssignedLane>, DeferredGradients)>,
}

impl<'a> StagePasses<'a> {
    /// Prepares the step, and queues this stage's tied weights for the stages that use them.
    pub(super) fn new(
        rank_state: &'a RankState,
        mesh: &'a Mesh,
        stage: usize,
        host: StageHost<'a>,
        stages: Option<&'a mut StageLinks>,
        is_training: bool,
    ) -> Result<Self, TrainError> {
        let keeps_matrices = match rank_state.table.frozen {
            Some(_) => !mesh.shards_frozen_weights(),
            None => mesh.zero_stage < 3,
        };
        let recompute = rank_state.spec.parallel.recompute;
        let retention =
            is_training.then_some(RetentionPolicy { recompute, retain_matrices: keeps_matrices });
        let tied_params = mesh.tied_params(&rank_state.table);
        let mut passes = Self {
            rank_state,
            mesh,
            host,
            stages,
            tied_params,
            retention,
            saved_activations: HashMap::new(),
            sums: HashMap::new(),
            deferred_gradients: HashMap::new(),
        };

        for TiedParams { block, owner_chunk: from, user_chunk: to } in passes.tied_params.clone() {
            let message_id =
                StageMessageId { kind: StageMessageKind::Weights(block), chunk: to, microbatch: 0 };
            if from % mesh.stages as usize == stage {
                let tied_weights = passes.host.weights.flat_params(block, &passes.host.source)?;
                passes
                    .stage_links()?
                    .queue_outgoing(message_id, ([1, tied_weights.len()], tied_weights));
            }
        }
        Ok(passes)
    }

    /// Starts sending a pass's output to another stage.
    pub(super) fn send(&mut self, message_id: StageMessageId) -> Result<(), TrainError> {
        let is_training = self.retention.is_some();
        Ok(self.stage_links()?.send(message_id, is_training)?)
    }

    /// Starts receiving from the stage that runs `from_chunk`.
    pub(super) fn start_receive(
        &mut self,
        message_id: StageMessageId,
        from_chunk: usize,
    ) -> Result<(), TrainError> {
        self.stage_links()?.start_receive(message_id, from_chunk)?;
        if let StageMessageKind::Weights(block) = message_id.kind {
            let (_, tied_weights) = self.stage_links()?.receive(message_id, from_chunk)?;
            self.host.weights.insert_tied(block, tied_weights);
        }
        Ok(())
    }

    /// Returns whether a chunk needs the batch, either as input or as targets.
    pub(super) fn needs_data(&self, chunk: usize) -> bool {
        chunk == 0 || self.is_last(chunk)
    }

    /// Runs a forward pass.
    pub(super) fn forward(
        &mut self,
        chunk: usize,
        microbatch: usize,
        mode: Mode,
        batch: Option<Microbatch>,
    ) -> Result<(), TrainError> {
        let input = match &batch {
            Some(batch) if chunk == 0 => batch.input.clone(),
            _ => {
                let message_id =
                    StageMessageId { kind: StageMessageKind::Output, chunk, microbatch };
                BlockInput::Features(self.receive(message_id, chunk - 1)?)
            }
        };

        let sequences = batch.as_ref().and_then(Microbatch::sequences);
        let context = ForwardContext {
            mode,
            group: self.host.tensor_group.group.clone(),
            sequences,
            stack: Stack::SINGLE,
        };
        let model = &self.rank_state.problem().model;
        let blocks = self.mesh.chunks[chunk].clone();
        let activations =
            Activations::forward(model, blocks, input, context, self.retention, &mut self.host);
        let activations = activations.map_err(|PassAbandoned| self.host.take_error())?;

        let batch = batch.filter(|_| self.is_last(chunk));
        if batch.is_none() {
            let message_id =
                StageMessageId { kind: StageMessageKind::Output, chunk: chunk + 1, microbatch };
            self.stage_links()?.queue_outgoing(message_id, to_payload(activations.output()));
        }
        if self.retention.is_some() {
            self.saved_activations.insert((chunk, microbatch), (activations, batch));
        } else if let Some(batch) = batch {
            let sums = activations.evaluate(model, &batch, &mut self.host);
            self.sums.insert(microbatch, sums.map_err(|PassAbandoned| self.host.take_error())?);
        }
        Ok(())
    }

    /// Runs the backward pass for an earlier training forward pass. `completed_lane` is set if this
    /// is a lane's last microbatch. With `defers_weight_gradients`, the weight gradients are left
    /// for [`StagePasses::add_deferred_gradients`], unless the chunk shares tied weights with
    /// another stage.
    pub(super) fn backward(
        &mut self,
        chunk: usize,
        microbatch: usize,
        completed_lane: Option<AssignedLane>,
        defers_weight_gradients: bool,
    ) -> Result<(), TrainError> {
        let Some((activations, batch)) = self.saved_activations.remove(&(chunk, microbatch)) else {
            return Ok(());
        };
        let message_id = |kind, chunk| StageMessageId { kind, chunk, microbatch };
        let upstream = match &batch {
            Some(batch) => BackwardSeed::Targets(batch),
            None => BackwardSeed::Gradient(
                self.receive(message_id(StageMessageKind::Gradient, chunk), chunk + 1)?,
            ),
        };

        let model = &self.rank_state.problem().model;
        let table = &self.rank_state.table;
        let tied_params = self.tied_params.clone();
        // For tied weights, first add the gradient from the later stage that uses them. A single
        // rank adds in this order too, so the result is bit-identical.
        for TiedParams { block, user_chunk: to, .. } in
            tied_params.iter().copied().filter(|tie| tie.owner_chunk == chunk)
        {
            let message_id = message_id(StageMessageKind::SharedGradient(block), chunk);
            let (_, tied_gradient) = self.stage_links()?.receive(message_id, to)?;
            let tied_gradient = FlatSegments::new(table.block_range(block).start, [tied_gradient]);
            for entry in table.block_entries(block) {
                self.host
                    .add_gradient(entry, tied_gradient.get(table.entries[entry].range.clone()));
            }
        }

        self.host.completed_lanes = completed_lane.map(CompletedLanes::from);
        let defers_weight_gradients = defers_weight_gradients
            && !tied_params.iter().any(|tie| tie.owner_chunk == chunk || tie.user_chunk == chunk);
        let mut deferred = DeferredGradients::default();
        let deferral = defers_weight_gradients.then_some(&mut deferred);
        let result = activations.backward(model, table, upstream, &mut self.host, deferral);
        let (gradient, sums) = result.map_err(|PassAbandoned| self.host.take_error())?;
        self.sums.extend(sums.map(|sums| (microbatch, sums)));

        if chunk > 0 {
            let gradient = to_payload(gradient.ok_or_else(missing_state_error)?);
            self.stage_links()?
                .queue_outgoing(message_id(StageMessageKind::Gradient, chunk - 1), gradient);
        }
        for TiedParams { block, owner_chunk: from, .. } in
            tied_params.iter().copied().filter(|tie| tie.user_chunk == chunk)
        {
            let tied_gradient = self.host.take_gradients(block).get(table.block_range(block));
            let message_id = message_id(StageMessageKind::SharedGradient(block), from);
            self.stage_links()?
                .queue_outgoing(message_id, ([1, tied_gradient.len()], tied_gradient));
        }
        if defers_weight_gradients {
            self.deferred_gradients.insert((chunk, microbatch), (completed_lane, deferred));
        }
        Ok(())
    }

    /// Adds the weight gradients that a backward pass deferred.
    pub(super) fn add_deferred_gradients(&mut self, pass_id: PassId) -> Result<(), TrainError> {
        let Some((completed_lane, deferred)) = self.deferred_gradients.remove(&pass_id) else {
            return Ok(());
        };
        self.host.completed_lanes = completed_lane.map(CompletedLanes::from);
        let result = deferred.flush(&self.rank_state.table, &mut self.host);
        result.map_err(|PassAbandoned| self.host.take_error())
    }

    /// Waits for all sends to complete. Returns the sums by microbatch.
    pub(super) fn finish(mut self) -> Result<HashMap<usize, PendingLossSums>, TrainError> {
        self.host.check().map_err(|PassAbandoned| self.host.take_error())?;
        self.stages.map_or(Ok(()), StageLinks::finish)?;
        Ok(self.sums)
    }

    fn is_last(&self, chunk: usize) -> bool {
        chunk + 1 == self.mesh.chunks.len()
    }

    fn receive(
        &mut self,
        message_id: StageMessageId,
        from_chunk: usize,
    ) -> Result<Tensor<2>, TrainError> {
        let (shape, values) = self.stage_links()?.receive(message_id, from_chunk)?;
        Ok(values.into_tensor().reshape(shape))
    }

    fn stage_links(&mut self) -> Result<&mut StageLinks, TrainError> {
        self.stages.as_deref_mut().ok_or_else(missing_state_error)
    }
}

fn to_payload(tensor: Tensor<2>) -> StagePayload {
    (tensor.dims(), tensor.into())
}

/// Supplies weights to the passes and collects their gradients.
pub(super) struct StageHost<'a> {
    pub(super) weights: &'a mut BlockWeights,
    pub(super) data_groups: DataGroups<'a>,
    pub(super) gradients: &'a mut dyn GradientReducer,
    pub(super) source: WeightSource<'a>,
    pub(super) lanes: &'a LanePlan,
    pub(super) tensor_group: &'a TensorParallelGroup,
    pub(super) control: &'a ControlSocket,
    /// The lanes whose gradients the current backward pass completes, if any.
    pub(super) completed_lanes: Option<CompletedLanes>,
    /// Each parameter's accumulated gradient in the current lane. Empty until the first one is
    /// added.
    pub(super) lane_gradients: Vec<FlatBuffer>,
    pub(super) error: Option<TrainError>,
}

impl StageHost<'_> {
    /// Returns the reason why a pass was abandoned.
    fn take_error(&mut self) -> TrainError {
        self.error.take().unwrap_or_else(interrupted_error)
    }

    fn abandon(&mut self, error: CollectiveError) -> PassAbandoned {
        self.error = Some(error.into());
        PassAbandoned
    }

    fn check(&mut self) -> Result<(), PassAbandoned> {
        self.tensor_group.check().map_err(|error| self.abandon(error))?;
        if self.control.is_interrupted() { Err(PassAbandoned) } else { Ok(()) }
    }

    /// Takes the gradients of a block's own parameters out of the lane.
    fn take_gradients(&mut self, block: usize) -> FlatSegments {
        let WeightSource { table, peers, .. } = self.source;
        let gradient = |entry: usize| match std::mem::take(&mut self.lane_gradients[entry]) {
            unset if unset.is_empty() => {
                FlatBuffer::zeros(table.entries[entry].range.len(), &peers.device)
            }
            gradient => gradient,
        };
        FlatSegments::new(table.block_range(block).start, table.block_entries(block).map(gradient))
    }
}

impl BlockHost for StageHost<'_> {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, PassAbandoned> {
        self.check()?;
        self.weights.block_tensors(block, &self.source).map_err(|error| self.abandon(error))
    }

    fn add_gradient(&mut self, entry: usize, gradient: FlatBuffer) {
        self.lane_gradients[entry].accumulate(gradient);
    }

    fn take_gradient(&mut self, entry: usize) -> FlatBuffer {
        std::mem::take(&mut self.lane_gradients[entry])
    }

    fn finish_block(&mut self, block: usize) -> Result<(), PassAbandoned> {
        // Check first, so that values computed in a broken tensor group never reach other ranks.
        self.check()?;
        let Some(completed_lanes) = self.completed_lanes else { return Ok(()) };
        let gradient = self.take_gradients(block);
        let result =
            self.gradients.push(block, gradient, completed_lanes, self.lanes, self.data_groups);
        result.map_err(|error| self.abandon(error))
    }
}
