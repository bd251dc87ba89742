//! Describes one node of a command that runs on Spark or Ray.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use api::TaskId;
use api::protocol::session::TaskSecrets;
use api::spec::command::{CommandAssignment, CommandSpec};
use api::spec::data_engine::{EngineNode, SECRET_VARIABLE};

use super::machine::HostShare;
use crate::tasks::context::WorkerContext;

const KEY_ID_VARIABLE: &str = "AWS_ACCESS_KEY_ID";
const ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL";
/// Tells the launcher which endpoint is the worker's tunnel.
const TUNNEL_VARIABLE: &str = "COHORT_ENGINE_TUNNEL";

/// Returns the node that the assigned process runs, if the command has an engine.
pub(super) fn describe_node(
    task: &TaskId,
    assignment: &CommandAssignment,
    machine: &HostShare<'_>,
    context: &WorkerContext,
) -> Option<EngineNode> {
    let CommandAssignment { spec, rank, peers, .. } = assignment;
    let engine = spec.engine?;

    // In an isolated network, the processes have private addresses and are never replaced.
    let private_ip = peers.get(rank.0 as usize).filter(|_| spec.network_isolation);
    let ip = private_ip.map_or(context.data_plane.address, SocketAddr::ip);
    let nodes_on_host = match spec.network_isolation {
        true => machine.processes,
        false => peers.iter().filter(|peer| peer.ip() == ip).count() as u32,
    };

    let share = HostShare { processes: nodes_on_host, ..*machine };
    Some(EngineNode {
        engine,
        rank: rank.0,
        head: *peers.first()?,
        ip,
        node_count: peers.len() as u32,
        survives_lost_nodes: spec.survives_lost_nodes(),
        is_built_in: spec.module().is_some(),
        cpus: share.exclusive_cpus(spec),
        gpus: machine.gpus,
        memory: share.memory(spec).0,
        folder: context.folders.overlays_dir(task).join("engine"),
    })
}

/// Adds the engine's secret, and credentials for the store unless the command has other ones.
pub(super) fn add_secrets(
    spec: &CommandSpec,
    task_secrets: &TaskSecrets,
    context: &WorkerContext,
    secrets: &mut BTreeMap<String, String>,
) {
    // No command uses both an engine and `mpirun`.
    secrets.insert(SECRET_VARIABLE.to_owned(), task_secrets.mpi.reveal().to_owned());

    let tunnel = context.cluster_access.tunnel.as_ref().filter(|_| !spec.network_isolation);
    let Some(tunnel) = tunnel else { return };
    secrets.insert(TUNNEL_VARIABLE.to_owned(), tunnel.url.clone());

    let is_set = |name: &&str| secrets.contains_key(*name) || spec.environment.contains_key(*name);
    if ![KEY_ID_VARIABLE, ENDPOINT_VARIABLE, "AWS_PROFILE"].iter().any(is_set) {
        let credentials = [
            (KEY_ID_VARIABLE, task_secrets.credential_id.as_str()),
            ("AWS_SECRET_ACCESS_KEY", task_secrets.credential.reveal()),
            // A token in the worker's environment belongs to other keys.
            ("AWS_SESSION_TOKEN", ""),
            (ENDPOINT_VARIABLE, tunnel.url.as_str()),
        ];
        secrets.extend(credentials.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
}
