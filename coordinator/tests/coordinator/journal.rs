//! Tests the journal of logged metric points when it is full, and when it is damaged.

use std::fs;

use api::pb;
use api::tracking::RunEdit;
use coordinator::Coordinator;
use history::curves::CurveSelection;

use crate::support::{CoordinatorGroup, connect_raw, with_timeout, with_token};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_journal_rejects_points_and_damaged_journal_warns() {
    const POINTS_PER_REQUEST: i64 = 2_000;
    let mut group = CoordinatorGroup::start(1).await;
    let new_run =
        group.client().await.log_run(RunEdit { create_run: true, ..RunEdit::default() }).await;
    let run = new_run.expect("created").id;
    let metric = "m".repeat(1_024);
    group.stop_all().await;

    // An inactive coordinator never flushes the journal.
    let mut options = group.options(1, None);
    options.is_active = false;
    let mut handle = Coordinator::start(options).expect("starts");
    with_timeout("ready", handle.wait_until_ready()).await.expect("ready");
    group.coordinators.insert(1, handle);

    let mut rpc = connect_raw(group.address(1)).await;
    // With 1 KiB metric names, the journal must fill up after 120,000 to 140,000 points.
    let mut accepted_count = 0;
    let rejection = loop {
        let point = |step| pb::LoggedPoint { metric: metric.clone(), step, ..Default::default() };
        let points = (accepted_count..accepted_count + POINTS_PER_REQUEST).map(point).collect();
        let runs = vec![pb::RunPoints { run: run.clone(), points }];
        match rpc.log_points(with_token(pb::LogPointsRequest { runs })).await {
            Ok(reply) => assert!(reply.get_ref().refusals.is_empty() && accepted_count < 140_000),
            Err(status) => break status,
        }
        accepted_count += POINTS_PER_REQUEST;
    };
    assert!(
        accepted_count > 120_000 && rejection.message().contains("faster than"),
        "{accepted_count} {rejection}"
    );
    group.stop_all().await;

    let first_entry =
        |folder| fs::read_dir(folder).expect("a folder").flatten().next().expect("one");
    let damaged_file = first_entry(first_entry(group.dir.path().join("store/journal")).path());
    fs::write(damaged_file.path(), "damaged").expect("written");
    group.restart(1).await;

    let client = group.client().await;
    let stored_points = client.logged_points(&run, &metric).await.expect("points");
    // Only the one request in the damaged file is lost.
    assert_eq!(stored_points.len() as i64, accepted_count - POINTS_PER_REQUEST);

    let selection = CurveSelection { runs: vec![run], ..CurveSelection::default() };
    let warning = client.metrics(&selection).await.expect("curves").remove(0).warning;
    assert!(warning.expect("a warning").contains(&*damaged_file.file_name().to_string_lossy()));
    group.stop_all().await;
}
