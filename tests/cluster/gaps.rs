//! One test for each way from one project to another, or to the host, that SECURITY.md says is closed.
//!
//! The release a4043d3 had eight such gaps. With it, each of these tests fails at the assertion that shows the leak:
//!
//! | gap | test |
//! |---|---|
//! | 1. `default` has every unclaimed bucket | `buckets::the_default_project_reads_neither_an_unclaimed_bucket_nor_a_backup` |
//! | 2. A worker that is not root gives jobs the token | `fence::a_worker_that_is_not_root_serves_one_project_or_is_refused` |
//! | 3. Jobs share the host's network | `fence::a_task_reaches_neither_a_metadata_service_nor_the_loopback_of_others` |
//! | and its `/tmp` and processes | `built_in::a_job_has_its_own_processes_and_temporary_folders` |
//! | 4. Built-in ranks run as root | `built_in::a_built_in_job_has_only_the_rights_of_its_project` |
//! | and so do model servers | `built_in::model_servers_and_transforms_run_as_their_project` |
//! | 5. The leader follows users' links | `leader::digests_property_files_outputs_and_triggers_stay_in_their_project` |
//! | 6. Every worker has the token | `hosts::a_host_that_joins_gets_no_token_and_can_do_nothing_once_it_is_revoked` |
//! | 7. All notebooks share an origin | `names::the_page_of_one_app_cannot_use_another` |
//! | 8. A hash gives access | `sources::equal_sources_and_models_of_two_projects_are_kept_apart` |
//! | and webhooks reach the leader's loopback | `webhooks::a_webhook_goes_only_to_the_addresses_that_an_administrator_allows` |
//!
//! To see that, build that release. As root, with a path of its program that every user can read:
//!
//! ```sh
//! FORMER=/opt/a4043d3/cluster COHORT_TEST_PROGRAM=$PWD/tests/cluster/gaps/former bash tests/run --only gaps::TEST
//! ```
mod buckets;
mod built_in;
mod fence;
mod hosts;
mod leader;
mod names;
mod sources;
mod webhooks;
