//! Tests exit causes, and running programs that are unaware of the cluster.

use api::config::ClusterConfig;
use api::protocol::data_plane::DataPlane;
use api::resources::GpuList;
use api::resources::HostResources;
use api::units::ByteSize;
use api::{Generation, Rank, Secret, Step};
use store::Store;
use tempfile::TempDir;

use super::reports::ReportedFailure;
use super::*;
use crate::host::cgroup::ControlGroups;
use crate::host::folder::WorkerFolder;
use crate::output::archive::OutputArchiver;
use crate::output::flight::DiagnosticsWriter;
use crate::output::spool::Spooler;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::program::ControlChannel;
use crate::tasks::run_folder::RunFolders;

#[test]
fn exit_status_maps_to_exit_cause() {
    let exited = |code: i32| ExitStatus::from_raw(code << 8);
    let signalled = ExitStatus::from_raw;
    let kill_reason = || Some("superseded".to_owned());
    let reported_failure = |retryable| {
        Some(ReportedFailure { message: "said".into(), retryable, damaged_step: Some(Step(7)) })
    };

    let cases = [
        (exit_cause(exited(0), None, None, "x"), "completed"),
        // The process had already exited when the kill was requested.
        (exit_cause(exited(0), kill_reason(), None, "x"), "completed"),
        (exit_cause(exited(3), kill_reason(), None, "x"), "exited with code 3: x"),
        (exit_cause(exited(2), None, reported_failure(false), "x"), "exited with code 2: said"),
        (exit_cause(signalled(9), None, None, "x"), "killed by signal 9 (SIGKILL): x"),
        (exit_cause(signalled(9), kill_reason(), None, "x"), "stopped by its worker: superseded"),
        // A crash is reported as a crash, even if a kill was requested.
        (exit_cause(signalled(11), kill_reason(), None, ""), "killed by signal 11 (SIGSEGV)"),
    ];
    for (cause, text) in cases {
        assert_eq!(cause.to_string(), text);
    }

    assert!(!exit_cause(exited(2), None, reported_failure(false), "").is_retryable());
    assert!(exit_cause(exited(2), None, None, "").is_retryable());
    let cause = exit_cause(exited(2), None, reported_failure(false), "");
    assert!(
        matches!(cause, ExitCause::Code { damaged_checkpoint: Some(Step(7)), .. }),
        "{cause:?}"
    );
}

/// Creates a worker context for a host with two GPUs.
fn test_context(folder: &TempDir, control_groups: ControlGroups) -> Arc<WorkerContext> {
    let config = ClusterConfig::default();
    let worker_folder = WorkerFolder::open(folder.path()).expect("opens");
    let uri = format!("file://{}", folder.path().display());
    let store = Store::open(&config.store, &uri).expect("opens");
    let spooler = Spooler::start(worker_folder.logs_dir(), 1 << 20).expect("starts");

    Arc::new(WorkerContext {
        lazy_gpu_test: Default::default(),
        version: String::new(),
        cluster_access: Default::default(),
        tracking_url: String::new(),
        tracking_secret: Secret::new("tracking"),
        watched_tasks: Default::default(),
        binary_path: PathBuf::new(),
        resources: HostResources { gpus: GpuList::Count(2).gpus(), ..HostResources::default() },
        control_groups,
        fences: Default::default(),
        stop_timeout: Duration::from_secs(60),
        suspension_timeout: Duration::ZERO,
        scratch_dir: PathBuf::new(),
        data_plane: DataPlane::from_config(&config),
        archive: OutputArchiver::start(
            store.clone(),
            worker_folder.logs_dir(),
            spooler.upload_ready.clone(),
        ),
        store: config.store,
        serve: config.serve,
        fork_servers: Arc::default(),
        snapshots: Arc::default(),
        spawner: Spawner::start().expect("starts"),
        ledger: Arc::new(Ledger::new()),
        spooler,
        gpu_meter: crate::host::usage::GpuMeter::new(PathBuf::new()),
        folders: Arc::new(RunFolders::new(
            folder.path().join("runs"),
            store.clone(),
            "w1".parse().expect("a name"),
        )),
        diagnostics_writer: DiagnosticsWriter::new(store),
    })
}

/// Creates a user program that runs a shell script.
fn shell_program(script: &str) -> TaskProgram {
    TaskProgram {
        app: None,
        private_workdir: None,
        saves_rerun_changes: false,
        tenancy: None,
        provenance: None,
        note: None,
        input: Vec::new(),
        failure_file: None,
        channel_server: None,
        source: None,
        checkpoints: None,
        layout: None,
        metrics: None,
        watch: Default::default(),
        serving: None,
        path: "sh".into(),
        arguments: vec!["-c".into(), script.into()],
        folder: Some("/usr".into()),
        environment: [("X".to_owned(), "seen".to_owned())].into(),
        gpus: None,
        needs_gpu: false,
        control: ControlChannel::Signals,
        generation: Generation(1),
        rank: Rank(0),
        is_spare: false,
        standby_role: Default::default(),
        rank_offer: None,
    }
}

/// Runs a script to completion, after queueing `order` for it.
async fn run_script(
    script: &str,
    resources: GrantedResources,
    control_groups: ControlGroups,
    order: Option<RankOrder>,
) -> ExitCause {
    let folder = tempfile::tempdir().expect("a folder");
    let context = test_context(&folder, control_groups);
    let name = "command".parse().expect("a name");
    let id = TaskId { workload: name, generation: Generation(1), rank: Rank(0) };
    let record_path = folder.path().join("record");

    let (task, handle) = Task::new(id, shell_program(script), resources, record_path, context);
    if let Some(order) = order {
        handle.deliver(order);
    }
    task.admit_and_run(&mut None, &mut None).await.expect("it starts")
}

#[tokio::test]
async fn program_exit_code_and_stderr_are_reported() {
    let script = "read line; echo \"$X in $PWD sees '$CUDA_VISIBLE_DEVICES'$line\" >&2; exit 3";
    for (gpus, expected) in [(vec![1], "'1'"), (vec![0, 1], "'0,1'"), (vec![], "''")] {
        let resources = GrantedResources { gpus, ..GrantedResources::default() };
        let message = format!("seen in /usr sees {expected}");
        let cause = ExitCause::Code { code: 3, message, retryable: true, damaged_checkpoint: None };
        assert_eq!(run_script(script, resources, ControlGroups::none(), None).await, cause);
    }
}

#[tokio::test]
async fn program_without_socket_is_stopped_by_sigterm() {
    let stop = RankOrder::stop("enough");
    let resources = GrantedResources::default();
    let cause = run_script("sleep 600; exit 1", resources, ControlGroups::none(), Some(stop)).await;
    assert_eq!(cause, ExitCause::Signal { signal: 15, message: String::new() });
}

#[tokio::test]
async fn program_over_memory_limit_is_killed() {
    let limit = ByteSize(32 << 20);
    let resources = || GrantedResources { memory: Some(limit), ..GrantedResources::default() };
    // The kernel enforces the limit if this process may create child cgroups. Polling works
    // everywhere.
    for control_groups in [ControlGroups::open("test"), ControlGroups::none()] {
        // `tail` buffers the last 96 MB of an endless stream.
        let cause =
            run_script("cat /dev/zero | tail -c 96M", resources(), control_groups, None).await;
        assert_eq!(cause, ExitCause::OutOfMemory { limit });
        assert!(cause.is_retryable());
    }
}
