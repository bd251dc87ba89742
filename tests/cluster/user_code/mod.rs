//! Tests for user-supplied scripts, images, hosts and models.

mod folders;
mod handlers;
mod images;
mod isolation;
mod launch;
mod machine;
mod s3;
mod scripts;
