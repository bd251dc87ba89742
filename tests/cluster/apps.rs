//! Tests web apps, using a small Python server. The coordinator proxies apps on a separate port
//! (the apps port), so that they do not share the console's origin.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use api::Address;
use api::config::TlsSection;
use api::protocol::connect::read_token;
use api::records::{JobStatus, Phase};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use client::ClusterClient;
use serde_json::{Value, json};

use crate::common::lease::with_long_lease;
use crate::common::roles::create_certificates;
use crate::common::{
    RunningProcess, WAIT_TIMEOUT, cluster_binary, eventually, free_ports, new_scratch_dir,
    repo_path, run,
};
use crate::console::send_raw_http;

/// Submits the app through the API, because no `cluster` subcommand starts a custom app.
struct AppClient(tokio::runtime::Runtime, ClusterClient);

impl AppClient {
    fn new(folder: &Path, port: u16) -> Self {
        let coordinator_addresses: [Address; 1] =
            [format!("127.0.0.1:{port}").parse().expect("an address")];
        let [ca, certificate, key, token] =
            ["ca.pem", "host.pem", "host.key", "token"].map(|it| folder.join("tls").join(it));
        let tls = TlsSection { ca, certificate, key };
        let token = read_token(&token).expect("a token");

        api::protocol::tls::install_crypto_provider();
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = runtime.block_on(ClusterClient::connect(&coordinator_addresses, &tls, token));
        Self(runtime, client.expect("connected").as_user("olga"))
    }

    fn submit(&self) {
        let script_path = repo_path("tests/cluster/apps/program.py").display().to_string();
        let argv = vec!["python3".to_owned(), "-B".to_owned(), script_path];
        let mut spec =
            CommandSpec { app: true, ..CommandSpec::new("echo".parse().expect("a name"), argv) };
        spec.environment.insert("PYTHONPATH".into(), repo_path("python").display().to_string());
        self.0.block_on(self.1.submit(&spec)).expect("submitted");
    }

    fn wait_for_status(&self, predicate: impl Fn(&JobStatus) -> bool) -> JobStatus {
        eventually("the app", || {
            let status =
                self.0.block_on(self.1.workload(KIND_COMMAND, "echo")).expect("a command").status;
            assert_ne!(status.phase, Phase::Failed, "{}", status.reason);
            predicate(&status).then_some(status)
        })
    }
}

/// Sends a request and returns the raw HTTP response.
fn send_request(method: &str, url: &str, headers: &[&str], body: &str) -> String {
    let (address, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    let host = format!("host: {address}");
    let default_host_header =
        [host.as_str()].into_iter().filter(|_| !headers.iter().any(|it| it.starts_with("host:")));
    let headers: Vec<&str> = default_host_header.chain(headers.iter().copied()).collect();
    send_raw_http(address, &format!("{method} /{path}"), &headers, body)
}

fn get(url: &str, headers: &[&str]) -> String {
    send_request("GET", url, headers, "")
}

fn header<'a>(response: &'a str, name: &str) -> &'a str {
    let value = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_else(|| panic!("no {name}: {response}"))
}

fn session_cookie(response: &str) -> String {
    format!("cookie: {}", header(response, "set-cookie").split(';').next().expect("a value"))
}

fn json_body(response: &str) -> Value {
    serde_json::from_str(response.lines().last().unwrap_or_default()).expect(response)
}

