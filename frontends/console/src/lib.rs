//! The web console: server-rendered pages, served on every coordinator's HTTP port.
//!
//! Like the CLI, the console is a stateless client of the cluster. Templates escape all text, and
//! pages have no inline scripts or styles, so the content security policy can forbid them.
//!
//! A page's state is in its URL. A *live* page refetches itself and patches what changed, while
//! charts and logs fetch their own data. All of these poll instead of streaming, because a browser
//! opens only six connections per host across all tabs.

#![forbid(unsafe_code)]

mod actions;
mod annotations;
mod ansi;
mod apps;
mod assets;
mod audit;
mod automl_result;
mod catalogue;
mod charts;
mod compare;
mod context;
mod cost;
mod data;
mod graph;
mod guard;
mod lineage;
mod list;
mod model_status;
mod notebook_run;
mod openid;
mod overview;
mod page;
mod parts;
mod pictures;
mod quality;
mod queue;
mod records;
mod report;
mod run;
mod scatter;
mod session;
mod start;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};

pub use self::apps::{AppProxy, apps_router};
pub use self::context::ConsoleOptions;
pub use self::report::ModelReport;
pub use self::session::{LINK_MINUTES, forwarding_page, sign_in_path};

/// Declares the modules of the record kinds (record types, such as `model`) that customize the
/// default list and page. In `"kind" => function { option: value }`, the optional function fills
/// the record's page, and the options override fields of the default layout.
macro_rules! kinds {
    ($(mod $module:ident: $($kind:literal $(=> $draw:ident)? $({ $($field:ident: $value:expr),* })?),+;)*) => {
        $(mod $module;)*

        /// Returns the display options for a record kind.
        fn look(kind: &str) -> records::KindLayout {
            match kind {
                $($($kind => records::KindLayout { $($($field: $value,)*)? ..records::DEFAULT_LAYOUT },)+)*
                _ => records::DEFAULT_LAYOUT,
            }
        }

        /// Adds kind-specific content to the top of a record's page.
        async fn pictures_of(visit: &context::RequestContext, entry: &client::ListEntry, page: &mut page::Page) -> page::Result<()> {
            match entry.kind.as_str() {
                $($($($kind => $module::$draw(visit, entry, page).await,)?)+)*
                _ => Ok(()),
            }
        }

        // A misspelt kind would silently get the default page.
        #[test]
        fn the_table_has_only_kinds() {
            $($(assert!(coordinator_core::kinds::by_name($kind).is_some(), $kind);)+)*
        }
    };
}

kinds! {
    mod alarm: "alarm" => fill_page;
    mod artifacts: "logged-model" => fill_page;
    mod endpoint: "endpoint" => fill_page { has_lineage: true };
    mod features: "feature-group" => fill_page { links: &[["/feature-search", "Search features"]] };
    mod flow: "flow" { create_link: Some(["/flows", "New flow"]) };
    mod labeling: "labeling" => fill_page { child_kinds: Some(&[]) };
    mod logs: "replicas" => fill_page;
    mod model: "model-group" => fill_group_page, "model" => fill_page {
        hidden_columns: &model::HIDDEN_COLUMNS,
        links: &[["/catalogue", "Catalogue"], ["/records/model-group", "Groups"], ["/records/optimization", "Optimizations"]],
        has_lineage: true
    };
    mod monitor: "monitor" => fill_monitor_page { child_kinds: Some(&[]) }, "analysis" => fill_analysis_page { child_kinds: Some(&[]) };
    mod notebook: "notebook" => fill_page { child_kinds: Some(&[]), create_link: Some(["/notebooks", "New notebook"]) };
    mod optimization: "optimization" => fill_page { child_kinds: Some(&[]), hidden_columns: &["command", "request"] };
    mod pipeline: "pipeline" => fill_page, "pipeline-run" => fill_page { child_kinds: Some(&[]) };
    mod recommendation: "recommendation" => fill_page;
    mod runs: "experiment" => fill_experiment_page;
    mod starters: "schedule" => fill_schedule_page { child_kinds: Some(&[]) }, "trigger" => fill_trigger_page { child_kinds: Some(&["event"]) };
    mod team: "project" => fill_project_page, "user" => fill_user_page;
    mod transform: "transform" => fill_page {
        child_kinds: Some(&[]),
        hidden_columns: &["done", "total", "command", "data", "output"],
        has_lineage: true
    };
    mod tuning: "tuning" => fill_page {
        child_kinds: Some(&[]),
        hidden_columns: &["request", "strategy", "best_trial"],
        create_link: Some(["/new/search", "New tuning job"])
    };
}

