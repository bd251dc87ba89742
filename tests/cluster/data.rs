//! Tests the data report that the commands print before a job starts training.

use std::path::Path;

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    CommandOutput, cluster_binary, cluster_up, invoke_cli, invoke_cli_json, new_scratch_dir, run,
    submit, submit_local,
};
use serde_json::{Value, json};

/// Writes a job and its dataset: 2x2 images in two classes, an unusable row and a README.
fn write_digits_job(folder: &Path) -> std::path::PathBuf {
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

/// Asserts that the report fully describes the digits dataset.
fn assert_complete_report(report: &Value) {
    let skipped_inputs = json!([
        { "reason": "not a table", "count": 1, "names": ["README.md"] },
        {
            "reason": "cannot be used",
            "count": 1,
            "names": ["b.csv line 2: column 3: `` is not a number"],
        },
    ]);
    let classes = json!([{ "label": "0", "samples": 60 }, { "label": "1", "samples": 60 }]);

    assert_eq!(report["left_out"], skipped_inputs, "{report}");
    assert_eq!((&report["samples"], &report["files"]), (&json!(120), &json!(2)), "{report}");
    assert_eq!((&report["class_samples"], &report["shape"]), (&classes, &json!("2x2x1")));
    assert!(
        report["warnings"][0].as_str().is_some_and(|warning| warning.ends_with(": p3")),
        "{report}"
    );
}

/// Returns the data report from the last status event of a followed job.
fn last_data_report(output: &CommandOutput) -> Value {
    let events = output.stdout.lines().map(|line| serde_json::from_str(line).expect("JSON"));
    let mut statuses = events.filter(|event: &Value| event["event"] == "status");
    statuses.next_back().expect("a status")["data"][0].clone()
}

#[test]
fn every_way_to_start_a_job_reports_on_its_data() {
    let folder = &*new_scratch_dir();
    let job = write_digits_job(folder);
    let check_data = |args: &[&str]| {
        let mut command = cluster_binary();
        command.args(["data", "check"]).args(args).current_dir(folder);
        run(&mut command).expect_code(0)
    };

    assert_complete_report(&check_data(&["--json", "digits"]).last_json());
    assert_complete_report(&check_data(&["--json", "job.toml"]).last_json());
    let text = check_data(&["digits"]).stdout;
    let expected_summary =
        "train: 120 images of 2x2x1 in 2 classes, from 2 files\n  classes: 0 (60), 1 (60)\n";
    assert!(text.starts_with(expected_summary) && text.contains("): README.md\n"), "{text}");

    let text = check_data(&["--rows", "digits"]).stdout;
    assert!(text.starts_with("train: 121 rows of 4 features"), "{text}");
    std::fs::write(folder.join("people.csv"), "age,town\n30,Bern\n40,Rom\n").expect("written");
    assert!(check_data(&["people.csv"]).stdout.starts_with("train: 2 rows of 3 features"));

    let local_run = run(&mut submit_local(&job, &folder.join("run"), &[])).expect_code(0);
    assert_complete_report(&last_data_report(&local_run));

    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    assert_complete_report(&last_data_report(
        &submit(&job, &dir, &["name=followed"]).finish().expect_code(0),
    ));
    let detached_submit =
        invoke_cli_json(&dir, &["submit", job.to_str().expect("UTF-8")]).expect_code(0);
    assert_complete_report(&detached_submit.last_json()["data"][0]);
    let job_details = invoke_cli(&dir, &["job", "followed"]).expect_code(0).stdout;
    assert!(job_details.contains(expected_summary), "{job_details}");
}

#[test]
fn s3_uris_resolve_to_cluster_buckets_or_the_external_server() {
    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("far");
    moto::put(&server.address, "/far/rows.csv", b"age,town\n30,Bern\n40,Rom\n50,Rom\n");

    let folder = &*new_scratch_dir();
    let settings = format!(
        "[store.s3]\nendpoint = \"http://{}\"\naccess_key_id = \"a\"\nsecret_access_key = \"b\"\n",
        server.address
    );
    let (_cluster, dir) = crate::common::cluster_up_with_config(folder, &settings, 1);
    let bucket = dir.join("store/buckets/mine");
    std::fs::create_dir_all(&bucket).expect("created");
    std::fs::write(bucket.join("rows.csv"), "age,town\n30,Bern\n40,Rom\n").expect("written");

    for (uri, rows) in [("s3://mine/rows.csv", 2), ("s3://far/rows.csv", 3)] {
        let report = invoke_cli(&dir, &["data", "check", uri]).expect_code(0).stdout;
        assert!(report.starts_with(&format!("train: {rows} rows")), "{report}");
        let script = format!("test $(wc -l < $CLUSTER_DATA_ROWS) = {}", rows + 1);
        invoke_cli(&dir, &["run", "--data", &format!("rows={uri}"), "--", "sh", "-c", &script])
            .expect_code(0);
    }

    let not_found_error =
        invoke_cli(&dir, &["data", "check", "s3://mine/none"]).expect_code(2).stderr;
    assert!(not_found_error.contains("buckets/mine/none` does not exist"), "{not_found_error}");
}

#[test]
fn too_many_skipped_samples_fail_the_job_unless_allowed() {
    let folder = &*new_scratch_dir();
    let job = write_digits_job(folder);
    std::fs::write(folder.join("digits/c.csv"), "1,2,x,3,4\n".repeat(9)).expect("written");

    let dir = folder.join("run");
    let rejection = run(&mut submit_local(&job, &dir, &[])).expect_code(2);
    let expected = "10 of 130 samples cannot be used, first error: b.csv line 2";
    assert!(rejection.stderr.contains(expected) && !dir.exists(), "{rejection:?}");
    run(&mut submit_local(&job, &dir, &["allow_skipped=true"])).expect_code(0);
}
