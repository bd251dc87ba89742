//! `cluster run --image`: programs among the files of an image, without a container runtime.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::common::{
    self, Finished, ask, command, eventually, run, scratch, status, up_with_slots,
};

/// Needs nothing of an image, because it is linked statically.
const PROGRAM: &str = r#"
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
    } else if (!strcmp(what, "exit")) {
        return atoi(words[2]);
    }
    return 0;
}
"#;

pub fn compile(folder: &Path) -> bool {
    fs::write(folder.join("program.c"), PROGRAM).expect("written");
    let mut cc = Command::new("cc");
    let built = cc.args(["-static", "-o", "program", "program.c"]).current_dir(folder).status();
    built.is_ok_and(|status| status.success())
}

/// Adds a file to an image layout, and returns its digest.
fn blob(layout: &Path, content: &[u8]) -> String {
    let digest: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
    fs::create_dir_all(layout.join("blobs/sha256")).expect("created");
    fs::write(layout.join("blobs/sha256").join(&digest), content).expect("written");
    format!("sha256:{digest}")
}

/// Writes an OCI image layout with the program and two layers, of which the second deletes a file of the first.
pub fn layout(folder: &Path) -> PathBuf {
    let layout = folder.join("image");
    let layer = |name: &str, files: &[(&str, &Path)]| {
        let root = folder.join(name);
        for (path, from) in files {
            let to = root.join(path);
            fs::create_dir_all(to.parent().expect("in a folder")).expect("created");
            fs::copy(from, to).expect("copied");
        }
        let packed = Command::new("tar").args(["-c", "."]).current_dir(root).output();
        blob(&layout, &packed.expect("tar runs").stdout)
    };
    let (program, empty) = (folder.join("program"), folder.join("empty"));
    fs::write(&empty, "").expect("written");
    let lower = [("bin/program", &*program), ("data/old", &*empty), ("data/kept", &*empty)];
    let layers = [layer("lower", &lower), layer("upper", &[("data/.wh.old", &empty)])];
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let write = |document: Value| blob(&layout, document.to_string().as_bytes());
    let config = write(json!({
        "architecture": architecture, "os": "linux",
        "config": {
            "Env": ["FROM_IMAGE=yes", "PATH=/bin"], "Entrypoint": ["program"], "Cmd": ["tell"],
            "WorkingDir": "/data", "User": "7:8",
        },
        "rootfs": { "type": "layers", "diff_ids": layers },
    }));
    let layers: Vec<Value> = layers.iter().map(|layer| json!({ "digest": layer })).collect();
    let manifest = write(json!({ "config": { "digest": config }, "layers": layers }));
    let index = json!({ "manifests": [{ "digest": manifest }] });
    fs::write(layout.join("index.json"), index.to_string()).expect("written");
    layout
}

