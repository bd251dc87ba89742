//! One test for each way from one project to another, or to the host, that SECURITY.md says is closed.
mod fence;
mod hosts;
