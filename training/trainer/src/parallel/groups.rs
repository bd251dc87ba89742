//! Creates a rank's process groups along each axis of the mesh.

use std::collections::HashMap;
use std::time::Duration;

use algorithms::ParamTable;
use collective::{AbortHandle, CollectiveError, Communicator, SubgroupSpec};
use ops::Device;

use super::gpu::NcclContext;
use super::mesh::Mesh;
use super::peers::PeerGroup;
use super::stages::StageLinks;
use super::tensor::TensorParallelGroup;

/// The groups along the data axis.
#[derive(Clone, Copy)]
pub struct DataGroups<'a> {
    /// The rank's shard group, or all data-parallel ranks if the state is not sharded.
    pub peers: &'a PeerGroup,
    /// The ranks that hold the same shard, if the state is both sharded and replicated.
    pub replicas: Option<&'a PeerGroup>,
}

/// The groups that a rank belongs to.
pub struct ProcessGroups {
    /// All ranks of the job.
    pub world: PeerGroup,
    /// See [`DataGroups::peers`]. `None` if it equals `world`.
    data: Option<PeerGroup>,
    /// See [`DataGroups::replicas`].
    replicas: Option<PeerGroup>,
    /// The links to the other pipeline stages. `None` if there is only one stage.
    stages: Option<StageLinks>,
    tensor_group: TensorParallelGroup,
    nccl: Option<NcclContext>,
}

impl ProcessGroups {
    /// Forms the groups. After each group, `register_abort_handles` receives the abort handles of
    /// all groups formed so far.
    ///
    /// # Errors
    /// If a rank cannot be reached.
    pub fn new(
        mut world: impl Communicator + 'static,
        mesh: &Mesh,
        table: &ParamTable,
        device: &Device,
        nccl: Option<NcclContext>,
        register_abort_handles: impl Fn(Vec<AbortHandle>),
    ) -> Result<Self, CollectiveError> {
        let mut handles = vec![world.abort_handle()];
        // The axes are 0: data-parallel rank, 1: pipeline stage, 2: tensor-parallel rank.
        let coordinates_of = |rank: u32| {
            [
                mesh.data_rank_and_stage(rank).0,
                mesh.data_rank_and_stage(rank).1,
                mesh.tensor_rank(rank),
            ]
        };
        let coordinates = coordinates_of(world.rank().0);

        // The ranks that differ from this one along one axis of the mesh only.
        let mut create_axis_group = |name: &str, axis: usize, includes: &dyn Fn(u32) -> bool| {
            let is_member = |rank: &u32| {
                let other = coordinates_of(*rank);
                (0..3).all(
                    |i| if i == axis { includes(other[i]) } else { other[i] == coordinates[i] },
                )
            };
            let ranks = (0..mesh.ranks()).filter(is_member).collect();
            let group = world.subgroup(&SubgroupSpec { name: name.to_owned(), ranks })?;
            handles.push(group.abort_handle());
            register_abort_handles(handles.clone());
            PeerGroup::new(group, device, nccl.as_ref())
        };

        let mut data = None;
        let mut stages = None;
        let mut tensor = None;
        let mut replicas = None;
        let shards = mesh.shards();
        if 1 < shards && shards < mesh.data_size {
            let has_same_replica = |data_rank: u32| data_rank / shards == coordinates[0] / shards;
            let has_same_shard = |data_rank: u32| data_rank % shards == coordinates[0] % shards;
            data = Some(create_axis_group("shards", 0, &has_same_replica)?);
            replicas = Some(create_axis_group("replicas", 0, &has_same_shard)?);
        } else if mesh.ranks() > mesh.data_size {
            data = Some(create_axis_group("data", 0, &|_| true)?);
        }
        if mesh.tensor_size > 1 {
            tensor = Some(create_axis_group("tensor", 2, &|_| true)?);
        }

        if mesh.stages > 1 {
            let mut links = HashMap::new();
            let mut link_handles = Vec::new();
            for round in schedule_link_rounds(mesh.stage_links(table)) {
                let link = round.iter().find(|(from, to)| [from, to].contains(&&coordinates[1]));
                // A rank without a link in this round is alone in its group.
                let (from, to) = link.copied().unwrap_or((coordinates[1], coordinates[1]));
                let name = format!("stages {from} to {to}");
                let group = create_axis_group(&name, 1, &|stage| stage == from || stage == to)?;
                if from != to {
                    link_handles.push(group.lock().abort_handle());
                    links.insert((from, to), group);
                }
            }
            stages = Some(StageLinks::new(coordinates[1], mesh.stages, links, link_handles));
        }

        register_abort_handles(handles);
        let tensor_group =
            TensorParallelGroup::new(tensor, coordinates[2] as usize, mesh.tensor_size as usize);
        let world = PeerGroup::new(Box::new(world), device, nccl.as_ref())?;
        Ok(Self { world, data, replicas, stages, tensor_group, nccl })
    }

    /// Returns an error if a GPU exchange failed on this rank. Call this after synchronizing the
    /// GPU. Results are valid only once all ranks have passed the check, which the next collective
    /// on [`ProcessGroups::world`] proves.
    pub fn check(&self) -> Result<(), CollectiveError> {
        self.nccl.as_ref().map_or(Ok(()), NcclContext::check)
    }

    /// Returns the GPU time spent on gradient exchanges since the last call. Call this after
    /// [`ProcessGroups::check`].
    pub fn gradient_time(&self) -> Duration {
        let replica_time = self.replicas.as_ref().map_or(Duration::ZERO, PeerGroup::gradient_time);
        self.data.as_ref().unwrap_or(&self.world).gradient_time() + replica_time
    }

    /// Borrows the data-parallel groups, the pipeline links and the tensor group at once.
    pub fn split_mut(&mut self) -> (DataGroups<'_>, Option<&mut StageLinks>, &TensorParallelGroup) {
        let peers = self.data.as_ref().unwrap_or(&self.world);
        let data_groups = DataGroups { peers, replicas: self.replicas.as_ref() };
        (data_groups, self.stages.as_mut(), &self.tensor_group)
    }
}

/// Splits the links into rounds in which each stage has at most one link. Forming subgroups is a
/// collective call, in which each rank joins only one group.
fn schedule_link_rounds(links: Vec<(u32, u32)>) -> Vec<Vec<(u32, u32)>> {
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
