//! The points that programs log: none that was acknowledged is lost, and their curves are right.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use api::Secret;
use api::config::ClusterConfig;
use api::protocol::query::Query;
use api::tracking::{KIND_RUN, Log, LoggedPoint, Measured, Number};
use client::{ClientError, ClusterClient};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::common::{self, ask, ask_json, eventually, files_below, roles, scratch, up};

fn connect(
    addresses: &[api::Address],
    tls: &api::config::TlsSection,
    token: &Path,
) -> ClusterClient {
    let token = Secret::new(fs::read_to_string(token).expect("a token").trim());
    ClusterClient::new(addresses, tls, &token).expect("a client")
}

fn point(metric: &str, step: i64, time_ms: i64, value: f64) -> LoggedPoint {
    LoggedPoint {
        metric: metric.into(),
        measured: Measured { step, time_ms, value: Number(value) },
    }
}

async fn create(client: &ClusterClient, title: &str) -> String {
    let log = Log { creates: true, title: Some(title.into()), ..Log::default() };
    client.log(log).await.expect("created").id
}

/// The number of objects in a folder, and in the folders in it. A writer that is killed leaves `NAME#1`, which is none.
fn files(folder: &Path) -> usize {
    let is_object =
        |path: &&PathBuf| !path.file_name().expect("a name").to_string_lossy().contains('#');
    files_below(folder).iter().filter(is_object).count()
}

#[test]
fn every_acknowledged_point_survives_kills_of_the_coordinators() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = common::free_ports(3);
    let config =
        |node| roles::write_config(folder, &format!("c{node}"), node, ("127.0.0.1", &ports), "");
    let configs = [1, 2, 3].map(config);
    let mut coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    let runtime = Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let config = ClusterConfig::load(&configs[0]).expect("settings");
    let client = connect(&config.coordinator.addresses(), &config.tls, &folder.join("tls/token"));
    let leader = || eventually("a leader", || runtime.block_on(client.status()).ok()?.leader);
    leader();
    let runs = ["a", "b", "deleted"].map(|title| runtime.block_on(create(&client, title)));

    let (acknowledged, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let log = |run: &str, metric: &str| {
        let mut points = Vec::new();
        for step in (0..).take_while(|_| !is_over.load(Relaxed)) {
            let point = point(metric, step, 1, step as f64 / 3.0);
            if runtime.block_on(client.log_points(run, vec![point.clone()])).is_ok() {
                points.push(point.measured);
                acknowledged.fetch_add(1, Relaxed);
            }
        }
        points
    };
    let logged: Vec<_> = std::thread::scope(|scope| {
        let curves = runs.iter().flat_map(|run| ["x", "y"].map(|metric| (run, metric)));
        let loggers =
            curves.map(|(run, metric)| (run, metric, scope.spawn(move || log(run, metric))));
        let loggers: Vec<_> = loggers.collect();
        let more = || {
            let enough = acknowledged.load(Relaxed) + 200;
            eventually("more points", || (acknowledged.load(Relaxed) >= enough).then_some(()));
        };
        more();
        coordinators[leader().0 as usize - 1].kill();
        more();
        is_over.store(true, Relaxed);
        loggers
            .into_iter()
            .map(|(run, metric, it)| (run, metric, it.join().expect("logs")))
            .collect()
    });
    runtime.block_on(client.delete(KIND_RUN, &runs[2])).expect("deleted");
    // A new leader does not repeat this. It must not bring the run's points back from the journal.
    let of_deleted = || files(&folder.join("store/jobs").join(&runs[2]));
    eventually("the deleted run's objects are gone", || (of_deleted() == 0).then_some(()));
    coordinators.iter_mut().for_each(common::Running::kill);
    let _coordinators = configs.each_ref().map(|config| roles::start_coordinator(config));
    leader();

    runtime.block_on(async {
        let listed = client.runs(&Query::default()).await.expect("a list").0;
        for (run, metric, points) in logged.iter().filter(|(run, ..)| **run != runs[2]) {
            let mut found = client.logged_points(run, metric).await.expect("points");
            let latest = &listed.iter().find(|it| it.id == **run).expect("listed").tracking.metrics;
            assert_eq!(latest.get(*metric), found.last());
            // A call that has failed may have stored its point.
            found.retain(|point| points.contains(point));
            assert_eq!(&found, points);
        }
        let refused = client.log_points(&runs[2], vec![point("x", 0, 1, 0.0)]).await;
        assert!(matches!(refused, Err(ClientError::NotFound(_))), "{refused:?}");
    });
    let left = || files(&folder.join("store/journal")) + of_deleted();
    eventually("the journal and the deleted run leave no objects", || (left() == 0).then_some(()));
    let (run, metric, points) = &logged[0];
    assert!(
        runtime.block_on(client.logged_points(run, metric)).expect("points").len() >= points.len()
    );
}

#[test]
fn a_killed_cluster_shows_logged_curves_beside_captured_ones() {
    let at = &*scratch();
    let mut cluster = up(at, &[]);
    let program = r#"echo '{"step": 7, "loss": 0.5}' > $CLUSTER_METRICS_FILE"#;
    ask(at, &["run", "--name", "fit", "--", "sh", "-c", program]).expect_code(0);
    let access: Value =
        serde_json::from_slice(&fs::read(at.join("client.json")).expect("read")).expect("JSON");
    let addresses: Vec<_> =
        serde_json::from_value(access["coordinators"].clone()).expect("addresses");
    let tls = serde_json::from_value(access["tls"].clone()).expect("settings");
    Runtime::new().expect("a runtime").block_on(async {
        let client = connect(&addresses, &tls, &at.join("token"));
        let run = create(&client, "My run").await;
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
        let latest =
            BTreeMap::from([0, 3].map(|it| (points[it].metric.clone(), points[it].measured)));
        assert_eq!(client.run(&run).await.expect("a run").tracking.metrics, latest);
        let stepless = client.logged_points(&run, "stepless").await.expect("points");
        assert_eq!(stepless, [points[4].measured, points[3].measured]);
        client.log_points("fit", vec![point("loss", 1, 1, 0.25)]).await.expect("logged");

        client
            .log(Log { run: run.clone(), is_discarded: Some(true), ..Log::default() })
            .await
            .expect("hidden");
        let refused = client.log_points(&run, vec![point("late", 0, 1, 0.0)]).await;
        assert!(matches!(refused, Err(ClientError::Conflict(_))), "{refused:?}");
        client
            .log(Log { run, is_discarded: Some(false), ..Log::default() })
            .await
            .expect("restored");
    });
    cluster.kill();

    let curves = |name: &str, metric: &str| {
        let run = ask_json(at, &["metrics", name, "-m", metric, "--points", "all"])
            .expect_code(0)
            .last_json();
        assert_eq!(run["gaps"], json!([]));
        let curves = run["curves"].as_array().into_iter().flatten();
        Value::from_iter(curves.map(|it| json!([it["variant"], it["steps"], it["values"]])))
    };
    assert_eq!(
        curves("My run", "*"),
        json!([["", [-3, 2, 2], ["NaN", 0.1, "-inf"]], ["", null, [2.0, 1.0]]])
    );
    assert_eq!(curves("fit", "loss"), json!([["", [7], [0.5]], ["logged", [1], [0.25]]]));
}
