//! The passes of one pipeline stage: what it needs from other stages, and what it sends them.

use std::collections::HashMap;

use algorithms::{
    Abandoned, Activations, BlockHost, Context, Frozen, Keep, Later, PendingSums, Upstream,
};
use api::protocol::control::Control;
use burn::tensor::Tensor;
use collective::CollectiveError;
use data::{BlockInput, Microbatch};
use ops::{Flat, Mode};

use super::{interrupted, stateless};
use crate::error::TrainError;
use crate::parallel::{
    Cargo, Gradients, Label, Lanes, Loan, Matrices, Matrix, Mesh, OwnLane, Pieces, Source, Stages,
    Weights,
};
use crate::recovery::held::Held;

/// A pass: the number of a run of blocks, and the microbatch.
type At = (usize, usize);

/// The passes of one stage in a step.
pub(super) struct StagePasses<'a> {
    held: &'a Held,
    mesh: &'a Mesh,
    host: Host<'a>,
    stages: Option<&'a mut Stages>,
    loans: Vec<Loan>,
    /// None if there are no backward passes.
    keep: Option<Keep>,
    /// Forward passes that wait for their backward pass, with the right answers if they end with the loss.
    open: HashMap<At, (Activations, Option<Microbatch>)>,
    /// The sums of each microbatch whose loss this stage has computed.
    sums: HashMap<usize, PendingSums>,
    /// What backward passes have left, with the lanes that they complete.
    left: HashMap<At, (Option<OwnLane>, Later)>,
}

impl<'a> StagePasses<'a> {
    /// Leaves the weights that other stages share with this one to be sent.
    pub(super) fn new(
        held: &'a Held,
        (mesh, stage): (&'a Mesh, usize),
        (host, stages): (Host<'a>, Option<&'a mut Stages>),
        trains: bool,
    ) -> Result<Self, TrainError> {
        let matrices = mesh.zero < 3;
        let recompute = held.spec.parallel.recompute;
        let keep = trains.then_some(Keep { recompute, matrices });
        let loans = mesh.loans(&held.table);
        let mut passes = Self {
            held,
            mesh,
            host,
            stages,
            loans,
            keep,
            open: HashMap::new(),
            sums: HashMap::new(),
            left: HashMap::new(),
        };
        for Loan { block, from, to } in passes.loans.clone() {
            let label = Label { cargo: Cargo::Weights(block), run: to, microbatch: 0 };
            if from % mesh.stages as usize == stage {
                let own = passes.host.weights.flat(block, &passes.host.source)?;
                passes.connected()?.leave(label, ([1, own.len()], own));
            }
        }
        Ok(passes)
    }

    /// Begins to send what a pass has left for another stage.
    pub(super) fn send(&mut self, label: Label) -> Result<(), TrainError> {
        let trains = self.keep.is_some();
        Ok(self.connected()?.send(label, trains)?)
    }

    /// Begins to receive from the stage of run `from`.
    pub(super) fn expect(&mut self, label: Label, from: usize) -> Result<(), TrainError> {
        self.connected()?.expect(label, from)?;
        if let Cargo::Weights(block) = label.cargo {
            let (_, lent) = self.connected()?.receive(label, from)?;
            self.host.weights.borrow(block, lent);
        }
        Ok(())
    }

    /// Whether a run of blocks needs the data: as its input, or to compare its output with.
    pub(super) fn needs_data(&self, run: usize) -> bool {
        run == 0 || self.is_last(run)
    }

    /// A forward pass.
    pub(super) fn forward(
        &mut self,
        (run, microbatch): At,
        mode: Mode,
        batch: Option<Microbatch>,
    ) -> Result<(), TrainError> {
        let input = match &batch {
            Some(batch) if run == 0 => batch.input.clone(),
            _ => {
                let label = Label { cargo: Cargo::Output, run, microbatch };
                BlockInput::Features(self.receive(label, run - 1)?)
            }
        };
        let sequences = batch.as_ref().and_then(Microbatch::sequences);
        let context = Context { mode, group: self.host.matrices.group.clone(), sequences };
        let (model, blocks) = (&self.held.problem().model, self.mesh.runs[run].clone());
        let pass = Activations::forward(model, blocks, input, (context, self.keep), &mut self.host);
        let pass = pass.map_err(|Abandoned| self.host.why())?;
        let batch = batch.filter(|_| self.is_last(run));
        if batch.is_none() {
            let label = Label { cargo: Cargo::Output, run: run + 1, microbatch };
            self.connected()?.leave(label, matrix(pass.output()));
        }
        if self.keep.is_some() {
            self.open.insert((run, microbatch), (pass, batch));
        } else if let Some(batch) = batch {
            let sums = pass.evaluate(model, &batch, &mut self.host);
            self.sums.insert(microbatch, sums.map_err(|Abandoned| self.host.why())?);
        }
        Ok(())
    }

    /// The backward pass of an earlier forward pass, if it was one of training. `turn` is the lane whose
    /// gradients it completes. If it `splits`, the gradients of the weights are left for
    /// [`StagePasses::add_later`], unless other stages need them.
    pub(super) fn backward(
        &mut self,
        (run, microbatch): At,
        turn: Option<OwnLane>,
        splits: bool,
    ) -> Result<(), TrainError> {
        let Some((pass, batch)) = self.open.remove(&(run, microbatch)) else { return Ok(()) };
        let label = |cargo, run| Label { cargo, run, microbatch };
        let upstream = match &batch {
            Some(batch) => Upstream::Targets(batch),
            None => Upstream::Gradient(self.receive(label(Cargo::Gradient, run), run + 1)?),
        };
        let (model, table) = (&self.held.problem().model, &self.held.table);
        let loans = self.loans.clone();
        // First the gradient from the later block, as if one rank had all blocks.
        for Loan { block, to, .. } in loans.iter().copied().filter(|loan| loan.from == run) {
            let label = label(Cargo::SharedGradient(block), run);
            let (_, shared) = self.connected()?.receive(label, to)?;
            let shared = Pieces::new(table.range_of(block).start, [shared]);
            for entry in table.entries_of(block) {
                self.host.add(entry, shared.get(table.entries[entry].range.clone()));
            }
        }
        self.host.turn = turn;
        let splits = splits && !loans.iter().any(|loan| loan.from == run || loan.to == run);
        let mut later = Later::default();
        let left = splits.then_some(&mut later);
        let found = pass.backward(model, table, upstream, &mut self.host, left);
        let (gradient, sums) = found.map_err(|Abandoned| self.host.why())?;
        self.sums.extend(sums.map(|sums| (microbatch, sums)));
        if run > 0 {
            let gradient = matrix(gradient.ok_or_else(stateless)?);
            self.connected()?.leave(label(Cargo::Gradient, run - 1), gradient);
        }
        for Loan { block, from, .. } in loans.iter().copied().filter(|loan| loan.to == run) {
            let shared = self.host.take(block).get(table.range_of(block));
            let label = label(Cargo::SharedGradient(block), from);
            self.connected()?.leave(label, ([1, shared.len()], shared));
        }
        if splits {
            self.left.insert((run, microbatch), (turn, later));
        }
        Ok(())
    }

    /// Adds the gradients of the weights that a backward pass has left.
    pub(super) fn add_later(&mut self, at: At) -> Result<(), TrainError> {
        let Some((turn, later)) = self.left.remove(&at) else { return Ok(()) };
        self.host.turn = turn;
        let added = later.add(&self.held.table, &mut self.host);
        added.map_err(|Abandoned| self.host.why())
    }

    /// Waits until the other stages have taken everything. Returns the sums by microbatch.
    pub(super) fn finish(mut self) -> Result<HashMap<usize, PendingSums>, TrainError> {
        self.host.check().map_err(|Abandoned| self.host.why())?;
        self.stages.map_or(Ok(()), Stages::finish)?;
        Ok(self.sums)
    }

    fn is_last(&self, run: usize) -> bool {
        run + 1 == self.mesh.runs.len()
    }

    fn receive(&mut self, label: Label, from: usize) -> Result<Tensor<2>, TrainError> {
        let (shape, values) = self.connected()?.receive(label, from)?;
        Ok(values.tensor().reshape(shape))
    }

    fn connected(&mut self) -> Result<&mut Stages, TrainError> {
        self.stages.as_deref_mut().ok_or_else(stateless)
    }
}

fn matrix(tensor: Tensor<2>) -> Matrix {
    (tensor.dims(), tensor.into())
}

/// Brings weights to the passes and takes their gradients.
pub(super) struct Host<'a> {
    pub(super) weights: &'a mut Weights,
    pub(super) frozen: &'a Frozen,
    pub(super) gradients: &'a mut dyn Gradients,
    pub(super) source: Source<'a>,
    pub(super) lanes: &'a Lanes,
    pub(super) matrices: &'a Matrices,
    pub(super) control: &'a Control,
    /// The lane whose gradients this backward pass completes, if it does.
    pub(super) turn: Option<OwnLane>,
    /// The gradient of each parameter in the lane that is being computed; empty before the first.
    pub(super) lane: Vec<Flat>,
    pub(super) error: Option<TrainError>,
}

