//! Tests that data stays with its project when a cluster is backed up or moves to another store,
//! and when a project name is reused. A "closed" location is one that projects may not access.
//! `coordinator/core/tests/decisions/scripts/team_{places,names}.txt` cover the details.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::moto::{self, MockS3Server};
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, cluster_up, eventually, new_scratch_dir, run,
    send_http_request,
};

const EXIT_DENIED: i32 = 6;
const FAST_ARCHIVE_SETTINGS: &str = "[coordinator]\narchive_after = \"10ms\"\n";
/// The mock S3 server accepts any signature.
const DUMMY_AUTH_HEADER: &str = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                      SignedHeaders=host, Signature=00\r\n";

/// Builds a command for the cluster in `folder/dir`, with an empty working directory.
fn cli_command(folder: &Path, dir: &str, command_line: &str) -> std::process::Command {
    fs::create_dir_all(folder.join("code")).expect("a folder");
    let args = Vec::from_iter(["--json"].into_iter().chain(command_line.split(' ')));
    let mut command = build_cli_command(&folder.join(dir), &args);
    command.current_dir(folder.join("code"));
    command
}

/// Starts a cluster, and returns its process and HTTP address.
fn start_cluster(folder: &Path, dir: &str, config: &Path) -> (RunningProcess, String) {
    let args = format!("--config {} up --port 0 --slots 1", config.display());
    let mut cluster_process = RunningProcess::start(&mut cli_command(folder, dir, &args));
    let event = cluster_process.wait_for("up", |event| event["event"] == "up");
    (
        cluster_process,
        event["http"].as_str().expect("a URL").trim_start_matches("http://").to_owned(),
    )
}

fn assert_stderr_contains(output: &CommandOutput, expected: &str) {
    assert!(output.stderr.contains(expected), "no `{expected}` in {}", output.stderr);
}

#[test]
fn projects_cannot_read_backups_or_the_data_of_a_removed_project() {
    let folder = &*new_scratch_dir();
    let cluster = cluster_up(&folder.join("c"), &[]);
    let run_cli = |args: &str| run(&mut cli_command(folder, "c", args));
    let create_trigger = |project: &str, name: &str, location: &str| {
        run_cli(&format!("--project {project} trigger create {name} --objects {location} -- true"))
    };

    let data = folder.canonicalize().expect("a folder").join("data");
    fs::create_dir_all(data.join("in")).expect("a folder");
    let data = data.display();
    run_cli("user add ada --administrator").expect_code(0);
    run_cli(&format!("project add vision --folder {data}")).expect_code(0);

    // A backup is protected even if it was taken before roles were enabled.
    run_cli(&format!("backup {data}/monday")).expect_code(0);
    run_cli("roles on --strict=false").expect_code(0);
    for location in [format!("{data}/monday/store"), data.to_string()] {
        assert_stderr_contains(
            &create_trigger("vision", "closed", &location).expect_code(EXIT_DENIED),
            "contains a backup",
        );
    }
    create_trigger("vision", "beside", &format!("{data}/in")).expect_code(0);

    run_cli(&format!("roles open {data}/monday/")).expect_code(0);
    create_trigger("vision", "opened", &data.to_string()).expect_code(0);

    fs::create_dir_all(folder.join("c/store/buckets/unclaimed")).expect("a bucket");
    create_trigger("default", "open", "s3://unclaimed/in/").expect_code(0);
    run_cli("roles on --strict").expect_code(0);
    assert_eq!(run_cli("roles on").expect_code(0).last_json()["strict"], true);
    create_trigger("default", "strict", "s3://unclaimed/in/").expect_code(EXIT_DENIED);
    run_cli("project set default --bucket unclaimed").expect_code(0);
    create_trigger("default", "strict", "s3://unclaimed/in/").expect_code(0);

    run_cli("project add speech").expect_code(0);
    let projects = folder.join("c/store/buckets/cohort/projects");
    let uploads_dir = folder.join("c/store/source/9999999/sent");
    for location in
        [projects.join("speech"), uploads_dir.join("speech"), uploads_dir.join("vision")]
    {
        fs::create_dir_all(&location).expect("a folder");
        fs::write(location.join("rows.csv"), "1").expect("written");
    }

    run_cli("project remove speech").expect_code(0);
    run_cli("project add speech").expect_code(0);
    let remaining_entries = Vec::from_iter(fs::read_dir(&projects).expect("a folder").flatten());
    let [renamed_dir] = &remaining_entries[..] else { panic!("{remaining_entries:?}") };
    let name = renamed_dir.file_name().display().to_string();
    assert!(
        name.starts_with("speech.removed-") && renamed_dir.path().join("rows.csv").exists(),
        "{name}"
    );
    assert!(
        !uploads_dir.join("speech/rows.csv").exists()
            && uploads_dir.join("vision/rows.csv").exists()
    );

    for project in ["speech", "default"] {
        create_trigger(project, "aside", &format!("s3://cohort/projects/{name}/"))
            .expect_code(EXIT_DENIED);
    }
    cluster.stop();
}

