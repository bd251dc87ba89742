//! Fuzzes signed requests and credentials. No seed has a valid signature, so no input may verify.

#![no_main]

extern crate self as axum;
extern crate self as store;

#[path = "../../store/src/encryption/credentials.rs"]
mod credentials;
#[path = "../../frontends/sagemaker/src/keys.rs"]
mod keys;
#[path = "../../frontends/sagemaker/src/signature.rs"]
mod signature;

mod secrets {
    use api::Secret;

    cohort_fuzz::items!("store/src/encryption/secrets.rs", "fn derive_secret");
}

mod error {
    pub struct ApiError;
    pub type Result<T> = std::result::Result<T, ApiError>;

    impl ApiError {
        pub fn denied(_kind: &str, _message: &str) -> Self {
            Self
        }
    }
}

use ::http;
use api::Secret;

use self::credentials::Credential;
use self::secrets::derive_secret;

struct SigningKeys;

impl SigningKeys {
    fn accepted_tokens(&self) -> Vec<Secret> {
        vec![Secret::new("former"), Secret::new("present")]
    }

    fn credential(&self, id: &str) -> Option<Credential> {
        Credential::signing_key_ref(id).and_then(|_| Credential::derive(&Secret::new("key"), id))
    }
}

cohort_fuzz::fuzz!(fuzz_input);

/// The first line is a URI, and each later line is a header.
fn fuzz_input(bytes: &[u8]) {
    let Some((uri, headers)) = cohort_fuzz::split_first_line(bytes) else { return };
    if let Some(credential) = Credential::parse(uri) {
        assert_eq!(credential.to_token().reveal(), uri);
        let _ = (credential.caller(), credential.in_project("other"));
    }
    let headers = headers.lines().filter_map(|line| line.split_once(": "));
    let request = headers
        .fold(http::Request::post(uri), |builder, (name, value)| builder.header(name, value));
    let Ok((request_parts, ())) = request.body(()).map(http::Request::into_parts) else { return };
    let Some(signature) = signature::RequestSignature::from_headers(&request_parts.headers) else {
        return;
    };
    let now = "2026-01-31T12:00:00Z".parse().unwrap();
    signature.has_cluster_key();
    assert!(
        signature.verify(&SigningKeys, &Default::default(), &request_parts, b"{}", now).is_err()
    );
    assert!(signature.token_for_s3(&SigningKeys, &request_parts).is_none());
}
