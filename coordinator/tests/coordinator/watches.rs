//! Tests listing and watching records while they are archived and while leaders change.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query, Watch};
use api::records::{JobRecord, KIND_JOB, Phase};
use api::units::Span;
use client::{ChangeStream, ClientError};
use serde::de::IgnoredAny;
use tokio_stream::StreamExt as _;

use crate::support::{Group, guard, spec};

/// Each job's phase as seen by a watcher, or `None` if the job was deleted.
type Known = BTreeMap<String, Option<Phase>>;

async fn read_until(
    stream: &mut ChangeStream<JobRecord>,
    known: &mut Known,
    id: &str,
    state: Option<Phase>,
) {
    while known.get(id) != Some(&state) {
        let changes =
            guard("a change", stream.next()).await.expect("it never ends").expect("changes");
        known.extend(
            changes.changes.into_iter().map(|it| (it.id, it.record.map(|job| job.status.phase))),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_and_a_cursor_continue_on_a_new_leader() {
    let mut group =
        Group::start_with(3, |config| config.coordinator.archive_after = Span::millis(1)).await;
    let client = group.client().await;
    for name in ["a", "b", "c", "d"] {
        client.submit(&spec(name, 1)).await.expect("accepted");
    }

    let mut query = Query { kinds: vec![KIND_JOB.into()], limit: Some(2), ..Query::default() };
    let first = client.query::<JobRecord>(&query).await.expect("a page");
    let watch = Watch { kinds: query.kinds.clone(), id: None, after: first.version };
    let (mut stream, mut known) =
        (client.changes(watch.clone()).await.expect("watches"), Known::new());

    for name in ["a", "b", "c"] {
        client.stop::<IgnoredAny>(KIND_JOB, name).await.expect("stops");
        // A list sees what was just committed.
        let filter = vec![
            Condition::new("name", Operator::Equal, name),
            Condition::new("state", Operator::Equal, "stopped"),
        ];
        assert_eq!(
            client
                .query::<IgnoredAny>(&Query { filter, ..query.clone() })
                .await
                .expect("a page")
                .records
                .len(),
            1
        );
    }
    read_until(&mut stream, &mut known, "c", Some(Phase::Stopped)).await;

    let leader = group.leader().await;
    let archived = async {
        while group.coordinators[&leader].records().live(KIND_JOB, "").count() > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    guard("the ended jobs leave Raft", archived).await;

    client.delete(KIND_JOB, "b").await.expect("deletes");
    group.stop(group.leader().await).await;
    client.submit(&spec("e", 1)).await.expect("accepted");

    let expected = [
        ("a", Some(Phase::Stopped)),
        ("b", None),
        ("c", Some(Phase::Stopped)),
        ("e", Some(Phase::Queued)),
    ];
    // The second watch was never connected to the previous leader.
    for (mut stream, mut known) in
        [(stream, known), (client.changes(watch.clone()).await.expect("watches"), Known::new())]
    {
        for (id, state) in expected {
            read_until(&mut stream, &mut known, id, state).await;
        }
        known.remove("d");
        assert_eq!(known, expected.map(|(id, state)| (id.to_owned(), state)).into());
    }

    // The cursor still works, although the first page's last record was deleted.
    query.cursor = first.cursor;
    let rest = client.query_all::<JobRecord>(query).await.expect("pages");
    assert_eq!(Vec::from_iter(rest.iter().map(|job| job.record.id.as_str())), ["c", "d", "e"]);
    assert_eq!(client.jobs().await.expect("lists").len(), 4);

    let has_ended = |job: &JobRecord| job.status.phase.is_terminal();
    assert!(
        guard("a", client.wait_until(KIND_JOB, "a", has_ended)).await.expect("watches").is_some()
    );
    assert!(
        guard("b", client.wait_until(KIND_JOB, "b", has_ended)).await.expect("watches").is_none()
    );

    let (ended, stopped) = tokio::join!(
        guard("d", client.wait_until(KIND_JOB, "d", has_ended)),
        client.stop::<IgnoredAny>(KIND_JOB, "d")
    );
    assert_eq!(
        ended.expect("watches").map(|job| job.status.phase),
        stopped.ok().map(|job| job.status.phase)
    );
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_would_have_a_gap_is_refused() {
    let mut group = Group::start_with(1, |config| config.coordinator.snapshot_entries = 4).await;
    let client = group.client().await;
    for number in 0..8 {
        client.submit(&spec(&format!("job{number}"), 1)).await.expect("accepted");
    }

    // After a restart from a snapshot, the earlier changes are no longer known.
    group.stop(1).await;
    group.restart(1).await;

    for (after, message) in
        [(1, "version 1 is too old"), (u64::MAX, "the cluster has only reached")]
    {
        let mut watch = client
            .changes::<IgnoredAny>(Watch { kinds: vec![KIND_JOB.into()], id: None, after })
            .await;
        if let Ok(stream) = &mut watch {
            watch = Err(guard("an error", stream.next())
                .await
                .expect("an item")
                .expect_err("changes with a gap"));
        }
        assert!(
            matches!(&watch, Err(ClientError::Conflict(text)) if text.contains(message)),
            "{watch:?}"
        );
    }
    group.stop_all().await;
}
