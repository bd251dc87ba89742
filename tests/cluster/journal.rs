//! Tests the journal: the store objects to which the leader writes metric points before it
//! acknowledges them. No acknowledged point may be lost, and the resulting curves must be correct.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::query::Query;
use api::tracking::{KIND_RUN, LoggedPoint, Measurement, Number, RunEdit};
use client::{ClientError, ClusterClient};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::common::{
    self, cluster_up, eventually, invoke_cli, invoke_cli_json, list_files_under, new_scratch_dir,
    roles,
};

fn connect(
    addresses: &[api::Address],
    tls: &api::config::TlsSection,
    token_file: &Path,
) -> ClusterClient {
    let token = Secret::new(fs::read_to_string(token_file).expect("a token").trim());
    ClusterClient::new(addresses, tls, &token).expect("a client")
}

fn point(metric: &str, step: i64, time_ms: i64, value: f64) -> LoggedPoint {
    LoggedPoint {
        metric: metric.into(),
        measurement: Measurement { step, time_ms, value: Number(value) },
    }
}

async fn create_run(client: &ClusterClient, title: &str) -> String {
    let create_request =
        RunEdit { create_run: true, title: Some(title.into()), ..RunEdit::default() };
    client.log_run(create_request).await.expect("created").id
}

/// Counts the objects under `folder`, recursively. Ignores the temporary `NAME#1` files that a
/// killed writer leaves behind.
fn count_objects(folder: &Path) -> usize {
    let is_object =
        |path: &&PathBuf| !path.file_name().expect("a name").to_string_lossy().contains('#');
    list_files_under(folder).iter().filter(is_object).count()
}

#[test]
fn every_acknowledged_point_survives_kills_of_the_coordinators() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = common::free_ports(3);
    let write_node_config =
        |node| roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
    let configs = [1, 2, 3].map(write_node_config);
    let mut coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));

    let runtime = Runtime::new().expect("a runtime");
    let _runtime_guard = runtime.enter();
    let config = ClusterConfig::load(&configs[0]).expect("settings");
    let client = connect(&config.coordinator.addresses(), &config.tls, &folder.join("tls/token"));
    let wait_for_leader =
        || eventually("a leader", || runtime.block_on(client.status()).ok()?.leader);
    wait_for_leader();
    let runs = ["a", "b", "deleted"].map(|title| runtime.block_on(create_run(&client, title)));

    let ack_count = AtomicUsize::new(0);
    let should_stop = AtomicBool::new(false);
    let log_until_stopped = |run: &str, metric: &str| {
        let mut points = Vec::new();
        for step in (0..).take_while(|_| !should_stop.load(Relaxed)) {
            let point = point(metric, step, 1, step as f64 / 3.0);
            if runtime.block_on(client.log_points(run, vec![point.clone()])).is_ok() {
                points.push(point.measurement);
                ack_count.fetch_add(1, Relaxed);
            }
        }
        points
    };

    let acknowledged_curves: Vec<_> = std::thread::scope(|scope| {
        let curves = runs.iter().flat_map(|run| ["x", "y"].map(|metric| (run, metric)));
        let loggers = curves.map(|(run, metric)| {
            (run, metric, scope.spawn(move || log_until_stopped(run, metric)))
        });
        let loggers: Vec<_> = loggers.collect();
        let wait_for_more_points = || {
            let target_count = ack_count.load(Relaxed) + 200;
            eventually("more points", || (ack_count.load(Relaxed) >= target_count).then_some(()));
        };

        wait_for_more_points();
        coordinators[wait_for_leader().0 as usize - 1].kill();
        wait_for_more_points();
        should_stop.store(true, Relaxed);

        loggers
            .into_iter()
            .map(|(run, metric, logger)| (run, metric, logger.join().expect("logs")))
            .collect()
    });

    runtime.block_on(client.delete(KIND_RUN, &runs[2])).expect("deleted");
    // The next leader must not restore the deleted run's points from the journal. Nothing would
    // delete them a second time.
    let deleted_run_objects = || count_objects(&folder.join("store/jobs").join(&runs[2]));
    eventually("the deleted run's objects are gone", || (deleted_run_objects() == 0).then_some(()));

    coordinators.iter_mut().for_each(common::RunningProcess::kill);
    let _coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    wait_for_leader();

    runtime.block_on(async {
        let run_list = client.runs(&Query::default()).await.expect("a list").0;
        for (run, metric, points) in acknowledged_curves.iter().filter(|(run, ..)| **run != runs[2])
        {
            let mut stored_points = client.logged_points(run, metric).await.expect("points");
            let latest =
                &run_list.iter().find(|it| it.id == **run).expect("listed").tracking.metrics;
            assert_eq!(latest.get(*metric), stored_points.last());
            // A failed call may still have stored its point.
            stored_points.retain(|point| points.contains(point));
            assert_eq!(&stored_points, points);
        }

        let rejection = client.log_points(&runs[2], vec![point("x", 0, 1, 0.0)]).await;
        assert!(matches!(rejection, Err(ClientError::NotFound(_))), "{rejection:?}");
    });

    let remaining_objects = || count_objects(&folder.join("store/journal")) + deleted_run_objects();
    eventually("the journal and the deleted run leave no objects", || {
        (remaining_objects() == 0).then_some(())
    });
    let (run, metric, points) = &acknowledged_curves[0];
    assert!(
        runtime.block_on(client.logged_points(run, metric)).expect("points").len() >= points.len()
    );
}

