//! Tests learners on tables that are divided among the ranks. `streamed_tables.py` has the
//! scenarios and their assertions.

use crate::streaming::run_script_scenario;

fn run_scenario(scenario: &str) {
    run_script_scenario("streamed_tables.py", scenario);
}

#[test]
fn four_hosts_fetch_a_sorted_table_once_and_train_the_same_model_as_one() {
    run_scenario("algorithms");
}

#[test]
fn a_kill_and_a_resize_do_not_change_the_model() {
    run_scenario("recovery");
}

#[test]
fn an_elastic_resize_does_not_change_the_model() {
    run_scenario("elastic");
}

#[test]
fn kmeans_moves_unused_centres_to_rows_of_other_ranks() {
    run_scenario("relocated_centres");
}
