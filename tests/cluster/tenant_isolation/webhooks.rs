//! Tests that with strict roles, a member's webhook cannot reach the leader's loopback under any
//! host name.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;

use crate::common::network::enter_network_namespace;
use crate::common::{
    build_cli_command, cluster_up, eventually, invoke_cli_json, new_scratch_dir, run,
};

#[test]
fn a_webhook_goes_only_to_the_addresses_that_an_administrator_allows() {
    let Some(_network) = enter_network_namespace() else { return };
    let folder = new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up(dir, &[]);

    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("a listener");
    let port = listener.local_addr().expect("an address").port();

    let run_expecting = |line: &str, exit_code| {
        let mut command = build_cli_command(dir, &Vec::from_iter(line.split(' ')));
        run(command.env("KEY", "whsec_AAECAwQFBgcICQoLDA0ODxAREhMUFRYX")).expect_code(exit_code)
    };
    let create_webhook = |host: &str, exit_code| {
        run_expecting(
            &format!(
                "trigger create tell --on command --secret KEY --webhook http://{host}:{port}/"
            ),
            exit_code,
        )
    };

    run_expecting("user add --administrator ada", 0);
    let assert_delivery_blocked = || {
        run_expecting("run --detach -- true", 0);
        eventually("a refused attempt", || {
            let trigger_status = invoke_cli_json(dir, &["trigger", "show", "tell"]).stdout;
            if let Ok((connection, _)) = listener.accept() {
                panic!(
                    "the leader has sent {:?} to its loopback",
                    BufReader::new(connection).lines().next()
                );
            }
            trigger_status.contains("has no address").then_some(())
        });
    };

    // The restriction also applies to a trigger created before strict roles were enabled.
    run_expecting("roles on --strict=false", 0);
    create_webhook("localhost", 0);
    run_expecting("roles on --strict", 0);
    assert_delivery_blocked();
    run_expecting("trigger delete tell", 0);

    assert!(create_webhook("localhost", 2).stderr.contains("cluster roles allow-webhooks"));
    assert!(
        run_expecting("roles allow-webhooks https://a.example", 2)
            .stderr
            .contains("expected a host")
    );
    run_expecting("roles allow-webhooks *", 0);
    create_webhook("127.0.0.1", 2);
    create_webhook("localhost", 0);
    assert_delivery_blocked();

    run_expecting(&format!("roles allow-webhooks 127.0.0.1:{port}"), 0);
    eventually("the delivery", || listener.accept().ok());
    run_expecting("roles forbid-webhooks *", 0);
    run_expecting("roles forbid-webhooks *", 3);
}
