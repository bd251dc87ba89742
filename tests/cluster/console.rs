//! The console, in a browser and as other sites can call it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use crate::common::{self, Running, ask_json, repository, run, scratch, small_job, status, up};
use crate::sagemaker::python;

#[test]
fn a_browser_goes_from_a_job_to_a_prediction() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let folder = &*scratch();
    let (dir, job) = (folder.join("cluster"), small_job(folder, ""));
    let up = up(&dir, &[]);
    let mut journey = Command::new(python);
    journey
        .arg(repository("tests/cluster/console/journey.py"))
        .arg(common::cluster().get_program());
    let mut journey = Running::start(journey.arg(&dir).arg(up.pid().to_string()).arg(job));
    for part in ["watch", "compare", "serve"] {
        journey.wait_for(part, |done| done == part);
    }
    journey.finish().expect_code(0);
}

#[test]
fn the_page_of_a_run_has_its_whole_log_its_failure_and_its_files() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/console/run_page.py")).arg(common::cluster().get_program());
    run(test.arg(&dir).arg(folder)).expect_code(0);
}

#[test]
fn a_flow_is_built_and_run_without_code() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/console/flow_editor.py"));
    run(test.arg(common::cluster().get_program()).arg(&dir).arg(folder)).expect_code(0);
}

#[test]
fn forms_start_jobs_searches_pipelines_and_monitors() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/console/forms.py")).arg(common::cluster().get_program());
    let mut test = Running::start(test.arg(&dir).arg(folder));
    for part in ["submit", "rerun", "tune", "pipeline", "monitor", "viewer"] {
        test.wait_for(part, |done| done == part);
    }
    test.finish().expect_code(0);
}

/// Runs a part of `data.py`. `extra`: arguments of `cluster up`.
fn data(folder: &std::path::Path, part: &str, extra: &[&str]) {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let dir = folder.join("cluster");
    let _up = up(&dir, extra);
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/console/data.py")).arg(common::cluster().get_program());
    run(test.arg(&dir).arg(folder).arg(part)).expect_code(0);
}

#[test]
fn files_are_uploaded_browsed_and_deleted_within_their_projects() {
    data(&scratch(), "files", &[]);
}

#[test]
fn files_are_uploaded_to_a_store_in_s3() {
    let (Some(server), folder) = (common::moto::Moto::start(), &*scratch()) else { return };
    server.make_bucket("store");
    let config = common::moto::config(folder, &server.address, "store");
    data(folder, "files", &["--config", config.to_str().expect("UTF-8")]);
}

#[test]
fn a_browser_goes_from_a_table_to_a_monitored_endpoint() {
    data(&scratch(), "train", &[]);
}

#[test]
fn images_are_labelled_in_label_studio_through_a_stop_and_a_kill() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let mut test = Command::new(python);
    test.arg("-Bu").arg(repository("benches/labeling.py")).arg(common::cluster().get_program());
    let mut test = Running::start(test.args(["--only", "images"]));
    // Each line has its own time limit, as the editor starts three times.
    for line in ["the start of the editor", "the stop of the job"] {
        test.wait_for(line, |_| true);
    }
    assert!(test.finish().expect_code(0).stdout.contains("ok: images"));
}

#[test]
fn people_sign_in_at_an_openid_provider_and_with_keys() {
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    if std::env::var_os("COHORT_TEST_OPENID").is_none() {
        return eprintln!("SKIPPED: sign-in with OpenID Connect: COHORT_TEST_OPENID is not set");
    }
    let (folder, mut test) = (scratch(), Command::new(python));
    test.arg(repository("tests/cluster/console/sign_in.py"));
    run(test.arg(common::cluster().get_program()).arg(&*folder)).expect_code(0);
}

