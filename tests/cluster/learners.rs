//! Tests the built-in learners (linear models, k-means and so on) end to end, from data to a
//! prediction. Their unit tests cover model quality.

use std::path::{Path, PathBuf};

use crate::common::{
    RunningProcess, build_cli_command, cluster_up_with_slots, invoke_cli, new_scratch_dir,
    send_http_request, spawn_cli, submit, weights_digest,
};
use chaos::Random;
use nix::sys::signal::{Signal, kill};

/// Each case holds the algorithm, the training file, the hyperparameters, the request file, and an
/// expected part of the response.
const CASES: [[&str; 5]; 9] = [
    [
        "linear-learner",
        "rows.csv",
        "predictor_type = 'binary_classifier'\nepochs = 3",
        "row.csv",
        "\"predicted_label\":\"yes\"",
    ],
    [
        "factorization-machines",
        "rows.csv",
        "predictor_type = 'binary_classifier'\nnum_factors = 4\nepochs = 3",
        "row.csv",
        "predicted_label",
    ],
    ["kmeans", "rows.csv", "k = 4\nmini_batch_size = 100", "row.csv", "closest_cluster"],
    ["pca", "rows.csv", "num_components = 2\nmini_batch_size = 100", "row.csv", "projection"],
    [
        "knn",
        "rows.csv",
        "k = 3\npredictor_type = 'classifier'\nsample_size = 300",
        "row.csv",
        "\"predicted_label\":\"yes\"",
    ],
    ["randomcutforest", "rows.csv", "num_samples_per_tree = 32", "row.csv", "scores"],
    ["blazingtext", "text.txt", "mode = 'supervised'\nvector_dim = 8", "words.json", "__label__"],
    [
        "blazingtext",
        "text.txt",
        "mode = 'skipgram'\nsubwords = true\nvector_dim = 8\nepochs = 2",
        "words.json",
        "vector",
    ],
    [
        "forecasting-deepar",
        "series.json",
        "time_freq = 'D'\ncontext_length = 5\nprediction_length = 3\nepochs = 1\nnum_cells = 8\nmini_batch_size = 16",
        "past.json",
        "quantiles",
    ],
];

fn write_data(folder: &Path) {
    let mut rng = Random::new(1);
    let mut rows = "label,x,y,shop\n".to_owned();
    let mut text = String::new();
    let mut series = String::new();
    for _ in 0..600 {
        let x = rng.fraction();
        let y = rng.fraction();
        let shop = rng.below(3);
        let label = if x + y > 1.0 { "yes" } else { "no" };
        rows += &format!("{label},{x:.3},{y:.3},s{shop}\n");
        text += &format!("__label__{label} shop{shop} says {label} to item{:.0}\n", 20.0 * x);
    }

    for _ in 0..5 {
        let target: Vec<u64> = (0..60).map(|day| day % 7 + rng.below(3)).collect();
        series += &format!("{{\"start\": \"2020-01-01\", \"target\": {target:?}}}\n");
    }

    let forecast_request =
        format!("{{\"instances\": [{}]}}", series.lines().next().expect("a series"));
    for (name, content) in [
        ("rows.csv", &*rows),
        ("row.csv", "x,y,shop\n0.95,0.95,s1\n"),
        ("text.txt", &text),
        ("words.json", r#"{"instances": ["says"]}"#),
        ("series.json", &series),
        ("past.json", &forecast_request),
    ] {
        std::fs::write(folder.join(name), content).expect("written");
    }
}

fn write_job(folder: &Path, [algorithm, data, hyperparameters, ..]: [&str; 5]) -> PathBuf {
    let text = format!(
        "name = 'job'\nalgorithm = '{algorithm}'\nchannels.train.uri = '{data}'\n[hyperparameters]\n{hyperparameters}"
    );
    std::fs::write(folder.join("job.toml"), text).expect("written");
    folder.join("job.toml")
}

#[test]
fn every_learner_is_bit_identical_across_world_sizes_and_serves_predictions() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up_with_slots(dir, 3, &[]);
    write_data(folder);

    for (index, case @ [algorithm, .., request, expected]) in CASES.into_iter().enumerate() {
        let job = write_job(folder, case);
        let [full_name, resumed_name] = ["whole", "cut"].map(|it| format!("{it}-{index}"));
        let single_rank_run =
            submit(&job, dir, &[&format!("name={full_name}")]).finish().expect_code(0);

        let overrides = [&format!("name={resumed_name}"), "resources.ranks=2", "stop.max_steps=1"];
        let first_step_run = submit(&job, dir, &overrides).finish().expect_code(0);
        // A learner that finishes in one step has nothing to resume.
        if first_step_run.last_json()["steps"] == single_rank_run.last_json()["steps"] {
            assert_eq!(
                weights_digest(&first_step_run),
                weights_digest(&single_rank_run),
                "{algorithm}"
            );
        } else {
            let resume_overrides =
                ["--set", "resources.ranks=3", "--set", "stop.max_steps=1000000"];
            let resumed_run = spawn_cli(
                dir,
                &[&["resume", &resumed_name, "--follow"], &resume_overrides[..]].concat(),
            );
            let resumed_run = resumed_run.finish().expect_code(0);
            assert_eq!(
                weights_digest(&resumed_run),
                weights_digest(&single_rank_run),
                "{algorithm}"
            );
        }

        // Serve the last model from an endpoint. The others predict locally.
        if index + 1 == CASES.len() {
            invoke_cli(dir, &["deploy", &full_name]).expect_code(0);
        }
        let request = folder.join(request);
        let response = invoke_cli(
            dir,
            &["predict", &full_name, "--json", "-i", request.to_str().expect("UTF-8")],
        );
        let response = response.expect_code(0).stdout;
        assert!(response.contains(expected), "{algorithm}: {response}");
    }
}