fn wait_for_file(folder: &Path, predicate: impl Fn(&Path) -> bool) {
    eventually("a file", || {
        let children = Vec::from_iter(fs::read_dir(folder).ok()?.flatten().map(|it| it.path()));
        let grandchildren =
            children.iter().flat_map(fs::read_dir).flatten().flatten().map(|it| it.path());
        grandchildren.chain(children.clone()).find(|path| predicate(path))
    });
}

#[test]
fn uris_follow_a_manually_moved_store_but_not_a_misconfigured_one() {
    let folder = &*new_scratch_dir();
    let run_cli = |dir: &str, args: &str| run(&mut cli_command(folder, dir, args));
    let store_uri = |dir: &str| format!("file://{}", folder.join(dir).join("store").display());
    let rows_uri =
        |dir: &str| format!("{}/buckets/cohort/projects/vision/rows.csv", store_uri(dir));
    let recorded_rows_uri = |dir: &str, job: &str| {
        let output = eventually("the job", || {
            Some(run_cli(dir, &format!("job {job}"))).filter(|it| it.code == 0)
        });
        output.last_json()["spec"]["environment"]["ROWS"].clone()
    };
    let run_reader_job = |job: &str| {
        let args =
            format!("--project vision run --name {job} --env ROWS={} -- true", rows_uri("first"));
        run_cli("first", &args).expect_code(0);
    };

    let config = folder.join("cluster.toml");
    fs::write(&config, FAST_ARCHIVE_SETTINGS).expect("written");
    let (cluster, _) = start_cluster(folder, "first", &config);
    run_cli("first", "project add vision").expect_code(0);
    run_reader_job("archived");
    wait_for_file(&folder.join("first/store/records"), |path| {
        path.extension().is_some_and(|extension| extension == "zst")
    });
    wait_for_file(&folder.join("first/store/clusters"), |_| true);
    cluster.stop();

    let cluster = cluster_up(&folder.join("first"), &[]);
    run_reader_job("live");
    cluster.stop();

    fs::write(&config, format!("[store]\nuri = '{}'\n", store_uri("mistake"))).expect("written");
    let (cluster, _) = start_cluster(folder, "first", &config);
    assert_eq!(recorded_rows_uri("first", "live"), rows_uri("first"));
    assert_eq!(run_cli("first", "roles show").last_json()["closed"], json!([store_uri("first")]));
    let doctor_report = run_cli("first", "doctor").expect_code(5).last_json().to_string();
    assert!(
        doctor_report.contains(&format!("files are in `{}`", store_uri("first"))),
        "{doctor_report}"
    );
    cluster.stop();

    // Move the store once with roles off, and once with roles on.
    for (previous_dir, dir) in [("first", "second"), ("second", "third")] {
        fs::rename(folder.join(previous_dir), folder.join(dir)).expect("moved");
        let cluster = cluster_up(&folder.join(dir), &["--config", "/dev/null"]);
        assert_eq!(
            [recorded_rows_uri(dir, "live"), recorded_rows_uri(dir, "archived")],
            [rows_uri(dir), rows_uri(dir)]
        );
        for args in ["user add ada --administrator", "roles on --strict=false"]
            .iter()
            .filter(|_| dir == "second")
        {
            run_cli(dir, args).expect_code(0);
        }

        run_cli(dir, "--project vision rerun archived").expect_code(0);
        let args = format!("--project vision run --env ROWS={} -- true", rows_uri(previous_dir));
        assert_stderr_contains(&run_cli(dir, &args).expect_code(EXIT_DENIED), "previous store");
        cluster.stop();
        assert!(!folder.join(previous_dir).exists());
    }
}

#[test]
fn a_restore_rewrites_previous_store_uris_in_jobs_and_pending_requests() {
    let folder = &*new_scratch_dir();
    let run_cli = |dir: &str, args: &str| run(&mut cli_command(folder, dir, args)).expect_code(0);
    let result_uri =
        |dir: &str| format!("file://{}/store/buckets/cohort/result", folder.join(dir).display());
    let request_path = |dir: &str| folder.join(dir).join("store/queues/cluster/endpoint-1/open/id");

    let cluster = cluster_up(&folder.join("second"), &[]);
    run_cli("second", &format!("run --name reads --env OUT={} -- true", result_uri("first")));
    cluster.stop();

    fs::create_dir_all(request_path("second").parent().expect("a folder")).expect("a folder");
    let request = json!({ "output": result_uri("second"), "failure": result_uri("first") });
    fs::write(request_path("second"), request.to_string()).expect("written");
    let backup = folder.join("backup").display().to_string();
    assert_eq!(run_cli("second", &format!("backup {backup}")).last_json()["closed"], true);

    run_cli(
        "third",
        &format!("restore {backup} --former-store file://{}/first/store", folder.display()),
    );
    let restored_request: Value =
        serde_json::from_slice(&fs::read(request_path("third")).expect("read")).expect("JSON");
    assert_eq!(
        restored_request,
        json!({ "output": result_uri("third"), "failure": result_uri("third") })
    );

    fs::remove_file(request_path("third")).expect("removed");
    let cluster = cluster_up(&folder.join("third"), &[]);
    assert_eq!(
        run_cli("third", "job reads").last_json()["spec"]["environment"]["OUT"],
        result_uri("third")
    );

    // The restore must not write a roles record: an older coordinator would read it as "roles on".
    run(&mut cli_command(folder, "third", "get roles cluster")).expect_code(3);
    cluster.stop();
}