#[test]
fn a_notebook_that_fails_names_its_cell_and_keeps_its_result_in_a_sandbox() {
    // It installs packages, as the tests with a browser do.
    let Some(_) = python("COHORT_TEST_BROWSER") else { return };
    let folder = &*scratch();
    let (dir, source) = (folder.join("cluster"), folder.join("source"));
    let _up = up(&dir, &[]);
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
    let ask = |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        run(common::command(&dir, &words).current_dir(&source))
    };
    let failed =
        ask("run --name nb --requirements requirements.txt report.ipynb --code 007 rate=2");
    let failed = failed.expect_code(1);
    assert_eq!(failed.stdout.trim(), "'007' 2.0 1.16.0");
    let reason = status(&dir, "nb")["reason"].to_string();
    assert!(reason.contains("cell 3 (`1 / 0`) failed: ZeroDivisionError"), "{reason}");
    let result = page(&dir, "/notebook-runs/nb");
    assert!(result.contains("content-security-policy: sandbox;"), "{result}");
    assert!(result.contains(" 2.0 1.16.0") && result.contains("ZeroDivisionError"), "{result}");

    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(source.join("script.ipynb"), executable).expect("set");
    assert_eq!(ask("run ./script.ipynb").expect_code(0).stdout.trim(), "a program");
}

#[test]
fn trials_are_listed_under_their_search_unless_asked_for() {
    let folder = &*scratch();
    let (dir, source) = (folder.join("cluster"), folder.join("source"));
    let _up = up(&dir, &[]);
    std::fs::create_dir(&source).expect("created");
    for line in [
        r"tune --name search --param x=0..1 --minimize loss --metric loss=loss:(\S+) --trials 2 -- echo loss:{x}",
        "run --name alone -- true",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        run(common::command(&dir, &words).current_dir(&source)).expect_code(0);
    }
    let plain = page(&dir, "/runs");
    assert!(plain.contains("/records/tuning/search") && plain.contains("run-alone"), "{plain}");
    assert!(!plain.contains("run-search-t"), "{plain}");
    for path in ["/runs?unfolded=1", "/runs?state=succeeded"] {
        assert_eq!(page(&dir, path).matches("id=\"run-search-t").count(), 2, "{path}");
    }
    let overview = page(&dir, "/");
    assert!(
        overview.contains("/records/tuning/search") && overview.contains("ended-alone"),
        "{overview}"
    );
    assert!(!overview.contains("/runs/search-t"), "{overview}");
    assert!(page(&dir, "/runs.csv").contains("search-t"));
}

/// The whole answer to a request with exactly these headers.
fn send(address: &str, request: &str, headers: &[&str]) -> String {
    send_body(address, request, headers, "")
}