#[test]
fn a_served_learner_shows_its_layout_and_counts_unknown_categories() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up_with_slots(dir, 1, &[]);
    write_data(folder);
    submit(&write_job(folder, CASES[0]), dir, &[]).finish().expect_code(0);

    let mut server = RunningProcess::start(&mut build_cli_command(
        dir,
        &["serve", "job", "--listen", "127.0.0.1:0", "--json"],
    ));
    let event = server.wait_for("serving", |event| event["event"] == "serving");
    let address = event["address"].as_str().expect("an address");

    let layout = send_http_request(address, "GET /layout", "", b"").1;
    let layout: serde_json::Value = serde_json::from_str(&layout).expect("JSON");
    // `needed` lists the indices of the columns that a prediction requires.
    assert_eq!(layout["needed"], serde_json::json!([1, 2, 3]), "{layout}");
    assert_eq!(layout["layout"]["columns"][3]["categories"], serde_json::json!(["s0", "s1", "s2"]));
    assert_eq!(layout["answers"]["classes"], serde_json::json!(["no", "yes"]));

    let request = folder.join("row.csv");
    std::fs::write(&request, "Shops\nSHOP;x;y\ns7;0,5;1\ns1;1;1\ns8;1;1\n").expect("written");
    let args = ["predict", &format!("http://{address}"), "-i", request.to_str().expect("UTF-8")];
    let stderr = invoke_cli(dir, &args).expect_code(0).stderr;
    assert!(
        stderr.contains("(`Shops`) is skipped") && stderr.contains("know: `shop` (2)"),
        "{stderr}"
    );

    let metrics = send_http_request(address, "GET /metrics", "", b"").1;
    assert!(
        metrics.contains("cohort_serve_unknown_categories_total{column=\"shop\"} 2"),
        "{metrics}"
    );
    server.stop();
}

#[test]
fn a_learner_is_bit_identical_after_a_rank_is_killed() {
    let folder = &*new_scratch_dir();
    write_data(folder);
    let job = write_job(folder, CASES[1]);
    let overrides = ["hyperparameters.epochs=40", "hyperparameters.mini_batch_size=50"];
    let expected = crate::common::train_reference_digest(&job, folder, &overrides);

    // Frequent checkpoints slow the job down enough to kill a rank mid-run.
    let overrides = [&overrides[..], &["resources.ranks=2", "checkpoint.every_steps=2"]].concat();
    let mut process = RunningProcess::start(&mut crate::common::submit_local(
        &job,
        &folder.join("killed"),
        &overrides,
    ));
    process.wait_for_checkpoint(2);
    kill(process.ranks()[1].1, Signal::SIGKILL).expect("killed");

    let output = process.finish().expect_code(0);
    assert_eq!((weights_digest(&output), &output.last_json()["restarts"]), (expected, &1.into()));
}

#[test]
fn bad_data_of_any_size_gives_the_same_error_and_leaves_the_job_name_free() {
    let folder = &*new_scratch_dir();
    write_data(folder);
    let job = write_job(folder, CASES[0]);
    let run_local =
        || crate::common::run(&mut crate::common::submit_local(&job, &folder.join("c"), &[]));

    // The small file is validated before the job starts, and the large one by the job's rank.
    let [small_result, large_result] = [100, 100_000].map(|rows| {
        let text = format!("label,x\n{}", "yes,0.25\n".repeat(rows));
        std::fs::write(folder.join("rows.csv"), text).expect("written");
        let rejection = run_local();
        (rejection.code, rejection.last_json())
    });
    assert!(small_result.1.to_string().contains("expects 2 classes"), "{small_result:?}");
    assert_eq!(small_result, large_result);

    write_data(folder);
    run_local().expect_code(0);
}
