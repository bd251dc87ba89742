//! Tests linearizability. Clients create, replace, delete and read records while coordinators are
//! killed, frozen, partitioned and replaced. `benches/faults/linearizable.sh` runs this with many seeds.

mod check;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::config::{CoordinatorMember, TlsSection};
use api::protocol::command::Precondition;
use api::{Address, NodeId, Secret};
use chaos::Random;
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::flow::{Flow, FlowSpec};
use nix::sys::signal::Signal;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::check::{Call, Operation, check_linearizable};
use crate::common::{RunningProcess, WAIT_TIMEOUT, free_ports, new_scratch_dir, spawn_cli};

const KEYS: [&str; 3] = ["a", "b", "c"];
const CLIENTS: u64 = 6;
const TOKEN: &str = "token";

/// The blocked links between coordinators, as `(connecting node, accepting node)`.
type Partitions = watch::Sender<Vec<(u64, u64)>>;

/// Copies bytes in one direction. While the link is partitioned, they are delayed rather than
/// dropped.
async fn forward_bytes(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    partitions: &Partitions,
    link: (u64, u64),
) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let _ = partitions.subscribe().wait_for(|partitions| !partitions.contains(&link)).await;
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Starts a proxy to `target` and returns its address.
async fn start_proxy(target: String, partitions: Partitions, link: (u64, u64)) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((mut downstream, _)) = listener.accept().await {
            let Ok(mut upstream) = TcpStream::connect(&target).await else { continue };
            let _ = downstream.set_nodelay(true);
            let _ = upstream.set_nodelay(true);

            let partitions = partitions.clone();
            tokio::spawn(async move {
                let (downstream_reader, downstream_writer) = downstream.split();
                let (upstream_reader, upstream_writer) = upstream.split();
                tokio::select! {
                    () = forward_bytes(downstream_reader, upstream_writer, &partitions, link) => {}
                    () = forward_bytes(upstream_reader, downstream_writer, &partitions, link) => {}
                }
            });
        }
    });
    address
}

/// Writes a coordinator's config. Each coordinator reaches nodes 1 to 3 through its own proxies.
/// Node 4 waits to be added.
async fn write_config(
    folder: &Path,
    node: u64,
    addresses: &[String],
    partitions: &Partitions,
) -> PathBuf {
    let mut members = Vec::new();
    for (peer, address) in (1..=node.max(3)).zip(addresses) {
        let address = match peer == node {
            true => address.clone(),
            false => start_proxy(address.clone(), partitions.clone(), (node, peer)).await,
        };
        members.push(format!("{{ node = {peer}, address = \"{address}\" }}"));
    }

    let text = format!(
        "[cluster]\ndir = \"{0}\"\ntoken_file = \"{0}/token\"\n[http]\nlisten = \"127.0.0.1:0\"\n\
         [coordinator]\nnode = {node}\njoin = {1}\nmembers = [{2}]\nsnapshot_entries = 100\n\
         election_timeout = \"400ms\"\nheartbeat_interval = \"50ms\"\n",
        folder.display(),
        node == 4,
        members.join(", ")
    );
    let path = folder.join(format!("c{node}.toml"));
    std::fs::write(&path, text).expect("written");
    path
}

/// Performs one operation and records its timing. Returns `None` for a read that got no response.
async fn perform_operation(
    client: &ClusterClient,
    key: &str,
    request: Operation,
    clock: &AtomicU64,
) -> Option<Call> {
    // Each key is stored as a `Flow` record. Returns whether the write succeeded, or `None` if that
    // is unknown.
    let write = async |value: u64, precondition| {
        let file = [("value".to_owned(), value.into())].into_iter().collect();
        let name = key.parse().expect("a name");
        let spec = FlowSpec { file, ..FlowSpec::default() };
        match client.apply::<Flow>(name, &spec, BTreeMap::new(), precondition).await {
            // `NotFound` means that a retried write had succeeded, and its record has since been
            // deleted.
            Ok(_) | Err(ClientError::NotFound(_)) => Some(true),
            Err(ClientError::Exists(_)) => Some(false),
            Err(_) => None,
        }
    };

    let response = async {
        Some(match request {
            Operation::Put(value) => write(value, Precondition::Any).await.map(|_| request)?,
            Operation::Create(value, _) => {
                Operation::Create(value, Some(write(value, Precondition::Absent).await?))
            }
            Operation::Delete(_) => match client.delete("flow", key).await {
                Ok(_) => Operation::Delete(Some(true)),
                Err(ClientError::NotFound(_)) => Operation::Delete(Some(false)),
                Err(_) => return None,
            },
            Operation::Read(_) => match client.record::<Flow>(key).await {
                Ok(flow) => Operation::Read(flow.spec.file["value"].as_u64()),
                Err(ClientError::NotFound(_)) => Operation::Read(None),
                Err(_) => return None,
            },
        })
    };

    let started_at = clock.fetch_add(1, Ordering::SeqCst);
    match (timeout(Duration::from_secs(2), response).await.ok().flatten(), request) {
        (Some(operation), _) => {
            Some(Call { started_at, finished_at: clock.fetch_add(1, Ordering::SeqCst), operation })
        }
        (None, Operation::Read(_)) => None,
        (None, operation) => Some(Call { started_at, finished_at: u64::MAX, operation }),
    }
}

