//! Tests that a host's package and image caches respect their size limit, free space on a full
//! disk, and recover after a power cut.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::host::lacks_user_namespaces;
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, eventually, new_scratch_dir, repo_path, run,
};
use crate::containers::compile_test_binary;
use crate::full_disk::SmallDisk;
use crate::pythons::path_with_uv;

/// A single-host cluster that uses `cache` in the test's folder as its `~/.cache`.
struct TestHost {
    folder: PathBuf,
    _cluster: RunningProcess,
}

impl TestHost {
    fn start(folder: &Path, worker_settings: &str) -> Self {
        let work_dir = folder.join("work");
        fs::create_dir_all(&work_dir).expect("created");
        let config = folder.join("cluster.toml");
        let text = format!("[worker]\npackages = '{}'\n{worker_settings}", work_dir.display());
        fs::write(&config, text).expect("written");

        let mut up_command =
            build_cli_command(&folder.join("c"), &["--json", "up", "--port", "0", "--slots", "2"]);
        up_command.arg("--config").arg(config).env("PATH", path_with_uv());
        let mut cluster =
            RunningProcess::start(up_command.env("XDG_CACHE_HOME", folder.join("cache")));
        cluster.wait_for("up", |event| event["event"] == "up");
        Self { folder: folder.to_owned(), _cluster: cluster }
    }

    fn can_build_images(&self) -> bool {
        let is_compiled = compile_test_binary(&self.folder.join("work"));
        if !is_compiled {
            eprintln!("SKIPPED: images: `cc -static` does not work here");
        }
        is_compiled && !lacks_user_namespaces()
    }

    /// Writes the given version of the test package and the test image.
    fn publish(&self, version: u32, size_mib: u32) {
        let mut python = Command::new("python3");
        python.arg(repo_path("tests/cluster/host_caches.py"));
        python.args([version.to_string(), size_mib.to_string()]);
        run(python.current_dir(self.folder.join("work"))).expect_code(0);
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command =
            build_cli_command(&self.folder.join("c"), &[&["run"], arguments].concat());
        run(command.current_dir(self.folder.join("work")))
    }

    /// Runs a command that imports the package. Returns whether the host had to install it.
    fn use_package(&self, version: u32, options: &[&str]) -> bool {
        fs::write(self.folder.join("work/list.txt"), format!("heavy=={version}")).expect("written");
        let code = "import heavy; print(heavy.VERSION)";
        let arguments = ["--requirements", "list.txt", "--", "python", "-c", code];
        let output = self.run(&[options, &arguments].concat()).expect_code(0);
        assert_eq!(output.stdout, version.to_string());
        output.stderr.contains("installing the packages")
    }

    /// Runs the image. Returns whether the host had to unpack it.
    fn use_image(&self, version: u32, options: &[&str]) -> bool {
        let image = format!("./image-{version}");
        let output = self.run(&[options, &["--image", &image]].concat()).expect_code(0);
        assert!(output.stdout.starts_with(&image[2..]), "{output:?}");
        output.stderr.contains("unpacking layer")
    }

    fn cached_kib(&self) -> u64 {
        shell(&self.folder, "du -sk cache/cohort | cut -f1").parse().expect("a number")
    }

    /// Empties the cached files with these names. An entry with an empty `complete` file is not
    /// sealed.
    fn truncate_cached_files(&self, names: &[&str]) {
        for name in names {
            shell(
                &self.folder,
                &format!("find cache -type f -name {name} -exec truncate -s 0 {{}} +"),
            );
        }
    }
}

fn shell(folder: &Path, script: &str) -> String {
    run(Command::new("sh").args(["-ec", script]).current_dir(folder)).expect_code(0).stdout
}

#[test]
fn the_package_cache_stays_within_its_limit_and_leaves_the_user_cache_alone() {
    let folder = &*new_scratch_dir();
    shell(folder, "mkdir -p cache/uv; touch cache/uv/mine");
    let host = TestHost::start(folder, "cache_size = '22MiB'");

    for version in 1..=3 {
        host.publish(version, 8);
        assert!(host.use_package(version, &[]));
        assert!(host.cached_kib() <= 22 << 10);
    }
    assert!(!host.use_package(2, &[]), "two environments fit");
    assert_eq!(shell(folder, "ls -A cache/uv"), "mine");
}

