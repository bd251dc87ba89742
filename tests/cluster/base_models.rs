//! Tests how ranks read a large base model. `base_models.py` has the scenarios and assertions.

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
