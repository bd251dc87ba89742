//! The access keys that only name a user, and hold while roles are off. Both halves follow from this name and the cluster's
//! token, so nobody has to store them.

use api::Secret;
use api::config::{AddressingStyle, StoreSection};
use store::{Credential, derive_secret};

/// Region in the names of resources, unless the store names one. The SDK looks up images by it.
const REGION: &str = "us-east-1";
/// Access key ids begin with this. The name of the user follows.
const PREFIX: &str = "COHORT";

/// The access key id of a user.
pub fn access_key(user: &str) -> String {
    let digits: String = user.bytes().map(|byte| format!("{byte:02X}")).collect();
    format!("{PREFIX}{digits}")
}

/// The user of an access key id.
pub(crate) fn user_of(access_key: &str) -> Option<String> {
    let digits = access_key.strip_prefix(PREFIX)?.as_bytes();
    let bytes =
        digits.chunks(2).map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok());
    String::from_utf8(bytes.collect::<Option<_>>()?).ok()
}

/// The secret key of an access key id.
pub fn secret_key(token: &Secret, access_key: &str) -> Secret {
    derive_secret(token, &format!("secret access key {access_key}"))
}

/// The variables with which clients find the API at `url`. If they use the S3 server directly, they get the cluster's
/// keys for it, and this API accepts them, too: a client has only one pair of keys.
pub fn variables(
    store: &StoreSection,
    token: &Secret,
    user: &str,
    url: &str,
) -> Vec<(&'static str, String)> {
    let s3 = &store.s3;
    let region = if s3.region.is_empty() { REGION } else { &s3.region };
    let mut variables = place(url, region);
    let (key, secret) = match own_key(store).filter(|_| is_direct(store)) {
        Some((key, secret)) => {
            let address = match s3.endpoint.as_str() {
                "" => format!("https://s3.{region}.amazonaws.com"),
                endpoint => endpoint.to_owned(),
            };
            variables.push(("AWS_ENDPOINT_URL_S3", address));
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

/// The same for a key or a job. It reaches S3 at `url`, whatever the store is.
pub fn variables_of(credential: &Credential, url: &str) -> Vec<(&'static str, String)> {
    let mut variables = place(url, REGION);
    variables.push(("AWS_ACCESS_KEY_ID", credential.id.clone()));
    variables.push(("AWS_SECRET_ACCESS_KEY", credential.secret.reveal().to_owned()));
    variables
}

/// Those that contain no secret.
pub(crate) fn place(url: &str, region: &str) -> Vec<(&'static str, String)> {
    vec![
        ("AWS_ENDPOINT_URL", url.to_owned()),
        ("AWS_DEFAULT_REGION", region.to_owned()),
        ("AWS_REGION", region.to_owned()),
    ]
}

/// Whether clients use the S3 server of the store themselves. They cannot if its keys change, as those of a role do, or if
/// it needs settings that the variables do not carry. Then the cluster sends their requests on.
pub fn is_direct(store: &StoreSection) -> bool {
    own_key(store).is_some()
        && store.s3.addressing_style != AddressingStyle::Virtual
        && store.s3.ca_bundle.as_os_str().is_empty()
}

/// The keys of the cluster for its store, if that is S3.
pub(crate) fn own_key(store: &StoreSection) -> Option<(&str, &Secret)> {
    let secret = store.s3.secret_access_key.as_ref()?;
    store.uri.starts_with("s3://").then_some((store.s3.access_key_id.as_str(), secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_follow_from_user_and_token() {
        let key = access_key("ann");
        assert_eq!((key.as_str(), user_of(&key)), ("COHORT616E6E", Some("ann".to_owned())));
        assert_eq!(user_of("AKIA616E6E"), None);
        let [one, other] = ["a", "b"].map(Secret::new);
        assert_ne!(secret_key(&one, &key), secret_key(&other, &key));
        assert_ne!(secret_key(&one, &key), secret_key(&one, &access_key("bob")));
    }
}