pub fn send_body(address: &str, request: &str, headers: &[&str], body: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("it listens");
    let (headers, length) = (headers.join("\r\n"), body.len());
    write!(
        socket,
        "{request} HTTP/1.1\r\n{headers}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("sent");
    let mut answer = String::new();
    socket.read_to_string(&mut answer).expect("an answer");
    answer
}

/// Signs in, and returns a page.
pub fn page(dir: &std::path::Path, path: &str) -> String {
    let console = ask_json(dir, &["console"]).expect_code(0).last_json();
    let link = console["link"].as_str().and_then(|link| link.strip_prefix("http://"));
    let (address, sign_in) = link.and_then(|link| link.split_once('/')).expect("a link");
    let host = &*format!("host: {address}");
    let signed_in = send(address, &format!("GET /{sign_in}"), &[host]);
    let cookie = signed_in.lines().find_map(|line| line.strip_prefix("set-")?.split(';').next());
    send(address, &format!("GET {path}"), &[host, cookie.expect("a cookie")])
}

#[test]
fn only_its_own_pages_with_a_session_change_anything() {
    let folder = &*scratch();
    let dir = folder.join("cluster");
    let _up = up(&dir, &[]);
    // It waits for slots that never come.
    let job = small_job(folder, "[resources]\nranks = 8\n");
    ask_json(&dir, &["submit", job.to_str().expect("UTF-8")]).expect_code(0);
    let console = ask_json(&dir, &["console"]).expect_code(0).last_json();
    let link =
        console["link"].as_str().and_then(|link| link.strip_prefix("http://")).expect("a link");
    let (address, path) = link.split_at(link.find('/').expect("a path"));
    let (host, origin) = (&*format!("host: {address}"), &*format!("origin: http://{address}"));
    let signed_in = send(address, &format!("GET {path}"), &[host]);
    let cookie = signed_in.lines().find_map(|line| line.strip_prefix("set-")).expect("a cookie");
    assert!(cookie.contains("HttpOnly; SameSite=Lax"), "{cookie}");
    let cookie = cookie.split(';').next().expect("a value");

    let page = send(address, "GET /", &[host, cookie]);
    assert!(
        page.contains("content-security-policy: default-src 'none'; script-src 'self';"),
        "{page}"
    );
    assert!(page.contains("/runs/small"), "{page}");
    let stop = "POST /records/job/small/stop";
    for (request, headers, expected) in [
        ("GET /", &[host][..], 401),
        ("GET /runs", &[host, &cookie[..cookie.len() - 1]], 401),
        (&format!("GET {path}0"), &[host], 401),
        ("GET /", &["host: other.example", cookie], 403),
        (stop, &[host, origin], 401),
        (stop, &[host, cookie], 403),
        (stop, &[host, cookie, "origin: http://127.0.0.1:1"], 403),
        (stop, &["host: other.example", cookie, "origin: http://other.example"], 403),
        ("GET /records/job/small/stop", &[host, cookie], 200),
        ("GET /queue", &[host, cookie], 200),
        ("POST /api/2.0/mlflow/runs/delete", &[host, cookie, origin], 401),
        ("GET /records/job?filter=state+%3D%3E+failed", &[host, cookie], 400),
    ] {
        let answer = send(address, request, headers);
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {expected}")),
            "{request} {headers:?}: {answer}"
        );
    }
    assert_eq!(status(&dir, "small")["phase"], "queued");

    // A job that was deleted with MLflow still waits, and later has a cost.
    let variables = ask_json(&dir, &["env"]).expect_code(0).last_json();
    let token = variables["MLFLOW_TRACKING_TOKEN"].as_str().expect("a token");
    let headers =
        [host, &format!("authorization: Bearer {token}"), "content-type: application/json"];
    let deleted =
        send_body(address, "POST /api/2.0/mlflow/runs/delete", &headers, r#"{"run_id":"small"}"#);
    assert!(deleted.starts_with("HTTP/1.1 200"), "{deleted}");
    assert!(send(address, "GET /", &[host, cookie]).contains("waiting-small"));
    assert!(send(address, stop, &[host, cookie, origin]).starts_with("HTTP/1.1 303"));
    assert_eq!(status(&dir, "small")["phase"], "stopped");
    assert!(send(address, "GET /", &[host, cookie]).contains("1 run that ended"));

    // The notebook waits for a GPU that never comes.
    let create = |form| send_body(address, "POST /notebooks", &[host, cookie, origin], form);
    let refused = create("name=lab&memory=much");
    assert!(refused.starts_with("HTTP/1.1 400") && refused.contains("is not a size"), "{refused}");
    for expected in ["HTTP/1.1 303", "HTTP/1.1 409"] {
        let answer = create("name=lab&cpus=0.5&memory=&gpus=9&script=a%0D%0Ab");
        assert!(answer.starts_with(expected), "{answer}");
    }
    let spec = &ask_json(&dir, &["get", "notebook", "lab"]).expect_code(0).last_json()["spec"];
    assert_eq!(spec["resources"], serde_json::json!({ "cpus": 0.5, "gpus": 9 }));
    assert_eq!(spec["start_script"], "a\nb");

    // What a model answers has the console's origin.
    let answer = send(address, "GET /endpoints/none/ping", &[host]);
    assert!(answer.contains("content-security-policy: sandbox"), "{answer}");
    for kind in coordinator_core::kinds::KINDS {
        let list = send(address, &format!("GET /records/{}", kind.name()), &[host, cookie]);
        assert!(list.starts_with("HTTP/1.1 200"), "{list}");
    }
}
