//! Clients create, replace, delete and read records while coordinators are killed, frozen, cut off and replaced. What they see
//! must be linearizable. `benches/linearizable.sh` runs many seeds.

mod check;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::config::{Member, TlsSection};
use api::protocol::command::Expected;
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

use self::check::{Call, Operation, check};
use crate::common::{GUARD, Running, free_ports, scratch, start};

const KEYS: [&str; 3] = ["a", "b", "c"];
const CLIENTS: u64 = 6;
const TOKEN: &str = "token";

/// The pairs of coordinators between which nothing gets through. The first has opened the connection.
type Cuts = watch::Sender<Vec<(u64, u64)>>;

/// Copies bytes. During a cut they wait, and arrive late.
async fn pump(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    cuts: &Cuts,
    pair: (u64, u64),
) {
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        let _ = cuts.subscribe().wait_for(|cuts| !cuts.contains(&pair)).await;
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
    }
}

/// Opens a port that leads to `target`.
async fn proxy(target: String, cuts: Cuts, pair: (u64, u64)) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let Ok(mut far) = TcpStream::connect(&target).await else { continue };
            let (cuts, _, _) = (cuts.clone(), near.set_nodelay(true), far.set_nodelay(true));
            tokio::spawn(async move {
                let ((near_in, near_out), (far_in, far_out)) = (near.split(), far.split());
                tokio::select! {
                    () = pump(near_in, far_out, &cuts, pair) => {}
                    () = pump(far_in, near_out, &cuts, pair) => {}
                }
            });
        }
    });
    address
}

