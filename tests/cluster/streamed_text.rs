//! Tests `transformer` on streamed raw text. `streamed_text.py` has the scenarios and their
//! assertions.

use std::process::Command;

use crate::common::run;
use crate::streaming::run_script_scenario;

/// Returns a job file that streams the text at `uri` for one step.
pub(crate) fn tiny_job(uri: &str) -> String {
    format!(
        r#"
name = "streamed"
algorithm = "transformer"
channels.train = {{ uri = "{uri}", stream = true }}
hyperparameters = {{ layers = 1, width = 16, heads = 2, sequence_length = 4 }}
batch.global = 8
resources.ranks = 1
stop.max_steps = 1
"#
    )
}

fn run_scenario(scenario: &str) {
    run_script_scenario("streamed_text.py", scenario);
}

#[test]
fn text_is_tokenized_once_and_gives_the_same_weights_on_any_number_of_ranks() {
    run_scenario("reuse");
}

#[test]
fn a_killed_rank_loses_only_its_current_part() {
    run_scenario("takeover");
}

#[test]
fn a_failed_read_is_not_stored_as_a_damaged_file() {
    run_scenario("failed_read");
}

#[test]
fn stored_tokens_are_encrypted_and_belong_to_one_project() {
    if run(Command::new("unshare").args(["--mount", "true"])).code != 0 {
        return eprintln!("SKIPPED: this test needs root");
    }
    run_scenario("roles_and_encryption");
}
