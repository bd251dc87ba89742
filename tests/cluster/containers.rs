//! Tests `cluster run --image`, which runs a process in an image's filesystem without a container
//! runtime.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    self, CommandOutput, build_cli_command, cluster_up_with_slots, eventually, fetch_job_status,
    invoke_cli, new_scratch_dir, run,
};

/// A C program that is linked statically, so it needs no other files in the image.
const TEST_PROGRAM_SOURCE: &str = r#"
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>
int main(int count, char **words) {
    const char *what = count > 1 ? words[1] : "none";
    if (!strcmp(what, "tell")) {
        char folder[4096];
        FILE *old = fopen("/data/old", "r"), *kept = fopen("/data/kept", "r");
        FILE *mine = fopen("/data/mine", "r");
        FILE *written = fopen("/data/mine", "w");
        printf("%s %s %s uid=%d old=%d kept=%d mine=%d written=%d\n", getenv("FROM_IMAGE"), getenv("RANK"),
               getcwd(folder, 4096), getuid(), !!old, !!kept, !!mine, !!written);
    } else if (!strcmp(what, "eat")) {
        for (;;) memset(malloc(1 << 20), 1, 1 << 20);
    } else if (!strcmp(what, "daemon")) {
        if (!fork()) { setsid(); if (fork()) _exit(0); }
        FILE *pid = fopen(getenv("PIDS"), "a");
        fprintf(pid, "%d\n", getpid());
        fclose(pid);
        sleep(1000);
    } else if (!strcmp(what, "serve")) {
        struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(atoi(getenv("PORT")))};
        int door = socket(AF_INET, SOCK_STREAM, 0), yes = 1;
        setsockopt(door, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
        if (bind(door, (struct sockaddr *)&at, sizeof at) || listen(door, 9)) return 1;
        for (;;) {
            char text[4096];
            int caller = accept(door, 0, 0);
            read(caller, text, sizeof text);
            const char *answer = count > 2 ? getenv("FROM_IMAGE") : text;
            dprintf(caller, "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 4\r\n\r\n%.4s", answer);
            shutdown(caller, SHUT_WR);
            while (read(caller, text, sizeof text) > 0);
            close(caller);
        }
    } else if (!strcmp(what, "open")) {
        return !fopen(words[2], "r");
    } else if (!strcmp(what, "exit")) {
        return atoi(words[2]);
    }
    return 0;
}
"#;

/// Compiles the test program to `folder/program`, and returns whether that succeeded.
pub fn compile_test_binary(folder: &Path) -> bool {
    fs::write(folder.join("program.c"), TEST_PROGRAM_SOURCE).expect("written");
    let mut cc = Command::new("cc");
    let compile_status =
        cc.args(["-static", "-o", "program", "program.c"]).current_dir(folder).status();
    compile_status.is_ok_and(|status| status.success())
}

/// Adds a file to an image layout, and returns its digest.
fn write_blob(layout_dir: &Path, content: &[u8]) -> String {
    let digest: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
    fs::create_dir_all(layout_dir.join("blobs/sha256")).expect("created");
    fs::write(layout_dir.join("blobs/sha256").join(&digest), content).expect("written");
    format!("sha256:{digest}")
}

/// Writes an OCI image layout with two layers. The first contains the test binary, and the second
/// deletes a file from the first.
pub fn write_image_layout(folder: &Path) -> PathBuf {
    let layout_dir = folder.join("image");
    let write_layer = |name: &str, files: &[(&str, &Path)]| {
        let root = folder.join(name);
        for (path, source) in files {
            let destination = root.join(path);
            fs::create_dir_all(destination.parent().expect("in a folder")).expect("created");
            fs::copy(source, destination).expect("copied");
        }
        let tar_output = Command::new("tar").args(["-c", "."]).current_dir(root).output();
        write_blob(&layout_dir, &tar_output.expect("tar runs").stdout)
    };

    let binary = folder.join("program");
    let empty_file = folder.join("empty");
    fs::write(&empty_file, "").expect("written");
    let lower_files =
        [("bin/program", &*binary), ("data/old", &*empty_file), ("data/kept", &*empty_file)];
    let layers = [
        write_layer("lower", &lower_files),
        // `.wh.old` is an OCI whiteout, which deletes `old`.
        write_layer("upper", &[("data/.wh.old", &empty_file)]),
    ];

    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let write_json_blob =
        |document: Value| write_blob(&layout_dir, document.to_string().as_bytes());
    let config = write_json_blob(json!({
        "architecture": architecture, "os": "linux",
        "config": {
            "Env": ["FROM_IMAGE=yes", "PATH=/bin"], "Entrypoint": ["program"], "Cmd": ["tell"],
            "WorkingDir": "/data", "User": "7:8",
        },
        "rootfs": { "type": "layers", "diff_ids": layers },
    }));

    let layers: Vec<Value> = layers.iter().map(|layer| json!({ "digest": layer })).collect();
    let manifest = write_json_blob(json!({ "config": { "digest": config }, "layers": layers }));
    let index = json!({ "manifests": [{ "digest": manifest }] });
    fs::write(layout_dir.join("index.json"), index.to_string()).expect("written");
    layout_dir
}

