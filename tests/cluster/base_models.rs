//! Tests how ranks read a large base model. `base_models.py` has the scenario and its assertions.

use crate::streaming::run_script_scenario;

#[test]
fn ranks_share_the_hashing_and_fetch_only_their_slices() {
    run_script_scenario("base_models.py", "slices");
}
