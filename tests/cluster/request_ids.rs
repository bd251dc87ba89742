//! Tests that every server assigns each request an ID, which appears in both the response and the
//! log.

use std::collections::BTreeSet;

use nix::sys::signal::Signal;

use crate::common::{
    RunningProcess, build_cli_command, eventually, free_ports, invoke_cli_json, new_scratch_dir,
    roles,
};
use crate::console::send_raw_http;

const REQUEST_ID_HEADER: &str = "x-cohort-request-id";

fn header_value<'a>(response: &'a str, name: &str) -> &'a str {
    let value = response.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    value.unwrap_or_else(|| panic!("no {name}: {response}"))
}

#[test]
fn a_rejected_request_has_the_same_id_in_the_response_and_the_log() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(2);
    let http_address = format!("127.0.0.1:{}", ports[1]);
    let http_settings = format!("[http]\nlisten = \"{http_address}\"\n");
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports[..1]), &http_settings);

    let coordinator =
        RunningProcess::start(&mut build_cli_command(&config, &["-v", "coordinator"]));
    eventually("the HTTP port", || std::net::TcpStream::connect(&http_address).ok());
    eventually("a leader", || (invoke_cli_json(&config, &["status"]).code == 0).then_some(()));
    invoke_cli_json(&config, &["job", "absent"]).expect_code(3);

    let host_header = format!("host: {http_address}");
    let send_request = |request: &str, extra_headers: &[&str]| {
        send_raw_http(
            &http_address,
            request,
            &[&[host_header.as_str()], extra_headers].concat(),
            "",
        )
    };
    let requests: [(&str, &[&str], &str); 5] = [
        ("POST /endpoints/absent/invocations", &[], REQUEST_ID_HEADER),
        ("GET /api/2.0/mlflow/runs/get", &[], REQUEST_ID_HEADER),
        ("GET /runs", &[], REQUEST_ID_HEADER),
        ("POST /", &["x-amz-target: SageMaker.ListModels"], "x-amzn-requestid"),
        ("GET /absent/key", &["amz-sdk-invocation-id: 1"], "x-amz-request-id"),
    ];

    let ids = requests.map(|(request, extra_headers, id_header)| {
        let response = send_request(request, extra_headers);
        assert_eq!(
            header_value(&response, id_header),
            header_value(&response, REQUEST_ID_HEADER),
            "{response}"
        );
        header_value(&response, REQUEST_ID_HEADER).to_owned()
    });
    assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "{ids:?}");

    for (client_id, is_reused) in [("00000000000000ab", true), ("not an id", false)] {
        let response = send_request("GET /ping", &[&format!("{REQUEST_ID_HEADER}: {client_id}")]);
        assert_eq!(
            (
                header_value(&response, REQUEST_ID_HEADER) == client_id,
                header_value(&response, REQUEST_ID_HEADER).len()
            ),
            (is_reused, 16)
        );
    }

    coordinator.signal(Signal::SIGTERM);
    let log = coordinator.finish().stderr;
    let has_log_line =
        |span: &str, message: &str| log.lines().any(|it| it.contains(span) && it.contains(message));
    for ((request, ..), id) in requests.iter().zip(ids) {
        assert!(has_log_line(&format!("request{{id={id}}}"), request), "{request}: {log}");
    }
    assert!(has_log_line("request{id=", "POST /cohort.v1.Cluster/"), "{log}");
}