#[test]
fn an_image_runs_without_a_container_runtime() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    if !compile_test_binary(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }

    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);
    write_image_layout(folder);
    let run_image = |options: &[&str], image_args: &[&str]| -> CommandOutput {
        let args = [&["run", "--image", "./image"], options, image_args].concat();
        run(build_cli_command(&dir, &args).current_dir(folder))
    };

    // Writes to the image's filesystem do not persist across runs.
    for _ in 0..2 {
        let stdout = run_image(&[], &[]).expect_code(0).stdout;
        assert_eq!(stdout, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    }

    // The job records the image id, which is the digest of the image's config blob.
    run_image(&["--name", "recorded"], &[]).expect_code(0);
    let id = fetch_job_status(&dir, "recorded")["provenance"]["image"]
        .as_str()
        .map(|id| id.replace(':', "/"));
    assert!(folder.join("image/blobs").join(id.expect("an id")).is_file());

    // A read-only image rejects even temporary writes.
    let read_only_output = run_image(&["--read-only"], &["--", "tell"]).expect_code(0).stdout;
    assert!(read_only_output.contains("mine=0 written=0"), "{read_only_output}");

    let stdout = run_image(&[], &["--", "tell"]).expect_code(0).stdout;
    assert!(stdout.contains(&format!(" {} ", folder.display())), "{stdout}");
    run_image(&[], &["--", "exit", "7"]).expect_code(7);
    let oom_run = run_image(&["--memory", "64MiB"], &["--", "eat"]);
    assert!(oom_run.code != 0 && oom_run.stderr.contains("more than 64 MiB"), "{oom_run:?}");

    // Stopping the job kills all processes that it started.
    let pid_file = folder.join("pids");
    let variable = format!("PIDS={}", pid_file.display());
    let options = ["--detach", "--name", "daemon", "--env", &variable];
    run_image(&options, &["--", "daemon"]).expect_code(0);
    let pids: Vec<String> = eventually("both processes run", || {
        let pids = fs::read_to_string(&pid_file).ok()?;
        (pids.lines().count() == 2).then(|| pids.lines().map(str::to_owned).collect())
    });

    invoke_cli(&dir, &["stop", "daemon"]).expect_code(0);
    eventually("it has stopped", || {
        (fetch_job_status(&dir, "daemon")["phase"] == "stopped").then_some(())
    });
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        assert!(stat.is_empty() || stat.contains(") Z "), "{stat}");
    }

    // Each invalid image produces a clear one-line error.
    let not_found_error = invoke_cli(&dir, &["run", "--image", "./nothing"]).expect_code(2);
    assert!(not_found_error.stderr.contains("./nothing"), "{not_found_error:?}");

    fs::write(folder.join("text"), "no image").expect("written");
    let args = ["run", "--image", "./text"];
    let invalid_image_error =
        run(build_cli_command(&dir, &args).current_dir(folder)).expect_code(1);
    assert!(
        invalid_image_error.stderr.contains("image `./text`: not a container image"),
        "{invalid_image_error:?}"
    );

    let mut layers = fs::read_dir(folder.join("image/blobs/sha256")).expect("read").flatten();
    let layer = layers.find(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 100_000));
    common::flip_a_byte(&layer.expect("the program's layer").path());
    let cache = folder.join("cache");
    let mut local_command =
        build_cli_command(&folder.join("local"), &["run", "--local", "--image", "./image"]);
    let corrupt_layer_error =
        run(local_command.current_dir(folder).env("XDG_CACHE_HOME", cache)).expect_code(1);
    assert!(corrupt_layer_error.stderr.contains("layer 1 is damaged"), "{corrupt_layer_error:?}");
}

