//! A rank's connections in the mesh.

use std::collections::HashMap;
use std::time::Duration;

use algorithms::Table;
use collective::{AbortHandle, CollectiveError, Communicator, Group};
use ops::Device;

use super::gpu::Nccl;
use super::mesh::Mesh;
use super::peers::Peers;
use super::stages::Stages;
use super::tensor::Matrices;

/// The groups that a rank belongs to.
pub struct Groups {
    /// All ranks of the job.
    pub world: Peers,
    /// The ranks with the same weights; absent if these are all.
    data: Option<Peers>,
    /// The other stages for the same samples; absent if there is one stage.
    stages: Option<Stages>,
    matrices: Matrices,
    nccl: Option<Nccl>,
}

impl Groups {
    /// Forms the groups. `on_abort` gets what ends the blocked calls of all groups so far.
    ///
    /// # Errors
    /// If a rank cannot be reached.
    pub fn new(
        mut world: impl Communicator + 'static,
        mesh: &Mesh,
        (table, device, nccl): (&Table, &Device, Option<Nccl>),
        on_abort: impl Fn(Vec<AbortHandle>),
    ) -> Result<Self, CollectiveError> {
        let mut handles = vec![world.abort_handle()];
        let axes = |rank: u32| [mesh.place(rank).0, mesh.place(rank).1, mesh.tensor_place(rank)];
        let own = axes(world.rank().0);
        // The ranks that differ from this one along one axis of the mesh only.
        let mut along = |name: &str, axis: usize, takes_part: &dyn Fn(u32) -> bool| {
            let is_member = |rank: &u32| {
                let other = axes(*rank);
                (0..3).all(|i| if i == axis { takes_part(other[i]) } else { other[i] == own[i] })
            };
            let ranks = (0..mesh.ranks()).filter(is_member).collect();
            let group = world.subgroup(&Group { name: name.to_owned(), ranks })?;
            handles.push(group.abort_handle());
            on_abort(handles.clone());
            Peers::new(group, device, nccl.as_ref())
        };
        let (mut data, mut stages, mut tensor) = (None, None, None);
        if mesh.ranks() > mesh.data {
            data = Some(along("data", 0, &|_| true)?);
        }
        if mesh.tensor > 1 {
            tensor = Some(along("tensor", 2, &|_| true)?);
        }
        if mesh.stages > 1 {
            let (mut links, mut own_handles) = (HashMap::new(), Vec::new());
            for round in rounds(mesh.links(table)) {
                let link = round.iter().find(|(from, to)| [from, to].contains(&&own[1]));
                // A rank without a link in this round is alone in its group.
                let (from, to) = link.copied().unwrap_or((own[1], own[1]));
                let name = format!("stages {from} to {to}");
                let group = along(&name, 1, &|stage| stage == from || stage == to)?;
                if from != to {
                    own_handles.push(group.turn().abort_handle());
                    links.insert((from, to), group);
                }
            }
            stages = Some(Stages::new((own[1], mesh.stages), links, own_handles));
        }
        on_abort(handles);
        let matrices = Matrices::new(tensor, (own[2] as usize, mesh.tensor as usize));
        let world = Peers::new(Box::new(world), device, nccl.as_ref())?;
        Ok(Self { world, data, stages, matrices, nccl })
    }

    /// An error if an exchange between GPUs has failed on this rank. It follows the wait for the GPU. What was computed
    /// counts only once all ranks have passed it, which the next collective of [`Groups::world`] shows.
    pub fn check(&self) -> Result<(), CollectiveError> {
        self.nccl.as_ref().map_or(Ok(()), Nccl::check)
    }

    /// How long GPUs took to exchange the gradients since the last call. It follows [`Groups::check`].
    pub fn gradient_time(&self) -> Duration {
        self.data.as_ref().unwrap_or(&self.world).gradient_time()
    }

    /// The calls of the ranks with the same weights, and the connections to the other stages and to the
    /// tensor group.
    pub fn parts(&mut self) -> (&Peers, Option<&mut Stages>, &Matrices) {
        (self.data.as_ref().unwrap_or(&self.world), self.stages.as_mut(), &self.matrices)
    }
}

/// Divides links so that every stage has at most one in each round. Groups are formed by all ranks at once.
fn rounds(links: Vec<(u32, u32)>) -> Vec<Vec<(u32, u32)>> {
    let mut rounds: Vec<Vec<(u32, u32)>> = Vec::new();
    for (from, to) in links {
        let is_free = |round: &&mut Vec<(u32, u32)>| {
            round.iter().all(|(a, b)| ![from, to].contains(a) && ![from, to].contains(b))
        };
        match rounds.iter_mut().find(is_free) {
            Some(round) => round.push((from, to)),
            None => rounds.push(vec![(from, to)]),
        }
    }
    rounds
}
