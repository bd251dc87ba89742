//! Tests that the cluster tolerates clients that connect and send nothing.

use std::net::TcpStream;

use crate::common::{
    RunningProcess, build_cli_command, eventually, fetch_job_status, free_ports, invoke_cli,
    new_scratch_dir, submit, write_small_job,
};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};

/// Exceeds the cluster's limit of 1,024 open files.
const IDLE_CONNECTION_COUNT: usize = 1_100;

#[test]
fn idle_connections_do_not_block_other_clients() {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit");
    if setrlimit(Resource::RLIMIT_NOFILE, hard_limit.min(4_096), hard_limit).is_err()
        || hard_limit < 2_048
    {
        return eprintln!(
            "SKIPPED: silent connections: this user may open only {hard_limit} files"
        );
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let port = free_ports(1)[0];
    let up_command =
        build_cli_command(&dir, &["--json", "up", "--slots", "3", "--port", &port.to_string()]);
    let mut limited_shell = std::process::Command::new("sh");
    limited_shell.args(["-c", "ulimit -n 1024; exec \"$0\" \"$@\""]).arg(up_command.get_program());
    let mut cluster = RunningProcess::start(limited_shell.args(up_command.get_args()));
    cluster.wait_for("up", |event| event["event"] == "up");

    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    // The job must outlast the opening of the connections on any machine.
    let mut job_follower = submit(&job, &dir, &["stop.max_steps=1000000"]);
    job_follower.wait_for_step(3);

    let connect = |_| TcpStream::connect(("127.0.0.1", port)).expect("connected");
    let idle_connections: Vec<TcpStream> = (0..IDLE_CONNECTION_COUNT).map(connect).collect();
    invoke_cli(&dir, &["jobs"]).expect_code(0);

    let (_, rank_pid) = cluster.ranks()[1];
    kill(rank_pid, Signal::SIGKILL).expect("killed");
    eventually("the rank is replaced", || {
        let status = fetch_job_status(&dir, "small");
        (status["restarts"] == 1 && status["phase"] == "running" && cluster.ranks().len() == 2)
            .then_some(())
    });

    let saved_step = fetch_job_status(&dir, "small")["checkpoint"]["step"].as_u64().unwrap_or(0);
    job_follower.wait_for_checkpoint(saved_step + 600);

    invoke_cli(&dir, &["stop", "small"]).expect_code(0);
    // Exit code 8 means that the job was stopped.
    job_follower.finish().expect_code(8);
    drop(idle_connections);
    cluster.stop();
}
