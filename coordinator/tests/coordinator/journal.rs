//! Tests the journal of logged metric points when it is full, and when it is damaged.

use std::fs;

use api::pb;
use api::tracking::Log;
use coordinator::Coordinator;
use history::curves::Selection;

use crate::support::{Group, guard, rpc, with_token};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_journal_refuses_points_and_a_damaged_one_warns_of_its_loss() {
    const POINTS: i64 = 2_000;
    let mut group = Group::start(1).await;
    let created = group.client().await.log(Log { creates: true, ..Log::default() }).await;
    let (run, metric) = (created.expect("created").id, "m".repeat(1_024));
    group.stop_all().await;

    // An inactive coordinator never flushes the journal.
    let mut options = group.options(1, None);
    options.is_active = false;
    let mut handle = Coordinator::start(options).expect("starts");
    guard("ready", handle.ready()).await.expect("ready");
    group.coordinators.insert(1, handle);

    let (mut rpc, mut taken) = (rpc(group.address(1)).await, 0);
    let refusal = loop {
        let point = |step| pb::LoggedPoint { metric: metric.clone(), step, ..Default::default() };
        let points = (taken..taken + POINTS).map(point).collect();
        let runs = vec![pb::RunPoints { run: run.clone(), points }];
        match rpc.log_points(with_token(pb::LogPointsRequest { runs })).await {
            Ok(reply) => assert!(reply.get_ref().refusals.is_empty() && taken < 140_000),
            Err(status) => break status,
        }
        taken += POINTS;
    };
    assert!(taken > 120_000 && refusal.message().contains("faster than"), "{taken} {refusal}");
    group.stop_all().await;

    let first = |folder| fs::read_dir(folder).expect("a folder").flatten().next().expect("one");
    let damaged = first(first(group.dir.path().join("store/journal")).path());
    fs::write(damaged.path(), "damaged").expect("written");
    group.restart(1).await;

    let client = group.client().await;
    let found = client.logged_points(&run, &metric).await.expect("points");
    assert_eq!(found.len() as i64, taken - POINTS);

    let selection = Selection { runs: vec![run], ..Selection::default() };
    let warning = client.metrics(&selection).await.expect("curves").remove(0).warning;
    assert!(warning.expect("a warning").contains(&*damaged.file_name().to_string_lossy()));
    group.stop_all().await;
}
