//! One test for each way from one project to another, or to the host, that SECURITY.md says is closed.
mod buckets;
mod built_in;
mod fence;
mod hosts;
mod leader;
mod names;
mod sources;
mod webhooks;
