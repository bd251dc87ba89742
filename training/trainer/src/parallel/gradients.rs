//! The gradients of a step, whole or in shards.

use std::time::Duration;

use algorithms::Table;
use collective::CollectiveError;

use super::buckets::Buckets;
use super::data::{Lanes, OwnLane};
use super::mesh::Mesh;
use super::peers::Peers;
use super::pieces::Pieces;
use super::scatter::Scatter;

/// The gradients of a step.
pub trait Gradients {
    /// Takes a lane's complete gradients of a block. If possible, the sum over all ranks begins.
    ///
    /// # Errors
    /// If the group breaks.
    fn push(
        &mut self,
        block: (usize, Pieces),
        turn: OwnLane,
        lanes: &Lanes,
        peers: &Peers,
    ) -> Result<(), CollectiveError>;

    /// Waits for the sums. Returns them, and how long the exchanges took in all.
    ///
    /// # Errors
    /// If the group breaks.
    fn collect(&mut self) -> Result<(Pieces, Duration), CollectiveError>;
}

/// The gradients of a rank's blocks: every rank of the data-parallel group gets the sums of all, or of its
/// shard.
pub fn gradients(table: &Table, lanes: &Lanes, mesh: &Mesh, rank: u32) -> Box<dyn Gradients> {
    let (place, stage) = mesh.place(rank);
    if mesh.zero < 2 {
        Box::new(Buckets::new(table, &mesh.runs_of(stage), lanes))
    } else {
        Box::new(Scatter::new(table, *lanes.tree(), place, mesh.shards()))
    }
}