#[test]
fn a_cluster_that_moves_from_a_folder_through_two_buckets_uses_only_the_last() {
    let Some(server) = MockS3Server::start() else { return };
    let folder = &*new_scratch_dir();
    let run_cli = |dir: &str, args: &str| run(&mut cli_command(folder, dir, args)).expect_code(0);
    let list_keys = |bucket: &str| {
        let (_, list) = send_http_request(
            &server.address,
            &format!("GET /{bucket}?list-type=2"),
            DUMMY_AUTH_HEADER,
            b"",
        );
        Vec::from_iter(
            list.split("<Key>").skip(1).filter_map(|it| Some(it.split_once('<')?.0.to_owned())),
        )
    };
    let write_features = |dir: &str, address: &str, id: u32| {
        let token = fs::read_to_string(folder.join(dir).join("token")).expect("a token");
        let headers = &format!(
            "content-type: application/json\r\nauthorization: Bearer {}\r\n",
            token.trim()
        );
        let body = format!(r#"{{"put":[{{"id":"{id}","at":1}}]}}"#);
        let write = || {
            send_http_request(address, "PUT /features/people/records", headers, body.as_bytes()).0
        };
        eventually("a write", || (write() == 200).then_some(()));
        assert_eq!(
            send_http_request(address, "POST /features/people/flush", headers, b"{}").0,
            200
        );
    };

    fs::write(folder.join("key"), "11".repeat(32)).expect("written");
    let shared_settings = format!(
        "{FAST_ARCHIVE_SETTINGS}[store.encryption]\nkey_file = '{}/key'\n",
        folder.display()
    );
    let config = folder.join("cluster.toml");
    fs::write(&config, &shared_settings).expect("written");

    let (mut cluster, address) = start_cluster(folder, "first", &config);
    run_cli(
        "first",
        "features create people --id id --time at --feature id:string --feature at:float",
    );
    write_features("first", &address, 0);
    run_cli("first", "run --name ended --env OUT=s3://cohort/results -- true");
    wait_for_file(&folder.join("first/store/records"), |path| {
        path.extension().is_some_and(|extension| extension == "zst")
    });

    ["one", "two"].iter().for_each(|bucket| server.create_bucket(bucket));
    // (The previous cluster's folder, the keys in bucket `one` before the latest restore.)
    let mut previous = ("first", Vec::new());
    for (number, bucket) in [(1, "one"), (2, "two")] {
        let backup = folder.join(format!("backup-{number}")).display().to_string();
        run_cli(previous.0, &format!("backup {backup}"));
        if bucket == "two" {
            let args = format!("--config {} restore {backup}", config.display());
            let error_output = run(&mut cli_command(folder, "beside", &args));
            assert!(error_output.code != 0 && !folder.join("beside").exists());
            assert_stderr_contains(&error_output, "may still run");
        }

        cluster.stop();
        previous.1 = list_keys("one");
        let store_settings =
            fs::read_to_string(moto::write_s3_config(folder, &server.address, bucket))
                .expect("read");
        fs::write(&config, store_settings + &shared_settings).expect("written");
        run_cli(bucket, &format!("--config {} restore {backup}", config.display()));
        let (restored_cluster, address) = start_cluster(folder, bucket, &config);
        cluster = restored_cluster;
        previous.0 = bucket;

        write_features(bucket, &address, number);
        let files =
            Vec::from_iter(list_keys(bucket).into_iter().filter(|it| it.ends_with(".parquet")));
        assert_eq!(files.len(), 1 + number as usize, "{files:?}");
        for key in files {
            assert!(key.starts_with("prefix/files/features/"), "{key}");
            let (_, content) = send_http_request(
                &server.address,
                &format!("GET /{bucket}/{key}"),
                DUMMY_AUTH_HEADER,
                b"",
            );
            assert!(content.starts_with("PAR1"), "{key} is still encrypted");
        }

        let archived_job = eventually("the archive", || {
            Some(run(&mut cli_command(folder, bucket, "job ended"))).filter(|it| it.code == 0)
        });
        let expected = format!("s3://{bucket}/prefix/files/results");
        assert_eq!(archived_job.last_json()["spec"]["environment"]["OUT"], expected);
    }

    assert_eq!(list_keys("one"), previous.1);
    let closed_locations = run_cli("two", "roles show").last_json()["closed"].to_string();
    assert!(
        closed_locations.contains("s3://one/prefix") && closed_locations.contains("backup-2"),
        "{closed_locations}"
    );
    cluster.stop();
}
