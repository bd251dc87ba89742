//! Every server gives a request an id, which its answer and the log show.

use std::collections::BTreeSet;

use nix::sys::signal::Signal;

use crate::common::{Running, ask_json, command, eventually, free_ports, roles, scratch};
use crate::console::send_body;

const ID: &str = "x-cohort-request-id";

fn header<'a>(answer: &'a str, name: &str) -> &'a str {
    let found = answer.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
    found.unwrap_or_else(|| panic!("no {name}: {answer}"))
}

#[test]
fn a_refused_request_has_one_id_in_its_answer_and_in_the_log() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(2);
    let http = format!("127.0.0.1:{}", ports[1]);
    let more = format!("[http]\nlisten = \"{http}\"\n");
    let config = roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports[..1]), &more);
    let coordinator = Running::start(&mut command(&config, &["-v", "coordinator"]));
    eventually("the HTTP port", || std::net::TcpStream::connect(&http).ok());
    eventually("a leader", || (ask_json(&config, &["status"]).code == 0).then_some(()));
    ask_json(&config, &["job", "absent"]).expect_code(3);

    let host = format!("host: {http}");
    let ask = |request: &str, more: &[&str]| {
        send_body(&http, request, &[&[host.as_str()], more].concat(), "")
    };
    let requests: [(&str, &[&str], &str); 5] = [
        ("POST /endpoints/absent/invocations", &[], ID),
        ("GET /api/2.0/mlflow/runs/get", &[], ID),
        ("GET /runs", &[], ID),
        ("POST /", &["x-amz-target: SageMaker.ListModels"], "x-amzn-requestid"),
        ("GET /absent/key", &["amz-sdk-invocation-id: 1"], "x-amz-request-id"),
    ];
    let ids = requests.map(|(request, more, shown)| {
        let answer = ask(request, more);
        assert_eq!(header(&answer, shown), header(&answer, ID), "{answer}");
        header(&answer, ID).to_owned()
    });
    assert_eq!(BTreeSet::from_iter(&ids).len(), ids.len(), "{ids:?}");
    for (sent, is_kept) in [("00000000000000ab", true), ("not an id", false)] {
        let answer = ask("GET /ping", &[&format!("{ID}: {sent}")]);
        assert_eq!((header(&answer, ID) == sent, header(&answer, ID).len()), (is_kept, 16));
    }

    coordinator.signal(Signal::SIGTERM);
    let log = coordinator.finish().stderr;
    let has = |start: &str, end: &str| log.lines().any(|it| it.contains(start) && it.contains(end));
    for ((request, ..), id) in requests.iter().zip(ids) {
        assert!(has(&format!("request{{id={id}}}"), request), "{request}: {log}");
    }
    assert!(has("request{id=", "POST /cohort.v1.Cluster/"), "{log}");
}