/// Builds the router for all console pages, without a fallback route.
pub fn router(options: ConsoleOptions) -> Router {
    let options = Arc::new(options);
    Router::new()
        .route("/", get(overview::show_overview))
        .route("/queue", get(queue::show_queue))
        .route("/catalogue", get(catalogue::list))
        .route("/catalogue/{id}", get(catalogue::show))
        .route("/cost", get(cost::show))
        .route("/data", get(data::show))
        .route("/data/download", get(data::download))
        .route("/data/upload", post(data::upload::receive))
        .route("/data/delete", get(data::confirm_delete).post(data::delete))
        .route("/train", get(start::train::show_form).post(start::train::start))
        .route("/runs", get(runs::show_runs))
        .route("/runs.csv", get(runs::export_csv))
        .route("/runs/{id}", get(run::show_run))
        .route("/runs/{id}/{tab}", get(run::show_tab))
        .route("/logs/{id}/lines", get(logs::get_lines).post(logs::get_lines))
        .route("/logs/{id}/download", get(logs::download))
        .route("/files/{kind}/{id}", get(artifacts::download))
        .route("/pictures/{kind}/{id}/{number}", get(pictures::serve_image))
        .route("/feature-search", get(features::show))
        .route("/audit", get(audit::show))
        .route("/compare", get(compare::show))
        .route("/lineage", get(lineage::show))
        .route("/curves", get(charts::get_curves))
        .route("/records", get(records::show_kinds))
        .route("/records/{kind}", get(records::list_records))
        .route("/records/{kind}/{id}", get(records::show_record))
        .route(
            "/records/{kind}/{id}/{action}",
            get(actions::show_confirmation).post(actions::perform_action),
        )
        .route("/new/{what}", get(start::job::show_form).post(start::job::submit))
        .route("/new/monitor/{name}", get(start::monitor::show_form).post(start::monitor::create))
        .route(
            "/new/pipeline-run/{name}",
            get(start::pipeline::show_form).post(start::pipeline::start_run),
        )
        .route(
            "/new/version/{kind}/{id}",
            get(start::version::show_form).post(start::version::register),
        )
        .route("/reports/{id}", get(monitor::report))
        .route("/notebooks", get(notebook::show_new_form).post(notebook::create))
        .route("/notebook-runs/{id}", get(notebook_run::show))
        .route("/flows", get(flow::show_new_form).post(flow::create))
        .route("/flows/{name}", get(flow::show).post(flow::submit_form))
        .route("/flows/{name}/file", get(flow::download))
        .route("/pipeline-runs/{id}", post(pipeline::respond_or_retry))
        .route("/alarms/{name}", get(alarm::chart_data))
        .route("/traffic/{endpoint}", get(endpoint::traffic_charts))
        .route("/try/{endpoint}", post(endpoint::try_request))
        .route(
            "/chat/{endpoint}",
            get(endpoint::chat::show).post(endpoint::chat::stream_completion),
        )
        .route("/apps/{name}", get(apps::open_app))
        .route("/team", get(team::show_team))
        .route("/team/keys", post(team::create_key))
        .route("/team/users", post(team::set_user))
        .route("/team/projects", post(team::add_project))
        .route("/team/choice", post(team::select_project))
        .route("/sign-out", post(session::sign_out))
        // The routes above need a session.
        .route_layer(from_fn_with_state(Arc::clone(&options), session::require_session))
        .route("/sign-in", get(session::sign_in_with_link).post(session::sign_in_with_key))
        .route("/sign-in/openid", get(openid::start_sign_in))
        .route("/sign-in/openid/callback", get(openid::finish_sign_in))
        .route("/open/{name}", get(apps::follow_link))
        .route("/assets/{name}", get(assets::serve))
        .route_layer(from_fn_with_state(Arc::clone(&options), guard::guard_request))
        .with_state(options)
}
