//! Signed requests and credentials. The seeds have no right signature, so none may pass.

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
    fn tokens(&self) -> Vec<Secret> {
        vec![Secret::new("former"), Secret::new("present")]
    }

    fn credential(&self, id: &str) -> Option<Credential> {
        Credential::signer(id).and_then(|_| Credential::of(&Secret::new("key"), id))
    }
}

cohort_fuzz::fuzz!(read);

/// An address, and a header in each further line.
fn read(bytes: &[u8]) {
    let Some((uri, headers)) = cohort_fuzz::first_line(bytes) else { return };
    if let Some(credential) = Credential::parse(uri) {
        assert_eq!(credential.text().reveal(), uri);
        let _ = (credential.caller(), credential.in_project("other"));
    }
    let headers = headers.lines().filter_map(|line| line.split_once(": "));
    let request = headers.fold(http::Request::post(uri), |all, it| all.header(it.0, it.1));
    let Ok((head, ())) = request.body(()).map(http::Request::into_parts) else { return };
    let Some(scope) = signature::Scope::of(&head.headers) else { return };
    let now = "2026-01-31T12:00:00Z".parse().unwrap();
    scope.is_of_cluster();
    assert!(scope.check(&SigningKeys, &Default::default(), &head, b"{}", now).is_err());
    assert!(scope.token_for_s3(&SigningKeys, &head).is_none());
}
