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
