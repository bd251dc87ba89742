//! Tests listing and watching records while they are archived and while leaders change.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query, RecordWatch};
use api::records::{JobRecord, KIND_JOB, Phase};
use api::units::TimeSpan;
use client::{ChangeStream, ClientError};
use serde::de::IgnoredAny;
use tokio_stream::StreamExt as _;

use crate::support::{CoordinatorGroup, job_spec, with_timeout};

/// Each job's phase as seen by a watcher, or `None` if the job was deleted.
type ObservedPhases = BTreeMap<String, Option<Phase>>;

async fn read_until_phase(
    stream: &mut ChangeStream<JobRecord>,
    phases: &mut ObservedPhases,
    id: &str,
    phase: Option<Phase>,
) {
    while phases.get(id) != Some(&phase) {
        let changes =
            with_timeout("a change", stream.next()).await.expect("it never ends").expect("changes");
        phases.extend(
            changes.changes.into_iter().map(|it| (it.id, it.record.map(|job| job.status.phase))),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_and_a_cursor_continue_on_a_new_leader() {
    let mut group = CoordinatorGroup::start_with(3, |config| {
        config.coordinator.archive_after = TimeSpan::millis(1)
    })
    .await;
    let client = group.client().await;
    for name in ["a", "b", "c", "d"] {
        client.submit(&job_spec(name, 1)).await.expect("accepted");
    }

    let mut query = Query { kinds: vec![KIND_JOB.into()], limit: Some(2), ..Query::default() };
    let first_page = client.query::<JobRecord>(&query).await.expect("a page");
    let watch = RecordWatch { kinds: query.kinds.clone(), id: None, after: first_page.version };
    let mut stream = client.watch_changes(watch.clone()).await.expect("watches");
    let mut phases = ObservedPhases::new();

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
    read_until_phase(&mut stream, &mut phases, "c", Some(Phase::Stopped)).await;

    let leader = group.leader().await;
    let wait_for_archive = async {
        while group.coordinators[&leader].records().list_live(KIND_JOB, "").count() > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    with_timeout("the ended jobs leave Raft", wait_for_archive).await;

    client.delete(KIND_JOB, "b").await.expect("deletes");
    group.stop(group.leader().await).await;
    client.submit(&job_spec("e", 1)).await.expect("accepted");

    let expected = [
        ("a", Some(Phase::Stopped)),
        ("b", None),
        ("c", Some(Phase::Stopped)),
        ("e", Some(Phase::Queued)),
    ];
    // The second watch was never connected to the previous leader.
    for (mut stream, mut phases) in [
        (stream, phases),
        (client.watch_changes(watch.clone()).await.expect("watches"), ObservedPhases::new()),
    ] {
        for (id, phase) in expected {
            read_until_phase(&mut stream, &mut phases, id, phase).await;
        }
        phases.remove("d");
        assert_eq!(phases, expected.map(|(id, phase)| (id.to_owned(), phase)).into());
    }

    // The cursor still works, although the first page's last record was deleted.
    query.cursor = first_page.cursor;
    let remaining_jobs = client.query_all::<JobRecord>(query).await.expect("pages");
    assert_eq!(
        Vec::from_iter(remaining_jobs.iter().map(|job| job.record.id.as_str())),
        ["c", "d", "e"]
    );
    assert_eq!(client.jobs().await.expect("lists").len(), 4);

    let has_ended = |job: &JobRecord| job.status.phase.is_terminal();
    assert!(
        with_timeout("a", client.wait_until(KIND_JOB, "a", has_ended))
            .await
            .expect("watches")
            .is_some()
    );
    assert!(
        with_timeout("b", client.wait_until(KIND_JOB, "b", has_ended))
            .await
            .expect("watches")
            .is_none()
    );

    let (wait_result, stop_result) = tokio::join!(
        with_timeout("d", client.wait_until(KIND_JOB, "d", has_ended)),
        client.stop::<IgnoredAny>(KIND_JOB, "d")
    );
    assert_eq!(
        wait_result.expect("watches").map(|job| job.status.phase),
        stop_result.ok().map(|job| job.status.phase)
    );
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_that_would_miss_changes_is_rejected() {
    let mut group =
        CoordinatorGroup::start_with(1, |config| config.coordinator.snapshot_entries = 4).await;
    let client = group.client().await;
    for number in 0..8 {
        client.submit(&job_spec(&format!("job{number}"), 1)).await.expect("accepted");
    }

    // After a restart from a snapshot, the earlier changes are no longer known.
    group.stop(1).await;
    group.restart(1).await;

    for (after, message) in
        [(1, "version 1 is too old"), (u64::MAX, "the cluster has only reached")]
    {
        let mut watch = client
            .watch_changes::<IgnoredAny>(RecordWatch {
                kinds: vec![KIND_JOB.into()],
                id: None,
                after,
            })
            .await;
        // The error may come from opening the watch, or as the stream's first item.
        if let Ok(stream) = &mut watch {
            watch = Err(with_timeout("an error", stream.next())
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
