//! S3 as AWS's clients and buckets behave.

use crate::common::{repository, scratch, up_with_slots};
use crate::sagemaker::{client, python};

#[test]
fn profiles_regions_policies_listings_and_conditions_are_as_with_aws() {
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    let folder = &*scratch();
    let dir = folder.join("c");
    let _up = up_with_slots(&dir, 1, &[]);
    for script in ["s3_server.py", "s3_client.py"] {
        let script = repository("tests/cluster/brought").join(script);
        let [script, home] = [&*script, folder].map(|path| path.to_str().expect("UTF-8"));
        client(&python, &dir, &[script, env!("CARGO_BIN_EXE_cluster"), home]).expect_code(0);
    }
}
