//! Apps: a small Python program behind the second port of a coordinator.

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

use crate::common::roles::make_certificates;
use crate::common::{GUARD, Running, cluster, eventually, free_ports, repository, run, scratch};
use crate::console::send_body;

/// No command of `cluster` starts an app of one's own.
struct Client(tokio::runtime::Runtime, ClusterClient);

impl Client {
    fn new(folder: &Path, port: u16) -> Self {
        let all: [Address; 1] = [format!("127.0.0.1:{port}").parse().expect("an address")];
        let [ca, certificate, key, token] =
            ["ca.pem", "host.pem", "host.key", "token"].map(|it| folder.join("tls").join(it));
        let (tls, token) =
            (TlsSection { ca, certificate, key }, read_token(&token).expect("a token"));
        let _ = rustls::crypto::ring::default_provider().install_default();
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let client = runtime.block_on(ClusterClient::connect(&all, &tls, token));
        Self(runtime, client.expect("connected").as_user("olga"))
    }

    fn submit(&self) {
        let program = repository("tests/cluster/apps/program.py").display().to_string();
        let argv = vec!["python3".to_owned(), "-B".to_owned(), program];
        let mut spec =
            CommandSpec { app: true, ..CommandSpec::new("echo".parse().expect("a name"), argv) };
        spec.environment.insert("PYTHONPATH".into(), repository("python").display().to_string());
        self.0.block_on(self.1.submit(&spec)).expect("submitted");
    }

    fn wait(&self, is_wanted: impl Fn(&JobStatus) -> bool) -> JobStatus {
        eventually("the app", || {
            let status =
                self.0.block_on(self.1.workload(KIND_COMMAND, "echo")).expect("a command").status;
            assert_ne!(status.phase, Phase::Failed, "{}", status.reason);
            is_wanted(&status).then_some(status)
        })
    }
}

/// The whole answer to a request for a URL.
fn ask(method: &str, url: &str, headers: &[&str], body: &str) -> String {
    let (address, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    let host = format!("host: {address}");
    let own =
        [host.as_str()].into_iter().filter(|_| !headers.iter().any(|it| it.starts_with("host:")));
    let headers: Vec<&str> = own.chain(headers.iter().copied()).collect();
    send_body(address, &format!("{method} /{path}"), &headers, body)
}

fn get(url: &str, headers: &[&str]) -> String {
    ask("GET", url, headers, "")
}

fn header<'a>(answer: &'a str, name: &str) -> &'a str {
    let found = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    found.unwrap_or_else(|| panic!("no {name}: {answer}"))
}

fn cookie(answer: &str) -> String {
    format!("cookie: {}", header(answer, "set-cookie").split(';').next().expect("a value"))
}

fn body(answer: &str) -> Value {
    serde_json::from_str(answer.lines().last().unwrap_or_default()).expect(answer)
}

