//! The report about a job's data appears before the training, whichever command shows it.

use std::path::Path;

use crate::common::moto::{self, Moto};
use crate::common::{Finished, ask, ask_json, cluster, run, scratch, submit, submit_local, up};
use serde_json::{Value, json};

/// Images of 2x2 pixels in two classes, a few unusable rows, and a README.
fn digits(folder: &Path) -> std::path::PathBuf {
    let data = folder.join("digits");
    std::fs::create_dir(&data).expect("made");
    let row = |i: i32| format!("{},{i},{},{},7\n", i % 2, 2 * i, 100 - i);
    let rows: String = (0..120).map(row).collect();
    std::fs::write(data.join("a.csv"), "label,p0,p1,p2,p3\n".to_owned() + &rows).expect("written");
    std::fs::write(data.join("b.csv"), "label,p0,p1,p2,p3\n1,2,,3,4\n").expect("written");
    std::fs::write(data.join("README.md"), "digits").expect("written");
    let job = folder.join("job.toml");
    let text = "name = \"digits\"\nalgorithm = \"image-classification\"\n\
                [channels]\ntrain = { uri = \"digits\" }\n[hyperparameters]\nwidth = 4\nstages = 1\n\
                [batch]\nglobal = 8\n[checkpoint]\nevery_steps = 0\n[stop]\nmax_steps = 2\n";
    std::fs::write(&job, text).expect("written");
    job
}

/// Fails unless the report is complete.
fn assert_told(report: &Value) {
    let left_out = json!([
        { "reason": "not a table", "count": 1, "names": ["README.md"] },
        {
            "reason": "cannot be used",
            "count": 1,
            "names": ["b.csv line 2: column 3: `` is not a number"],
        },
    ]);
    let classes = json!([{ "label": "0", "samples": 60 }, { "label": "1", "samples": 60 }]);
    assert_eq!(report["left_out"], left_out, "{report}");
    assert_eq!((&report["samples"], &report["files"]), (&json!(120), &json!(2)), "{report}");
    assert_eq!((&report["class_samples"], &report["shape"]), (&classes, &json!("2x2x1")));
    assert!(report["warnings"][0].as_str().is_some_and(|w| w.ends_with(": p3")), "{report}");
}

/// The report in the last status of a followed job.
fn followed(finished: &Finished) -> Value {
    let events = finished.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON"));
    let mut statuses = events.filter(|event: &Value| event["event"] == "status");
    statuses.next_back().expect("a status")["data"][0].clone()
}

#[test]
fn every_way_to_start_a_job_tells_what_is_in_its_data() {
    let folder = &*scratch();
    let job = digits(folder);
    let check = |args: &[&str]| {
        let mut check = cluster();
        check.args(["data", "check"]).args(args).current_dir(folder);
        run(&mut check).expect_code(0)
    };
    assert_told(&check(&["--json", "digits"]).last_json());
    assert_told(&check(&["--json", "job.toml"]).last_json());
    let text = check(&["digits"]).stdout;
    let first =
        "train: 120 images of 2x2x1 in 2 classes, from 2 files\n  classes: 0 (60), 1 (60)\n";
    assert!(text.starts_with(first) && text.contains("): README.md\n"), "{text}");
    let text = check(&["--rows", "digits"]).stdout;
    assert!(text.starts_with("train: 121 rows of 4 features"), "{text}");
    std::fs::write(folder.join("people.csv"), "age,town\n30,Bern\n40,Rom\n").expect("written");
    assert!(check(&["people.csv"]).stdout.starts_with("train: 2 rows of 3 features"));

    let local = run(&mut submit_local(&job, &folder.join("run"), &[])).expect_code(0);
    assert_told(&followed(&local));

    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    assert_told(&followed(&submit(&job, &dir, &["name=followed"]).finish().expect_code(0)));
    let plain = ask_json(&dir, &["submit", job.to_str().expect("UTF-8")]).expect_code(0);
    assert_told(&plain.last_json()["data"][0]);
    let shown = ask(&dir, &["job", "followed"]).expect_code(0).stdout;
    assert!(shown.contains(first), "{shown}");
}

#[test]
fn an_address_in_a_bucket_of_the_cluster_is_read_there() {
    let Some(server) = Moto::start() else { return };
    server.make_bucket("far");
    moto::put(&server.address, "/far/rows.csv", b"age,town\n30,Bern\n40,Rom\n50,Rom\n");
    let folder = &*scratch();
    let settings = format!(
        "[store.s3]\nendpoint = \"http://{}\"\naccess_key_id = \"a\"\nsecret_access_key = \"b\"\n",
        server.address
    );
    let (_up, dir) = crate::common::up_with_config(folder, &settings, 1);
    let bucket = dir.join("store/buckets/mine");
    std::fs::create_dir_all(&bucket).expect("created");
    std::fs::write(bucket.join("rows.csv"), "age,town\n30,Bern\n40,Rom\n").expect("written");
    for (uri, rows) in [("s3://mine/rows.csv", 2), ("s3://far/rows.csv", 3)] {
        let checked = ask(&dir, &["data", "check", uri]).expect_code(0).stdout;
        assert!(checked.starts_with(&format!("train: {rows} rows")), "{checked}");
        let script = format!("test $(wc -l < $CLUSTER_DATA_ROWS) = {}", rows + 1);
        ask(&dir, &["run", "--data", &format!("rows={uri}"), "--", "sh", "-c", &script])
            .expect_code(0);
    }
    let missing = ask(&dir, &["data", "check", "s3://mine/none"]).expect_code(2).stderr;
    assert!(missing.contains("buckets/mine/none` does not exist"), "{missing}");
}

#[test]
fn too_much_left_out_ends_the_job_unless_it_is_allowed() {
    let folder = &*scratch();
    let job = digits(folder);
    std::fs::write(folder.join("digits/c.csv"), "1,2,x,3,4\n".repeat(9)).expect("written");
    let dir = folder.join("run");
    let refused = run(&mut submit_local(&job, &dir, &[])).expect_code(2);
    let expected = "10 of 130 samples cannot be used, the first: b.csv line 2";
    assert!(refused.stderr.contains(expected) && !dir.exists(), "{refused:?}");
    run(&mut submit_local(&job, &dir, &["allow_skipped=true"])).expect_code(0);
}
