//! Tests that the S3 client and server behave like AWS's.

use crate::common::{cluster_up_with_slots, new_scratch_dir, repo_path};
use crate::sagemaker::{find_python, run_client_script};

#[test]
fn profiles_regions_policies_listings_and_conditions_match_aws() {
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up_with_slots(&dir, 1, &[]);

    for script in ["s3_server.py", "s3_client.py"] {
        let script = repo_path("tests/cluster/user_code").join(script);
        let [script, home] = [&*script, folder].map(|path| path.to_str().expect("UTF-8"));
        run_client_script(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), home])
            .expect_code(0);
    }
}
