//! Tests that blocking commands report what they are waiting for.

use std::fs;
use std::net::TcpListener;

use super::startup::LoggedProcess;
use crate::common::{RunningProcess, build_cli_command, new_scratch_dir};

#[test]
fn a_labeling_job_reports_that_its_host_is_installing_packages() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");

    // This package index never responds, so the installation never finishes.
    let index = TcpListener::bind("127.0.0.1:0").expect("a port");
    let index_url = format!("http://{}/simple", index.local_addr().expect("bound"));
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0"]);
    up_command.env("UV_DEFAULT_INDEX", &index_url).env("PIP_INDEX_URL", &index_url);
    up_command.env("PATH", crate::pythons::path_with_uv());
    let mut cluster = RunningProcess::start(up_command.env("XDG_CACHE_HOME", folder.join("cache")));
    cluster.wait_for("up", |event| event["event"] == "up");

    fs::write(folder.join("texts.txt"), "good\nbad\n").expect("written");
    let args = ["label", "texts.txt", "--task=text-classes", "--classes=yes,no", "--output=labels"];
    let mut label_process = LoggedProcess::start(
        build_cli_command(&dir, &args).current_dir(folder),
        folder.join("log"),
    );
    label_process.wait_for("installing the packages");
    label_process.wait_for("starting: ");
    cluster.stop();
}
