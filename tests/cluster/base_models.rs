//! Tests how ranks read a large base model. `base_models.py` has the scenarios and assertions.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::common::{
    assert_output_contains, cluster_up_with_config, invoke_cli_line, invoke_cli_ok,
    new_scratch_dir, run, submit_local, write_small_job,
};
use crate::lora::model_folder;
use crate::streaming::run_script_scenario;

#[test]
fn ranks_share_the_hashing_and_fetch_only_their_slices() {
    run_script_scenario("base_models.py", "slices");
}

#[test]
fn a_lora_job_survives_the_deletion_of_its_base_model() {
    run_script_scenario("base_models.py", "deleted_base");
}

#[test]
fn a_full_fine_tune_starts_over_after_the_deletion_of_its_base_model() {
    run_script_scenario("base_models.py", "start_over");
}

#[test]
fn a_lora_job_survives_the_deletion_of_its_sharded_base_model() {
    run_script_scenario("base_models.py", "deleted_sharded_base");
}

#[test]
fn jobs_share_one_stored_copy_of_a_base_folder_and_resume_without_the_folder() {
    run_script_scenario("base_models.py", "deleted_folder");
}

#[test]
fn an_encrypted_store_takes_a_base_folder_only_as_an_import() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let base_run = run(&mut submit_local(&job, &folder.join("base"), &["stop.max_steps=1"]));
    let base = model_folder(&base_run.expect_code(0));

    let key_file = folder.join("key");
    fs::write(&key_file, "01".repeat(32)).expect("written");
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("private");
    let config = format!("[store.encryption]\nkey_file = '{}'\n", key_file.display());
    let (_cluster, dir) = cluster_up_with_config(folder, &config, 2);

    let submit = format!("submit {} --follow --set stop.max_steps=1", job.display());
    let refusal = invoke_cli_line(&dir, &format!("{submit} --set model.from={}", base.display()));
    assert_output_contains(&refusal.expect_code(2), "cluster import");

    invoke_cli_ok(&dir, &format!("import {} --name kept", base.display()));
    fs::remove_dir_all(&base).expect("removed");
    invoke_cli_ok(&dir, &format!("{submit} --set model.from=kept"));
}
