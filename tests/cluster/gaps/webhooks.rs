//! With strict roles, a member's webhook does not reach the leader's loopback, whatever name leads there.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;

use crate::common::network::own_network;
use crate::common::{ask_json, command, eventually, run, scratch, up};

#[test]
fn a_webhook_goes_only_to_the_addresses_that_an_administrator_allows() {
    let Some(_network) = own_network() else { return };
    let folder = scratch();
    let at = &folder.join("c");
    let _up = up(at, &[]);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a listener");
    let port = listener.local_addr().expect("an address").port();
    let does = |line: &str, code| {
        let mut command = command(at, &Vec::from_iter(line.split(' ')));
        run(command.env("KEY", "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYX")).expect_code(code)
    };
    let create = |host: &str, code| {
        does(
            &format!(
                "trigger create tell --on command --secret KEY --webhook http://{host}:{port}/"
            ),
            code,
        )
    };
    does("user add --administrator ada", 0);
    let is_refused = || {
        does("run --detach -- true", 0);
        eventually("a refused attempt", || {
            let shown = ask_json(at, &["trigger", "show", "tell"]).stdout;
            if let Ok((call, _)) = listener.accept() {
                panic!(
                    "the leader has sent {:?} to its loopback",
                    BufReader::new(call).lines().next()
                );
            }
            shown.contains("has no address").then_some(())
        });
    };
    // The rules also hold for a trigger that is older than they are.
    does("roles on", 0);
    create("localhost", 0);
    does("roles on --strict", 0);
    is_refused();
    does("trigger delete tell", 0);

    assert!(create("localhost", 2).stderr.contains("cluster roles allow-webhooks"));
    assert!(does("roles allow-webhooks https://a.example", 2).stderr.contains("expected a host"));
    does("roles allow-webhooks *", 0);
    create("127.0.0.1", 2);
    create("localhost", 0);
    is_refused();

    does(&format!("roles allow-webhooks 127.0.0.1:{port}"), 0);
    eventually("the delivery", || listener.accept().ok());
    does("roles forbid-webhooks *", 0);
    does("roles forbid-webhooks *", 3);
}
