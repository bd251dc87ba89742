//! Tests hosts that restrict namespaces, which `capabilities/restricted_host.py` imitates.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use crate::common::host::lacks_user_namespaces;
use crate::common::lease::with_long_lease;
use crate::common::{
    CommandOutput, RunningProcess, ScratchDir, assert_output_contains, binary_under_test,
    build_cli_command, cluster_binary, invoke_cli_json, invoke_cli_ok, new_scratch_dir, repo_path,
    run, wait_for_workers,
};
use crate::containers::{compile_test_binary, write_image_layout};

/// Prints what a project's program sees of the cluster's folder `$1`, of `/opt/ml` and of its own
/// privileges, and the processes that are left beside it.
const INSPECT_SCRIPT: &str = r#"
cat "$1/token" 2>/dev/null
echo saved > /opt/ml/model/file
ls /opt/ml/input/config/hyperparameters.json
grep CapEff /proc/$$/status
read children < /proc/$$/task/$$/children
echo "children: $children"
"#;

/// Serves `s3://generated/big`, which is too large to download, and prints the settings for it.
const S3_SERVER_SCRIPT: &str = r#"
import json, signal
from harness.generated_s3 import GeneratedObject, GeneratedS3
server = GeneratedS3()
server.objects["big/file"] = GeneratedObject(1 << 30)
print(json.dumps({"settings": server.cluster_settings()}), flush=True)
signal.pause()
"#;

/// `cluster up` on an imitated host, with a folder `work` that holds an image.
struct RestrictedCluster {
    _process: RunningProcess,
    dir: PathBuf,
    work_dir: PathBuf,
    folder: ScratchDir,
}

impl RestrictedCluster {
    /// Returns `None` if the test has to be skipped.
    fn start(kind: &str) -> Option<Self> {
        Self::start_with_settings(kind, "")
    }

    fn start_with_settings(kind: &str, settings: &str) -> Option<Self> {
        let folder = new_scratch_dir();
        fs::set_permissions(&*folder, fs::Permissions::from_mode(0o755)).expect("opened");
        if !compile_test_binary(&folder) {
            eprintln!("SKIPPED: images: `cc -static` does not work here");
            return None;
        }
        let work_dir = folder.join("work");
        fs::create_dir(&work_dir).expect("created");
        fs::rename(write_image_layout(&folder), work_dir.join("image")).expect("moved");

        let dir = folder.join("cluster");
        let up = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
        let mut command = Command::new("python3");
        command.arg(repo_path("tests/cluster/capabilities/restricted_host.py")).arg(kind);
        let config_file = folder.join("cluster.toml");
        fs::write(&config_file, with_long_lease(settings)).expect("written");
        command.arg(up.get_program()).args(up.get_args()).arg("--config").arg(config_file);
        for (name, value) in up.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }

        let mut process = RunningProcess::start(&mut command);
        process.wait_for("up", |event| event["event"] == "up");
        wait_for_workers(&dir, 1);
        Some(Self { _process: process, dir, work_dir, folder })
    }

    /// Starts a root worker with roles on, and a project `a` that may read the folder `work`.
    fn start_with_roles(kind: &str, roles_command: &str) -> Option<Self> {
        Self::start_with_roles_and_settings(kind, roles_command, "")
    }

    fn start_with_roles_and_settings(
        kind: &str,
        roles_command: &str,
        settings: &str,
    ) -> Option<Self> {
        if !nix::unistd::geteuid().is_root() {
            eprintln!("SKIPPED: this test needs root");
            return None;
        }

        let cluster = Self::start_with_settings(kind, settings)?;
        let add_project = format!("project add a --folder {}", cluster.work_dir.display());
        for line in ["user add ada --administrator", &add_project, roles_command] {
            invoke_cli_ok(&cluster.dir, line);
        }
        Some(cluster)
    }

    fn invoke(&self, line: &str) -> CommandOutput {
        self.invoke_args(&Vec::from_iter(line.split(' ')))
    }

    fn invoke_args(&self, args: &[&str]) -> CommandOutput {
        run(build_cli_command(&self.dir, args).current_dir(&self.work_dir))
    }

    /// Returns the doctor's first finding about capabilities that contains `text`.
    fn finding(&self, text: &str) -> Value {
        let report = invoke_cli_json(&self.dir, &["doctor"]).last_json();
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let is_wanted =
            |it: &&Value| it["check"] == "capabilities" && it.to_string().contains(text);
        findings.find(is_wanted).cloned().unwrap_or_else(|| panic!("no `{text}` in {report}"))
    }

    /// Runs [`INSPECT_SCRIPT`] as a SageMaker job of project `a`.
    fn assert_job_has_opt_ml_and_no_privileges(&self) {
        let dir = self.dir.to_str().expect("UTF-8");
        let args = ["--project", "a", "run", "--sagemaker", "--name", "job", "--"];
        let script = ["sh", "-c", INSPECT_SCRIPT, "sh", dir];
        let output = self.invoke_args(&[&args[..], &script].concat()).expect_code(0);

        let expected =
            ["/opt/ml/input/config/hyperparameters.json", "CapEff:\t0000000000000000", "children:"];
        assert_eq!(Vec::from_iter(output.stdout.lines().map(str::trim)), expected, "{output:?}");
    }
}