/// Coordinator 4 waits to be added. Each reaches the first three through ports of its own.
async fn write_config(folder: &Path, node: u64, addresses: &[String], cuts: &Cuts) -> PathBuf {
    let mut members = Vec::new();
    for (other, address) in (1..=node.max(3)).zip(addresses) {
        let address = match other == node {
            true => address.clone(),
            false => proxy(address.clone(), cuts.clone(), (node, other)).await,
        };
        members.push(format!("{{ node = {other}, address = \"{address}\" }}"));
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

/// Sends one operation. `None`: it is a read without an answer.
async fn call(
    client: &ClusterClient,
    key: &str,
    asked: Operation,
    clock: &AtomicU64,
) -> Option<Call> {
    let write = async |value: u64, expected| {
        let file = [("value".to_owned(), value.into())].into_iter().collect();
        let (name, spec) = (key.parse().expect("a name"), FlowSpec { file, ..FlowSpec::default() });
        match client.apply::<Flow>(name, &spec, BTreeMap::new(), expected).await {
            // The answer to a repeated request, whose record was deleted meanwhile.
            Ok(_) | Err(ClientError::NotFound(_)) => Some(true),
            Err(ClientError::Exists(_)) => Some(false),
            Err(_) => None,
        }
    };
    let answer = async {
        Some(match asked {
            Operation::Put(value) => write(value, Expected::Any).await.map(|_| asked)?,
            Operation::Create(value, _) => {
                Operation::Create(value, Some(write(value, Expected::Absent).await?))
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
    let began = clock.fetch_add(1, Ordering::SeqCst);
    match (timeout(Duration::from_secs(2), answer).await.ok().flatten(), asked) {
        (Some(operation), _) => {
            Some(Call { began, ended: clock.fetch_add(1, Ordering::SeqCst), operation })
        }
        (None, Operation::Read(_)) => None,
        (None, operation) => Some(Call { began, ended: u64::MAX, operation }),
    }
}

/// The calls of one client, with their keys.
async fn use_cluster(
    client: ClusterClient,
    only_reads: bool,
    seed: u64,
    clock: Arc<AtomicU64>,
    over: CancellationToken,
) -> Vec<(&'static str, Call)> {
    let (mut random, mut calls) = (Random::new(seed), Vec::new());
    while !over.is_cancelled() {
        let (key, value) = (random.pick(&KEYS), clock.fetch_add(1, Ordering::SeqCst));
        let asked = match random.below(5) {
            _ if only_reads => Operation::Read(None),
            0 => Operation::Put(value),
            1 | 2 => Operation::Create(value, None),
            3 => Operation::Delete(None),
            _ => Operation::Read(None),
        };
        calls.extend(call(&client, key, asked, &clock).await.map(|call| (key, call)));
        sleep(Duration::from_millis(random.below(30))).await;
    }
    calls
}

/// One run. Returns a line about it.
async fn run(seed: u64, faults: u64) -> String {
    let (folder, mut random) = (&*scratch(), Random::new(seed));
    std::fs::write(folder.join("token"), TOKEN).expect("written");
    let addresses: Vec<_> = free_ports(4).iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let (cuts, mut configs) = (Cuts::default(), Vec::new());
    for node in 1..=4 {
        configs.push(write_config(folder, node, &addresses, &cuts).await);
    }
    let mut coordinators: Vec<Running> =
        configs.iter().map(|it| start(it, &["coordinator"])).collect();
    let client = |nodes: &[String]| {
        let nodes: Vec<Address> = nodes.iter().map(|it| it.parse().expect("an address")).collect();
        ClusterClient::new(&nodes, &TlsSection::default(), &Secret::new(TOKEN)).expect("a client")
    };
    let (all, clock, over) =
        (client(&addresses), Arc::new(AtomicU64::new(0)), CancellationToken::new());
    while all.workers().await.is_err() {
        sleep(Duration::from_millis(50)).await;
    }
    let mut users = Vec::new();
    for number in 0..CLIENTS {
        // Three only read, each from one coordinator, also while that is cut off from the others.
        let own = addresses[..3].get(number as usize).map(std::slice::from_ref);
        let (client, clock) = (client(own.unwrap_or(&addresses)), Arc::clone(&clock));
        users.push(tokio::spawn(use_cluster(
            client,
            own.is_some(),
            random.bits(),
            clock,
            over.clone(),
        )));
    }
    let address =
        proxy(addresses[3].clone(), cuts.clone(), (0, 4)).await.parse().expect("an address");
    let (admin, old) = (client(&addresses), NodeId(random.between(1, 3)));
    let delay = Duration::from_millis(random.below(1_500 * faults));
    let replacing = tokio::spawn(async move {
        let new = Member { node: NodeId(4), address };
        sleep(delay).await;
        while let Err(error) = admin.change_members(Some(&new), Some(old), |_| {}).await {
            let is_refused = matches!(
                error,
                ClientError::Exists(_) | ClientError::Conflict(_) | ClientError::Invalid(_)
            );
            assert!(!is_refused || error.to_string().contains("is needed"), "{error}");
            sleep(Duration::from_millis(100)).await;
        }
    });

    let mut struck = Vec::new();
    for _ in 0..faults {
        sleep(Duration::from_millis(random.below(500))).await;
        let (any, takes_leader) = (random.between(1, 4), random.below(4) > 0);
        let leader = all.status().await.ok().and_then(|status| status.leader);
        let victim = leader.filter(|_| takes_leader).map_or(any, |leader| leader.0);
        let (at, lasts) = (victim as usize - 1, Duration::from_millis(random.between(300, 1_800)));
        let fault = random.pick(&["kill", "kill all", "freeze", "isolate", "isolate", "cut"]);
        let killed = if fault == "kill" { at..at + 1 } else { 0..4 };
        match fault {
            "freeze" => coordinators[at].signal(Signal::SIGSTOP),
            "isolate" => drop(
                cuts.send_replace((0..=4).flat_map(|it| [(victim, it), (it, victim)]).collect()),
            ),
            "cut" => drop(cuts.send_replace(vec![(victim, victim % 3 + 1), (any, victim)])),
            _ => coordinators[killed.clone()].iter_mut().for_each(Running::kill),
        }
        sleep(lasts).await;
        match fault {
            "freeze" => coordinators[at].signal(Signal::SIGCONT),
            "isolate" | "cut" => drop(cuts.send_replace(Vec::new())),
            _ => killed.for_each(|at| coordinators[at] = start(&configs[at], &["coordinator"])),
        }
        struck.push(fault);
    }
    replacing.await.expect("no panic");
    over.cancel();
    let mut history = Vec::new();
    for user in users {
        history.extend(user.await.expect("no panic"));
    }
    for key in KEYS {
        // The cluster must answer again, with everything that it has accepted.
        let last = loop {
            match call(&all, key, Operation::Read(None), &clock).await {
                Some(last) => break last,
                None => sleep(Duration::from_millis(50)).await,
            }
        };
        let mut calls: Vec<Call> =
            history.iter().filter(|it| it.0 == key).map(|it| it.1).chain([last]).collect();
        calls.sort_by_key(|call| call.began);
        if let Err(stuck) = check(&calls) {
            calls.retain(|call| {
                call.began < stuck.ended && call.ended.saturating_add(150) > stuck.began
            });
            let lines: Vec<_> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!(
                "seed {seed}, {struck:?}: no order explains {stuck:?} on `{key}`, near\n{}",
                lines.join("\n")
            );
        }
    }
    let unknown = history.iter().filter(|it| it.1.ended == u64::MAX).count();
    let writes = history.iter().filter(|it| !matches!(it.1.operation, Operation::Read(_))).count();
    assert!(writes > unknown, "seed {seed}: no write was answered");
    format!("| {seed} | {} | {writes} | {unknown} | {} |", history.len(), struck.join(", "))
}

#[test]
fn histories_under_kills_partitions_and_a_replacement_are_linearizable() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let (first, runs) = (number("COHORT_HISTORIES_SEED").unwrap_or(1), number("COHORT_HISTORIES"));
    for seed in first..first + runs.unwrap_or(1) {
        // The ports of a run close with its runtime.
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let faults = if runs.is_some() { 4 } else { 2 };
        let line = runtime.block_on(async { timeout(GUARD, run(seed, faults)).await });
        println!(
            "{}",
            line.unwrap_or_else(|_| panic!("seed {seed}: the cluster has not recovered"))
        );
    }
}