#[test]
fn an_unprivileged_user_runs_images() {
    let is_root = nix::unistd::geteuid().is_root();
    let namespace_probe = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "unshare", "--map-root-user"])
        .args(["--mount", "true"])
        .output();
    if !is_root || !namespace_probe.is_ok_and(|output| output.status.success()) {
        return eprintln!("SKIPPED: images as another user: needs root and user namespaces");
    }

    let folder = &*new_scratch_dir();
    if !compile_test_binary(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }
    write_image_layout(folder);
    fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).expect("set");

    // The test's own binary may be in a folder that only root can read.
    let binary = folder.join("cluster");
    fs::copy(env!("CARGO_BIN_EXE_cluster"), &binary).expect("copied");

    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(binary);
    command.args(["run", "--local", "--image", "./image"]).current_dir(folder);
    let output = run(command.env("HOME", folder).env_remove("XDG_CACHE_HOME")).expect_code(0);
    assert_eq!(output.stdout, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    assert!(!folder.join(".cohort").exists(), "nothing is left: {output:?}");
}

#[test]
fn podman_provides_images_by_name() {
    if lacks_user_namespaces() {
        return;
    }

    let folder = &*new_scratch_dir();
    let podman = |args: &[&str]| {
        let output = Command::new("podman").args(args).current_dir(folder).output();
        output.is_ok_and(|output| output.status.success())
    };
    let name = format!("localhost/cohort-test-{}", std::process::id());
    fs::write(
        folder.join("Containerfile"),
        "FROM scratch\nCOPY program /\nENTRYPOINT [\"/program\"]\n",
    )
    .expect("written");
    if !compile_test_binary(folder) || !podman(&["build", "--tag", &name, "."]) {
        return eprintln!("SKIPPED: images by name: podman or `cc -static` does not work here");
    }

    let run_image = |image: &str| {
        let args = ["run", "--local", "--image", image, "--", "exit", "7"];
        run(build_cli_command(&folder.join("c"), &args).current_dir(folder))
    };
    let output = run_image(&name);
    assert!(podman(&["save", "--output", "image.tar", &name]) && podman(&["rmi", &name]));
    output.expect_code(7);
    run_image("image.tar").expect_code(7);

    let not_found_error = run_image("localhost/no-such-image").expect_code(1);
    assert!(
        not_found_error.stderr.contains("image `localhost/no-such-image`: "),
        "{not_found_error:?}"
    );
}

#[test]
fn projects_store_images_and_workers_pull_them() {
    if lacks_user_namespaces() {
        return;
    }

    let Some(python) = crate::sagemaker::find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();
    if !compile_test_binary(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }

    let paths = ["c", "program"].map(|name| folder.join(name).display().to_string());
    let dir = folder.join("c");
    let script = common::repo_path("tests/cluster/sagemaker/images.py");
    let start_cluster = || cluster_up_with_slots(&dir, 2, &["--coordinators", "3"]);
    let first_cluster = start_cluster();
    let binary = env!("CARGO_BIN_EXE_cluster");
    let arguments = [script.to_str().expect("UTF-8"), binary, &paths[1], &paths[0]];
    crate::sagemaker::run_client_script(&python, &dir, &arguments).expect_code(0);
    first_cluster.stop();

    let stored_files = || common::list_files_under(&dir.join("store/images"));
    // Backdate the files, so that garbage collection may delete those that are unused.
    for path in stored_files() {
        fs::File::open(path).and_then(|it| it.set_modified(std::time::UNIX_EPOCH)).expect("aged");
    }
    let _cluster = start_cluster();
    // Two images remain, each with a manifest, a config and a layer: a retained image, and a
    // deleted image that a queued job needs.
    eventually("only what is needed stays", || (stored_files().len() == 6).then_some(()));
}
