//! The contract between frontends (such as the web console), workers and apps. An app is a program
//! on the cluster that serves web pages, such as a notebook. `python/cohort/app.py` implements the
//! app's side.

/// The header whose secret proves to the app that a frontend sent the request.
pub const SECRET_HEADER: &str = "x-cohort-secret";
/// The header with the name of the user, percent-encoded.
pub const USER_HEADER: &str = "x-cohort-user";

/// The environment variable with that secret.
pub const SECRET_VARIABLE: &str = "COHORT_APP_SECRET";
/// The environment variable with the [`path_prefix`].
pub const PREFIX_VARIABLE: &str = "COHORT_APP_PREFIX";
/// The environment variable with the path of the port file. Once the app is ready, it writes its
/// loopback port to that file.
pub const PORT_FILE_VARIABLE: &str = "COHORT_APP_PORT_FILE";

/// Returns the URL path prefix of the app with this name.
pub fn path_prefix(name: &str) -> String {
    format!("/apps/{name}/")
}