#[test]
fn an_app_has_its_own_origin_and_session() {
    let folder = &*new_scratch_dir();
    // Occupy the configured apps port, so that the coordinator must choose another.
    let port_blocker = TcpListener::bind("127.0.0.1:0").expect("bound");
    let occupied_port = port_blocker.local_addr().expect("bound").port();
    let port = free_ports(1)[0];
    // The paths are deliberately relative: the app runs in a different folder.
    let config = format!(
        r#"cluster = {{ dir = "state", token_file = "tls/token" }}
        coordinator.members = [{{ node = 1, address = "127.0.0.1:{port}" }}]
        http = {{ listen = "127.0.0.1:0", apps_port = {occupied_port} }}
        tls = {{ ca = "tls/ca.pem", certificate = "tls/host.pem", key = "tls/host.key" }}"#
    );
    std::fs::write(folder.join("cluster.toml"), with_long_lease(&config)).expect("written");
    create_certificates(folder);

    let cluster_command = |args: &[&str]| {
        let mut command = cluster_binary();
        command
            .args(args)
            .current_dir(folder)
            .env("COHORT_CONFIG", "cluster.toml")
            .env("USER", "änn lee");
        command
    };

    let _coordinator = RunningProcess::start(&mut cluster_command(&["coordinator"]));
    let worker_process = RunningProcess::start(&mut cluster_command(&["worker", "--name", "w1"]));
    let console_info = eventually("the console", || {
        Some(run(&mut cluster_command(&["console", "--json"])))
            .filter(|it| it.stdout.contains("ticket="))
    });
    let console_info = console_info.last_json();
    let client = AppClient::new(folder, port);

    // The console redirects to the apps port.
    let console_url = console_info["url"].as_str().expect("a URL").trim_end_matches('/');
    let console_cookie =
        &*session_cookie(&get(console_info["link"].as_str().expect("a link"), &[]));
    let redirect = get(&format!("{console_url}/apps/echo?to=a+b/%C3%A4"), &[console_cookie]);
    let link = header(&redirect, "location");
    let apps_url = link.split_once("/open/").expect("a link").0;
    assert!(
        apps_url != console_url && apps_url != format!("http://127.0.0.1:{occupied_port}"),
        "{apps_url}"
    );

    let login_response = get(link, &[]);
    assert_eq!(header(&login_response, "location"), "/apps/echo/a%20b/%C3%A4");
    assert!(
        header(&login_response, "set-cookie").contains("; Path=/apps/echo/;"),
        "{login_response}"
    );
    let app_cookie = &*session_cookie(&login_response);
    let app_url = format!("{apps_url}/apps/echo/");
    assert_eq!(header(&get(&app_url, &[app_cookie]), "refresh"), "2", "it waits for the app");

    client.submit();
    let worker_address =
        client.wait_for_status(|status| status.app.is_some()).app.expect("an address");

    let origin = &*format!("origin: {apps_url}");
    let request_headers =
        [app_cookie, console_cookie, "cookie: own=1", origin, "x-cohort-user: root"];
    let response =
        send_request("POST", &format!("{app_url}x?y=1"), &request_headers, &"x".repeat(9 << 20));
    let host = apps_url.trim_start_matches("http://");
    let expected = json!({
        "user": "änn lee", "path": "/apps/echo/x?y=1", "cookie": "own=1", "host": host, "bytes": 9 << 20,
    });
    assert_eq!(json_body(&response), expected);
    assert_eq!(header(&response, "set-cookie"), "own=1; HttpOnly; Path=/apps/echo/");
    assert_eq!(header(&response, "location"), "/apps/echo/login?next=1");
    for stripped_header in ["cohort-session", "clear-site-data", "access-control"] {
        assert!(!response.contains(stripped_header), "{response}");
    }

    let asset_response =
        get(&format!("{apps_url}/static/a.ttf?v=1"), &[&format!("referer: {app_url}page")]);
    assert_eq!(header(&asset_response, "location"), "/apps/echo/static/a.ttf?v=1");

    let upgrade = "upgrade: websocket";
    let foreign_origin = &*format!("origin: {console_url}");
    for (method, url, headers, expected) in [
        ("GET", app_url.clone(), &[][..], 401),
        ("GET", app_url.clone(), &[console_cookie], 401),
        ("GET", app_url.clone(), &[app_cookie, "host: other.example"], 403),
        ("GET", app_url.clone(), &[app_cookie, upgrade, foreign_origin], 403),
        ("POST", app_url.clone(), &[app_cookie, foreign_origin], 403),
        ("GET", format!("{apps_url}/apps/other/"), &[app_cookie], 401),
        ("GET", link.replace("/echo", "/other"), &[], 401),
        ("GET", format!("{apps_url}/runs"), &[console_cookie], 404),
        ("GET", format!("{console_url}/runs"), &[app_cookie], 401),
        ("GET", format!("{console_url}/apps/echo"), &[], 401),
        (
            "POST",
            format!("{console_url}/records/command/echo/stop"),
            &[console_cookie, origin],
            403,
        ),
        // The console returns a confirmation page instead of a redirect.
        (
            "GET",
            format!("{console_url}/apps/other"),
            &[console_cookie, "sec-fetch-site: same-site"],
            200,
        ),
        ("GET", format!("http://{worker_address}/apps/echo/"), &["x-cohort-user: root"], 403),
    ] {
        let response = send_request(method, &url, headers, "");
        assert!(
            response.starts_with(&format!("HTTP/1.1 {expected}")),
            "{url} {headers:?}: {response}"
        );
    }

    let mut socket = TcpStream::connect(host).expect("it listens");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("set");
    let upgrade_headers =
        [&*format!("host: {host}"), app_cookie, origin, upgrade, "connection: Upgrade"]
            .join("\r\n");
    write!(socket, "GET /apps/echo/socket HTTP/1.1\r\n{upgrade_headers}\r\n\r\n").expect("sent");
    let mut lines =
        BufReader::new(socket.try_clone().expect("a socket")).lines().map_while(Result::ok);
    let response_head: Vec<String> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    assert!(
        response_head[0].starts_with("HTTP/1.1 101")
            && response_head.iter().any(|it| it == upgrade),
        "{response_head:?}"
    );

    for word in ["one", "two"] {
        writeln!(socket, "{word}").expect("sent");
        assert_eq!(lines.next(), Some(word.to_uppercase()));
    }
    drop((socket, lines));

    let cluster_info = json_body(&get(&format!("{app_url}cluster"), &[app_cookie]));
    let variables = run(&mut cluster_command(&["env", "--json"])).expect_code(0).last_json();
    assert_eq!(
        (&cluster_info["endpoint"], &cluster_info["owner"]),
        (&variables["AWS_ENDPOINT_URL"], &json!("olga"))
    );
    assert!(cluster_info["workers"].as_str().is_some_and(|it| it.contains("w1")), "{cluster_info}");

    // An app that is resubmitted under the same name gets the same URL. A signed link opens the app
    // without a console session.
    get(&format!("{app_url}end"), &[app_cookie]);
    assert_eq!(client.wait_for_status(|status| status.phase == Phase::Succeeded).app, None);
    client.submit();
    client.wait_for_status(|status| status.app.is_some());

    let token = read_token(&folder.join("tls/token")).expect("a token");
    let link = store::app_link(
        &token,
        "echo",
        &api::caller::Caller::with_cluster_token("guest"),
        // The link's expiry time.
        u64::MAX,
    );
    let guest_cookie =
        session_cookie(&get(header(&get(&format!("{console_url}{link}"), &[]), "location"), &[]));
    let response = eventually("the new app", || {
        Some(get(&app_url, &[&guest_cookie]))
            .filter(|response| response.starts_with("HTTP/1.1 200"))
    });
    assert_eq!(json_body(&response)["user"], "guest");
    worker_process.stop();
}
