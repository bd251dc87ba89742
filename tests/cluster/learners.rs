//! The built-in learners, from their data to an answer. Their own tests measure what they learn.

use std::path::{Path, PathBuf};

use crate::common::{
    Running, ask, command, http, scratch, start, submit, up_with_slots, weights_digest,
};
use chaos::Random;
use nix::sys::signal::{Signal, kill};

/// The algorithm, its data, its hyperparameters, a request and a part of the answer.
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
    let mut random = Random::new(1);
    let (mut rows, mut text, mut series) =
        ("label,x,y,shop\n".to_owned(), String::new(), String::new());
    for _ in 0..600 {
        let (x, y, shop) = (random.fraction(), random.fraction(), random.below(3));
        let label = if x + y > 1.0 { "yes" } else { "no" };
        rows += &format!("{label},{x:.3},{y:.3},s{shop}\n");
        text += &format!("__label__{label} shop{shop} says {label} to item{:.0}\n", 20.0 * x);
    }
    for _ in 0..5 {
        let target: Vec<u64> = (0..60).map(|day| day % 7 + random.below(3)).collect();
        series += &format!("{{\"start\": \"2020-01-01\", \"target\": {target:?}}}\n");
    }
    let past = format!("{{\"instances\": [{}]}}", series.lines().next().expect("a series"));
    for (name, content) in [
        ("rows.csv", &*rows),
        ("row.csv", "x,y,shop\n0.95,0.95,s1\n"),
        ("text.txt", &text),
        ("words.json", r#"{"instances": ["says"]}"#),
        ("series.json", &series),
        ("past.json", &past),
    ] {
        std::fs::write(folder.join(name), content).expect("written");
    }
}

fn job(folder: &Path, [algorithm, data, hyperparameters, ..]: [&str; 5]) -> PathBuf {
    let text = format!(
        "name = 'job'\nalgorithm = '{algorithm}'\nchannels.train.uri = '{data}'\n[hyperparameters]\n{hyperparameters}"
    );
    std::fs::write(folder.join("job.toml"), text).expect("written");
    folder.join("job.toml")
}

#[test]
fn every_learner_has_the_same_bits_on_any_ranks_and_answers() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = up_with_slots(dir, 3, &[]);
    write_data(folder);
    for (number, case @ [algorithm, .., request, expected]) in CASES.into_iter().enumerate() {
        let (job, [whole, cut]) =
            (job(folder, case), ["whole", "cut"].map(|it| format!("{it}-{number}")));
        let alone = submit(&job, dir, &[&format!("name={whole}")]).finish().expect_code(0);
        let sets = [&format!("name={cut}"), "resources.ranks=2", "stop.max_steps=1"];
        let first = submit(&job, dir, &sets).finish().expect_code(0);
        if first.last_json()["steps"] == alone.last_json()["steps"] {
            assert_eq!(weights_digest(&first), weights_digest(&alone), "{algorithm}");
        } else {
            let more = ["--set", "resources.ranks=3", "--set", "stop.max_steps=1000000"];
            let rest = start(dir, &[&["resume", &cut, "--follow"], &more[..]].concat());
            let rest = rest.finish().expect_code(0);
            assert_eq!(weights_digest(&rest), weights_digest(&alone), "{algorithm}");
        }
        // An endpoint answers for the last one.
        if number + 1 == CASES.len() {
            ask(dir, &["deploy", &whole]).expect_code(0);
        }
        let request = folder.join(request);
        let answer =
            ask(dir, &["predict", &whole, "--json", "-i", request.to_str().expect("UTF-8")]);
        let answer = answer.expect_code(0).stdout;
        assert!(answer.contains(expected), "{algorithm}: {answer}");
    }
}

#[test]
fn a_served_learner_shows_its_layout_and_counts_unknown_categories() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = up_with_slots(dir, 1, &[]);
    write_data(folder);
    submit(&job(folder, CASES[0]), dir, &[]).finish().expect_code(0);
    let mut serving =
        Running::start(&mut command(dir, &["serve", "job", "--listen", "127.0.0.1:0", "--json"]));
    let event = serving.wait_for("serving", |event| event["event"] == "serving");
    let address = event["address"].as_str().expect("an address");
    let layout = http(address, "GET /layout", "", b"").1;
    let layout: serde_json::Value = serde_json::from_str(&layout).expect("JSON");
    assert_eq!(layout["needed"], serde_json::json!([1, 2, 3]), "{layout}");
    assert_eq!(layout["layout"]["columns"][3]["categories"], serde_json::json!(["s0", "s1", "s2"]));
    assert_eq!(layout["answers"]["classes"], serde_json::json!(["no", "yes"]));

    let request = folder.join("row.csv");
    std::fs::write(&request, "Shops\nSHOP;x;y\ns7;0,5;1\ns1;1;1\ns8;1;1\n").expect("written");
    let words = ["predict", &format!("http://{address}"), "-i", request.to_str().expect("UTF-8")];
    let told = ask(dir, &words).expect_code(0).stderr;
    assert!(told.contains("(`Shops`) is skipped") && told.contains("know: `shop` (2)"), "{told}");
    let metrics = http(address, "GET /metrics", "", b"").1;
    assert!(
        metrics.contains("cohort_serve_unknown_categories_total{column=\"shop\"} 2"),
        "{metrics}"
    );
    serving.stop();
}

#[test]
fn a_learner_keeps_its_bits_when_a_rank_is_killed() {
    let folder = &*scratch();
    write_data(folder);
    let job = job(folder, CASES[1]);
    let sets = ["hyperparameters.epochs=40", "hyperparameters.mini_batch_size=50"];
    let expected = crate::common::undisturbed_digest(&job, folder, &sets);
    // The checkpoints make it slow enough.
    let sets = [&sets[..], &["resources.ranks=2", "checkpoint.every_steps=2"]].concat();
    let mut running =
        Running::start(&mut crate::common::submit_local(&job, &folder.join("killed"), &sets));
    running.wait_for_checkpoint(2);
    kill(running.ranks()[1].1, Signal::SIGKILL).expect("killed");
    let ended = running.finish().expect_code(0);
    assert_eq!((weights_digest(&ended), &ended.last_json()["restarts"]), (expected, &1.into()));
}

#[test]
fn a_local_job_with_bad_data_is_refused_alike_at_any_size_and_leaves_its_name_free() {
    let folder = &*scratch();
    write_data(folder);
    let job = job(folder, CASES[0]);
    let local =
        || crate::common::run(&mut crate::common::submit_local(&job, &folder.join("c"), &[]));
    // The smaller file is checked before the job, the larger one by its rank.
    let [small, large] = [100, 100_000].map(|rows| {
        let text = format!("label,x\n{}", "yes,0.25\n".repeat(rows));
        std::fs::write(folder.join("rows.csv"), text).expect("written");
        let refused = local();
        (refused.code, refused.last_json())
    });
    assert!(small.1.to_string().contains("expects 2 classes"), "{small:?}");
    assert_eq!(small, large);
    write_data(folder);
    local().expect_code(0);
}
