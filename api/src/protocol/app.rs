//! What fronts, workers and the program of an app agree on. `python/cohort/app.py` is the program's side.

/// The header with the secret that tells the program that a front has sent the request.
pub const SECRET_HEADER: &str = "x-cohort-secret";
/// The header with the name of the user, percent-encoded.
pub const USER_HEADER: &str = "x-cohort-user";

/// The variable with that secret.
pub const SECRET_VARIABLE: &str = "COHORT_APP_SECRET";
/// The variable with the [`prefix`].
pub const PREFIX_VARIABLE: &str = "COHORT_APP_PREFIX";
/// The variable with the file to which the program writes its loopback port when it is ready.
pub const PORT_FILE_VARIABLE: &str = "COHORT_APP_PORT_FILE";

/// How all paths of the command with this name begin.
pub fn prefix(name: &str) -> String {
    format!("/apps/{name}/")
}