impl Host<'_> {
    /// Why a pass was abandoned.
    fn why(&mut self) -> TrainError {
        self.error.take().unwrap_or_else(interrupted)
    }

    fn abandon(&mut self, error: CollectiveError) -> Abandoned {
        self.error = Some(error.into());
        Abandoned
    }

    fn check(&mut self) -> Result<(), Abandoned> {
        self.matrices.check().map_err(|error| self.abandon(error))?;
        if self.control.is_interrupted() { Err(Abandoned) } else { Ok(()) }
    }

    /// Takes the gradients of a block's own parameters out of the lane.
    fn take(&mut self, block: usize) -> Pieces {
        let Source { table, peers, .. } = self.source;
        let gradient = |entry: usize| match std::mem::take(&mut self.lane[entry]) {
            none if none.is_empty() => Flat::zeros(table.entries[entry].range.len(), &peers.device),
            gradient => gradient,
        };
        Pieces::new(table.range_of(block).start, table.entries_of(block).map(gradient))
    }
}

impl BlockHost for Host<'_> {
    fn weights(&mut self, block: usize) -> Result<Vec<Tensor<1>>, Abandoned> {
        self.check()?;
        let trained =
            self.weights.block(block, &self.source).map_err(|error| self.abandon(error))?;
        Ok(self.frozen.with(self.source.table, block, trained))
    }

    fn add(&mut self, entry: usize, gradient: Flat) {
        self.lane[entry].accumulate(gradient);
    }

    fn done(&mut self, block: usize) -> Result<(), Abandoned> {
        // First, so that no other rank gets what was computed in a broken tensor group.
        self.check()?;
        let Some(turn) = self.turn else { return Ok(()) };
        let gradient = self.take(block);
        let pushed = self.gradients.push((block, gradient), turn, self.lanes, self.source.peers);
        pushed.map_err(|error| self.abandon(error))
    }
}
