//! Tests the web console in a browser, and its handling of cross-site requests.

mod notices;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use crate::common::{
    self, RunningProcess, cluster_up, fetch_job_status, invoke_cli_json, new_scratch_dir,
    repo_path, run, write_small_job,
};
use crate::sagemaker::find_python;

#[test]
fn a_browser_goes_from_a_job_to_a_prediction() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let job = write_small_job(folder, "");
    let cluster = cluster_up(&dir, &[]);

    let mut browser_test = Command::new(python);
    browser_test
        .arg(repo_path("tests/cluster/console/journey.py"))
        .arg(common::cluster_binary().get_program());
    let mut browser_test =
        RunningProcess::start(browser_test.arg(&dir).arg(cluster.pid().to_string()).arg(job));
    for stage in ["watch", "compare", "serve"] {
        browser_test.wait_for(stage, |completed_stage| completed_stage == stage);
    }
    browser_test.finish().expect_code(0);
}

#[test]
fn the_run_page_shows_the_full_log_failure_and_files() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let mut browser_test = Command::new(python);
    browser_test
        .arg(repo_path("tests/cluster/console/run_page.py"))
        .arg(common::cluster_binary().get_program());
    run(browser_test.arg(&dir).arg(folder)).expect_code(0);
}

#[test]
fn a_flow_is_built_and_run_without_code() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);
    let mut browser_test = Command::new(python);
    browser_test.arg(repo_path("tests/cluster/console/flow_editor.py"));
    run(browser_test.arg(common::cluster_binary().get_program()).arg(&dir).arg(folder))
        .expect_code(0);
}

#[test]
fn forms_start_jobs_searches_pipelines_and_monitors() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);

    let mut browser_test = Command::new(python);
    browser_test
        .arg(repo_path("tests/cluster/console/forms.py"))
        .arg(common::cluster_binary().get_program());
    let mut browser_test = RunningProcess::start(browser_test.arg(&dir).arg(folder));
    for stage in ["submit", "rerun", "tune", "pipeline", "monitor", "viewer"] {
        browser_test.wait_for(stage, |completed_stage| completed_stage == stage);
    }
    browser_test.finish().expect_code(0);
}

/// Runs one scenario of `data.py`. `extra_args` are passed to `cluster up`.
fn run_data_scenario(folder: &std::path::Path, scenario: &str, extra_args: &[&str]) {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, extra_args);
    let mut browser_test = Command::new(python);
    browser_test
        .arg(repo_path("tests/cluster/console/data.py"))
        .arg(common::cluster_binary().get_program());
    run(browser_test.arg(&dir).arg(folder).arg(scenario)).expect_code(0);
}

#[test]
fn files_are_uploaded_browsed_and_deleted_within_their_projects() {
    run_data_scenario(&new_scratch_dir(), "files", &[]);
}

#[test]
fn files_are_uploaded_to_a_store_in_s3() {
    let (Some(server), folder) = (common::moto::MockS3Server::start(), &*new_scratch_dir()) else {
        return;
    };
    server.create_bucket("store");
    let config = common::moto::write_s3_config(folder, &server.address, "store");
    run_data_scenario(folder, "files", &["--config", config.to_str().expect("UTF-8")]);
}

#[test]
fn a_browser_goes_from_a_table_to_a_monitored_endpoint() {
    run_data_scenario(&new_scratch_dir(), "train", &[]);
}

#[test]
fn labelling_in_label_studio_survives_a_stop_and_a_kill() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    let mut browser_test = Command::new(python);
    browser_test
        .arg("-Bu")
        .arg(repo_path("benches/compatibility/labeling.py"))
        .arg(common::cluster_binary().get_program());
    let mut browser_test = RunningProcess::start(browser_test.args(["--only", "images"]));

    // Label Studio starts three times, which is slow. Give each output line its own timeout.
    for milestone in ["the start of the editor", "the stop of the job"] {
        browser_test.wait_for(milestone, |_| true);
    }
    assert!(browser_test.finish().expect_code(0).stdout.contains("ok: images"));
}

#[test]
fn users_sign_in_with_openid_and_with_keys() {
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };
    if std::env::var_os("COHORT_TEST_OPENID").is_none() {
        return eprintln!("SKIPPED: sign-in with OpenID Connect: COHORT_TEST_OPENID is not set");
    }
    let folder = new_scratch_dir();
    let mut browser_test = Command::new(python);
    browser_test.arg(repo_path("tests/cluster/console/sign_in.py"));
    run(browser_test.arg(common::cluster_binary().get_program()).arg(&*folder)).expect_code(0);
}

