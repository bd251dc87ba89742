//! What people bring: their scripts, images, hosts and models.

mod alone;
mod folders;
mod handlers;
mod images;
mod launch;
mod machine;
mod s3;
mod scripts;
