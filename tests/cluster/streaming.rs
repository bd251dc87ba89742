//! Tests streamed channels and datasets. `streaming.py` and `streamed_channels.py` have the
//! scenarios and their assertions.

use std::fs::File;
use std::process::Command;

use crate::common::{binary_under_test, new_scratch_dir, repo_path, run};
use crate::sagemaker::find_python;

fn run_scenario(scenario: &str) {
    run_script_scenario("streaming.py", scenario);
}

/// Runs one function of a script in this folder.
pub(crate) fn run_script_scenario(script: &str, scenario: &str) {
    launch(Command::new("env"), script, scenario);
}

pub(crate) fn can_mount_fuse() -> bool {
    let can_mount = run(Command::new("unshare").args(["--mount", "true"])).code == 0;
    can_mount && File::open("/dev/fuse").is_ok()
}

/// Runs a scenario that needs FUSE, in its own mount namespace.
fn run_with_fuse(script: &str, scenario: &str) {
    if !can_mount_fuse() {
        return eprintln!("SKIPPED: this test needs root and /dev/fuse");
    }

    let mut launcher = Command::new("unshare");
    launcher.arg("--mount");
    launch(launcher, script, scenario);
}

fn launch(mut launcher: Command, script: &str, scenario: &str) {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = new_scratch_dir();
    launcher.arg(python).arg(repo_path("tests/cluster").join(script));
    run(launcher.arg(binary_under_test()).arg(&*folder).arg(scenario)).expect_code(0);
}

#[test]
fn a_mounted_channel_is_fetched_on_demand_and_is_writable() {
    run_with_fuse("streaming.py", "mount");
}

#[test]
fn pipes_stream_each_epoch_and_abort_the_job_if_an_object_changes() {
    run_scenario("pipes");
}

#[test]
fn streamed_tokens_give_the_same_weights_after_an_outage_and_a_kill() {
    run_scenario("tokens");
}

mod variations {
    use super::*;

    #[test]
    fn a_mount_waits_out_an_outage_and_names_a_deleted_object() {
        run_with_fuse("streaming.py", "mount_faults");
    }

    #[test]
    fn without_fuse_pipes_stream_and_mounts_are_copied() {
        run_with_fuse("streaming.py", "without_fuse");
    }

    #[test]
    fn streams_work_with_roles_and_encryption() {
        run_with_fuse("streaming.py", "roles_and_encryption");
    }

    #[test]
    fn hosts_fetch_only_their_shards_which_are_shuffled_first() {
        run_scenario("shards");
    }

    #[test]
    fn a_terabyte_of_tokens_gives_the_same_weights_on_any_mesh() {
        run_scenario("huge_corpus");
    }

    #[test]
    fn an_elastic_resize_does_not_change_the_weights() {
        run_scenario("elastic_tokens");
    }

    #[test]
    fn a_shard_that_changes_fails_the_job() {
        run_scenario("changed_shard");
    }

    #[test]
    fn thousands_of_small_objects_stream_in_order_and_leave_nothing_on_disk() {
        run_with_fuse("streamed_channels.py", "many_objects");
    }

    #[test]
    fn a_link_into_a_stalled_stream_delays_only_a_successful_job() {
        run_with_fuse("streamed_channels.py", "links_during_an_outage");
    }

    #[test]
    fn streams_work_in_containers() {
        run_with_fuse("streamed_channels.py", "containers");
    }

    #[test]
    fn streams_work_on_google_cloud_storage() {
        run_with_fuse("streamed_channels.py", "google");
    }
}