#[test]
fn work_that_needs_mounts_is_refused_with_the_doctors_remedy() {
    let Some(cluster) = RestrictedCluster::start("no-namespaces") else { return };

    let finding = cluster.finding("cannot mount file systems");
    assert_eq!(finding["state"], "warning");
    let advice = finding["advice"].as_str().expect("advice");
    let remedy = advice.strip_suffix(", then restart the worker").expect("a remedy");

    for line in ["run --image ./image", "run --network-isolation true"] {
        let refusal = cluster.invoke(line).expect_code(2);
        assert_output_contains(&refusal, "no worker can run it");
        assert_output_contains(&refusal, remedy);
    }

    // A training job has a fallback.
    let job = cluster.invoke("run --sagemaker --name job true").expect_code(0);
    assert_output_contains(&job, "does not allow a private /opt/ml");
    assert_output_contains(&job, remedy);
}

#[test]
fn root_worker_gives_projects_user_namespaces_that_they_cannot_create() {
    if lacks_user_namespaces() {
        return;
    }
    let kind = "privileged-user-namespaces";
    let Some(cluster) = RestrictedCluster::start_with_roles(kind, "roles on --strict=false") else {
        return;
    };

    let attempt = cluster.invoke("--project a run --name own -- unshare --user true");
    assert_output_contains(&attempt.expect_code(1), "Operation not permitted");

    let image = cluster.invoke("--project a run --image ./image").expect_code(0);
    assert_eq!(image.stdout, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    cluster.assert_job_has_opt_ml_and_no_privileges();
    cluster.invoke("--project a run --network-isolation --name isolated true").expect_code(0);
}

#[test]
fn build_works_while_the_host_holds_the_seccomp_listener() {
    if Command::new("buildah").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: builds with roles: needs root and buildah");
    }
    let kind = "privileged-user-namespaces";
    let Some(cluster) = RestrictedCluster::start_with_roles(kind, "roles on --strict=false") else {
        return;
    };

    let context = cluster.work_dir.join("context");
    fs::create_dir(&context).expect("created");
    fs::copy(cluster.folder.join("program"), context.join("program")).expect("copied");
    let dockerfile = "FROM scratch\nCOPY program /\nRUN [\"/program\", \"exit\", \"0\"]\n";
    fs::write(context.join("Dockerfile"), dockerfile).expect("written");

    cluster.invoke("--project a build context -t built").expect_code(0);
}

#[test]
fn root_worker_runs_images_of_projects_without_any_user_namespace() {
    let kind = "no-user-namespaces";
    let Some(cluster) = RestrictedCluster::start_with_roles(kind, "roles on --strict") else {
        return;
    };

    // The second run must not see the first one's file.
    for name in ["first", "second"] {
        let line = format!("--project a run --image ./image --name {name}");
        let image = cluster.invoke(&line).expect_code(0);
        assert!(image.stdout.ends_with("old=0 kept=1 mine=0 written=1"), "{image:?}");
        assert!(!image.stdout.contains("uid=0"), "{image:?}");
        assert_output_contains(&image, "instead of the image's user 7");
    }
    cluster.assert_job_has_opt_ml_and_no_privileges();

    let line = "--project a run --sagemaker --name setuid grep NoNewPrivs /proc/self/status";
    assert_eq!(cluster.invoke(line).expect_code(0).stdout, "NoNewPrivs:\t1");

    let refusal = cluster.invoke("--project a run --network-isolation true").expect_code(2);
    assert_output_contains(&refusal, "cannot create user namespaces");
    assert_eq!(cluster.finding("cannot create user namespaces")["state"], "warning");
}

