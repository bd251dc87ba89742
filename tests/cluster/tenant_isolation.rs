//! Regression tests for isolation gaps. A gap is a way for one project to access another project or
//! the host. There is a test for each gap that SECURITY.md lists as closed.
//!
//! | gap | test |
//! |---|---|
//! | 1. `default` can read every unclaimed bucket | `buckets::the_default_project_reads_neither_an_unclaimed_bucket_nor_a_backup` |
//! | 2. A non-root worker exposes the cluster token to jobs | `sandbox::a_worker_that_is_not_root_serves_one_project_or_is_rejected` |
//! | 3. Jobs share the host's network | `sandbox::a_task_reaches_neither_a_metadata_service_nor_the_loopback_of_others` |
//! | and its `/tmp` and processes | `built_in::a_job_has_its_own_processes_and_temporary_folders` |
//! | 4. Built-in ranks run as root | `built_in::a_built_in_job_has_only_the_permissions_of_its_project` |
//! | and so do model servers | `built_in::model_servers_and_transforms_run_as_their_project` |
//! | 5. The leader follows users' symlinks | `leader::digests_property_files_outputs_and_triggers_stay_in_their_project` |
//! | 6. Every worker holds the cluster token | `hosts::a_host_that_joins_gets_no_token_and_can_do_nothing_once_it_is_revoked` |
//! | 7. All notebooks share an origin | `names::one_app_cannot_access_another_from_the_browser` |
//! | 8. Knowing a hash grants access | `sources::identical_sources_and_models_are_isolated_between_projects` |
//! | and webhooks reach the leader's loopback | `webhooks::a_webhook_goes_only_to_the_addresses_that_an_administrator_allows` |
mod buckets;
mod built_in;
mod hosts;
mod leader;
mod names;
mod sandbox;
mod sources;
mod webhooks;
