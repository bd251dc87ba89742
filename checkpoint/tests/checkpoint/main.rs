//! Tests checkpoints in local directories and on S3. All tests share one binary to save link time.

mod channels;
mod encryption;
mod faults;
mod folder;
mod incremental;
mod kill;
mod model_shards;
mod outages;
mod pressure;
mod reshard;
mod s3;
mod slices;
mod support;