#[test]
fn a_killed_cluster_still_shows_curves_from_the_api_and_from_metrics_files() {
    let dir = &*new_scratch_dir();
    let mut cluster = cluster_up(dir, &[]);
    let script = r#"echo '{"step": 7, "loss": 0.5}' > $CLUSTER_METRICS_FILE"#;
    invoke_cli(dir, &["run", "--name", "fit", "--", "sh", "-c", script]).expect_code(0);

    let client_config: Value =
        serde_json::from_slice(&fs::read(dir.join("client.json")).expect("read")).expect("JSON");
    let addresses: Vec<_> =
        serde_json::from_value(client_config["coordinators"].clone()).expect("addresses");
    let tls = serde_json::from_value(client_config["tls"].clone()).expect("settings");

    Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&addresses, &tls, &dir.join("token"));
        let run = create_run(&client, "My run").await;
        let points = vec![
            point("odd", 2, 5, f64::NEG_INFINITY),
            point("odd", -3, 9, f64::NAN),
            point("odd", 2, 4, 0.1),
            point("stepless", 0, 2, 1.0),
            point("stepless", 0, 1, 2.0),
        ];
        for _ in 0..2 {
            client.log_points(&run, points.clone()).await.expect("logged");
        }

        // Points 0 and 3 are the latest points of their metrics.
        let latest = BTreeMap::from(
            [0, 3].map(|index| (points[index].metric.clone(), points[index].measurement)),
        );
        assert_eq!(client.run(&run).await.expect("a run").tracking.metrics, latest);
        let stepless = client.logged_points(&run, "stepless").await.expect("points");
        assert_eq!(stepless, [points[4].measurement, points[3].measurement]);
        client.log_points("fit", vec![point("loss", 1, 1, 0.25)]).await.expect("logged");

        client
            .log_run(RunEdit { run: run.clone(), is_discarded: Some(true), ..RunEdit::default() })
            .await
            .expect("hidden");
        let rejection = client.log_points(&run, vec![point("late", 0, 1, 0.0)]).await;
        assert!(matches!(rejection, Err(ClientError::Conflict(_))), "{rejection:?}");
        client
            .log_run(RunEdit { run, is_discarded: Some(false), ..RunEdit::default() })
            .await
            .expect("restored");
    });
    cluster.kill();

    let fetch_curves = |name: &str, metric: &str| {
        let run = invoke_cli_json(dir, &["metrics", name, "-m", metric, "--points", "all"])
            .expect_code(0)
            .last_json();
        assert_eq!(run["gaps"], json!([]));
        let curves = run["curves"].as_array().into_iter().flatten();
        Value::from_iter(curves.map(|it| json!([it["variant"], it["steps"], it["values"]])))
    };
    assert_eq!(
        fetch_curves("My run", "*"),
        json!([["", [-3, 2, 2], ["NaN", 0.1, "-inf"]], ["", null, [2.0, 1.0]]])
    );
    assert_eq!(fetch_curves("fit", "loss"), json!([["", [7], [0.5]], ["logged", [1], [0.25]]]));
}
