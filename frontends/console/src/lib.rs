//! The console: pages that the server renders, at the HTTP port of every coordinator.
//!
//! It is a client of the cluster, as the command line is, and keeps no state. Templates escape all text, and no page has a
//! script or a style of its own, so the browser can refuse those.
//!
//! A page's state is in its address. A live page fetches itself again and replaces what differs; charts and logs ask for their own
//! data. These are short requests instead of a stream, because a browser opens only six connections to a host for all its tabs.

#![forbid(unsafe_code)]

mod actions;
mod ansi;
mod apps;
mod assets;
mod audit;
mod catalogue;
mod charts;
mod compare;
mod cost;
mod data;
mod explained;
mod graph;
mod guard;
mod lineage;
mod list;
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
mod trained;
mod visit;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::{get, post};

pub use self::apps::{Apps, apps_router};
pub use self::report::Report;
pub use self::session::{LINK_MINUTES, forwarding_page, sign_in_path};
pub use self::visit::ConsoleOptions;

/// Declares the modules of the kinds that have more than the plain list and page. Each kind has the function that draws
/// its pictures, and the fields of its [`records::Look`].
macro_rules! kinds {
    ($(mod $module:ident: $($kind:literal $(=> $draw:ident)? $({ $($field:ident: $value:expr),* })?),+;)*) => {
        $(mod $module;)*

        fn look(kind: &str) -> records::Look {
            match kind {
                $($($kind => records::Look { $($($field: $value,)*)? ..records::PLAIN },)+)*
                _ => records::PLAIN,
            }
        }

        /// Adds what only this kind has to the beginning of its page.
        async fn pictures_of(visit: &visit::Visit, entry: &client::Entry, page: &mut page::Page) -> page::Result<()> {
            match entry.kind.as_str() {
                $($($($kind => $module::$draw(visit, entry, page).await,)?)+)*
                _ => Ok(()),
            }
        }

        // A misspelt kind would silently get the plain page.
        #[test]
        fn the_table_has_only_kinds() {
            $($(assert!(coordinator_core::kinds::named($kind).is_some(), $kind);)+)*
        }
    };
}

kinds! {
    mod alarm: "alarm" => pictures;
    mod artifacts: "logged-model" => pictures;
    mod endpoint: "endpoint" => pictures { has_lineage: true };
    mod features: "feature-group" => pictures { links: &[["/feature-search", "Search features"]] };
    mod flow: "flow" { form: Some(["/flows", "New flow"]) };
    mod labeling: "labeling" => pictures { children: Some(&[]) };
    mod logs: "replicas" => pictures;
    mod model: "model-group" => group_pictures, "model" => pictures {
        hidden: &model::HIDDEN,
        links: &[["/catalogue", "Catalogue"], ["/records/model-group", "Groups"], ["/records/optimization", "Optimizations"]],
        has_lineage: true
    };
    mod monitor: "monitor" => monitor { children: Some(&[]) }, "analysis" => analysis { children: Some(&[]) };
    mod notebook: "notebook" => pictures { children: Some(&[]), form: Some(["/notebooks", "New notebook"]) };
    mod optimization: "optimization" => pictures { children: Some(&[]), hidden: &["command", "request"] };
    mod pipeline: "pipeline" => pictures, "pipeline-run" => pictures { children: Some(&[]) };
    mod recommendation: "recommendation" => pictures;
    mod runs: "experiment" => pictures;
    mod starters: "schedule" => schedule { children: Some(&[]) }, "trigger" => trigger { children: Some(&["event"]) };
    mod team: "project" => project, "user" => user;
    mod transform: "transform" => pictures {
        children: Some(&[]),
        hidden: &["done", "total", "command", "data", "output"],
        has_lineage: true
    };
    mod tuning: "tuning" => pictures {
        children: Some(&[]),
        hidden: &["request", "strategy", "best_trial"],
        form: Some(["/new/search", "New tuning job"])
    };
}

/// All pages. There is no fallback.
pub fn router(options: ConsoleOptions) -> Router {
    let options = Arc::new(options);
    Router::new()
        .route("/", get(overview::show))
        .route("/queue", get(queue::show))
        .route("/catalogue", get(catalogue::list))
        .route("/catalogue/{id}", get(catalogue::show))
        .route("/cost", get(cost::show))
        .route("/data", get(data::show))
        .route("/data/download", get(data::download))
        .route("/data/upload", post(data::upload::receive))
        .route("/data/delete", get(data::ask_delete).post(data::delete))
        .route("/train", get(start::train::ask).post(start::train::start))
        .route("/runs", get(runs::show))
        .route("/runs.csv", get(runs::export))
        .route("/runs/{id}", get(run::show))
        .route("/runs/{id}/{tab}", get(run::show_tab))
        .route("/logs/{id}/lines", get(logs::lines).post(logs::lines))
        .route("/logs/{id}/download", get(logs::download))
        .route("/files/{kind}/{id}", get(artifacts::download))
        .route("/pictures/{kind}/{id}/{number}", get(pictures::image))
        .route("/feature-search", get(features::show))
        .route("/audit", get(audit::show))
        .route("/compare", get(compare::show))
        .route("/lineage", get(lineage::show))
        .route("/curves", get(charts::curves))
        .route("/records", get(records::kinds))
        .route("/records/{kind}", get(records::list))
        .route("/records/{kind}/{id}", get(records::show))
        .route("/records/{kind}/{id}/{action}", get(actions::ask).post(actions::carry_out))
        .route("/new/{what}", get(start::job::ask).post(start::job::submit))
        .route("/new/monitor/{name}", get(start::monitor::ask).post(start::monitor::create))
        .route("/new/pipeline-run/{name}", get(start::pipeline::ask).post(start::pipeline::run))
        .route("/new/version/{kind}/{id}", get(start::version::ask).post(start::version::register))
        .route("/reports/{id}", get(monitor::report))
        .route("/notebooks", get(notebook::ask_new).post(notebook::create))
        .route("/notebook-runs/{id}", get(notebook_run::show))
        .route("/flows", get(flow::ask_new).post(flow::create))
        .route("/flows/{name}", get(flow::show).post(flow::change))
        .route("/flows/{name}/file", get(flow::download))
        .route("/pipeline-runs/{id}", post(pipeline::change))
        .route("/alarms/{name}", get(alarm::chart))
        .route("/traffic/{endpoint}", get(endpoint::traffic))
        .route("/try/{endpoint}", post(endpoint::try_request))
        .route("/chat/{endpoint}", get(endpoint::chat::show).post(endpoint::chat::answer))
        .route("/apps/{name}", get(apps::hand_over))
        .route("/team", get(team::show))
        .route("/team/keys", post(team::create_key))
        .route("/team/users", post(team::set_user))
        .route("/team/projects", post(team::add_project))
        .route("/team/choice", post(team::choose))
        .route("/sign-out", post(session::sign_out))
        // The routes above need a session.
        .route_layer(from_fn_with_state(Arc::clone(&options), session::require))
        .route("/sign-in", get(session::with_link).post(session::with_key))
        .route("/sign-in/openid", get(openid::begin))
        .route("/sign-in/openid/callback", get(openid::finish))
        .route("/open/{name}", get(apps::follow_link))
        .route("/assets/{name}", get(assets::serve))
        .route_layer(from_fn_with_state(Arc::clone(&options), guard::check))
        .with_state(options)
}
