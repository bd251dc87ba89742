//! What the stages of a pipeline send each other: outputs forward, gradients of outputs back, and the
//! weights that blocks of different stages share, with their gradients.
//!
//! Each direction between two stages is a group of its own. On the processor, its calls run on a thread of their own. So a
//! stage never waits until another one takes what it sends. It waits only for what it needs, and since the schedules have
//! no circles, neither can the stages. On a GPU a send blocks all later exchanges, so both sides must follow
//! [`super::order`]. There the head of a message goes from host to host, and waits for no GPU.

use std::collections::HashMap;

use api::Rank;
use collective::{AbortHandle, CollectiveError};
use ops::Flat;

use super::peers::{Begun, Exchange, Peers};

/// Sends that a GPU's computation does not wait for: those of the last pass. Each keeps its memory until then.
const GPU_SENDS_MAX: usize = 2;

/// A matrix on its way: its shape and elements.
pub type Matrix = ([usize; 2], Flat);

/// What a matrix is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cargo {
    /// The output of the blocks before.
    Output,
    /// The gradient of the own output.
    Gradient,
    /// The own parameters of a block, given by its number.
    Weights(usize),
    /// What a microbatch adds to the gradients of a block's own parameters in another stage.
    SharedGradient(usize),
}

/// Which matrix: what it is, the run of blocks that it is for, and the microbatch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Label {
    pub cargo: Cargo,
    pub run: usize,
    pub microbatch: usize,
}

impl Cargo {
    fn code(self) -> [usize; 2] {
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
pub struct Stages {
    own: u32,
    count: u32,
    /// By sending and receiving stage, one of which is this one.
    links: HashMap<(u32, u32), Peers>,
    handles: Vec<AbortHandle>,
    /// What the passes have left to be sent.
    outgoing: HashMap<Label, Matrix>,
    sending: Vec<Begun>,
    /// Receives that a GPU has begun, with their shapes.
    receiving: HashMap<Label, ([usize; 2], Begun)>,
    /// What has arrived before it was needed. A stage may send in another order than the next one
    /// computes.
    early: HashMap<Label, Matrix>,
}

impl Stages {
    /// The connections of stage `own` of so many. `handles` end the blocked calls of all links.
    pub fn new(
        (own, count): (u32, u32),
        links: HashMap<(u32, u32), Peers>,
        handles: Vec<AbortHandle>,
    ) -> Self {
        let (outgoing, receiving, early) = Default::default();
        Self { own, count, links, handles, outgoing, sending: Vec::new(), receiving, early }
    }

    /// Keeps a matrix for [`Stages::send`].
    pub fn leave(&mut self, label: Label, matrix: Matrix) {
        self.outgoing.insert(label, matrix);
    }

    /// Begins to send a matrix to the stage of the run that needs it.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn send(&mut self, label: Label, trains: bool) -> Result<(), CollectiveError> {
        let (shape, values) = self.outgoing.remove(&label).ok_or_else(|| unplanned(label))?;
        let link = self.link(label, (self.own, self.stage_of(label.run)))?;
        let ([kind, block], [rows, columns]) = (label.cargo.code(), shape);
        let head = [kind, block, label.run, label.microbatch, rows, columns];
        let to = self.rank_in_link(label.run);
        // If this fails, so does the next call.
        drop(
            link.queue()
                .submit(move |link| link.send((&head.map(|number| number as i64)).into(), to)),
        );
        let sent =
            link.begin(Exchange::Swap { to, from: to, lengths: Vec::new() }, vec![values])?;
        let most = match link.device.gpu() {
            Some(_) => GPU_SENDS_MAX,
            None if trains => usize::MAX,
            // Without backward passes, nothing else holds a fast stage back.
            None => 2 * self.count as usize,
        };
        self.sending.push(sent);
        while self.sending.len() > most {
            self.sending.remove(0).wait()?;
        }
        Ok(())
    }

    /// On a GPU, begins to receive a matrix from the stage of run `from`. The processor receives it when it needs it.
    ///
    /// # Errors
    /// If the connection breaks.
    pub fn expect(&mut self, label: Label, from: usize) -> Result<(), CollectiveError> {
        let link = self.link(label, (self.stage_of(from), self.own))?;
        if link.device.gpu().is_some() {
            let (found, shape, receive) = self.next(link, from)?;
            if found != label {
                return Err(unplanned(found));
            }
            let begun = link.begin(receive, Vec::new())?;
            self.receiving.insert(label, (shape, begun));
        }
        Ok(())
    }

    /// Waits for an expected matrix from the stage of run `from`.
    ///
    /// # Errors
    /// If the connection breaks.
    pub fn receive(&mut self, label: Label, from: usize) -> Result<Matrix, CollectiveError> {
        if let Some((shape, begun)) = self.receiving.remove(&label) {
            return Ok((shape, Flat::joined(begun.wait()?.0)));
        }
        loop {
            if let Some(matrix) = self.early.remove(&label) {
                return Ok(matrix);
            }
            let link = self.link(label, (self.stage_of(from), self.own))?;
            if link.device.gpu().is_some() {
                return Err(unplanned(label));
            }
            let (found, shape, receive) = self.next(link, from)?;
            let values = Flat::joined(link.run(receive, Vec::new())?);
            self.early.insert(found, (shape, values));
        }
    }

    /// Waits until the others have taken everything.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn finish(&mut self) -> Result<(), CollectiveError> {
        self.sending.drain(..).try_for_each(|sent| sent.wait().map(drop))
    }

    /// Waits for the head of a link's next message. Returns its label, its shape, and what receives its elements.
    fn next(
        &self,
        link: &Peers,
        from: usize,
    ) -> Result<(Label, [usize; 2], Exchange), CollectiveError> {
        let (from, mut head) = (self.rank_in_link(from), [0i64; 6]);
        link.turn().recv((&mut head).into(), from)?;
        let [kind, block, run, microbatch, rows, columns] = head.map(|number| number as usize);
        let label = Label { cargo: Cargo::from_code([kind, block]), run, microbatch };
        Ok((
            label,
            [rows, columns],
            Exchange::Swap { to: from, from, lengths: vec![rows * columns] },
        ))
    }

    fn link(&self, label: Label, stages: (u32, u32)) -> Result<&Peers, CollectiveError> {
        self.links.get(&stages).ok_or_else(|| unplanned(label))
    }

    /// The rank of a run's stage in the group of two that it forms with this one.
    fn rank_in_link(&self, run: usize) -> Rank {
        Rank(u32::from(self.stage_of(run) > self.own))
    }

    fn stage_of(&self, run: usize) -> u32 {
        run as u32 % self.count
    }
}

fn unplanned(label: Label) -> CollectiveError {
    CollectiveError::Aborted {
        reason: format!("the pipeline's order has no place for {label:?} here"),
    }
}

impl Drop for Stages {
    fn drop(&mut self) {
        // If the group breaks, two stages may wait for each other to take what nobody needs any more.
        if !self.sending.is_empty() {
            self.handles.iter().for_each(|handle| handle.abort("the step was abandoned"));
        }
    }
}
