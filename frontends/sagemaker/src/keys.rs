//! Access keys for clusters without role-based access control, where a key only identifies a user.
//! The key ID and secret are derived from the user name and the cluster token, so they are never
//! stored.

use api::Secret;
use api::config::{AddressingStyle, StoreSection};
use store::{Credential, derive_secret};

/// The region used in ARNs unless the store sets one. The SDK looks up images by region.
const DEFAULT_REGION: &str = "us-east-1";
/// An access key ID is this prefix followed by the hex-encoded user name.
const ACCESS_KEY_PREFIX: &str = "COHORT";

/// Returns a user's access key ID.
pub fn access_key(user: &str) -> String {
    let hex_digits: String = user.bytes().map(|byte| format!("{byte:02X}")).collect();
    format!("{ACCESS_KEY_PREFIX}{hex_digits}")
}

/// Decodes the user name from an access key ID.
pub(crate) fn user_from_access_key(access_key: &str) -> Option<String> {
    let hex_digits = access_key.strip_prefix(ACCESS_KEY_PREFIX)?.as_bytes();
    let bytes =
        hex_digits.chunks(2).map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok());
    String::from_utf8(bytes.collect::<Option<_>>()?).ok()
}

/// Derives the secret key for an access key ID.
pub fn secret_key(token: &Secret, access_key: &str) -> Secret {
    derive_secret(token, &format!("secret access key {access_key}"))
}

/// Returns the environment variables that point clients to the API at `url`. Clients that use the
/// S3 server directly get the cluster's S3 credentials. This API accepts those too, because a
/// client has only one key pair.
pub fn client_variables(
    store: &StoreSection,
    token: &Secret,
    user: &str,
    url: &str,
) -> Vec<(&'static str, String)> {
    let s3 = &store.s3;
    let region = if s3.region.is_empty() { DEFAULT_REGION } else { &s3.region };
    let mut variables = endpoint_variables(url, region);

    let (key, secret) = match store_credentials(store).filter(|_| clients_use_s3_directly(store)) {
        Some((key, secret)) => {
            let s3_url = match s3.endpoint.as_str() {
                "" => store::aws_endpoint(region),
                endpoint => endpoint.to_owned(),
            };
            variables.push(("AWS_ENDPOINT_URL_S3", s3_url));
            let session = s3.session_token.as_ref();
            variables.extend(session.map(|it| ("AWS_SESSION_TOKEN", it.reveal().to_owned())));
            (key.to_owned(), secret.clone())
        }
        None => (access_key(user), secret_key(token, &access_key(user))),
    };

    variables.push(("AWS_ACCESS_KEY_ID", key));
    variables.push(("AWS_SECRET_ACCESS_KEY", secret.reveal().to_owned()));
    variables
}

/// Returns the environment variables for a client that uses `credential`, which belongs to an API
/// key or a job. Such a client always reaches S3 through `url`.
pub fn credential_variables(credential: &Credential, url: &str) -> Vec<(&'static str, String)> {
    let mut variables = endpoint_variables(url, DEFAULT_REGION);
    variables.push(("AWS_ACCESS_KEY_ID", credential.id.clone()));
    variables.push(("AWS_SECRET_ACCESS_KEY", credential.secret.reveal().to_owned()));
    variables
}

/// Returns the endpoint and region variables, which contain no secrets.
pub(crate) fn endpoint_variables(url: &str, region: &str) -> Vec<(&'static str, String)> {
    vec![
        ("AWS_ENDPOINT_URL", url.to_owned()),
        ("AWS_DEFAULT_REGION", region.to_owned()),
        ("AWS_REGION", region.to_owned()),
    ]
}

/// Returns whether clients connect directly to the store's S3 server. They cannot if the
/// credentials rotate, as an IAM role's do, or if the server needs settings that the variables do
/// not carry. The cluster then proxies their requests.
pub fn clients_use_s3_directly(store: &StoreSection) -> bool {
    store_credentials(store).is_some()
        && store.s3.addressing_style != AddressingStyle::Virtual
        && store.s3.ca_bundle.as_os_str().is_empty()
}

/// Returns the cluster's access key ID and secret for its store, if the store is on S3.
pub(crate) fn store_credentials(store: &StoreSection) -> Option<(&str, &Secret)> {
    let secret = store.s3.secret_access_key.as_ref()?;
    store.uri.starts_with("s3://").then_some((store.s3.access_key_id.as_str(), secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_derived_from_user_and_token() {
        let key = access_key("ann");
        assert_eq!(
            (key.as_str(), user_from_access_key(&key)),
            ("COHORT616E6E", Some("ann".to_owned()))
        );
        assert_eq!(user_from_access_key("AKIA616E6E"), None);

        let [token, other_token] = ["a", "b"].map(Secret::new);
        assert_ne!(secret_key(&token, &key), secret_key(&other_token, &key));
        assert_ne!(secret_key(&token, &key), secret_key(&token, &access_key("bob")));
    }
}
