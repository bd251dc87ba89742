//! Tests sharded saves on a running cluster. `sharded_saves.py` has the scenarios and their
//! assertions.

use std::process::Command;

use crate::common::run;
use crate::streaming::run_script_scenario;

const SCRIPT: &str = "sharded_saves.py";

#[test]
fn a_killed_save_to_an_encrypted_bucket_is_repeated_and_cleaned_up() {
    run_script_scenario(SCRIPT, "killed_writer");
}

#[test]
fn a_stop_waits_for_a_slow_writer() {
    run_script_scenario(SCRIPT, "stopped_save");
}

#[test]
fn a_stop_waits_for_the_slowest_shard_of_its_checkpoint() {
    run_script_scenario(SCRIPT, "stopped_checkpoint");
}

#[test]
fn a_stop_waits_for_the_manifest_of_its_checkpoint() {
    run_script_scenario(SCRIPT, "stopped_manifest");
}

#[test]
fn a_deleted_base_model_stays_until_its_lora_job_ends() {
    run_script_scenario(SCRIPT, "deleted_base");
}

#[test]
fn a_sagemaker_job_publishes_its_shards_in_one_archive() {
    run_script_scenario(SCRIPT, "published_archive");
}

#[test]
fn other_algorithms_refuse_output_settings() {
    run_script_scenario(SCRIPT, "refusal");
}

#[test]
fn a_finished_job_is_saved_again_as_shards_under_strict_roles() {
    if run(Command::new("unshare").args(["--mount", "true"])).code != 0 {
        return eprintln!("SKIPPED: this test needs root");
    }
    run_script_scenario(SCRIPT, "strict_roles");
}