#[test]
fn a_failed_notebook_reports_the_cell_and_serves_its_output_sandboxed() {
    // This test installs packages, so it runs only where the browser tests do.
    let Some(_) = find_python("COHORT_TEST_BROWSER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let source = folder.join("source");
    let _cluster = cluster_up(&dir, &[]);

    let cell = |source: &str, tags: &[&str]| {
        serde_json::json!({
            "cell_type": "code", "source": source, "metadata": { "tags": tags }, "outputs": [], "execution_count": null,
        })
    };
    let cells = [
        cell("code = 'a'\nrate = 0.5", &["parameters"]),
        cell("import six\nprint(repr(code), rate, six.__version__)", &[]),
        cell("1 / 0", &[]),
    ];
    let notebook =
        serde_json::json!({ "cells": cells, "metadata": {}, "nbformat": 4, "nbformat_minor": 4 });

    std::fs::create_dir(&source).expect("created");
    for (name, text) in [
        ("report.ipynb", &*notebook.to_string()),
        ("requirements.txt", "six==1.16.0"),
        ("script.ipynb", "#!/bin/sh\necho a program"),
    ] {
        std::fs::write(source.join(name), text).expect("written");
    }

    let run_cli = |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        run(common::build_cli_command(&dir, &args).current_dir(&source))
    };
    let failed_run =
        run_cli("run --name nb --requirements requirements.txt report.ipynb --code 007 rate=2");
    let failed_run = failed_run.expect_code(1);
    assert_eq!(failed_run.stdout.trim(), "'007' 2.0 1.16.0");
    let reason = fetch_job_status(&dir, "nb")["reason"].to_string();
    assert!(reason.contains("cell 3 (`1 / 0`) failed: ZeroDivisionError"), "{reason}");

    let result_page = fetch_console_page(&dir, "/notebook-runs/nb");
    assert!(result_page.contains("content-security-policy: sandbox;"), "{result_page}");
    assert!(
        result_page.contains(" 2.0 1.16.0") && result_page.contains("ZeroDivisionError"),
        "{result_page}"
    );

    let executable_mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(source.join("script.ipynb"), executable_mode).expect("set");
    assert_eq!(run_cli("run ./script.ipynb").expect_code(0).stdout.trim(), "a program");
}

#[test]
fn trials_are_grouped_under_their_search_by_default() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let source = folder.join("source");
    let _cluster = cluster_up(&dir, &[]);
    std::fs::create_dir(&source).expect("created");
    for line in [
        r"tune --name search --param x=0..1 --minimize loss --metric loss=loss:(\S+) --trials 2 -- echo loss:{x}",
        "run --name alone -- true",
    ] {
        let args: Vec<&str> = line.split(' ').collect();
        run(common::build_cli_command(&dir, &args).current_dir(&source)).expect_code(0);
    }

    let runs_page = fetch_console_page(&dir, "/runs");
    assert!(
        runs_page.contains("/records/tuning/search") && runs_page.contains("run-alone"),
        "{runs_page}"
    );
    assert!(!runs_page.contains("run-search-t"), "{runs_page}");
    for path in ["/runs?unfolded=1", "/runs?state=succeeded"] {
        assert_eq!(
            fetch_console_page(&dir, path).matches("id=\"run-search-t").count(),
            2,
            "{path}"
        );
    }

    let overview = fetch_console_page(&dir, "/");
    assert!(
        overview.contains("/records/tuning/search") && overview.contains("ended-alone"),
        "{overview}"
    );
    assert!(!overview.contains("/runs/search-t"), "{overview}");
    assert!(fetch_console_page(&dir, "/runs.csv").contains("search-t"));
}

/// Sends a request with exactly these headers and returns the raw response.
fn send_without_body(address: &str, request: &str, headers: &[&str]) -> String {
    send_raw_http(address, request, headers, "")
}

