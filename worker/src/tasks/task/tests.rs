//! Every way to end, and programs that know nothing of this cluster.

use api::config::ClusterConfig;
use api::protocol::data_plane::DataPlane;
use api::resources::GpuList;
use api::resources::HostResources;
use api::units::ByteSize;
use api::{Generation, Rank, Step};
use store::Store;
use tempfile::TempDir;

use super::reports::Failed;
use super::*;
use crate::host::cgroup::ControlGroups;
use crate::host::folder::Folder;
use crate::output::archive::Archive;
use crate::output::flight::FlightKeeper;
use crate::output::spool::Spooler;
use crate::tasks::ledger::Ledger;
use crate::tasks::process::Spawner;
use crate::tasks::program::Control;
use crate::tasks::run_folder::RunFolders;

#[test]
fn every_way_to_end_has_its_cause() {
    let exited = |code: i32| ExitStatus::from_raw(code << 8);
    let signalled = ExitStatus::from_raw;
    let order = || Some("superseded".to_owned());
    let said =
        |retryable| Some(Failed { message: "said".into(), retryable, damaged: Some(Step(7)) });
    let table = [
        (exit_cause(exited(0), None, None, "x"), "completed"),
        // It was already gone when the order came.
        (exit_cause(exited(0), order(), None, "x"), "completed"),
        (exit_cause(exited(3), order(), None, "x"), "exited with code 3: x"),
        (exit_cause(exited(2), None, said(false), "x"), "exited with code 2: said"),
        (exit_cause(signalled(9), None, None, "x"), "killed by signal 9 (SIGKILL): x"),
        (exit_cause(signalled(9), order(), None, "x"), "stopped by its worker: superseded"),
        // A crash is a crash, whatever was ordered meanwhile.
        (exit_cause(signalled(11), order(), None, ""), "killed by signal 11 (SIGSEGV)"),
    ];
    for (cause, text) in table {
        assert_eq!(cause.to_string(), text);
    }
    assert!(!exit_cause(exited(2), None, said(false), "").is_retryable());
    assert!(exit_cause(exited(2), None, None, "").is_retryable());
    let told = exit_cause(exited(2), None, said(false), "");
    assert!(matches!(told, ExitCause::Code { damaged: Some(Step(7)), .. }), "{told:?}");
}

/// A worker's surroundings of tasks, on a host with two GPUs.
fn surroundings(folder: &TempDir, control_groups: ControlGroups) -> Arc<Surroundings> {
    let config = ClusterConfig::default();
    let opened = Folder::open(folder.path()).expect("opens");
    let uri = format!("file://{}", folder.path().display());
    let store = Store::open(&config.store, &uri).expect("opens");
    let spooler = Spooler::start(opened.logs(), 1 << 20).expect("starts");
    Arc::new(Surroundings {
        first_use: Default::default(),
        version: String::new(),
        access: Default::default(),
        tracking_url: String::new(),
        tracking_secret: Secret::new("tracking"),
        watched: Default::default(),
        program: PathBuf::new(),
        resources: HostResources { gpus: GpuList::Count(2).gpus(), ..HostResources::default() },
        control_groups,
        fences: Default::default(),
        stop_timeout: Duration::from_secs(60),
        stopped_timeout: Duration::ZERO,
        scratch: PathBuf::new(),
        data: DataPlane::of(&config),
        archive: Archive::start(store.clone(), opened.logs(), spooler.grown.clone()),
        store: config.store,
        serve: config.serve,
        warm: Arc::default(),
        spawner: Spawner::start().expect("starts"),
        ledger: Arc::new(Ledger::new()),
        spooler,
        gpu_meter: crate::host::usage::GpuMeter::new(PathBuf::new()),
        folders: Arc::new(RunFolders::new(
            folder.path().join("runs"),
            store.clone(),
            "w1".parse().expect("a name"),
        )),
        flights: FlightKeeper::new(store),
    })
}

/// A command of a user, as the next kind of workload has it.
fn command(script: &str) -> Program {
    Program {
        app: None,
        working: None,
        tenancy: None,
        inquiry: None,
        note: None,
        input: Vec::new(),
        failure: None,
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
        control: Control::Signals,
        generation: Generation(1),
        rank: Rank(0),
        is_spare: false,
        offer: None,
    }
}

/// Runs it to its end, after `order`.
async fn end_of(
    script: &str,
    granted: GrantedResources,
    control_groups: ControlGroups,
    order: Option<RankOrder>,
) -> ExitCause {
    let folder = tempfile::tempdir().expect("a folder");
    let shared = surroundings(&folder, control_groups);
    let name = "command".parse().expect("a name");
    let id = TaskId { workload: name, generation: Generation(1), rank: Rank(0) };
    let record = folder.path().join("record");
    let (task, handle) = Task::new(id, command(script), granted, record, shared);
    if let Some(order) = order {
        handle.deliver(order);
    }
    task.live(&mut None, &mut None).await.expect("it starts")
}

#[tokio::test]
async fn any_program_ends_with_its_code() {
    let script = "read line; echo \"$X in $PWD sees '$CUDA_VISIBLE_DEVICES'$line\" >&2; exit 3";
    for (gpus, expected) in [(vec![1], "'1'"), (vec![0, 1], "'0,1'"), (vec![], "''")] {
        let granted = GrantedResources { gpus, ..GrantedResources::default() };
        let message = format!("seen in /usr sees {expected}");
        let cause = ExitCause::Code { code: 3, message, retryable: true, damaged: None };
        assert_eq!(end_of(script, granted, ControlGroups::none(), None).await, cause);
    }
}

#[tokio::test]
async fn a_program_that_reads_no_orders_is_asked_to_leave_by_a_signal() {
    let stop = RankOrder::stop("enough");
    let granted = GrantedResources::default();
    let cause = end_of("sleep 600; exit 1", granted, ControlGroups::none(), Some(stop)).await;
    assert_eq!(cause, ExitCause::Signal { signal: 15, message: String::new() });
}

#[tokio::test]
async fn a_program_that_uses_more_memory_than_it_was_given_is_killed_for_it() {
    let limit = ByteSize(32 << 20);
    let granted = || GrantedResources { memory: Some(limit), ..GrantedResources::default() };
    // By the kernel where this process may divide its control group; by looking at it anywhere.
    for control_groups in [ControlGroups::open("test"), ControlGroups::none()] {
        // Keeps the last 96 MB of what has no end.
        let cause = end_of("cat /dev/zero | tail -c 96M", granted(), control_groups, None).await;
        assert_eq!(cause, ExitCause::OutOfMemory { limit });
        assert!(cause.is_retryable());
    }
}