#[test]
fn an_app_has_its_own_origin_and_session() {
    let folder = &*scratch();
    let taken = TcpListener::bind("127.0.0.1:0").expect("bound");
    let taken = taken.local_addr().expect("bound").port();
    let port = free_ports(1)[0];
    // The paths are relative, and the program runs in another folder.
    let config = format!(
        r#"cluster = {{ dir = "state", token_file = "tls/token" }}
        coordinator = {{ members = [{{ node = 1, address = "127.0.0.1:{port}" }}] }}
        http = {{ listen = "127.0.0.1:0", apps_port = {taken} }}
        tls = {{ ca = "tls/ca.pem", certificate = "tls/host.pem", key = "tls/host.key" }}"#
    );
    std::fs::write(folder.join("cluster.toml"), config).expect("written");
    make_certificates(folder);
    let program = |args: &[&str]| {
        let mut program = cluster();
        program
            .args(args)
            .current_dir(folder)
            .env("COHORT_CONFIG", "cluster.toml")
            .env("USER", "änn lee");
        program
    };
    let _coordinator = Running::start(&mut program(&["coordinator"]));
    let running = Running::start(&mut program(&["worker", "--name", "w1"]));
    let opened = eventually("the console", || {
        Some(run(&mut program(&["console", "--json"]))).filter(|it| it.stdout.contains("ticket="))
    });
    let (opened, client) = (opened.last_json(), Client::new(folder, port));

    // From the console to the other port.
    let console = opened["url"].as_str().expect("a URL").trim_end_matches('/');
    let of_console = &*cookie(&get(opened["link"].as_str().expect("a link"), &[]));
    let handed = get(&format!("{console}/apps/echo?to=a+b/%C3%A4"), &[of_console]);
    let link = header(&handed, "location");
    let apps = link.split_once("/open/").expect("a link").0;
    assert!(apps != console && apps != format!("http://127.0.0.1:{taken}"), "{apps}");
    let entered = get(link, &[]);
    assert_eq!(header(&entered, "location"), "/apps/echo/a%20b/%C3%A4");
    assert!(header(&entered, "set-cookie").contains("; Path=/apps/echo/;"), "{entered}");
    let (session, app) = (&*cookie(&entered), format!("{apps}/apps/echo/"));
    assert_eq!(header(&get(&app, &[session]), "refresh"), "2", "it waits for the app");
    client.submit();
    let worker = client.wait(|status| status.app.is_some()).app.expect("an address");

    let origin = &*format!("origin: {apps}");
    let sent = [session, of_console, "cookie: own=1", origin, "x-cohort-user: root"];
    let answer = ask("POST", &format!("{app}x?y=1"), &sent, &"x".repeat(9 << 20));
    let host = apps.trim_start_matches("http://");
    let expected = json!({
        "user": "änn lee", "path": "/apps/echo/x?y=1", "cookie": "own=1", "host": host, "bytes": 9 << 20,
    });
    assert_eq!(body(&answer), expected);
    assert_eq!(header(&answer, "set-cookie"), "own=1; HttpOnly; Path=/apps/echo/");
    assert_eq!(header(&answer, "location"), "/apps/echo/login?next=1");
    for dropped in ["cohort-session", "clear-site-data", "access-control"] {
        assert!(!answer.contains(dropped), "{answer}");
    }
    let stray = get(&format!("{apps}/static/a.ttf?v=1"), &[&format!("referer: {app}page")]);
    assert_eq!(header(&stray, "location"), "/apps/echo/static/a.ttf?v=1");

    let (upgrade, other) = ("upgrade: websocket", &*format!("origin: {console}"));
    for (method, url, headers, expected) in [
        ("GET", app.clone(), &[][..], 401),
        ("GET", app.clone(), &[of_console], 401),
        ("GET", app.clone(), &[session, "host: other.example"], 403),
        ("GET", app.clone(), &[session, upgrade, other], 403),
        ("POST", app.clone(), &[session, other], 403),
        ("GET", format!("{apps}/apps/other/"), &[session], 401),
        ("GET", link.replace("/echo", "/other"), &[], 401),
        ("GET", format!("{apps}/runs"), &[of_console], 404),
        ("GET", format!("{console}/runs"), &[session], 401),
        ("GET", format!("{console}/apps/echo"), &[], 401),
        ("POST", format!("{console}/records/command/echo/stop"), &[of_console, origin], 403),
        // A page that asks the user, and no link.
        ("GET", format!("{console}/apps/other"), &[of_console, "sec-fetch-site: same-site"], 200),
        ("GET", format!("http://{worker}/apps/echo/"), &["x-cohort-user: root"], 403),
    ] {
        let answer = ask(method, &url, headers, "");
        assert!(answer.starts_with(&format!("HTTP/1.1 {expected}")), "{url} {headers:?}: {answer}");
    }

    let mut socket = TcpStream::connect(host).expect("it listens");
    socket.set_read_timeout(Some(GUARD)).expect("set");
    let head =
        [&*format!("host: {host}"), session, origin, upgrade, "connection: Upgrade"].join("\r\n");
    write!(socket, "GET /apps/echo/socket HTTP/1.1\r\n{head}\r\n\r\n").expect("sent");
    let mut lines =
        BufReader::new(socket.try_clone().expect("a socket")).lines().map_while(Result::ok);
    let head: Vec<String> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
    assert!(head[0].starts_with("HTTP/1.1 101") && head.iter().any(|it| it == upgrade), "{head:?}");
    for word in ["one", "two"] {
        writeln!(socket, "{word}").expect("sent");
        assert_eq!(lines.next(), Some(word.to_uppercase()));
    }
    drop((socket, lines));

    let found = body(&get(&format!("{app}cluster"), &[session]));
    let variables = run(&mut program(&["env", "--json"])).expect_code(0).last_json();
    assert_eq!(
        (&found["endpoint"], &found["owner"]),
        (&variables["AWS_ENDPOINT_URL"], &json!("olga"))
    );
    assert!(found["workers"].as_str().is_some_and(|it| it.contains("w1")), "{found}");

    // The next command of that name has the same address, and a link needs no console.
    get(&format!("{app}end"), &[session]);
    assert_eq!(client.wait(|status| status.phase == Phase::Succeeded).app, None);
    client.submit();
    client.wait(|status| status.app.is_some());
    let token = read_token(&folder.join("tls/token")).expect("a token");
    let link = store::app_link(&token, "echo", &api::caller::Caller::token("guest"), u64::MAX);
    let guest = cookie(&get(header(&get(&format!("{console}{link}"), &[]), "location"), &[]));
    let answer = eventually("the new app", || {
        Some(get(&app, &[&guest])).filter(|answer| answer.starts_with("HTTP/1.1 200"))
    });
    assert_eq!(body(&answer)["user"], "guest");
    running.stop();
}
