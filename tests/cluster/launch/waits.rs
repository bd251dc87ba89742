//! Commands that wait say what they wait for.

use std::fs;
use std::net::TcpListener;

use super::startup::Logged;
use crate::common::{Running, command, scratch};

#[test]
fn a_labeling_job_says_that_its_host_installs_packages() {
    let folder = &*scratch();
    let dir = folder.join("cluster");

    // This package index never answers, so the installation does not end.
    let index = TcpListener::bind("127.0.0.1:0").expect("a port");
    let index_url = format!("http://{}/simple", index.local_addr().expect("bound"));
    let mut up = command(&dir, &["--json", "up", "--port", "0"]);
    up.env("UV_DEFAULT_INDEX", &index_url).env("PIP_INDEX_URL", &index_url);
    up.env("PATH", crate::pythons::path_with_uv());
    let mut up = Running::start(up.env("XDG_CACHE_HOME", folder.join("cache")));
    up.wait_for("up", |event| event["event"] == "up");

    fs::write(folder.join("texts.txt"), "good\nbad\n").expect("written");
    let args = ["label", "texts.txt", "--task=text-classes", "--classes=yes,no", "--output=labels"];
    let mut label = Logged::start(command(&dir, &args).current_dir(folder), folder.join("log"));
    label.wait_for("installing the packages");
    label.wait_for("starting: ");
    up.stop();
}
