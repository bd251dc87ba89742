//! Two projects have records of one name, and the page of one app cannot use another app.

use std::fs;
use std::path::Path;
use std::process::Command;

use api::Address;
use api::protocol::connect::read_token;
use api::spec::command::CommandSpec;
use client::ClusterClient;
use serde_json::Value;

use crate::common::network::own_network;
use crate::common::{self, ask_json, free_ports, repository, run, scratch, up_with_config};
use crate::console::send_body;
use crate::sagemaker::{client, python};

/// An app whose page has the text of its argument.
const APP: &str = r#"
import http.server, os, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(sys.argv[1])))
        self.end_headers()
        self.wfile.write(sys.argv[1].encode())
    do_POST = do_GET
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page)
path = os.environ["COHORT_APP_PORT_FILE"]
with open(path + ".new", "w") as file:
    print(server.server_port, file=file)
os.rename(path + ".new", path)
server.serve_forever()
"#;

fn does(dir: &Path, line: &str) -> common::Finished {
    ask_json(dir, &Vec::from_iter(line.split(' '))).expect_code(0)
}

/// Starts the app `lab` in the project `vision`, and `other` in `speech`. No command of `cluster` starts an app of one's own.
fn start_apps(dir: &Path, roles: &str, other: &str) {
    for line in ["project add vision", "project add speech", "user add ada --administrator"] {
        does(dir, line);
    }
    does(dir, roles);
    let access = fs::read(dir.join("client.json")).expect("a cluster");
    let access: Value = serde_json::from_slice(&access).expect("JSON");
    let all: Vec<Address> = serde_json::from_value(access["coordinators"].clone()).expect("some");
    let tls = serde_json::from_value(access["tls"].clone()).expect("[tls]");
    let token = read_token(Path::new(access["token_file"].as_str().expect("a path")));
    let _ = rustls::crypto::ring::default_provider().install_default();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = ClusterClient::connect(&all, &tls, token.expect("a token")).await;
        let client = client.expect("connected");
        for (project, name) in [("vision", "lab"), ("speech", other)] {
            let argv = ["python3", "-c", APP, &format!("files of {project}")].map(str::to_owned);
            let spec = CommandSpec::new(name.parse().expect("a name"), argv.into());
            let spec = CommandSpec { app: true, ..spec };
            client.in_project(project).submit(&spec).await.expect("submitted");
        }
    });
}

/// Opens both apps in Chromium. `domain`: how their host names end. `other`: the name that the second app asks for, and that it gets.
fn browse(toml: &str, roles: &str, domain: &str, other: [&str; 2]) {
    let Some(_network) = own_network() else { return };
    let Some(python) = python("COHORT_TEST_BROWSER") else { return };
    let folder = scratch();
    let (_up, dir) = up_with_config(&folder, toml, 2);
    start_apps(&dir, roles, other[0]);
    let console = does(&dir, "console").last_json();
    let mut test = Command::new(python);
    test.arg(repository("tests/cluster/console/origins.py")).args([domain, other[1]]);
    run(test.args(["link", "url"].map(|it| console[it].as_str().expect("a URL")))).expect_code(0);
}

#[test]
fn the_page_of_one_app_cannot_use_another() {
    browse("", "roles on --strict", ".localhost", ["desk", "desk"]);
}

#[test]
fn apps_have_host_names_below_a_domain() {
    let port = free_ports(1)[0];
    let http = format!("[http]\napps_port = {port}\napps_url = \"http://*.apps.test:{port}\"\n");
    browse(&http, "roles on", ".apps.test", ["lab", "lab--in-speech"]);
}

#[test]
fn only_strict_roles_move_apps_to_their_own_origin_or_refuse_them() {
    let Some(_network) = own_network() else { return };
    let folder = scratch();
    let (_up, dir) =
        up_with_config(&folder, "[http]\napps_port = 7099\nhosts = [\"ml.test\"]\n", 1);
    start_apps(&dir, "roles on", "desk");
    let ask = |host: &str| {
        let headers = [&*format!("host: {host}:7099"), "sec-fetch-site: none"];
        send_body("127.0.0.1:7099", "GET /apps/lab/", &headers, "")
    };
    for answer in ["ml.test", "127.0.0.1", "localhost"].map(ask) {
        assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
    }
    does(&dir, "roles on --strict");
    let [refused, moved] = ["ml.test", "127.0.0.1"].map(ask);
    assert!(refused.starts_with("HTTP/1.1 409") && refused.contains("http.apps_url"), "{refused}");
    let to = moved
        .split_once("location: http://lab-")
        .and_then(|it| it.1.split_once(".localhost:7099/apps/lab/"));
    assert_eq!(to.map(|(digest, _)| digest.len() * 4), Some(128), "{moved}");
}

#[test]
fn two_projects_each_have_a_digits() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = scratch();
    common::small_job(&folder, "");
    let (_up, dir) = up_with_config(&folder, "", 4);
    let script = repository("tests/cluster/sagemaker/names.py");
    let [script, at] = [&script, &dir].map(|path| path.to_str().expect("UTF-8"));
    client(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), at]).expect_code(0);
}
