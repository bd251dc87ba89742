//! Tests listing runs and experiments while their records move from Raft to the archive.

use std::collections::BTreeMap;

use api::JobSpec;
use api::protocol::filter;
use api::protocol::query::Query;
use api::spec::command::{CommandSpec, KIND_COMMAND, SourceId};
use api::tracking::{ExperimentEdit, RunEdit};
use api::units::TimeSpan;
use client::{ClientError, ClusterClient};
use serde_json::json;

use crate::support::{CoordinatorGroup, job_spec, name, wait_until};

fn query(text: &str) -> Query {
    Query {
        filter: filter::parse(text).expect("a filter"),
        order: Some("title".into()),
        ..Query::default()
    }
}

/// Lists the matching runs one page at a time, and returns their names. Discarded runs are in
/// brackets.
async fn list_names(client: &ClusterClient, text: &str) -> String {
    let mut query = Query { limit: Some(1), ..query(text) };
    let mut names = Vec::new();
    loop {
        let (runs, cursor) = client.runs(&query).await.expect(text);
        for run in runs {
            let fetched_run = client.run(&format!("@{}", run.id)).await.expect("a run");
            assert_eq!(fetched_run.tracking, run.tracking);
            names.push(if run.tracking.is_discarded {
                format!("[{}]", run.name)
            } else {
                run.name
            });
        }

        query.cursor = cursor;
        if query.cursor.is_none() {
            return names.join(" ");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_are_listed_by_their_experiments_in_raft_and_in_the_archive() {
    let mut group = CoordinatorGroup::start_with(1, |config| {
        config.coordinator.archive_after = TimeSpan::millis(1)
    })
    .await;
    let client = group.client().await;

    let job = JobSpec { experiment: Some("0".into()), ..job_spec("job", 1) };
    let experiment_id =
        client.submit(&job).await.expect("accepted").status.tracking.experiment.expect("an id");
    // The job's experiment has the title "0", which must not be confused with the default
    // experiment, whose id is "0".
    assert_eq!(client.experiment_named("0").await.expect("created").id, experiment_id);
    assert_eq!(client.experiment("0").await.expect("always there").title, "Default");

    let edit = ExperimentEdit { id: Some(experiment_id.clone()), ..ExperimentEdit::default() };
    client
        .edit_experiment(ExperimentEdit { title: Some("rates".into()), ..edit.clone() })
        .await
        .expect("renamed");

    for (title, experiment, learning_rate, is_discarded) in [
        ("a", &*experiment_id, "1e-3", false),
        ("b", &*experiment_id, "0.0010", true),
        ("c", "0", "2", false),
        ("d", "0", "x", true),
    ] {
        let run_edit = RunEdit {
            create_run: true,
            title: Some(title.into()),
            experiment: Some(experiment.into()),
            parameters: BTreeMap::from([("lr".into(), learning_rate.into())]),
            is_discarded: Some(is_discarded),
            ..RunEdit::default()
        };
        client.log_run(run_edit).await.expect("created");
    }

    let archive_folder = group.dir.path().join("store/records");
    wait_until("a segment", || archive_folder.exists()).await;

    assert_eq!(list_names(&client, "ended = null").await, "a [b] c [d] job");
    assert_eq!(list_names(&client, "experiment = rates and discarded = false").await, "a job");
    assert_eq!(list_names(&client, "hyperparameters.lr = 0.001").await, "a [b]");
    assert_eq!(list_names(&client, "hyperparameters.lr contains e-").await, "a");
    let misspelled_query = Query { validate_names: true, ..query("experiment = rate") };
    assert!(matches!(client.runs(&misspelled_query).await, Err(ClientError::Invalid(_))));

    for fields in [["title", "hyperparameters.lr"], ["title", "hyperparameters."]] {
        let (rows, _) = client
            .run_field_values(&query("title in (a, b)"), &fields.map(String::from))
            .await
            .expect("cells");
        let cells = Vec::from_iter(
            rows.iter().map(|it| json!([it["title"], it["hyperparameters.lr"], it.len()])),
        );
        // The last number is how many cells the row has.
        assert_eq!(json!(cells), json!([["a", "1e-3", 5], ["b", "0.0010", 5]]));
    }
    for (limit, has_hyperparameter) in [(None, true), (Some(9), false)] {
        let fields =
            client.run_field_names(&Query { limit, ..query("title = job") }).await.expect("names");
        assert!(fields.contains(&"algorithm".to_owned()), "{fields:?}");
        assert_eq!(fields.contains(&"hyperparameters.lr".to_owned()), has_hyperparameter);
    }

    client
        .edit_experiment(ExperimentEdit { is_discarded: Some(true), ..edit.clone() })
        .await
        .expect("discarded");
    assert_eq!(list_names(&client, "discarded = null").await, "c");
    assert_eq!(list_names(&client, "discarded != null").await, "[a] [b] [d] [job]");

    client
        .edit_experiment(ExperimentEdit { is_discarded: Some(false), ..edit })
        .await
        .expect("restored");
    assert_eq!(list_names(&client, "discarded = true").await, "[b] [d]");
    assert!(matches!(
        client.delete("experiment", &experiment_id).await,
        Err(ClientError::Conflict(_))
    ));
    group.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archived_command_retains_its_source_for_reruns() {
    let mut group = CoordinatorGroup::start_with(1, |config| {
        config.coordinator.archive_after = TimeSpan::millis(1)
    })
    .await;
    let client = group.client().await;
    let store = group.dir.path().join("store");

    let source = Some(SourceId { week: 1, digest: "0".repeat(64) });
    let command = CommandSpec { source, ..CommandSpec::new(name("old"), vec!["true".into()]) };
    client.submit(&command).await.expect("accepted");
    client.stop::<CommandSpec>(KIND_COMMAND, "old").await.expect("stopped");
    wait_until("a segment", || store.join("records").exists()).await;
    group.stop_all().await;

    // Uploaded source code is grouped by week, and the garbage collector deletes weeks in order.
    // Once week 2 is gone, it has therefore decided about week 1.
    let [needed_file, unused_file] =
        [1, 2].map(|week| store.join(format!("source/{week}/content/a")));
    for file in [&needed_file, &unused_file] {
        std::fs::create_dir_all(file.parent().expect("one")).expect("created");
        std::fs::write(file, "").expect("written");
    }

    group.restart(1).await;
    wait_until("the garbage collection", || !unused_file.exists()).await;
    assert!(needed_file.exists());
    group.stop_all().await;
}
