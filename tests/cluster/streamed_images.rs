//! Tests streamed images and mixtures. `streamed_images.py` has the scenarios and their assertions.

use crate::streaming::run_script_scenario;

const SCRIPT: &str = "streamed_images.py";

#[test]
fn shards_are_indexed_once_and_give_the_same_weights_after_an_outage_and_a_kill() {
    run_script_scenario(SCRIPT, "shards");
}

#[test]
fn a_damaged_file_is_named_and_the_job_can_resume_past_it() {
    run_script_scenario(SCRIPT, "damaged_file");
}

#[test]
fn mixtures_give_the_same_weights_on_any_number_of_ranks() {
    run_script_scenario(SCRIPT, "mixtures");
}
