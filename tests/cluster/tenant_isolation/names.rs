//! Tests that two projects can use the same resource name, and that one app's web page cannot
//! access another app.

use std::fs;
use std::path::Path;
use std::process::Command;

use api::Address;
use api::protocol::connect::read_token;
use api::spec::command::CommandSpec;
use client::ClusterClient;
use serde_json::Value;

use crate::common::network::enter_network_namespace;
use crate::common::{
    self, cluster_up_with_config, free_ports, invoke_cli_json, new_scratch_dir, repo_path, run,
};
use crate::console::send_raw_http;
use crate::sagemaker::{find_python, run_client_script};

/// A web app that serves its command-line argument as the page.
const APP_SCRIPT: &str = r#"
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

fn run_ok(dir: &Path, line: &str) -> common::CommandOutput {
    invoke_cli_json(dir, &Vec::from_iter(line.split(' '))).expect_code(0)
}

/// Starts the app `lab` in project `vision`, and `second_app` in project `speech`. Uses the client
/// library, because the CLI cannot start a custom app.
fn start_apps(dir: &Path, roles_command: &str, second_app: &str) {
    for line in ["project add vision", "project add speech", "user add ada --administrator"] {
        run_ok(dir, line);
    }
    run_ok(dir, roles_command);

    let client_config = fs::read(dir.join("client.json")).expect("a cluster");
    let client_config: Value = serde_json::from_slice(&client_config).expect("JSON");
    let coordinators: Vec<Address> =
        serde_json::from_value(client_config["coordinators"].clone()).expect("some");
    let tls = serde_json::from_value(client_config["tls"].clone()).expect("[tls]");
    let token = read_token(Path::new(client_config["token_file"].as_str().expect("a path")));

    api::protocol::tls::install_crypto_provider();
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = ClusterClient::connect(&coordinators, &tls, token.expect("a token")).await;
        let client = client.expect("connected");
        for (project, name) in [("vision", "lab"), ("speech", second_app)] {
            let argv =
                ["python3", "-c", APP_SCRIPT, &format!("files of {project}")].map(str::to_owned);
            let spec = CommandSpec::new(name.parse().expect("a name"), argv.into());
            let spec = CommandSpec { app: true, ..spec };
            client.in_project(project).submit(&spec).await.expect("submitted");
        }
    });
}

/// Opens both apps in Chromium. `domain` is the suffix of their host names. `second_app_names` is
/// [requested name, name assigned by the cluster].
fn run_browser_test(toml: &str, roles_command: &str, domain: &str, second_app_names: [&str; 2]) {
    let Some(_network) = enter_network_namespace() else { return };
    let Some(python) = find_python("COHORT_TEST_BROWSER") else { return };

    let folder = new_scratch_dir();
    let (_cluster, dir) = cluster_up_with_config(&folder, toml, 2);
    start_apps(&dir, roles_command, second_app_names[0]);

    let console = run_ok(&dir, "console").last_json();
    let mut browser_test = Command::new(python);
    browser_test
        .arg(repo_path("tests/cluster/console/origins.py"))
        .args([domain, second_app_names[1]]);
    run(browser_test.args(["link", "url"].map(|it| console[it].as_str().expect("a URL"))))
        .expect_code(0);
}

#[test]
fn one_app_cannot_access_another_from_the_browser() {
    run_browser_test("", "roles on --strict", ".localhost", ["desk", "desk"]);
}

#[test]
fn apps_get_subdomains_of_the_configured_domain() {
    let port = free_ports(1)[0];
    let http_config =
        format!("[http]\napps_port = {port}\napps_url = \"http://*.apps.test:{port}\"\n");
    run_browser_test(
        &http_config,
        "roles on --strict=false",
        ".apps.test",
        ["lab", "lab--in-speech"],
    );
}

#[test]
fn only_strict_roles_require_a_separate_origin_per_app() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = new_scratch_dir();
    let (_cluster, dir) =
        cluster_up_with_config(&folder, "[http]\napps_port = 7099\nhosts = [\"ml.test\"]\n", 1);
    start_apps(&dir, "roles on --strict=false", "desk");

    let get_app_page = |host: &str| {
        let headers = [&*format!("host: {host}:7099"), "sec-fetch-site: none"];
        send_raw_http("127.0.0.1:7099", "GET /apps/lab/", &headers, "")
    };
    for response in ["ml.test", "127.0.0.1", "localhost"].map(get_app_page) {
        assert!(response.starts_with("HTTP/1.1 401"), "{response}");
    }

    run_ok(&dir, "roles on --strict");
    let [rejection, redirect] = ["ml.test", "127.0.0.1"].map(get_app_page);
    assert!(
        rejection.starts_with("HTTP/1.1 409") && rejection.contains("http.apps_url"),
        "{rejection}"
    );
    let location = redirect
        .split_once("location: http://lab-")
        .and_then(|it| it.1.split_once(".localhost:7099/apps/lab/"));
    // The subdomain ends with a 128-bit digest in hex.
    assert_eq!(location.map(|(digest, _)| digest.len() * 4), Some(128), "{redirect}");
}

#[test]
fn two_projects_can_use_the_same_resource_name() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    common::write_small_job(&folder, "");
    let (_cluster, dir) = cluster_up_with_config(&folder, "", 4);

    let script = repo_path("tests/cluster/sagemaker/names.py");
    let [script, cluster_dir] = [&script, &dir].map(|path| path.to_str().expect("UTF-8"));
    run_client_script(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), cluster_dir])
        .expect_code(0);
}
