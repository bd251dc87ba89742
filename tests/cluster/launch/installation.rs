//! Tests where `cluster launch ssh` puts each host's files, and what systemd then starts. The
//! script is real; ssh, systemd and the servers are mocks.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{search_path_with, write_script};
use crate::common::{self, CommandOutput, new_scratch_dir, run};

/// Runs the command on this machine. `gpu1.alias` is another name of `gpu1`.
const MOCK_SSH: &str = r#"cd && MOCK_HOST=${2%.alias} exec bash -c "$3""#;
/// `nas` exports the home that the other hosts mount.
const MOCK_STAT: &str = r#"if [ "$MOCK_HOST" = nas ]; then echo xfs; else echo nfs; fi"#;
/// Starts a role as systemd would after a reboot, from the unit file `$1`.
const BOOT_SCRIPT: &str = r#"
setting() { sed -n "s/^$1=//p" "$unit" | sed "s|%h|$HOME|; s|%i|$role|"; }
unit=$1 role=$2
cd "$(setting WorkingDirectory)" && exec $(setting ExecStart)
"#;

/// Hosts that all have the same home folder.
struct MockHosts<'a> {
    folder: &'a Path,
}

impl<'a> MockHosts<'a> {
    fn new(folder: &'a Path, uid: u32) -> Self {
        // A server only reports its worker name, its coordinator's number, and its folder.
        let mock_cluster = format!(
            r#"case $1 in
            coordinator | worker) echo $(sed -n 's/^\(name\|node\) = //p' host.toml) "${{PWD#"$HOME"/}}" ;;
            --version | --config) ;;
            doctor) echo "${{0#"$HOME"/}} $*" >>~/doctor.log ;;
            *) exec {} "$@" ;;
            esac"#,
            env!("CARGO_BIN_EXE_cluster")
        );
        let mock_id = format!("echo {uid}");
        let scripts = [
            ("cluster", mock_cluster.as_str()),
            ("id", mock_id.as_str()),
            ("ssh", MOCK_SSH),
            ("stat", MOCK_STAT),
            ("uname", r#"echo "$MOCK_HOST""#),
            ("systemctl", "true"),
            ("loginctl", "true"),
            ("sudo", r#"exec "${@:2}""#),
            ("boot", BOOT_SCRIPT),
        ];
        for (name, script) in scripts {
            write_script(&folder.join("bin").join(name), script);
        }

        fs::create_dir(folder.join("home")).expect("created");
        Self { folder }
    }

    fn run(&self, command: &mut Command) -> CommandOutput {
        command.env("PATH", search_path_with(&self.folder.join("bin")));
        run(command.env("HOME", self.folder.join("home")).current_dir(self.folder))
    }

    fn launch(&self, hosts: &[&str]) -> CommandOutput {
        let args = ["launch", "ssh", "--apply", "--store", "file:///shared"];
        self.run(common::cluster_binary().args(args).args(hosts))
    }

    /// Returns what a user's service prints on `host`.
    fn boot(&self, host: &str, role: &str) -> String {
        let unit = self.folder.join("home/.config/systemd/user/cohort@.service");
        let mut boot = Command::new(self.folder.join("bin/boot"));
        self.run(boot.arg(unit).arg(role).env("MOCK_HOST", host)).expect_code(0).stdout
    }
}

#[test]
fn hosts_that_share_a_home_keep_their_own_identity() {
    let folder = &*new_scratch_dir();
    let hosts = MockHosts::new(folder, 1000);
    hosts.launch(&["gpu1", "nas", "gpu2", "gpu3"]).expect_code(0);

    assert_eq!(hosts.boot("gpu1", "coordinator"), r#"1 "gpu1" cohort/hosts/gpu1"#);
    assert_eq!(hosts.boot("nas", "coordinator"), r#"2 "nas" cohort"#);
    assert_eq!(hosts.boot("gpu2", "coordinator"), r#"3 "gpu2" cohort/hosts/gpu2"#);
    assert_eq!(hosts.boot("gpu3", "worker"), r#"1 "gpu3" cohort/hosts/gpu3"#);

    // The units are enabled in the shared home, so systemd starts them on every host.
    assert!(hosts.boot("gpu3", "coordinator").contains("runs no coordinator"));
    assert!(hosts.boot("login", "worker").contains("runs no worker"));

    let output = hosts.launch(&["gpu1.alias"]).expect_code(2);
    common::assert_output_contains(&output, "also has the hostname `gpu1`");
}

#[test]
fn hosts_of_an_earlier_release_keep_their_data_in_a_shared_home() {
    let folder = &*new_scratch_dir();
    let hosts = MockHosts::new(folder, 1000);
    let cohort_dir = folder.join("home/cohort");
    for data_dir in ["raft/1", "worker-gpu1", "worker-gpu2"] {
        fs::create_dir_all(cohort_dir.join("state").join(data_dir)).expect("created");
    }
    fs::write(cohort_dir.join("host.toml"), "[worker]\nname = \"gpu2\"\n").expect("written");
    fs::write(cohort_dir.join("token"), "old").expect("written");

    for _ in 0..2 {
        hosts.launch(&["gpu1", "gpu2", "new"]).expect_code(0);
    }

    let exists = |path: &str| cohort_dir.join(path).exists();
    assert!(exists("hosts/gpu1/state/raft/1") && exists("hosts/gpu2/state/worker-gpu2"));
    assert_eq!(["hosts/new/state", "state/state", "token"].map(exists), [false; 3]);
}

#[test]
fn a_system_service_runs_the_program_from_usr_local_bin() {
    if common::host::lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    let hosts = MockHosts::new(folder, 0);
    // The private mounts keep the installation out of this machine's folders.
    let script = r#"
        for path in /etc/systemd /usr/local/bin; do mount -t tmpfs tmpfs $path; done
        for host in nas gpu1; do
            mkdir $host
            (cd $host && "$0" launch ssh --apply --store file:///shared $host >/dev/null)
            grep ^ExecStart /etc/systemd/system/cohort@.service
            boot /etc/systemd/system/cohort@.service worker
        done"#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "bash", "-ec", script]);
    let output = hosts.run(command.arg(env!("CARGO_BIN_EXE_cluster"))).expect_code(0);

    let exec_start = "ExecStart=/usr/local/bin/cluster %i --config host.toml";
    let expected = [exec_start, r#"1 "nas" cohort"#, exec_start, r#"1 "gpu1" cohort/hosts/gpu1"#];
    assert_eq!(Vec::from_iter(output.stdout.lines()), expected);
}

#[test]
fn the_apparmor_profile_is_installed_only_on_request() {
    if common::host::lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    let hosts = MockHosts::new(folder, 1000);
    // Only `restricted`, `asked` and `remembered` have Ubuntu's setting.
    let script = r#"
        launch() { "$0" launch ssh --apply --store file:///shared "$1"; }
        mount -t tmpfs tmpfs /proc/sys/kernel
        COHORT_APPARMOR=on launch unrestricted
        echo 1 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
        COHORT_APPARMOR=off launch restricted
        COHORT_APPARMOR=on launch asked
        launch remembered"#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "bash", "-ec", script]);
    hosts.run(command.arg(env!("CARGO_BIN_EXE_cluster"))).expect_code(0);

    let calls = fs::read_to_string(folder.join("home/doctor.log")).expect("written");
    let expected = ["asked", "remembered"]
        .map(|host| format!("cohort/hosts/{host}/cluster doctor --install-apparmor-profile"));
    assert_eq!(Vec::from_iter(calls.lines()), expected);
}