#[test]
fn an_image_runs_without_a_container_runtime() {
    let folder = &*scratch();
    if !compile(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    layout(folder);
    let start = |options: &[&str], words: &[&str]| -> Finished {
        let args = [&["run", "--image", "./image"], options, words].concat();
        run(command(&dir, &args).current_dir(folder))
    };
    // What a program writes to its image is gone at the next start.
    for _ in 0..2 {
        let own = start(&[], &[]).expect_code(0).stdout;
        assert_eq!(own, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    }
    // The record has the id of the image, which is the name of its description.
    start(&["--name", "recorded"], &[]).expect_code(0);
    let id =
        status(&dir, "recorded")["provenance"]["image"].as_str().map(|id| id.replace(':', "/"));
    assert!(folder.join("image/blobs").join(id.expect("an id")).is_file());
    // With a read-only image, it cannot even write for a moment.
    let protected = start(&["--read-only"], &["--", "tell"]).expect_code(0).stdout;
    assert!(protected.contains("mine=0 written=0"), "{protected}");
    let told = start(&[], &["--", "tell"]).expect_code(0).stdout;
    assert!(told.contains(&format!(" {} ", folder.display())), "{told}");
    start(&[], &["--", "exit", "7"]).expect_code(7);
    let eaten = start(&["--memory", "64MiB"], &["--", "eat"]);
    assert!(eaten.code != 0 && eaten.stderr.contains("more than 64 MiB"), "{eaten:?}");

    // A stop ends everything that the program has started.
    let pids = folder.join("pids");
    let variable = format!("PIDS={}", pids.display());
    let options = ["--detach", "--name", "daemon", "--env", &variable];
    start(&options, &["--", "daemon"]).expect_code(0);
    let pids: Vec<String> = eventually("both processes run", || {
        let pids = fs::read_to_string(&pids).ok()?;
        (pids.lines().count() == 2).then(|| pids.lines().map(str::to_owned).collect())
    });
    ask(&dir, &["stop", "daemon"]).expect_code(0);
    eventually("it has stopped", || (status(&dir, "daemon")["phase"] == "stopped").then_some(()));
    for pid in pids {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        assert!(stat.is_empty() || stat.contains(") Z "), "{stat}");
    }

    // One clear line for each mistake.
    let missing = ask(&dir, &["run", "--image", "./nothing"]).expect_code(2);
    assert!(missing.stderr.contains("./nothing"), "{missing:?}");
    fs::write(folder.join("text"), "no image").expect("written");
    let args = ["run", "--image", "./text"];
    let text = run(command(&dir, &args).current_dir(folder)).expect_code(1);
    assert!(text.stderr.contains("image `./text`: not a container image"), "{text:?}");
    let mut layers = fs::read_dir(folder.join("image/blobs/sha256")).expect("read").flatten();
    let layer = layers.find(|file| file.metadata().is_ok_and(|found| found.len() > 100_000));
    common::flip_a_byte(&layer.expect("the program's layer").path());
    let cache = folder.join("cache");
    let mut local = command(&folder.join("local"), &["run", "--local", "--image", "./image"]);
    let damaged = run(local.current_dir(folder).env("XDG_CACHE_HOME", cache)).expect_code(1);
    assert!(damaged.stderr.contains("layer 1 is damaged"), "{damaged:?}");
}

#[test]
fn an_ordinary_user_runs_images() {
    let is_root = nix::unistd::geteuid().is_root();
    let allows = Command::new("setpriv")
        .args(["--reuid=65534", "--regid=65534", "--clear-groups", "unshare", "--map-root-user"])
        .args(["--mount", "true"])
        .output();
    if !is_root || !allows.is_ok_and(|tried| tried.status.success()) {
        return eprintln!("SKIPPED: images as another user: needs root and user namespaces");
    }
    let folder = &*scratch();
    if !compile(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }
    layout(folder);
    fs::set_permissions(folder, fs::Permissions::from_mode(0o777)).expect("set");
    // The test's own binary may be in a folder that only root can read.
    let program = folder.join("cluster");
    fs::copy(env!("CARGO_BIN_EXE_cluster"), &program).expect("copied");
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(program);
    command.args(["run", "--local", "--image", "./image"]).current_dir(folder);
    let ended = run(command.env("HOME", folder).env_remove("XDG_CACHE_HOME")).expect_code(0);
    assert_eq!(ended.stdout, "yes 0 /data uid=7 old=0 kept=1 mine=0 written=1");
    assert!(!folder.join(".cohort").exists(), "nothing is left: {ended:?}");
}

#[test]
fn podman_provides_images_by_name() {
    let folder = &*scratch();
    let podman = |args: &[&str]| {
        let ended = Command::new("podman").args(args).current_dir(folder).output();
        ended.is_ok_and(|ended| ended.status.success())
    };
    let name = format!("localhost/cohort-test-{}", std::process::id());
    fs::write(
        folder.join("Containerfile"),
        "FROM scratch\nCOPY program /\nENTRYPOINT [\"/program\"]\n",
    )
    .expect("written");
    if !compile(folder) || !podman(&["build", "--tag", &name, "."]) {
        return eprintln!("SKIPPED: images by name: podman or `cc -static` does not work here");
    }
    let start = |image: &str| {
        let args = ["run", "--local", "--image", image, "--", "exit", "7"];
        run(command(&folder.join("c"), &args).current_dir(folder))
    };
    let ended = start(&name);
    assert!(podman(&["save", "--output", "image.tar", &name]) && podman(&["rmi", &name]));
    ended.expect_code(7);
    start("image.tar").expect_code(7);
    let missing = start("localhost/no-such-image").expect_code(1);
    assert!(missing.stderr.contains("image `localhost/no-such-image`: "), "{missing:?}");
}

#[test]
fn projects_keep_images_and_workers_pull_them() {
    let Some(python) = crate::sagemaker::python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    if !compile(folder) {
        return eprintln!("SKIPPED: images: `cc -static` does not work here");
    }
    let paths = ["c", "program"].map(|name| folder.join(name).display().to_string());
    let (dir, script) = (folder.join("c"), common::repository("tests/cluster/sagemaker/images.py"));
    let up = || up_with_slots(&dir, 2, &["--coordinators", "3"]);
    let (first, program) = (up(), env!("CARGO_BIN_EXE_cluster"));
    let arguments = [script.to_str().expect("UTF-8"), program, &paths[1], &paths[0]];
    crate::sagemaker::client(&python, &dir, &arguments).expect_code(0);
    first.stop();
    let stored = || common::files_below(&dir.join("store/images"));
    for path in stored() {
        fs::File::open(path).and_then(|it| it.set_modified(std::time::UNIX_EPOCH)).expect("aged");
    }
    let _up = up();
    // The manifest, the description and the layer of a kept image, and of a deleted one for which a job waits.
    eventually("only what is needed stays", || (stored().len() == 6).then_some(()));
}
