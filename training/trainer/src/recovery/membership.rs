//! A process's membership in one *generation* of a job. A new generation starts each time the ranks
//! form a process group. The first membership comes from the process's assignment, and later ones
//! from orders to regroup.

use api::protocol::events::CheckpointInfo;
use api::protocol::session::{Regroup, TrainAssignment};
use api::units::TimeSpan;
use api::{Generation, Rank, Secret};

/// This process's rank and settings in one generation.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The generation.
    pub generation: Generation,
    /// This process's rank.
    pub rank: Rank,
    /// The number of ranks in the generation.
    pub world_size: u32,
    /// The newest recorded checkpoint.
    pub restore: Option<CheckpointInfo>,
    /// The secret with which the ranks of the generation recognise one another.
    pub secret: Secret,
    /// Running time of earlier generations that counts towards `stop.max_time`.
    pub elapsed: TimeSpan,
}

impl Membership {
    /// Returns the membership that the process was started with.
    pub fn from_assignment(assignment: &TrainAssignment) -> Self {
        Self {
            generation: assignment.generation,
            rank: assignment.rank,
            world_size: assignment.world_size,
            restore: assignment.restore.clone(),
            secret: assignment.secret.clone(),
            elapsed: assignment.elapsed,
        }
    }
}

impl From<Regroup> for Membership {
    fn from(order: Regroup) -> Self {
        let Regroup { generation, rank, world_size, restore, secret, elapsed, reason: _ } = order;
        Self { generation, rank, world_size, restore, secret, elapsed }
    }
}