pub fn send_raw_http(address: &str, request: &str, headers: &[&str], body: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("it listens");
    let headers = headers.join("\r\n");
    let length = body.len();
    write!(
        socket,
        "{request} HTTP/1.1\r\n{headers}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("sent");

    let mut response = String::new();
    socket.read_to_string(&mut response).expect("an answer");
    response
}

/// Signs in, and returns a page.
pub fn fetch_console_page(dir: &std::path::Path, path: &str) -> String {
    let console = invoke_cli_json(dir, &["console"]).expect_code(0).last_json();
    let link = console["link"].as_str().and_then(|link| link.strip_prefix("http://"));
    let (address, sign_in_path) = link.and_then(|link| link.split_once('/')).expect("a link");

    let host = &*format!("host: {address}");
    let sign_in_response = send_without_body(address, &format!("GET /{sign_in_path}"), &[host]);
    let cookie =
        sign_in_response.lines().find_map(|line| line.strip_prefix("set-")?.split(';').next());
    send_without_body(address, &format!("GET {path}"), &[host, cookie.expect("a cookie")])
}

#[test]
fn changes_require_a_session_and_a_same_origin_request() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = cluster_up(&dir, &[]);

    // The job needs more slots than exist, so it stays queued.
    let job = write_small_job(folder, "[resources]\nranks = 8\n");
    invoke_cli_json(&dir, &["submit", job.to_str().expect("UTF-8")]).expect_code(0);

    let console = invoke_cli_json(&dir, &["console"]).expect_code(0).last_json();
    let link =
        console["link"].as_str().and_then(|link| link.strip_prefix("http://")).expect("a link");
    let (address, path) = link.split_at(link.find('/').expect("a path"));
    let host = &*format!("host: {address}");
    let origin = &*format!("origin: http://{address}");
    let sign_in_response = send_without_body(address, &format!("GET {path}"), &[host]);
    let cookie =
        sign_in_response.lines().find_map(|line| line.strip_prefix("set-")).expect("a cookie");
    assert!(cookie.contains("HttpOnly; SameSite=Lax"), "{cookie}");
    let cookie = cookie.split(';').next().expect("a value");

    let home_page = send_without_body(address, "GET /", &[host, cookie]);
    assert!(
        home_page.contains("content-security-policy: default-src 'none'; script-src 'self';"),
        "{home_page}"
    );
    assert!(home_page.contains("/runs/small"), "{home_page}");

    let stop_request = "POST /records/job/small/stop";
    for (request, headers, expected) in [
        ("GET /", &[host][..], 401),
        ("GET /runs", &[host, &cookie[..cookie.len() - 1]], 401),
        (&format!("GET {path}0"), &[host], 401),
        ("GET /", &["host: other.example", cookie], 403),
        (stop_request, &[host, origin], 401),
        (stop_request, &[host, cookie], 403),
        (stop_request, &[host, cookie, "origin: http://127.0.0.1:1"], 403),
        (stop_request, &["host: other.example", cookie, "origin: http://other.example"], 403),
        ("GET /records/job/small/stop", &[host, cookie], 200),
        ("GET /queue", &[host, cookie], 200),
        ("POST /api/2.0/mlflow/runs/delete", &[host, cookie, origin], 401),
        ("GET /records/job?filter=state+%3D%3E+failed", &[host, cookie], 400),
    ] {
        let response = send_without_body(address, request, headers);
        assert!(
            response.starts_with(&format!("HTTP/1.1 {expected}")),
            "{request} {headers:?}: {response}"
        );
    }
    assert_eq!(fetch_job_status(&dir, "small")["phase"], "queued");

    // A job deleted through MLflow is still shown as queued, and later counts toward the cost.
    let variables = invoke_cli_json(&dir, &["env"]).expect_code(0).last_json();
    let token = variables["MLFLOW_TRACKING_TOKEN"].as_str().expect("a token");
    let headers =
        [host, &format!("authorization: Bearer {token}"), "content-type: application/json"];
    let delete_response = send_raw_http(
        address,
        "POST /api/2.0/mlflow/runs/delete",
        &headers,
        r#"{"run_id":"small"}"#,
    );
    assert!(delete_response.starts_with("HTTP/1.1 200"), "{delete_response}");
    assert!(send_without_body(address, "GET /", &[host, cookie]).contains("waiting-small"));
    assert!(
        send_without_body(address, stop_request, &[host, cookie, origin])
            .starts_with("HTTP/1.1 303")
    );
    assert_eq!(fetch_job_status(&dir, "small")["phase"], "stopped");
    assert!(send_without_body(address, "GET /", &[host, cookie]).contains("1 run that ended"));

    // The cluster has no GPU, so the notebook stays queued.
    let create_notebook =
        |form| send_raw_http(address, "POST /notebooks", &[host, cookie, origin], form);
    let rejection = create_notebook("name=lab&memory=much");
    assert!(
        rejection.starts_with("HTTP/1.1 400") && rejection.contains("is not a size"),
        "{rejection}"
    );
    for expected in ["HTTP/1.1 303", "HTTP/1.1 409"] {
        let response = create_notebook("name=lab&cpus=0.5&memory=&gpus=9&script=a%0D%0Ab");
        assert!(response.starts_with(expected), "{response}");
    }
    let spec =
        &invoke_cli_json(&dir, &["get", "notebook", "lab"]).expect_code(0).last_json()["spec"];
    assert_eq!(spec["resources"], serde_json::json!({ "cpus": 0.5, "gpus": 9 }));
    assert_eq!(spec["start_script"], "a\nb");

    // Model responses share the console's origin, so they must be sandboxed.
    let response = send_without_body(address, "GET /endpoints/none/ping", &[host]);
    assert!(response.contains("content-security-policy: sandbox"), "{response}");

    for kind in coordinator_core::kinds::KINDS {
        let list_page =
            send_without_body(address, &format!("GET /records/{}", kind.name()), &[host, cookie]);
        assert!(list_page.starts_with("HTTP/1.1 200"), "{list_page}");
    }
}