#[test]
fn a_full_disk_evicts_unused_entries_of_any_kind() {
    let folder = &*new_scratch_dir();
    let Some(disk) = SmallDisk::mount(&folder.join("cache"), 32 << 20) else { return };
    let host = TestHost::start(folder, "cache_size = '1GiB'");
    if !host.can_build_images() {
        return;
    }

    host.publish(1, 18);
    host.use_package(1, &[]);
    host.use_image(1, &[]);
    assert!(host.use_package(1, &[]), "only one of them fits");

    fs::write(folder.join("work/list.txt"), "misspelled").expect("written");
    host.run(&["--requirements", "list.txt", "true"]).expect_code(1);
    assert!(!host.use_package(1, &[]), "another failure evicts nothing");

    let filler = disk.fill(0);
    // The worker stops evicting when a tenth of the disk is free, so the disk is filled again until
    // the large entry has to go too.
    eventually("the idle worker makes room", || {
        let is_evicted = host.cached_kib() < 8 << 10;
        if !is_evicted {
            disk.fill(0);
        }
        is_evicted.then_some(())
    });
    assert!(filler.exists());
}

#[test]
fn damaged_entries_are_replaced_and_intact_ones_stay() {
    let folder = &*new_scratch_dir();
    let host = TestHost::start(folder, "");
    if !host.can_build_images() {
        return;
    }
    host.publish(1, 1);

    host.use_package(1, &[]);
    assert!(!host.use_package(1, &[]));
    host.truncate_cached_files(&["complete", "__init__.py", "weights"]);
    assert!(host.use_package(1, &[]));
    host.truncate_cached_files(&["METADATA", "WHEEL"]);
    assert!(host.use_package(1, &["--fresh"]));

    host.use_image(1, &[]);
    host.truncate_cached_files(&["complete", "program"]);
    assert!(host.use_image(1, &[]));
    assert!(!host.use_image(1, &["--fresh"]));
    host.truncate_cached_files(&["program"]);
    assert!(host.use_image(1, &["--fresh"]));
}

#[test]
fn entries_survive_a_power_cut() {
    let folder = &*new_scratch_dir();
    let mount_script = "mkdir cache; mkfs.ext4 -q disk 100M; mount -o loop disk cache";
    if run(Command::new("sh").args(["-ec", mount_script]).current_dir(folder)).code != 0 {
        return eprintln!("SKIPPED: a power cut: needs root, mkfs.ext4 and a loop device");
    }

    let _unmount_guard = SmallDisk(folder.join("cache"));
    let host = TestHost::start(folder, "");
    if !host.can_build_images() {
        return;
    }

    host.publish(1, 1);
    host.use_image(1, &[]);
    host.use_package(1, &[]);

    // Simulate the power cut with a copy of the disk image, which contains only flushed data.
    shell(folder, "cp disk after; umount --lazy cache; mount -o loop after cache");
    assert!(!host.use_image(1, &[]) && !host.use_package(1, &[]));
    assert!(host.use_package(1, &["--fresh"]));
}

#[test]
fn the_workers_media_hosts_override_those_of_a_task() {
    let folder = &*new_scratch_dir();
    let host = TestHost::start(folder, "media_hosts = ['public', '10.0.0.0/8']");
    let output = host.run(&["--env", "COHORT_MEDIA_HOSTS=::/0", "printenv", "COHORT_MEDIA_HOSTS"]);
    assert_eq!(output.expect_code(0).stdout, "public,10.0.0.0/8");

    let config_with_url = serde_json::json!({ "media_hosts": ["https://example.com/"] });
    let error =
        serde_json::from_value::<api::config::WorkerSection>(config_with_url).expect_err("refused");
    assert!(error.to_string().contains("without scheme and port"), "{error}");
}