/// Performs random operations until `shutdown`. Returns each call with its key.
async fn run_client(
    client: ClusterClient,
    read_only: bool,
    seed: u64,
    clock: Arc<AtomicU64>,
    shutdown: CancellationToken,
) -> Vec<(&'static str, Call)> {
    let mut rng = Random::new(seed);
    let mut calls = Vec::new();
    while !shutdown.is_cancelled() {
        let key = rng.pick(&KEYS);
        let value = clock.fetch_add(1, Ordering::SeqCst);
        let request = match rng.below(5) {
            _ if read_only => Operation::Read(None),
            0 => Operation::Put(value),
            1 | 2 => Operation::Create(value, None),
            3 => Operation::Delete(None),
            _ => Operation::Read(None),
        };
        calls
            .extend(perform_operation(&client, key, request, &clock).await.map(|call| (key, call)));
        sleep(Duration::from_millis(rng.below(30))).await;
    }
    calls
}

/// Records and checks one history. Returns a summary as a Markdown table row.
async fn run_with_seed(seed: u64, fault_count: u64) -> String {
    let folder = &*new_scratch_dir();
    let mut rng = Random::new(seed);
    std::fs::write(folder.join("token"), TOKEN).expect("written");
    let addresses: Vec<_> = free_ports(4).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let partitions = Partitions::default();
    let mut configs = Vec::new();
    for node in 1..=4 {
        configs.push(write_config(folder, node, &addresses, &partitions).await);
    }
    let mut coordinators: Vec<RunningProcess> =
        configs.iter().map(|it| spawn_cli(it, &["coordinator"])).collect();

    let connect = |nodes: &[String]| {
        let nodes: Vec<Address> = nodes.iter().map(|it| it.parse().expect("an address")).collect();
        ClusterClient::new(&nodes, &TlsSection::default(), &Secret::new(TOKEN)).expect("a client")
    };
    let cluster_client = connect(&addresses);
    let clock = Arc::new(AtomicU64::new(0));
    let shutdown = CancellationToken::new();
    while cluster_client.workers().await.is_err() {
        sleep(Duration::from_millis(50)).await;
    }

    let mut client_tasks = Vec::new();
    for client_index in 0..CLIENTS {
        // The first three clients are read-only. Each uses a single coordinator, even while that
        // coordinator is partitioned.
        let pinned_node = addresses[..3].get(client_index as usize).map(std::slice::from_ref);
        let client = connect(pinned_node.unwrap_or(&addresses));
        let clock = Arc::clone(&clock);
        client_tasks.push(tokio::spawn(run_client(
            client,
            pinned_node.is_some(),
            rng.next_u64(),
            clock,
            shutdown.clone(),
        )));
    }

    // Replace one of the original coordinators with node 4 at a random time.
    // All coordinators share this proxy to node 4. Its link uses 0 as the connecting node.
    let address = start_proxy(addresses[3].clone(), partitions.clone(), (0, 4))
        .await
        .parse()
        .expect("an address");
    let admin = connect(&addresses);
    let old_node = NodeId(rng.between(1, 3));
    let delay = Duration::from_millis(rng.below(1_500 * fault_count));
    let replacement = tokio::spawn(async move {
        let new_member = CoordinatorMember { node: NodeId(4), address };
        sleep(delay).await;
        while let Err(error) = admin.change_members(Some(&new_member), Some(old_node), |_| {}).await
        {
            let is_rejected = matches!(
                error,
                ClientError::Exists(_) | ClientError::Conflict(_) | ClientError::Invalid(_)
            );
            assert!(!is_rejected || error.to_string().contains("is needed"), "{error}");
            sleep(Duration::from_millis(100)).await;
        }
    });

    let mut injected_faults = Vec::new();
    for _ in 0..fault_count {
        sleep(Duration::from_millis(rng.below(500))).await;
        let random_node = rng.between(1, 4);
        let targets_leader = rng.below(4) > 0;
        let leader = cluster_client.status().await.ok().and_then(|status| status.leader);
        let victim = leader.filter(|_| targets_leader).map_or(random_node, |leader| leader.0);
        let index = victim as usize - 1;
        let duration = Duration::from_millis(rng.between(300, 1_800));
        let fault = rng.pick(&["kill", "kill all", "freeze", "isolate", "isolate", "cut"]);
        let kill_range = if fault == "kill" { index..index + 1 } else { 0..4 };

        match fault {
            "freeze" => coordinators[index].signal(Signal::SIGSTOP),
            "isolate" => drop(
                partitions
                    .send_replace((0..=4).flat_map(|it| [(victim, it), (it, victim)]).collect()),
            ),
            "cut" => {
                drop(partitions.send_replace(vec![(victim, victim % 3 + 1), (random_node, victim)]))
            }
            _ => coordinators[kill_range.clone()].iter_mut().for_each(RunningProcess::kill),
        }

        sleep(duration).await;
        match fault {
            "freeze" => coordinators[index].signal(Signal::SIGCONT),
            "isolate" | "cut" => drop(partitions.send_replace(Vec::new())),
            _ => kill_range.for_each(|index| {
                coordinators[index] = spawn_cli(&configs[index], &["coordinator"])
            }),
        }
        injected_faults.push(fault);
    }

    replacement.await.expect("no panic");
    shutdown.cancel();
    let mut history = Vec::new();
    for task in client_tasks {
        history.extend(task.await.expect("no panic"));
    }

    for key in KEYS {
        // The cluster must recover with every write that it acknowledged.
        let final_read = loop {
            match perform_operation(&cluster_client, key, Operation::Read(None), &clock).await {
                Some(final_read) => break final_read,
                None => sleep(Duration::from_millis(50)).await,
            }
        };

        let mut calls: Vec<Call> =
            history.iter().filter(|it| it.0 == key).map(|it| it.1).chain([final_read]).collect();
        calls.sort_by_key(|call| call.started_at);
        if let Err(violation) = check_linearizable(&calls) {
            // Print only the calls near the violation.
            calls.retain(|call| {
                call.started_at < violation.finished_at
                    && call.finished_at.saturating_add(150) > violation.started_at
            });
            let lines: Vec<_> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!(
                "seed {seed}, {injected_faults:?}: no order explains {violation:?} on `{key}`, near\n{}",
                lines.join("\n")
            );
        }
    }

    let unknown_outcomes = history.iter().filter(|it| it.1.finished_at == u64::MAX).count();
    let writes = history.iter().filter(|it| !matches!(it.1.operation, Operation::Read(_))).count();
    assert!(writes > unknown_outcomes, "seed {seed}: no write was answered");
    format!(
        "| {seed} | {} | {writes} | {unknown_outcomes} | {} |",
        history.len(),
        injected_faults.join(", ")
    )
}

#[test]
fn histories_under_kills_partitions_and_a_replacement_are_linearizable() {
    let env_number =
        |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let first_seed = env_number("COHORT_HISTORIES_SEED").unwrap_or(1);
    let runs = env_number("COHORT_HISTORIES");
    for seed in first_seed..first_seed + runs.unwrap_or(1) {
        // Use one runtime per run, so that dropping it closes the run's proxies.
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let fault_count = if runs.is_some() { 4 } else { 2 };
        let summary = runtime
            .block_on(async { timeout(WAIT_TIMEOUT, run_with_seed(seed, fault_count)).await });
        println!(
            "{}",
            summary.unwrap_or_else(|_| panic!("seed {seed}: the cluster has not recovered"))
        );
    }
}