#[test]
fn image_gets_its_user_after_a_streamed_channel_was_mounted() {
    if lacks_user_namespaces() {
        return;
    }
    if fs::File::open("/dev/fuse").is_err() {
        return eprintln!("SKIPPED: this test needs root and /dev/fuse");
    }

    let mut python = Command::new("python3");
    python.args(["-B", "-c", S3_SERVER_SCRIPT]).current_dir(repo_path("benches"));
    let mut server = RunningProcess::start(&mut python);
    let event = server.wait_for("the S3 server", |event| event["settings"].is_string());
    let settings = event["settings"].as_str().expect("settings");

    let kind = "privileged-user-namespaces";
    let cluster =
        RestrictedCluster::start_with_roles_and_settings(kind, "roles on --strict=false", settings);
    let Some(cluster) = cluster else { return };
    invoke_cli_ok(&cluster.dir, "project set a --bucket generated");

    let line = "--project a run --image ./image --data in=s3://generated/big --stream in";
    let image = cluster.invoke(line).expect_code(0);
    assert!(image.stdout.contains("uid=7"), "{image:?}");
    assert!(!image.stderr.contains("downloading it"), "{image:?}");
    assert!(!image.stderr.contains("read-only"), "{image:?}");
}

#[test]
fn image_is_copied_if_only_root_may_mount_overlays() {
    if lacks_user_namespaces() {
        return;
    }
    let kind = "privileged-overlays";
    let Some(cluster) = RestrictedCluster::start_with_roles(kind, "roles on --strict=false") else {
        return;
    };

    let image = cluster.invoke("--project a run --image ./image").expect_code(0);
    assert_eq!(image.stdout, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    assert_output_contains(&image, "so the image is copied");
}

#[test]
fn links_out_of_a_large_channel_resolve_without_overlays() {
    let kind = "no-user-namespaces";
    let Some(cluster) = RestrictedCluster::start_with_roles(kind, "roles on --strict=false") else {
        return;
    };

    // The folder is too large to copy, and is not the one that `cluster run` uploads.
    let data_dir = cluster.folder.join("data");
    let channel = data_dir.join("snapshot");
    fs::create_dir_all(&channel).expect("created");
    fs::File::create(channel.join("large")).and_then(|it| it.set_len(65 << 20)).expect("written");
    fs::write(data_dir.join("blob"), "content").expect("written");
    symlink("../blob", channel.join("link")).expect("linked");
    invoke_cli_ok(&cluster.dir, &format!("project set a --folder {}", data_dir.display()));

    let run = format!("--project a run --sagemaker --data in={}", channel.display());
    let link = "/opt/ml/input/data/in/link";
    let on_host = cluster.invoke(&format!("{run} --name host -- cat {link}")).expect_code(0);
    assert_eq!(on_host.stdout, "content");
    cluster.invoke(&format!("{run} --name image --image ./image -- open {link}")).expect_code(0);
}

#[test]
fn apparmor_accepts_the_profile_and_a_rejected_one_is_not_left_behind() {
    let Some(parser) = std::env::var_os("COHORT_TEST_APPARMOR_PARSER") else {
        return eprintln!("SKIPPED: COHORT_TEST_APPARMOR_PARSER does not name AppArmor 4's parser");
    };
    if lacks_user_namespaces() {
        return;
    }

    let profile = run(cluster_binary().args(["doctor", "--print-apparmor-profile"])).expect_code(0);
    assert!(profile.stdout.contains("  userns,"), "{profile:?}");

    // The profile goes to a private `/etc`, and is compiled but never loaded.
    let folder = &*new_scratch_dir();
    let install = |parser_options: &str| {
        let wrapper = folder.join("apparmor_parser");
        let parser = Path::new(&parser).display();
        let options = format!("--skip-kernel-load --skip-cache {parser_options}");
        fs::write(&wrapper, format!("#!/bin/sh\nexec '{parser}' {options} \"$@\"\n"))
            .and_then(|()| fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755)))
            .expect("written");

        let script = r#"
            mount -t tmpfs etc /etc && mkdir /etc/apparmor.d || exit
            PATH=$1:$PATH "$0" doctor --install-apparmor-profile >&2
            status=$?
            find /etc/apparmor.d -type f -exec cat {} +
            exit $status"#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script]);
        run(command.arg(binary_under_test()).arg(folder))
    };

    assert_eq!(install("").expect_code(0).stdout, profile.stdout);

    // Without its folder, the parser does not know ABI 4.0, as on an earlier release.
    let rejected = install("--base /etc").expect_code(2);
    assert_output_contains(&rejected, "it needs AppArmor 4");
    assert_eq!(rejected.stdout, "");
}
