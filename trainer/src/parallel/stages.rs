//! What the stages of a pipeline send each other: outputs forward, gradients of outputs back, and the
//! weights that blocks of different stages share, with their gradients.
//!
//! Each direction between two stages is a group of its own, whose calls run on a thread of their own. So a
//! stage never waits until another one takes what it sends. It waits only for what it needs, and since the
//! schedules have no circles, neither can the stages.

use std::collections::HashMap;

use api::Rank;
use collective::{AbortHandle, CollectiveError, Work};
use ops::Flat;

use super::peers::{Exchange, Peers};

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
    sending: Vec<Work<Vec<Flat>>>,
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
        Self { own, count, links, handles, sending: Vec::new(), early: HashMap::new() }
    }

    /// Begins to send a matrix to the stage of the run that needs it.
    pub fn send(&mut self, label: Label, (shape, values): Matrix) {
        let Some(link) = self.links.get(&(self.own, self.stage_of(label.run))) else { return };
        let ([kind, block], [rows, columns]) = (label.cargo.code(), shape);
        let head = [kind, block, label.run, label.microbatch, rows, columns];
        let to = self.rank_in_link(label.run);
        // If this fails, so does the next call.
        drop(
            link.queue()
                .submit(move |link| link.send((&head.map(|number| number as i64)).into(), to)),
        );
        self.sending
            .push(link.begin(Exchange::Swap { to, from: to, lengths: Vec::new() }, vec![values]));
    }

    /// Waits for a matrix from the stage of run `from`.
    ///
    /// # Errors
    /// If the connection breaks.
    pub fn receive(&mut self, label: Label, from: usize) -> Result<Matrix, CollectiveError> {
        loop {
            if let Some(matrix) = self.early.remove(&label) {
                return Ok(matrix);
            }
            let Some(link) = self.links.get(&(self.stage_of(from), self.own)) else {
                let reason = format!("there is no connection for {label:?}");
                return Err(CollectiveError::Aborted { reason });
            };
            let (from, mut head) = (self.rank_in_link(from), [0i64; 6]);
            link.turn().recv((&mut head).into(), from)?;
            let [kind, block, run, microbatch, rows, columns] = head.map(|number| number as usize);
            let receive = Exchange::Swap { to: from, from, lengths: vec![rows * columns] };
            let values = Flat::joined(link.run(receive, Vec::new())?);
            let found = Label { cargo: Cargo::from_code([kind, block]), run, microbatch };
            self.early.insert(found, ([rows, columns], values));
        }
    }

    /// Waits until only a few matrices are on their way. If there are no backward passes, nothing else
    /// holds a fast stage back.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn limit(&mut self) -> Result<(), CollectiveError> {
        while self.sending.len() > 2 * self.count as usize {
            self.sending.remove(0).wait()?;
        }
        Ok(())
    }

    /// Waits until the others have taken everything.
    ///
    /// # Errors
    /// If a connection has broken.
    pub fn finish(&mut self) -> Result<(), CollectiveError> {
        self.sending.drain(..).try_for_each(|sent| sent.wait().map(drop))
    }

    /// The rank of a run's stage in the group of two that it forms with this one.
    fn rank_in_link(&self, run: usize) -> Rank {
        Rank(u32::from(self.stage_of(run) > self.own))
    }

    fn stage_of(&self, run: usize) -> u32 {
        run as u32 % self.count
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
